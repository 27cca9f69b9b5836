//! The connection to swarmd: gRPC over its local socket, or through Docker's API of a node elsewhere.

use bytes::Bytes;
use futures::StreamExt as _;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::insight_client::InsightClient;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::recovery_client::RecoveryClient;
use swarm_proto::v1::upgrade_client::UpgradeClient;
use swarm_proto::v1::{
    Cluster, Config, GetClusterRequest, InfoRequest, InfoResponse, ListFilesRequest,
    ListNetworksRequest, ListNodesRequest, ListServicesRequest, ListTasksRequest, Network, Node,
    NodeRole, ObjectKind, Secret, Service, Task, WatchMessage, WatchRequest,
};
use tokio::net::UnixStream;
use tokio_util::either::Either;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::engine::{Engine, Target};
use crate::failure::{Failure, Result};
use crate::output;

/// Most objects of one page of a list; a page ends earlier when a message is full.
pub const PAGE_SIZE: u32 = 5_000;

/// Bytes that may be on their way to us unread: output flows without waiting for acknowledgements.
const WINDOW: u32 = 2 << 20;

/// One swarmd.
#[derive(Clone, Debug)]
pub struct Daemon {
    channel: Channel,
    engine: Engine,
}

impl Daemon {
    /// Connects to the socket, so that a daemon that does not run is found out at once.
    pub async fn connect(target: &Target) -> Result<Self> {
        let (mut first, again) = (Some(open(target).await?), target.clone());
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
        // The name is not used: the connector knows the way.
        let endpoint = Endpoint::from_static("http://swarmd")
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW);
        let channel = endpoint.connect_with_connector_lazy(connector);
        Ok(Self {
            channel,
            engine: Engine::of(target),
        })
    }

    /// This node's own containers and networks.
    pub fn engine(&self) -> Engine {
        self.engine.clone()
    }

    /// The Control API.
    pub fn control(&self) -> ControlClient<Channel> {
        ControlClient::new(self.channel.clone())
    }

    /// What explains the cluster.
    pub fn insight(&self) -> InsightClient<Channel> {
        InsightClient::new(self.channel.clone())
    }

    /// The node itself.
    pub fn local(&self) -> NodeLocalClient<Channel> {
        NodeLocalClient::new(self.channel.clone())
    }

    /// Backups, and the ways back from a loss.
    pub fn recovery(&self) -> RecoveryClient<Channel> {
        RecoveryClient::new(self.channel.clone())
    }

    /// The builds of the nodes.
    pub fn upgrade(&self) -> UpgradeClient<Channel> {
        UpgradeClient::new(self.channel.clone())
    }

    /// The cluster's own object.
    pub async fn cluster(&self) -> Result<Cluster> {
        Ok(self
            .control()
            .get_cluster(GetClusterRequest {})
            .await?
            .into_inner())
    }

    /// Looks now and after changes to objects of these kinds, until `look` says nothing more. Prints each line that is new.
    pub async fn follow(
        &self,
        kinds: &[ObjectKind],
        quiet: bool,
        look: impl AsyncFn() -> Result<Vec<String>>,
    ) -> Result {
        let request = WatchRequest {
            kinds: kinds.iter().map(|kind| *kind as i32).collect(),
            ..WatchRequest::default()
        };
        let mut changes: Streaming<WatchMessage> =
            self.control().watch(request.clone()).await?.into_inner();
        let mut before = Vec::new();
        loop {
            let lines = look().await?;
            if lines.is_empty() {
                return Ok(());
            }
            output::lines(
                lines
                    .iter()
                    .filter(|line| !quiet && !before.contains(*line)),
            )?;
            before = lines;
            // All that have come meanwhile are one reason to look. A watch that fell behind is begun again.
            let come = (&mut changes).ready_chunks(PAGE_SIZE as usize).next().await;
            if come.is_none_or(|come| come.iter().any(std::result::Result::is_err)) {
                changes = self.control().watch(request.clone()).await?.into_inner();
            }
        }
    }

    /// What the node says of itself.
    pub async fn info(&self) -> Result<InfoResponse> {
        Ok(self.local().info(InfoRequest {}).await?.into_inner())
    }

    /// Whether this node only knows of itself: a worker, or a node in no swarm.
    pub async fn is_worker(&self) -> Result<bool> {
        Ok(self.info().await?.role() == NodeRole::Worker)
    }
}

/// A file in parts, of which each fits into a message.
pub fn chunks(file: &Bytes) -> std::vec::IntoIter<Bytes> {
    file.chunks(256 << 10)
        .map(|part| file.slice_ref(part))
        .collect::<Vec<_>>()
        .into_iter()
}

async fn open(target: &Target) -> Result<Either<UnixStream, TokioIo<Upgraded>>> {
    match target.remote() {
        Some(_) => Engine::of(target).grpc().await.map(Either::Right),
        None => UnixStream::connect(&target.socket)
            .await
            .map(Either::Left)
            .map_err(|error| Failure::unreached(&target.socket, &error)),
    }
}

/// A list from its first page to its last.
macro_rules! lists {
    ($($(#[$doc:meta])* $name:ident: $call:ident($request:ty) -> $object:ty;)*) => {
        impl Daemon {
            $($(#[$doc])*
            pub async fn $name(&self, mut request: $request) -> Result<Vec<$object>> {
                let mut control = self.control();
                let mut all = Vec::new();
                request.page_size = PAGE_SIZE;
                loop {
                    let page = control.$call(request.clone()).await?.into_inner();
                    all.extend(page.$name);
                    if page.next_page_token.is_empty() {
                        return Ok(all);
                    }
                    request.page_token = page.next_page_token;
                }
            })*
        }
    };
}

lists! {
    /// All nodes that the request asks for.
    nodes: list_nodes(ListNodesRequest) -> Node;
    /// All services that the request asks for.
    services: list_services(ListServicesRequest) -> Service;
    /// All tasks that the request asks for.
    tasks: list_tasks(ListTasksRequest) -> Task;
    /// All secrets that the request asks for.
    secrets: list_secrets(ListFilesRequest) -> Secret;
    /// All configs that the request asks for.
    configs: list_configs(ListFilesRequest) -> Config;
    /// All networks that the request asks for.
    networks: list_networks(ListNetworksRequest) -> Network;
}
