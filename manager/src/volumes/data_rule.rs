//! Describes the data that ties a service to its node, and the data that it does not keep.

use swarm_proto::image_volumes;
use swarm_proto::v1::{ImageVolumeKind, Mount, Service, ServiceSpec, Task};
use swarm_store::State;

use super::{bindings, kept, uses};
use crate::orchestrator::view::is_live;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};

/// How a user declares that a directory is no local data.
const SHARED: &str = "if all nodes have the same data there, add the mount option `consistency=shared` (in Compose, `consistency: shared` in the long syntax); a service without other data then keeps no VOLUME of its image";

/// Data that a service may lose, and how to prevent that.
#[derive(Debug)]
pub struct Risk {
    /// Describes the data.
    pub text: String,
    /// Says what to do.
    pub remedy: String,
}

fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task.iter().flat_map(|it| it.mounts())
}

fn tasks<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    state.tasks_of_service(&service.id).map(|it| &**it)
}

/// Whether the task's slot has local data.
fn has_data(state: &State, task: &Task) -> bool {
    let mut directories = task.directories();
    kept::of_slot(state, task).next().is_some()
        || directories.any(|it| it.is_data_directory(task.mount_facts()))
}

/// Whether a task has written to a `VOLUME` that only its replacement would keep, because it started
/// under an earlier release. Until then, moves and backups would leave that data out.
pub(crate) fn has_unkept_data(state: &State, service: &Service) -> bool {
    tasks(state, service).any(|task| {
        let mut written = task.written_volumes();
        is_live(task)
            && written.any(|it| it.kind() == ImageVolumeKind::Ephemeral)
            && has_data(state, task)
    })
}

/// Says what a deployment changes about the data that a service keeps. `state` has the `old` service.
pub(crate) fn announce(state: &State, old: Option<&Service>, new: &Service) -> Option<String> {
    if new.is_job() {
        return None;
    }
    let facts = new.mount_facts(tasks(state, new));
    let was_held = |mount: &Mount| {
        old.is_some_and(|old| {
            let mut earlier = old.spec.iter().flat_map(mounts);
            let facts = old.mount_facts(tasks(state, old));
            earlier.any(|it| it.has_source(&mount.source) && it.is_data_directory(facts))
        })
    };
    let all = || new.spec.iter().flat_map(mounts);
    let held = all().filter(|it| it.is_data_directory(facts) && !was_held(it));
    let paths = Vec::from_iter(held.map(|it| it.source.as_str())).join(", ");
    if paths.is_empty() || uses::slot_count(new).is_none() {
        return None;
    }
    let doubt = match facts {
        Some(_) => "",
        None => ", if that is a local directory",
    };
    Some(format!(
        "it now stays on its node, because it has data in the bind mount {paths:.500}{doubt}: to let it fail over {SHARED}"
    ))
}

/// Describes what the service's tasks have written to a `VOLUME` that it does not keep.
#[must_use]
pub fn unkept_volumes(state: &State, service: &Service) -> Option<Risk> {
    let mut live = tasks(state, service).filter(|it| is_live(it));
    let (task, text) =
        live.find_map(|it| Some((it, image_volumes::loss(it.written_volumes())?)))?;
    let remedy = if has_unkept_data(state, service) {
        format!("to keep it, {}", deploy_again(service))
    } else {
        mount_remedy(state, task)
    };
    Some(Risk { text, remedy })
}

/// Says how to keep what the task has written to a `VOLUME`. Files that its slot has kept there earlier
/// would take precedence.
fn mount_remedy(state: &State, task: &Task) -> String {
    let mut volumes = state.volumes_of_service(task.service_name());
    let earlier = volumes.find(|volume| {
        let binding = volume.binding(&bindings::of(task).claimed());
        let is_kept_at = |path: &str| {
            binding.is_some_and(|it| it.kept_at == path || volume.kept_for() == Some(path))
        };
        task.written_volumes()
            .any(|it| it.kind() != ImageVolumeKind::Kept && is_kept_at(&it.path))
    });
    match earlier {
        Some(it) => format!(
            "{}; the slot's earlier files are in volume {name}, and a named volume starts from those unless you first run `swarm volume forget {name} --node {}`",
            image_volumes::REMEDY,
            it.hostname,
            name = it.name()
        ),
        None => image_volumes::REMEDY.to_owned(),
    }
}

/// Describes the written `VOLUME`s whose files stay behind, because the slot's data is on another node.
fn stranded_files(state: &State, service: &Service, task: &Task) -> Option<Risk> {
    let text = image_volumes::loss(task.written_volumes())?;
    let Affinity::Node(holder) = affinity(state, &next_task(service, task.slot)) else {
        return None;
    };
    let (here, there) = (state.hostname_of(&task.node_id), holder.node.hostname());
    (holder.node.id != task.node_id).then(|| Risk {
        text,
        remedy: format!(
            "the next task runs on {there}, where the slot's other data is, so these files stay in an anonymous volume on {here}; copy them while the task is in the service's history"
        ),
    })
}

/// Describes the written `VOLUME`s that the service's next task will neither keep nor take over.
pub(crate) fn discarded_volumes(state: &State, service: &Service) -> Option<Risk> {
    let next = next_task(service, 1);
    let is_lost = |path: &str, kind| {
        let cover = image_volumes::cover(path.as_ref(), next.spec.as_ref()?.mounts());
        let is_kept = kind == ImageVolumeKind::Ephemeral && next.may_keep_volumes();
        Some(cover.is_none() && !is_kept)
    };
    let mut live = tasks(state, service).filter(|it| is_live(it));
    live.find_map(|task| {
        let written = task.written_volumes();
        let lost = written.filter(|it| is_lost(&it.path, it.kind()) == Some(true));
        let risk = image_volumes::loss(lost).map(|text| Risk {
            text,
            remedy: mount_remedy(state, task),
        });
        risk.or_else(|| stranded_files(state, service, task))
    })
}

/// Says how to replace the tasks that have [unkept data](has_unkept_data).
pub(crate) fn deploy_again(service: &Service) -> String {
    let name = service.name();
    format!("deploy it again, or run `swarm service update {name}`")
}

#[cfg(test)]
mod tests;
