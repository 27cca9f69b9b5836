//! The ways in which a node learns that its host shuts down.

use std::path::Path;

use anyhow::Result;
use swarm_docker::listen::unix;
use swarm_network::config::DataplaneConfig;
use swarm_network::kernel::KernelDataplane;
use swarm_proto::v1::ShutDownRequest;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_runtime::OciRuntime;
use tonic::transport::Endpoint;

use super::configure::{current_binary, runtime_config};
use super::systemd;
use crate::config::{Args, File};
use crate::down::{release_host, stop_containers};
use crate::node::Node;
use crate::timing::UNRESPONSIVE_AFTER;

/// Runs `swarmd --shutdown`: asks the running swarmd to stop the containers, or else stops them.
pub(super) async fn run(args: &Args, file: &File) -> Result<()> {
    let Err(error) = request(&args.run_dir.join(unix::GRPC_SOCKET)).await else {
        return Ok(());
    };
    tracing::warn!("swarmd does not answer ({error:#}); stopping the containers without it");
    without_daemon(args, file).await
}

/// Stops the containers, and removes their networks and mounts.
pub(super) async fn without_daemon(args: &Args, file: &File) -> Result<()> {
    let runtime = OciRuntime::new(runtime_config(args, file))?;
    stop_containers(&runtime).await?;
    let config = DataplaneConfig::new(args.run_dir.clone(), current_binary());
    release_host(&KernelDataplane::new(config)?, &args.data_dir).await
}

async fn request(socket: &Path) -> Result<()> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?
        .http2_keep_alive_interval(UNRESPONSIVE_AFTER / 2)
        .keep_alive_timeout(UNRESPONSIVE_AFTER);
    NodeLocalClient::new(endpoint.connect().await?)
        .shut_down(ShutDownRequest {})
        .await?;
    Ok(())
}

/// Prepares the node for the exit that a signal has requested.
///
/// `swarmd-shutdown.service` has normally stopped the containers of a host that shuts down. A node
/// lacks that unit if `swarm upgrade` has replaced only its program.
pub(super) async fn before_exit(node: &Node) {
    if !systemd::is_stopping().await {
        return node.announce_restart().await;
    }
    // Grace periods may exceed the unit's timeout. systemd forces the reboot after 30 minutes.
    if let Err(error) = systemd::notify("EXTEND_TIMEOUT_USEC=1800000000") {
        tracing::warn!(%error, "cannot ask systemd for time to stop the containers");
    }
    if let Err(error) = node.shut_down().await {
        tracing::warn!(error = error.message(), "cannot stop the containers");
    }
}
