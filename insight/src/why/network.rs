//! Why a network is as it is: its addresses, who is on it, and what keeps it from being removed.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_manager::orchestrator::view::has_ended;
use swarm_proto::v1::Network;

use super::{Explained, View, advice_for, bad, good};
use crate::words::{self, count};

/// Names in one line.
const SHOWN: usize = 8;

/// That a node has got a route into one of its subnets, and what to do.
pub(crate) fn overlap(view: &View<'_>, network: &Network) -> Option<(String, &'static str)> {
    let (subnet, route, node) = view.state.overlapping_route(network)?;
    let text = format!(
        "its subnet {subnet} overlaps the route {route} of node {}: its containers cannot reach those addresses outside",
        words::host(view.state, node)
    );
    Some((
        text,
        "if they need to, move its services to a new network: that one avoids the route",
    ))
}

/// Explains a network.
pub(super) fn explain(view: &View<'_>, network: &Arc<Network>) -> Explained {
    let name = network.name().to_owned();
    let state = view.state;
    let mut explained = Explained::default();
    let told = &mut explained.explanation;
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
        .map(|task| words::task(state, task))
        .collect();
    let text = format!(
        "{used} of {all} addresses of {} are in use",
        subnets.join(", ")
    );
    told.parts.push(match waiting.is_empty() {
        true => good("addresses", text.clone()),
        false => bad(
            "addresses",
            text.clone(),
            vec![format!("{} wait for one", words::few(&waiting, SHOWN))],
        ),
    });
    let services: Vec<String> = state
        .services_on_network(&network.id)
        .map(|service| service.name().to_owned())
        .collect();
    if !services.is_empty() {
        told.parts
            .push(good("services", words::few(&services, SHOWN)));
    }
    if let Some(policy) = network.policy() {
        let text = match policy.allow.is_empty() {
            true => "nobody may call anybody".to_owned(),
            false => format!(
                "only {}; `swarm net check` counts what is refused",
                words::few(&policy.allow, SHOWN)
            ),
        };
        told.parts.push(good("policy", text));
    }
    let hosts: BTreeSet<&str> = (tasks.iter())
        .filter(|task| !task.node_id.is_empty() && !has_ended(task))
        .map(|task| words::host(state, &task.node_id))
        .collect();
    let hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
    told.parts.push(match hosts.is_empty() {
        true => good(
            "nodes",
            "none: a node has it only while one of its tasks is on it",
        ),
        false => good("nodes", words::few(&hosts, SHOWN)),
    });
    if network.removing {
        let left: Vec<String> = tasks.iter().map(|task| words::task(state, task)).collect();
        told.summary = format!(
            "{name} is being removed, and waits until {} have ended",
            words::few(&left, SHOWN)
        );
        told.code = "removing".to_owned();
    } else if !waiting.is_empty() {
        told.code = "address-pool-exhausted".to_owned();
        told.summary = format!(
            "{name} has no address left: {} wait for one",
            count(waiting.len(), "task")
        );
        told.advice.push(advice_for(&told.code, "", ""));
    } else if let Some((text, advice)) = overlap(view, network) {
        told.code = "subnet-overlap".to_owned();
        told.summary = format!("{name}: {text}");
        told.advice.push(advice.to_owned());
    } else {
        told.summary = format!("{name} is well: {text}");
        told.well = true;
    }
    told.name = name;
    explained
}
