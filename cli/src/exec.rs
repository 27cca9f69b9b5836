//! `swarm exec`: runs a process in a standalone container or in a task on any node.
//!
//! An interactive session with a TTY puts the local terminal into raw mode, and restores it
//! however the command ends.

use std::io::IsTerminal as _;

use swarm_docker_api::engine::exec::{
    ExecConfig, ExecCreateResponse, ExecInspect, ExecStartConfig,
};
use swarm_proto::v1::{ExecRequest, ExecResize, ExecStart, exec_request, exec_response};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::daemon::Daemon;
use crate::engine::session::{self, End, SessionOptions};
use crate::engine::{ApiRequest, Engine, Target};
use crate::failure::{Failure, Result};
use crate::locate::{self, Location, Overview, Unknown};
use crate::terminal::{self, Chunk, Raw, Writer};

/// Number of input messages buffered for a task.
const QUEUE: usize = 4;
/// The error for output that ends without an exit status.
const CONNECTION_LOST: &str = "the connection to the container was lost";

/// Execute a command in a running container, or in a task on any node
#[derive(clap::Args, Debug)]
pub struct Exec {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    detach: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, default_value = "")]
    detach_keys: String,
    /// Keep STDIN open
    #[arg(short, long)]
    interactive: bool,
    /// Give extended privileges to the command
    #[arg(long)]
    privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Set environment variables
    #[arg(short, long)]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long)]
    env_file: Vec<String>,
    /// Username or UID (format: "<name|uid>[:<group|gid>]")
    #[arg(short, long, default_value = "")]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, default_value = "")]
    workdir: String,
    /// Container, task (ID, or name such as "web.1") or service, followed by the command and its
    /// arguments
    #[arg(
        required = true,
        num_args = 2..,
        trailing_var_arg = true,
        value_names = ["CONTAINER", "COMMAND"]
    )]
    container_and_command: Vec<String>,
}

/// Runs the command and exits with its exit status.
pub async fn run(flags: Exec, target: &Target) -> Result {
    if !flags.detach {
        terminal::check(flags.tty, flags.interactive)?;
    }
    let (reference, command) = flags
        .container_and_command
        .split_first()
        .ok_or("a container and a command are required")?;
    let mut env = Vec::new();
    for file in &flags.env_file {
        env.extend(swarm_flag_values::env_file(file)?);
    }
    env.extend(environment(&flags.env, swarm_flag_values::variable)?);
    let (task, target, unknown) = match locate::one(reference, target, Overview::Tasks).await? {
        Location::Standalone(_) => {
            return in_container(&flags, reference, command, env, &Engine::of(target)).await;
        }
        Location::Local(task) => (task.id, target.clone(), None),
        Location::Remote(task) => (task.id.clone(), target.for_task(&task.id), None),
        Location::Unknown(unknown) => (reference.clone(), target.clone(), Some(unknown)),
    };
    if let Some(flag) = standalone_flag(&flags) {
        return Err(format!("{flag} requires a standalone container, and there is none named {reference:?} on this node").into());
    }
    if !flags.detach_keys.is_empty() {
        crate::output::warn(
            "WARNING: --detach-keys is ignored, because an exec process in a task exits when the client disconnects",
        );
    }
    let daemon = Daemon::connect(&target).await?;
    in_task(&flags, &task, command, env, &daemon, unknown).await
}

/// Returns the first given flag that works only with standalone containers. `--detach` is one,
/// because an exec process in a task is ended when the client disconnects.
fn standalone_flag(flags: &Exec) -> Option<&'static str> {
    let all = [
        (flags.detach, "--detach"),
        (flags.privileged, "--privileged"),
    ];
    all.into_iter()
        .find_map(|(given, flag)| given.then_some(flag))
}

