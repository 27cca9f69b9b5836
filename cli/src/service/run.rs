//! `swarm service run`: runs a command in a one-off task of a service.
//!
//! The task starts only after the CLI has attached to it, so no output is lost. The managers stop
//! it when the CLI no longer renews it.

use std::io::{IsTerminal as _, stdin, stdout};
use std::pin::pin;

use serde_json::Value;
use swarm_proto::cause::of_start_error;
use swarm_proto::one_off::RENEWAL;
use swarm_proto::task_model::is_wanted;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    CreateRunRequest, GetTaskRequest, ObjectKind, OneOffSpec, Task, TaskState, UpdateRunRequest,
    WatchRequest,
};
use swarm_proto::writers::WAITS_FOR_WRITER;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::container::{EXIT_DAEMON_ERROR, with_code};
use crate::daemon::Daemon;
use crate::engine::session::{self, End, SessionOptions};
use crate::engine::{ApiRequest, JsonLines};
use crate::exec::{environment, exit};
use crate::failure::{Failure, Result};
use crate::{output, retry, terminal};

/// Run a command in a one-off task with a service's image, environment, secrets and networks
#[derive(clap::Args, Debug)]
pub struct Run {
    /// Override the entrypoint of the service and its image
    #[arg(long)]
    entrypoint: Option<String>,
    /// Set environment variables
    #[arg(short, long)]
    env: Vec<String>,
    /// Forward STDIN (the default)
    #[arg(short, long, conflicts_with = "no_stdin")]
    interactive: bool,
    /// Do not forward STDIN
    #[arg(long)]
    no_stdin: bool,
    /// Do not allocate a pseudo-TTY
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// Omit the service's writable volumes and bind mounts
    #[arg(long)]
    no_volumes: bool,
    /// Allocate a pseudo-TTY (the default if STDIN and STDOUT are terminals)
    #[arg(short, long, conflicts_with = "no_tty")]
    tty: bool,
    /// Username or UID (format: "<name|uid>[:<group|gid>]")
    #[arg(short, long, default_value = "")]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, default_value = "")]
    workdir: String,
    /// Service name or ID
    service: String,
    /// The command and its arguments, which replace those of the service
    #[arg(trailing_var_arg = true, required_unless_present = "entrypoint")]
    command: Vec<String>,
}

impl Run {
    fn into_request(self) -> Result<CreateRunRequest> {
        terminal::check(self.tty, self.interactive)?;
        let tty = self.tty || (!self.no_tty && stdin().is_terminal() && stdout().is_terminal());
        if tty && !self.no_stdin && !stdin().is_terminal() {
            output::warn(
                "Standard input is not a terminal, so --tty passes no input to the command.",
            );
        }
        // As in Docker, an empty entrypoint makes the command run directly.
        let (command, args) = match self.entrypoint {
            Some(program) if program.is_empty() => (self.command, Vec::new()),
            program => (Vec::from_iter(program), self.command),
        };
        let (rows, columns) = terminal::size().filter(|_| tty).unwrap_or_default();
        Ok(CreateRunRequest {
            service: self.service,
            spec: Some(OneOffSpec {
                command,
                args,
                env: environment(&self.env, swarm_flag_values::variable)?,
                user: self.user,
                dir: self.workdir,
                ..OneOffSpec::default()
            }),
            tty,
            stdin: !self.no_stdin && (!tty || stdin().is_terminal()),
            no_volumes: self.no_volumes,
            terminal_rows: rows.into(),
            terminal_columns: columns.into(),
        })
    }
}

/// Runs the command and exits with its exit status.
pub async fn run(flags: Run, daemon: &Daemon) -> Result {
    let result = async {
        Session::create(flags.into_request()?, daemon)
            .await?
            .run()
            .await
    };
    result
        .await
        .map_err(|failure| with_code(failure, EXIT_DAEMON_ERROR))
}

/// The client's side of a one-off task.
struct Session<'a> {
    daemon: &'a Daemon,
    id: String,
    options: SessionOptions,
}

impl<'a> Session<'a> {
    async fn create(request: CreateRunRequest, daemon: &'a Daemon) -> Result<Self> {
        let (tty, input) = (request.tty, request.stdin);
        let id = daemon.control().create_run(request).await?.into_inner().id;
        let resize = ["swarm", "runs", id.as_str(), "resize"]
            .map(str::to_owned)
            .to_vec();
        let options = SessionOptions {
            tty,
            input,
            resize,
            ..SessionOptions::default()
        };
        Ok(Self {
            daemon,
            id,
            options,
        })
    }

    /// Runs the task to its end. A signal stops the task, and a second one ends the wait for that.
    async fn run(&self) -> Result {
        let mut attached = pin!(self.attach_and_start());
        let renewals = tokio::spawn(renew(self.daemon.clone(), self.id.clone()));
        let (result, is_interrupted) = tokio::select! {
            result = &mut attached => (result, false),
            result = interruption() => (result, true),
        };
        renewals.abort();
        // If this fails, the task expires.
        let _ = timeout(RENEWAL, desire(self.daemon, &self.id, TaskState::Shutdown)).await;
        if is_interrupted {
            tokio::select! {
                _ = attached => {}
                _ = interruption() => {}
            }
        }
        result
    }

