//! Begins every HTTP client for servers outside the cluster, so that all follow one proxy rule.

mod proxies;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Proxy};

pub use self::proxies::{Proxies, address_of, is_loopback};

/// A proxy in the environment is not a URL.
///
/// The parser's error is left out, because it may quote the URL, which may contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid proxy in the environment: expected a URL such as http://host:3128 in HTTP_PROXY, HTTPS_PROXY and ALL_PROXY"
)]
pub struct InvalidProxy;

/// Begins a client that uses no proxy, and follows no redirects.
#[expect(clippy::disallowed_methods, reason = "this is the one caller")]
pub fn direct() -> ClientBuilder {
    Client::builder()
        .user_agent(concat!("swarm/", env!("CARGO_PKG_VERSION")))
        .redirect(Policy::none())
        .no_proxy()
}

/// Begins a client for the server at `url`, through the proxy that `proxies` has for it.
///
/// # Errors
/// Fails if that proxy is not a URL.
pub fn to(url: &reqwest::Url, proxies: &Proxies) -> Result<ClientBuilder, InvalidProxy> {
    match proxies.for_url(url) {
        Some(proxy) => Ok(direct().proxy(Proxy::all(proxy).map_err(|_| InvalidProxy)?)),
        None => Ok(direct()),
    }
}

/// Begins a client for any server, which chooses the proxy for each request.
///
/// # Errors
/// Fails if a proxy is not a URL. The client would bypass it.
pub fn to_any(proxies: Proxies) -> Result<ClientBuilder, InvalidProxy> {
    let is_invalid = |proxy: &str| !proxy.is_empty() && Proxy::all(proxy).is_err();
    if is_invalid(&proxies.http) || is_invalid(&proxies.https) {
        return Err(InvalidProxy);
    }
    let choose = move |url: &_| proxies.for_url(url).map(str::to_owned);
    Ok(direct().proxy(Proxy::custom(choose)))
}
