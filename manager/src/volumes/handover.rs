//! Tells from the revisions of two services whether one takes over the other's data, or shares it.

use std::time::Duration;

use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Mount, Service, ServiceRevision, TaskSpec};
use swarm_store::State;

use super::overlap::shared_by_replicas;

/// Returns the data that another service can name too, and that allows no overlap.
pub(crate) fn sources(spec: Option<&TaskSpec>) -> impl Iterator<Item = &str> {
    mounts(spec)
        .filter(|it| has_one_writer(it))
        .map(|it| &*it.source)
}

/// Whether `source` is among the [`sources`].
pub(crate) fn writes(spec: Option<&TaskSpec>, source: &str) -> bool {
    mounts(spec).any(|it| it.has_source(source) && has_one_writer(it))
}

/// Whether `service` has got `source` since `former` lost it, and it had one writer until then.
pub(crate) fn takes_over(service: &Service, former: &Service, source: &str) -> bool {
    let had_one_writer = || {
        let last = former
            .history
            .iter()
            .rfind(|it| writes(task_of(it), source));
        let spec = last.and_then(|it| it.spec.as_deref());
        spec.is_some_and(|spec| shared_by_replicas(spec).all(|it| !it.has_source(source)))
    };
    writes(service.task_spec(), source)
        && !mounts(former.task_spec()).any(|it| it.has_source(source) && it.is_written())
        && had_one_writer()
        && changed_at(service, source) >= changed_at(former, source)
}

/// Returns the services that take over data from an `earlier` version of `former`, with its source.
pub(crate) fn successors<'a>(
    state: &'a State,
    former: &'a Service,
    earlier: Option<&'a TaskSpec>,
) -> impl Iterator<Item = (&'a Service, &'a str)> {
    let lost = sources(earlier).filter(|source| !writes(former.task_spec(), source));
    lost.flat_map(move |source| {
        let found = state
            .services()
            .filter(move |it| takes_over(it, former, source));
        found.map(move |it| (&**it, source))
    })
}

/// Whether there are [`successors`].
pub(crate) fn has_successor(state: &State, former: &Service, earlier: Option<&TaskSpec>) -> bool {
    successors(state, former, earlier).next().is_some()
}

/// Returns when the service's spec last got or lost `source`.
fn changed_at(service: &Service, source: &str) -> Option<Duration> {
    let has_it = writes(service.task_spec(), source);
    let alike = service
        .history
        .iter()
        .rev()
        .take_while(|it| writes(task_of(it), source) == has_it);
    let at = alike.last().map_or(service.revised_at, |it| it.since);
    at.as_ref().map(since_epoch)
}

/// Whether tasks of several services must not write to it at once, be it local or shared.
fn has_one_writer(mount: &Mount) -> bool {
    mount.excludes_one_offs() && !mount.depends_on(Input::Service) && !mount.is_of_host()
}

fn mounts(spec: Option<&TaskSpec>) -> impl Iterator<Item = &Mount> {
    spec.into_iter().flat_map(TaskSpec::mounts)
}

fn task_of(revision: &ServiceRevision) -> Option<&TaskSpec> {
    revision.spec.as_ref()?.task.as_deref()
}
