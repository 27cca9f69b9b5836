//! The facts that a dialog shows, with the fingerprint that its request confirms. Pure.
//!
//! A dialog fetches them when it opens, because the live view lags behind the state.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use swarm_proto::confirmation;
use swarm_proto::task_model::is_live;
use swarm_proto::v1::{Node, Service, ServiceSpec};
use swarm_store::State;
use tonic::Status;

use crate::model::{image, range, task_name};

/// Returns the facts about the object `id` in the section "services" or "nodes".
pub fn of(state: &State, section: &str, id: &str) -> Result<Value, Status> {
    let facts = match section {
        "services" => state.service(id).map(|found| service(found)),
        "nodes" => state.node(id).map(
            |found| json!({"fingerprint": node_fingerprint(found), "tasks": tasks_on(state, id)}),
        ),
        _ => None,
    };
    facts.ok_or_else(|| Status::not_found(format!("{section}/{id} not found")))
}

fn service(service: &Service) -> Value {
    let spec = service.spec.as_ref();
    json!({
        "fingerprint": confirmation::of_service(service),
        "image": image(spec),
        "range": range(spec),
        "replicas": spec.and_then(replicas),
    })
}

/// Returns the number of replicas of a replicated service.
pub fn replicas(spec: &ServiceSpec) -> Option<u64> {
    Some(spec.replicated()?.replicas.unwrap_or(1))
}

/// Returns a fingerprint that changes with a node's availability.
pub fn node_fingerprint(node: &Node) -> String {
    confirmation::fingerprint(&json!([node.id, node.availability().word()]))
}

/// Returns the names of the tasks that a drain of the node affects. A task's replacement has its name.
pub fn tasks_on(state: &State, node_id: &str) -> BTreeSet<String> {
    let live = state.tasks_on_node(node_id).filter(|task| is_live(task));
    live.map(|task| task_name(state, task)).collect()
}
