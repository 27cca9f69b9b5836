//! Chooses the images that a node downloads before a rolling update reaches its tasks. Pure.

use std::collections::BTreeSet;

use swarm_proto::v1::{ContainerSpec, Node, PullPolicy, Service, UpdateState};
use swarm_store::State;

use super::reach::is_reachable;
use crate::orchestrator::enforcer::{constraints, meets};
use crate::orchestrator::view::{current_update, is_live};

/// Whether an update or a rollback of the service is in progress.
pub(crate) fn is_rolling(service: &Service) -> bool {
    current_update(service).is_some_and(|status| {
        matches!(
            status.state(),
            UpdateState::Updating | UpdateState::RollbackStarted
        )
    })
}

/// Returns the container of the service's current version, while an update brings a new image.
fn new_container<'a>(state: &State, service: &'a Service) -> Option<&'a ContainerSpec> {
    let new = service.container().filter(|_| is_rolling(service))?;
    // The previous version counts too, so that the image stays listed until its last pull has ended.
    let previous = service
        .history
        .last()
        .and_then(|it| it.spec.as_ref()?.container());
    let live = state.tasks_of_service(&service.id).filter(|it| is_live(it));
    let mut earlier = previous
        .into_iter()
        .chain(live.filter_map(|it| it.container()));
    (new.pull_policy() != PullPolicy::Never && earlier.any(|old| old.image != new.image))
        .then_some(new)
}

/// Whether a node that runs a task of the service is likely to run its successor too.
fn stays_on(node: &Node, service: &Service) -> bool {
    is_reachable(node) && meets(node, &constraints(service.placement()))
}

/// Returns what the node needs in order to pull the new images of the services that it runs.
pub(crate) fn of_node(state: &State, node_id: &str) -> Vec<ContainerSpec> {
    let tasks = state.tasks_on_node(node_id).filter(|task| is_live(task));
    let ids: BTreeSet<&str> = tasks.map(|task| task.service_id.as_str()).collect();
    let mut images = Vec::new();
    for service in ids.into_iter().filter_map(|id| state.service(id)) {
        let Some(new) = new_container(state, service) else {
            continue;
        };
        let image = ContainerSpec {
            image: new.image.clone(),
            pull_auth: new.pull_auth.clone(),
            pull_policy: new.pull_policy,
            image_restricted: new.image_restricted,
            image_in_cluster: new.image_in_cluster,
            ..ContainerSpec::default()
        };
        if state.node(node_id).is_some_and(|it| stays_on(it, service)) && !images.contains(&image) {
            images.push(image);
        }
    }
    images
}

/// Returns the ID of each node that downloads `image` ahead, and whether that is a pushed image.
pub(super) fn nodes<'a>(state: &'a State, image: &str) -> BTreeSet<(&'a str, bool)> {
    let mut nodes = BTreeSet::new();
    for service in state.services() {
        let Some(new) = new_container(state, service).filter(|it| it.image == image) else {
            continue;
        };
        let live = state.tasks_of_service(&service.id).filter(|it| is_live(it));
        let running = live.filter_map(|task| state.node(&task.node_id));
        let staying = running.filter(|node| stays_on(node, service));
        nodes.extend(staying.map(|node| (node.id.as_str(), new.image_in_cluster)));
    }
    nodes
}
