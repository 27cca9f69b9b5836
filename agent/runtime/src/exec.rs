//! The agent's side of `exec`. The shim's side is [`super::shim::exec`].
//!
//! Input and output run in two independent loops, because a process may write a lot before it
//! reads, or never read at all.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;

use bytes::{Bytes, BytesMut};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use swarm_sys::process::{Process, all_pids, kill_family};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::shim::exec::{self, ExecRequest, MAX_FRAME, frame, take_frame};
use super::shim::program::Shims;
use super::shim::stdio;
use super::{ExecConfig, ExecInput, ExecOutput, ExecSession, RuntimeError};
use crate::timing::SHIM_TIMEOUT;

/// Channel capacity in each direction, in chunks.
const QUEUE: usize = 4;
/// Maximum size of an output chunk, in bytes.
const PIECE: usize = 256 << 10;
/// The read buffer is reused while it has at least this many bytes of spare capacity.
const PIECE_MIN: usize = 8 << 10;
/// Maximum bytes read from an output pipe after the process exits; no pipe buffers more than this.
/// Without the limit, a surviving child process that keeps writing would keep the session open.
const DRAIN_MAX: usize = 1 << 20;

fn failed(reason: impl std::fmt::Display) -> RuntimeError {
    RuntimeError::failed("exec", reason)
}

/// Starts a process in the container. Fails only if the request is invalid or the exec shim cannot
/// be spawned. If the process itself cannot start, the session yields an error message and exit
/// code 126, or 127 if the program does not exist.
pub(super) async fn start(
    shims: &Shims,
    dir: &Path,
    group: String,
    config: ExecConfig,
) -> Result<ExecSession, RuntimeError> {
    let detached = config.detached;
    let request = encode(config)?;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().map_err(failed)?;
    ours.set_nonblocking(true).map_err(failed)?;
    let shim = Command::from(shims.command())
        .arg(exec::COMMAND)
        .arg(dir)
        .stdin(OwnedFd::from(theirs))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(failed)?;
    let mut channel = Channel {
        stream: UnixStream::from_std(ours).map_err(failed)?,
        received: Vec::new(),
        streams: Vec::new(),
    };
    let (input, input_receiver) = mpsc::channel(QUEUE);
    let (output_sender, output) = mpsc::channel(QUEUE);
    let (begun, begins) = oneshot::channel();
    // The spawned task ends when the session's receiver is dropped or the process exits.
    tokio::spawn(async move {
        let mut entered = None;
        let gone = async {
            output_sender.closed().await;
            if detached {
                std::future::pending::<()>().await;
            }
        };
        let begin = |process: Option<Process>| {
            entered = process;
            // Ignore a send error, because the caller may have been cancelled.
            let _ = begun.send(process.map_or(0, |process| process.pid));
        };
        let code = tokio::select! {
            () = gone => None,
            code = run_session(&mut channel, &request, begin, input_receiver, &output_sender) => code,
        };
        // Closing the socket makes the shim kill the process, if it is still running, and exit.
        drop(channel);
        reap(shim).await;
        // No exit code arrived, so the shim may have died without killing the process. Kill it
        // here.
        if code.is_none()
            && let Some(process) = entered
        {
            let kill = move || exec::kill(&group, process);
            match tokio::task::spawn_blocking(kill).await {
                Ok(Ok(())) => {}
                other => tracing::warn!(?other, "cannot kill an abandoned exec process"),
            }
        }
    });
    Ok(ExecSession {
        // The PID is 0 if the process cannot start; the session's output then gives the reason.
        pid: begins.await.unwrap_or(0),
        input,
        output,
    })
}

/// Validates `config`, and returns the request for the exec shim.
fn encode(config: ExecConfig) -> Result<Vec<u8>, RuntimeError> {
    if config.command.is_empty() || config.command[0].is_empty() {
        return Err(RuntimeError::InvalidConfig("no command to execute".into()));
    }
    if !config.dir.is_empty() && !config.dir.starts_with('/') {
        return Err(RuntimeError::InvalidConfig(format!(
            "the working directory '{}' is invalid, it needs to be an absolute path",
            config.dir
        )));
    }
    let request = ExecRequest {
        command: config.command,
        env: config.env,
        user: config.user,
        dir: config.dir,
        tty: config.tty,
        privileged: config.privileged,
        detached: config.detached,
    };

    let request = serde_json::to_vec(&request).map_err(failed)?;
    if request.len() > MAX_FRAME {
        return Err(RuntimeError::InvalidConfig(
            "the exec command is too long".into(),
        ));
    }
    Ok(request)
}

