//! The CLI's terminal and standard streams, while they are attached to a process in a container.

use std::io::{BufRead, IsTerminal as _, Read as _, Write as _};
use std::os::fd::AsFd as _;

use bytes::Bytes;
use nix::sys::termios::{self, SetArg, Termios};
use swarm_text::Decoded;
use tokio::sync::{mpsc, oneshot};

use crate::failure::{Failure, Result};
use crate::output::activity;

/// Number of chunks buffered in each direction.
const QUEUE: usize = 4;
/// Maximum size of an input chunk, in bytes: the default capacity of a pipe.
const CHUNK_MAX: usize = 64 << 10;

/// A guard that keeps the terminal in raw mode until it is dropped.
pub struct Raw(Termios);

impl Raw {
    /// Enters raw mode, in which even Ctrl-C is plain input. `None` if stdin is not a terminal.
    pub fn enter() -> Option<Self> {
        let stdin = std::io::stdin();
        let before = termios::tcgetattr(stdin.as_fd()).ok()?;
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(stdin.as_fd(), SetArg::TCSANOW, &raw).ok()?;
        Some(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        let _ = termios::tcsetattr(std::io::stdin().as_fd(), SetArg::TCSANOW, &self.0);
    }
}

/// Returns the terminal size as rows and columns.
pub fn size() -> Option<(u16, u16)> {
    let (width, height) = terminal_size::terminal_size()?;
    Some((height.0, width.0))
}

/// Rejects an interactive TTY session if standard input is not a terminal.
pub fn check(tty: bool, interactive: bool) -> Result {
    if tty && interactive && !std::io::stdin().is_terminal() {
        Err("the input device is not a TTY".into())
    } else {
        Ok(())
    }
}

/// Returns a channel of chunks read from standard input. The channel closes at EOF.
#[expect(
    clippy::disallowed_methods,
    reason = "a panic here ends only the CLI, not swarmd"
)]
pub fn input() -> mpsc::Receiver<Bytes> {
    let (chunks, queue) = mpsc::channel(QUEUE);
    // Use a dedicated thread, because a terminal read cannot be cancelled. The thread ends when the
    // process exits.
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = vec![0; CHUNK_MAX];
        loop {
            let length = match stdin.read(&mut buffer) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                Ok(0) | Err(_) => return,
                Ok(length) => length,
            };
            let chunk = Bytes::copy_from_slice(&buffer[..length]);
            if chunks.blocking_send(chunk).is_err() {
                return;
            }
        }
    });
    queue
}

/// A chunk of a process's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// Whether the chunk belongs to standard error.
    pub stderr: bool,
    /// The raw bytes.
    pub data: Bytes,
}

/// Writes a process's output on a dedicated thread, so that a slow reader of stdout does not block
/// the async runtime.
pub struct Writer {
    chunks: mpsc::Sender<Chunk>,
    ended: oneshot::Receiver<Result>,
}

impl Writer {
    /// Starts the thread.
    #[expect(
        clippy::disallowed_methods,
        reason = "a panic here ends only the CLI, not swarmd"
    )]
    pub fn start() -> Self {
        let (chunks, mut queue) = mpsc::channel::<Chunk>(QUEUE);
        let (end, ended) = oneshot::channel();
        std::thread::spawn(move || {
            let mut result = Ok(());
            while let Some(chunk) = queue.blocking_recv() {
                if chunk.stderr {
                    let _ = std::io::stderr().lock().write_all(&chunk.data);
                } else {
                    result = write(&chunk.data);
                }
                if result.is_err() {
                    break;
                }
            }
            // Ignore a send error: it only means that the `Writer` was already dropped.
            let _ = end.send(result);
        });
        Self { chunks, ended }
    }

    /// Queues a chunk, waiting for room. Returns false if writing failed; see [`Writer::failed`].
    pub async fn put(&self, chunk: Chunk) -> bool {
        self.chunks.send(chunk).await.is_ok()
    }

    /// Waits until writing fails, and returns the error.
    pub async fn failed(&mut self) -> Failure {
        match (&mut self.ended).await {
            Ok(Err(failure)) => failure,
            _ => "cannot write the output".into(),
        }
    }

    /// Waits until all queued output is written.
    pub async fn finish(self) -> Result {
        drop(self.chunks);
        self.ended
            .await
            .unwrap_or_else(|_| Err("cannot write the output".into()))
    }
}

/// Writes and flushes bytes to standard output. A closed pipe ends the command without an error.
pub fn write(bytes: &[u8]) -> Result {
    activity::erase();
    let mut out = std::io::stdout().lock();
    let written = out.write_all(bytes).and_then(|()| out.flush());
    written.map_err(|error| match error.kind() {
        std::io::ErrorKind::BrokenPipe => Failure::Exit(0),
        _ => Failure::Plain(format!("cannot write the output: {error}")),
    })
}

/// The bytes that are read for a line of input.
const LINE_MAX: u64 = 1 << 20;

/// Prompts for a line without echoing it, or reads a line from stdin if that is not a terminal.
pub fn prompt_secret(prompt: &str) -> Result<String> {
    activity::erase();
    let read = if std::io::stdin().is_terminal() {
        rpassword::prompt_password(prompt)
    } else {
        read_line(std::io::stdin().lock())
    };
    read.map_err(|error| format!("cannot read the input: {error}").into())
}

/// Reads a line in any encoding that [`Decoded`] knows, and leaves the rest of the input.
fn read_line(mut input: impl BufRead) -> std::io::Result<String> {
    let mut line = Vec::new();
    (&mut input).take(LINE_MAX).read_until(b'\n', &mut line)?;
    // In UTF-16, that byte is half a character, and not always of the line feed.
    if line.contains(&0) || line.starts_with(&[0xff, 0xfe]) || line.starts_with(&[0xfe, 0xff]) {
        input.take(LINE_MAX).read_to_end(&mut line)?;
    }
    let decoded = Decoded::new(&line);
    match decoded.invalid_line {
        Some(1) => Err(std::io::Error::other("it is not valid text: use UTF-8")),
        _ => Ok(decoded.text.lines().next().unwrap_or_default().to_owned()),
    }
}
