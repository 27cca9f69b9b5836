//! This program's own terminal and standard streams, while a process in a container uses them.

use std::io::{IsTerminal as _, Read as _, Write as _};
use std::os::fd::AsFd as _;

use bytes::Bytes;
use nix::sys::termios::{self, SetArg, Termios};
use tokio::sync::{mpsc, oneshot};

use crate::failure::{Failure, Result};

/// Pieces on their way in each direction.
const QUEUE: usize = 4;
/// Largest piece of input, in bytes: what a pipe holds.
const PIECE: usize = 64 << 10;

/// A terminal in raw mode, until dropped.
pub struct Raw(Termios);

impl Raw {
    /// What is typed comes as it is, also Ctrl-C. `None`: standard input is no terminal.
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

/// Rows and columns.
pub fn size() -> Option<(u16, u16)> {
    let (width, height) = terminal_size::terminal_size()?;
    Some((height.0, width.0))
}

/// Refuses a terminal for a process whose input is a pipe or a file.
pub fn check(tty: bool, interactive: bool) -> Result {
    match tty && interactive && !std::io::stdin().is_terminal() {
        true => Err("the input device is not a TTY".into()),
        false => Ok(()),
    }
}

/// What comes from standard input. Closed at its end.
#[expect(clippy::disallowed_methods, reason = "this ends a client, not swarmd")]
pub fn input() -> mpsc::Receiver<Bytes> {
    let (pieces, queue) = mpsc::channel(QUEUE);
    // A thread of its own: reading a terminal cannot be called off. It ends with the process.
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = vec![0; PIECE];
        loop {
            let length = match stdin.read(&mut buffer) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                Ok(0) | Err(_) => return,
                Ok(length) => length,
            };
            let piece = Bytes::copy_from_slice(&buffer[..length]);
            if pieces.blocking_send(piece).is_err() {
                return;
            }
        }
    });
    queue
}

/// A piece of what a process has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// To standard error.
    pub stderr: bool,
    /// As it came.
    pub data: Bytes,
}

/// A thread that writes what a process says: whoever reads it may be slow, and must not hold up anything else.
pub struct Writer {
    pieces: mpsc::Sender<Piece>,
    ended: oneshot::Receiver<Result>,
}

impl Writer {
    /// Starts the thread.
    #[expect(clippy::disallowed_methods, reason = "this ends a client, not swarmd")]
    pub fn start() -> Self {
        let (pieces, mut queue) = mpsc::channel::<Piece>(QUEUE);
        let (end, ended) = oneshot::channel();
        std::thread::spawn(move || {
            let mut result = Ok(());
            while let Some(piece) = queue.blocking_recv() {
                if piece.stderr {
                    let _ = std::io::stderr().lock().write_all(&piece.data);
                } else {
                    result = write(&piece.data);
                }
                if result.is_err() {
                    break;
                }
            }
            // Nobody may wait for it any more.
            let _ = end.send(result);
        });
        Self { pieces, ended }
    }

    /// Hands over a piece, when there is room. `false`: see [`Writer::failed`].
    pub async fn put(&self, piece: Piece) -> bool {
        self.pieces.send(piece).await.is_ok()
    }

    /// Returns when the output cannot be written any more.
    pub async fn failed(&mut self) -> Failure {
        match (&mut self.ended).await {
            Ok(Err(failure)) => failure,
            _ => "cannot write the output".into(),
        }
    }

    /// Until everything is written.
    pub async fn finish(self) -> Result {
        drop(self.pieces);
        self.ended
            .await
            .unwrap_or_else(|_| Err("cannot write the output".into()))
    }
}

/// Writes bytes to standard output at once. A reader that has gone ends the command quietly.
pub fn write(bytes: &[u8]) -> Result {
    let mut out = std::io::stdout().lock();
    let written = out.write_all(bytes).and_then(|()| out.flush());
    written.map_err(|error| match error.kind() {
        std::io::ErrorKind::BrokenPipe => Failure::Exit(0),
        _ => Failure::Plain(format!("cannot write the output: {error}")),
    })
}

/// One line that is not shown while it is typed; from the standard input, if that is no terminal.
pub fn ask_secret(prompt: &str) -> Result<String> {
    let read = match std::io::stdin().is_terminal() {
        true => rpassword::prompt_password(prompt),
        false => std::io::stdin()
            .lines()
            .next()
            .transpose()
            .map(Option::unwrap_or_default),
    };
    read.map_err(|error| format!("cannot read what was asked for: {error}").into())
}
