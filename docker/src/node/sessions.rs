//! `docker attach` and `docker exec`.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use swarm_docker_api::engine::exec::{
    self, ExecCreateResponse, ExecInspect, ExecStartConfig, ProcessConfig,
};
use swarm_engine::{ExecView, NewExec};
use swarm_runtime::{ExecConfig, ExecInput, ExecSession, LogStream};
use tokio::io::AsyncWriteExt as _;

use super::attach::{Streams, detach_keys, pass};
use crate::hijack::{self, Channel, Io, frame};
use crate::request::{ApiRequest, read};
use crate::response::{self, ApiError, ApiResult, ok};
use crate::version::ApiVersion;
use crate::websocket;

/// Delay between the response headers and the first stream data, so that clients read them
/// separately. dockerd never sends data sooner than this.
const HEADER_DELAY: Duration = Duration::from_millis(5);
/// First API version in which a WebSocket client selects its streams. Older ones get all three.
const WEBSOCKET_STREAMS_SINCE: ApiVersion = ApiVersion(1, 42);
/// The rows and columns of an exec instance's terminal if the client gives none.
const DEFAULT_CONSOLE: (u16, u16) = (24, 80);

/// A client's attachment to a container's main process, before its connection is taken over.
struct Attachment {
    streams: Streams,
    /// The output so far, if the client asked for it.
    earlier: Option<LogStream>,
    session: Option<ExecSession>,
}

impl Attachment {
    /// Attaches to the streams that `is_wanted` selects by name. Call it before responding: the
    /// client starts the container only after the response, so it misses no output.
    async fn open(req: &ApiRequest, is_wanted: impl Fn(&str) -> bool) -> Result<Self, ApiError> {
        let (reference, query) = (req.variable("id"), &req.query);
        let handle = req.api.require_containers()?;
        let view = handle.find(reference)?;
        let tty = view.container.spec.as_ref().is_some_and(|spec| spec.tty);
        let keys = detach_keys(query.get("detachKeys"))?;
        let streams = Streams {
            tty,
            stdin: is_wanted("stdin"),
            stdout: is_wanted("stdout"),
            stderr: is_wanted("stderr"),
            detach_keys: if tty { keys } else { Vec::new() },
        };
        let session = if query.flag("stream") {
            // Without the input, an attachment shows no more than the log.
            if streams.stdin {
                req.api.record_access(&view, &[], tty).await;
            }
            Some(handle.attach(reference, streams.stdin).await?)
        } else {
            None
        };
        // Read the log after attaching, so output between the two calls is duplicated rather than
        // lost.
        let earlier = if query.flag("logs") {
            Some(handle.logs(reference, Default::default()).await?)
        } else {
            None
        };
        Ok(Self {
            streams,
            earlier,
            session,
        })
    }

    async fn serve(self, mut client: Box<dyn Io>) {
        if let Some(mut lines) = self.earlier {
            // Wait, because Python clients lose stream data that arrives together with the headers.
            tokio::time::sleep(HEADER_DELAY).await;
            while let Some(Ok(line)) = futures::StreamExt::next(&mut lines).await {
                let channel = if line.stderr {
                    Channel::Stderr
                } else {
                    Channel::Stdout
                };
                let written = self
                    .streams
                    .written(channel, &line.data)
                    .unwrap_or_default();
                if client.write_all(&written).await.is_err() {
                    return;
                }
            }
        }
        match self.session {
            Some(session) => pass(client, session, self.streams).await,
            None => drop(client.shutdown().await),
        }
    }
}

/// `docker attach`, and `docker run` without -d
pub async fn attach(req: ApiRequest) -> ApiResult {
    let query = req.query.clone();
    let attachment = Attachment::open(&req, |name| query.flag(name)).await?;
    let content_type = attachment.streams.content_type(req.version);
    Ok(hijack::stream(req, content_type, |client| {
        attachment.serve(client)
    }))
}

/// Like [`attach`], over a WebSocket.
pub async fn attach_websocket(req: ApiRequest) -> ApiResult {
    let (query, has_all) = (req.query.clone(), req.version < WEBSOCKET_STREAMS_SINCE);
    let mut attachment = Attachment::open(&req, |name| has_all || query.flag(name)).await?;
    // Output on a WebSocket has no frame headers, as with a terminal.
    attachment.streams.tty = true;
    websocket::stream(req, |client| attachment.serve(client))
}

/// Reads the terminal's height and width from the query.
fn size(req: &ApiRequest) -> Result<(u16, u16), ApiError> {
    let number = |parameter: &str, name: &str| {
        let text = req.query.get(parameter);
        let reason = match text.parse::<i128>().map(u32::try_from) {
            Ok(Ok(number)) => return Ok(u16::try_from(number).unwrap_or(u16::MAX)),
            Ok(Err(_)) => "value out of range",
            Err(_) => "invalid syntax",
        };
        Err(ApiError::bad_request(format!(
            "invalid resize {name} {text:?}: {reason}"
        )))
    };
    Ok((number("h", "height")?, number("w", "width")?))
}