/// Waits for an exec shim whose socket is closed.
async fn reap(mut shim: Child) {
    let pid = shim.id().and_then(|pid| Process::find(pid.cast_signed()));
    match tokio::time::timeout(SHIM_TIMEOUT, shim.wait()).await {
        Ok(Ok(_)) => {}
        Ok(Err(err)) => tracing::warn!(%err, "cannot wait for exec shim"),
        // The shim did not exit, so kill it and its children. This happens if the container
        // sends SIGSTOP to the exec process while that process is still entering the container.
        Err(_) => {
            let kill = move || pid.map_or(Ok(()), |pid| kill_family(pid, all_pids));
            let killed = tokio::task::spawn_blocking(kill).await;
            tracing::warn!(
                ?killed,
                "killed an exec process that hung while entering the container"
            );
        }
    }
}

/// The socket to the shim.
struct Channel {
    stream: UnixStream,
    /// Received bytes not yet parsed into frames.
    received: Vec<u8>,
    /// File descriptors received with those bytes.
    streams: Vec<OwnedFd>,
}

impl Channel {
    /// Returns the next frame, or `None` once the shim has exited.
    async fn next(&mut self) -> Option<(u8, Vec<u8>)> {
        loop {
            if let Some(frame) = take_frame(&mut self.received).ok()? {
                return Some(frame);
            }
            let read = || receive(&self.stream, &mut self.received, &mut self.streams);
            match self.stream.async_io(Interest::READABLE, read).await {
                Ok(n) if n > 0 => {}
                _ => return None,
            }
        }
    }
}

/// Reads the available bytes and any file descriptors sent with them.
fn receive(
    stream: &UnixStream,
    received: &mut Vec<u8>,
    streams: &mut Vec<OwnedFd>,
) -> io::Result<usize> {
    let mut buffer = [0; 4096];
    let mut space = nix::cmsg_space!([i32; 3]);
    let mut data = [io::IoSliceMut::new(&mut buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(stream.as_raw_fd(), &mut data, Some(&mut space), flags)?;
    let length = message.bytes;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control {
            // SAFETY: the descriptors were just received and have no other owner.
            streams.extend(
                fds.into_iter()
                    .map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }),
            );
        }
    }
    received.extend_from_slice(&buffer[..length]);
    Ok(length)
}

/// Sends the request, relays the streams, and sends the exit code as the last output. Returns
/// `None` if the shim or the client disconnects first.
async fn run_session(
    channel: &mut Channel,
    request: &[u8],
    begin: impl FnOnce(Option<Process>),
    input: mpsc::Receiver<ExecInput>,
    output: &mpsc::Sender<ExecOutput>,
) -> Option<i32> {
    let written = channel.stream.write_all(&frame(b's', request)).await;
    let begun = match written {
        Ok(()) => channel.next().await,
        Err(_) => None,
    };
    let code = match begun {
        Some((b'p', process)) => {
            begin(serde_json::from_slice(&process).ok().flatten());
            let streams = std::mem::take(&mut channel.streams);
            match Streams::new(streams) {
                // A detached process has no streams.
                Ok(None) => exit_code(channel).await,
                Ok(Some(streams)) => streams.relay(channel, input, output).await,
                Err(err) => {
                    tracing::warn!(%err, "cannot open the standard streams of an exec process");
                    None
                }
            }
        }
        Some((_, mut reason)) => {
            reason.push(b'\n');
            let _ = output.send(ExecOutput::Stderr(reason.into())).await;
            Some(126)
        }
        None => None,
    };
    if code.is_none() {
        let message = "exec failed: the exec shim exited unexpectedly\n";
        let _ = output.send(ExecOutput::Stderr(message.into())).await;
    }
    let _ = output.send(ExecOutput::Exit(code.unwrap_or(255))).await;
    code
}

/// Waits for the shim to report the exit code. Returns `None` if the shim exits first.
async fn exit_code(channel: &mut Channel) -> Option<i32> {
    match channel.next().await {
        Some((b'x', code)) => code.try_into().ok().map(i32::from_be_bytes),
        _ => None,
    }
}

/// The agent's ends of the process's standard streams.
struct Streams {
    stdin: pipe::Sender,
    stdout: pipe::Receiver,
    /// `None` if the process uses a terminal, which carries all three streams.
    stderr: Option<pipe::Receiver>,
}

