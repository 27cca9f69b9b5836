//! Tracks leadership and the reachability of members, and triggers snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics};
use swarm_proto::NodeId;
use swarm_store::{Leadership, Member};
use tokio::time::Instant;

use super::minority_leader::MinorityLeader;
use super::{Group, Progress};
use crate::snapshot_policy::{AppliedTotals, IdleTimer, SnapshotThresholds};
use crate::timing::LEASE_MAX;
use crate::types::TypeConfig;

impl Group {
    /// Publishes leadership changes and member addresses, triggers snapshots when they are due, and
    /// purges log entries that a snapshot covers. Runs until this member stops.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut metrics = self.raft.metrics();
        let mut last_snapshot = AppliedTotals::default();
        let mut idle_timer = IdleTimer::new();
        let mut minority_leader = MinorityLeader::default();
        let mut cut = 0;
        loop {
            let (leadership, purged, snapshot, running, rank) = {
                let metrics = metrics.borrow_watched();
                for (&raft_id, peer) in metrics.membership_config.nodes() {
                    self.pool.set_address(raft_id, &peer.addr);
                }
                let lacks_quorum = metrics.state.is_leader() && !self.has_quorum(&metrics);
                self.pool.pause_replication(minority_leader.is_paused(
                    lacks_quorum.then_some(metrics.current_term),
                    metrics.membership_config.voter_ids().count(),
                    self.longest_lease(),
                    Instant::now(),
                ));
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
            // The `trigger()` calls below fail only if openraft has stopped, which the next
            // iteration detects, so their errors are ignored.
            last_snapshot.index = last_snapshot.index.max(snapshot);
            let (now, purgeable) = {
                let meter = self.meter.lock();
                (meter.totals(), meter.purgeable())
            };
            let due = self.snapshot_thresholds();
            let objects = self.store.state().count() as u64;
            let proportionate = due
                .scaled_to_state(self.meter.lock().snapshot_bytes(), objects)
                .staggered(rank);
            // While the cluster is idle, a snapshot delays no requests, so use the lower
            // thresholds that are not scaled to the size of the state.
            if proportionate.is_due(last_snapshot, now)
                || (idle_timer.is_idle(Instant::now(), last_snapshot, now, rank)
                    && due.is_due(last_snapshot, now))
            {
                last_snapshot = now;
                let _ = self.raft.trigger().snapshot().await;
            }
            // openraft limits the retained log only by entry count, so apply the byte limit here.
            let purgeable = purgeable.map_or(0, |index| index.min(snapshot));
            if snapshot > cut && purgeable > purged {
                let _ = self.raft.trigger().purge_log(purgeable).await;
            }
            cut = snapshot;
            tokio::select! {
                () = self.stop.cancelled() => break,
                changed = metrics.changed() => if changed.is_err() { break },
                // Losing the quorum raises no event, so poll as well.
                () = tokio::time::sleep(self.timing.election_max) => {}
            }
        }
        // Clone first: publishing while the watch channel is borrowed would deadlock.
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

    pub(super) fn snapshot_thresholds(&self) -> SnapshotThresholds {
        let state = self.store.state();
        let spec = state.cluster().and_then(|cluster| cluster.spec.as_ref());
        let entries = spec
            .and_then(|spec| spec.snapshot_interval)
            .filter(|&interval| interval > 0);
        SnapshotThresholds {
            entries: entries.unwrap_or(self.snapshot_thresholds.entries),
            ..self.snapshot_thresholds
        }
    }

    pub(super) fn leadership_of(&self, metrics: &RaftMetrics<TypeConfig>) -> Leadership {
        let term = metrics.current_term;
        // A new leader begins its term with a no-op entry. Once an entry of the current term is
        // applied, so is everything committed in earlier terms.
        let applied_own = metrics
            .last_applied
            .is_some_and(|id| id.leader_id.term == term);
        let leader = metrics.current_leader.and_then(|id| {
            members_of(metrics, self.raft_id, self.reach_window())
                .into_iter()
                .find(|member| member.raft_id == id)
                // Always report true, or a reachability change would look like a new leader.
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

    /// Returns whether a quorum has recently acknowledged this leader.
    pub(super) fn has_quorum(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        let alone = metrics.membership_config.voter_ids().count() == 1;
        let timeout = (self.timing.election_max * 4).max(Duration::from_secs(2));
        // A deposed leader renews the leases of agents until this time has passed, so it must stay
        // within the margin of `--on-silence stop`. openraft takes no write after it either.
        let timeout = self.pool.stretch(timeout).min(LEASE_MAX).max(timeout);
        alone
            || metrics
                .last_quorum_acked
                .is_some_and(|acked| acked.elapsed() < timeout)
    }

    /// Records contact with a leader.
    pub(crate) fn record_leader_contact(&self) {
        *self.last_leader_contact.lock() = Instant::now();
    }

    /// Returns whether leader contact has been lost for long enough that this member may have been
    /// removed from the group. Removed members are not notified.
    pub(crate) fn has_lost_leader_contact(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state.is_leader() {
            return !self.has_quorum(&metrics);
        }
        // The timeout leaves time for an election. It need not be longer, because an unnecessary
        // membership check is cheap.
        let timeout = self.pool.stretch(self.timing.election_max * 4);
        self.last_leader_contact.lock().elapsed() >= timeout
    }

    /// Returns the time without a response after which a member counts as unreachable.
    pub(super) fn reach_window(&self) -> Duration {
        let on_a_lan = (self.timing.election_max * 3).max(Duration::from_millis(1500));
        self.pool.stretch(on_a_lan)
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut members = members_of(&metrics, self.raft_id, self.reach_window());
        for member in members.iter_mut().filter(|member| member.reachable) {
            member.round_trip = self.pool.paths().round_trip(member.raft_id, Instant::now());
        }
        members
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

    /// Returns the last log index replicated to a member. Known only on the leader.
    pub(crate) fn matched(&self, raft_id: u64) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref()?.get(&raft_id)?.as_ref()?;
        Some(matched.index)
    }

    /// Returns the leader's address; `None` if this member is the leader or no leader is known.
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
        // Only the leader tracks heartbeats; followers report every member as reachable.
        None => true,
        Some(_) if id == me => true,
        Some(heartbeats) => heartbeats
            .get(&id)
            .copied()
            .flatten()
            .is_some_and(|acked| acked.elapsed() < reach_window),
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
            round_trip: None,
        })
        .collect()
}

/// Returns whether every other voter has responded to this leader since its election.
pub(super) fn all_responded(metrics: &RaftMetrics<TypeConfig>, me: u64) -> bool {
    let Some(heartbeats) = &metrics.heartbeat else {
        return true;
    };
    let mut voters = metrics.membership_config.voter_ids();
    voters.all(|id| id == me || heartbeats.get(&id).copied().flatten().is_some())
}
