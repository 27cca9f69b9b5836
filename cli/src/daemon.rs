//! The gRPC client for swarmd: over its socket, also by SSH, or tunnelled through a remote Docker API.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use swarm_proto::paging::PAGE_SIZE;
use swarm_proto::v1::cluster_images_client::ClusterImagesClient;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::docker_import_client::DockerImportClient;
use swarm_proto::v1::image_transfer_client::ImageTransferClient;
use swarm_proto::v1::insight_client::InsightClient;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::notifier_client::NotifierClient;
use swarm_proto::v1::recovery_client::RecoveryClient;
use swarm_proto::v1::upgrade_client::UpgradeClient;
use swarm_proto::v1::volume_backups_client::VolumeBackupsClient;
use swarm_proto::v1::volume_control_client::VolumeControlClient;
use swarm_proto::v1::volume_moves_client::VolumeMovesClient;
use swarm_proto::v1::{
    Cluster, GetClusterRequest, GetNetworkRequest, InfoRequest, InfoResponse, NetworkDetail,
    NodeRole, ObjectKind, WatchMessage, WatchRequest,
};
use swarm_proto::windows;
use tokio::net::UnixStream;
use tokio_util::either::Either;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::engine::{Api, Engine, Target};
use crate::failure::{Failure, Result};
use crate::level::ClusterLevel;
use crate::output;

/// A connection to swarmd.
#[derive(Clone, Debug)]
pub struct Daemon {
    channel: Channel,
    engine: Engine,
}

impl Daemon {
    /// Connects immediately, so that a daemon that is not running is reported up front.
    pub async fn connect(target: &Target) -> Result<Self> {
        let (mut first, again) = (Some(open(target).await?), target.clone());
        let window = match &first {
            Some(Either::Left(_)) => windows::LOCAL,
            _ => windows::BULK,
        };
        let connector = tower::service_fn(move |_: http::Uri| {
            let (first, target) = (first.take(), again.clone());
            async move {
                let stream = match first {
                    Some(stream) => Ok(stream),
                    None => open(&target).await,
                };
                stream
                    .map(TokioIo::new)
                    .map_err(|failure| failure.text().unwrap_or_default())
            }
        });
        // The URI is a placeholder: the connector opens the connection.
        let endpoint = Endpoint::from_static("http://swarmd")
            .initial_stream_window_size(window)
            .initial_connection_window_size(windows::CONNECTION);
        let channel = endpoint.connect_with_connector_lazy(connector);
        Ok(Self {
            channel,
            engine: Engine::of(target),
        })
    }

    /// Returns a Docker API client for the same node.
    pub fn engine(&self) -> Engine {
        self.engine.clone()
    }

    /// Returns a client for the Control API.
    pub fn control(&self) -> ControlClient<Channel> {
        ControlClient::new(self.channel.clone())
    }

    /// Returns a client for the diagnostics API (`why`, `status`, `events` …).
    pub fn insight(&self) -> InsightClient<Channel> {
        InsightClient::new(self.channel.clone())
    }

    /// Returns a client for the settings of notifications.
    pub fn notifier(&self) -> NotifierClient<Channel> {
        NotifierClient::new(self.channel.clone())
    }

    /// Returns a client for the node-local API.
    pub fn local(&self) -> NodeLocalClient<Channel> {
        NodeLocalClient::new(self.channel.clone())
    }

    /// Returns a client for the API that backs up and restores volumes.
    pub fn volume_backups(&self) -> VolumeBackupsClient<Channel> {
        VolumeBackupsClient::new(self.channel.clone())
    }