impl Streams {
    /// Wraps the descriptors sent by the shim in tokio's pipe types, even if they refer to a
    /// terminal. Returns `None` if the shim sent no descriptors.
    fn new(streams: Vec<OwnedFd>) -> io::Result<Option<Self>> {
        let mut streams = streams.into_iter();
        let streams = match (streams.next(), streams.next(), streams.next()) {
            (None, None, None) => return Ok(None),
            (Some(stdin), Some(stdout), Some(stderr)) => Self {
                stdin: pipe::Sender::from_owned_fd_unchecked(stdin)?,
                stdout: pipe::Receiver::from_owned_fd_unchecked(stdout)?,
                stderr: Some(pipe::Receiver::from_owned_fd_unchecked(stderr)?),
            },
            (Some(terminal), None, None) => Self {
                stdin: pipe::Sender::from_owned_fd_unchecked(terminal.try_clone()?)?,
                stdout: pipe::Receiver::from_owned_fd_unchecked(terminal)?,
                stderr: None,
            },
            _ => {
                return Err(io::Error::other(
                    "the exec shim sent an incomplete set of streams",
                ));
            }
        };
        Ok(Some(streams))
    }

    /// Relays the streams until the process has exited and all its output is forwarded. Returns the
    /// exit code, or `None` if the shim exits first.
    async fn relay(
        self,
        channel: &mut Channel,
        input: mpsc::Receiver<ExecInput>,
        output: &mpsc::Sender<ExecOutput>,
    ) -> Option<i32> {
        let terminal = self.stderr.is_none();
        let ended = CancellationToken::new();
        let exit = async {
            let code = exit_code(channel).await;
            ended.cancel();
            code
        };
        let errors = async {
            if let Some(stderr) = self.stderr {
                pass_output(stderr, ExecOutput::Stderr, output, &ended).await;
            }
        };
        let everything = async {
            let out = pass_output(self.stdout, ExecOutput::Stdout, output, &ended);
            tokio::join!(exit, out, errors).0
        };
        tokio::select! {
            code = everything => code,
            () = pass_input(self.stdin, terminal, input) => None,
        }
    }
}

/// Forwards the client's input to the process. Never returns, because that would end the session,
/// and output may continue after the input ends or the process stops reading.
async fn pass_input(mut stdin: pipe::Sender, terminal: bool, mut input: mpsc::Receiver<ExecInput>) {
    while let Some(next) = input.recv().await {
        match next {
            // The write fails if the process has closed its input. Discard the remaining input.
            ExecInput::Stdin(data) if stdin.write_all(&data).await.is_err() => break,
            ExecInput::Stdin(_) => {}
            // Never close a terminal, because the client signals EOF with a character (Ctrl-D).
            ExecInput::Close if terminal => {}
            ExecInput::Close => break,
            ExecInput::Resize(rows, columns) => stdio::resize(&stdin.as_fd(), rows, columns),
        }
    }
    drop(stdin);
    std::future::pending().await
}

/// Forwards one output stream until EOF, or until `ended` is cancelled and the stream is drained.
async fn pass_output(
    stream: pipe::Receiver,
    wrap: fn(Bytes) -> ExecOutput,
    output: &mpsc::Sender<ExecOutput>,
    ended: &CancellationToken,
) {
    let mut buffer = BytesMut::new();
    while !ended.is_cancelled() {
        if buffer.capacity() < PIECE_MIN {
            buffer.reserve(PIECE);
        }
        match stream.try_read_buf(&mut buffer) {
            Ok(n) if n > 0 => {
                if output.send(wrap(buffer.split().freeze())).await.is_err() {
                    return;
                }
            }
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => {
                tokio::select! {
                    ready = stream.readable() => if ready.is_err() { return },
                    () = ended.cancelled() => {}
                }
            }
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            // Reading a terminal whose other side is closed returns EIO.
            _ => return,
        }
    }
    // Drain the stream with direct non-blocking reads, because tokio may not have noticed yet that
    // the last output is readable.
    let mut left = DRAIN_MAX;
    let mut piece = vec![0; PIECE];
    while left > 0 {
        match nix::unistd::read(&stream, &mut piece) {
            Ok(n) if n > 0 => {
                let data = Bytes::copy_from_slice(&piece[..n]);
                if output.send(wrap(data)).await.is_err() {
                    return;
                }
                left = left.saturating_sub(n);
            }
            Err(nix::Error::EINTR) => {}
            _ => return,
        }
    }
}
