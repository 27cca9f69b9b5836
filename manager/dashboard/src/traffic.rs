//! The traffic between services. Each node reports its own tasks' outbound connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use swarm_node_client::Nodes;
use swarm_proto::network::without_prefix;
use swarm_proto::v1::{ListCallsRequest, ListCallsResponse};
use swarm_store::State;

/// Maximum number of denials accepted from one node.
const DENIALS_MAX: usize = 1000;

/// The traffic from one service to another.
#[derive(Debug, Default, PartialEq)]
struct Flow {
    /// Number of open connections.
    open: u64,
    /// New connections per second.
    rate: f64,
}

/// Returns `{"calls": […], "denials": […], "missing": [hostname]}`. A call has the IDs of two
/// services; a denial has names, or addresses where its node knows no name.
pub async fn between_services(state: &State, nodes: &dyn Nodes) -> Value {
    let targets = state.nodes().cloned().collect();
    let responses = crate::nodes::query(nodes, targets, |mut node| async move {
        node.list_calls(ListCallsRequest {}).await
    })
    .await;
    let calls = flows(state, &responses.received).into_iter().map(
        |((from, to), flow)| json!({"from": from, "to": to, "count": flow.open, "rate": flow.rate}),
    );
    let mut denials = BTreeMap::<_, u64>::new();
    for (_, report) in &responses.received {
        for denial in report.denials.iter().take(DENIALS_MAX) {
            let key = (&denial.network, &denial.from, &denial.to, &denial.port);
            let count = denials.entry(key).or_default();
            *count = count.saturating_add(denial.count);
        }
    }
    let denials = denials.into_iter().map(|((network, from, to, port), count)| {
        json!({"network": network, "from": from, "to": to, "port": port, "count": count})
    });
    json!({
        "calls": calls.collect::<Value>(),
        "denials": denials.collect::<Value>(),
        "missing": responses.missing,
    })
}

/// Maps the addresses of services and their tasks to the service's ID.
fn owners(state: &State) -> BTreeMap<IpAddr, &str> {
    let mut owners = BTreeMap::new();
    for service in state.services() {
        let vips = service.virtual_ips().iter();
        let tasks = state.tasks_of_service(&service.id);
        let of_tasks = tasks
            .flat_map(|task| &task.networks)
            .flat_map(|network| &network.addresses);
        for address in vips.map(|vip| &vip.addr).chain(of_tasks) {
            if let Ok(address) = without_prefix(address).parse() {
                owners.insert(address, service.id.as_str());
            }
        }
    }
    owners
}

/// Adds up the reports, each paired with its node's ID, by source and destination service. Ignores
/// what a node reports about the tasks of other nodes.
fn flows<'a>(
    state: &'a State,
    reports: &[(String, ListCallsResponse)],
) -> BTreeMap<(&'a str, &'a str), Flow> {
    let owners = owners(state);
    let mut flows = BTreeMap::<_, Flow>::new();
    for (node, report) in reports {
        for calls in &report.tasks {
            let Some(task) = state
                .task(&calls.task_id)
                .filter(|task| task.node_id == *node)
            else {
                continue;
            };
            let key = |peer: &str| {
                let to = *owners.get(&peer.parse::<SocketAddr>().ok()?.ip())?;
                (to != task.service_id).then_some((task.service_id.as_str(), to))
            };
            for (peer, count) in &calls.connections {
                if let Some(key) = key(peer) {
                    flows.entry(key).or_default().open += u64::from(*count);
                }
            }
            for (peer, rate) in &calls.rates {
                if let Some(key) = key(peer).filter(|_| rate.is_finite() && *rate > 0.0) {
                    flows.entry(key).or_default().rate += rate;
                }
            }
        }
    }
    flows
}
