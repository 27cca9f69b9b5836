//! The leader loop that advances restores, and drops the copies of nodes that have been removed.

use swarm_proto::v1::{Node, StoreAction};
use swarm_store::{Event, State};

use super::phases;
use crate::leader::LoopContext;
use crate::volumes::reconciler::keep_decided;

/// Runs until the term ends.
pub(crate) async fn run(context: LoopContext) {
    keep_decided(&context, decide, is_relevant).await;
}

pub(super) fn decide(state: &State) -> Vec<Vec<StoreAction>> {
    let advanced = state.volume_restores().map(|it| phases::advance(state, it));
    let gone = state
        .data_copies()
        .filter(|it| state.node(&it.node_id).is_none());
    let all = advanced.chain(gone.map(|it| vec![it.removal()]));
    all.filter(|actions| !actions.is_empty()).collect()
}

fn is_relevant(event: &Event) -> bool {
    match event {
        Event::Node { old, new } => {
            old.as_deref().map(Node::is_ready) != new.as_deref().map(Node::is_ready)
        }
        Event::VolumeRestore { .. } | Event::ClusterVolume { .. } | Event::DataCopy { .. } => true,
        _ => false,
    }
}
