//! Findings about the membership and availability of nodes.

use std::collections::BTreeMap;

use swarm_manager::orchestrator::view::{is_lost, is_shutting_down};
use swarm_manager::scheduler::volume_affinity::{Affinity, affinity};
use swarm_proto::defaults::LEFT;
use swarm_proto::names::is_attachment;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    ClusterVolume, HopState, Node, NodeAvailability, NodeRole, Severity, TaskState,
};
use swarm_store::State;

use super::code::Code;
use super::findings::{Findings, Handle};
use super::{objects, volumes};
use crate::display;
use crate::facts::Facts;
use crate::replica::is_running;
use crate::view::View;

/// Maximum number of task or volume names in a message.
const NAMES_SHOWN: usize = 8;

pub(super) fn check(state: &State, facts: &Facts, found: &mut Findings) {
    let descriptions = state.nodes().filter_map(|node| node.description.as_ref());
    let newest = descriptions.map(|known| known.feature_level).max();
    for node in state.nodes() {
        if found.node_cause(&node.id).is_none() {
            if is_lost(node) {
                down(state, node, found);
            } else if is_shutting_down(node) {
                shutting_down(state, node, found);
            } else if let Some(error) = facts.query_error(&node.id) {
                unreachable(state, facts, node, error, found);
            }
        }
        if is_lost(node) {
            continue;
        }
        match node.availability() {
            NodeAvailability::Active => {}
            NodeAvailability::Pause => paused(node, found),
            NodeAvailability::Drain => drained(state, node, found),
        }
        let Some(known) = &node.description else {
            continue;
        };
        for problem in &known.problems {
            let advice = format!(
                "log in with `ssh root@{}`, and fix this; swarmd notices the change by itself",
                node.hostname()
            );
            let finding = found.add(Code::NodeProblem, objects::node(node), problem, advice);
            if facts
                .routes(&node.id)
                .is_some_and(|it| it.problems.contains(problem))
            {
                for (service, _) in state.routes() {
                    found[finding].affects(objects::service(service));
                }
            }
        }
        if node.is_too_old() {
            too_old(state, node, &known.engine_version, found);
        } else if node
            .reported_level()
            .is_some_and(|level| Some(level) < newest)
        {
            let text = format!("runs an older swarmd ({})", known.engine_version);
            let advice = "upgrade the node with `swarm upgrade`: new features are unavailable until all nodes support them";
            found.add(Code::OlderVersion, objects::node(node), text, advice);
        }
    }
    shared_hostnames(state, found);
}

fn too_old(state: &State, node: &Node, version: &str, found: &mut Findings) {
    let mut text =
        format!("its swarmd ({version}) is too old: it keeps its tasks, but gets no new ones");
    if !swarm_manager::assets::may_serve_routes(state, &node.id) {
        text.push_str(", and it serves no routes, because some have access rules");
    }
    let advice = if node.manager_status.is_some() {
        swarm_proto::level::jump_advice()
    } else {
        format!(
            "run `swarm upgrade {}` with this release, or stop its swarmd and install this release there",
            node.hostname()
        )
    };
    let finding = found.add(Code::OlderVersion, objects::node(node), text, advice);
    found[finding].set_severity(Severity::Error);
}

/// Whether `swarm upgrade` has announced that it is restarting the node's swarmd.
pub(super) fn is_upgrading(view: &View<'_>, node: &Node) -> bool {
    let until = node
        .spec
        .as_ref()
        .and_then(|spec| spec.excused_until.as_ref());
    until.is_some_and(|until| since_epoch(until) > view.now)
}

