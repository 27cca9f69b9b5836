//! Who leads, whom it hears, and when a snapshot is due.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics};
use swarm_proto::NodeId;
use swarm_store::{Leadership, Member};
use tokio::time::Instant;

use super::{Group, Progress};
use crate::types::TypeConfig;
use crate::weight::{Due, Lull, Work};

impl Group {
    /// Publishes who leads and where members are, asks for snapshots when they are due, and cuts
    /// off what the log need not keep behind them, until this member stops.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut metrics = self.raft.metrics();
        let mut asked = Work::default();
        let mut lull = Lull::new();
        let mut cut = 0;
        loop {
            let (leadership, purged, snapshot, running, rank) = {
                let metrics = metrics.borrow_watched();
                for (&raft_id, peer) in metrics.membership_config.nodes() {
                    self.pool.locate(raft_id, &peer.addr);
                }
                (
                    self.leadership_of(&metrics),
                    metrics.purged.map_or(0, |id| id.index),
                    metrics.snapshot.map_or(0, |id| id.index),
                    metrics.running_state.clone(),
                    metrics
                        .membership_config
                        .voter_ids()
                        .filter(|id| *id < self.raft_id)
                        .count() as u64,
                )
            };
            self.publish(leadership);
            if let Err(error) = running {
                if !self.stop.is_cancelled() {
                    self.fatal.report("the raft core", &self.dir, error);
                }
                break;
            }
            // An error means that the core has stopped, which the next look shows.
            asked.index = asked.index.max(snapshot);
            let (now, dispensable) = {
                let scales = self.scales.lock();
                (scales.work(), scales.dispensable())
            };
            let due = self.snapshot_due();
            let objects = self.store.state().count() as u64;
            let proportionate = due
                .in_proportion(self.scales.lock().snapshot_bytes(), objects)
                .after_others(rank);
            // What it costs is no matter when there is nothing else to do.
            if proportionate.is_due(asked, now)
                || (lull.is(Instant::now(), asked, now, rank) && due.is_due(asked, now))
            {
                asked = now;
                let _ = self.raft.trigger().snapshot().await;
            }
            // The core keeps entries by their number.
            let dispensable = dispensable.map_or(0, |index| index.min(snapshot));
            if snapshot > cut && dispensable > purged {
                let _ = self.raft.trigger().purge_log(dispensable).await;
            }
            cut = snapshot;
            tokio::select! {
                () = self.stop.cancelled() => break,
                changed = metrics.changed() => if changed.is_err() { break },
                // A lost quorum shows by nothing happening.
                () = tokio::time::sleep(self.timing.election_max) => {}
            }
        }
        // Out of the watch first: publishing while it is borrowed would wait for itself.
        let last = self.leadership.borrow().clone();
        self.publish(Leadership {
            leader: None,
            is_leader: false,
            ..last
        });
    }

    pub(super) fn publish(&self, new: Leadership) {
        self.leadership.send_if_modified(|old| {
            let changed = *old != new;
            if changed {
                tracing::info!(
                    term = new.term,
                    is_leader = new.is_leader,
                    leader = new.leader.as_ref().map_or("none", |leader| &leader.node_id),
                    "raft leadership"
                );
                *old = new;
            }
            changed
        });
    }

    pub(super) fn snapshot_due(&self) -> Due {
        let state = self.store.state();
        let spec = state.cluster().and_then(|cluster| cluster.spec.as_ref());
        let entries = spec
            .and_then(|spec| spec.snapshot_interval)
            .filter(|&interval| interval > 0);
        Due {
            entries: entries.unwrap_or(self.snapshot_due.entries),
            ..self.snapshot_due
        }
    }

    pub(super) fn leadership_of(&self, metrics: &RaftMetrics<TypeConfig>) -> Leadership {
        let term = metrics.current_term;
        // The first entry of a term is its leader's own: once that is applied,
        // so is everything committed before the term.
        let applied_own = metrics
            .last_applied
            .is_some_and(|id| id.leader_id.term == term);
        let leader = metrics.current_leader.and_then(|id| {
            members_of(metrics, self.raft_id, self.reach_window())
                .into_iter()
                .find(|member| member.raft_id == id)
                // Reachability is not part of who leads.
                .map(|member| Member {
                    reachable: true,
                    ..member
                })
        });
        Leadership {
            term,
            is_leader: metrics.state.is_leader() && applied_own && self.has_quorum(metrics),
            leader,
        }
    }

    /// Leader: whether a quorum has answered lately.
    pub(super) fn has_quorum(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        let alone = metrics.membership_config.voter_ids().count() == 1;
        let patience = (self.timing.election_max * 4).max(Duration::from_secs(2));
        alone
            || metrics
                .last_quorum_acked
                .is_some_and(|acked| acked.elapsed() < patience)
    }

    /// A leader has been heard.
    pub(crate) fn hear(&self) {
        *self.heard.lock() = Instant::now();
    }

    /// Whether there has been no leader for so long that this member may have been taken out of
    /// the group meanwhile: nobody tells it.
    pub(crate) fn in_doubt(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state.is_leader() {
            return !self.has_quorum(&metrics);
        }
        // Others would have been elected meanwhile. To ask for nothing costs next to nothing.
        self.heard.lock().elapsed() >= self.timing.election_max * 4
    }

    /// A member that has not answered for this long counts as unreachable.
    pub(super) fn reach_window(&self) -> Duration {
        (self.timing.election_max * 3).max(Duration::from_millis(1500))
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        members_of(&metrics, self.raft_id, self.reach_window())
    }

    pub(crate) fn progress(&self) -> Progress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.log_id();
        Progress {
            voted_term: metrics.vote.leader_id().term,
            last_index: metrics.last_log_index.unwrap_or(0),
            committed: metrics.local_committed.map_or(0, |id| id.index),
            membership: membership.as_ref().map_or(0, |id| id.index),
        }
    }

    /// Leader: the last entry that a member is known to have.
    pub(crate) fn matched(&self, raft_id: u64) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref()?.get(&raft_id)?.as_ref()?;
        Some(matched.index)
    }

    /// The address of the leader, unless this one leads or none is known.
    pub(crate) fn leader_addr(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|&id| id != self.raft_id)?;
        let peer = metrics.membership_config.get_node(&leader)?;
        Some(peer.addr.clone())
    }
}

pub(super) fn members_of(
    metrics: &RaftMetrics<TypeConfig>,
    me: u64,
    reach_window: Duration,
) -> Vec<Member> {
    let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    let reachable = |id: u64| match &metrics.heartbeat {
        // Only a leader has heartbeats.
        None => true,
        Some(_) if id == me => true,
        Some(heartbeats) => heartbeats
            .get(&id)
            .copied()
            .flatten()
            .is_some_and(|heard| heard.elapsed() < reach_window),
    };
    metrics
        .membership_config
        .nodes()
        .map(|(&raft_id, peer)| Member {
            raft_id,
            node_id: NodeId::from(&peer.node_id),
            addr: peer.addr.clone(),
            voter: voters.contains(&raft_id),
            reachable: reachable(raft_id),
        })
        .collect()
}

/// Leader: whether every other voter has answered it since it was elected.
pub(super) fn all_heard(metrics: &RaftMetrics<TypeConfig>, me: u64) -> bool {
    let Some(heartbeats) = &metrics.heartbeat else {
        return true;
    };
    let mut voters = metrics.membership_config.voter_ids();
    voters.all(|id| id == me || heartbeats.get(&id).copied().flatten().is_some())
}
