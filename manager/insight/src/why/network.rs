//! Explains a network: address usage, attached services and nodes, and tasks that block its
//! removal.

use std::collections::BTreeSet;

use swarm_manager::orchestrator::view::has_ended;
use swarm_proto::blocker::Blocker;
use swarm_proto::v1::{Finding, Network};

use super::{Explained, bad, good, headline};
use crate::display;
use crate::view::View;

/// Maximum number of names per line.
const SHOWN: usize = 8;

/// Explains a network.
pub(super) fn explain(view: &View<'_>, network: &Network, cause: Option<&Finding>) -> Explained {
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
    let waiting: Vec<String> = state
        .tasks()
        .filter(|task| {
            let reason = task.reason();
            reason.is_some_and(|reason| {
                reason.code == "address-pool-exhausted"
                    && reason.blocker() == Some(Blocker::Network(&network.id))
            })
        })
        .map(|task| display::task(state, task))
        .collect();
    let text = format!(
        "{used} of {all} addresses of {} are in use",
        subnets.join(", ")
    );
    explanation.parts.push(if waiting.is_empty() {
        good("addresses", text.clone())
    } else {
        bad(
            "addresses",
            text.clone(),
            vec![format!(
                "waiting for an address: {}",
                display::short_list(&waiting, SHOWN)
            )],
        )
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
        let text = if policy.allow.is_empty() {
            "all connections are denied".to_owned()
        } else {
            format!(
                "allows only {}; `swarm net check` counts denied connections",
                display::short_list(&policy.allow, SHOWN)
            )
        };
        explanation.parts.push(good("policy", text));
    }
    let hosts: BTreeSet<&str> = tasks
        .iter()
        .filter(|task| !task.node_id.is_empty() && !has_ended(task))
        .map(|task| state.hostname_of(&task.node_id))
        .collect();
    let hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
    explanation.parts.push(if hosts.is_empty() {
        good(
            "nodes",
            "none: a network exists only on nodes with an attached task",
        )
    } else {
        good("nodes", display::short_list(&hosts, SHOWN))
    });
    explanation.summary = match cause {
        Some(cause) => headline(&name, &network.id, cause),
        None => format!("{name} is healthy: {text}"),
    };
    explanation.name = name;
    explained
}
