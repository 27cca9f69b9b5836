//! Routes: the host names and path prefixes under which a service is reached by HTTPS.

mod options;

use std::fmt;

pub use self::options::{NETWORKS_MAX, network};
use crate::v1::{AcmeConfig, PortConfig, PortProtocol, Route, Routes, ServiceSpec};

/// The ports on which nodes serve routes: HTTP and HTTPS.
pub const PORTS: [u16; 2] = [80, 443];
/// The path below which a certificate authority requests its challenges (RFC 8555).
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// The path at which the proxy tells a load balancer whether it can serve, for any host name.
pub const HEALTH_PATH: &str = "/.well-known/swarm/health";
/// Maximum number of routes of one service.
pub const ROUTES_MAX: usize = 100;
/// Maximum length of a path prefix in bytes.
const PATH_MAX: usize = 256;
/// Maximum size of a request body if the route sets none, in bytes.
pub const BODY_MAX: u64 = 1 << 30;
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

impl ServiceSpec {
    /// Returns the service's routes.
    #[must_use]
    pub fn routes(&self) -> &[Route] {
        self.routes.as_ref().map_or(&[], |list| &list.routes)
    }
}

impl From<Vec<Route>> for Routes {
    fn from(routes: Vec<Route>) -> Self {
        Self { routes }
    }
}

impl AcmeConfig {
    /// Returns the URL of the directory.
    #[must_use]
    pub fn url(&self) -> &str {
        match self.directory.as_str() {
            "" => LETS_ENCRYPT,
            url => url,
        }
    }
}

/// Returns whether `port` publishes one of the [`PORTS`].
#[must_use]
pub fn is_route_port(port: &PortConfig) -> bool {
    port.protocol() == PortProtocol::Tcp && PORTS.map(u32::from).contains(&port.published_port)
}

/// Returns the wildcard that would match `host`.
#[must_use]
pub fn wildcard_of(host: &str) -> Option<String> {
    let (label, parent) = host.split_once('.')?;
    (!label.is_empty()).then(|| format!("*.{parent}"))
}

impl Route {
    /// Parses "host" or "host/path" into a route without a port. The result is not validated.
    #[must_use]
    pub fn at(address: &str) -> Self {
        let address = address.strip_prefix("https://").unwrap_or(address);
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        Self {
            host: host.trim_end_matches('.').to_ascii_lowercase(),
            path: path.trim_end_matches('/').to_owned(),
            ..Self::default()
        }
    }

    /// Returns the host name with the path prefix.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    /// Whether both routes have the same host name and path prefix.
    #[must_use]
    pub fn has_address_of(&self, other: &Self) -> bool {
        (&self.host, &self.path) == (&other.host, &other.path)
    }

    /// Whether the host name begins with "*.".
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.host.starts_with("*.")
    }

    /// Returns the port of the tasks, unless the route is a redirect.
    #[must_use]
    pub fn task_port(&self) -> Option<u32> {
        self.redirect.is_empty().then_some(self.port)
    }

    /// Whether only some clients have access.
    #[must_use]
    pub fn has_access_rules(&self) -> bool {
        !self.basic_auth.is_empty() || self.forward_auth.is_some() || !self.allow.is_empty()
    }

    /// Returns the names of the secrets that the route needs.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let names = [&*self.tls_secret, &*self.basic_auth];
        names.into_iter().filter(|name| !name.is_empty())
    }

    /// Checks the host name, the path, the port and the options.
    ///
    /// # Errors
    /// Fails with a message that names the invalid part.
    pub fn validate(&self) -> Result<(), String> {
        let name = self.host.strip_prefix("*.").filter(|it| it.contains('.'));
        if let Some(why) = host_problem(name.unwrap_or(&self.host)) {
            return Err(format!("invalid host name {}: {why}", shown(&self.host)));
        }
        if !is_prefix(&self.path) {
            return Err(format!(
                "invalid path prefix {}: expected at most {PATH_MAX} letters, digits or -._~ in segments such as /api/v1",
                shown(&self.path)
            ));
        }
        if self.task_port().is_some_and(|port| !is_port(port)) {
            let address = self.address();
            return Err(format!("the route {address} needs a port from 1 to 65535"));
        }
        options::validate(self).map_err(|why| format!("route {}: {why}", self.address()))
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}{}->", self.host, self.path)?;
        match self.task_port() {
            Some(port) => write!(f, "{port}"),
            None => write!(f, "https://{}", self.redirect),
        }
    }
}

/// Quotes the beginning of a user's text.
fn shown(text: &str) -> String {
    format!("{:?}", text.chars().take(80).collect::<String>())
}

fn is_port(port: u32) -> bool {
    (1..=65535).contains(&port)
}

fn host_problem(host: &str) -> Option<&'static str> {
    let is_label = |label: &str| {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        (1..=63).contains(&label.len())
            && label.bytes().all(is_allowed)
            && label.trim_matches('-') == label
    };
    if host.contains('*') {
        Some("wildcards stand for the first of at least three labels, as in *.example.com")
    } else if host.contains(':') {
        Some("a route has one port, that of the tasks; nodes always serve 80 and 443")
    } else if !host.is_ascii() {
        Some("write an international name in its xn-- form")
    } else if host.len() > 253 || !host.split('.').all(is_label) {
        Some("expected a DNS name in lower case, such as shop.example.com")
    } else if host
        .rsplit('.')
        .take(1)
        .all(|last| last.bytes().all(|it| it.is_ascii_digit()))
    {
        Some("a route needs a DNS name, not an IP address")
    } else {
        None
    }
}

fn is_prefix(path: &str) -> bool {
    let is_segment = |segment: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        !matches!(segment, "" | "." | "..") && segment.bytes().all(is_allowed)
    };
    let segments = path.strip_prefix('/').map(|rest| rest.split('/'));
    path.is_empty() || (path.len() <= PATH_MAX && segments.is_some_and(|mut it| it.all(is_segment)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(address: &str) -> Result<String, String> {
        let route = Route {
            port: 80,
            ..Route::at(address)
        };
        route.validate().map(|()| route.address())
    }

    #[test]
    fn an_address_is_normalized() {
        for (given, stored) in [
            ("Shop.Example.", "shop.example"),
            ("https://shop.example/", "shop.example"),
            ("shop.example/API/v1/", "shop.example/API/v1"),
            ("*.Shop.example", "*.shop.example"),
            ("xn--bcher-kva.example", "xn--bcher-kva.example"),
        ] {
            assert_eq!(checked(given).unwrap(), stored);
        }
    }

    #[test]
    fn an_invalid_address_is_rejected_with_its_cause() {
        for (given, cause) in [
            ("", "DNS name"),
            ("a..example", "DNS name"),
            ("my_shop.example", "DNS name"),
            ("-a.example", "DNS name"),
            ("*.example", "wildcards"),
            ("*.*.a.example", "wildcards"),
            ("bücher.example", "xn--"),
            ("192.0.2.1", "IP address"),
            ("a.example/a//b", "path prefix"),
            ("a.example/a/../b", "path prefix"),
            ("a.example/a?b", "path prefix"),
        ] {
            assert!(checked(given).unwrap_err().contains(cause), "{given}");
        }
        assert!(
            Route::at("a.example")
                .validate()
                .unwrap_err()
                .contains("port")
        );
    }
}
