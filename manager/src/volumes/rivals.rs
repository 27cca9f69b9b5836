//! Finds two services that both write to the same data at a `VOLUME` of their images, as after a
//! rename that has not removed the former service.

use std::cmp::max_by_key;
use std::path::Path;
use std::time::Duration;

use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Mount, Service, Task, TaskState, VolumeScope};
use swarm_proto::writers::are_nested;
use swarm_store::State;

use super::uses;
use crate::orchestrator::view::is_live;
use crate::scheduler::volume_affinity::next_task;

/// Another service that writes to a service's data.
#[derive(Debug)]
pub struct Rival<'a> {
    /// That service.
    pub service: &'a Service,
    /// Describes the danger.
    pub text: String,
    /// Says how to end it.
    pub remedy: String,
}

/// Returns the first rival of `service`. `declared` gives the `VOLUME` paths of a service's image, if
/// they are known.
pub fn find<'a, 'b>(
    state: &'a State,
    service: &'a Service,
    declared: impl Fn(&Service) -> Option<&'b [String]>,
) -> Option<Rival<'a>> {
    let is_volume = |service: &Service, mount: &Mount| {
        let reported = || {
            Some(
                service
                    .mount_facts(tasks(state, service))?
                    .over_volume
                    .contains(&mount.target),
            )
        };
        declared(service)
            .map(|paths| mount.covers_any(paths))
            .or_else(reported)
    };
    let (own, other, _) = sharing(state, service).find(|(own, other, theirs)| {
        match [is_volume(service, own), is_volume(other, theirs)] {
            [Some(here), Some(there)] => here && there,
            [Some(known), None] | [None, Some(known)] => known && own.target == theirs.target,
            [None, None] => false,
        }
    })?;
    let (name, Mount { source, target, .. }) = (other.name(), own);
    let created_at = |it: &Service| {
        it.meta
            .and_then(|it| it.created_at)
            .map_or(Duration::MAX, |at| since_epoch(&at))
    };
    let newer = max_by_key(other, service, |it| created_at(it)).name();
    Some(Rival {
        remedy: format!(
            "remove the newer service with `swarm service rm {newer}`; to rename one, then deploy with --prune; if both may write there at once, add the mount option `consistency=overlap`"
        ),
        service: other,
        text: format!(
            "it and service {name} both write to {source} at the image's VOLUME {target}, which can corrupt a database"
        ),
    })
}

/// Returns a service that is a rival, or may turn out to be one once a task of `service` is ready.
pub(super) fn suspect<'a>(state: &'a State, service: &'a Service) -> Option<&'a Service> {
    let is_unknown = service.mount_facts(tasks(state, service)).is_none();
    let alike = || sharing(state, service).find(|it| is_unknown && it.0.target == it.2.target);
    (find(state, service, |_| None).map(|it| it.service)).or_else(|| Some(alike()?.1))
}

/// Returns each mount of `service` that another service can write to at the same time, with that
/// service and its mount.
pub(crate) fn sharing<'a>(
    state: &'a State,
    service: &'a Service,
) -> impl Iterator<Item = (&'a Mount, &'a Service, &'a Mount)> {
    let pairs = written(service).flat_map(move |own| {
        let others = state.services().filter(|other| other.id != service.id);
        others.filter_map(move |other| {
            Some((
                own,
                &**other,
                written(other).find(|it| is_same_data(it, own))?,
            ))
        })
    });
    pairs.filter(move |(own, other, _)| {
        let [here, there] = [service, other].map(|it| uses::may_run_on(&next_task(it, 1)));
        keeps_running(state, service)
            && keeps_running(state, other)
            && (is_shared(state, service, own) || state.nodes().any(|it| here(it) && there(it)))
    })
}

fn written(service: &Service) -> impl Iterator<Item = &Mount> {
    let mounts = service.task_spec().into_iter().flat_map(|it| it.mounts());
    mounts.filter(|it| it.is_written() && !it.is_of_host())
}

fn is_same_data(one: &Mount, other: &Mount) -> bool {
    one.has_source(&other.source)
        && are_nested(Path::new(&one.sub_path), Path::new(&other.sub_path))
        && one.excludes_one_offs()
        && other.excludes_one_offs()
        && !one.depends_on(Input::Service)
}

fn is_shared(state: &State, service: &Service, mount: &Mount) -> bool {
    let is_remote = || {
        (service.mount_facts(tasks(state, service)))
            .is_some_and(|it| !it.local_directories.contains(&mount.target))
    };
    mount.shared
        || mount.volume_scope() == Some(VolumeScope::Shared)
        || (mount.may_be_local_directory() && is_remote())
}

/// Whether the service is neither a job, nor scaled to 0, nor finished.
fn keeps_running(state: &State, service: &Service) -> bool {
    !service.is_job()
        && uses::slot_count(service) != Some(0)
        && (tasks(state, service).any(is_live)
            || tasks(state, service).all(|it| it.state() != TaskState::Complete))
}

fn tasks<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    state.tasks_of_service(&service.id).map(|task| &**task)
}
