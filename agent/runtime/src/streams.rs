//! The input and output of a container: log lines and `exec` sessions.

use std::pin::Pin;

use bytes::Bytes;
use futures::Stream;

use crate::error::RuntimeError;

/// One line, or partial line, of a container's output.
#[derive(Clone, Debug)]
pub struct LogLine {
    /// Whether the line came from standard error rather than standard output.
    pub stderr: bool,
    /// The time the line was read from the container, in nanoseconds since the Unix epoch.
    pub time_nanos: i128,
    /// A line with its newline, or a piece of a line that is unfinished or too long.
    pub data: Bytes,
}

/// Options that select which lines of a log to read.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogOptions {
    /// Whether to keep streaming new lines until the container exits.
    pub follow: bool,
    /// The number of lines to return from the end of the log; `None` returns all.
    pub tail: Option<u64>,
    /// Inclusive start time, in nanoseconds since the Unix epoch.
    pub since_nanos: Option<i128>,
    /// Exclusive end time, in nanoseconds since the Unix epoch. The stream ends at that time.
    pub until_nanos: Option<i128>,
    /// Whether `tail` counts back from the end time. In Docker's container logs it does not.
    pub tail_from_until: bool,
}

/// A stream of log lines.
pub type LogStream = Pin<Box<dyn Stream<Item = Result<LogLine, RuntimeError>> + Send>>;

/// A process to start inside a container.
#[derive(Clone, Debug, Default)]
pub struct ExecConfig {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Environment variables, added to those of the container.
    pub env: Vec<String>,
    /// The user to run as; empty uses the container's user.
    pub user: String,
    /// The working directory; empty uses the container's.
    pub dir: String,
    /// The terminal size as (rows, columns); `None` allocates no terminal.
    pub tty: Option<(u16, u16)>,
    /// Whether the process gets all capabilities and runs unconfined.
    pub privileged: bool,
    /// Whether the process is detached: it has no input, its output is discarded, and it keeps
    /// running after its session is dropped or the agent exits.
    pub detached: bool,
}

/// A message to a process in a container.
#[derive(Clone, Debug)]
pub enum ExecInput {
    /// Bytes for standard input.
    Stdin(Bytes),
    /// End of standard input.
    Close,
    /// The new terminal size as (rows, columns).
    Resize(u16, u16),
}

/// A message from a process in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecOutput {
    /// Bytes from standard output, or from the terminal.
    Stdout(Bytes),
    /// Bytes from standard error.
    Stderr(Bytes),
    /// The exit code. Always the last message.
    Exit(i32),
}

/// The streams of a process in a container. Dropping the session kills the process, unless the
/// process is detached or is the container's init process.
pub struct ExecSession {
    /// PID in the host's PID namespace; 0 if the process is not running (yet).
    pub pid: i32,
    /// Bounded channel for the process's input.
    pub input: tokio::sync::mpsc::Sender<ExecInput>,
    /// Bounded channel for the process's output.
    pub output: tokio::sync::mpsc::Receiver<ExecOutput>,
}
