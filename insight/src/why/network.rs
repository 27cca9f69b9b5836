//! Explains a network: address usage, attached services and nodes, and tasks that block its
//! removal.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_manager::orchestrator::view::has_ended;
use swarm_proto::v1::Network;

use super::{Explained, View, advice_for, bad, good};
use crate::display::{self, count};

/// Maximum number of names per line.
const SHOWN: usize = 8;

/// Returns a message and advice if a node has a route that overlaps one of the network's subnets.
pub(crate) fn overlap(view: &View<'_>, network: &Network) -> Option<(String, &'static str)> {
    let (subnet, route, node) = view.state.overlapping_route(network)?;
    let text = format!(
        "subnet {subnet} overlaps the route {route} of node {}: containers on this network cannot reach external hosts in that range",
        display::host(view.state, node)
    );
    Some((
        text,
        "if the containers need those hosts, move the services to a new network, which gets a non-overlapping subnet",
    ))
}

/// Explains a network.
pub(super) fn explain(view: &View<'_>, network: &Arc<Network>) -> Explained {
    let name = network.name().to_owned();
    let state = view.state;
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    let subnets = network
        .subnets
        .iter()
        .filter_map(|subnet| subnet.pool.as_ref());
    let subnets: Vec<&str> = subnets.map(|pool| pool.subnet.as_str()).collect();
    let (used, all) = state.address_usage(&network.id);
    let tasks: Vec<_> = state.tasks_on_network(&network.id).collect();
    let waiting: Vec<String> = (state.tasks())
        .filter(|task| {
            let reason = task
                .status
                .as_ref()
                .and_then(|status| status.reason.as_ref());
            reason.is_some_and(|reason| {
                reason.code == "address-pool-exhausted" && reason.object.ends_with(&network.id)
            })
        })
        .map(|task| display::task(state, task))
        .collect();
    let text = format!(
        "{used} of {all} addresses of {} are in use",
        subnets.join(", ")
    );
    explanation.parts.push(match waiting.is_empty() {
        true => good("addresses", text.clone()),
        false => bad(
            "addresses",
            text.clone(),
            vec![format!(
                "waiting for an address: {}",
                display::short_list(&waiting, SHOWN)
            )],
        ),
    });
    let services: Vec<String> = state
        .services_on_network(&network.id)
        .map(|service| service.name().to_owned())
        .collect();
    if !services.is_empty() {
        explanation
            .parts
            .push(good("services", display::short_list(&services, SHOWN)));
    }
    if let Some(policy) = network.policy() {
        let text = match policy.allow.is_empty() {
            true => "all connections are denied".to_owned(),
            false => format!(
                "allows only {}; `swarm net check` counts denied connections",
                display::short_list(&policy.allow, SHOWN)
            ),
        };
        explanation.parts.push(good("policy", text));
    }
    let hosts: BTreeSet<&str> = (tasks.iter())
        .filter(|task| !task.node_id.is_empty() && !has_ended(task))
        .map(|task| display::host(state, &task.node_id))
        .collect();
    let hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
    explanation.parts.push(match hosts.is_empty() {
        true => good(
            "nodes",
            "none: a network exists only on nodes with an attached task",
        ),
        false => good("nodes", display::short_list(&hosts, SHOWN)),
    });
    if network.removing {
        let left: Vec<String> = tasks
            .iter()
            .map(|task| display::task(state, task))
            .collect();
        explanation.summary = format!(
            "{name} is being removed: waiting for {} to stop",
            display::short_list(&left, SHOWN)
        );
        explanation.code = "removing".to_owned();
    } else if !waiting.is_empty() {
        explanation.code = "address-pool-exhausted".to_owned();
        explanation.summary = format!(
            "{name} has no address left: {} waiting for an address",
            count(waiting.len(), "task")
        );
        explanation
            .advice
            .push(advice_for(&explanation.code, "", ""));
    } else if let Some((text, advice)) = overlap(view, network) {
        explanation.code = "subnet-overlap".to_owned();
        explanation.summary = format!("{name}: {text}");
        explanation.advice.push(advice.to_owned());
    } else {
        explanation.summary = format!("{name} is healthy: {text}");
        explanation.well = true;
    }
    explanation.name = name;
    explained
}
