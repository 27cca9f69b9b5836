//! `docker attach` and `docker exec`: streams between clients and container processes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use swarm_docker_api::engine::exec::{
    self, ExecCreateResponse, ExecInspect, ExecStartConfig, ProcessConfig,
};
use swarm_engine::{ExecView, NewExec};
use swarm_runtime::{ExecConfig, ExecInput, ExecOutput, ExecSession};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::hijack::{self, Channel, Io, MULTIPLEXED, RAW, frame};
use crate::request::{ApiRequest, read};
use crate::response::{self, ApiError, ApiResult, ok};
use crate::version::ApiVersion;

/// Maximum bytes of input forwarded at once.
const CHUNK_MAX: usize = 64 << 10;
/// Delay between the response headers and the first stream data, so that clients read them
/// separately. dockerd never sends data sooner than this.
const HEADER_DELAY: Duration = Duration::from_millis(5);
/// First API version in which the content type shows whether the stream is multiplexed.
const MULTIPLEXED_SINCE: ApiVersion = ApiVersion(1, 42);

/// The streams to relay between a client and a process.
#[derive(Clone, Debug)]
struct Streams {
    tty: bool,
    stdin: bool,
    stdout: bool,
    stderr: bool,
    /// Key sequence that detaches and leaves the process running; empty without a TTY.
    detach_keys: Vec<u8>,
}

impl Streams {
    fn content_type(&self, version: ApiVersion) -> &'static str {
        match !self.tty && version >= MULTIPLEXED_SINCE {
            true => MULTIPLEXED,
            false => RAW,
        }
    }

    /// Encodes output for the client. Returns `None` if the channel was not requested.
    fn written(&self, channel: Channel, data: &Bytes) -> Option<Bytes> {
        let wanted = match channel {
            Channel::Stdout => self.stdout,
            Channel::Stderr => self.stderr,
        };
        wanted.then(|| match self.tty {
            true => data.clone(),
            false => frame(channel, data),
        })
    }
}

/// Parses detach keys into terminal bytes. An empty string means "ctrl-p,ctrl-q".
fn detach_keys(text: &str) -> Result<Vec<u8>, ApiError> {
    let text = if text.is_empty() {
        "ctrl-p,ctrl-q"
    } else {
        text
    };
    let key = |key: &str| match (key.as_bytes(), key.strip_prefix("ctrl-").map(str::as_bytes)) {
        ([letter], _) => Some(*letter),
        (_, Some([letter @ (b'a'..=b'z' | b'@' | b'[' | b'\\' | b']' | b'^' | b'_')])) => {
            Some(letter.to_ascii_uppercase() & 0x1f)
        }
        _ => None,
    };
    let keys: Option<Vec<u8>> = text.split(',').map(key).collect();
    keys.ok_or_else(|| ApiError::bad_request(format!("Invalid detach keys ({text}) provided")))
}

/// Detects the detach key sequence in input, even if it is split across reads.
struct DetachDetector {
    keys: Vec<u8>,
    seen: usize,
}

impl DetachDetector {
    /// Returns the input to forward to the process, and whether the user has detached.
    fn pass(&mut self, typed: &[u8]) -> (Bytes, bool) {
        if self.keys.is_empty() {
            return (Bytes::copy_from_slice(typed), false);
        }
        let mut passed = BytesMut::with_capacity(typed.len());
        for &byte in typed {
            if byte == self.keys[self.seen] {
                self.seen += 1;
                if self.seen == self.keys.len() {
                    return (passed.freeze(), true);
                }
                continue;
            }
            // The detach sequence did not match, so forward the bytes buffered so far.
            passed.extend_from_slice(&self.keys[..self.seen]);
            self.seen = usize::from(byte == self.keys[0]);
            if self.seen == 0 {
                passed.extend_from_slice(&[byte]);
            }
        }
        (passed.freeze(), false)
    }
}

