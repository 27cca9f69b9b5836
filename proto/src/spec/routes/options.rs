//! Validates the options of routes, and the trusted proxies.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::{host_problem, is_port, is_prefix, shown};
use crate::v1::{ForwardAuth, Route, TrustedProxies};

/// Maximum number of entries in an allow list, and of trusted proxies.
pub const NETWORKS_MAX: usize = 256;
/// Maximum number of response headers, and of headers from an authentication service.
const HEADERS_MAX: usize = 32;
/// Maximum length of the name of a header or a service.
const NAME_MAX: usize = 128;
/// Maximum length of a header's value, and of the path of an authentication service.
const VALUE_MAX: usize = 4096;
const TIMEOUTS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(24 * 3600);
/// The headers that delimit a message or concern one connection.
const FRAMING: [&str; 9] = [
    "connection",
    "content-length",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Parses an address or a network in CIDR notation.
///
/// # Errors
/// Fails with a message that shows both forms.
pub fn network(text: &str) -> Result<IpNet, String> {
    let address = text.parse().map(|it: IpAddr| it.to_canonical().into());
    address.or_else(|_| text.parse()).map_err(|_| {
        let text = shown(text);
        format!("invalid address {text}: expected one such as 192.0.2.7 or 192.0.2.0/24")
    })
}

fn networks(all: &[String]) -> Result<(), String> {
    if all.len() > NETWORKS_MAX {
        return Err(format!("expected at most {NETWORKS_MAX} addresses"));
    }
    all.iter().try_for_each(|text| network(text).map(drop))
}

impl TrustedProxies {
    /// Checks the addresses.
    ///
    /// # Errors
    /// Fails with a message that names the invalid part.
    pub fn validate(&self) -> Result<(), String> {
        if self.terminate_tls && self.networks.is_empty() {
            return Err("only trusted proxies can terminate TLS: add their addresses".to_owned());
        }
        networks(&self.networks).map_err(|why| format!("trusted proxies: {why}"))
    }
}

pub(super) fn validate(route: &Route) -> Result<(), String> {
    if route.task_port().is_none() {
        redirect(route)?;
    }
    if route.strip_prefix && route.path.is_empty() {
        return Err("it has no path prefix to strip".to_owned());
    }
    if let Some(timeout) = route.timeout
        && !Duration::try_from(timeout).is_ok_and(|it| TIMEOUTS.contains(&it))
    {
        return Err("the timeout must be from 100ms to 24h".to_owned());
    }
    networks(&route.allow)?;
    header_names(route.response_headers.keys())?;
    let is_text = |byte: u8| byte == b' ' || byte.is_ascii_graphic();
    for (name, value) in &route.response_headers {
        if value.len() > VALUE_MAX || !value.bytes().all(is_text) || value.trim() != value {
            return Err(format!(
                "invalid value of the header {name}: expected one line of at most {VALUE_MAX} ASCII characters"
            ));
        }
    }
    route.forward_auth.iter().try_for_each(forward_auth)
}

fn redirect(route: &Route) -> Result<(), String> {
    let target = Route::at(&route.redirect);
    if host_problem(&target.host).is_some()
        || !is_prefix(&target.path)
        || target.address() != route.redirect
    {
        let target = shown(&route.redirect);
        return Err(format!(
            "invalid redirect {target}: expected HOST or HOST/PATH, such as shop.example.com"
        ));
    }
    if route.port != 0 || route.affinity || route.timeout.is_some() {
        return Err("a redirect reaches no task: remove its port, affinity and timeout".to_owned());
    }
    let kept = if route.strip_prefix { "" } else { &route.path };
    let next = format!("{}{kept}/", route.redirect);
    if !route.path.is_empty() && next.starts_with(&format!("{}/", route.address()))
        || route.redirect == route.host && route.path.is_empty()
    {
        return Err("it redirects to itself".to_owned());
    }
    Ok(())
}

fn forward_auth(auth: &ForwardAuth) -> Result<(), String> {
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_target = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/?&=%:@,+".contains(&byte);
    let is_valid = (1..=NAME_MAX).contains(&auth.service.len())
        && auth.service.bytes().all(is_name)
        && is_port(auth.port)
        && (auth.path.is_empty() || auth.path.starts_with('/'))
        && auth.path.len() <= VALUE_MAX
        && auth.path.bytes().all(is_target);
    if !is_valid {
        return Err(
            "invalid forward authentication: expected SERVICE:PORT[/PATH], such as auth:9091/verify"
                .to_owned(),
        );
    }
    header_names(&auth.headers)
}

fn header_names<'a>(names: impl IntoIterator<Item = &'a String>) -> Result<(), String> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let mut seen = BTreeSet::new();
    for name in names {
        let lower = name.to_ascii_lowercase();
        if !(1..=NAME_MAX).contains(&name.len()) || !name.bytes().all(is_token) {
            let name = shown(name);
            return Err(format!(
                "invalid header name {name}: expected letters, digits or -_., as in X-Frame-Options"
            ));
        } else if FRAMING.contains(&&*lower) {
            return Err(format!("only the proxy can set the header {name}"));
        } else if !seen.insert(lower) {
            return Err(format!("the header {name} is given twice"));
        } else if seen.len() > HEADERS_MAX {
            return Err(format!("expected at most {HEADERS_MAX} headers"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    type Edit = fn(&mut Route);

    fn checked(edit: Edit) -> Result<(), String> {
        let mut route = Route::at("a.example/old");
        route.port = 80;
        edit(&mut route);
        route.validate()
    }

    fn redirect(route: &mut Route, target: &str) {
        (route.port, route.redirect) = (0, target.to_owned());
    }

    fn header(route: &mut Route, name: &str, value: &str) {
        route.response_headers.insert(name.into(), value.into());
    }

    #[test]
    fn valid_options_pass() {
        let edits: [Edit; 4] = [
            |it| redirect(it, "b.example"),
            |it| redirect(it, "a.example/older"),
            |it| header(it, "Server", ""),
            |it| it.allow = vec!["192.0.2.7".into(), "2001:db8::/32".into()],
        ];
        assert_eq!(edits.map(checked), [Ok(()), Ok(()), Ok(()), Ok(())]);
    }

    #[test]
    fn an_invalid_option_is_rejected_with_its_cause() {
        let cases: [(Edit, &str); 10] = [
            (|it| redirect(it, "a.example"), "to itself"),
            (|it| redirect(it, "*.b.example"), "invalid redirect"),
            (|it| it.redirect = "b.example".into(), "remove its port"),
            (|it| it.allow = vec!["10.0.0.0/33".into()], "192.0.2.0/24"),
            (|it| header(it, "Content-Length", "1"), "only the proxy"),
            (|it| header(it, "A", "b\r\nC: d"), "one line"),
            (|it| header(it, "A B", "c"), "header name"),
            (|it| it.timeout = Some(Default::default()), "100ms"),
            (|it| it.forward_auth = Some(Default::default()), "SERVICE"),
            (|it| (it.strip_prefix, it.path) = (true, "".into()), "strip"),
        ];
        for (edit, cause) in cases {
            assert!(checked(edit).unwrap_err().contains(cause), "{cause}");
        }
    }
}
