//! Gives diagnostic queries (`swarm why`, `swarm status`, the dashboard) access to the local
//! manager's state and to the API of other nodes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{self, BoxFuture, FutureExt as _};
use swarm_insight::{ClusterAccess, QueryContext, RouteLogs};
use swarm_node_client::{Nodes, local};
use swarm_proto::v1::{
    CheckNodeRequest, CheckNodeResponse, GetRouteTrafficRequest, GetRouteTrafficResponse,
    InfoRequest, InfoResponse, LogsRequest, RouteLogsRequest, Trial,
};
use swarm_store::Consensus;
use tokio::net::TcpStream;
use tonic::Status;

/// Timeout for a TCP connection to another manager.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds the manager whose state a query reads.
pub(crate) type Source =
    Arc<dyn Fn() -> BoxFuture<'static, Result<QueryContext, Status>> + Send + Sync>;

/// The daemon's implementation of [`ClusterAccess`].
#[derive(Clone)]
pub struct NodeQueryContext {
    source: Source,
    nodes: Arc<dyn Nodes>,
}

impl NodeQueryContext {
    /// Creates a context that connects to other nodes through `nodes`.
    pub(crate) fn new(source: Source, nodes: Arc<dyn Nodes>) -> Self {
        Self { source, nodes }
    }

    /// Creates a context without a journal, which must not outlive its manager.
    pub(crate) fn of_manager(consensus: Arc<dyn Consensus>, nodes: Arc<dyn Nodes>) -> Self {
        let source = move || {
            let context = QueryContext {
                consensus: Arc::clone(&consensus),
                journal: None,
            };
            future::ok(context).boxed()
        };
        Self::new(Arc::new(source), nodes)
    }
}

#[tonic::async_trait]
impl ClusterAccess for NodeQueryContext {
    async fn context(&self) -> Result<QueryContext, Status> {
        (self.source)().await
    }

    fn node_timeout(&self, on_a_lan: Duration) -> Duration {
        self.nodes.timeout(on_a_lan)
    }

    async fn info(&self, node_id: &str) -> Result<InfoResponse, String> {
        let mut node = local(&*self.nodes, node_id)
            .await
            .map_err(|status| status.message().to_owned())?;
        let response = node.info(InfoRequest {}).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned())
    }

    async fn check(&self, node_id: &str, trials: Vec<Trial>) -> Result<CheckNodeResponse, String> {
        let mut node = local(&*self.nodes, node_id)
            .await
            .map_err(|status| status.message().to_owned())?;
        match node.check_node(CheckNodeRequest { trials }).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(status.message().to_owned()),
        }
    }

    async fn last_lines(
        &self,
        node_id: &str,
        task_id: &str,
        count: u64,
    ) -> Result<Vec<String>, String> {
        let mut node = local(&*self.nodes, node_id)
            .await
            .map_err(|status| status.message().to_owned())?;
        let request = LogsRequest {
            task: task_id.to_owned(),
            tail: Some(count),
            ..LogsRequest::default()
        };
        let text = |status: Status| status.message().to_owned();
        let mut pieces = node.logs(request).await.map_err(text)?.into_inner();
        let mut lines = Vec::new();
        while let Some(piece) = pieces.message().await.map_err(text)? {
            let decoded = piece
                .lines
                .iter()
                .map(|line| String::from_utf8_lossy(&line.data).into_owned());
            lines.extend(decoded);
        }
        Ok(lines)
    }

    async fn route_traffic(&self, node_id: &str) -> Result<GetRouteTrafficResponse, Status> {
        let mut node = local(&*self.nodes, node_id).await?;
        let response = node.get_route_traffic(GetRouteTrafficRequest {}).await?;
        Ok(response.into_inner())
    }

    async fn route_logs(
        &self,
        node_id: &str,
        request: RouteLogsRequest,
    ) -> Result<RouteLogs, Status> {
        let mut node = local(&*self.nodes, node_id).await?;
        Ok(Box::pin(node.route_logs(request).await?.into_inner()))
    }

    async fn is_reachable(&self, addr: &str) -> bool {
        let limit = CONNECT_TIMEOUT + self.nodes.allowance() / 4;
        let connected = tokio::time::timeout(limit, TcpStream::connect(addr)).await;
        matches!(connected, Ok(Ok(_)))
    }
}
