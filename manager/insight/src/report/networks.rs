//! Findings about networks: address pools, subnets, policies and removal.

use std::collections::BTreeSet;

use swarm_proto::v1::Network;
use swarm_store::State;

use super::code::Code;
use super::findings::{Findings, Handle};
use super::objects;
use crate::display;

/// Usage of an address pool, in percent, at which a warning is reported.
const WARNING_PERCENT: u128 = 80;
/// Maximum number of names in a message.
const NAMES_SHOWN: usize = 8;

pub(super) fn check(state: &State, found: &mut Findings) {
    for network in state.networks() {
        if network.removing {
            removing(state, network, found);
            continue;
        }
        let (used, all) = state.address_usage(&network.id);
        match (used * 100).checked_div(all).unwrap_or(0) {
            ..WARNING_PERCENT => {}
            WARNING_PERCENT..100 => {
                let text = format!("{used} of its {all} addresses are in use");
                found.add(
                    Code::AddressPoolLow,
                    objects::network(network),
                    text,
                    pool_advice(network),
                );
            }
            _ => {
                exhausted(state, network, found);
            }
        }
        overlap(state, network, found);
        policy(state, network, found);
    }
}

/// Returns the finding for a network without a free address, and adds it if necessary.
pub(super) fn exhausted(state: &State, network: &Network, found: &mut Findings) -> Handle {
    let code = Code::AddressPoolExhausted;
    found.get_or_add((code, network.id.clone()), |found| {
        let (used, all) = state.address_usage(&network.id);
        let text = format!("has no address left: {used} of its {all} addresses are in use");
        found.add(code, objects::network(network), text, pool_advice(network))
    })
}

fn pool_advice(network: &Network) -> String {
    format!(
        "add a subnet (no downtime): `swarm network update --subnet-add SUBNET {}`; for an overlay network, SUBNET may be \"auto\"",
        network.name()
    )
}

fn removing(state: &State, network: &Network, found: &mut Findings) {
    let tasks = state.tasks_on_network(&network.id);
    let tasks: Vec<String> = tasks.map(|task| display::task(state, task)).collect();
    let tasks = display::short_list(&tasks, NAMES_SHOWN);
    let text = format!("is being removed: waiting for {tasks} to stop");
    let advice = "wait; the network disappears with its last task";
    found.add(Code::Removing, objects::network(network), text, advice);
}

fn overlap(state: &State, network: &Network, found: &mut Findings) {
    if let Some((subnet, route, node)) = state.overlapping_route(network) {
        let text = format!(
            "subnet {subnet} overlaps the route {route} of node {}: containers on this network cannot reach external hosts in that range",
            state.hostname_of(node)
        );
        let advice = "if the containers need those hosts, move the services to a new network, which gets a non-overlapping subnet";
        found.add(Code::SubnetOverlap, objects::network(network), text, advice);
    }
}

fn policy(state: &State, network: &Network, found: &mut Findings) {
    let rules = network
        .policy()
        .into_iter()
        .flat_map(|policy| policy.rules());
    let rules: Vec<_> = rules.collect();
    let names: BTreeSet<_> = rules.iter().flat_map(|rule| rule.services()).collect();
    for name in names {
        let mut attached = state.services_on_network(&network.id);
        if !attached.any(|service| service.name().eq_ignore_ascii_case(name)) {
            let text =
                format!("the network policy refers to {name}, but no such service is attached");
            let advice = "check the name; `swarm net check` lists denied connections";
            found.add(
                Code::PolicyUnknownService,
                objects::network(network),
                text,
                advice,
            );
        }
    }
}
