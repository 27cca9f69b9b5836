//! Contents of a container's `/etc/hosts` and `/etc/resolv.conf`. Pure.

use std::fmt::Write as _;

use swarm_network::Sandbox;
use swarm_network::dns::resolvconf::ResolvConf;
use swarm_proto::extra_host;
use swarm_proto::extra_host::Address;
use swarm_proto::v1::ContainerSpec;

use crate::error::ContainerError;

/// Address of the embedded DNS server in each sandbox.
const DNS_SERVER: &str = "127.0.0.11";

/// Resolver option that looks up a name as given before appending any search domain, so that
/// service names take precedence.
const NDOTS_ZERO: &str = "ndots:0";

/// An entry of `--add-host` that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostEntryError {
    /// The entry is malformed.
    #[error("invalid host entry {0:?}: expected \"name:address\"")]
    Syntax(String),
    /// The entry names `host-gateway`, and the container has no route to the host.
    #[error(
        "cannot resolve host entry {0:?}: all networks are internal, so the host cannot be reached from the container"
    )]
    NoGateway(String),
}

impl From<HostEntryError> for ContainerError {
    fn from(error: HostEntryError) -> Self {
        Self::invalid(error.to_string())
    }
}

/// Renders /etc/hosts for a container. `own` lists the container's IP addresses.
///
/// # Errors
/// Fails if a host entry is invalid.
pub fn etc_hosts(
    own: &[String],
    spec: &ContainerSpec,
    sandbox: &Sandbox,
    hostname: &str,
) -> Result<String, HostEntryError> {
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
         fe00::\tip6-localnet\nff00::\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n",
    );
    let by_bridge = sandbox
        .endpoints
        .iter()
        .any(|place| place.gateway.is_some());
    let has_egress = sandbox.gateway_addr.is_some() || by_bridge;
    for line in &spec.hosts {
        let (name, addr) = host_entry(line)?;
        let addr = match addr {
            Address::Ip(addr) => Some(addr),
            Address::HostGateway => sandbox.host_addr.filter(|_| has_egress),
        };
        let addr = addr.ok_or_else(|| HostEntryError::NoGateway(line.clone()))?;
        let _ = writeln!(text, "{addr}\t{name}");
    }
    let mut own = own.to_vec();
    if own.is_empty() {
        own.extend(sandbox.gateway_addr.map(|addr| addr.to_string()));
    }
    // Also list the hostname without its domain.
    let short = hostname.split_once('.').map(|(short, _)| short);
    let names = [Some(hostname), short].into_iter().flatten();
    let names = names.collect::<Vec<_>>().join(" ");
    for addr in own {
        let _ = writeln!(text, "{addr}\t{names}");
    }
    Ok(text)
}

/// Parses an `--add-host` entry.
pub(crate) fn host_entry(line: &str) -> Result<(&str, Address), HostEntryError> {
    extra_host::parse(line).ok_or_else(|| HostEntryError::Syntax(line.to_owned()))
}

/// Renders /etc/resolv.conf. The spec's settings override the host's.
///
/// `direct` lists DNS servers for the container to query instead of the embedded DNS server. If
/// there are any, the host's `ndots` option is kept.
pub fn resolv_conf(spec: &ContainerSpec, host: &ResolvConf, direct: &[String]) -> String {
    let clean = |text: &&String| !text.is_empty() && !text.contains(char::is_whitespace);
    let search: Vec<&String> = match spec.dns_search.as_slice() {
        [] => host.search.iter().collect(),
        own => own.iter().filter(clean).filter(|d| *d != ".").collect(),
    };
    let options: Vec<&String> = match spec.dns_options.as_slice() {
        [] => {
            let options = host.options.iter();
            let kept = |o: &&String| !direct.is_empty() || !o.starts_with("ndots:");
            options.filter(kept).collect()
        }
        own => own.iter().filter(clean).collect(),
    };
    let mut text = String::new();
    if !search.is_empty() {
        text.push_str("search");
        for domain in search {
            let _ = write!(text, " {domain}");
        }
        text.push('\n');
    }
    for server in direct {
        let _ = writeln!(text, "nameserver {server}");
    }
    let mut options: Vec<&str> = options.into_iter().map(String::as_str).collect();
    if direct.is_empty() {
        let _ = writeln!(text, "nameserver {DNS_SERVER}");
        if !options.iter().any(|option| option.starts_with("ndots:")) {
            options.push(NDOTS_ZERO);
        }
    }
    if !options.is_empty() {
        let _ = writeln!(text, "options {}", options.join(" "));
    }
    text
}
