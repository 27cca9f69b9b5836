//! Ties a user's confirmation to the plan that it showed.
//!
//! A *fingerprint* is a digest of the facts on which a plan depends. The client gets it with the plan,
//! and sends it back with the request. The server computes it again from the state that it changes.
//! The facts omit what changes by itself, such as a task's status. They also omit specs, whose secret
//! values could be guessed from a digest.

use prost::Message as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use crate::v1::{ClusterVolume, Node, Service, ServiceSpec};

/// Number of bytes of the digest that a fingerprint keeps.
const FINGERPRINT_BYTES: usize = 16;

/// Returns the fingerprint of these facts.
#[must_use]
pub fn fingerprint(facts: &Value) -> String {
    hex::encode(&Sha256::digest(facts.to_string())[..FINGERPRINT_BYTES])
}

/// Returns a fingerprint that changes with a service's spec, except when the autoscaler scales it.
#[must_use]
pub fn of_service(service: &Service) -> String {
    let spec = service.spec.as_ref();
    // The mode is the only part of a spec that changes without a new revision.
    let mode = match spec.and_then(ServiceSpec::autoscale) {
        Some(autoscale) => autoscale.encode_to_vec(),
        None => spec
            .and_then(|it| it.mode)
            .unwrap_or_default()
            .encode_to_vec(),
    };
    fingerprint(&json!([service.id, service.revision, mode]))
}

/// Returns a fingerprint that changes with a volume's place, its slots, and whether it is available.
/// `node` is the volume's node, unless that has been removed.
#[must_use]
pub fn of_volume(volume: &ClusterVolume, node: Option<&Node>) -> String {
    let slots = volume.bindings.iter();
    let slots: Value = slots.map(|it| json!([it.service_name, it.slot])).collect();
    fingerprint(&json!([
        volume.id,
        volume.node_id,
        volume.generation,
        volume.missing,
        node.map(Node::is_ready),
        slots,
    ]))
}

/// Returns the message for a confirmation whose `subject`, such as "stack shop", has changed.
#[must_use]
pub fn outdated_message(subject: &str) -> String {
    format!(
        "{subject} has changed since the plan was shown, so this request did nothing: check the current state, and start again if it is still needed"
    )
}

/// Returns [`outdated_message`] as an error that clients do not retry.
#[must_use]
pub fn outdated(subject: &str) -> Status {
    Status::failed_precondition(outdated_message(subject))
}

/// Checks a request's fingerprint against the `current` one. An empty `confirmed` accepts any.
///
/// # Errors
/// Fails with [`outdated`] if they differ.
pub fn check(confirmed: &str, current: &str, subject: &str) -> Result<(), Status> {
    if confirmed.is_empty() || confirmed == current {
        Ok(())
    } else {
        Err(outdated(subject))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{Autoscale, UpdateStatus};

    fn service(replicas: u64, max: Option<u64>) -> Service {
        let autoscale = max.map(|max| Autoscale {
            max,
            ..Autoscale::default()
        });
        let mut spec = ServiceSpec::default();
        spec.replicate(replicas, autoscale);
        Service {
            spec: Some(spec),
            ..Service::default()
        }
    }

    #[test]
    fn only_a_change_of_its_spec_by_a_user_outdates_a_service() {
        let shown = of_service(&service(2, None));
        let progressed = Service {
            update_status: Some(UpdateStatus::default()),
            ..service(2, None)
        };
        assert_eq!(of_service(&progressed), shown);
        let updated = Service {
            revision: 2,
            ..service(2, None)
        };
        for changed in [updated, service(3, None), service(2, Some(4))] {
            assert_ne!(of_service(&changed), shown, "{changed:?}");
        }
        let autoscaled = of_service(&service(2, Some(4)));
        assert_eq!(of_service(&service(3, Some(4))), autoscaled);
        assert_ne!(of_service(&service(2, Some(5))), autoscaled);
    }
}
