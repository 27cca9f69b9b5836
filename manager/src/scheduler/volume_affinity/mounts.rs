//! Classifies a task's mounts of named volumes.

use std::collections::BTreeSet;

use swarm_proto::directories::record_name;
use swarm_proto::template::{Field, Input, Placeholders, SPEC_MAX, Template};
use swarm_proto::v1::{
    Cause, ClusterVolume, Mount, MountConsistency, Task, TaskState, VolumeDetails, VolumeScope,
};
use swarm_proto::volume_record::{SCOPE_LABEL, is_built_in};
use swarm_store::State;

/// Whether the mount's volume may be local. The volume's record has the last word.
pub(crate) fn may_be_local(mount: &Mount) -> bool {
    matches!(mount.volume_scope(), None | Some(VolumeScope::Local))
}

/// Whether the volume ties the task to its node. A user can declare an existing bind mount or plugin
/// volume as shared by labelling the mount; a plain directory is local whatever the mount says.
pub(crate) fn is_local_for(task: &Task, volume: &ClusterVolume) -> bool {
    let is_declared_shared = |mount: &Mount| {
        mount
            .volume_labels
            .get(SCOPE_LABEL)
            .is_some_and(|scope| scope == "shared")
            && fixed_name(task, mount).is_some_and(|name| name == volume.name())
    };
    volume.scope() == VolumeScope::Local
        && (volume.details.iter().all(is_plain) || !task.named_volumes().any(is_declared_shared))
}

/// Returns the name of the mount's volume, or `None` if the name depends on the node.
pub(crate) fn fixed_name(task: &Task, mount: &Mount) -> Option<String> {
    let name = Template::<Field>::parse(&mount.source).ok()?;
    if name.depends_on(Input::Node) || (task.slot == 0 && name.depends_on(Input::Slot)) {
        return None;
    }
    let values = Placeholders::of(task, &task.node_id, None);
    name.expand(SPEC_MAX, |field| values.value(field))
        .map(record_name)
}

/// Returns the names of the task's volumes that may be local and are the same on every node.
pub(crate) fn local_names(task: &Task) -> Vec<String> {
    let mounts = task.named_volumes().filter(|mount| may_be_local(mount));
    mounts.filter_map(|mount| fixed_name(task, mount)).collect()
}

/// Returns the [`local_names`], and the paths of the directories that several tasks may write to.
pub(crate) fn held_names(task: &Task) -> Vec<String> {
    let shared = task
        .directories()
        .filter(|it| it.consistency() == MountConsistency::Overlap);
    let paths = shared.filter_map(|mount| fixed_name(task, mount));
    paths.chain(local_names(task)).collect()
}

/// Returns the names of the shared `volumes` that the task mounts without defining them. On a node
/// that lacks such a volume, the task would get an empty directory.
pub(super) fn undefined_shared(task: &Task, volumes: &[&ClusterVolume]) -> Vec<String> {
    let needs_node = |mount: &Mount| {
        let name = fixed_name(task, mount)?;
        let mut named = volumes.iter().filter(|volume| volume.name() == name);
        named.any(|one| is_undefined(mount, one)).then_some(name)
    };
    task.named_volumes().filter_map(needs_node).collect()
}

/// Like [`undefined_shared`], for the volumes of all nodes.
pub(crate) fn known_undefined_shared(state: &State, task: &Task) -> Vec<String> {
    let needs_node = |mount: &Mount| {
        let name = fixed_name(task, mount)?;
        let is_known = state
            .volumes_named(&name)
            .any(|volume| is_undefined(mount, volume));
        is_known.then_some(name)
    };
    task.named_volumes().filter_map(needs_node).collect()
}

/// Whether the volume is shared, and the mount lacks the settings to create it on another node.
pub(crate) fn is_undefined(mount: &Mount, volume: &ClusterVolume) -> bool {
    // The label alone defines a plain directory that the user declares as shared.
    let is_declared = || mount.volume_scope().is_some() && volume.details.iter().all(is_plain);
    volume.scope() == VolumeScope::Shared
        && is_built_in(&mount.volume_driver)
        && mount.volume_options.is_empty()
        && !is_declared()
}

/// Whether the volume is a directory in the node's data directory: it has no plugin and no options.
pub(crate) fn is_plain(details: &VolumeDetails) -> bool {
    is_built_in(&details.driver) && details.options.is_empty()
}

/// Whether the task was rejected because of a volume plugin that its node lacks.
pub(crate) fn lacks_plugin(task: &Task) -> bool {
    task.state() == TaskState::Rejected && task.diagnosis().cause() == Cause::VolumePluginMissing
}

/// Returns the shared volumes of this name whose settings let another node create its own.
pub(crate) fn definitions<'a>(
    state: &'a State,
    name: &str,
) -> impl Iterator<Item = &'a ClusterVolume> {
    let named = state.volumes_named(name).map(|volume| &**volume);
    named.filter(|it| it.scope() == VolumeScope::Shared && !it.details.iter().all(is_plain))
}

/// Returns the IDs of the nodes that have a shared volume of each name, or can create it; `None` if
/// there is no name.
pub(crate) fn shared_holders(state: &State, names: &[String]) -> Option<BTreeSet<String>> {
    let holders = names.iter().map(|name| {
        let mut nodes = BTreeSet::new();
        if definitions(state, name).next().is_some() {
            nodes.extend(state.nodes().map(|it| it.id.clone()));
        }
        for volume in state.volumes_named(name).filter(|it| !it.missing) {
            if volume.scope() == VolumeScope::Shared {
                nodes.insert(volume.node_id.clone());
            } else {
                nodes.remove(&volume.node_id);
            }
        }
        nodes
    });
    holders.reduce(|all, next| &all & &next)
}
