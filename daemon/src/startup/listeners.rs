//! Binds the sockets that swarmd listens on.

use std::path::Path;

use anyhow::{Context as _, Result};
use swarm_docker::listen::unix;
use swarm_identity::LocalListener;
use tokio::net::TcpListener;

use crate::config::File;

/// The sockets that swarmd listens on. The TCP listeners exist only if they are configured.
pub(super) struct Listeners {
    pub grpc: LocalListener,
    pub docker: LocalListener,
    pub cluster: LocalListener,
    pub remote_docker: Option<TcpListener>,
    pub remote_cluster: Option<TcpListener>,
    pub metrics: Option<TcpListener>,
}

impl Listeners {
    pub(super) async fn bind(run_dir: &Path, file: &File) -> Result<Self> {
        Ok(Self {
            grpc: LocalListener::bind(&run_dir.join(unix::GRPC_SOCKET)).await?,
            docker: unix::listen(&run_dir.join(unix::NODE_SOCKET)).await?,
            cluster: unix::listen(&run_dir.join(unix::CLUSTER_SOCKET)).await?,
            remote_docker: listen("docker-listen", file.docker_listen).await?,
            remote_cluster: listen("cluster-listen", file.cluster_listen).await?,
            metrics: listen("metrics-listen", file.metrics_listen).await?,
        })
    }
}

/// Binds a TCP listener if `addr` is set. `setting` is the configuration key to name in errors.
async fn listen(setting: &str, addr: Option<std::net::SocketAddr>) -> Result<Option<TcpListener>> {
    let Some(addr) = addr else { return Ok(None) };
    let listener = TcpListener::bind(addr).await;
    let listener = listener.with_context(|| format!("cannot listen on {addr} ({setting})"))?;
    Ok(Some(listener))
}