/// Reports the nodes that are silent because of an upgrade, so that no later check takes them for
/// lost.
pub(super) fn check_upgrades(view: &View<'_>, facts: &Facts, found: &mut Findings) {
    if !facts.outdated.is_empty() {
        return;
    }
    for node in view.state.nodes().filter(|node| is_upgrading(view, node)) {
        let mut members = facts.members.iter();
        let is_silent = facts.query_error(&node.id).is_some()
            || members.any(|member| member.node_id.as_str() == node.id && !member.reachable);
        let code = match (is_lost(node), is_silent) {
            (true, _) => Code::NodeDown,
            (false, true) => Code::NodeUnreachable,
            (false, false) => continue,
        };
        let text = "restarting for an upgrade: its containers keep running";
        let advice = "wait; `swarm upgrade` shows the progress";
        let finding = found.add(code, objects::node(node), text, advice);
        found[finding].set_severity(Severity::Warning);
        record_outage(view.state, node, finding, found);
    }
}

/// Makes `finding` the cause of a node's outage, which affects the node's tasks and volumes.
pub(super) fn record_outage(state: &State, node: &Node, finding: Handle, found: &mut Findings) {
    found.set_node_cause(&node.id, finding);
    let draft = &mut found[finding];
    draft.affects(objects::node(node));
    for task in state
        .tasks_on_node(&node.id)
        .filter(|task| is_running(task))
    {
        draft.affects_task(state, task);
    }
    for volume in state.volumes_on_node(&node.id) {
        draft.affects(objects::volume(volume));
    }
}

fn shutting_down(state: &State, node: &Node, found: &mut Findings) {
    let text = "the host is shutting down, and stops its tasks";
    let advice = "wait for the host to return; if it stays up, restart its swarmd";
    let finding = found.add(Code::ShuttingDown, objects::node(node), text, advice);
    record_outage(state, node, finding, found);
}

/// Reports a node that the managers have marked as down.
pub(super) fn down(state: &State, node: &Node, found: &mut Findings) -> Handle {
    let namesakes = state
        .nodes()
        .filter(|other| other.hostname() == node.hostname());
    let namesakes: Vec<_> = namesakes.collect();
    let reference = match namesakes.len() {
        1 => node.hostname(),
        _ => &node.id,
    };
    let live: Vec<_> = namesakes.iter().filter(|other| !is_lost(other)).collect();
    let has_rejoined = live.iter().any(|other| has_joined_since(other, node));
    let has_left = node.status.iter().any(|status| status.message == LEFT);
    let removal = removal_advice(state, node, reference);
    let (text, advice) = if !live.is_empty() {
        (
            "down, and another node has the same hostname",
            format!(
                "if this is another host, start swarmd on it, and rename one of the two; if the host has joined again, {removal}"
            ),
        )
    } else if has_left {
        (
            "down: the node has left the swarm",
            format!("join the host again; if it will not return, {removal}"),
        )
    } else if is_shutting_down(node) {
        (
            "down: the host was shut down or is rebooting",
            format!("start the host; if it will not return, {removal}"),
        )
    } else {
        (
            "down: no heartbeat: the host or its swarmd is stopped, or it cannot reach the managers",
            format!(
                "start swarmd with `ssh root@{host} systemctl start swarmd` (with autolock also `ssh -t root@{host} swarm unlock`), or restore its connection to the managers; if the host is permanently lost, {removal}",
                host = node.hostname()
            ),
        )
    };
    let finding = found.add(Code::NodeDown, objects::node(node), text, advice);
    // A drained worker is usually off for maintenance. A replica that needs the node makes this an
    // error again.
    let is_expected = has_rejoined || node.availability() == NodeAvailability::Drain;
    if is_expected && node.manager_status.is_none() {
        found[finding].set_severity(Severity::Warning);
    }
    record_outage(state, node, finding, found);
    finding
}

/// Whether `new` was created after `old` went down, so that both may be the same host. A status has
/// no time of its own, so the last change of `old` stands for it.
fn has_joined_since(new: &Node, old: &Node) -> bool {
    let joined = new.meta.and_then(|meta| meta.created_at);
    let changed = old.meta.and_then(|meta| meta.updated_at);
    joined.as_ref().map(since_epoch) > changed.as_ref().map(since_epoch)
}

