//! The user's SSH settings for a machine, as far as they decide which options a login adds.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::destination::Destination;

/// Timeout for a login whose messages appear on a terminal.
const ATTENDED_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for other logins: the default `LoginGraceTime` of `sshd`.
const UNATTENDED_TIMEOUT: Duration = Duration::from_secs(120);
/// The same two timeouts if another machine can be used instead.
const BRIEF_ATTENDED_TIMEOUT: Duration = Duration::from_secs(30);
const BRIEF_UNATTENDED_TIMEOUT: Duration = Duration::from_secs(8);
/// How long such a machine has to accept the connection.
const BRIEF_CONNECT_SECONDS: u64 = 3;
const KEEPALIVE_SECONDS: u64 = 30;

/// The output of `ssh -G`.
pub struct Config(String);

impl Config {
    /// Reads the settings. An invalid configuration counts as empty; the login reports it.
    pub async fn read(to: &Destination) -> Self {
        Self(query(to, &["-G"]).await.unwrap_or_default())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
    }

    fn is_set(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|value| !["none", "no", "false", "0"].contains(&value))
    }

    fn has_proxy(&self) -> bool {
        self.is_set("proxycommand") || self.is_set("proxyjump")
    }

    /// Returns the machine's host name, unless it is reached through a proxy.
    pub fn direct_host(&self) -> Option<&str> {
        self.get("hostname").filter(|_| !self.has_proxy())
    }

    /// Returns whether the user has a master connection that outlives this process, or gets one.
    pub async fn has_master(&self, to: &Destination) -> bool {
        let persists = self.is_set("controlmaster") && self.is_set("controlpersist");
        self.is_set("controlpath") && (persists || query(to, &["-O", "check"]).await.is_some())
    }

    /// Returns how long a login may take. A longer `ConnectTimeout` extends it.
    pub fn login_timeout(&self, is_attended: bool) -> Duration {
        self.connect_timeout().max(if is_attended {
            ATTENDED_TIMEOUT
        } else {
            UNATTENDED_TIMEOUT
        })
    }

    /// Like [`Self::login_timeout`], if another machine can be used instead.
    pub fn brief_login_timeout(&self, is_attended: bool) -> Duration {
        self.connect_timeout().max(if is_attended {
            BRIEF_ATTENDED_TIMEOUT
        } else {
            BRIEF_UNATTENDED_TIMEOUT
        })
    }

    /// Returns the option that soon gives up on such a machine if it is unreachable.
    pub fn brief_connect_timeout(&self) -> Option<String> {
        self.needs_connect_timeout()
            .then(|| format!("ConnectTimeout={BRIEF_CONNECT_SECONDS}"))
    }

    /// Returns the user's `ConnectTimeout`; zero if there is none.
    fn connect_timeout(&self) -> Duration {
        let seconds = self
            .get("connecttimeout")
            .and_then(|it| it.parse::<u32>().ok());
        Duration::from_secs(seconds.map_or(0, u64::from))
    }

    fn needs_connect_timeout(&self) -> bool {
        // The timeout would include the login to a proxy.
        !self.is_set("connecttimeout") && !self.has_proxy()
    }

    /// Returns the timeouts that the user has not set, and that leave a login the time `login`.
    pub fn timeouts(&self, login: Duration) -> Vec<String> {
        let mut options = Vec::new();
        if self.needs_connect_timeout() {
            options.push("ConnectTimeout=30".to_owned());
        }
        // The product of the two also limits the wait for a server that asks for approval in a
        // browser or on a phone. The multiplexer detects a lost connection sooner.
        if !self.is_set("serveraliveinterval") {
            let count = login.as_secs() / KEEPALIVE_SECONDS + 1;
            options.push(format!("ServerAliveInterval={KEEPALIVE_SECONDS}"));
            options.push(format!("ServerAliveCountMax={count}"));
        }
        options
    }
}

/// Runs an `ssh` that does not connect to the machine. Returns its output if it succeeds.
async fn query(to: &Destination, flags: &[&str]) -> Option<String> {
    let mut command = Command::new("ssh");
    command
        .args(flags)
        .args(to.arguments())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = command.output().await.ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_login_has_a_timeout_that_the_user_can_extend() {
        let timeout = |text: &str, is_attended| Config(text.to_owned()).login_timeout(is_attended);
        assert_eq!(timeout("proxyjump bastion", false), UNATTENDED_TIMEOUT);
        assert_eq!(timeout("connecttimeout 5", true), ATTENDED_TIMEOUT);
        assert_eq!(timeout("connecttimeout 900", false).as_secs(), 900);
    }

    #[test]
    fn only_a_direct_connection_gets_a_timeout() {
        for (text, expected) in [
            ("connecttimeout none\nproxyusefdpass no", true),
            ("connecttimeout 5", false),
            ("proxycommand login --to %h", false),
            ("proxyjump bastion", false),
        ] {
            let options = Config(text.to_owned())
                .timeouts(UNATTENDED_TIMEOUT)
                .join(" ");
            assert_eq!(options.contains("ConnectTimeout"), expected, "{text}");
        }
    }
}