async fn in_container(
    flags: &Exec,
    container: &str,
    command: &[String],
    env: Vec<String>,
    engine: &Engine,
) -> Result {
    let size = terminal::size().filter(|_| flags.tty);
    let size = size.map(|(rows, columns)| vec![rows, columns]);
    let exec = ExecConfig {
        attach_stdin: flags.interactive && !flags.detach,
        attach_stdout: !flags.detach,
        attach_stderr: !flags.detach,
        detach_keys: flags.detach_keys.clone(),
        tty: flags.tty,
        console_size: size.clone(),
        env,
        user: flags.user.clone(),
        working_dir: flags.workdir.clone(),
        privileged: flags.privileged,
        cmd: Some(command.to_vec()),
    };
    let create = ApiRequest::post(&["containers", container, "exec"]);
    let created: ExecCreateResponse = engine.submit(create, &exec).await?;
    let id = created.id.as_str();
    let start = ExecStartConfig {
        detach: flags.detach,
        tty: flags.tty,
        console_size: size,
    };
    let call = ApiRequest::post(&["exec", id, "start"]);
    if flags.detach {
        engine.call_json(call, &start).await?;
        return Ok(());
    }
    let connection = engine.hijack(call, &start).await?;
    let options = SessionOptions {
        tty: flags.tty,
        input: flags.interactive,
        detach_keys: flags.detach_keys.clone(),
        resize: ["exec", id, "resize"].map(str::to_owned).to_vec(),
        signals_to: None,
    };
    if session::relay(engine, connection, &options).await? == End::Detached {
        return Ok(());
    }
    let ended: ExecInspect = engine.fetch(ApiRequest::get(&["exec", id, "json"])).await?;
    exit(ended.exit_code.ok_or(CONNECTION_LOST)?.into())
}

/// Converts a process's exit status into the CLI's result.
pub fn exit(code: i64) -> Result {
    match u8::try_from(code) {
        Ok(0) => Ok(()),
        Ok(code) => Err(Failure::Exit(code)),
        Err(_) => Err(Failure::Exit(1)),
    }
}

fn message(message: exec_request::Message) -> ExecRequest {
    ExecRequest {
        message: Some(message),
    }
}

fn size() -> Option<ExecResize> {
    let (rows, columns) = terminal::size()?;
    Some(ExecResize {
        rows: rows.into(),
        columns: columns.into(),
    })
}

async fn forward_sizes(mut resized: Signal, input: mpsc::Sender<ExecRequest>) {
    while let Some(()) = resized.recv().await
        && let Ok(slot) = input.reserve().await
    {
        if let Some(size) = size() {
            slot.send(message(exec_request::Message::Resize(size)));
        }
    }
}