/// Resizes a container's terminal.
pub async fn resize(req: ApiRequest) -> ApiResult {
    let (rows, columns) = size(&req)?;
    let handle = req.api.require_containers()?;
    handle.resize(req.variable("id"), rows, columns).await?;
    Ok(response::empty(StatusCode::OK))
}

/// Creates an exec instance.
pub async fn exec_create(mut req: ApiRequest) -> ApiResult {
    let given = req.value().await?;
    let exec: exec::ExecConfig = read(given.clone())?;
    let command = exec.cmd.unwrap_or_default();
    if command.is_empty() {
        return Err(ApiError::bad_request("No exec command specified"));
    }
    if !exec.detach_keys.is_empty() {
        detach_keys(&exec.detach_keys)?;
    }
    let new = NewExec {
        config: ExecConfig {
            command,
            env: exec.env,
            user: exec.user,
            dir: exec.working_dir,
            tty: exec
                .tty
                .then(|| console(exec.console_size.as_deref()).unwrap_or(DEFAULT_CONSOLE)),
            privileged: exec.privileged,
            detached: false,
        },
        docker_config: given.to_string(),
    };
    let id = req
        .api
        .require_containers()?
        .exec_create(req.variable("id"), new)
        .await?;
    response::created(&ExecCreateResponse { id })
}

/// Returns the request that created an exec instance.
fn stored_config(exec: &ExecView) -> Result<exec::ExecConfig, ApiError> {
    read(serde_json::from_str(&exec.docker_config).unwrap_or_default())
}

/// Returns the terminal's rows and columns, if a size is given.
fn console(size: Option<&[u16]>) -> Option<(u16, u16)> {
    match size {
        Some([rows, columns]) if *rows > 0 && *columns > 0 => Some((*rows, *columns)),
        _ => None,
    }
}

/// Starts an exec instance and streams its output.
pub async fn exec_start(mut req: ApiRequest) -> ApiResult {
    let given: ExecStartConfig = req.json().await?;
    let id = req.variable("id").to_owned();
    let handle = req.api.require_containers()?.clone();
    let exec = handle.exec_inspect(&id)?;
    if exec.running || exec.exit_code.is_some() {
        return Err(ApiError::conflict(format!(
            "exec command {id} has already been started"
        )));
    }
    handle.check_exec(&exec)?;
    let view = handle.find(&exec.container)?;
    req.api.record_access(&view, &exec.command, exec.tty).await;
    // Without a size here, the one from the create request applies.
    let size = console(given.console_size.as_deref());
    if given.detach {
        let session = handle.exec_start(&id, true, size).await?;
        // Discard the output so that the process does not block on it.
        tokio::spawn(async move {
            let ExecSession {
                mut output, input, ..
            } = session;
            let _ = input.send(ExecInput::Close).await;
            while output.recv().await.is_some() {}
        });
        return Ok(response::empty(StatusCode::OK));
    }
    let config = stored_config(&exec)?;
    let streams = Streams {
        // The start request's `Tty` selects the framing, rather than the exec's own setting,
        // because some clients expect multiplexed frames even from a terminal.
        tty: given.tty,
        stdin: config.attach_stdin,
        stdout: config.attach_stdout,
        stderr: config.attach_stderr,
        detach_keys: if exec.tty {
            detach_keys(&config.detach_keys)?
        } else {
            Vec::new()
        },
    };
    let content_type = streams.content_type(req.version);
    Ok(hijack::stream(
        req,
        content_type,
        move |mut client| async move {
            match handle.exec_start(&id, false, size).await {
                Ok(session) => pass(client, session, streams).await,
                // The headers are already sent, so report the error as output. Clients print it and
                // then fetch the exit code.
                Err(error) => {
                    let text =
                        Bytes::from(format!("{}\r\n", swarm_text::escape(&error.to_string())));
                    let written = if streams.tty {
                        text
                    } else {
                        frame(Channel::Stdout, &text)
                    };
                    let _ = client.write_all(&written).await;
                    let _ = client.shutdown().await;
                }
            }
        },
    ))
}

/// Resizes an exec instance's terminal.
pub async fn exec_resize(req: ApiRequest) -> ApiResult {
    let (rows, columns) = size(&req)?;
    let handle = req.api.require_containers()?;
    handle
        .exec_resize(req.variable("id"), rows, columns)
        .await?;
    Ok(response::empty(StatusCode::OK))
}

/// Inspects an exec instance. Clients read the exit code here.
pub async fn exec_inspect(req: ApiRequest) -> ApiResult {
    let exec = req
        .api
        .require_containers()?
        .exec_inspect(req.variable("id"))?;
    let config = stored_config(&exec)?;
    let mut command = exec.command.into_iter();
    ok(&ExecInspect {
        id: exec.id,
        running: exec.running,
        exit_code: exec.exit_code,
        process_config: ProcessConfig {
            tty: exec.tty,
            entrypoint: command.next().unwrap_or_default(),
            arguments: command.collect(),
            privileged: config.privileged,
            user: exec.user,
        },
        open_stdin: config.attach_stdin,
        open_stderr: config.attach_stderr,
        open_stdout: config.attach_stdout,
        can_remove: exec.exit_code.is_some(),
        container_id: exec.container,
        detach_keys: String::new(),
        pid: exec.pid,
    })
}
