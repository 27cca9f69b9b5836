//! The [`Host`] trait, through which a node reads its host's addresses, disk usage and description.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use swarm_agent::description::{DescriptionConfig, DescriptionError, HostDescription};
use swarm_docker::listen::link::Docker;
use swarm_network::Dataplane;
use swarm_network::host::port_probe::PortProbe;
use swarm_proto::v1::{DiskUse, PortProtocol};
use swarm_space::Capacity;

use crate::address::{self, LocalAddress};

/// swarmd's runtime directory, which does not outlive a boot.
const RUN_DIR: &str = "/run/swarm";

/// Information about the host that a node runs on.
#[async_trait::async_trait]
pub trait Host: Send + Sync + 'static {
    /// Lists the addresses at which other nodes may reach the host.
    ///
    /// # Errors
    /// Fails if the kernel cannot list them.
    fn addresses(&self) -> io::Result<Vec<LocalAddress>>;

    /// Returns the source address of the route to `remote` (host:port), if known.
    async fn source_for(&self, _remote: &str) -> Option<IpAddr> {
        None
    }

    /// Returns the feature level that the node reports, and at which it founds a cluster.
    fn feature_level(&self) -> u32 {
        swarm_proto::level::LEVEL
    }

    /// Returns an ID that is new at each boot. Without one, a node is known only by its address.
    fn boot_id(&self) -> Option<String> {
        None
    }

    /// Returns whether a program listens on this port.
    fn is_port_taken(&self, _protocol: PortProtocol, _port: u16) -> bool {
        false
    }

    /// Opens sockets that test a UDP port. Only datagrams with `token` arrive there.
    ///
    /// # Errors
    /// Fails if the host has no raw sockets.
    fn probe_port(&self, _token: u32) -> io::Result<PortProbe> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns whether Docker Engine is installed.
    fn has_docker(&self) -> bool {
        false
    }

    /// Returns the size and free space of the file system that holds a directory, if known.
    fn disk_use(&self, _dir: &Path) -> Option<DiskUse> {
        None
    }

    /// Returns when the host was started, if known.
    fn booted_at(&self) -> Option<SystemTime> {
        None
    }

    /// Describes the features that the host lacks, each with its remedy.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the node description, which stays up to date as the host changes.
    ///
    /// # Errors
    /// Fails if the host cannot be inspected.
    async fn describe(
        &self,
        config: DescriptionConfig,
        dataplane: Arc<dyn Dataplane>,
    ) -> Result<HostDescription, DescriptionError>;
}

/// The host that this process runs on.
#[derive(Clone, Debug)]
pub struct SystemHost {
    /// The ID of the current boot.
    pub boot_id: String,
    /// The feature level that the node reports to the managers.
    pub feature_level: u32,
    /// Whether containers that bind Docker's socket do not get swarmd's.
    pub foreign_docker_socket: bool,
}

#[async_trait::async_trait]
impl Host for SystemHost {
    fn feature_level(&self) -> u32 {
        self.feature_level
    }

    fn addresses(&self) -> io::Result<Vec<LocalAddress>> {
        address::local_addresses()
    }

    async fn source_for(&self, remote: &str) -> Option<IpAddr> {
        tokio::net::lookup_host(remote)
            .await
            .ok()?
            .find_map(|remote| {
                let any: IpAddr = if remote.is_ipv4() {
                    Ipv4Addr::UNSPECIFIED.into()
                } else {
                    Ipv6Addr::UNSPECIFIED.into()
                };
                // Connecting a UDP socket sends nothing; it only looks up the route.
                let socket = UdpSocket::bind((any, 0)).ok()?;
                socket.connect(remote).ok()?;
                Some(socket.local_addr().ok()?.ip())
            })
    }

    fn boot_id(&self) -> Option<String> {
        Some(self.boot_id.clone())
    }

    fn is_port_taken(&self, protocol: PortProtocol, port: u16) -> bool {
        let any = (Ipv4Addr::UNSPECIFIED, port);
        let bound = match protocol {
            PortProtocol::Udp => UdpSocket::bind(any).map(drop),
            _ => TcpListener::bind(any).map(drop),
        };
        bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    }

    fn probe_port(&self, token: u32) -> io::Result<PortProbe> {
        PortProbe::open(token)
    }

    fn has_docker(&self) -> bool {
        Docker::on_this_host() != Docker::Absent
    }

    fn booted_at(&self) -> Option<SystemTime> {
        let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
        let uptime = Duration::try_from_secs_f64(uptime.split(' ').next()?.parse().ok()?).ok()?;
        let kernel = SystemTime::now().checked_sub(uptime)?;
        // A host that is itself a container restarts without its kernel, but with an empty /run.
        let run_dir = std::fs::metadata(RUN_DIR).and_then(|dir| dir.created());
        Some(run_dir.map_or(kernel, |created| created.max(kernel)))
    }

    fn warnings(&self) -> Vec<String> {
        let memory = swarm_runtime::missing_memory_controller();
        memory.into_iter().map(str::to_owned).collect()
    }

    fn disk_use(&self, dir: &Path) -> Option<DiskUse> {
        let Capacity { bytes, inodes, .. } = Capacity::at(dir).ok()?;
        Some(DiskUse {
            path: dir.display().to_string(),
            total_bytes: bytes.total,
            free_bytes: bytes.free,
            total_inodes: inodes.map_or(0, |inodes| inodes.total),
            free_inodes: inodes.map_or(0, |inodes| inodes.free),
            consumers: Vec::new(),
        })
    }

    async fn describe(
        &self,
        config: DescriptionConfig,
        dataplane: Arc<dyn Dataplane>,
    ) -> Result<HostDescription, DescriptionError> {
        HostDescription::start(
            DescriptionConfig {
                feature_level: Some(self.feature_level),
                foreign_docker_socket: self.foreign_docker_socket,
                ..config
            },
            dataplane,
        )
        .await
    }
}