/// Says how to remove a node that is down, after replacing the volumes that its slots need. The
/// dashboard shows steps that are numbered "(1)", "(2)" as a list.
fn removal_advice(state: &State, node: &Node, reference: &str) -> String {
    let is_manager = node.manager_status.is_some()
        || node
            .spec
            .iter()
            .any(|spec| spec.desired_role() == NodeRole::Manager);
    let demote = if is_manager {
        format!("`swarm node demote {reference}` and ")
    } else {
        String::new()
    };
    let remove = format!("remove the node with {demote}`swarm node rm {reference}`");
    let mut needed: Vec<_> = volumes::needed_on(state, &node.id).collect();
    needed.retain(|it| !it.is_directory() || volumes::has_user(state, it));
    needed.sort_by_key(|it| !volumes::has_user(state, it));
    let directories = needed.iter().filter(|it| it.is_directory());
    let paths = Vec::from_iter(directories.skip(1).map(|it| it.name().to_owned()));
    let release = |first: &ClusterVolume| {
        if paths.is_empty() {
            first.release_advice()
        } else {
            format!(
                "{}; likewise for {}",
                first.release_advice(),
                display::short_list(&paths, NAMES_SHOWN)
            )
        }
    };
    // A copy is the remedy that the user is least likely to know of.
    let Some(example) = needed.iter().min_by_key(|one| {
        (
            one.is_directory(),
            one.standby_copies.is_empty(),
            one.superseded.is_empty(),
        )
    }) else {
        return remove;
    };
    if needed.iter().all(|it| it.is_directory()) {
        return format!("take these steps: (1) {}; (2) {remove}", release(example));
    }
    let bound = needed.iter().find(|it| it.is_directory());
    let bound = bound
        .map(|it| {
            format!(
                "; no backup has the bind mount {}: {}",
                it.name(),
                release(it)
            )
        })
        .unwrap_or_default();
    let names: Vec<String> = needed
        .iter()
        .filter(|it| !it.is_directory())
        .map(|one| one.name().to_owned())
        .collect();
    let replace = volumes::replace_advice(state, example);
    let restore = format!("`swarm node restore {}`", node.hostname());
    let replace = if replace.contains(&restore) {
        replace.replace(&restore, &format!("`swarm node restore {reference}`"))
    } else {
        format!("run `swarm node restore {reference}`, or {replace}")
    };
    format!(
        "take these steps: (1) replace its volumes ({}): {replace}{bound}; (2) {remove}; tasks whose volumes are not replaced keep waiting",
        display::short_list(&names, NAMES_SHOWN),
    )
}

/// Reports a node that has not responded, although the managers have not marked it as down.
fn unreachable(state: &State, facts: &Facts, node: &Node, error: &str, found: &mut Findings) {
    let responding = facts.hosts.values().flatten();
    let witnesses = responding.clone().filter(|host| {
        let mut faults = host.network_faults.iter();
        faults.any(|hop| hop.peer_id == node.id && hop.state() == HopState::Broken)
    });
    let witnesses = witnesses.count();
    // Without a quorum a healthy node may have no session, so only the probes of its peers count.
    if !facts.outdated.is_empty() && witnesses == 0 {
        return;
    }
    let text = format!("unreachable: {error}");
    let advice = format!(
        "check that the host and its swarmd are running, and read the log with `ssh root@{} journalctl -u swarmd`",
        node.hostname()
    );
    let finding = found.add(Code::NodeUnreachable, objects::node(node), text, advice);
    if witnesses == 1 && responding.count() > 1 {
        found[finding].detail("only one node has lost its overlay path to it: check their link");
    } else if witnesses > 0 {
        found[finding].raise(Severity::Error);
        found[finding].detail("it does not respond to the other nodes either");
    }
    record_outage(state, node, finding, found);
}

