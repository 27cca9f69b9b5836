//! The loop on every manager that reports its agents' heartbeats to the leader, and measures the
//! round trip to it.

use std::time::{Duration, Instant};

use swarm_proto::NodeId;
use swarm_proto::liveness::{allowance_of, to_millis};
use swarm_proto::v1::LivenessReport;
use swarm_proto::v1::liveness_client::LivenessClient;
use swarm_store::Leadership;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::leader_contact::LeaderContact;
use super::stalls::TICK;
use super::time::{heartbeat_period, now};
use super::{Liveness, PendingReport, REPORT_RETRY, REPORT_TIMEOUT};
use crate::timing::{BATCH_DELAY, DEMOTION_DELAY, REPORT_TIMEOUT_MIN};

/// The reason why a report did not reach the leader.
enum ReportError {
    /// A transient failure.
    Later(String),
    /// The leader does not accept this node as a manager.
    Demoted(String),
}

impl ReportError {
    fn later(reason: &str) -> Self {
        Self::Later(reason.to_owned())
    }
}

impl Liveness {
    async fn publish_period(&self) {
        let store = self.shared.consensus.store();
        let mut state = store.state();
        loop {
            let period = heartbeat_period(&state);
            self.shared
                .period
                .send_if_modified(|old| std::mem::replace(old, period) != period);
            state = store.wait_for(state.index() + 1).await;
        }
    }

    async fn measure_stalls(&self) {
        loop {
            let interval = self.shared.period.borrow().mul_f64(TICK);
            self.shared.stalls.lock().tick(now(), interval);
            tokio::time::sleep(interval).await;
        }
    }

    /// Sends reports to the leader until cancelled. Runs on every manager.
    pub(in crate::dispatcher) async fn run_reporter(self, cancel: CancellationToken) {
        tokio::select! {
            biased;
            () = self.report_until_cancelled(cancel) => {}
            () = self.publish_period() => {}
            () = self.measure_stalls() => {}
        }
    }