/// Relays both directions until the process exits, the client disconnects or the user detaches.
async fn pass(client: Box<dyn Io>, session: ExecSession, streams: Streams) {
    let (mut reader, mut writer) = tokio::io::split(client);
    let ExecSession {
        input, mut output, ..
    } = session;
    let escape = DetachDetector {
        keys: streams.detach_keys.clone(),
        seen: 0,
    };
    let stdin = streams.stdin;
    let typing = async move {
        if relay_input(&mut reader, &input, escape, stdin).await {
            return;
        }
        // Keep relaying output after the input ends.
        std::future::pending::<()>().await;
    };
    let showing = async {
        while let Some(next) = output.recv().await {
            let written = match &next {
                ExecOutput::Stdout(data) => streams.written(Channel::Stdout, data),
                ExecOutput::Stderr(data) => streams.written(Channel::Stderr, data),
                ExecOutput::Exit(_) => break,
            };
            if let Some(written) = written
                && writer.write_all(&written).await.is_err()
            {
                return;
            }
        }
        let _ = writer.shutdown().await;
    };
    tokio::select! {
        () = typing => {}
        () = showing => {}
    }
}

/// Forwards the client's input. Returns `true` if the user detached, `false` at EOF.
async fn relay_input(
    reader: &mut (impl tokio::io::AsyncRead + Unpin),
    input: &mpsc::Sender<ExecInput>,
    mut escape: DetachDetector,
    wanted: bool,
) -> bool {
    let mut piece = vec![0; CHUNK_MAX];
    loop {
        match reader.read(&mut piece).await {
            Ok(0) | Err(_) => {
                if wanted {
                    let _ = input.send(ExecInput::Close).await;
                }
                return false;
            }
            Ok(_) if !wanted => {}
            Ok(length) => {
                let (passed, left) = escape.pass(&piece[..length]);
                if !passed.is_empty() && input.send(ExecInput::Stdin(passed)).await.is_err() {
                    // The process closed its stdin. The session continues until the output ends.
                    return false;
                }
                if left {
                    return true;
                }
            }
        }
    }
}

/// `docker attach`, and `docker run` without -d
pub async fn attach(req: ApiRequest) -> ApiResult {
    let reference = req.variable("id").to_owned();
    let handle = req.api.require_containers()?.clone();
    let view = handle.find(&reference)?;
    let query = &req.query;
    let tty = (view.container.spec.as_ref()).is_some_and(|spec| spec.tty);
    let streams = Streams {
        tty,
        stdin: query.flag("stdin"),
        stdout: query.flag("stdout"),
        stderr: query.flag("stderr"),
        detach_keys: match tty {
            true => detach_keys(query.get("detachKeys"))?,
            false => Vec::new(),
        },
    };
    // Attach before responding. The client starts the container only after the response, so it
    // misses no output.
    let session = match query.flag("stream") {
        true => Some(handle.attach(&reference, streams.stdin).await?),
        false => None,
    };
    // Read the log after attaching, so output between the two calls is duplicated rather than lost.
    let earlier = match query.flag("logs") {
        true => Some(handle.logs(&reference, Default::default()).await?),
        false => None,
    };
    let content_type = streams.content_type(req.version);
    Ok(hijack::stream(
        req,
        content_type,
        move |mut client| async move {
            if let Some(mut lines) = earlier {
                // Wait, because Python clients lose stream data that arrives together with the
                // headers.
                tokio::time::sleep(HEADER_DELAY).await;
                while let Some(Ok(line)) = futures::StreamExt::next(&mut lines).await {
                    let channel = match line.stderr {
                        true => Channel::Stderr,
                        false => Channel::Stdout,
                    };
                    let written = streams.written(channel, &line.data).unwrap_or_default();
                    if client.write_all(&written).await.is_err() {
                        return;
                    }
                }
            }
            match session {
                Some(session) => pass(client, session, streams).await,
                None => drop(client.shutdown().await),
            }
        },
    ))
}

