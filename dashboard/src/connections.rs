//! Counts the connections between services. Each node reports its own tasks' outbound connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use serde_json::{Value, json};
use swarm_docker_http::nodes::{Nodes, local};
use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::v1::{ListCallsRequest, TaskCalls};
use swarm_store::State;
use tokio::sync::Mutex;

use crate::routes::CACHE_TTL;

/// Timeout for querying one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes queried concurrently.
const CONCURRENCY_MAX: usize = 64;

/// The last connection counts, cached for [`CACHE_TTL`].
#[derive(Default)]
pub struct ConnectionCounts(Mutex<Option<(Instant, Value)>>);

impl ConnectionCounts {
    /// Returns the counts as `[{"from": service, "to": service, "count": 3}]`.
    pub async fn get(&self, state: &State, nodes: &Arc<dyn Nodes>) -> Value {
        let mut last = self.0.lock().await;
        if let Some((at, known)) = &*last
            && at.elapsed() < CACHE_TTL
        {
            return known.clone();
        }
        let node_ids = state
            .nodes()
            .filter(|node| !is_lost(node))
            .map(|node| node.id.clone());
        let node_ids: Vec<String> = node_ids.collect();
        let reports = stream::iter(node_ids).map(|id| async move {
            let query = async {
                let mut node = local(&**nodes, &id).await.ok()?;
                Some(
                    node.list_calls(ListCallsRequest {})
                        .await
                        .ok()?
                        .into_inner()
                        .tasks,
                )
            };
            tokio::time::timeout(NODE_TIMEOUT, query)
                .await
                .ok()
                .flatten()
                .unwrap_or_default()
        });
        let reports: Vec<Vec<TaskCalls>> =
            reports.buffer_unordered(CONCURRENCY_MAX).collect().await;
        let found = between_services(state, &reports.concat());
        let found: Value = found
            .into_iter()
            .map(|((from, to), count)| json!({"from": from, "to": to, "count": count}))
            .collect();
        *last = Some((Instant::now(), found.clone()));
        found
    }
}

/// Counts connections by the IDs of the source and destination services.
fn between_services(state: &State, calls: &[TaskCalls]) -> BTreeMap<(String, String), u64> {
    let address = |text: &str| {
        text.split('/')
            .next()
            .and_then(|ip| ip.parse::<IpAddr>().ok())
    };
    let mut owners: BTreeMap<IpAddr, &str> = BTreeMap::new();
    for service in state.services() {
        let addresses = service
            .endpoint
            .iter()
            .flat_map(|endpoint| &endpoint.virtual_ips);
        owners.extend(addresses.filter_map(|vip| Some((address(&vip.addr)?, service.id.as_str()))));
    }
    for task in state.tasks() {
        let addresses = task.networks.iter().flat_map(|network| &network.addresses);
        owners
            .extend(addresses.filter_map(|addr| Some((address(addr)?, task.service_id.as_str()))));
    }
    let mut found = BTreeMap::new();
    for task in calls {
        let Some(from) = state
            .task(&task.task_id)
            .map(|task| task.service_id.clone())
        else {
            continue;
        };
        for (peer, count) in &task.connections {
            let peer = peer.parse::<std::net::SocketAddr>().ok();
            if let Some(to) = peer.and_then(|peer| owners.get(&peer.ip()))
                && *to != from
            {
                *found.entry((from.clone(), (*to).to_owned())).or_default() += u64::from(*count);
            }
        }
    }
    found
}
