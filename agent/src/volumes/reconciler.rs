//! The loop that applies this node's volume assignments.
//!
//! Only this loop changes the roles of copies, one at a time, so a role always follows the latest
//! assignments. It owns one loop per move, and one job per staged copy whose move has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_engine::ContainerError;
use swarm_engine::copies::Staged;
use swarm_proto::NodeId;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::{Volume, VolumeMove, VolumeRole};
use swarm_sys::panics::try_caught;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use super::attempt::{Attempt, MoveState, Node};
use super::managers::Assigned;
use super::move_error::MoveError;
use super::plan::{self, Fate, Origin};
use super::{source, target};

/// Delay before a failed change of a copy is retried.
const RETRY: Duration = Duration::from_secs(5);
/// Delay before another try to freeze a volume. It adds to the downtime.
const FREEZE_RETRY: Duration = Duration::from_millis(100);

pub(super) struct Reconciler {
    node: Arc<Node>,
    node_id: NodeId,
    /// The loops of the active moves, by move ID. A loop that has ended keeps its entry.
    moves: BTreeMap<String, Running>,
    /// Why copies did not get their role, by name.
    refusals: BTreeMap<String, ContainerError>,
    /// The jobs that promote or discard staged copies. Each returns its copy's name and whether it
    /// has succeeded.
    jobs: JoinSet<(String, bool)>,
    /// Names of the staged copies with a running job.
    settling: BTreeSet<String>,
    /// Names of the staged copies that have had a job since the assignments last changed.
    considered: BTreeSet<String>,
}

struct Running {
    /// The epoch and the attempt.
    attempt: (u64, u64),
    state: watch::Sender<MoveState>,
    changing: Arc<Mutex<()>>,
    task: AbortOnDropHandle<()>,
}

impl Reconciler {
    pub fn new(node: Arc<Node>) -> Self {
        Self {
            node_id: node.identity.node_id(),
            node,
            moves: BTreeMap::new(),
            refusals: BTreeMap::new(),
            jobs: JoinSet::new(),
            settling: BTreeSet::new(),
            considered: BTreeSet::new(),
        }
    }

