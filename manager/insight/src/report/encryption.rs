//! Findings about a change of the encryption setting.

use swarm_manager::encryption::{waits, waits_for_default};
use swarm_proto::v1::{Cluster, EncryptionWait, Severity};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;

const SUBJECT: &str = "overlay networks";

pub(super) fn check(state: &State, found: &mut Findings) {
    let Some(cluster) = state.cluster() else {
        return;
    };
    let before = waits_for_default(state);
    if !before.is_empty() {
        let advice = if before.iter().any(|wait| wait.blocked) {
            "the switch starts once all nodes are ready"
        } else {
            "the switch starts once all nodes are ready; to start it at once: `swarm cluster update --encrypt-overlays`"
        };
        let text = "overlay traffic is not encrypted yet";
        return add(text.to_owned(), advice.to_owned(), before, found);
    }
    let waits = waits(state);
    if cluster.is_switching_encryption() || waits.iter().any(|wait| wait.blocked) {
        switching(cluster, waits, found);
    }
}

fn switching(cluster: &Cluster, waits: Vec<EncryptionWait>, found: &mut Findings) {
    let text = if cluster.is_switching_encryption() {
        format!("encryption is {}", cluster.encryption_word())
    } else {
        "encryption is on, but not on every node".to_owned()
    };
    let advice = format!(
        "the change completes once all nodes are ready; to cancel it: `swarm cluster update --encrypt-overlays={}`",
        cluster.encrypt_overlays() != Some(true)
    );
    add(text, advice, waits, found);
}

fn add(text: String, advice: String, waits: Vec<EncryptionWait>, found: &mut Findings) {
    let finding = found.add_general(Code::EncryptionSwitching, SUBJECT, text, advice);
    for wait in waits {
        if wait.blocked {
            found[finding].raise(Severity::Warning);
        }
        found[finding].detail(wait.text);
    }
}
