//! Runs commands on other machines with the user's own `ssh` and its configuration.

mod destination;

use std::io;
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{self, SigHandler, Signal};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::Semaphore;

pub use self::destination::Destination;
use crate::output::activity;

/// The line with which `swarm system dial-stdio --announce` reports that it has reached swarmd.
pub const READY: &str = "swarm is ready\n";
/// Maximum size of the text that is read from a command, in bytes.
const TEXT_MAX: u64 = 256 << 10;
/// How long to read standard error after a failure. A shared connection keeps it open.
const ERROR_WAIT: Duration = Duration::from_millis(500);
/// The exit status with which `ssh` reports its own errors.
const SSH_FAILED: i32 = 255;
/// Shell code that sets `$root` to the prefix that runs a command as root.
const AS_ROOT: &str = r#"PATH=$PATH:/usr/local/bin; root=; [ "$(id -u)" = 0 ] || root="sudo -n""#;

/// Limits concurrent logins: by default, `sshd` drops connections while ten are not authenticated.
static LOGINS: Semaphore = Semaphore::const_new(4);

/// Causes of failure that `ssh` or the remote shell reports, each with what to do about it.
const REMEDIES: [(&str, &str); 8] = [
    (
        "Permission denied (",
        "the machine refused your SSH key: check the user name, or add the key with ssh-copy-id",
    ),
    (
        "Too many authentication failures",
        "the machine refused your SSH keys: select one with IdentityFile in ~/.ssh/config",
    ),
    (
        "HOST IDENTIFICATION HAS CHANGED",
        "its host key has changed: if it was reinstalled, remove the old key with ssh-keygen -R",
    ),
    (
        "Host key verification failed",
        "its host key is unknown: connect once with ssh to accept it",
    ),
    ("Could not resolve hostname", "check the host name"),
    ("Connection refused", "check that sshd runs on that port"),
    (
        "sudo: a password is required",
        "connect as root, or allow this user sudo without a password",
    ),
    (
        "unknown command: swarm system",
        "its swarm is too old for SSH: upgrade it",
    ),
];

/// Returns the `ssh` command that runs `script` in `sh`. The script must be one line without single
/// quotes or backslashes, which every login shell passes on unchanged.
fn command(to: &Destination, script: &str) -> Command {
    let mut command = Command::new("ssh");
    command.args(["-T", "-o", "ConnectTimeout=30", "-o", "RemoteCommand=none"]);
    command.args(["-o", "ServerAliveInterval=30"]);
    command
        .args(["-o", "ClearAllForwardings=yes"])
        .args(to.arguments());
    command.arg(format!("sh -c '{AS_ROOT}; {script}'"));
    command.stderr(Stdio::piped()).kill_on_drop(true);
    // Some commands pass Ctrl-C on to a container, so `ssh` ends with this process instead.
    // SAFETY: the closure makes only async-signal-safe system calls, and installs no handler.
    unsafe {
        command.pre_exec(|| {
            signal::signal(Signal::SIGINT, SigHandler::SigIgn)?;
            // On other systems, `ssh` ends when the remote command finds its streams closed.
            #[cfg(target_os = "linux")]
            nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?;
            Ok(())
        })
    };
    command
}

fn not_started(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "ssh is not installed on this machine".to_owned(),
        _ => format!("cannot run ssh: {error}"),
    }
}

