//! Builds the node from the real host's runtime, data plane and disks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use swarm_agent::backups::{Interrupted, LocalVolumes};
use swarm_agent::relay::Relay;
use swarm_agent::volumes::MoveConfig;
use swarm_disk::{SystemDisk, Threads};
use swarm_docker::listen::tls::DockerTls;
use swarm_docker::listen::unix;
use swarm_engine::attachments::Attachments;
use swarm_engine::{Containers, ContainersConfig};
use swarm_identity::{Tcp, Tunnel};
use swarm_network::config::{DataplaneConfig, KEY_FILE};
use swarm_network::kernel::KernelDataplane;
use swarm_runtime::OciRuntime;
use tokio::sync::mpsc;

use super::configure::{current_binary, docker_link, runtime_config};
use crate::config::{Args, File, generic_resources};
use crate::environment::Environment;
use crate::host::SystemHost;
use crate::node::Node;
use crate::router::ManagerSlot;
use crate::upgrade::process::Handover;

/// Default directory of the sockets of volume plugins; the same as Docker's.
const PLUGIN_DIR: &str = "/run/docker/plugins";
/// How long the start waits for containers to get the new sockets. A container's mount may hang.
const REBIND_WAIT: Duration = Duration::from_secs(2);

/// The node, and the parts of it that the servers use directly.
pub(super) struct Components {
    pub node: Arc<Node>,
    pub slot: ManagerSlot,
    pub containers: Containers,
    pub volumes: LocalVolumes,
    pub docker_tls: DockerTls,
}

impl Components {
    /// Builds the node on the real host and restores its standalone containers. Also returns the
    /// tunnels that managers open to this node's Docker API.
    pub(super) async fn open(
        args: &Args,
        file: &File,
        process: &Handover,
        docker_tls: DockerTls,
        fatal: mpsc::Sender<String>,
    ) -> Result<(Self, mpsc::Receiver<Tunnel>)> {
        let hostname = nix::unistd::gethostname()
            .context("cannot read the hostname")?
            .to_string_lossy()
            .into_owned();
        let runtime = Arc::new(OciRuntime::new(runtime_config(args, file))?);
        runtime.send_logs();
        let has_docker_socket = docker_link(args).apply(file.docker_socket);
        rebind_sockets(runtime.clone(), &args.run_dir).await;
        let dataplane = Arc::new(KernelDataplane::new(DataplaneConfig {
            key_file: args.data_dir.join(KEY_FILE),
            https_addr: file.https_listen.0,
            https_log_dir: args.data_dir.join(crate::route_logs::DIR),
            ..DataplaneConfig::new(args.run_dir.clone(), current_binary())
        })?);
        let attachments = Attachments::default();
        let interrupted = Interrupted::resume(&runtime, &args.run_dir).await;
        // Standalone containers do not depend on swarm membership, so restore them before the node
        // restores its membership.
        let containers = Containers::open(ContainersConfig {
            attachments: attachments.clone(),
            ..ContainersConfig::new(
                args.data_dir.clone(),
                file.volume_plugin_dir
                    .clone()
                    .unwrap_or_else(|| PLUGIN_DIR.into()),
                runtime.clone(),
                dataplane.clone(),
            )
        })
        .await
        .context("cannot restore this node's standalone containers")?;
        let (relay, tunnels) = Relay::new();
        let volumes = LocalVolumes::open(
            containers.clone(),
            runtime.clone(),
            hostname.clone(),
            args.data_dir.clone(),
            args.run_dir.clone(),
        )
        .await;
        let environment = Environment {
            hostname,
            data_dir: args.data_dir.clone(),
            engine_labels: file.engine_labels.clone().into_iter().collect(),
            generic_resources: generic_resources(&file.generic_resources),
            host: Arc::new(SystemHost {
                boot_id: crate::run_dir::boot_id(&args.run_dir),
                feature_level: process.feature_level(),
                foreign_docker_socket: !has_docker_socket,
            }),
            net: Tcp::shared(),
            disk: SystemDisk::shared(),
            threads: Threads::Dedicated,
            web: Arc::new(swarm_manager::acme::Internet),
            tune: Arc::new(|_| ()),
            journal_max: swarm_insight::journal::BYTES_MAX,
            moves: MoveConfig {
                port: file.volume_port,
                standbys: Some(Arc::new(volumes.clone())),
                backups: volumes.backups(),
                ..MoveConfig::default()
            },
            runtime,
            volumes: Arc::new(containers.clone()),
            containers: Some(containers.clone()),
            dataplane,
            attachments,
            relay,
            docker_tls: docker_tls.clone(),
        };
        let slot = ManagerSlot::default();
        let node = Node::new(environment, slot.clone(), fatal);
        interrupted.finish(&volumes);
        containers.show_tasks({
            let node = Arc::downgrade(&node);
            move || {
                let node = node.upgrade();
                let tasks =
                    node.and_then(|node| node.with_membership(|member| member.agent.tasks()));
                tasks.unwrap_or_default()
            }
        });
        let components = Self {
            node,
            slot,
            containers,
            volumes,
            docker_tls,
        };
        Ok((components, tunnels))
    }
}

/// Gives the new sockets to the containers that have those of an earlier swarmd process mounted.
async fn rebind_sockets(runtime: Arc<OciRuntime>, run_dir: &Path) {
    let names = [unix::GRPC_SOCKET, unix::NODE_SOCKET, unix::CLUSTER_SOCKET];
    let sockets = names.map(|name| run_dir.join(name));
    let rebinding = tokio::task::spawn_blocking(move || {
        if let Err(error) = runtime.rebind_sockets(&sockets) {
            tracing::warn!(%error, "cannot mount the new sockets in the containers that bind them");
        }
    });
    if tokio::time::timeout(REBIND_WAIT, rebinding).await.is_err() {
        tracing::warn!("a container's mount does not respond; it gets the new socket when it does");
    }
}
