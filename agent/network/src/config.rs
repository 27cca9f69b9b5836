//! Configuration of the kernel data plane.

use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;

use ipnet::Ipv4Net;

/// The name of [`DataplaneConfig::key_file`].
pub const KEY_FILE: &str = "tunnel-key.json";

/// Settings of [`super::kernel::KernelDataplane`].
#[derive(Clone, Debug)]
pub struct DataplaneConfig {
    /// Directory for namespace files and the DNS server's socket; not preserved across a reboot.
    pub run_dir: PathBuf,
    /// The file of the node's WireGuard key, which should be preserved across a reboot.
    pub key_file: PathBuf,
    /// Candidate subnets for the gateway bridge; the first that overlaps no host route is used.
    /// They are IPv4 subnets, because the host's forwarding settings and port reservations are too.
    pub gateway_pools: Vec<Ipv4Net>,
    /// The executable of the helper processes. It must call [`super::reexec`].
    pub helper_exe: PathBuf,
    /// Path of the host's resolv.conf.
    pub resolv_conf: PathBuf,
    /// The network namespace to treat as the host's. `None` means this process's namespace.
    pub host_netns: Option<PathBuf>,
    /// The address on which routes are served; "::" = all, and `None` = none.
    pub https_addr: Option<IpAddr>,
    /// Directory of the HTTPS proxy's access log.
    pub https_log_dir: PathBuf,
}

impl DataplaneConfig {
    /// Returns the default settings, with Docker's pools (from 172.18.0.0/16) for the gateway
    /// bridge.
    #[must_use]
    pub fn new(run_dir: PathBuf, helper_exe: PathBuf) -> Self {
        let mut gateway_pools: Vec<Ipv4Net> = (18..32)
            .map(|n| Ipv4Net::new_assert([172, n, 0, 0].into(), 16))
            .collect();
        gateway_pools
            .extend((0..16).map(|n| Ipv4Net::new_assert([192, 168, n * 16, 0].into(), 20)));
        Self {
            https_addr: Some(Ipv6Addr::UNSPECIFIED.into()),
            https_log_dir: run_dir.join("https"),
            key_file: run_dir.join(KEY_FILE),
            run_dir,
            gateway_pools,
            helper_exe,
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            host_netns: None,
        }
    }
}
