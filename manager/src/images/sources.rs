//! Chooses the nodes from which a node gets the blobs of an image. Pure.
//!
//! No record says which node has which layer. A node has an image if it must keep it, or if one of
//! its tasks with that image got past the pull.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use swarm_proto::task_model::is_wanted;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{ClusterImage, TaskState};
use swarm_store::State;

use super::reach::is_reachable;
use super::upcoming;

/// Maximum number of nodes that are asked because of their tasks.
const TASK_NODES_MAX: usize = 3;

/// A node to ask for a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The node's ID.
    pub node_id: String,
    /// The reference under which it has the image.
    pub image: String,
    /// Whether it is still pulling the image.
    pub wait: bool,
}

fn rank(seed: &str, node_id: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, node_id).hash(&mut hasher);
    hasher.finish()
}

/// Returns the reachable nodes that may have the content of `image`: its keepers, and then some
/// that run it.
#[must_use]
pub fn holding(state: &State, image: &ClusterImage) -> Vec<Source> {
    let source = |id: &str, image: String| {
        let node = state.node(id).filter(|node| is_reachable(node))?;
        Some(Source {
            node_id: node.id.clone(),
            image,
            wait: false,
        })
    };
    let records = state.images().filter(|it| it.digest == image.digest);
    let mut copies = Vec::from_iter(records.flat_map(|record| {
        record
            .copies
            .iter()
            .map(|(id, copy)| (!copy.stored, id, record.reference()))
    }));
    copies.sort_unstable();
    let keepers = copies
        .into_iter()
        .filter_map(|(_, id, reference)| source(id, reference));
    let mut asked = BTreeSet::new();
    let users = state.tasks().filter_map(|task| {
        let used = task.container().filter(|it| it.image_in_cluster)?;
        let runs_it = used.image.ends_with(&image.digest) && task.running_since.is_some();
        (runs_it && asked.insert(&task.node_id))
            .then(|| source(&task.node_id, used.image.clone()))?
    });
    keepers.chain(users.take(TASK_NODES_MAX)).collect()
}

/// Returns the nodes that `node_id` may ask for the blobs of `image`, best first. Returns `None` if
/// the node was not assigned that image.
#[must_use]
pub fn of(state: &State, node_id: &str, image: &str) -> Option<Vec<Source>> {
    let live = state
        .tasks_on_node(node_id)
        .filter(|task| !is_terminal(task.state()));
    let own =
        Vec::from_iter(live.filter(|task| task.container().is_some_and(|it| it.image == image)));
    let keeps = state
        .all_images()
        .filter(|it| it.copies.contains_key(node_id) && it.reference() == image);
    let keeps = Vec::from_iter(keeps);
    let ahead = upcoming::nodes(state, image);
    let in_cluster = own
        .iter()
        .filter_map(|task| task.container())
        .map(|it| it.image_in_cluster)
        .chain(keeps.iter().map(|it| it.is_pushed()))
        .chain(ahead.iter().filter(|it| it.0 == node_id).map(|it| it.1))
        .max()?;
    let mut kept = Vec::from_iter(own.iter().flat_map(|task| state.images_kept_for(task)));
    kept.extend(keeps.into_iter().filter(|it| !it.is_pushed()));
    // A node that keeps the image spells it in full.
    let is_same = |other: &str| other == image || kept.iter().any(|it| it.has_reference(other));

    let architecture = |id: &str| {
        let platform = state.node(id)?.description.as_ref()?.platform.as_ref();
        Some(&platform?.architecture)
    };
    let is_usable = |id: &str| id != node_id && state.node(id).is_some_and(|it| is_reachable(it));
    let (mut have, mut pulling) = (BTreeSet::new(), BTreeSet::new());
    for task in state.tasks() {
        let other = task.node_id.as_str();
        if task
            .container()
            .is_none_or(|it| !is_same(&it.image) || it.image_in_cluster != in_cluster)
            || !is_usable(other)
            || architecture(other) != architecture(node_id)
        {
            continue;
        }
        let now = task.state();
        if task.running_since.is_some() || (now >= TaskState::Ready && !is_terminal(now)) {
            have.insert(other);
        } else if !is_terminal(now) && is_wanted(task) {
            pulling.insert(other);
        }
    }
    for (other, is_pushed) in ahead {
        if is_pushed == in_cluster
            && is_usable(other)
            && architecture(other) == architecture(node_id)
            && !have.contains(other)
        {
            pulling.insert(other);
        }
    }
    let source = |id: &str, image: &str, wait| Source {
        node_id: id.to_owned(),
        image: image.to_owned(),
        wait,
    };
    let mut sources: Vec<Source> = have.iter().map(|id| source(id, image, false)).collect();
    // Each node prefers other sources, which spreads the load.
    sources.sort_by_key(|it| rank(node_id, &it.node_id));
    sources.truncate(TASK_NODES_MAX);
    if in_cluster {
        let digest = image.rsplit('@').next();
        for record in state.images().filter(|it| Some(&*it.digest) == digest) {
            // A copy that is not reported yet is that of the push, or fails quickly.
            let keepers = record.copies.keys().filter(|id| is_usable(id));
            sources.extend(keepers.map(|id| source(id, &record.reference(), false)));
        }
    } else {
        for record in kept {
            let keepers = record
                .holders()
                .filter(|id| is_usable(id) && architecture(id) == architecture(node_id));
            sources.extend(keepers.map(|id| source(id, &record.reference(), false)));
        }
        let upstream = upstream(&pulling, node_id);
        sources.extend(upstream.into_iter().map(|id| source(id, image, true)));
    }
    Some(sources)
}

/// Returns the nodes, among the others that are `pulling` an image, from which `node_id` gets its
/// layers as they arrive, best first.
///
/// The first node downloads for all. The layers then flow down a tree, so that no link carries them
/// more than twice. The order must not depend on the image: two nodes would wait for each other while
/// they pull two images with a common layer.
fn upstream<'a>(pulling: &BTreeSet<&'a str>, node_id: &str) -> Vec<&'a str> {
    let before: Vec<&str> = pulling.iter().copied().filter(|id| *id < node_id).collect();
    let parent = before.get(before.len() / 2).copied();
    let mut nodes: Vec<&str> = parent.into_iter().chain(before.first().copied()).collect();
    nodes.dedup();
    nodes
}
