//! Findings about cleartext on untrusted paths, and about a change of the encryption setting.

use std::collections::BTreeSet;

use swarm_manager::encryption::{is_exposed, waits};
use swarm_proto::v1::{Cluster, Network, Severity};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::display;
use crate::replica::is_running;

const SUBJECT: &str = "overlay networks";
/// Maximum number of names in a message.
const NAMES_SHOWN: usize = 5;

pub(super) fn check(state: &State, found: &mut Findings) {
    let Some(cluster) = state.cluster() else {
        return;
    };
    if cluster.is_switching_encryption() || waits(state).iter().any(|wait| wait.blocked) {
        switching(state, cluster, found);
    }
    cleartext(state, cluster, found);
}

fn switching(state: &State, cluster: &Cluster, found: &mut Findings) {
    let text = if cluster.is_switching_encryption() {
        format!("encryption is {}", cluster.encryption_word())
    } else {
        "encryption is on, but not on every node".to_owned()
    };
    let advice = format!(
        "the change completes once all nodes are ready; to cancel it: `swarm cluster update --encrypt-overlays={}`",
        cluster.encrypt_overlays() != Some(true)
    );
    let finding = found.add_general(Code::EncryptionSwitching, SUBJECT, text, advice);
    for wait in waits(state) {
        if wait.blocked {
            found[finding].raise(Severity::Warning);
        }
        found[finding].detail(wait.text);
    }
}

/// Returns the IDs of the nodes that exchange a network's traffic.
fn members(state: &State, network: &Network) -> BTreeSet<String> {
    if network.is(|spec| spec.ingress) && state.publishes() {
        return state.nodes().map(|node| node.id.clone()).collect();
    }
    let tasks = state
        .tasks_on_network(&network.id)
        .filter(|task| is_running(task));
    tasks.map(|task| task.node_id.clone()).collect()
}

fn cleartext(state: &State, cluster: &Cluster, found: &mut Findings) {
    let exposed = state.nodes().filter(|node| is_exposed(node));
    let exposed: BTreeSet<String> = exposed.map(|node| node.id.clone()).collect();
    if exposed.is_empty() {
        return;
    }
    let (mut networks, mut hosts) = (Vec::new(), BTreeSet::new());
    for network in state
        .networks()
        .filter(|it| it.follows_cluster_encryption() && !it.is_encrypted())
    {
        let members = members(state, network);
        if members.len() > 1 && !members.is_disjoint(&exposed) {
            networks.push(network);
            hosts.extend(
                members
                    .intersection(&exposed)
                    .map(|id| state.hostname_of(id).to_owned()),
            );
        }
    }
    if networks.is_empty() {
        return;
    }
    let mut names: Vec<String> = networks.iter().map(|it| it.name().to_owned()).collect();
    names.sort();
    let hosts: Vec<String> = hosts.into_iter().collect();
    let text = format!(
        "the traffic of {} is not encrypted, and crosses public addresses or NAT at {}",
        display::short_list(&names, NAMES_SHOWN),
        display::short_list(&hosts, NAMES_SHOWN)
    );
    let advice = "encrypt all overlays (no downtime): `swarm cluster update --encrypt-overlays`";
    let finding = found.add_general(Code::CleartextOverlay, SUBJECT, text, advice);
    if cluster.encrypt_overlays() == Some(false) {
        found[finding].set_severity(Severity::Note);
    }
    for network in networks {
        found[finding].affects(objects::network(network));
    }
}
