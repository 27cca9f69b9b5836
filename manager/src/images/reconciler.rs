//! Keeps each of the cluster's images on two nodes, and removes those that are no longer used.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::actions::{create, update};
use swarm_proto::id::random_id;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{ClusterImage, ImageCopy, Node, NodeAvailability, ServiceSpec, StoreAction};
use swarm_store::State;
use tokio::sync::watch;
use tokio::time::Instant;

use super::kept;
use super::reach::is_reachable;
use crate::leader::{LoopContext, sleep_until};
use crate::volumes::excluding_service;

/// Number of nodes that keep each image.
pub const COPIES: usize = 2;
/// How long an image is kept that nothing names.
const UNUSED_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The same, if its tag has moved to another image.
const SUPERSEDED_TTL: Duration = Duration::from_secs(3600);

/// Whether a copy on this node counts. A drained node may be about to leave.
#[must_use]
pub fn can_keep(node: &Node) -> bool {
    is_reachable(node) && node.availability() != NodeAvailability::Drain
}

/// Returns the number of reachable nodes that have reported a copy of the image.
#[must_use]
pub fn reachable_copies(state: &State, image: &ClusterImage) -> usize {
    let nodes = image.holders().filter_map(|id| state.node(id));
    nodes.filter(|node| is_reachable(node)).count()
}

/// Adds nodes to the image's copies until enough have it or are getting it. Drops the others only
/// once enough have it. The node of a standby volume also keeps it, so that a promotion is quick.
pub fn place(state: &State, image: &mut ClusterImage) {
    let counts = |id: &str| state.node(id).is_some_and(|node| can_keep(node));
    image.copies.retain(|id, _| state.node(id).is_some());
    let standbys = standby_nodes(state, image);
    for id in standbys.iter().filter(|id| counts(id)) {
        image.copies.entry(id.clone()).or_default();
    }
    let mut safe = Vec::from_iter(image.holders().filter(|id| counts(id)).map(str::to_owned));
    safe.sort_by_key(|id| !standbys.contains(id));
    if let Some(safe) = safe.get(..COPIES) {
        return image
            .copies
            .retain(|id, _| safe.contains(id) || standbys.contains(id));
    }
    let copies = image.copies.iter();
    let expected = copies
        .filter(|(id, copy)| counts(id) && copy.error.is_empty())
        .count();
    let free = state.nodes().filter(|node| {
        can_keep(node) && kept::fits(image, node) && !image.copies.contains_key(&node.id)
    });
    let mut free = Vec::from_iter(free);
    if expected >= COPIES {
        return;
    }
    // Prefer a node that has most of the layers, and then one that keeps few images.
    free.sort_by_cached_key(|node| {
        let usefulness = kept::usefulness(state, image, node);
        let kept = || {
            state
                .all_images()
                .filter(|it| it.copies.contains_key(&node.id))
        };
        let shared = |other: &ClusterImage| {
            let same = other.blobs.iter().zip(&image.blobs);
            same.take_while(|(one, other)| one == other).count()
        };
        (
            Reverse(usefulness),
            Reverse(kept().map(|it| shared(it)).max().unwrap_or(0)),
            kept().count(),
        )
    });
    let chosen = free.into_iter().take(COPIES - expected);
    image
        .copies
        .extend(chosen.map(|node| (node.id.clone(), ImageCopy::default())));
}

/// Returns the nodes on which a promotion would start a task of the pushed image.
fn standby_nodes(state: &State, image: &ClusterImage) -> BTreeSet<String> {
    let runs_it = |spec: &ServiceSpec| super::digest_in_cluster(spec) == Some(&image.digest);
    let services = state
        .services()
        .filter(|it| image.is_pushed() && it.spec.iter().any(runs_it));
    let volumes = services.flat_map(|service| state.volumes_of_service(service.name()));
    let nodes = volumes.filter_map(|volume| {
        let node = state.node(&volume.standby.as_ref()?.node_id)?;
        excluding_service(state, volume, node)
            .is_none()
            .then(|| node.id.clone())
    });
    nodes.collect()
}

/// Adds the node that has just received the image's content to its copies.
pub(crate) fn add_copy(state: &State, image: &mut ClusterImage, node_id: &str) {
    // The earlier copies may all be lost, and failed ones may succeed now.
    image.copies.retain(|_, copy| copy.error.is_empty());
    image.copies.entry(node_id.to_owned()).or_default();
    place(state, image);
}

/// Returns the changes that are due, and the time since the Unix epoch at which the next one is.
pub(super) fn plan(state: &State, now: Duration) -> (Vec<StoreAction>, Option<Duration>) {
    let (mut actions, mut next) = (plan_kept(state), None::<Duration>);
    if state.images().next().is_none() {
        return (actions, next);
    }
    let users = super::users(state);
    for old in state.images() {
        let mut new = ClusterImage::clone(old);
        new.unused_since = if users.contains_key(old.digest.as_str()) {
            None
        } else {
            old.unused_since.or(Some(timestamp(now)))
        };
        if let Some(since) = &new.unused_since {
            let end = since_epoch(since) + time_to_live(state, old);
            if end <= now {
                actions.push(old.removal());
                continue;
            }
            next = Some(next.map_or(end, |next| next.min(end)));
        }
        place(state, &mut new);
        if new != **old {
            actions.push(update(new));
        }
    }
    (actions, next)
}

fn plan_kept(state: &State) -> Vec<StoreAction> {
    let wanted = kept::wanted(state);
    let unused = state
        .all_images()
        .filter(|old| !old.is_pushed() && wanted.iter().all(|it| it.id != old.id));
    let mut actions = Vec::from_iter(unused.map(|old| old.removal()));
    for mut image in wanted {
        place(state, &mut image);
        match state.image(&image.id) {
            Some(old) => actions.extend((**old != image).then(|| update(image))),
            None => actions.push(create(ClusterImage {
                id: random_id(),
                ..image
            })),
        }
    }
    actions
}

fn time_to_live(state: &State, image: &ClusterImage) -> Duration {
    let is_superseded = state.images().any(|other| {
        other.push_index > image.push_index
            && (&other.name, &other.labels, &other.pushed_by)
                == (&image.name, &image.labels, &image.pushed_by)
    });
    if is_superseded {
        SUPERSEDED_TTL
    } else {
        UNUSED_TTL
    }
}

/// Runs until the Raft term ends.
pub(crate) async fn run(context: LoopContext, mut changed: watch::Receiver<()>) {
    loop {
        changed.mark_unchanged();
        let now = context.now();
        let (actions, next) = plan(&context.consensus.store().state(), now);
        let groups = actions.into_iter().map(|action| vec![action]).collect();
        if let Some(error) = context.propose_groups(groups).await.failed {
            if context.settle(&error).await {
                continue;
            } else {
                return;
            }
        }
        tokio::select! {
            () = context.cancel.cancelled() => return,
            () = sleep_until(next.map(|at| Instant::now() + at.saturating_sub(now))) => {}
            woken = changed.changed() => if woken.is_err() { return },
        }
    }
}
