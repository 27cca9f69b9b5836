//! Reads and rewrites the heads of requests and responses. Does no I/O.

use std::net::IpAddr;

use http::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, HeaderName, HeaderValue,
    PROXY_AUTHORIZATION, SET_COOKIE, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::uri::{self, Authority};
use http::{HeaderMap, Uri, Version};

pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Whether a listener speaks TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Plain HTTP, for redirects and challenges.
    Http,
    /// HTTP over TLS.
    Https,
}

impl Scheme {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}

/// How a request must be passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Plain,
    /// Asks for another protocol, such as WebSocket.
    Upgrade,
    /// Needs HTTP/2 to the backend.
    Grpc,
}

impl Kind {
    pub fn of(head: &Parts) -> Self {
        let content_type = head.headers.get(CONTENT_TYPE);
        let subtype = content_type.and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
        match (head.version, subtype) {
            (Version::HTTP_2, Some([] | [b'+' | b';', ..])) => Self::Grpc,
            (Version::HTTP_11, _) if upgrade(&head.headers).is_some() => Self::Upgrade,
            _ => Self::Plain,
        }
    }
}

/// Returns the elements of a header that is a comma-separated list.
pub fn list(headers: &HeaderMap, name: HeaderName) -> impl DoubleEndedIterator<Item = &[u8]> {
    headers.get_all(name).into_iter().flat_map(elements)
}

fn elements(line: &HeaderValue) -> impl DoubleEndedIterator<Item = &[u8]> {
    line.as_bytes()
        .split(|byte| *byte == b',')
        .map(<[u8]>::trim_ascii)
}

/// Returns the protocol that a message upgrades to. One that carries further HTTP requests would give
/// a client a way around the routes, and does not count.
pub fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(UPGRADE).filter(|it| !it.is_empty())?;
    let text = protocol.to_str().ok()?.to_ascii_lowercase();
    let carries_http = ["h2", "http/", "tls/"].iter().any(|it| text.contains(it));
    (!carries_http).then(|| protocol.clone())
}

/// Whether the body has a transfer coding that hyper leaves in place, and that would lose its label.
pub fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let mut codings = list(headers, TRANSFER_ENCODING);
    let is_known = |it: &[u8]| [&b"chunked"[..], b"identity"].contains(&&*it.to_ascii_lowercase());
    !codings.next().is_none_or(is_known) || codings.next().is_some()
}

pub fn lacks_host(head: &Parts) -> bool {
    head.uri.authority().is_none() && !head.headers.contains_key(HOST)
}

/// Returns the host and port that the request is for, unless they are missing or ambiguous.
pub fn authority(head: &Parts) -> Option<Authority> {
    let mut hosts = head.headers.get_all(HOST).iter();
    let authority = match (head.uri.authority(), hosts.next(), hosts.next()) {
        (Some(authority), _, None) => authority.clone(),
        (None, Some(host), None) => Authority::try_from(host.as_bytes()).ok()?,
        _ => return None,
    };
    let is_plain = authority.as_str() == authority.host() || authority.port().is_some();
    (is_plain && !authority.as_str().contains('@')).then_some(authority)
}

/// Removes the headers that concern only one connection (RFC 9110, 7.6.1), and leaves one length.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let (mut unwanted, mut lengths) = (Vec::new(), 0);
    for (name, value) in &*headers {
        match name.as_str() {
            "connection" => {
                let named = elements(value).filter(|it| *it != b"keep-alive");
                unwanted.extend(named.flat_map(HeaderName::from_bytes).chain([CONNECTION]));
            }
            "te" | "upgrade" | "keep-alive" | "proxy-connection" => unwanted.push(name.clone()),
            "transfer-encoding" => unwanted.extend([TRANSFER_ENCODING, CONTENT_LENGTH]),
            "content-length" => lengths += elements(value).count(),
            _ => {}
        }
    }
    // hyper has refused lengths that differ. HTTP/2 clients also refuse equal ones.
    if lengths > 1 {
        let first = list(headers, CONTENT_LENGTH).next();
        if let Some(Ok(length)) = first.map(HeaderValue::from_bytes) {
            headers.insert(CONTENT_LENGTH, length);
        }
    }
    for name in unwanted {
        headers.remove(name);
    }
}

/// Marks a request or a response as part of an upgrade.
pub fn add_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Returns a name as the servers read it that give CGI programs "_" for every punctuation mark.
fn as_read(name: &HeaderName) -> impl Iterator<Item = u8> {
    let bytes = name.as_str().bytes();
    bytes.map(|it| if it.is_ascii_alphanumeric() { it } else { b'-' })
}

