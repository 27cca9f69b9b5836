//! Finds two services that both write to the same data by accident, as after a rename that has not
//! removed the former service.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use swarm_proto::data::Backing;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::image::ImageRef;
use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Mount, Service, Task, TaskState, VolumeScope};
use swarm_proto::writers::are_nested;
use swarm_store::State;

use super::backing::backing;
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
    /// Whether that service was created first, so that the remedy removes the other.
    pub is_older: bool,
}

/// Returns the first rival of `service`.
#[must_use]
pub fn find<'a>(state: &'a State, service: &'a Service) -> Option<Rival<'a>> {
    let (own, other, _) = sharing(state, service).find(|(own, other, theirs)| {
        Path::new(&own.target) == Path::new(&theirs.target) && is_double(state, service, other)
    })?;
    let (name, Mount { source, target, .. }) = (other.name(), own);
    let created_at = |it: &Service| {
        it.meta
            .and_then(|it| it.created_at)
            .map_or(Duration::MAX, |at| since_epoch(&at))
    };
    let mut both = [other, service];
    both.sort_by_key(|it| created_at(it));
    let [older, newer] = both.map(Service::name);
    Some(Rival {
        remedy: format!(
            "remove the newer service with `swarm service rm {newer}`, because it lacks what {older} has stored under its hostname or in a VOLUME of its image; to rename one, then deploy with --prune; if both may write there at once, add the mount option `consistency=overlap`"
        ),
        is_older: older == other.name(),
        service: other,
        text: format!(
            "it and service {name} both write to {source} at {target}, which can corrupt a database"
        ),
    })
}

/// Returns a new mount of `service` to which it would write under a second name, with that other service.
/// Two roles of one image differ in their command, or are both named in the `file`.
pub(super) fn find_twin<'a>(
    state: &'a State,
    service: &'a Service,
    is_new: impl Fn(&Mount) -> bool,
    file: &[&str],
) -> Option<(&'a Mount, &'a Service)> {
    if !written(service).any(&is_new) {
        return None;
    }
    let (own, other, _) = sharing(state, service).find(|(own, other, theirs)| {
        is_new(own)
            && !file.contains(&other.name())
            && Path::new(&own.target) == Path::new(&theirs.target)
            && program(service) == program(other)
            && !were_deployed_together(state, service, other)
    })?;
    Some((own, other))
}

/// Returns the source of some data that both services would keep writing to.
pub(crate) fn common_source<'a>(
    state: &'a State,
    service: &'a Service,
    other: &Service,
) -> Option<&'a str> {
    let (own, ..) = sharing(state, service).find(|(_, it, _)| it.id == other.id)?;
    Some(&own.source)
}

/// Whether one service seems to be the other under a new name. Services that one file has described
/// share their data on purpose, as do two programs such as an application and its cron.
pub(super) fn is_double(state: &State, one: &Service, other: &Service) -> bool {
    if were_deployed_together(state, one, other) {
        return false;
    }
    let stack = one.labels().get(STACK_LABEL);
    let has_left_file = stack.is_some()
        && stack == other.labels().get(STACK_LABEL)
        && [one, other]
            .iter()
            .any(|it| !deployments(state, it).is_empty());
    has_left_file || program(one) == program(other)
}

/// Whether a stack's file has had both services.
pub(crate) fn were_deployed_together(state: &State, one: &Service, other: &Service) -> bool {
    !deployments(state, one).is_disjoint(&deployments(state, other))
}

/// Returns the stack and the number of each recorded deployment that had the service. It goes by name,
/// because a rollback may create the service again.
fn deployments<'a>(state: &'a State, service: &Service) -> BTreeSet<(&'a str, u64)> {
    let parts = state.stack_revisions();
    let own = parts.filter(|part| part.services.iter().any(|it| it.name == service.name()));
    own.map(|part| (part.stack.as_str(), part.number)).collect()
}

/// Returns the repository of the service's image, its command and its arguments.
fn program(service: &Service) -> Option<(String, &[String], &[String])> {
    let container = service.container()?;
    let image = ImageRef::parse(&container.image).ok()?;
    Some((
        image.repository().into_owned(),
        &container.command,
        &container.args,
    ))
}

/// Returns each mount of `service` that another service can write to at the same time, with that
/// service and its mount.
fn sharing<'a>(
    state: &'a State,
    service: &'a Service,
) -> impl Iterator<Item = (&'a Mount, &'a Service, &'a Mount)> {
    let pairs = written(service).flat_map(move |own| {
        let others = state.services().filter(|other| other.id != service.id);
        others.filter_map(move |other| {
            Some((
                own,
                &**other,
                other
                    .task_spec()?
                    .mounts()
                    .iter()
                    .find(|it| is_same_data(it, own) && !it.is_of_host())?,
            ))
        })
    });
    pairs.filter(move |(own, other, _)| {
        let [here, there] = [service, other].map(|it| uses::may_run_on(&next_task(it, 1)));
        let backing = backing(state, service, own);
        let is_shared = backing == Backing::Shared
            || own.shared
            || own.volume_scope() == Some(VolumeScope::Shared);
        let may_meet = || own.is_data(backing) && state.nodes().any(|it| here(it) && there(it));
        keeps_running(state, service) && keeps_running(state, other) && (is_shared || may_meet())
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
