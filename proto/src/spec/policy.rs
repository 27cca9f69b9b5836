//! Network policy rules, which allow connections: `FROM->TO[:PORT[-PORT][/udp]]`.
//!
//! FROM and TO are service names, `container/NAME` for a standalone container, or `*`. A rule also
//! lets FROM ping TO.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::names::{is_container_name, is_service_name};
use crate::v1::{NetworkPolicy, PortProtocol};

/// Wildcard that matches every service and container.
const WILDCARD: &str = "*";
/// Prefix for standalone container names in rules. Any node can choose a container's name, so the
/// prefix keeps a container from matching the rules of a service with the same name.
pub const CONTAINER: &str = "container/";

/// A network policy rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    from: String,
    to: String,
    /// The allowed protocol and ports; `None` = all ports of all protocols.
    pub ports: Option<(PortProtocol, RangeInclusive<u16>)>,
}

fn fits(pattern: &str, name: &str) -> bool {
    pattern == WILDCARD || pattern.eq_ignore_ascii_case(name)
}

impl Rule {
    /// Whether the rule's source matches `name`.
    #[must_use]
    pub fn is_from(&self, name: &str) -> bool {
        fits(&self.from, name)
    }

    /// Whether the rule's destination matches `name`.
    #[must_use]
    pub fn is_to(&self, name: &str) -> bool {
        fits(&self.to, name)
    }

    /// Whether the rule allows this TCP port.
    #[must_use]
    pub fn opens(&self, port: u16) -> bool {
        self.ports
            .as_ref()
            .is_none_or(|(protocol, ports)| *protocol == PortProtocol::Tcp && ports.contains(&port))
    }

    /// Returns the services that the rule names.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        let names = [self.from.as_str(), self.to.as_str()].into_iter();
        names.filter(|name| *name != WILDCARD && !name.starts_with(CONTAINER))
    }
}

fn ports(text: &str) -> Option<(PortProtocol, RangeInclusive<u16>)> {
    let (range, protocol) = match text.split_once('/').unwrap_or((text, "tcp")) {
        (range, "tcp") => (range, PortProtocol::Tcp),
        (range, "udp") => (range, PortProtocol::Udp),
        _ => return None,
    };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some((protocol, first..=last))
}

impl FromStr for Rule {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let sides = text.split_once("->").or_else(|| text.split_once('→'));
        let (from, rest) = sides.ok_or(
            "write the rule as 'web->db:5432', in quotes: the shell treats > as a redirection",
        )?;
        let (to, ports) = match rest.trim().split_once(':') {
            Some((to, text)) => (
                to,
                Some(
                    ports(text)
                        .ok_or("ports must be 1 to 65535, as in :5432, :53/udp or :8000-8099")?,
                ),
            ),
            None => (rest, None),
        };
        let name = |text: &str| {
            let bare = text.strip_prefix(CONTAINER).unwrap_or(text);
            let good = text == WILDCARD || is_service_name(bare) || is_container_name(bare);
            good.then(|| text.to_owned())
                .ok_or("each side of the rule must be a service name, container/NAME or *")
        };
        Ok(Self {
            from: name(from.trim())?,
            to: name(to.trim())?,
            ports,
        })
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}->{}", self.from, self.to)?;
        let Some((protocol, ports)) = &self.ports else {
            return Ok(());
        };
        write!(f, ":{}", ports.start())?;
        if ports.end() != ports.start() {
            write!(f, "-{}", ports.end())?;
        }
        match protocol {
            PortProtocol::Tcp => Ok(()),
            other => write!(f, "/{}", other.word()),
        }
    }
}

impl NetworkPolicy {
    /// Returns the parsed rules. An invalid rule is skipped and so allows nothing.
    pub fn rules(&self) -> impl Iterator<Item = Rule> {
        self.allow.iter().filter_map(|text| text.parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_read_and_written_in_one_form() {
        for (given, written) in [
            ("web->db:5432/tcp", "web->db:5432"),
            ("a-b → c", "a-b->c"),
            ("*->dns:53/udp", "*->dns:53/udp"),
            ("container/my.tool->*:80-89", "container/my.tool->*:80-89"),
        ] {
            assert_eq!(given.parse::<Rule>().unwrap().to_string(), written);
        }
        for bad in [
            "web-",
            "->db",
            "a->b:0",
            "a->b:9-1",
            "a->b:1/sctp",
            "a->b->c",
            "a->b:",
        ] {
            assert!(bad.parse::<Rule>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_container_does_not_pass_for_a_service() {
        let rule: Rule = "web->db:53/udp".parse().unwrap();
        assert!(rule.is_from("web") && !rule.is_from("container/web") && !rule.opens(53));
    }
}
