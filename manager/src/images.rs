//! The images that users push to the cluster: which one a name means, and who uses it. Pure.
//!
//! The managers store only a record of each image. [`reconciler`] chooses the nodes that keep its
//! content, and [`sources`] those from which another node gets it through the [`blob_relay`].
//! The same holds for the images from registries that are [`kept`] for services.

pub mod blob_relay;
pub mod kept;
pub mod reach;
pub mod reconciler;
pub(crate) mod reported;
pub mod sources;
pub mod tags;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod upcoming;

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::image::ImageRef;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{ClusterImage, PersonRole, Rights, ServiceSpec};
use swarm_store::State;

/// Returns the image that `named` means for a user with `rights`.
///
/// A digest names content, so any image in the user's access scope matches. A tag matches only what
/// users with at least the same rights have pushed. Otherwise a deployer could push "nginx:latest",
/// and have an admin's next deployment run it.
#[must_use]
pub fn resolve<'a>(
    state: &'a State,
    rights: &Rights,
    named: &ImageRef,
) -> Option<&'a Arc<ClusterImage>> {
    let found = state
        .images()
        .filter(|it| it.is_named(named) && rights.cover(&it.labels));
    let found = found.filter(|image| named.digest().is_some() || is_trusted(image, rights));
    found.max_by_key(|image| image.push_index)
}

/// Whether the image was pushed by a user who has at least `rights`.
pub(crate) fn is_trusted(image: &ClusterImage, rights: &Rights) -> bool {
    image.pushed_by.as_ref().is_some_and(|pusher| {
        pusher.include(PersonRole::Admin)
            || (!rights.include(PersonRole::Admin) && pusher.cover(&rights.labels))
    })
}

/// Returns the digest of the spec's image, if that is one of the cluster's.
#[must_use]
pub fn digest_in_cluster(spec: &ServiceSpec) -> Option<&str> {
    let container = spec.container()?;
    let (_, digest) = container.image.rsplit_once('@')?;
    container.image_in_cluster.then_some(digest)
}

/// Like [`digest_in_cluster`], including the images of the spec's hooks.
pub(crate) fn digests_in_cluster(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let hooks = spec.hooks().iter().filter(|hook| hook.image_in_cluster);
    let digests = hooks.filter_map(|hook| Some(hook.image.rsplit_once('@')?.1));
    digests.chain(digest_in_cluster(spec))
}

/// Returns a service or stack for the digest of each image that a spec or a history names.
#[must_use]
pub fn users(state: &State) -> BTreeMap<&str, String> {
    let mut users = BTreeMap::new();
    for revision in state.stack_revisions() {
        let digests = revision.specs().flat_map(digests_in_cluster);
        users.extend(digests.map(|digest| (digest, format!("stack {}", revision.stack))));
    }
    for service in state.services() {
        let digests = service.specs().flat_map(digests_in_cluster);
        users.extend(digests.map(|digest| (digest, format!("service {}", service.name()))));
    }
    users
}

/// Whether no reachable node has the image, and at most a history names it. A restore leaves such
/// records, because backups have only the images in use.
#[must_use]
pub fn is_lost_and_idle(state: &State, image: &ClusterImage) -> bool {
    let specs = state.services().filter_map(|service| service.spec.as_ref());
    let live = state.tasks().filter(|task| !is_terminal(task.state()));
    let mut running = live.filter_map(|task| task.container());
    reconciler::reachable_copies(state, image) == 0
        && specs
            .flat_map(digests_in_cluster)
            .all(|digest| digest != image.digest)
        && !running.any(|it| it.image_in_cluster && it.image.ends_with(&image.digest))
}
