//! Findings about the paths between nodes.
//!
//! Each node reports each peer that it cannot reach, so one closed port yields many reports. They
//! form a graph, in which the node with the most faulty paths is taken as the cause of all of them.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager::reachability::is_masqueraded;
use swarm_proto::defaults::DATA_PATH_PORT;
use swarm_proto::network::tunnel_port;
use swarm_proto::v1::{Hop, HopKind, HopState};
use swarm_store::State;

use super::code::Code;
use super::findings::{Draft, Findings};
use super::objects;
use crate::display;
use crate::facts::Facts;
use crate::replica::is_running;

/// Maximum number of node names in a message.
const NODES_SHOWN: usize = 5;

/// One node's report about its path to a peer.
#[derive(Clone, Copy)]
struct PathReport<'a> {
    from: &'a str,
    hop: &'a Hop,
}

/// The reports that have one cause.
struct Fault<'a> {
    /// One node if all faulty paths lead to it. Otherwise nodes of which none reaches another.
    suspects: Vec<&'a str>,
    /// The nodes at the other ends of a single suspect's paths.
    peers: Vec<&'a str>,
    reports: Vec<PathReport<'a>>,
}

pub(super) fn check(state: &State, facts: &Facts, found: &mut Findings) {
    // A node that is down or unreachable, or cannot set up its own end, already has a finding.
    let is_explained = |id: &str| {
        let is_own_end = |hop: &Hop| {
            hop.peer_id.is_empty()
                && hop.state() == HopState::Broken
                && matches!(hop.kind(), HopKind::Path | HopKind::Encryption)
        };
        found.outage(id).is_some()
            || facts
                .host(id)
                .is_some_and(|host| host.network_faults.iter().any(is_own_end))
    };
    let ids = state.nodes().map(|node| node.id.as_str());
    let candidates: BTreeSet<&str> = ids.filter(|id| !is_explained(id)).collect();
    let (mut broken, mut narrow) = (Vec::new(), Vec::new());
    for from in candidates.iter().copied() {
        for hop in facts
            .host(from)
            .iter()
            .flat_map(|host| &host.network_faults)
        {
            match hop.state() {
                _ if hop.peer_id == from || !candidates.contains(hop.peer_id.as_str()) => {}
                _ if is_on_standby_path(state, hop) => {}
                HopState::Broken => broken.push(PathReport { from, hop }),
                HopState::Repaired => narrow.push(PathReport { from, hop }),
                HopState::Healthy => {}
            }
        }
    }
    for fault in group_by_cause(broken) {
        add(state, Code::PathBroken, &fault, found);
    }
    for fault in group_by_cause(narrow) {
        add(state, Code::MtuLowered, &fault, found);
    }
}

/// Whether a broken path carries no traffic, and only holds up a change of the encryption setting.
fn is_on_standby_path(state: &State, hop: &Hop) -> bool {
    let is_tunnel = hop.kind() == HopKind::Encryption;
    hop.state() == HopState::Broken
        && !hop.network_ids.is_empty()
        && hop.network_ids.iter().all(|id| {
            state.network(id).is_some_and(|network| {
                network.has_standby_path() && network.is_encrypted() != is_tunnel
            })
        })
}

