//! Sets the fields of a service's spec that feature level [`PULL_POLICY`] introduced. Pure.
//!
//! `image_restricted` records that a user with limits chose the image. It is stored in the spec, so
//! a rollback or an undo restores it with the image; the value that a client sends is ignored.

use swarm_proto::level::PULL_POLICY;
use swarm_proto::v1::{ContainerSpec, Service, ServiceSpec};
use swarm_store::State;

fn container(spec: &ServiceSpec) -> Option<&ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

/// Sets `image_restricted` in `spec`, which a client has sent to create a service or to update
/// `old`. While a manager is older, removes the fields that it could not store.
pub(super) fn assign(
    state: &State,
    is_limited: bool,
    old: Option<&Service>,
    spec: &mut ServiceSpec,
) {
    let Some(new) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else {
        return;
    };
    let old = old.and_then(|old| container(old.spec.as_ref()?));
    let unchanged = old.filter(|old| old.image == new.image);
    new.image_restricted = unchanged.map_or(is_limited, |old| old.image_restricted);
    if state.feature_level() < PULL_POLICY {
        new.image_restricted = false;
        new.pull_policy = 0;
        (new.mounts.iter_mut()).for_each(|mount| mount.tmpfs_options.clear());
    }
}

/// Returns a warning for each field of `spec` that an older manager or node makes ineffective.
pub(super) fn warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let Some(container) = container(spec) else {
        return Vec::new();
    };
    let has_policy = container.pull_policy != 0;
    let has_options = (container.mounts.iter()).any(|mount| !mount.tmpfs_options.is_empty());
    let mut warnings = Vec::new();
    for (what, is_set) in [
        ("the pull policy is", has_policy),
        ("the tmpfs options are", has_options),
    ] {
        if is_set && let Err(reason) = state.allows(PULL_POLICY) {
            warnings.push(format!("{what} ignored: {reason}"));
        }
    }
    if has_policy
        && warnings.is_empty()
        && let Some(node) = state.node_older_than(PULL_POLICY)
    {
        let name = &node.hostname;
        warnings.push(format!(
            "node {name} ignores the pull policy until its swarmd is upgraded"
        ));
    }
    warnings
}
