//! The address of a machine that is reached by SSH.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

/// `[ssh://][USER@]HOST[:PORT]`. What is left out comes from the user's SSH configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    user: Option<String>,
    host: String,
    port: Option<u16>,
}

impl Destination {
    /// The prefix of an address in `-H`.
    pub const SCHEME: &str = "ssh://";

    /// Returns the host name or address, without the user and the port.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the same user and port on another host.
    pub fn on_host(&self, host: &str) -> Self {
        Self {
            host: host.to_owned(),
            ..self.clone()
        }
    }

    /// Returns the address as `-H` takes it.
    pub fn url(&self) -> String {
        format!("{}{self}", Self::SCHEME)
    }

    /// Returns the arguments of `ssh` that select the machine.
    pub(super) fn arguments(&self) -> Vec<String> {
        let user = self
            .user
            .iter()
            .flat_map(|user| ["-l".to_owned(), user.clone()]);
        let port = self
            .port
            .iter()
            .flat_map(|port| ["-p".to_owned(), port.to_string()]);
        user.chain(port)
            .chain(["--".to_owned(), self.host.clone()])
            .collect()
    }
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid SSH address {:?}: expected [USER@]HOST[:PORT], without a password or path",
                swarm_text::secrets::mask_address(text)
            )
        };
        let rest = text
            .strip_prefix(Self::SCHEME)
            .unwrap_or(text)
            .trim_end_matches('/');
        let (user, rest) = rest
            .rsplit_once('@')
            .map_or((None, rest), |(user, rest)| (Some(user), rest));
        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if !rest.ends_with(']') && rest.parse::<Ipv6Addr>().is_err() => {
                (host, Some(port.parse().map_err(|_| invalid())?))
            }
            _ => (rest, None),
        };
        let host = host.trim_matches(['[', ']']);
        // `ssh` may put both into the shell command of a ProxyCommand.
        let is_name = |name: &str, more: &str| {
            let is_allowed =
                |it: char| it.is_alphanumeric() || "-._".contains(it) || more.contains(it);
            !name.is_empty() && !name.starts_with('-') && name.chars().all(is_allowed)
        };
        let is_host = is_name(host, "") || host.parse::<Ipv6Addr>().is_ok();
        if !is_host || user.is_some_and(|user| !is_name(user, "@")) {
            return Err(invalid());
        }
        Ok(Self {
            user: user.map(str::to_owned),
            host: host.to_owned(),
            port,
        })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?
        } else {
            f.write_str(&self.host)?
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_becomes_the_arguments_of_ssh() {
        for (text, arguments) in [
            ("a.example", "-- a.example"),
            ("ssh://root@a:2222/", "-l root -p 2222 -- a"),
            ("me@corp.example@a", "-l me@corp.example -- a"),
            ("root@[fd00::1]:22", "-l root -p 22 -- fd00::1"),
            ("[fd00::1]", "-- fd00::1"),
            ("fd00::1", "-- fd00::1"),
        ] {
            let parsed: Destination = text.parse().unwrap();
            assert_eq!(parsed.arguments().join(" "), arguments);
            assert_eq!(parsed.to_string().parse(), Ok(parsed));
        }
    }

    #[test]
    fn options_and_shell_syntax_are_rejected() {
        for text in [
            "",
            "-oProxyCommand=x",
            "-l@a",
            "a;b",
            "$(x)@a",
            "me:secret@a",
            "a/b",
            "a:b",
            "tcp://a",
        ] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }
}