/// Also keeps those names out of the trailers, of which hyper sends only the announced ones.
fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&HeaderName) -> bool) {
    if list(headers, TRAILER)
        .flat_map(HeaderName::from_bytes)
        .any(|it| is_unwanted(&it))
    {
        headers.remove(TRAILER);
    }
    let unwanted = headers.keys().filter(|it| is_unwanted(it)).cloned();
    for name in unwanted.collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Removes the headers that a server could take for one of `names`.
pub fn remove_alike(headers: &mut HeaderMap, names: &[HeaderName]) {
    if !names.is_empty() {
        remove_where(headers, |it| {
            names.iter().any(|name| as_read(name).eq(as_read(it)))
        });
    }
}

/// Whether a header claims where the request came from or which path it has, or sets a CGI program's
/// proxy.
fn is_spoofable(name: &HeaderName) -> bool {
    let starts_with = |prefix: &str| as_read(name).take(prefix.len()).eq(prefix.bytes());
    let prefixes = [
        "x-forwarded-",
        "x-real-ip",
        "forwarded",
        "x-original-url",
        "x-original-uri",
        "x-original-method",
        "x-rewrite-url",
        "x-replaced-path",
        "script-name",
    ];
    prefixes.into_iter().any(starts_with) || matches!(name.as_str(), "proxy" | "http2-settings")
}

pub fn address_value(addr: IpAddr) -> HeaderValue {
    HeaderValue::try_from(addr.to_string()).unwrap_or(HeaderValue::from_static(""))
}

/// Turns the head of a client's request into that of the request to a backend.
pub fn rewrite(
    head: &mut Parts,
    authority: &Authority,
    (client, scheme): (&HeaderValue, Scheme),
    kind: Kind,
) -> Option<()> {
    let headers = &mut head.headers;
    let protocol = upgrade(headers).filter(|_| kind == Kind::Upgrade);
    remove_hop_by_hop(headers);
    remove_where(headers, |it| {
        is_spoofable(it) || [EXPECT, PROXY_AUTHORIZATION].contains(it)
    });
    let host = match headers.get(HOST) {
        Some(host) if host == authority.as_str() => host.clone(),
        _ => HeaderValue::from_str(authority.as_str()).ok()?,
    };
    let default_port = if scheme == Scheme::Http { "80" } else { "443" };
    let port = authority
        .port_u16()
        .map_or(HeaderValue::from_static(default_port), Into::into);
    let forwarded = [
        (FORWARDED_FOR, client.clone()),
        (
            const { HeaderName::from_static("x-real-ip") },
            client.clone(),
        ),
        (FORWARDED_HOST, host.clone()),
        (const { HeaderName::from_static("x-forwarded-port") }, port),
        (FORWARDED_PROTO, HeaderValue::from_static(scheme.name())),
    ];
    headers.try_reserve(forwarded.len() + 1).ok()?;
    for (name, value) in forwarded {
        headers.insert(name, value);
    }
    let mut target = uri::Parts::default();
    target.path_and_query = head.uri.path_and_query().cloned();
    if kind == Kind::Grpc {
        headers.remove(HOST);
        headers.insert(TE, HeaderValue::from_static("trailers"));
        (target.scheme, target.authority) = (Some(uri::Scheme::HTTP), Some(authority.clone()));
    } else {
        head.version = Version::HTTP_11;
        headers.insert(HOST, host);
        join_cookies(headers);
    }
    if let Some(protocol) = protocol {
        add_upgrade(headers, protocol);
    }
    head.uri = Uri::from_parts(target).ok()?;
    Some(())
}

/// Gives a request the target `rest`, and tells the backend of the prefix.
pub fn strip_prefix(head: &mut Parts, prefix: &str, rest: String) -> Option<()> {
    let mut target = std::mem::take(&mut head.uri).into_parts();
    target.path_and_query = Some(rest.try_into().ok()?);
    head.uri = Uri::from_parts(target).ok()?;
    head.headers
        .insert("x-forwarded-prefix", prefix.parse().ok()?);
    Some(())
}

/// Adds `Set-Cookie` headers before those of the response, which then win, as they must at a logout.
pub fn prepend_cookies(headers: &mut HeaderMap, mut cookies: Vec<HeaderValue>) {
    if !cookies.is_empty() {
        cookies.extend(headers.get_all(SET_COOKIE).iter().cloned());
        headers.remove(SET_COOKIE);
        headers.extend(cookies.into_iter().map(|it| (SET_COOKIE, it)));
    }
}

/// Joins the cookies that HTTP/2 sends separately (RFC 9113, 8.2.3).
pub fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::try_from(cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}