    /// Returns a client for the API that reads from a Docker Engine. The node limits the size of
    /// its responses.
    pub fn docker_import(&self) -> DockerImportClient<Channel> {
        DockerImportClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns a client for the backup and recovery API.
    pub fn recovery(&self) -> RecoveryClient<Channel> {
        RecoveryClient::new(self.channel.clone())
    }

    /// Returns a client for the upgrade API.
    pub fn upgrade(&self) -> UpgradeClient<Channel> {
        UpgradeClient::new(self.channel.clone())
    }

    /// Returns a client for the API that lists volumes and chooses the copies that slots use.
    pub fn volume_control(&self) -> VolumeControlClient<Channel> {
        VolumeControlClient::new(self.channel.clone())
    }

    /// Returns a client for the API that moves volumes.
    pub fn volume_moves(&self) -> VolumeMovesClient<Channel> {
        VolumeMovesClient::new(self.channel.clone())
    }

    /// Returns a client for the API that lists and removes the cluster's images.
    pub fn images(&self) -> ClusterImagesClient<Channel> {
        ClusterImagesClient::new(self.channel.clone())
    }

    /// Returns a client for the API that receives images.
    pub fn image_transfer(&self) -> ImageTransferClient<Channel> {
        ImageTransferClient::new(self.channel.clone())
    }

    /// Fetches the cluster object.
    pub async fn cluster(&self) -> Result<Cluster> {
        Ok(self
            .control()
            .get_cluster(GetClusterRequest {})
            .await?
            .into_inner())
    }

    /// Returns a network by name or ID; if `verbose`, with its services and peers.
    pub async fn network(&self, reference: &str, verbose: bool) -> Result<NetworkDetail> {
        let r#ref = reference.to_owned();
        let request = GetNetworkRequest { r#ref, verbose };
        Ok(self.control().get_network(request).await?.into_inner())
    }

    /// Fails if the managers do not answer a small read within `limit`, as without a quorum. A
    /// refusal counts as an answer.
    pub async fn check_quorum(&self, limit: Duration) -> Result {
        match tokio::time::timeout(limit, self.cluster()).await {
            Ok(Err(failure)) if failure.is_transient() => Err(failure),
            Ok(_) => Ok(()),
            Err(_) => Err(format!(
                "the managers did not respond within {} s and may have no quorum: see `swarm status`",
                limit.as_secs()
            )
            .into()),
        }
    }

    /// Calls `check` now and after each change to an object of one of `kinds`, until `check`
    /// returns no progress lines. Unless `quiet` is set, prints each call's new progress lines.
    pub async fn follow(
        &self,
        kinds: &[ObjectKind],
        quiet: bool,
        check: impl AsyncFn() -> Result<Vec<String>>,
    ) -> Result {
        self.follow_timed(kinds, quiet, async || Ok((check().await?, None)))
            .await
    }

    /// Like [`Self::follow`], and also calls `check` after the time that it has returned.
    pub async fn follow_timed(
        &self,
        kinds: &[ObjectKind],
        quiet: bool,
        check: impl AsyncFn() -> Result<(Vec<String>, Option<Duration>)>,
    ) -> Result {
        let request = WatchRequest {
            kinds: kinds.iter().map(|kind| *kind as i32).collect(),
            with_one_offs: true,
            ..WatchRequest::default()
        };
        let mut changes: Streaming<WatchMessage> =
            self.control().watch(request.clone()).await?.into_inner();
        let mut before = Vec::new();
        loop {
            let (lines, again) = check().await?;
            if lines.is_empty() {
                return Ok(());
            }
            output::lines(
                lines
                    .iter()
                    .filter(|line| !quiet && !before.contains(*line)),
            )?;
            before = lines;
            // Handle all pending events with one check. Reopen the watch if it has ended or failed,
            // e.g. because this client fell behind.
            let mut batches = (&mut changes).ready_chunks(PAGE_SIZE as usize);
            let Ok(batch) =
                tokio::time::timeout(again.unwrap_or(Duration::MAX), batches.next()).await
            else {
                continue;
            };
            if batch.is_none_or(|batch| batch.iter().any(std::result::Result::is_err)) {
                changes = self.control().watch(request.clone()).await?.into_inner();
            }
        }
    }

    /// Fetches this node's information.
    pub async fn info(&self) -> Result<InfoResponse> {
        Ok(self.local().info(InfoRequest {}).await?.into_inner())
    }

    /// Fails if the managers are so old that they may drop or misread the settings in a request.
    pub async fn check_level(&self) -> Result<ClusterLevel> {
        ClusterLevel::checked(&self.info().await?)
    }

    /// Returns whether this node lacks the cluster state: it is a worker or in no swarm.
    pub async fn is_worker(&self) -> Result<bool> {
        Ok(self.info().await?.role() == NodeRole::Worker)
    }
}

/// Splits a file into chunks that each fit into a gRPC message.
pub fn chunks(file: &Bytes) -> std::vec::IntoIter<Bytes> {
    file.chunks(256 << 10)
        .map(|part| file.slice_ref(part))
        .collect::<Vec<_>>()
        .into_iter()
}

async fn open(target: &Target) -> Result<Either<UnixStream, TokioIo<Upgraded>>> {
    if target.tls_host().is_some() || target.task.is_some() {
        Engine::of(target).grpc().await.map(Either::Right)
    } else {
        target.open_socket(Api::Grpc).await.map(Either::Left)
    }
}

impl Daemon {
    swarm_proto::list_methods! {
        Failure;
        nodes: list_nodes(ListNodesRequest) -> Node;
        services: list_services(ListServicesRequest) -> Service;
        tasks: list_tasks(ListTasksRequest) -> Task;
        secrets: list_secrets(ListFilesRequest) -> Secret;
        configs: list_configs(ListFilesRequest) -> Config;
        networks: list_networks(ListNetworksRequest) -> Network;
    }
}
