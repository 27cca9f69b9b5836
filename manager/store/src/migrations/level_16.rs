//! From level 16 on, all services follow one rule for data, and no object records a level.

use std::sync::Arc;

use imbl::OrdMap;
use swarm_proto::v1::{MountType, Service, Task, TaskState, UnplacedDirectory};

use crate::state::State;

pub(super) const LEVEL: u32 = 16;

/// Changes no version and sends no event, because no spec changes and no task is replaced.
pub(super) fn migrate(state: &mut State) {
    let objects = &mut state.objects;
    rewrite(
        &mut objects.clusters,
        |cluster| cluster.encrypt_when_exposed,
        |cluster| cluster.encrypt_when_exposed = false,
    );
    let services = objects.services.values();
    let unplaced: Vec<_> = services.flat_map(|it| unplaced_directories(it)).collect();
    rewrite(
        &mut objects.clusters,
        |_| !unplaced.is_empty(),
        |cluster| cluster.unplaced_directories.clone_from(&unplaced),
    );
    rewrite(
        &mut objects.services,
        |it| it.protects_mounts || it.binds_directories || it.keeps_data,
        clear_flags,
    );
    rewrite(
        &mut objects.tasks,
        |task| task.state() < TaskState::Assigned && !task.service_id.is_empty(),
        |task| {
            task.binds_directories = true;
            task.keeps_data = true;
        },
    );
    // Such a task has bound only the directories over a `VOLUME`. The leader binds the others.
    rewrite(
        &mut objects.tasks,
        |task| task.binds_directories && !task.keeps_data,
        |task| task.binds_directories = false,
    );
    rewrite(
        &mut objects.tasks,
        |task| task.networks.iter().any(|it| it.level != 0),
        |task: &mut Task| task.networks.iter_mut().for_each(|it| it.level = 0),
    );
    rewrite(
        &mut objects.nodes,
        |node| node.ingress.iter().any(|it| it.level != 0),
        |node| node.ingress.iter_mut().for_each(|it| it.level = 0),
    );
}

/// Returns the writable bind mounts of a service that has no replicas, or fewer than it has had, and has
/// not bound all its directories meanwhile.
pub(super) fn unplaced_directories(service: &Service) -> Vec<UnplacedDirectory> {
    let spec = service.spec.as_ref();
    let history = service.history.iter().filter_map(|it| it.spec.as_deref());
    let earlier = history.chain(&service.previous_spec);
    let replicas = earlier
        .filter_map(|it| it.replicated()?.replicas)
        .fold(1, u64::max);
    let present = spec.and_then(|it| it.replicated()?.replicas);
    if (service.binds_directories && service.keeps_data) || present.is_none_or(|it| it >= replicas)
    {
        return Vec::new();
    }
    let mounts = spec
        .iter()
        .flat_map(|it| &it.task)
        .flat_map(|it| it.mounts());
    let binds = mounts.filter(|it| it.r#type() == MountType::Bind && !it.read_only);
    let unplaced = binds.map(|mount| UnplacedDirectory {
        service_name: service.name().to_owned(),
        path: mount.source.clone(),
        replicas,
    });
    unplaced.collect()
}

pub(super) fn clear_flags(service: &mut Service) {
    service.protects_mounts = false;
    service.binds_directories = false;
    service.keeps_data = false;
}

fn rewrite<K: Ord + Clone, T: Clone>(
    table: &mut OrdMap<K, Arc<T>>,
    is_old: impl Fn(&T) -> bool,
    convert: impl Fn(&mut T),
) {
    for (id, object) in table.clone() {
        if is_old(&object) {
            let mut new = T::clone(&object);
            convert(&mut new);
            table.insert(id, Arc::new(new));
        }
    }
}