    /// Follows `latest`, and publishes the IDs of the staged copies in `staged_ids`.
    pub async fn run(
        mut self,
        mut latest: watch::Receiver<Option<Arc<Assigned>>>,
        staged_ids: watch::Sender<BTreeSet<String>>,
    ) -> ! {
        let mut changes = self.node.copies.changes();
        loop {
            let ids = self.staged().into_iter().map(|staged| staged.volume.id());
            staged_ids.send_replace(ids.collect());
            let assigned = {
                let assigned = latest.borrow_and_update();
                if assigned.has_changed() {
                    self.considered.clear();
                }
                assigned.clone()
            };
            let mut retry = None;
            if let Some(assigned) = assigned {
                self.stop_moves(&assigned).await;
                self.settle_staged(&assigned);
                retry = self.assign_roles(&assigned).await;
                self.run_moves(&assigned);
            }
            tokio::select! {
                Ok(()) = latest.changed() => self.considered.clear(),
                Ok(()) = changes.changed() => {}
                Some(Ok((name, succeeded))) = self.jobs.join_next() => {
                    self.settling.remove(&name);
                    if !succeeded {
                        self.considered.remove(&name);
                    }
                }
                () = sleep(retry.unwrap_or_default()), if retry.is_some() => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Returns the copies that moves have staged. Those of generation 0 belong to restores.
    fn staged(&self) -> Vec<Staged> {
        let mut staged = self.node.copies.staged();
        staged.retain(|staged| staged.volume.generation > 0);
        staged
    }

    /// Aborts the loops of attempts that are over.
    async fn stop_moves(&mut self, assigned: &Assigned) {
        let is_over = |id: &String, running: &mut Running| {
            !assigned.assignments.moves.iter().any(|moving| {
                moving.id == *id && running.attempt == (assigned.epoch, moving.attempt)
            })
        };
        let over: Vec<_> = self.moves.extract_if(.., is_over).collect();
        for (_, running) in over {
            let _unchanging = running.changing.lock().await;
            running.task.abort();
            // The loop reports its own failures, panics included.
            let _ = running.task.await;
        }
    }

    /// Starts a job for each staged copy that no move holds, once the managers have been asked for its
    /// record. Deleting a copy can take minutes.
    fn settle_staged(&mut self, assigned: &Arc<Assigned>) {
        for staged in self.staged() {
            let (name, id) = (staged.volume.name.clone(), staged.volume.id());
            let holds =
                |moving: &VolumeMove| moving.target == *self.node_id && moving.includes(&id);
            if assigned.assignments.moves.iter().any(holds)
                || !assigned.staged_ids.contains(&id)
                || self.settling.contains(&name)
                || !self.considered.insert(name.clone())
            {
                continue;
            }
            self.settling.insert(name.clone());
            let (node, assigned) = (self.node.clone(), assigned.clone());
            let job = async move {
                let settled = try_caught(settle(&node, &assigned, &staged)).await;
                if let Err(error) = &settled {
                    tracing::warn!(
                        volume = name,
                        error = error.to_string(),
                        "cannot clean up after a move; retrying"
                    );
                    sleep(RETRY).await;
                }
                (name, settled.is_ok())
            };
            self.jobs.spawn(job.in_current_span());
        }
    }

    /// Stores the roles, reservations and claims. Returns when to retry, if any could not be stored.
    async fn assign_roles(&mut self, assigned: &Assigned) -> Option<Duration> {
        let copies = &self.node.copies;
        let steps = plan::reassignments(&self.node_id, &copies.volumes(), &assigned.assignments);
        let earlier = std::mem::take(&mut self.refusals);
        let mut retry = None;
        for (name, assignment) in steps {
            let role = assignment.role;
            let Err(error) = copies.assign(&name, assignment).await else {
                continue;
            };
            if role == VolumeRole::Frozen {
                retry = Some(FREEZE_RETRY);
            } else {
                retry.get_or_insert(RETRY);
                if earlier.get(&name) != Some(&error) {
                    tracing::warn!(
                        volume = name,
                        ?role,
                        error = error.message,
                        "cannot change the volume's role"
                    );
                }
            }
            self.refusals.insert(name, error);
        }
        retry
    }

    /// Publishes each move's state to its loop, and starts the loops that are due.
    fn run_moves(&mut self, assigned: &Assigned) {
        let moves = &assigned.assignments.moves;
        if moves.is_empty() {
            return;
        }
        let (copies, startable) = (self.node.copies.volumes(), plan::startable(moves));
        for moving in moves {
            let state = self.state_of(moving, assigned, &copies);
            let is_settling = moving
                .volumes
                .iter()
                .any(|one| self.settling.contains(&one.name));
            if let Some(running) = self.moves.get(&moving.id) {
                running.state.send_replace(state);
            } else if startable.contains(&moving) && !is_settling {
                let running = self.start(state, assigned.epoch);
                self.moves.insert(moving.id.clone(), running);
            }
        }
    }

    fn state_of(&self, moving: &VolumeMove, assigned: &Assigned, copies: &[Volume]) -> MoveState {
        let names: Vec<&String> = moving.volumes.iter().map(|moved| &moved.name).collect();
        let records = assigned.assignments.volumes.iter();
        let copies = copies
            .iter()
            .filter(|copy| names.contains(&&copy.name) && copy.role() != VolumeRole::Superseded);
        MoveState {
            moving: moving.clone(),
            records: records
                .filter(|record| moving.includes(&record.id))
                .cloned()
                .collect(),
            copies: copies.cloned().collect(),
            refusal: names
                .iter()
                .find_map(|name| self.refusals.get(*name))
                .cloned(),
            images: assigned.assignments.images.clone(),
        }
    }

    fn start(&self, state: MoveState, epoch: u64) -> Running {
        let moving = state.moving.clone();
        let span = tracing::info_span!("move", id = moving.id, attempt = moving.attempt);
        let (is_source, number) = (moving.source == *self.node_id, moving.attempt);
        let (state, watched) = watch::channel(state);
        let changing = Arc::<Mutex<()>>::default();
        let attempt = Attempt {
            node: self.node.clone(),
            moving,
            epoch,
            state: watched,
            changing: changing.clone(),
        };
        let side = async move {
            let ended = if is_source {
                try_caught(source::run(&attempt)).await
            } else {
                try_caught(target::run(&attempt)).await
            };
            if let Err(error) = ended {
                let reason = error.to_string();
                tracing::warn!(reason, "the move has failed");
                attempt.update(Update::Failure(reason)).await;
            }
        };
        Running {
            attempt: (epoch, number),
            state,
            changing,
            task: AbortOnDropHandle::new(tokio::spawn(side.instrument(span))),
        }
    }
}

/// Promotes, discards or keeps a staged copy whose move has ended.
async fn settle(node: &Node, assigned: &Assigned, staged: &Staged) -> Result<(), MoveError> {
    let (volume, id) = (&staged.volume, staged.volume.id());
    let receipt = node.transfer.receipt(staged).await?;
    let record = assigned
        .assignments
        .volumes
        .iter()
        .find(|record| record.id == id);
    let identity = node.identity.peer();
    let origin = Origin {
        cluster_id: &identity.cluster_id,
        epoch: assigned.epoch,
        node_id: &identity.node_id,
    };
    match plan::fate(origin, volume.generation, receipt.as_ref(), record) {
        Fate::Promote => node.copies.promote(&volume.name).await?,
        Fate::Discard => node.copies.discard(&volume.name).await?,
        Fate::Keep => {
            let kept_as = node.copies.keep(&volume.name).await?;
            tracing::warn!(
                volume = volume.name,
                kept_as,
                "the cluster's state does not show how the volume's move ended; keeping the received copy"
            );
        }
        Fate::Leave => {
            tracing::warn!(
                volume = volume.name,
                data = %staged.data.display(),
                "the received copy of the volume has no receipt, and is not used; to replace it, move \
                 the volume to this node again"
            );
        }
    }
    Ok(())
}
