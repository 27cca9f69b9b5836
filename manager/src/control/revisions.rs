//! Numbers the revisions of a service's spec.

use swarm_proto::v1::{Service, ServiceSpec};

/// Whether the specs differ only in the number of replicas.
pub(super) fn is_scaled(old: &Service, new: &ServiceSpec) -> bool {
    old.spec.as_ref().is_some_and(|old| {
        let scaled = ServiceSpec {
            mode: new.mode,
            ..old.clone()
        };
        scaled == *new && old.mode != new.mode
    })
}

/// Returns the service's revision number after an update to `spec`. Scaling does not change the
/// number.
pub(super) fn next(old: &Service, spec: &ServiceSpec) -> u64 {
    let same = is_scaled(old, spec) || old.spec.as_ref() == Some(spec);
    if same {
        old.revision
    } else {
        // A spec written before revisions were numbered has revision 0, which counts as 1.
        old.revision.max(1) + 1
    }
}
