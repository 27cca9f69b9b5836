//! The HTTP and TCP health checks that a node performs.
//!
//! They are stored in `HealthConfig::test`, as `["HTTP", "8000/healthz"]` or `["TCP", "5432"]`. So a
//! container has one check, and Docker's clients preserve it in an update.

use std::num::NonZeroU16;

use crate::v1::{ContainerSpec, TaskSpec};

/// First word of the test of an HTTP check.
pub const HTTP: &str = "HTTP";
/// First word of the test of a TCP check.
pub const TCP: &str = "TCP";
/// The error for a check of a container that shares a network namespace.
pub const NEEDS_OWN_NETWORK: &str = "an HTTP or TCP health check cannot be combined with the network of the host or of another container, where another program could answer it: use a health check command";
/// Maximum bytes of a path with its query.
const PATH_MAX: usize = 1024;

/// A check of one of the container's own ports. It cannot name a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortCheck {
    /// The TCP port.
    pub port: u16,
    /// The path and query of the HTTP request; `None` if the check only connects.
    pub path: Option<String>,
}

impl PortCheck {
    /// Parses `PORT`.
    pub fn tcp(text: &str) -> Result<Self, String> {
        let port =
            port(text).ok_or("a TCP health check takes a port from 1 to 65535, e.g. 5432")?;
        Ok(Self { port, path: None })
    }

    /// Parses `PORT[/PATH]`.
    pub fn http(text: &str) -> Result<Self, String> {
        let (number, path) = text.split_once('/').unwrap_or((text, ""));
        let port = port(number).ok_or(
            "an HTTP health check takes a port from 1 to 65535 and an optional path, but no host, e.g. 8000/healthz",
        )?;
        let path = format!("/{path}");
        if path.len() > PATH_MAX {
            return Err(format!(
                "the path of an HTTP health check can have at most {PATH_MAX} bytes"
            ));
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(c);
        match path.chars().find(|c| !is_allowed(*c)) {
            Some(other) => Err(format!(
                "the path of an HTTP health check cannot contain {other:?}: percent-encode it"
            )),
            None => Ok(Self {
                port,
                path: Some(path),
            }),
        }
    }

    /// Parses a `HealthConfig::test`. Returns `None` if it is another kind of check.
    #[must_use]
    pub fn from_test(test: &[String]) -> Option<Result<Self, String>> {
        match test {
            [kind, text] if kind == HTTP => Some(Self::http(text)),
            [kind, text] if kind == TCP => Some(Self::tcp(text)),
            _ => None,
        }
    }

    /// Returns the check as a `HealthConfig::test`.
    #[must_use]
    pub fn to_test(&self) -> Vec<String> {
        match &self.path {
            Some(path) => vec![HTTP.to_owned(), format!("{}{path}", self.port)],
            None => vec![TCP.to_owned(), self.port.to_string()],
        }
    }
}

fn port(text: &str) -> Option<u16> {
    text.parse().ok().map(NonZeroU16::get)
}

impl ContainerSpec {
    /// Parses the HTTP or TCP health check, if there is one.
    #[must_use]
    pub fn port_check(&self) -> Option<Result<PortCheck, String>> {
        PortCheck::from_test(&self.healthcheck.as_ref()?.test)
    }
}

impl TaskSpec {
    /// Whether the container has an HTTP or TCP health check.
    #[must_use]
    pub fn has_port_check(&self) -> bool {
        self.container.iter().any(|it| it.port_check().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_stored_in_one_form() {
        for (check, stored) in [
            (PortCheck::http("80"), [HTTP, "80/"]),
            (PortCheck::http("080/a/b?c=%20"), [HTTP, "80/a/b?c=%20"]),
            (PortCheck::tcp("5432"), [TCP, "5432"]),
        ] {
            let test = check.as_ref().unwrap().to_test();
            assert_eq!(test, stored);
            assert_eq!(PortCheck::from_test(&test), Some(check));
        }
    }

    #[test]
    fn a_check_names_neither_a_host_nor_a_header() {
        let long = format!("80/{}", "a".repeat(PATH_MAX));
        for text in [
            "",
            "0",
            "65536",
            "/up",
            "db:80",
            "http://db/",
            "80@db/",
            "80/a b",
            "80/\r\nA:b",
            "80/é",
            &long,
        ] {
            assert!(PortCheck::http(text).is_err(), "{text:?}");
        }
        assert!(PortCheck::tcp("80/up").is_err());
    }
}