/// Connects to a socket of the machine's swarmd; `api` is a value of `dial-stdio --api`.
pub async fn dial(to: &Destination, api: &str) -> Result<UnixStream, String> {
    let script = format!(
        r#"swarm=$(command -v swarm) || {{ echo "swarm is not installed there: run swarm node add" >&2; exit 1; }}; [ ! -w "${{SWARM_SOCKET:-/run/swarm/swarm.sock}}" ] || root=; exec $root "$swarm" system dial-stdio --announce --api {api}"#
    );
    let _logging_in = LOGINS.acquire().await;
    let started = || -> io::Result<_> {
        let (near, far) = std::os::unix::net::UnixStream::pair()?;
        near.set_nonblocking(true)?;
        let (input, output) = (OwnedFd::from(far.try_clone()?), OwnedFd::from(far));
        let child = command(to, &script).stdin(input).stdout(output).spawn()?;
        Ok((UnixStream::from_std(near)?, child))
    };
    let (mut stream, mut child) = started().map_err(|error| not_started(&error))?;
    // `ssh` may ask for a passphrase.
    if !activity::hidden(is_announced(&mut stream)).await {
        drop(stream);
        return Err(failure(child).await);
    }
    tokio::spawn(async move {
        if let Some(mut errors) = child.stderr.take() {
            let _ = tokio::io::copy(&mut errors, &mut tokio::io::sink()).await;
        }
        child.wait().await
    });
    Ok(stream)
}

/// Reads up to the end of [`READY`], and no further. Skips what login scripts print before it.
async fn is_announced(stream: impl AsyncRead + Unpin) -> bool {
    let (mut stream, mut text) = (stream.take(TEXT_MAX), Vec::new());
    while !text.ends_with(READY.as_bytes()) {
        match stream.read_u8().await {
            Ok(byte) => text.push(byte),
            Err(_) => return false,
        }
    }
    true
}

/// Runs a script as root, and returns its standard output. `input` is its standard input. It gets
/// the address at which the machine was reached as `$1`.
pub async fn run(to: &Destination, script: &str, input: Stdio) -> Result<String, String> {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    let script = BASE64_STANDARD.encode(script);
    let line = format!(
        r#"set -- $SSH_CONNECTION; exec $root sh -c "$(echo {script} | base64 -d)" sh "$3""#
    );
    let child = command(to, &line)
        .stdin(input)
        .stdout(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| not_started(&error))?;
    let mut text = Vec::new();
    if let Some(output) = child.stdout.take() {
        let _ = output.take(TEXT_MAX).read_to_end(&mut text).await;
    }
    match child.wait().await {
        Ok(status) if status.success() => Ok(String::from_utf8_lossy(&text).into_owned()),
        _ => Err(failure(child).await),
    }
}

/// Returns why `ssh` has failed.
async fn failure(mut child: Child) -> String {
    let (errors, mut text) = (child.stderr.take(), Vec::new());
    let status = child.wait().await.ok();
    if let Some(errors) = errors {
        let _ =
            tokio::time::timeout(ERROR_WAIT, errors.take(TEXT_MAX).read_to_end(&mut text)).await;
    }
    explained(status, &String::from_utf8_lossy(&text))
}

/// Returns the last line of standard error, with its remedy if one is known.
fn explained(status: Option<ExitStatus>, errors: &str) -> String {
    let mut lines = errors
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let code = status.and_then(|status| status.code());
    let Some(last) = lines.next_back() else {
        return format!("ssh has ended with status {}", code.unwrap_or(SSH_FAILED));
    };
    let last = last.trim_end_matches('.');
    match REMEDIES.iter().find(|(cause, _)| errors.contains(cause)) {
        Some((_, remedy)) => format!("{remedy} ({last})"),
        None => last.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_output_of_login_scripts_is_skipped() {
        let text = format!("Welcome!\n{READY}data");
        let mut rest = text.as_bytes();
        assert!(is_announced(&mut rest).await);
        assert_eq!(rest, b"data");
        assert!(!is_announced(&b"Welcome!\n"[..]).await);
    }

    #[test]
    fn a_failure_names_its_cause_and_remedy() {
        let text = explained(
            None,
            "A banner\r\nroot@a: Permission denied (publickey).\r\n",
        );
        assert!(
            text.starts_with("the machine refused your SSH key"),
            "{text}"
        );
        assert!(
            text.ends_with("(root@a: Permission denied (publickey))"),
            "{text}"
        );
        assert_eq!(explained(None, "tar: disk full\n"), "tar: disk full");
    }
}