/// Splits the reports into faults, starting with the node that has the most faulty paths.
fn group_by_cause(mut reports: Vec<PathReport<'_>>) -> Vec<Fault<'_>> {
    let mut graph: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for &PathReport { from, hop } in &reports {
        graph.entry(from).or_default().insert(&hop.peer_id);
        graph.entry(&hop.peer_id).or_default().insert(from);
    }
    let mut faults = Vec::new();
    while let Some((&worst, peers)) = graph.iter().max_by_key(|(_, peers)| peers.len())
        && !peers.is_empty()
    {
        let mut group = peers.clone();
        group.insert(worst);
        // If every path within the group is faulty, no node stands out. A pair is such a group.
        let is_symmetric = group.iter().all(|node| {
            graph
                .get(node)
                .is_some_and(|own| own.len() == peers.len() && own.is_subset(&group))
        });
        let (suspects, peers) = if is_symmetric {
            (group, Vec::new())
        } else {
            (BTreeSet::from([worst]), peers.iter().copied().collect())
        };
        graph.retain(|node, own| {
            own.retain(|peer| !suspects.contains(peer));
            !suspects.contains(node)
        });
        let (own, others): (Vec<_>, Vec<_>) = reports.into_iter().partition(|report| {
            suspects.contains(report.from) || suspects.contains(report.hop.peer_id.as_str())
        });
        reports = others;
        faults.push(Fault {
            suspects: suspects.into_iter().collect(),
            peers,
            reports: own,
        });
    }
    faults
}

fn add(state: &State, code: Code, fault: &Fault<'_>, found: &mut Findings) {
    let names = |ids: &[&str]| {
        let names = ids.iter().map(|id| state.hostname_of(id).to_owned());
        let mut names: Vec<String> = names.collect();
        names.sort();
        display::short_list(&names, NODES_SHOWN)
    };
    let suspects = names(&fault.suspects);
    let (subject, paths, firewalls) = if fault.peers.is_empty() {
        (
            format!("nodes {suspects}"),
            "between them".to_owned(),
            "between these nodes".to_owned(),
        )
    } else {
        (
            format!("node {suspects}"),
            format!("between it and {}", names(&fault.peers)),
            format!("on or in front of {suspects}"),
        )
    };
    let ports = ports(state, fault);
    let (text, advice) = match code {
        Code::MtuLowered => (
            format!("large packets are lost {paths}; the containers use a lower MTU there"),
            "no action needed if this MTU is intended; otherwise check each link on the path".to_owned(),
        ),
        _ => (
            format!("no overlay traffic passes {paths} on UDP port {ports}"),
            route_advice(state, fault).unwrap_or_else(|| format!(
                "let UDP port {ports} through every firewall {firewalls}, in both directions; if it is open, `swarm net check` has advice for each path"
            )),
        ),
    };
    let advice = match node_behind_nat(state, fault) {
        Some(host) if matches!(code, Code::PathBroken) => format!(
            "{host} is behind NAT, which only encrypted networks cross: run `swarm cluster update --encrypt-overlays`. If the nodes share a private network, {advice}"
        ),
        _ => advice,
    };
    let finding = found.add_general(code, subject, text, advice);
    describe(state, fault, &mut found[finding]);
}

/// Lists the UDP ports of the faulty paths: "4789", or "4789 and 4790".
fn ports(state: &State, fault: &Fault<'_>) -> String {
    let configured = state.cluster().map_or(0, |cluster| cluster.data_path_port);
    let plain = u16::try_from(configured).ok().filter(|port| *port > 0);
    let plain = plain.unwrap_or(DATA_PATH_PORT);
    let ports = fault.reports.iter().map(|report| match report.hop.kind() {
        HopKind::Encryption => tunnel_port(plain),
        _ => plain,
    });
    let ports: BTreeSet<u16> = ports.collect();
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    ports.join(" and ")
}

/// Returns the hostname of a node whose NAT lies on a faulty unencrypted path.
fn node_behind_nat(state: &State, fault: &Fault<'_>) -> Option<String> {
    fault.reports.iter().find_map(|report| {
        let (from, to) = (state.node(report.from)?, state.node(&report.hop.peer_id)?);
        // Nodes behind the same router reach each other without it.
        if report.hop.kind() == HopKind::Encryption || from.machine_addr() == to.machine_addr() {
            return None;
        }
        let node = [from, to].into_iter().find(|node| is_masqueraded(node))?;
        Some(node.hostname().to_owned())
    })
}

/// Returns the advice of a suspect that has found a wrong route, which no firewall rule would fix.
fn route_advice(state: &State, fault: &Fault<'_>) -> Option<String> {
    let report = fault
        .reports
        .iter()
        .find(|one| one.hop.kind() == HopKind::Route && fault.suspects.contains(&one.from))?;
    let host = state.hostname_of(report.from);
    Some(format!("on {host}: {}", report.hop.advice))
}

/// Adds the nodes' reports and the affected objects. A service is affected if it has a task at
/// either end of a faulty path.
fn describe(state: &State, fault: &Fault<'_>, draft: &mut Draft) {
    for node in fault.suspects.iter().filter_map(|id| state.node(id)) {
        draft.affects(objects::node(node));
    }
    let mut networks: BTreeSet<&String> = BTreeSet::new();
    let mut ends: BTreeSet<&str> = BTreeSet::new();
    for PathReport { from, hop } in &fault.reports {
        ends.extend([*from, hop.peer_id.as_str()]);
        draft.detail(format!("{}: {}", state.hostname_of(from), hop.text));
        networks.extend(&hop.network_ids);
    }
    for network in networks.into_iter().filter_map(|id| state.network(id)) {
        draft.affects(objects::network(network));
        for task in state
            .tasks_on_network(&network.id)
            .filter(|task| is_running(task) && ends.contains(task.node_id.as_str()))
        {
            if fault.suspects.contains(&task.node_id.as_str()) {
                draft.affects_task(state, task);
            } else if let Some(service) = state.service(&task.service_id) {
                draft.affects(objects::service(service));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the suspects of each fault, for paths such as "ab" from node a to node b.
    fn suspects(paths: &str) -> Vec<String> {
        let hop = |path: &str| Hop {
            peer_id: path[1..].to_owned(),
            ..Hop::default()
        };
        let hops: Vec<_> = paths
            .split(' ')
            .map(|path| (&path[..1], hop(path)))
            .collect();
        let reports = hops.iter().map(|(from, hop)| PathReport { from, hop });
        let faults = group_by_cause(reports.collect());
        faults.iter().map(|fault| fault.suspects.concat()).collect()
    }

    #[test]
    fn the_fewest_nodes_that_explain_all_reports_are_suspected() {
        assert_eq!(suspects("ab ba"), ["ab"]);
        assert_eq!(suspects("ad bd cd da db"), ["d"]);
        assert_eq!(suspects("ab ac bc"), ["abc"]);
        assert_eq!(suspects("ac bc ad bd cd"), ["d", "c"]);
        assert_eq!(suspects("ab cd"), ["cd", "ab"]);
    }
}
