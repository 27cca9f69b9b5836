//! The leader loop that assigns standbys to nodes.

use swarm_store::Event;

use super::plan;
use crate::leader::LoopContext;
use crate::volumes::reconciler::keep_decided;

/// Runs until the term ends.
pub(crate) async fn run(context: LoopContext) {
    keep_decided(&context, plan::decide, is_relevant).await;
}

fn is_relevant(event: &Event) -> bool {
    match event {
        Event::Service { old, new } => old
            .iter()
            .chain(new)
            .any(|it| it.container().is_some_and(|it| !it.mounts.is_empty())),
        Event::Node { .. }
        | Event::Cluster { .. }
        | Event::ClusterVolume { .. }
        | Event::VolumeMove { .. } => true,
        _ => false,
    }
}
