//! Keeps the images that services have pulled with stored credentials, which may expire. Pure.
//!
//! A task that has got past its pull proves that its service may read the digest. From then on the
//! image has a record like a pushed one, and the service's tasks get it from other nodes. No name
//! resolves to that record, so it gives other services nothing.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::image::ImageRef;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    ClusterImage, ContainerSpec, Node, PullPolicy, Service, ServiceSpec, Task, TaskState,
};
use swarm_store::State;

use super::reach::is_reachable;
use crate::orchestrator::enforcer::{constraints, meets};
use crate::orchestrator::view::is_wanted;

/// Whether a node that lacks the image would need the spec's credentials.
#[must_use]
pub fn needs_login(container: &ContainerSpec) -> bool {
    let mut auth = container.pull_auth.iter();
    !container.image_in_cluster
        && container.pull_policy() != PullPolicy::Never
        && auth.any(|it| !it.username.is_empty() || !it.identity_token.is_empty())
}

/// Whether a copy can take the place of the registry.
#[must_use]
pub fn can_keep(container: &ContainerSpec) -> bool {
    container.image.contains('@') && container.pull_policy() != PullPolicy::Always
}

/// Whether the task's node has had its image.
pub(crate) fn has_pulled(task: &Task) -> bool {
    task.running_since.is_some()
        || task.state() == TaskState::Complete
        || (task.state() >= TaskState::Ready && !is_terminal(task.state()))
}

pub(super) fn architecture(node: &Node) -> &str {
    let platform = node
        .description
        .as_ref()
        .and_then(|it| it.platform.as_ref());
    platform.map_or("", |platform| &platform.architecture)
}

/// Whether the node can have the content that the record stands for.
#[must_use]
pub fn fits(image: &ClusterImage, node: &Node) -> bool {
    image.is_pushed()
        || image
            .platform
            .iter()
            .all(|it| it.architecture == architecture(node))
}

/// Returns how well a copy on the node would serve: best if it has one, then if it may need one.
pub(super) fn usefulness(state: &State, image: &ClusterImage, node: &Node) -> (bool, bool) {
    let runs_it = |task: &Task| {
        has_pulled(task)
            && task
                .container()
                .is_some_and(|it| image.has_reference(&it.image))
    };
    let mut services = image.kept_for.iter().filter_map(|id| state.service(id));
    (
        !image.is_pushed() && state.tasks_on_node(&node.id).any(|task| runs_it(task)),
        services.any(|service| meets(node, &constraints(service.placement()))),
    )
}

/// Whether the task proves a right to an image that has no record for it yet.
pub(crate) fn lacks_record(state: &State, task: &Task) -> bool {
    let is_kept = |node: &Node| state.images_kept_for(task).any(|it| fits(it, node));
    task.container().is_some_and(can_keep)
        && has_pulled(task)
        && state
            .service(&task.service_id)
            .is_some_and(|it| has_login(it))
        && state.node(&task.node_id).is_some_and(|node| !is_kept(node))
}

/// Whether any version of the service has stored credentials.
pub(crate) fn has_login(service: &Service) -> bool {
    service
        .specs()
        .filter_map(ServiceSpec::container)
        .any(needs_login)
}

/// Returns the images that the service may yet have to start.
fn in_use<'a>(state: &'a State, service: &'a Service) -> BTreeSet<&'a str> {
    let may_roll_back = service
        .update_status
        .iter()
        .any(|it| it.completed_at.is_none());
    let converged = service
        .rollback_revision()
        .and_then(|it| it.spec.as_deref());
    let earlier = service.previous_spec.iter().chain(converged);
    let previous = earlier.filter(|_| may_roll_back);
    let specs = service
        .spec
        .iter()
        .chain(previous)
        .filter_map(ServiceSpec::container);
    let tasks = state
        .tasks_of_service(&service.id)
        .filter(|it| is_wanted(it));
    specs
        .chain(tasks.filter_map(|task| task.container()))
        .filter(|container| needs_login(container) && can_keep(container))
        .map(|container| container.image.as_str())
        .collect()
}

/// Returns the records that should exist. A new one has neither an ID nor copies.
pub(super) fn wanted(state: &State) -> Vec<ClusterImage> {
    let mut records: BTreeMap<(String, String), ClusterImage> = BTreeMap::new();
    let key = |image: &ClusterImage| {
        let platform = image.platform.clone().unwrap_or_default();
        (image.reference(), platform.architecture)
    };
    for old in state.all_images().filter(|image| !image.is_pushed()) {
        let mut record = ClusterImage::clone(old);
        record.kept_for.retain(|id| {
            let used = state.service(id).map(|service| in_use(state, service));
            used.into_iter().flatten().any(|it| old.has_reference(it))
        });
        records.insert(key(old), record);
    }
    for service in state.services().filter(|service| has_login(service)) {
        let used = in_use(state, service);
        for task in state.tasks_of_service(&service.id) {
            let is_used = task.container().is_some_and(|it| used.contains(&*it.image));
            let proof = (is_used && lacks_record(state, task)).then(|| record_of(state, task));
            let Some(new) = proof.flatten() else { continue };
            let record = records.entry(key(&new)).or_insert(new);
            if !record.kept_for.contains(&service.id) {
                record.kept_for.push(service.id.clone());
            }
        }
    }
    let used = records.into_values().filter(|it| !it.kept_for.is_empty());
    used.collect()
}

fn record_of(state: &State, task: &Task) -> Option<ClusterImage> {
    let whole = ImageRef::parse(&task.container()?.image).ok()?.whole();
    let (name, digest) = whole.rsplit_once('@')?;
    let node = state.node(&task.node_id)?;
    Some(ClusterImage {
        name: name.to_owned(),
        digest: digest.to_owned(),
        platform: node.description.as_ref()?.platform.clone(),
        ..ClusterImage::default()
    })
}

/// Whether the task could start on `node` only if its registry still accepts the stored credentials.
#[must_use]
pub fn depends_on_login(state: &State, task: &Task, node: &Node) -> bool {
    let Some(container) = task.container().filter(|it| needs_login(it)) else {
        return false;
    };
    let is_source = |id: &str| {
        let other = state.node(id).filter(|other| is_reachable(other));
        other.is_some_and(|other| architecture(other) == architecture(node))
    };
    let users = state.tasks_of_service(&task.service_id).filter(|other| {
        has_pulled(other)
            && other
                .container()
                .is_some_and(|it| it.image == container.image)
    });
    let users = Vec::from_iter(users.map(|other| other.node_id.as_str()));
    let records = Vec::from_iter(state.images_kept_for(task));
    let mut holders = records
        .iter()
        .flat_map(|it| it.holders())
        .chain(users.iter().copied());
    let is_kept = !records.is_empty() && holders.any(is_source);
    container.pull_policy() == PullPolicy::Always || !(is_kept || users.contains(&&*node.id))
}
