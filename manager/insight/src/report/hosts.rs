//! Findings from what each node reports about its own host: clock, disks, backups and network setup.

use std::time::Duration;

use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::v1::{Hop, HopState, Node};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::{disks, objects, pressure};
use crate::display::format_duration;
use crate::facts::{Facts, HostFacts};
use crate::replica::is_running;

/// Largest clock skew that is not reported.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
/// Maximum number of findings about one node's network setup.
const FAULTS_MAX: usize = 32;

pub(super) fn check(state: &State, facts: &Facts, found: &mut Findings) {
    for node in state.nodes().filter(|node| !is_lost(node)) {
        let Some(host) = facts.host(&node.id) else {
            continue;
        };
        clock(node, host, found);
        for disk in &host.disks {
            disks::check(node, disk, found);
        }
        for scarce in &host.pressure {
            pressure::check(state, node, scarce, found);
        }
        network_setup(state, node, host, found);
        for warning in &host.warnings {
            let advice = format!("log in with `ssh root@{}`, and fix this", node.hostname());
            found.add(Code::NodeProblem, objects::node(node), warning, advice);
        }
        if !host.backup_error.is_empty() {
            let text = format!("scheduled backup failed: {}", host.backup_error);
            let advice = "fix the cause; the next backup that succeeds clears this finding";
            found.add(Code::BackupFailed, objects::node(node), text, advice);
        }
    }
}

fn clock(node: &Node, host: &HostFacts, found: &mut Findings) {
    if host.clock_skew > CLOCK_SKEW_MAX {
        let skew = format_duration(host.clock_skew);
        let direction = if host.clock_ahead {
            "ahead of"
        } else {
            "behind"
        };
        let text = format!("the node's clock is {skew} {direction} this manager's clock");
        let advice = "synchronise both clocks with NTP (chrony, systemd-timesyncd)";
        found.add(Code::ClockSkew, objects::node(node), text, advice);
    }
}

/// Reports the faults within a node. Those on the paths to other nodes have a `peer_id`.
fn network_setup(state: &State, node: &Node, host: &HostFacts, found: &mut Findings) {
    let local = host
        .network_faults
        .iter()
        .filter(|hop| hop.peer_id.is_empty());
    let (broken, repaired): (Vec<&Hop>, Vec<&Hop>) =
        local.partition(|hop| hop.state() == HopState::Broken);
    let advice = |hop: &Hop| {
        if hop.advice.is_empty() {
            "run `swarm net check`".to_owned()
        } else {
            hop.advice.clone()
        }
    };
    for hop in broken.into_iter().take(FAULTS_MAX) {
        let finding = found.add(
            Code::NetworkFault,
            objects::node(node),
            &hop.text,
            advice(hop),
        );
        let draft = &mut found[finding];
        for task in state
            .tasks_on_node(&node.id)
            .filter(|task| is_running(task))
        {
            let is_hit = match hop.task_id.as_str() {
                "" => task.networks.iter().any(|one| hop.is_on(&one.network_id)),
                id => id == task.id,
            };
            if is_hit {
                draft.affects_task(state, task);
            }
        }
        for network in hop.network_ids.iter().filter_map(|id| state.network(id)) {
            draft.affects(objects::network(network));
        }
    }
    if let Some((last, earlier)) = repaired.split_last() {
        let finding = found.add(
            Code::NetworkRepaired,
            objects::node(node),
            &last.text,
            advice(last),
        );
        for hop in earlier.iter().rev() {
            found[finding].detail(&hop.text);
        }
    }
}
