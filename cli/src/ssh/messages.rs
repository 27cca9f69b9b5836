//! What `ssh` writes to standard error: shows it, and finds the cause of a failure in it.

use std::pin::pin;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStderr;
use tokio::time::Instant;

use crate::output;

/// Maximum size of the text that is read from a command, in bytes.
pub const TEXT_MAX: u64 = 256 << 10;
/// How long to read standard error after a failure. A shared connection keeps it open.
const ERROR_WAIT: Duration = Duration::from_millis(500);
/// The exit status with which `ssh` reports its own errors.
const SSH_FAILED: i32 = 255;
/// The exit status with which the remote shell code reports that `sudo` does not run its command.
/// It is `EX_NOPERM` of sysexits.h.
pub const SUDO_FAILED: i32 = 77;
/// How long text is held back, for the rest of its line or for the failure that it explains.
const HOLD: Duration = Duration::from_millis(200);
/// Maximum number of lines of standard output in an error message.
const PRINTED_LINES_MAX: usize = 5;

/// Causes of failure that `ssh` reports, each with what to do about it. OpenSSH translates none.
const SSH_REMEDIES: [(&str, &str); 6] = [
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
    (
        "Connection refused",
        "check that sshd runs on that port, and that no firewall limits logins",
    ),
];

static IS_MUTED: AtomicBool = AtomicBool::new(false);

/// Stops showing messages, which would garble the command line during completion.
pub fn mute() {
    IS_MUTED.store(true, Ordering::Relaxed);
}

/// The standard error of one `ssh`. Text beyond [`TEXT_MAX`] is discarded.
pub struct Messages {
    pipe: Option<ChildStderr>,
    label: Option<String>,
    text: Vec<u8>,
    /// Number of bytes of `text` that have been shown.
    shown: usize,
}

impl Messages {
    /// Reads from `pipe`. The lines are shown only if there is a `label` to prefix them with.
    pub fn new(pipe: Option<ChildStderr>, label: Option<String>) -> Self {
        let label = label.filter(|_| !IS_MUTED.load(Ordering::Relaxed));
        Self {
            pipe,
            label,
            text: Vec::new(),
            shown: 0,
        }
    }

    /// Awaits `work`, and meanwhile shows what arrives.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (mut work, mut due) = (pin!(work), Instant::now() + HOLD);
        loop {
            let (is_open, is_holding) = (self.pipe.is_some(), self.shown < self.text.len());
            tokio::select! {
                done = &mut work => return done,
                () = self.read(), if is_open => {}
                () = tokio::time::sleep_until(due), if is_holding => self.show(),
            }
            if !is_holding {
                due = Instant::now() + HOLD;
            }
        }
    }

    async fn read(&mut self) {
        let Some(pipe) = &mut self.pipe else { return };
        match pipe.read_buf(&mut self.text).await {
            Ok(0) | Err(_) => self.pipe = None,
            Ok(_) => self.text.truncate(TEXT_MAX as usize),
        }
    }

    /// Shows the text that is held back.
    pub fn show(&mut self) {
        self.show_except("");
    }

    fn show_except(&mut self, cause: &str) {
        if let Some(label) = &self.label {
            let text = String::from_utf8_lossy(&self.text[self.shown..]);
            for line in lines(&text).filter(|line| !cause.contains(line.trim_end_matches('.'))) {
                output::warn(&format!("{label}: {line}"));
            }
        }
        self.shown = self.text.len();
    }

    /// Returns why `ssh` has ended with `status`. `printed` is its standard output.
    pub async fn failure(mut self, status: Option<ExitStatus>, printed: &str) -> String {
        let rest = async {
            while self.pipe.is_some() {
                self.read().await;
            }
        };
        let _ = tokio::time::timeout(ERROR_WAIT, rest).await;
        let cause = explained(status, printed, &String::from_utf8_lossy(&self.text));
        self.show_except(&cause);
        cause
    }
}

fn lines(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

/// Returns the last line of standard error, with its remedy if one is known. Otherwise the end of
/// standard output comes first, because a forced command explains itself there.
fn explained(status: Option<ExitStatus>, printed: &str, errors: &str) -> String {
    let last = lines(errors).rfind(|line| !line.starts_with("Warning: Permanently added"));
    let last = last.map(|line| line.trim_end_matches('.'));
    let code = status.and_then(|it| it.code()).unwrap_or(SSH_FAILED);
    if let (Some(last), Some(remedy)) = (last, remedy(code, errors)) {
        return format!("{remedy} ({last})");
    }
    let mut all: Vec<&str> = lines(printed).rev().take(PRINTED_LINES_MAX).collect();
    all.reverse();
    all.extend(last);
    if all.is_empty() {
        format!("ssh has ended with status {code}")
    } else {
        all.join(" ")
    }
}

/// Returns what to do about a failure. The exit status tells which program has written `errors`.
fn remedy(code: i32, errors: &str) -> Option<&'static str> {
    match code {
        SSH_FAILED => SSH_REMEDIES
            .iter()
            .find(|(cause, _)| errors.contains(cause))
            .map(|(_, remedy)| *remedy),
        // The probe of `sudo` fails too if the command does not exist.
        _ if errors.contains("unknown command: swarm system") => {
            Some("its swarm is too old for SSH: upgrade it")
        }
        SUDO_FAILED => Some("connect as root, or allow this user sudo without a password"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forced_command_explains_itself() {
        let errors = "Warning: Permanently added 'a' (ED25519) to the list of known hosts.\r\n";
        assert_eq!(
            explained(None, "Log in as admin.\n\n", errors),
            "Log in as admin."
        );
        assert_eq!(explained(None, "", errors), "ssh has ended with status 255");
    }

    #[test]
    fn a_failure_names_its_cause_and_remedy() {
        let text = explained(
            None,
            "",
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
        assert_eq!(explained(None, "", "tar: disk full\n"), "tar: disk full");
    }
}
