//! All that a node stands on: its machine, network, disk, threads, containers and data plane.
//!
//! `main` gives the real ones. With others, the same node lives in a simulation.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::statvfs::statvfs;
use swarm_agent::attachments::Attachments;
use swarm_agent::containers::Containers;
use swarm_agent::description::{DescriptionConfig, DescriptionError, HostDescription};
use swarm_agent::network::Dataplane;
use swarm_agent::relay::Relay;
use swarm_agent::runtime::Runtime;
use swarm_agent::volumes::TaskVolumes;
use swarm_disk::{Disk, Threads};
use swarm_identity::Net;
use swarm_proto::v1::{DiskUse, GenericResource};
use swarm_raft::RaftConfig;

use crate::address::{self, LocalAddress};
use crate::remote::Remote;

/// Changes how a member of the raft group is set: heartbeats, elections, snapshots.
pub type Tune = Arc<dyn Fn(&mut RaftConfig) + Send + Sync>;

/// What a node is made with.
#[derive(Clone)]
pub struct Environment {
    /// The name that others see it under.
    pub hostname: String,
    /// What the node must not lose. Certificate and settings are plain files there,
    /// whatever `disk` is; the agent's store and the raft directory are on `disk`.
    pub data_dir: PathBuf,
    /// Labels of whoever runs it, for constraints `engine.labels.x`.
    pub engine_labels: Vec<(String, String)>,
    /// What the node has for one task at a time.
    pub generic_resources: Vec<GenericResource>,
    /// The machine's addresses and what it says of itself.
    pub host: Arc<dyn Host>,
    /// What connections to other hosts are made on.
    pub net: Arc<dyn Net>,
    /// Where log, snapshots and the agent's store are.
    pub disk: Arc<dyn Disk>,
    /// Where consensus runs and the disk is waited for.
    pub threads: Threads,
    /// What a member of the raft group has other than its defaults.
    pub tune: Tune,
    /// Most bytes of what a manager remembers of the past; 0 = it keeps no journal.
    pub journal_max: u64,
    /// Containers.
    pub runtime: Arc<dyn Runtime>,
    /// Named volumes.
    pub volumes: Arc<dyn TaskVolumes>,
    /// Networks.
    pub dataplane: Arc<dyn Dataplane>,
    /// Persons' own containers on the cluster's networks.
    pub attachments: Attachments,
    /// Persons' own containers; none on a node without a machine of its own.
    pub containers: Option<Containers>,
    /// Docker's API on TCP.
    pub remote: Remote,
    /// Where connections to this node's API go that managers ask for.
    pub relay: Relay,
}

/// The machine that a node is on.
#[async_trait::async_trait]
pub trait Host: Send + Sync + 'static {
    /// Its addresses that others may reach it at.
    ///
    /// # Errors
    /// The kernel refuses to list them.
    fn addresses(&self) -> io::Result<Vec<LocalAddress>>;

    /// The address from which it would call host:port; `None` if that is not known.
    async fn source_for(&self, _remote: &str) -> Option<IpAddr> {
        None
    }

    /// The disk that a directory is on; `None` if that is not known.
    fn disk_use(&self, _dir: &Path) -> Option<DiskUse> {
        None
    }

    /// What the node says of itself, now and whenever it changes.
    ///
    /// # Errors
    /// The machine cannot be asked.
    async fn describe(
        &self,
        config: DescriptionConfig,
        dataplane: Arc<dyn Dataplane>,
    ) -> Result<HostDescription, DescriptionError>;
}

/// The machine that this process runs on.
#[derive(Clone, Copy, Debug)]
pub struct ThisHost {
    /// What its swarmd says that it can do.
    pub feature_level: u32,
}

#[async_trait::async_trait]
impl Host for ThisHost {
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
                // Nothing is sent: the kernel only looks for the route.
                let socket = UdpSocket::bind((any, 0)).ok()?;
                socket.connect(remote).ok()?;
                Some(socket.local_addr().ok()?.ip())
            })
    }

    fn disk_use(&self, dir: &Path) -> Option<DiskUse> {
        let found = statvfs(dir).ok()?;
        let unit = found.fragment_size();
        Some(DiskUse {
            path: dir.display().to_string(),
            // Without what only root may fill.
            total_bytes: (found.blocks() - found.blocks_free() + found.blocks_available()) * unit,
            free_bytes: found.blocks_available() * unit,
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
                ..config
            },
            dataplane,
        )
        .await
    }
}