async fn in_task(
    flags: &Exec,
    task: &str,
    command: &[String],
    env: Vec<String>,
    daemon: &Daemon,
    unknown: Option<Unknown>,
) -> Result {
    let watch = |kind| signal(kind).map_err(|error| format!("cannot watch for signals: {error}"));
    // Before the size is read, so that no later change is missed.
    let resized = watch(SignalKind::window_change())?;
    let start = ExecStart {
        task: task.to_owned(),
        command: command.to_vec(),
        tty: flags.tty,
        env,
        user: flags.user.clone(),
        dir: flags.workdir.clone(),
        size: if flags.tty { size() } else { None },
    };
    let (input, requests) = mpsc::channel(QUEUE);
    // Cannot fail: the queue is empty.
    let _ = input.try_send(message(exec_request::Message::Start(start)));
    if flags.tty {
        tokio::spawn(forward_sizes(resized, input.clone()));
    }
    if flags.interactive {
        tokio::spawn(forward_input(input.clone()));
    } else {
        let _ = input.try_send(message(exec_request::Message::StdinClosed(true)));
    }
    // Start sending input before awaiting the response: the daemon may wait for input first.
    let response = daemon.local().exec(ReceiverStream::new(requests)).await;
    let mut output = match (response, unknown) {
        (Err(status), Some(unknown)) => return Err(unknown.explain(status, task)),
        (response, _) => response?.into_inner(),
    };
    let in_raw_mode = flags.tty && flags.interactive && std::io::stdin().is_terminal();
    // Catch these signals in raw mode, so that the terminal is restored on exit.
    let mut ended = if in_raw_mode {
        Some((
            watch(SignalKind::terminate())?,
            watch(SignalKind::hangup())?,
        ))
    } else {
        None
    };
    // Enter raw mode only now, so that Ctrl-C can interrupt the wait for the response.
    let raw = in_raw_mode.then(Raw::enter).flatten();
    // Write output on another thread, so that a slow reader of stdout does not block input.
    let mut writer = Writer::start();
    let code = loop {
        let chunk = tokio::select! {
            chunk = output.message() => chunk?,
            code = termination_signal(&mut ended) => return Err(Failure::Exit(code)),
            failure = writer.failed() => return Err(failure),
        };
        let (stderr, data) = match chunk.and_then(|chunk| chunk.message) {
            Some(exec_response::Message::ExitCode(code)) => break code,
            Some(exec_response::Message::Stdout(data)) => (false, data),
            Some(exec_response::Message::Stderr(data)) => (true, data),
            None => return Err(CONNECTION_LOST.into()),
        };
        let sent = tokio::select! {
            sent = writer.put(Chunk { stderr, data }) => sent,
            code = termination_signal(&mut ended) => return Err(Failure::Exit(code)),
        };
        if !sent {
            return Err(writer.failed().await);
        }
    };
    writer.finish().await?;
    drop(raw);
    exit(code.into())
}

/// Sends standard input to the process, and then its end.
async fn forward_input(input: mpsc::Sender<ExecRequest>) {
    let mut typed = terminal::input();
    while let Some(chunk) = typed.recv().await {
        let chunk = message(exec_request::Message::Stdin(chunk));
        if input.send(chunk).await.is_err() {
            return;
        }
    }
    let closed = message(exec_request::Message::StdinClosed(true));
    let _ = input.send(closed).await;
}

/// Expands `--env` values. A bare name takes its value from the local environment, or is dropped.
pub fn environment(
    flags: &[String],
    own: impl Fn(&str) -> std::result::Result<Option<String>, String>,
) -> std::result::Result<Vec<String>, String> {
    let mut entries = Vec::new();
    for flag in flags {
        if flag.contains('=') {
            entries.push(flag.clone());
        } else if let Some(value) = own(flag)? {
            entries.push(format!("{flag}={value}"));
        }
    }
    Ok(entries)
}

/// Waits for SIGTERM or SIGHUP, and returns the corresponding exit status.
async fn termination_signal(signals: &mut Option<(Signal, Signal)>) -> u8 {
    let Some((terminate, hangup)) = signals else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => 128 + 15,
        _ = hangup.recv() => 128 + 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_variable_takes_its_local_value() {
        let flags = ["A=1", "HERE", "NOWHERE", "EMPTY="].map(str::to_owned);
        let own = |name: &str| Ok((name == "HERE").then(|| "a b".to_owned()));
        assert_eq!(
            environment(&flags, own).unwrap(),
            ["A=1", "HERE=a b", "EMPTY="]
        );
    }

    #[test]
    fn a_task_rejects_detach_but_accepts_detach_keys() {
        let rejected = |words: &[&str]| {
            let command = <Exec as clap::Args>::augment_args(clap::Command::new("exec"));
            let matches = command.get_matches_from([&["exec"], words, &["web.1", "sh"]].concat());
            standalone_flag(&clap::FromArgMatches::from_arg_matches(&matches).unwrap())
        };
        assert_eq!(rejected(&["-it"]), None);
        assert_eq!(rejected(&["--detach-keys=ctrl-a"]), None);
        assert_eq!(rejected(&["-d"]), Some("--detach"));
    }
}
