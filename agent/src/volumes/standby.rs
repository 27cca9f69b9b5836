//! The loops that keep standby volumes current. See `docs/internals/volume-transfer.md`.
//!
//! For each standby that the node is assigned, it runs the loop of the `source` or of the `target`.
//! `report` tells the managers the results, and ends the copies that they no longer need. They reach
//! the disk only through a [`StandbyStore`].

mod disk;
mod report;
mod source;
mod store;
mod target;

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::AssignedStandby;
use swarm_sys::panics::caught;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

pub use self::store::{NoCapture, Snapshots, StandbyStore, StandbyTrees};
use super::attempt::Node;
use super::managers::Assigned;

type Latest = watch::Receiver<Option<Arc<Assigned>>>;
/// Why the last round failed, by group.
type Problems = watch::Sender<BTreeMap<String, String>>;

/// What the loop of one side works with.
struct Side {
    node: Arc<Node>,
    store: Arc<dyn StandbyStore>,
    /// Its group, volumes and nodes do not change.
    standby: watch::Receiver<AssignedStandby>,
    problems: Problems,
}

struct Running {
    standby: watch::Sender<AssignedStandby>,
    _task: AbortOnDropHandle<()>,
}

/// Follows the node's assignments.
pub(super) async fn run(node: Arc<Node>, store: Arc<dyn StandbyStore>, latest: Latest) -> ! {
    let problems = Problems::default();
    tokio::select! {
        never = supervise(&node, &store, latest.clone(), &problems) => never,
        never = report::run(&node, &*store, latest, problems.subscribe()) => never,
    }
}

/// Returns the assigned standbys, and marks them as seen.
fn assigned(latest: &mut Latest) -> Vec<AssignedStandby> {
    let latest = latest.borrow_and_update();
    latest
        .as_ref()
        .map_or_else(Vec::new, |it| it.assignments.standbys.clone())
}

async fn supervise(
    node: &Arc<Node>,
    store: &Arc<dyn StandbyStore>,
    mut latest: Latest,
    problems: &Problems,
) -> ! {
    let mut running = BTreeMap::<String, Running>::new();
    loop {
        let mut earlier = std::mem::take(&mut running);
        let standbys = assigned(&mut latest);
        let images = standbys.iter().flat_map(|it| &it.images);
        *node.images.for_standbys.lock() = images.map(|it| it.image.clone()).collect();
        for standby in standbys {
            let group = standby.group.clone();
            let same = earlier.remove(&group).filter(|it| {
                let old = it.standby.borrow();
                (&old.volumes, &old.source, &old.target)
                    == (&standby.volumes, &standby.source, &standby.target)
            });
            let side = same.unwrap_or_else(|| start(node, store, &standby, problems));
            let update = |old: &mut _| std::mem::replace(old, standby.clone()) != standby;
            side.standby.send_if_modified(update);
            running.insert(group, side);
        }
        drop(earlier);
        problems.send_modify(|all| all.retain(|group, _| running.contains_key(group)));
        if latest.changed().await.is_err() {
            std::future::pending::<!>().await;
        }
    }
}

fn start(
    node: &Arc<Node>,
    store: &Arc<dyn StandbyStore>,
    standby: &AssignedStandby,
    problems: &Problems,
) -> Running {
    let names = Vec::from_iter(standby.volumes.iter().map(|it| &*it.name));
    let span = tracing::info_span!("standby", volumes = names.join(","));
    let (is_source, every) = (standby.source == *node.identity.node_id(), standby.every());
    problems.send_if_modified(|all| all.remove(&standby.group).is_some());
    let (standby, watched) = watch::channel(standby.clone());
    let side = Side {
        node: node.clone(),
        store: store.clone(),
        standby: watched,
        problems: problems.clone(),
    };
    let work = async move {
        loop {
            let Err(panic) = if is_source {
                caught(source::run(&side)).await
            } else {
                caught(target::run(&side)).await
            };
            let error = panic.to_string();
            tracing::error!(error, "the standby has stopped; restarting it");
            sleep(every).await;
        }
    };
    Running {
        standby,
        _task: AbortOnDropHandle::new(tokio::spawn(work.instrument(span))),
    }
}
