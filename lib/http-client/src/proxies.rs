//! Chooses the HTTP proxy for a request, by the rules of Docker's proxy variables.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use reqwest::Url;

/// The proxies for requests. An empty string means none.
#[derive(Clone, Default)]
pub struct Proxies {
    /// The proxy for plain HTTP, such as "http://user:password@host:3128".
    pub http: String,
    /// The proxy for HTTPS.
    pub https: String,
    /// The servers to reach directly, separated by commas: "*", domains, addresses and networks.
    /// Domains and addresses may have a port.
    pub except: String,
}

impl Proxies {
    /// Reads `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`, in upper or lower case.
    #[must_use]
    pub fn from_env() -> Self {
        let first = |names: &[&str]| {
            let names = names
                .iter()
                .flat_map(|it| [it.to_uppercase(), (*it).to_owned()]);
            // A proxy that is not UTF-8 must fail the request, and not let it go directly.
            let values = names.filter_map(std::env::var_os);
            let mut values = values.map(|value| value.to_string_lossy().into_owned());
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        Self {
            http: first(&["http_proxy", "all_proxy"]),
            https: first(&["https_proxy", "all_proxy"]),
            except: first(&["no_proxy"]),
        }
    }

    /// Returns the proxy for `url`. Requests to a loopback address use none.
    #[must_use]
    pub fn for_url(&self, url: &Url) -> Option<&str> {
        let proxy = match url.scheme() {
            "https" => &self.https,
            _ => &self.http,
        };
        let mut exceptions = self.except.split([',', ' ']);
        let is_direct = is_loopback(url) || exceptions.any(|entry| matches(entry, url));
        (!is_direct && !proxy.is_empty()).then_some(proxy)
    }
}

/// Omits the proxies, whose URLs may contain passwords.
impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxies").finish_non_exhaustive()
    }
}

/// Returns whether one entry of `NO_PROXY` covers `url`.
fn matches(entry: &str, url: &Url) -> bool {
    let address = address_of(url);
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }
    if let Ok(listed) = entry.parse::<IpAddr>() {
        return address == Some(listed);
    }
    let name = match entry.rsplit_once(':') {
        Some((name, port)) if port.parse().ok() == url.port_or_known_default() => name,
        _ => entry,
    };
    let domain = name.trim_start_matches(['*', '.']).to_ascii_lowercase();
    let prefix = url.host_str().and_then(|host| host.strip_suffix(&domain));
    let is_within = prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'));
    name == "*" || (!domain.is_empty() && is_within)
}

/// Returns the URL's host if it is an IP address.
#[must_use]
pub fn address_of(url: &Url) -> Option<IpAddr> {
    url.host_str()?.trim_matches(['[', ']']).parse().ok()
}

/// Returns whether the URL's host is `localhost` or a loopback address.
#[must_use]
pub fn is_loopback(url: &Url) -> bool {
    url.host_str() == Some("localhost") || address_of(url).is_some_and(|it| it.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_chooses_the_proxy_unless_the_server_is_excepted() {
        for (except, url, expected) in [
            ("", "https://a.test", Some("secure")),
            ("", "http://a.test", Some("plain")),
            ("", "https://localhost:5000", None),
            ("*", "https://a.test", None),
            ("b.test, A.test", "https://r.a.test", None),
            ("a.test", "https://ba.test", Some("secure")),
            (".a.test", "https://r.a.test", None),
            ("*.a.test", "https://r.a.test", None),
            ("a.test:5000", "https://a.test:5000", None),
            ("a.test:5000", "https://a.test", Some("secure")),
            ("10.0.0.0/8", "https://10.1.1.1:5000", None),
            ("10.1.1.1:5000", "https://10.1.1.1:5000", None),
            ("fd00::1", "https://[fd00::1]:5000", None),
        ] {
            let proxies = Proxies {
                http: "plain".into(),
                https: "secure".into(),
                except: except.into(),
            };
            let found = proxies.for_url(&url.parse().unwrap());
            assert_eq!(found, expected, "{except} {url}");
        }
    }
}
