//! Sets the fields of a service's spec that say where its nodes may get the image. Pure.
//!
//! `image_restricted` records that a user with limits chose the image, and `image_in_cluster` that
//! it was pushed to the cluster. They are stored in the spec, so a rollback or an undo restores them
//! with the image; the values that a client sends are ignored.

use swarm_proto::image::ImageRef;
use swarm_proto::level::PULL_POLICY;
use swarm_proto::v1::{Rights, Service, ServiceSpec, TaskSpec};
use swarm_store::State;

use crate::images;

/// Pins the task's image if it is one of the cluster's, and returns whether it is.
fn pin(state: &State, rights: &Rights, task: &mut TaskSpec) -> bool {
    let Some(container) = &mut task.container else {
        return false;
    };
    let Ok(named) = ImageRef::parse(&container.image) else {
        return false;
    };
    let Some(image) = images::resolve(state, rights, &named) else {
        return false;
    };
    if named.digest().is_none() {
        container.image = named.pinned(&image.digest).to_string();
        task.placement.get_or_insert_default().platforms = Vec::from_iter(image.platform.clone());
    }
    true
}

/// Sets the managers' fields in `spec`, which a client has sent to create a service or to update
/// `old`. While a manager is older, removes the fields that it could not store.
pub(super) fn assign(
    state: &State,
    rights: &Rights,
    old: Option<&Service>,
    spec: &mut ServiceSpec,
) {
    let old = old.and_then(|old| old.container());
    let unchanged = old.filter(|old| spec.container().is_some_and(|new| old.image == new.image));
    let Some(task) = &mut spec.task else { return };
    let in_cluster = unchanged.map_or_else(|| pin(state, rights, task), |old| old.image_in_cluster);
    let Some(new) = &mut task.container else {
        return;
    };
    let unchanged = old.filter(|old| old.image == new.image);
    new.image_restricted = unchanged.map_or(rights.are_limited(), |old| old.image_restricted);
    new.image_in_cluster = in_cluster;
    if state.feature_level() < PULL_POLICY {
        new.image_restricted = false;
        new.pull_policy = 0;
        (new.mounts.iter_mut()).for_each(|mount| mount.tmpfs_options.clear());
    }
}

/// Returns a warning for each field of `spec` that an older manager or node makes ineffective.
pub(super) fn warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let Some(container) = spec.container() else {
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
