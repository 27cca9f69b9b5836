//! Brings services under the rule for data when they are deployed, and describes the data that a
//! service does not keep.

use swarm_proto::data::{Backing, DirectoryRule};
use swarm_proto::v1::{ImageVolumeKind, Mount, MountType, Service, ServiceSpec, Task};
use swarm_proto::volumes::UNMOUNTED_VOLUME;
use swarm_proto::{image_volumes, level};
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

/// Returns `Service::binds_directories` for a service that gets `spec`. One that had a bind mount in
/// 0.4.0 may rely on failing over.
pub(crate) fn binds_directories(state: &State, old: Option<&Service>, spec: &ServiceSpec) -> bool {
    let has_any = |spec: &ServiceSpec| mounts(spec).any(Mount::may_be_local_directory);
    old.is_some_and(|old| old.binds_directories)
        || (has_any(spec)
            && old.is_none_or(|old| !old.specs().any(has_any))
            && state.feature_level() >= level::DATA)
}

/// Returns `Service::keeps_data` for a service that is deployed with `spec`.
pub(crate) fn keeps_data(state: &State, old: Option<&Service>, spec: &ServiceSpec) -> bool {
    let may_matter = |mount: &Mount| match mount.r#type() {
        MountType::Bind => mount.may_be_local_directory() && binds_directories(state, old, spec),
        _ => mount.may_name_data(),
    };
    old.is_some_and(|old| old.keeps_data)
        || (mounts(spec).any(may_matter) && state.feature_level() >= level::KEPT_DATA)
}

/// Whether the task's slot has local data.
fn has_data(state: &State, task: &Task) -> bool {
    let mut directories = task.directories();
    kept::of_slot(state, task).next().is_some()
        || directories.any(|it| DirectoryRule::All.holds(it, task.mount_facts()))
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

/// Describes a `VOLUME` beside a slot's data that its node is too old to keep.
fn on_older_node(state: &State, service: &Service) -> Option<Risk> {
    let node = tasks(state, service).find_map(|task| {
        let node = state.node(&task.node_id)?;
        let is_concerned = node.feature_level() < level::KEPT_DATA
            && is_live(task)
            && task.reason()?.code == UNMOUNTED_VOLUME
            && has_data(state, task);
        is_concerned.then_some(node)
    })?;
    let host = node.hostname();
    Some(Risk {
        text: format!(
            "its image has a VOLUME without a mount, and on {host} the data there does not outlive the task"
        ),
        remedy: format!("to keep it, upgrade {host}, and then deploy the service again"),
    })
}

/// Says what a deployment changes about the data that a service keeps. `state` has the `old` service.
pub(crate) fn announce(state: &State, old: Option<&Service>, new: &Service) -> Option<String> {
    if !new.keeps_data || new.is_job() {
        return None;
    }
    let facts = new.mount_facts(tasks(state, new));
    let was_held = |mount: &Mount| {
        old.is_some_and(|old| {
            let mut earlier = old.spec.iter().flat_map(mounts);
            let facts = old.mount_facts(tasks(state, old));
            earlier.any(|it| it.has_source(&mount.source) && old.directory_rule().holds(it, facts))
        })
    };
    let all = || new.spec.iter().flat_map(mounts);
    let held = all().filter(|it| new.directory_rule().holds(it, facts) && !was_held(it));
    let paths = Vec::from_iter(held.map(|it| it.source.as_str())).join(", ");
    if !paths.is_empty() && uses::slot_count(new).is_some() {
        let doubt = match facts {
            Some(_) => "",
            None => ", if that is a local directory",
        };
        return Some(format!(
            "it now stays on its node, because it has data in the bind mount {paths:.500}{doubt}: to let it fail over {SHARED}"
        ));
    }
    let had_data = |old: &Service| {
        let mut earlier = old.spec.iter().flat_map(mounts);
        !old.keeps_data && earlier.any(|it| it.is_data(Backing::Unknown))
    };
    let is_kept = on_older_node(state, new).is_none();
    (is_kept && old.is_some_and(had_data)).then(|| {
        "it now keeps all its data, including that in a VOLUME of its image without a mount"
            .to_owned()
    })
}

/// Describes the directories that a replica of an earlier release would leave behind if it moved to
/// another node, unless it cannot move.
#[must_use]
pub fn left_behind(state: &State, service: &Service) -> Option<Risk> {
    let rule = service.directory_rule();
    if rule == DirectoryRule::All || uses::slot_count(service)? == 0 {
        return None;
    }
    let mounts = service.local_directories(tasks(state, service));
    if mounts.is_empty() {
        return None;
    }
    let task = next_task(service, 1);
    let may_run_on = uses::may_run_on(&task);
    let stays = state.nodes().filter(|it| may_run_on(it)).count() < 2
        || matches!(affinity(state, &task), Affinity::Node(holder) if !holder.volumes.is_empty());
    let paths = Vec::from_iter(mounts.iter().map(|it| it.source.as_str())).join(", ");
    let keep = match rule {
        DirectoryRule::None => {
            "to keep it on its node, add a constraint such as `node.hostname==NODE`".to_owned()
        }
        _ => format!("to keep it on its node, {}", deploy_again(state, service)),
    };
    (!stays).then(|| Risk {
        text: format!(
            "a task that moves to another node leaves behind the data of the bind mount {paths:.500}"
        ),
        remedy: format!("{keep}; {SHARED}"),
    })
}

/// Describes what the service's tasks have written to a `VOLUME` that it does not keep.
#[must_use]
pub fn unkept_volumes(state: &State, service: &Service) -> Option<Risk> {
    let mut live = tasks(state, service).filter(|it| is_live(it));
    let lost = live.find_map(|it| Some((it, image_volumes::loss(it.written_volumes())?)));
    let Some((task, text)) = lost else {
        return on_older_node(state, service);
    };
    let remedy = if has_unkept_data(state, service) {
        format!("to keep it, {}", deploy_again(state, service))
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
    let risk = live.find_map(|task| {
        let written = task.written_volumes();
        let lost = written.filter(|it| is_lost(&it.path, it.kind()) == Some(true));
        let risk = image_volumes::loss(lost).map(|text| Risk {
            text,
            remedy: mount_remedy(state, task),
        });
        risk.or_else(|| stranded_files(state, service, task))
    });
    risk.or_else(|| on_older_node(state, service))
}

/// Says how a service of an earlier release comes under the rule.
pub(crate) fn deploy_again(state: &State, service: &Service) -> String {
    let name = service.name();
    if state.feature_level() >= level::KEPT_DATA {
        format!("deploy it again, or run `swarm service update {name}`")
    } else {
        "upgrade all managers, and then deploy it again".to_owned()
    }
}

#[cfg(test)]
mod tests;