    async fn attach_and_start(&self) -> Result {
        let (engine, id) = (self.daemon.engine(), self.id.as_str());
        let task = self.wait_for(TaskState::Ready).await?;
        if is_over(&task) {
            return outcome(&task);
        }
        let attach = ApiRequest::post(&["swarm", "runs", id, "attach"])
            .with("stream", "1")
            .flag("stdin", self.options.input)
            .flag("stdout", true)
            .flag("stderr", true);
        let connection = engine.hijack(attach, &Value::Null).await?;
        // The end of the output looks like a lost connection; this response tells them apart.
        let wait = ApiRequest::post(&["swarm", "runs", id, "wait"]);
        let mut exited = JsonLines::of(engine.stream(wait).await?);
        retry::across_failover(async || desire(self.daemon, id, TaskState::Running).await).await?;
        let task = self.wait_for(TaskState::Running).await?;
        if task.running_since.is_none() && exit_code(&task).is_none() {
            return outcome(&task);
        }
        if session::relay(&engine, connection, &self.options).await? == End::Detached {
            return Err(format!("detached from task {id}, which stops it").into());
        }
        if matches!(exited.next::<Value>().await, Ok(Some(_))) {
            return outcome(&self.wait_for(TaskState::Complete).await?);
        }
        output::warn(&format!(
            "The connection to task {id} was lost; waiting for it to end."
        ));
        let task = self.wait_for(TaskState::Complete).await?;
        let Some(code) = exit_code(&task) else {
            return outcome(&task);
        };
        Err(format!(
            "the command exited with status {code}, but its input and output may be incomplete: see `swarm service logs {id}`"
        ).into())
    }

    /// Returns the task once it has reached `state` or is over. Prints why it cannot start yet.
    async fn wait_for(&self, state: TaskState) -> Result<Task> {
        let watch = WatchRequest {
            kinds: vec![ObjectKind::Task.into()],
            ids: vec![self.id.clone()],
            with_one_offs: true,
            ..WatchRequest::default()
        };
        let get = GetTaskRequest {
            r#ref: self.id.clone(),
        };
        let mut control = self.daemon.control();
        loop {
            let open = async || Ok(control.watch(watch.clone()).await?.into_inner());
            let mut changes = retry::across_failover(open).await?;
            while let Ok(Some(_)) = changes.message().await {
                let read = async || Ok(control.get_task(get.clone()).await?.into_inner());
                let task: Task = retry::across_failover(read).await?;
                if task.state() >= state || is_over(&task) {
                    return Ok(task);
                }
                if let Some(reason) = task
                    .reason()
                    .filter(|it| task.state() < TaskState::Assigned || it.code == WAITS_FOR_WRITER)
                {
                    output::warn_once(&format!("The task is waiting: {}", reason.message));
                }
            }
            sleep(retry::PAUSE).await;
        }
    }
}

async fn desire(daemon: &Daemon, id: &str, state: TaskState) -> Result {
    let request = UpdateRunRequest {
        task_id: id.to_owned(),
        desired_state: state.into(),
    };
    daemon.control().update_run(request).await?;
    Ok(())
}

async fn renew(daemon: Daemon, id: String) -> ! {
    loop {
        sleep(RENEWAL).await;
        // The task goes on while the managers are unavailable.
        let _ = timeout(RENEWAL, desire(&daemon, &id, TaskState::Ready)).await;
    }
}

/// Waits for a signal that ends the CLI, and fails with the exit status that a shell would report.
async fn interruption() -> Result {
    let watch = |kind| signal(kind).map_err(|error| format!("cannot watch for signals: {error}"));
    let mut interrupt = watch(SignalKind::interrupt())?;
    let mut terminate = watch(SignalKind::terminate())?;
    Err(Failure::Exit(tokio::select! {
        _ = interrupt.recv() => 128 + 2,
        _ = terminate.recv() => 128 + 15,
    }))
}

fn is_over(task: &Task) -> bool {
    is_terminal(task.state()) || !is_wanted(task)
}

/// Returns the exit status of a command that has run and ended by itself.
fn exit_code(task: &Task) -> Option<i32> {
    let status = task.status.as_ref()?;
    match task.state() {
        TaskState::Complete => Some(0),
        TaskState::Failed if !status.is_ended_by_host() => {
            Some(status.container.as_ref()?.exit_code).filter(|code| *code != 0)
        }
        _ => None,
    }
}

/// Converts the end of a task into the CLI's result.
fn outcome(task: &Task) -> Result {
    if let Some(code) = exit_code(task) {
        return exit(code.into());
    }
    if !matches!(task.state(), TaskState::Failed | TaskState::Rejected) {
        return Err(format!(
            "the cluster stopped task {} before its command ended: see `swarm events`",
            task.id
        )
        .into());
    }
    let error = task.status.as_ref().map_or("", |status| &status.err);
    let code = of_start_error(error).exit_code();
    Err(with_code(error.into(), code.unwrap_or(EXIT_DAEMON_ERROR)))
}
