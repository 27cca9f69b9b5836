//! The leader loop that finishes an upgrade.
//!
//! It raises the cluster's feature level, which runs the store's migrations, and then binds the tasks
//! of earlier releases to the directories that they use. Both steps are functions of the state, so
//! the next leader continues where one has died.

pub(crate) mod first_start;

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::{Cluster, Mount, Node, StoreAction, Task, Transaction};
use swarm_store::{Event, State};

use crate::leader::{ActionGroup, Feed, LoopContext};
use crate::orchestrator::view::{changed, is_live};
use crate::timing::RETRY;
use crate::volumes::{directories, record};

/// Least time between two passes that find nothing to do. A node may report its mounts much later.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the upgrade is finished, or the term ends.
pub(crate) async fn run(context: LoopContext) {
    let steps = async {
        raise_level(&context).await?;
        bind_old_tasks(&context).await
    };
    let _: Option<Option<()>> = context.cancel.run_until_cancelled(steps).await;
}

/// Returns once the cluster has this release's level; `None` if the term ends first.
async fn raise_level(context: &LoopContext) -> Option<()> {
    loop {
        let mut feed = Feed::new(context);
        if feed.state().feature_level() >= LEVEL {
            return Some(());
        }
        let Some(fence) = raise_fence(feed.state()) else {
            let concerns_nodes =
                |event: &Event| matches!(event, Event::Node { .. } | Event::Cluster { .. });
            while !feed
                .next(context)
                .await?
                .iter()
                .any(|it| it.events.iter().any(concerns_nodes))
            {}
            continue;
        };
        let raise = Transaction {
            level: LEVEL,
            ..context.transaction(fence)
        };
        match context.consensus.propose(raise).await {
            Ok(_) => tracing::info!(level = LEVEL, "raised the cluster's feature level"),
            Err(error) => tracing::debug!(%error, "cannot raise the cluster's feature level yet"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Returns the actions of the transaction that raises the level, if that is due. They make it fail if
/// a node has been promoted or a manager has changed since, and they notify the cluster's watchers.
fn raise_fence(state: &State) -> Option<Vec<StoreAction>> {
    if !state.is_ready_for_new_level() {
        return None;
    }
    let cluster = Cluster {
        encrypt_when_exposed: false,
        ..Cluster::clone(state.cluster()?)
    };
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let managers = managers.map(|node| update(Node::clone(node)));
    Some(managers.chain([update(cluster)]).collect())
}

/// Returns once no task is unbound. None can appear after the raise.
async fn bind_old_tasks(context: &LoopContext) -> Option<()> {
    loop {
        let mut feed = Feed::new(context);
        if !feed.state().tasks().any(|task| is_unbound(task)) {
            return Some(());
        }
        let groups = bind_directories(feed.state());
        if groups.is_empty() {
            feed.next(context).await?;
            tokio::time::sleep(PASS_INTERVAL).await;
        } else {
            context.submit(groups).await?;
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Whether the task is from before the one rule for data, and may use a directory without a record.
/// Meanwhile the scheduler keeps its slot on its node.
fn is_unbound(task: &Task) -> bool {
    !task.binds_directories
        && is_live(task)
        && !task.service_id.is_empty()
        && task.written_mounts().any(Mount::may_be_local_directory)
}

/// Whether the task's slot is being replaced on another node, so that either may end up with it.
fn is_contested(state: &State, task: &Task) -> bool {
    let is_elsewhere = |other: &Task| !other.node_id.is_empty() && other.node_id != task.node_id;
    let mut others = state.tasks_of_service(&task.service_id);
    task.slot != 0 && others.any(|it| it.slot == task.slot && is_live(it) && is_elsewhere(it))
}

/// Returns the records for the directories that the nodes have reported or, once those are stored,
/// the marks of their tasks. The tasks keep running.
fn bind_directories(state: &State) -> Vec<ActionGroup> {
    let unbound = state.tasks().map(Arc::as_ref).filter(|it| is_unbound(it));
    let settled = unbound.filter(|it| it.mount_facts().is_some() && !is_contested(state, it));
    let (recorded, unrecorded): (Vec<&Task>, _) =
        settled.partition(|task| directories::are_bound(state, task));
    let records = directories::bind(state, unrecorded.into_iter());
    let saved = records.into_iter().filter_map(|it| record::save(state, it));
    let marked = recorded
        .into_iter()
        .map(|task| changed(task, |task| task.binds_directories = true));
    saved.chain(marked).map(|action| vec![action]).collect()
}

#[cfg(test)]
mod tests;