    async fn report_until_cancelled(&self, cancel: CancellationToken) {
        let mut leadership = self.shared.consensus.leadership();
        let mut client: Option<(String, LivenessClient<Channel>)> = None;
        let mut refused_since = None;
        let (mut failed, mut stalls_reported) = (false, Duration::ZERO);
        loop {
            let period = heartbeat_period(&self.shared.consensus.store().state());
            let wait = if failed {
                period.mul_f64(REPORT_RETRY)
            } else {
                period
            };
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
                () = self.period_shortened(period) => {}
                // Wait briefly to batch further urgent events.
                () = self.shared.urgent.notified() => tokio::time::sleep(BATCH_DELAY).await,
                // Report at once to a new leader, so that it need not wait a full period.
                changed = leadership.changed() => if changed.is_err() { return },
            }
            let begun = now();
            let allowance = self.shared.contact.lock().delays.allowance();
            let mut reported = std::mem::take(&mut *self.shared.pending.lock());
            let stalls = self.shared.stalls.lock().total(begun);
            let report = LivenessReport {
                stalled_ms: to_millis(stalls.saturating_sub(stalls_reported)),
                node_ids: reported.nodes.keys().map(NodeId::to_string).collect(),
                revisions: reported.nodes.values().copied().collect(),
                allowances_ms: std::mem::take(&mut reported.allowances_ms),
                allowance_ms: to_millis(allowance),
                left: reported.left.iter().map(NodeId::to_string).collect(),
            };
            let timeout = period.mul_f64(REPORT_TIMEOUT).max(REPORT_TIMEOUT_MIN) + allowance / 3;
            let sending = self.send(report, &leadership, &mut client, timeout);
            let sent = tokio::select! {
                () = cancel.cancelled() => return,
                sent = sending => sent,
                never = self.watch_overdue(&leadership, period) => never,
            };
            failed = sent.is_err();
            match sent.as_ref() {
                Ok(&by_itself) => self.accepted(by_itself),
                Err(_) => self.not_accepted(&leadership, period),
            }
            match sent {
                Ok(_) => {
                    (refused_since, stalls_reported) = (None, stalls);
                    let nodes = reported.nodes.into_keys();
                    self.shared.contact.lock().renew(nodes, begun, period);
                }
                Err(ReportError::Demoted(reason))
                    if refused_since.get_or_insert_with(Instant::now).elapsed()
                        < DEMOTION_DELAY =>
                {
                    tracing::debug!(reason, "the leader rejected the liveness report");
                    self.requeue(reported);
                }
                Err(ReportError::Demoted(reason)) => {
                    // Raft does not notify a member that it was removed. Unless the sessions end
                    // here, the connected agents, including this node's own, would never receive
                    // another update.
                    tracing::info!(
                        reason,
                        "this node is no longer a manager; closing its agents' sessions"
                    );
                    cancel.cancel();
                    return;
                }
                Err(ReportError::Later(reason)) => {
                    tracing::debug!(reason, "the liveness report did not reach the leader");
                    self.requeue(reported);
                }
            }
        }
    }

    /// Updates the contact while a report is overdue. The report itself keeps going, because a new
    /// connection would take longer still.
    async fn watch_overdue(&self, leadership: &watch::Receiver<Leadership>, period: Duration) -> ! {
        tokio::time::sleep(period.mul_f64(REPORT_TIMEOUT)).await;
        loop {
            self.not_accepted(leadership, period);
            tokio::time::sleep(period.mul_f64(REPORT_RETRY)).await;
        }
    }

    /// Records that a leader accepted a report. `by_itself` means that this manager is the leader.
    fn accepted(&self, by_itself: bool) {
        self.shared.contact.lock().accepted(now(), by_itself);
        let changed = |before: &mut LeaderContact| {
            std::mem::replace(before, LeaderContact::Connected) != LeaderContact::Connected
        };
        if self.shared.leader_contact.send_if_modified(changed) {
            tracing::info!("contact with the leader is restored");
        }
    }

    /// Records that no leader accepted a report.
    fn not_accepted(&self, leadership: &watch::Receiver<Leadership>, period: Duration) {
        let leader = leadership.borrow().leader.clone();
        let another = leader.is_some_and(|leader| leader.node_id != self.shared.node_id);
        let leader_contact = self
            .shared
            .contact
            .lock()
            .leader_contact(now(), period, another);
        let worse = |before: &mut LeaderContact| {
            let worse = *before < leader_contact;
            *before = leader_contact.max(*before);
            worse
        };
        if self.shared.leader_contact.send_if_modified(worse) {
            match leader_contact {
                LeaderContact::Connected => {}
                LeaderContact::Uncertain => {
                    tracing::warn!(
                        "no leader has accepted this manager's recent reports; redirecting some agents to other managers"
                    );
                }
                LeaderContact::Lost => {
                    tracing::warn!(
                        "lost contact with the leader; redirecting all agents to other managers"
                    );
                }
            }
        }
    }

    /// Delivers a report. Returns whether this manager is itself the leader that accepted it.
    async fn send(
        &self,
        report: LivenessReport,
        leadership: &watch::Receiver<Leadership>,
        client: &mut Option<(String, LivenessClient<Channel>)>,
        timeout: Duration,
    ) -> Result<bool, ReportError> {
        let now = leadership.borrow().clone();
        // A manager that is elected but not ready must not dial itself: its recorded address may be
        // a former one, and the timeout would delay the next report.
        let is_elected = now
            .leader
            .iter()
            .any(|leader| leader.node_id == self.shared.node_id);
        if now.is_leader || is_elected {
            return if now.is_leader && self.receive(report, &self.shared.node_id) {
                Ok(true)
            } else {
                Err(ReportError::later(
                    "this manager has just become the leader and is not ready yet",
                ))
            };
        }
        let leader = now
            .leader
            .ok_or_else(|| ReportError::later("there is no leader"))?;
        let is_open = client
            .as_ref()
            .is_some_and(|(addr, _)| *addr == leader.addr);
        let mut connected = match client.take() {
            Some((addr, connected)) if addr == leader.addr => connected,
            _ => LivenessClient::new(
                (self.shared.connect)(&leader.addr).map_err(ReportError::Later)?,
            ),
        };
        let begun = Instant::now();
        let mut changes = leadership.clone();
        let replaced = async {
            let is_other = |now: &Leadership| now.leader.iter().any(|new| new.addr != leader.addr);
            let _ = changes.wait_for(is_other).await;
        };
        let response = tokio::select! {
            response = tokio::time::timeout(timeout, connected.report(report)) => response,
            () = replaced => return Err(ReportError::later("the leader has changed")),
        };
        match response {
            Ok(Ok(ack)) => {
                if is_open {
                    self.shared.contact.lock().delays.record(begun.elapsed())
                } else {
                    // This report included the handshakes, so measure with another.
                    self.shared.urgent.notify_one()
                }
                let allowance = allowance_of(ack.get_ref().cluster_allowance_ms);
                self.shared.allowance.send_replace(allowance);
                *client = Some((leader.addr, connected));
                Ok(false)
            }
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                Err(ReportError::Demoted(status.message().to_owned()))
            }
            Ok(Err(status)) => Err(ReportError::Later(status.to_string())),
            Err(_) => Err(ReportError::later("the liveness report timed out")),
        }
    }

    /// After a failed report, queues its "node has left" entries again, except for nodes that have
    /// since reconnected.
    fn requeue(&self, mut reported: PendingReport) {
        let mut pending = self.shared.pending.lock();
        reported
            .left
            .retain(|node| !pending.nodes.contains_key(node));
        // Heartbeats are not requeued, because they may be stale by the next report.
        pending.left.append(&mut reported.left);
    }
}
