//! The `insecure-registries` setting: the servers that need neither a trusted certificate nor TLS.

use std::net::IpAddr;

use ipnet::IpNet;
use reqwest::Url;

use swarm_http_client::{address_of, is_loopback};

/// The insecure registries. As in Docker, those on a loopback address need no entry.
#[derive(Debug)]
pub(super) struct InsecureRegistries {
    /// Entries of the form "host" or "host:port".
    names: Vec<String>,
    networks: Vec<IpNet>,
}

impl InsecureRegistries {
    pub fn new(entries: &[String]) -> Self {
        let (mut names, mut networks) = (Vec::new(), Vec::new());
        for entry in entries {
            match entry.parse() {
                Ok(network) => networks.push(network),
                Err(_) => names.push(entry.to_ascii_lowercase()),
            }
        }
        Self { names, networks }
    }

    /// Returns whether the URL's server is insecure. Resolves its name if networks are listed.
    pub async fn contains(&self, url: &Url) -> bool {
        if is_loopback(url) || names_of(url).iter().any(|name| self.names.contains(name)) {
            return true;
        }
        if self.networks.is_empty() {
            return false;
        }
        let is_listed = |address: IpAddr| self.networks.iter().any(|net| net.contains(&address));
        if let Some(address) = address_of(url) {
            return is_listed(address);
        }
        let found = tokio::net::lookup_host((url.host_str().unwrap_or_default(), 0)).await;
        found.is_ok_and(|mut found| found.any(|address| is_listed(address.ip())))
    }
}

/// Returns the names by which settings refer to the URL's server: "host:port" and, first if the
/// port is the default, "host".
pub(super) fn names_of(url: &Url) -> Vec<String> {
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or_default();
    let bare = url.port().is_none().then(|| host.to_owned());
    bare.into_iter().chain([format!("{host}:{port}")]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn entries_match_by_name_and_port_or_by_network() {
        let names = ["H:5000", "bare", "tls:443"].map(str::to_owned);
        let networks = ["10.1.0.0/16", "fd00::/8"].map(str::to_owned);
        for (entries, server, expected) in [
            (&names[..], "h:5000", true),
            (&names, "h:5001", false),
            (&names, "h", false),
            (&names, "bare", true),
            (&names, "bare:5000", false),
            (&names, "tls", true),
            (&[], "localhost:5001", true),
            (&[], "127.0.0.1:5001", true),
            (&[], "[::1]:5001", true),
            (&networks, "10.1.2.3:5000", true),
            (&networks, "10.2.2.3:5000", false),
            (&networks, "[fd00::1]", true),
        ] {
            let url = format!("https://{server}/v2/").parse().unwrap();
            let found = InsecureRegistries::new(entries).contains(&url).await;
            assert_eq!(found, expected, "{server}");
        }
    }
}
