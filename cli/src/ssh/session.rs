//! One `ssh` process, whose standard input and output are a socket.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};

use nix::sys::signal::{self, SigHandler, Signal};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use super::destination::Destination;
use super::messages::{Messages, SUDO_FAILED, TEXT_MAX};

/// The line with which `swarm system dial-stdio --announce` reports that it has reached swarmd.
pub const READY: &str = "swarm is ready\n";
/// The first line of `swarm system dial-stdio --multiplex`.
pub const MULTIPLEXING: &str = "swarm is multiplexing\n";
/// Shell code that sets `$root` to the prefix that runs a command as root.
const AS_ROOT: &str = r#"PATH=$PATH:/usr/local/bin; root=; [ "$(id -u)" = 0 ] || root="sudo -n""#;

/// Returns shell code that runs `command` as root, and exits with its status.
///
/// The messages of `sudo` differ between implementations and languages, and its status may be the
/// command's. So after a failure, the code tries `probe`, a harmless form of the command, and exits
/// with [`SUDO_FAILED`] if that fails too.
pub fn as_root(command: &str, probe: &str) -> String {
    format!(
        r#"[ -n "$root" ] || exec {command}; $root {command} && exit; status=$?; $root {probe} </dev/null >/dev/null 2>&1 || status={SUDO_FAILED}; exit $status"#
    )
}

/// Returns shell code that runs `dial-stdio` of the program `$swarm` with `flags`, as root if the
/// socket needs it.
pub fn dial_stdio(flags: &str) -> String {
    let command = format!(r#""$swarm" system dial-stdio {flags}"#);
    let run = as_root(&command, &format!("{command} --help"));
    format!(r#"[ ! -w "${{SWARM_SOCKET:-/run/swarm/swarm.sock}}" ] || root=; {run}"#)
}

/// Returns the `ssh` command that runs `script` in `sh`. The script must be one line without single
/// quotes or backslashes, which every login shell passes on unchanged.
pub fn command(to: &Destination, options: &[String], script: &str) -> Command {
    let mut command = Command::new("ssh");
    command.args([
        "-T",
        "-o",
        "RemoteCommand=none",
        "-o",
        "ClearAllForwardings=yes",
    ]);
    command.args(options.iter().flat_map(|option| ["-o", option.as_str()]));
    command.args(to.arguments());
    command.arg(format!("sh -c '{AS_ROOT}; {script}'"));
    command.stderr(Stdio::piped());
    // Some commands pass Ctrl-C on to a container, so `ssh` ends with this process instead.
    // SAFETY: the closure makes only an async-signal-safe system call, and installs no handler.
    unsafe {
        command.pre_exec(|| {
            signal::signal(Signal::SIGINT, SigHandler::SigIgn)?;
            Ok(())
        })
    };
    command
}

/// Explains why `ssh` could not be started.
pub fn not_started(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "ssh is not installed on this machine".to_owned(),
        _ => format!("cannot run ssh: {error}"),
    }
}

/// A running `ssh`.
pub struct Session {
    child: Child,
    messages: Messages,
}

impl Session {
    /// Starts `command`. With a `label`, its standard error is shown to the user.
    pub fn spawn(
        mut command: Command,
        label: Option<String>,
    ) -> Result<(Self, UnixStream), String> {
        let started = std::os::unix::net::UnixStream::pair().and_then(|(near, far)| {
            near.set_nonblocking(true)?;
            command
                .stdin(OwnedFd::from(far.try_clone()?))
                .stdout(OwnedFd::from(far));
            Ok((UnixStream::from_std(near)?, command.spawn()?))
        });
        let (stream, mut child) = started.map_err(|error| not_started(&error))?;
        let messages = Messages::new(child.stderr.take(), label);
        Ok((Self { child, messages }, stream))
    }

    /// Returns the process ID, until the process has ended.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits for [`READY`] or [`MULTIPLEXING`]. The error is what the machine has printed instead.
    pub async fn announcement(&mut self, stream: &mut UnixStream) -> Result<&'static str, String> {
        let line = self.messages.during(announcement(stream)).await?;
        self.messages.show();
        Ok(line)
    }

    /// Waits until the process has ended.
    pub async fn ended(&mut self) -> Option<ExitStatus> {
        self.messages.during(self.child.wait()).await.ok()
    }

    /// Shows the messages that are held back.
    pub fn show_messages(&mut self) {
        self.messages.show();
    }

    /// Waits until the process has ended, and returns why. `printed` is its standard output.
    pub async fn failure(mut self, printed: &str) -> String {
        let status = self.ended().await;
        self.messages.failure(status, printed).await
    }
}

/// Reads up to the end of the announcement, and no further. Skips what login scripts print.
async fn announcement(stream: impl AsyncRead + Unpin) -> Result<&'static str, String> {
    let (mut stream, mut text) = (stream.take(TEXT_MAX), Vec::new());
    while let Ok(byte) = stream.read_u8().await {
        text.push(byte);
        for line in [READY, MULTIPLEXING] {
            if text.ends_with(line.as_bytes()) {
                return Ok(line);
            }
        }
    }
    Err(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reported cause if `script` fails for a user whose `sudo` is this shell function.
    async fn cause(sudo: &str, script: &str) -> String {
        let line = as_root(&format!("sh -c '{script}'"), "sh -c :");
        let mut command = Command::new("sh");
        command.arg("-c").stderr(Stdio::piped());
        command.arg(format!("stand_in() ({sudo}); root=stand_in; {line}"));
        let (session, _stream) = Session::spawn(command, None).unwrap();
        session.failure("").await
    }

    #[tokio::test]
    async fn a_refusal_of_sudo_gets_its_remedy_whatever_the_wording() {
        for (message, status) in [
            ("sudo: a password is required", 1),
            ("sudo-rs: interactive authentication is required", 1),
            ("sudo: Ein Passwort ist notwendig", 1),
            ("Sorry, user ann may not run sudo on a", 1),
            ("sh: 1: sudo: not found", 127),
        ] {
            assert_eq!(
                cause(&format!("echo '{message}' >&2; exit {status}"), ":").await,
                format!("connect as root, or allow this user sudo without a password ({message})")
            );
        }
    }

    #[tokio::test]
    async fn the_failure_of_a_remote_command_is_blamed_on_neither_sudo_nor_ssh() {
        for message in [
            "tar: disk full",
            "mkdir: Permission denied (os error 13)",
            "cannot reach the socket: Connection refused",
        ] {
            let script = format!(r#"echo "{message}" >&2; exit 1"#);
            assert_eq!(cause(r#""$@""#, &script).await, message);
        }
    }

    #[tokio::test]
    async fn the_output_of_login_scripts_is_skipped() {
        let text = format!("Welcome!\n{READY}data");
        let mut rest = text.as_bytes();
        assert_eq!(announcement(&mut rest).await, Ok(READY));
        assert_eq!(rest, b"data");
        assert_eq!(announcement(&b"No!\n"[..]).await, Err("No!\n".to_owned()));
    }
}
