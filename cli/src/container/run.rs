//! `swarm run`, `create`, `start` and `attach`: start containers and attach to their streams.

use std::path::Path;

use serde_json::Value;
use swarm_docker_api::engine::container::WaitResponse;
use swarm_docker_api::engine::create::{CreateRequest, CreateResponse};
use swarm_proto::v1::Cause;

use super::body;
use super::flags::Create;
use crate::engine::session::{self, End, SessionOptions};
use crate::engine::{ApiRequest, Engine, JsonLines};
use crate::exec::exit;
use crate::failure::{Failure, Result};
use crate::image::pull;
use crate::locate::{self, Container};
use crate::output::list;
use crate::{output, terminal};

/// Exit status when the CLI or the daemon fails, as with `docker run`.
pub const EXIT_DAEMON_ERROR: u8 = 125;

/// Create and run a new container on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Run {
    /// Run container in background and print container ID
    #[arg(short, long)]
    detach: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, default_value = "")]
    detach_keys: String,
    /// Proxy received signals to the process
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
    sig_proxy: std::primitive::bool,
    #[command(flatten)]
    create: Create,
}

/// Start one or more stopped containers on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Start {
    /// Attach STDOUT/STDERR and forward signals
    #[arg(short, long)]
    attach: bool,
    /// Attach container's STDIN
    #[arg(short, long)]
    interactive: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, default_value = "")]
    detach_keys: String,
    /// Container names or IDs
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

/// Attach local standard input, output, and error streams to a running container or task
#[derive(clap::Args, Clone, Debug)]
pub struct Attach {
    /// Override the key sequence for detaching a container
    #[arg(long, default_value = "")]
    detach_keys: String,
    /// Do not attach STDIN
    #[arg(long)]
    no_stdin: bool,
    /// Proxy received signals to the process
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
    sig_proxy: std::primitive::bool,
    /// Container, task on any node, or service
    container: String,
}

/// Creates a container and prints its ID.
pub async fn create(flags: Create, engine: &Engine) -> Result {
    output::line(&create_container(&flags, &body::create(&flags)?, engine).await?)
}

/// Creates and starts a container. Without `--detach`, exits with the container's exit status.
pub async fn run(flags: Run, engine: &Engine) -> Result {
    let (id, body) = async {
        let process = &flags.create.process;
        if !flags.detach {
            terminal::check(process.tty, process.interactive)?;
        } else if !process.attach.is_empty() {
            return Err("conflicting options: cannot specify both --attach and --detach".into());
        }
        let mut body = body::create(&flags.create)?;
        if flags.detach {
            let config = &mut body.config;
            config.attach_stdin = false;
            config.attach_stdout = false;
            config.attach_stderr = false;
            config.stdin_once = false;
        }
        let id = create_container(&flags.create, &body, engine).await?;
        Ok::<_, Failure>((id, body))
    }
    .await
    .map_err(|failure| with_code(failure, EXIT_DAEMON_ERROR))?;
    if flags.detach {
        let started = engine
            .call(ApiRequest::post(&["containers", &id, "start"]))
            .await;
        started.map_err(not_started)?;
        return output::line(&id);
    }
    let attachment = Attachment {
        id: &id,
        tty: body.config.tty,
        input: body.config.attach_stdin,
        output: [body.config.attach_stdout, body.config.attach_stderr],
        detach_keys: &flags.detach_keys,
        signals: flags.sig_proxy,
        removed: flags.create.rm,
    };
    attachment.start(engine).await.map_err(not_started)
}

/// Starts containers, or starts one container and attaches to it.
pub async fn start(flags: Start, engine: &Engine) -> Result {
    if !flags.attach && !flags.interactive {
        return list::each(&flags.containers, async |container| {
            engine
                .call(ApiRequest::post(&["containers", container, "start"]))
                .await
        })
        .await;
    }
    let [container] = &flags.containers[..] else {
        return Err("you cannot start and attach multiple containers at once".into());
    };
    let found = engine.container(container).await?;
    let attachment = Attachment {
        id: &found.id,
        tty: found.config.tty,
        input: flags.interactive && found.config.open_stdin,
        output: [true, true],
        detach_keys: &flags.detach_keys,
        signals: true,
        removed: found.host_config.auto_remove,
    };
    attachment.start(engine).await
}

/// Attaches to a running container.
pub async fn attach(flags: Attach, engine: &Engine) -> Result {
    let Container { engine, reference } =
        &locate::container(&flags.container, engine.target()).await?;
    let found = engine.container(reference).await?;
    if !found.state.running {
        return Err("You cannot attach to a stopped container, start it first".into());
    }
    let attachment = Attachment {
        // The manager forwards requests by the ID of the task.
        id: engine.target().task.as_ref().unwrap_or(&found.id),
        tty: found.config.tty,
        input: !flags.no_stdin && found.config.open_stdin,
        output: [true, true],
        detach_keys: &flags.detach_keys,
        signals: flags.sig_proxy,
        removed: found.host_config.auto_remove,
    };
    terminal::check(attachment.tty, attachment.input)?;
    let connection = attachment.connect(engine).await?;
    // Wait for "not-running", not "next-exit": the container may have exited since the check above.
    let ended = attachment.ended("not-running", engine).await?;
    attachment.relay(engine, connection, ended).await
}

