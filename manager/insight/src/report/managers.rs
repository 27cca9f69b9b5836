//! Findings about the managers as a group: quorum, reachability and recovery.

use swarm_manager::orchestrator::view::is_lost;
use swarm_store::{Member, State};

use super::code::Code;
use super::findings::Findings;
use super::{distance, nodes};
use crate::facts::Facts;

pub(super) fn check(state: &State, facts: &Facts, found: &mut Findings) {
    let voters: Vec<&Member> = facts.members.iter().filter(|member| member.voter).collect();
    let unreachable = voters.iter().filter(|member| !member.reachable);
    let reachable = voters.len() - unreachable.clone().count();
    let unreachable = unreachable.filter_map(|member| state.node(&member.node_id));
    let needed = voters.len() / 2 + 1;
    if !facts.outdated.is_empty() {
        let too_far = distance::excess(&facts.members).filter(|_| reachable >= needed);
        let advice = if reachable < needed {
            "start swarmd on the unreachable managers and unlock any that are locked. Until then containers keep running, but no changes are possible. If the managers are permanently lost, run `swarm recover` on a remaining manager, which `-H ssh://root@HOST` selects. If most have changed their addresses, run `swarm recover --advertise-addr NEW` on one, and the `swarm join` that it prints on every other node"
        } else if too_far.is_some() {
            distance::ADVICE
        } else {
            "try again in a few seconds, or ask another manager; if this persists, check that the managers are running and unlocked, and reach each other on TCP port 2377"
        };
        let finding = found.add_general(Code::QuorumLost, "managers", &facts.outdated, advice);
        if let Some(cause) = too_far {
            found[finding].detail(cause);
        }
        for node in unreachable {
            nodes::record_outage(state, node, finding, found);
        }
    } else {
        let margin = match reachable.saturating_sub(needed) {
            0 => "losing one more manager would break quorum".to_owned(),
            spare => format!("the swarm can lose {spare} more of its managers and keep its quorum"),
        };
        for node in unreachable {
            let known = found.outage(&node.id);
            if let Some(finding) =
                known.or_else(|| is_lost(node).then(|| nodes::down(state, node, found)))
            {
                found[finding].detail(format!("it is a manager: {margin}"));
                continue;
            }
            let text = format!("unreachable from the leader: {margin}");
            let advice = format!(
                "start swarmd with `ssh root@{host} systemctl start swarmd` (with autolock also `ssh -t root@{host} swarm unlock`), and check that the other managers reach the host on TCP port 2377",
                host = node.hostname()
            );
            let subject = format!("manager {}", node.hostname());
            let finding = found.add_general(Code::ManagerUnreachable, subject, text, advice);
            nodes::record_outage(state, node, finding, found);
        }
    }
    if state.is_gathering() {
        let (text, advice) = (swarm_manager::ca::GATHERING, "run `swarm recover`");
        found.add_general(Code::Recovering, "swarm", text, advice);
    }
}
