//! Reads and rewrites the heads of requests and responses. Does no I/O.

use std::net::IpAddr;

use http::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, HOST, HeaderName, HeaderValue,
    PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::uri::{self, Authority};
use http::{HeaderMap, Uri, Version};
use percent_encoding::percent_decode_str;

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
    WebSocket,
    /// Needs HTTP/2 to the backend.
    Grpc,
}

impl Kind {
    pub fn of(head: &Parts) -> Self {
        let value = |name| {
            head.headers
                .get(name)
                .map_or(&[][..], HeaderValue::as_bytes)
        };
        let subtype = value(CONTENT_TYPE).strip_prefix(b"application/grpc");
        match (head.version, subtype) {
            (Version::HTTP_2, Some([] | [b'+' | b';', ..])) => Self::Grpc,
            // Other upgrades, such as h2c, would give a client a way around the routes.
            (Version::HTTP_11, _) if value(UPGRADE).eq_ignore_ascii_case(b"websocket") => {
                Self::WebSocket
            }
            _ => Self::Plain,
        }
    }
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

/// Whether a backend could resolve `path` to one outside its prefix.
pub fn has_parent_segment(path: &str) -> bool {
    let decoded: std::borrow::Cow<'_, [u8]> = percent_decode_str(path).into();
    let mut segments = decoded.split(|byte| matches!(byte, b'/' | b'\\' | b';'));
    segments.any(|segment| segment == b"..")
}

/// Removes the headers that concern only one connection (RFC 9110, 7.6.1).
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let values = headers.get_all(CONNECTION).iter();
    let named = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let named = named.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok());
    for name in named.collect::<Vec<_>>() {
        headers.remove(name);
    }
    if headers.remove(TRANSFER_ENCODING).is_some() {
        headers.remove(CONTENT_LENGTH);
    }
    for name in [
        CONNECTION,
        TE,
        UPGRADE,
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
    ] {
        headers.remove(name);
    }
}

/// Marks a request or a response as part of a WebSocket handshake.
pub fn add_upgrade(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// Whether a header claims where the request came from, or sets a CGI program's proxy. Some servers
/// read "_" as "-".
fn is_spoofable(name: &HeaderName) -> bool {
    let starts_with = |prefix: &str| {
        let bytes = name
            .as_str()
            .bytes()
            .map(|it| if it == b'_' { b'-' } else { it });
        bytes.take(prefix.len()).eq(prefix.bytes())
    };
    ["x-forwarded-", "x-real-ip", "forwarded"]
        .into_iter()
        .any(starts_with)
        || matches!(name.as_str(), "proxy" | "proxy-connection")
}

/// Turns the head of a client's request into that of the request to a backend.
pub fn rewrite(head: &mut Parts, authority: &Authority, client: IpAddr, kind: Kind) -> Option<()> {
    let headers = &mut head.headers;
    remove_hop_by_hop(headers);
    let spoofable: Vec<HeaderName> = headers
        .keys()
        .filter(|it| is_spoofable(it))
        .cloned()
        .collect();
    for name in spoofable
        .into_iter()
        .chain([EXPECT, PROXY_AUTHORIZATION, HOST])
    {
        headers.remove(name);
    }
    let host = HeaderValue::from_str(authority.as_str()).ok()?;
    let client = HeaderValue::try_from(client.to_string()).ok()?;
    let port = authority
        .port_u16()
        .map_or(HeaderValue::from_static("443"), Into::into);
    for (name, value) in [
        (
            const { HeaderName::from_static("x-forwarded-for") },
            client.clone(),
        ),
        (const { HeaderName::from_static("x-real-ip") }, client),
        (
            const { HeaderName::from_static("x-forwarded-host") },
            host.clone(),
        ),
        (const { HeaderName::from_static("x-forwarded-port") }, port),
        (
            const { HeaderName::from_static("x-forwarded-proto") },
            HeaderValue::from_static("https"),
        ),
    ] {
        headers.insert(name, value);
    }
    let mut target = uri::Parts::default();
    target.path_and_query = head.uri.path_and_query().cloned();
    if kind == Kind::Grpc {
        headers.insert(TE, HeaderValue::from_static("trailers"));
        (target.scheme, target.authority) = (Some(uri::Scheme::HTTP), Some(authority.clone()));
    } else {
        head.version = Version::HTTP_11;
        headers.insert(HOST, host);
        join_cookies(headers);
    }
    if kind == Kind::WebSocket {
        add_upgrade(headers);
    }
    head.uri = Uri::from_parts(target).ok()?;
    head.extensions.clear();
    Some(())
}

/// Joins the cookies that HTTP/2 sends separately (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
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