/// The settings for attaching a container to the CLI's standard streams.
struct Attachment<'a> {
    id: &'a str,
    tty: bool,
    input: bool,
    /// Whether to attach stdout and stderr.
    output: [bool; 2],
    detach_keys: &'a str,
    signals: bool,
    /// Whether the container is removed automatically when it exits (`--rm`).
    removed: bool,
}

type Connection = hyper_util::rt::TokioIo<hyper::upgrade::Upgraded>;

impl Attachment<'_> {
    async fn connect(&self, engine: &Engine) -> Result<Connection> {
        let keys = Some(self.detach_keys).filter(|keys| !keys.is_empty());
        let attach = ApiRequest::post(&["containers", self.id, "attach"])
            .with("stream", "1")
            .flag("stdin", self.input)
            .flag("stdout", self.output[0])
            .flag("stderr", self.output[1])
            .some("detachKeys", keys);
        engine.hijack(attach, &Value::Null).await
    }

    /// Sends a wait request for `condition` and returns its response stream. The daemon sends the
    /// headers at once, and the exit status when the condition is met.
    async fn ended(&self, condition: &str, engine: &Engine) -> Result<JsonLines> {
        let wait = ApiRequest::post(&["containers", self.id, "wait"]).with("condition", condition);
        Ok(JsonLines::of(engine.stream(wait).await?))
    }

    async fn start(&self, engine: &Engine) -> Result {
        // Attach and send the wait request before starting the container, so that neither its
        // output nor its exit is missed.
        let connection = self.connect(engine).await?;
        let condition = if self.removed { "removed" } else { "next-exit" };
        let ended = self.ended(condition, engine).await?;
        engine
            .call(ApiRequest::post(&["containers", self.id, "start"]))
            .await?;
        self.relay(engine, connection, ended).await
    }

    async fn relay(&self, engine: &Engine, connection: Connection, mut ended: JsonLines) -> Result {
        let options = SessionOptions {
            tty: self.tty,
            input: self.input,
            detach_keys: self.detach_keys.to_owned(),
            resize: ["containers", self.id, "resize"]
                .map(str::to_owned)
                .to_vec(),
            signals_to: self.signals.then(|| self.id.to_owned()),
        };
        if session::relay(engine, connection, &options).await? == End::Detached {
            return Ok(());
        }
        match ended.next::<WaitResponse>().await? {
            None => exit(EXIT_DAEMON_ERROR.into()),
            Some(WaitResponse {
                error: Some(error), ..
            }) => Err(with_code(error.message.into(), EXIT_DAEMON_ERROR)),
            Some(end) => exit(end.status_code),
        }
    }
}

/// Maps a start failure to the exit status that a shell would use.
fn not_started(failure: Failure) -> Failure {
    let code = match failure.cause() {
        // Docker's CLI and its engine disagree about this one.
        Cause::PathNotDirectory => EXIT_DAEMON_ERROR,
        cause => cause.exit_code().unwrap_or(EXIT_DAEMON_ERROR),
    };
    with_code(failure, code)
}

/// Replaces the exit status of a failure that has a message.
pub fn with_code(failure: Failure, code: u8) -> Failure {
    match failure {
        Failure::Exit(_) | Failure::WithCode(..) => failure,
        _ => Failure::WithCode(Box::new(failure), code),
    }
}

/// Creates a container, pulling its image if needed. Returns the container's ID.
async fn create_container(flags: &Create, body: &CreateRequest, engine: &Engine) -> Result<String> {
    let image = flags.image.first().map_or("", String::as_str);
    let fetch = async || {
        let fetch = pull::Fetch {
            image,
            platform: &flags.platform,
            quiet: flags.quiet,
            to_stderr: true,
        };
        fetch.run(engine).await
    };
    match flags.pull.as_str() {
        "always" => fetch().await?,
        "missing" | "never" => {}
        other => {
            return Err(format!("invalid pull option: '{other}': must be one of \"always\", \"missing\" or \"never\"").into());
        }
    }
    let file = flags.cidfile.as_deref().map(Path::new);
    if let Some(file) = file.filter(|file| file.exists()) {
        return Err(format!(
            "container ID file found, make sure the other container isn't running or delete {}",
            file.display()
        )
        .into());
    }
    let create = async || {
        let call = ApiRequest::post(&["containers", "create"]);
        let name = Some(flags.name.as_str()).filter(|name| !name.is_empty());
        engine.submit(call.some("name", name), body).await
    };
    let created: CreateResponse = match create().await {
        Err(failure) if failure.cause() == Cause::ImageNotFound && flags.pull == "missing" => {
            if !flags.quiet {
                output::warn(&format!(
                    "Unable to find image '{}' locally",
                    pull::tagged(image)
                ));
            }
            fetch().await?;
            create().await?
        }
        other => other?,
    };
    for warning in &created.warnings {
        output::warn(&format!("WARNING: {warning}"));
    }
    let id = created.id;
    if let Some(file) = file {
        std::fs::write(file, &id)
            .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_failures_use_shell_exit_statuses() {
        let code = |text: &str| {
            let cause = swarm_proto::cause::of_start_error(text);
            let status = swarm_proto::metadata::with_cause(tonic::Status::unknown(text), cause);
            not_started(status.into()).code()
        };
        assert_eq!(code("error mounting /a: not a directory"), 125);
        assert_eq!(
            code("exec: \"x\": executable file not found in $PATH: unknown"),
            127
        );
        assert_eq!(code("exec: \"/etc\": permission denied"), 126);
        assert_eq!(code("the port is taken"), 125);
    }
}
