//! The ways in which a node learns that its host shuts down.

use std::os::fd::AsFd as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::sys::signal::Signal;
use swarm_docker::listen::unix;
use swarm_network::config::DataplaneConfig;
use swarm_network::kernel::KernelDataplane;
use swarm_proto::v1::ShutDownRequest;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_runtime::OciRuntime;
use swarm_sys::process::Handle;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use super::configure::{current_binary, runtime_config};
use super::systemd;
use crate::config::{Args, File};
use crate::down::{release_host, stop_containers};
use crate::node::Node;
use crate::timing::{SHUTDOWN_TIMEOUT, UNRESPONSIVE_AFTER};

/// Runs `swarmd --shutdown`: asks the running swarmd to stop the containers, or else stops them.
pub(super) async fn run(args: &Args, file: &File) -> Result<()> {
    let Err(error) = request(&args.run_dir.join(unix::GRPC_SOCKET)).await else {
        return Ok(());
    };
    tracing::warn!("swarmd does not answer ({error:#}); stopping the containers without it");
    without_daemon(args, file).await
}

/// Ends the swarmd that serves `run_dir`, if there is one, since it would undo `swarmd --down`.
pub(super) async fn end_daemon(run_dir: &Path) -> Result<()> {
    let Ok(connection) = UnixStream::connect(run_dir.join(unix::GRPC_SOCKET)).await else {
        return Ok(());
    };
    let pid = connection.peer_cred()?.pid().unwrap_or_default();
    drop(connection);
    let Some(daemon) = Handle::open(pid)? else {
        return Ok(());
    };
    systemd::stop_unit_of(pid).await?;
    let pidfd = daemon.as_fd().try_clone_to_owned()?;
    // SAFETY: an owned descriptor stays open for as long as it is registered.
    let exit = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }?;
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        daemon
            .signal(signal as i32)
            .with_context(|| format!("cannot stop the running swarmd (PID {pid})"))?;
        // Stopping the servers and releasing the host may each take the timeout.
        if timeout(SHUTDOWN_TIMEOUT * 3, exit.readable()).await.is_ok() {
            return Ok(());
        }
    }
    anyhow::bail!("the running swarmd (PID {pid}) does not exit: reboot the host")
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
