//! Sends one request to many nodes.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use swarm_manager::orchestrator::view::is_lost;
use swarm_node_client::{Nodes, local};
use swarm_proto::v1::Node;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Timeout for querying one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nodes queried concurrently.
const CONCURRENCY_MAX: usize = 64;

/// The responses of several nodes.
pub struct Responses<T> {
    /// Each response, with the ID of its node.
    pub received: Vec<(String, T)>,
    /// The hostnames of the nodes that are down, failed, timed out or are too old for the request.
    pub missing: Vec<String>,
}

/// Runs `request` on each of `targets` that is not down.
pub async fn query<T, F>(
    nodes: &dyn Nodes,
    targets: Vec<Arc<Node>>,
    request: impl Fn(NodeLocalClient<Channel>) -> F,
) -> Responses<T>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let mut queries = Vec::new();
    for node in targets {
        let request = &request;
        queries.push(async move {
            if is_lost(&node) {
                return Err(node.hostname().to_owned());
            }
            let response = async { request(local(nodes, &node.id).await?).await };
            match tokio::time::timeout(nodes.timeout(NODE_TIMEOUT), response).await {
                Ok(Ok(response)) => Ok((node.id.clone(), response.into_inner())),
                Ok(Err(_)) | Err(_) => Err(node.hostname().to_owned()),
            }
        });
    }
    let mut results = stream::iter(queries).buffer_unordered(CONCURRENCY_MAX);
    let (mut received, mut missing) = (Vec::new(), Vec::new());
    while let Some(result) = results.next().await {
        match result {
            Ok(response) => received.push(response),
            Err(hostname) => missing.push(hostname),
        }
    }
    missing.sort();
    Responses { received, missing }
}
