//! A parser for the host's resolv.conf(5).

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};

/// Maximum number of DNS servers, as in resolv.conf(5).
const SERVERS_MAX: usize = 3;
const DNS: u16 = 53;

/// The resolv.conf settings that matter to containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// DNS server addresses, each with its IPv6 zone if it has one ("eth0" in "fe80::1%eth0").
    pub nameservers: Vec<(IpAddr, Option<String>)>,
    /// The search domains.
    pub search: Vec<String>,
    /// Resolver options, such as "timeout:2" or "rotate".
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Parses the file's contents, ignoring invalid lines.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut found = Self::default();
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") if found.nameservers.len() < SERVERS_MAX => {
                    found.nameservers.extend(words.next().and_then(nameserver));
                }
                // The last `search` or `domain` line wins. Skip ".", which is always searched.
                Some("search" | "domain") => {
                    found.search = words
                        .filter(|domain| *domain != ".")
                        .map(str::to_owned)
                        .collect();
                }
                Some("options") => found.options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }
        found
    }

    /// Returns the `ndots` option. A name with fewer dots is first tried in the search domains.
    #[must_use]
    pub fn ndots(&self) -> usize {
        let dots = self.options.iter().rev().find_map(|option| {
            let number = option.strip_prefix("ndots:")?;
            number.parse::<usize>().ok()
        });
        dots.unwrap_or(1).min(15)
    }

    /// Returns the servers to query from the host; localhost if the file lists none.
    #[must_use]
    pub fn servers(&self) -> Vec<SocketAddr> {
        if self.nameservers.is_empty() {
            return vec![(Ipv4Addr::LOCALHOST, DNS).into()];
        }
        let servers = self.nameservers.iter();
        servers
            .map(|(addr, link)| match (addr, link) {
                (IpAddr::V6(addr), Some(link)) => {
                    let number = link.parse().ok();
                    let number = number.or_else(|| nix::net::if_::if_nametoindex(&**link).ok());
                    SocketAddrV6::new(*addr, DNS, 0, number.unwrap_or(0)).into()
                }
                _ => (*addr, DNS).into(),
            })
            .collect()
    }
}

fn nameserver(word: &str) -> Option<(IpAddr, Option<String>)> {
    match word.split_once('%') {
        Some((addr, link)) => Some((addr.parse().ok()?, Some(link.to_owned()))),
        None => Some((word.parse().ok()?, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_search_domains_and_options_are_parsed() {
        let conf = ResolvConf::parse(
            "# x\ndomain old.example\nnameserver 192.0.2.1\nnameserver nonsense\n nameserver fe80::1%1\n\
             search a.example b.example\noptions edns0 ndots:2\nnameserver ::1\nnameserver 192.0.2.9\n",
        );
        assert_eq!(conf.search, ["a.example", "b.example"]);
        assert_eq!(conf.options, ["edns0", "ndots:2"]);
        assert_eq!(conf.ndots(), 2);
        let servers: Vec<String> = conf.servers().iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["192.0.2.1:53", "[fe80::1%1]:53", "[::1]:53"]);
    }

    #[test]
    fn an_empty_file_means_the_host_itself() {
        let conf = ResolvConf::parse("search .\n");
        assert_eq!(conf.servers(), ["127.0.0.1:53".parse().unwrap()]);
        assert!(conf.search.is_empty());
        assert_eq!(conf.ndots(), 1);
    }
}
