//! Findings about nodes whose data directory exists on several machines.

use std::collections::BTreeMap;

use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::v1::{Node, NodeCopy};
use swarm_store::State;

use super::code::Code;
use super::findings::{Findings, Handle};
use super::objects;
use crate::facts::Facts;

/// The node label with which an admin acknowledges a divergence. Its value is the other boot's ID.
const REVIEWED_LABEL: &str = "swarm.reviewed-copy";

pub(super) fn check(state: &State, facts: &Facts, found: &mut Findings) {
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let copies: BTreeMap<_, _> = managers
        .filter_map(|manager| facts.host(&manager.id))
        .flat_map(|host| &host.copies)
        .map(|copy| ((&copy.node_id, &copy.addr), copy))
        .collect();
    for copy in copies.into_values() {
        if let Some(node) = state.node(&copy.node_id) {
            cloned(state, node, copy, found);
        }
    }
    for node in state.nodes() {
        diverged(state, node, found);
    }
}

pub(super) fn cloned(state: &State, node: &Node, copy: &NodeCopy, found: &mut Findings) {
    let (holder, other) = (node.machine_addr(), &copy.addr);
    let leave = format!(
        "run `ssh root@{other} swarm leave --force`, after which that machine keeps its named volumes and can join as a new node"
    );
    let switch = format!("run `ssh root@{other} swarm node set-address {other}`");
    let (roles, advice) = if copy.is_running {
        (
            format!("{holder} and {other} each manage their own copy of the cluster"),
            format!(
                "compare their volumes, and give up one machine, which keeps its named volumes: run either `ssh root@{holder} swarm leave --force` or `ssh root@{other} swarm leave --force`"
            ),
        )
    } else if is_lost(node) {
        (
            format!("{holder} is down, and the copy at {other} runs nothing"),
            format!(
                "start {holder}, and {leave}; if {holder} is lost, {switch} to continue with the copy's data"
            ),
        )
    } else {
        (
            format!("{holder} is the node, and the copy at {other} runs nothing"),
            format!(
                "{leave}; to continue with the copy's data instead, shut down {holder} and {switch}"
            ),
        )
    };
    let mut text = format!("two machines have this node's identity: {roles}");
    if copy.has_run {
        text += "; both have run, so each may have data that the other lacks";
    }
    let finding = found.add(Code::NodeCloned, objects::node(node), text, advice);
    if copy.has_run {
        list_volumes(state, node, finding, found);
    }
}

fn diverged(state: &State, node: &Node, found: &mut Findings) {
    let Some(machine) = node.machine().filter(|it| !it.diverged_boot.is_empty()) else {
        return;
    };
    let (boot, other) = (&machine.diverged_boot, &machine.diverged_addr);
    let mut annotations = node.spec.iter().flat_map(|spec| &spec.annotations);
    if annotations.any(|known| known.labels.get(REVIEWED_LABEL) == Some(boot)) {
        return;
    }
    let holder = node.machine_addr();
    let text = format!(
        "{holder} and {other} have both run as this node, each on its own copy of the data: {holder} lacks what was written on {other}"
    );
    let advice = format!(
        "take these steps: (1) copy what you need from the volumes on {other}; (2) run `swarm node update --label-add {REVIEWED_LABEL}={boot} {}`",
        node.id
    );
    let finding = found.add(Code::NodeDiverged, objects::node(node), text, advice);
    list_volumes(state, node, finding, found);
}

fn list_volumes(state: &State, node: &Node, finding: Handle, found: &mut Findings) {
    for volume in state.volumes_on_node(&node.id) {
        found[finding].affects(objects::volume(volume));
        found[finding].detail(format!("volume {} may differ between them", volume.name()));
    }
}
