//! Decides whether a `start-first` update may run two writers on a slot's data, and warns about it.

use swarm_proto::image_volumes::cover;
use swarm_proto::template::Input;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ImageVolumeKind, Mount, MountConsistency, MountType, Service, ServiceSpec, Task, UpdateOrder,
    VolumeScope,
};
use swarm_store::State;

use super::backing::backing;
use crate::orchestrator::view::is_live;

/// What a service's mounts mean for its `start-first` updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    /// The old and the new task overlap.
    None,
    /// They overlap, unless the new task's node finds that a bind mount is data.
    DependsOnNode,
    /// The old task stops first.
    StopFirst,
}

/// Whether the spec's updates, and whether its rollbacks, are `start-first`.
fn starts_first(spec: &ServiceSpec) -> [bool; 2] {
    let orders = [
        spec.update.unwrap_or_default().order(),
        spec.rollback_order(),
    ];
    orders.map(|order| !spec.is_job() && order == UpdateOrder::StartFirst)
}

fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task.iter().flat_map(|task| task.mounts())
}

/// Returns a volume or directory that both services write to, without having allowed an overlap.
pub(crate) fn common_data<'a>(one: &'a ServiceSpec, other: &ServiceSpec) -> Option<&'a str> {
    let is_written =
        |source: &str| mounts(other).any(|it| it.excludes_one_offs() && it.has_source(source));
    let found = mounts(one).find(|it| {
        it.excludes_one_offs() && !it.depends_on(Input::Service) && is_written(&it.source)
    });
    found.map(|mount| &*mount.source)
}

/// Returns the mounts that the service's old and new tasks would both write to.
fn exposed(service: &Service) -> impl Iterator<Item = &Mount> {
    let spec = service
        .spec
        .iter()
        .filter(|spec| starts_first(spec).contains(&true));
    spec.flat_map(mounts).filter(|mount| mount.is_written())
}

pub(crate) fn protection(state: &State, service: &Service) -> Protection {
    if written_kept_path(state, service).is_some() {
        return Protection::StopFirst;
    }
    let mut protection = Protection::None;
    for mount in exposed(service) {
        match mount.consistency() {
            MountConsistency::Exclusive => return Protection::StopFirst,
            MountConsistency::Default => match mount.r#type() {
                MountType::Bind => protection = Protection::DependsOnNode,
                _ if is_data(state, service, mount) => return Protection::StopFirst,
                _ => {}
            },
            _ => {}
        }
    }
    protection
}

fn is_data(state: &State, service: &Service, mount: &Mount) -> bool {
    mount.is_data(backing(state, service, mount))
}

/// Whether the task has a bind mount that allows only one writer.
pub(crate) fn has_one_writer(task: &Task) -> bool {
    task.written_mounts()
        .any(|mount| mount.is_undecided() && mount.is_data_directory(task.mount_facts()))
}

/// Returns a `VOLUME` with data that the old and the new task of a `start-first` update would share.
/// No mount option allows that, so it has one writer.
fn written_kept_path<'a>(state: &'a State, service: &Service) -> Option<&'a str> {
    let spec = service.spec.as_ref()?;
    if !starts_first(spec).contains(&true) {
        return None;
    }
    let mounts = service.task_spec()?.mounts();
    let has_data = || mounts.iter().any(|it| is_data(state, service, it));
    let tasks = state.tasks_of_service(&service.id);
    let written = tasks.flat_map(|it| it.written_volumes()).find(|it| {
        it.kind() != ImageVolumeKind::Renewed && cover(it.path.as_ref(), mounts).is_none()
    });
    Some(&written.filter(|_| has_data())?.path)
}

/// Returns a `VOLUME` whose files a new volume takes, so that a `start-first` update must stop the old task.
fn copied_path<'a>(state: &'a State, service: &Service) -> Option<&'a str> {
    let spec = service.spec.as_ref().filter(|it| starts_first(it)[0])?;
    let is_named = |it: &Mount| it.r#type() == MountType::Volume && !it.source.is_empty();
    let live = state.tasks_of_service(&service.id).filter(|it| is_live(it));
    let mut paths = live.flat_map(|it| it.written_volumes()).map(|it| &*it.path);
    let mounts = spec.task.as_ref()?.mounts();
    paths.find(|it| cover(it.as_ref(), mounts).is_some_and(is_named))
}

/// Returns an undecided mount with data that a `start-first` update would give two writers.
fn at_risk<'a>(state: &State, service: &'a Service) -> Option<&'a Mount> {
    exposed(service).find(|mount| mount.is_undecided() && is_data(state, service, mount))
}

/// Returns the undecided mounts that several replicas may write to at once.
pub(super) fn shared_by_replicas(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    let has_several = matches!(spec.mode.and_then(|it| it.mode), Some(Mode::Replicated(it)) if it.replicas > Some(1))
        || spec.autoscale().is_some();
    mounts(spec)
        .filter(move |mount| has_several && mount.is_undecided())
        .filter(|mount| {
            let placement = spec.task.as_ref().and_then(|task| task.placement.as_ref());
            let is_apart = placement.is_some_and(|placement| placement.max_replicas == 1)
                && mount.volume_scope() != Some(VolumeScope::Shared);
            !is_apart && !mount.depends_on(Input::Slot) && !mount.depends_on(Input::Task)
        })
}

/// Returns a warning if the service's tasks must stop for its `pre_start` hooks.
fn stopped_by_hooks(service: &Service) -> Option<String> {
    let spec = service.spec.as_ref()?;
    if spec.hooks().is_empty() || spec.is_job() {
        return None;
    }
    let mounts = service.task_spec()?.mounts();
    let source = &mounts.iter().find(|it| it.excludes_one_offs())?.source;
    Some(format!(
        "each update stops all its tasks while the pre_start hooks run, because both can write to {source}: to keep them running, add the mount option `consistency=overlap`"
    ))
}

/// Returns the warnings about concurrent writers.
pub(crate) fn warnings(state: &State, service: &Service) -> Vec<String> {
    let stops_first = |what: &str, remedy: &str| {
        format!(
            "start-first runs as stop-first, because the old and the new task would both write to {what}: to allow the overlap, {remedy} the mount option `consistency=overlap`"
        )
    };
    let order = match at_risk(state, service) {
        Some(mount) => Some(stops_first(&mount.source, "add")),
        None => written_kept_path(state, service)
            .map(|path| stops_first(path, "mount a named volume there with")),
    };
    let order = order.or_else(|| {
        let path = copied_path(state, service)?;
        Some(format!(
            "this update runs as stop-first, because the new volume starts from the files at {path}"
        ))
    });
    let texts = order.into_iter().chain(stopped_by_hooks(service));
    texts
        .map(|text| format!("service {}: {text}", service.name()))
        .collect()
}