fn activation_advice(node: &Node) -> String {
    let name = node.hostname();
    format!(
        "run `swarm node update --availability active {name}` to let the node accept tasks again"
    )
}

fn paused(node: &Node, found: &mut Findings) {
    let text = "paused: no new tasks are scheduled on this node";
    let finding = found.add(
        Code::Paused,
        objects::node(node),
        text,
        activation_advice(node),
    );
    found.set_node_cause(&node.id, finding);
}

fn drained(state: &State, node: &Node, found: &mut Findings) {
    let tasks: Vec<_> = state
        .tasks_on_node(&node.id)
        .filter(|task| task.state() == TaskState::Running && !is_attachment(task))
        .collect();
    let names: Vec<String> = tasks
        .iter()
        .map(|task| display::task(state, task))
        .collect();
    let text = if names.is_empty() {
        "drained: it runs no tasks".to_owned()
    } else {
        format!(
            "draining, but still runs {}",
            display::short_list(&names, NAMES_SHOWN)
        )
    };
    let finding = found.add(
        Code::Drained,
        objects::node(node),
        text,
        activation_advice(node),
    );
    found.set_node_cause(&node.id, finding);
    let staying = tasks
        .iter()
        .filter(|task| is_running(task) && task.slot != 0);
    for task in staying.filter(|task| matches!(affinity(state, task), Affinity::Node(_))) {
        found[finding].raise(Severity::Warning);
        found[finding].affects_task(state, task);
        found[finding].advise(move_advice(state, node));
    }
}

/// Returns the advice for a drained node whose volumes hold tasks back.
pub(super) fn move_advice(state: &State, node: &Node) -> String {
    let moves: Vec<_> = state
        .volume_moves()
        .filter(|moving| moving.is_active() && moving.source == node.id)
        .collect();
    if let Some(held) = moves.iter().find(|moving| !moving.message.is_empty()) {
        return format!("wait for the move of {} ({})", held.names(), held.message);
    }
    if !moves.is_empty() {
        return "wait: volumes are moving off the node; `swarm volume ls --all-nodes` shows which"
            .to_owned();
    }
    let name = node.hostname();
    let is_used = |it: &&ClusterVolume| it.is_directory() && volumes::has_user(state, it);
    if let Some(directory) = volumes::needed_on(state, &node.id).find(is_used) {
        let mut others = volumes::needed_on(state, &node.id);
        let movable = others.any(|it| !it.is_directory() && volumes::has_user(state, it));
        let moves =
            movable.then(|| format!("; `swarm volume ls --node {name}` lists the volumes to move"));
        let moves = moves.unwrap_or_default();
        return format!(
            "run `swarm node update --availability active {name}` to keep the tasks there; {}{moves}",
            directory.release_advice()
        );
    }
    format!(
        "run `swarm node drain --move-volumes {name}` to move the remaining tasks with their volumes, or `swarm node update --availability active {name}` to keep them there"
    )
}

/// Reports nodes that share a hostname. The comparison ignores case, as placement constraints do. A
/// node that is down has its own finding.
fn shared_hostnames(state: &State, found: &mut Findings) {
    let mut by_name: BTreeMap<String, Vec<&Node>> = BTreeMap::new();
    for node in state.nodes().filter(|node| !is_lost(node)) {
        let name = node.hostname().to_lowercase();
        by_name.entry(name).or_default().push(node);
    }
    for (name, nodes) in by_name.into_iter().filter(|(_, nodes)| nodes.len() > 1) {
        let ids: Vec<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
        let text = format!(
            "{} nodes have the same hostname, and a `node.hostname` constraint matches all of them: {}",
            ids.len(),
            ids.join(", ")
        );
        let advice = "rename one host and restart its swarmd";
        let subject = format!("node {name}");
        let finding = found.add_general(Code::DuplicateHostname, subject, text, advice);
        for node in nodes {
            found[finding].affects(objects::node(node));
        }
    }
}
