//! Looks up what is behind the source of a mount: local data, shared storage or neither.

use swarm_proto::data::Backing;
use swarm_proto::v1::{Mount, MountType, Service, VolumeScope};
use swarm_store::State;

use crate::scheduler::volume_affinity::mounts::{fixed_name, is_local_for};
use crate::scheduler::volume_affinity::next_task;

/// Returns what the cluster knows about the source of one of the service's mounts.
pub(super) fn backing(state: &State, service: &Service, mount: &Mount) -> Backing {
    if mount.r#type() == MountType::Bind {
        let tasks = state.tasks_of_service(&service.id).map(|it| &**it);
        return Backing::reported(service.mount_facts(tasks), mount);
    }
    // An existing volume keeps its settings, whatever the mount says.
    let task = next_task(service, 1);
    let name = fixed_name(&task, mount).unwrap_or_default();
    let known = || state.volumes_named(&name);
    match known().next().map(|it| it.scope()) {
        None => Backing::Unknown,
        Some(_) if known().any(|it| is_local_for(&task, it)) => Backing::Local,
        Some(VolumeScope::Ephemeral) => Backing::Other,
        Some(_) => Backing::Shared,
    }
}