/// Reads the terminal's height and width from the query.
fn size(req: &ApiRequest) -> Result<(u16, u16), ApiError> {
    let number = |name: &str| -> Result<u16, ApiError> {
        let text = req.query.get(name);
        text.parse()
            .map_err(|_| ApiError::bad_request(format!("invalid resize {name}: {text:?}")))
    };
    Ok((number("h")?, number("w")?))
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
            tty: exec.tty.then(|| console(exec.console_size.as_deref())),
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
    Ok(response::json(
        StatusCode::CREATED,
        &ExecCreateResponse { id },
    ))
}

/// Returns the request that created an exec instance.
fn stored_config(exec: &ExecView) -> Result<exec::ExecConfig, ApiError> {
    read(serde_json::from_str(&exec.docker_config).unwrap_or_default())
}

/// Returns the terminal's rows and columns, or 24 × 80 if no size is given.
fn console(size: Option<&[u16]>) -> (u16, u16) {
    match size {
        Some([rows, columns]) if *rows > 0 && *columns > 0 => (*rows, *columns),
        _ => (24, 80),
    }
}

/// Starts an exec instance and streams its output.
pub async fn exec_start(mut req: ApiRequest) -> ApiResult {
    let given: ExecStartConfig = req.json().await?;
    let id = req.variable("id").to_owned();
    let handle = req.api.require_containers()?.clone();
    let exec = handle.exec_inspect(&id)?;
    if exec.running || exec.exit_code.is_some() {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("exec command {id} has already been started"),
        ));
    }
    let size = exec.tty.then(|| console(given.console_size.as_deref()));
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
        detach_keys: match exec.tty {
            true => detach_keys(&config.detach_keys)?,
            false => Vec::new(),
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
                    let written = match streams.tty {
                        true => text,
                        false => frame(Channel::Stdout, &text),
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

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_are_parsed() {
        assert_eq!(detach_keys("").unwrap(), [16, 17]);
        assert_eq!(detach_keys("ctrl-a,x,ctrl-[").unwrap(), [1, b'x', 27]);
        assert!(detach_keys("ctrl-").is_err());
        assert!(detach_keys("shift-a").is_err());
    }

    #[test]
    fn detach_keys_are_detected_across_reads_and_other_input_passes() {
        let mut escape = DetachDetector {
            keys: vec![16, 17],
            seen: 0,
        };
        assert_eq!(escape.pass(b"ab\x10"), (Bytes::from("ab"), false));
        assert_eq!(escape.pass(b"c\x10\x10"), (Bytes::from("\x10c\x10"), false));
        assert_eq!(escape.pass(b"\x11rest"), (Bytes::new(), true));
        let mut none = DetachDetector {
            keys: Vec::new(),
            seen: 0,
        };
        assert_eq!(none.pass(b"\x10\x11"), (Bytes::from("\x10\x11"), false));
    }

    fn session() -> (
        ExecSession,
        mpsc::Receiver<ExecInput>,
        mpsc::Sender<ExecOutput>,
    ) {
        let (input, typed) = mpsc::channel(4);
        let (emitted, output) = mpsc::channel(4);
        let session = ExecSession {
            pid: 1,
            input,
            output,
        };
        (session, typed, emitted)
    }

    fn streams(tty: bool) -> Streams {
        Streams {
            tty,
            stdin: true,
            stdout: true,
            stderr: true,
            detach_keys: Vec::new(),
        }
    }

    #[tokio::test]
    async fn a_client_that_ends_its_input_still_gets_all_output() {
        let (session, mut typed, emitted) = session();
        let (mut client, ours) = tokio::io::duplex(1024);
        let passing = tokio::spawn(pass(Box::new(ours), session, streams(false)));
        client.write_all(b"in").await.unwrap();
        client.shutdown().await.unwrap();
        assert!(matches!(typed.recv().await, Some(ExecInput::Stdin(data)) if data == "in"));
        assert!(matches!(typed.recv().await, Some(ExecInput::Close)));
        emitted
            .send(ExecOutput::Stderr("out".into()))
            .await
            .unwrap();
        emitted.send(ExecOutput::Exit(0)).await.unwrap();
        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();
        assert_eq!(all, b"\x02\0\0\0\0\0\0\x03out");
        passing.await.unwrap();
    }
}
