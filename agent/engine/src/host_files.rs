//! Hostname, `/etc/hosts` and `/etc/resolv.conf` for containers with host networking.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use swarm_network::dns::resolvconf::ResolvConf;
use swarm_proto::extra_host::Address;
use swarm_proto::v1::ContainerSpec;

use crate::etc_files::{HostEntryError, host_entry, resolv_conf};

/// The path of the host's DNS settings.
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The host's hostname and name resolution files.
pub struct HostFiles {
    hostname: String,
    hosts: String,
    pub(crate) resolver: ResolvConf,
}

/// The hostname, `/etc/hosts` and `/etc/resolv.conf` of one container.
pub struct ContainerFiles {
    /// The hostname.
    pub hostname: String,
    /// The contents of `/etc/hosts`.
    pub etc_hosts: String,
    /// The contents of `/etc/resolv.conf`.
    pub resolv_conf: String,
}

impl HostFiles {
    /// Reads the files of the host. A missing file counts as empty.
    pub async fn read() -> Self {
        // A comment in another encoding must not hide the entries.
        let read = async |path| {
            let data = tokio::fs::read(path).await.unwrap_or_default();
            String::from_utf8_lossy(&data).into_owned()
        };
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        Self {
            hostname: hostname.to_string_lossy().into_owned(),
            hosts: read("/etc/hosts").await,
            resolver: ResolvConf::parse(&read(RESOLV_CONF).await),
        }
    }

    /// Combines the host's files with the container's spec.
    ///
    /// # Errors
    /// Fails if an entry for /etc/hosts is invalid.
    pub fn of(&self, spec: &ContainerSpec) -> Result<ContainerFiles, HostEntryError> {
        let hostname = match spec.hostname.as_str() {
            "" => self.hostname.clone(),
            own => own.to_owned(),
        };
        let mut etc_hosts = self.hosts.clone();
        for line in &spec.hosts {
            let (name, addr) = host_entry(line)?;
            let addr = match addr {
                Address::Ip(addr) => addr,
                Address::HostGateway => Ipv4Addr::LOCALHOST.into(),
            };
            let _ = writeln!(etc_hosts, "{addr}\t{name}");
        }
        let servers = self.resolver.nameservers.iter();
        let mut direct = match spec.dns_nameservers.as_slice() {
            [] => servers.map(|(addr, _)| addr.to_string()).collect(),
            own => own.to_vec(),
        };
        if direct.is_empty() {
            direct.push("127.0.0.1".to_owned());
        }
        Ok(ContainerFiles {
            hostname,
            etc_hosts,
            resolv_conf: resolv_conf(spec, &self.resolver, &direct),
        })
    }
}
