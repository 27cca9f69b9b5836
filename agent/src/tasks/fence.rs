//! Keeps moving the deadlines at which shims stop the tasks with `--on-silence stop`.
//!
//! The [supervisor](super::supervisor) stops such a task a little earlier, and drains it. The deadline
//! is for a `swarmd` that is dead or hangs. Only a lease moves it; see [`swarm_proto::liveness`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::TaskId;
use swarm_proto::liveness::{LEASE_MARGIN, RESTART_MAX};
use swarm_proto::v1::{Departure, NodeDescription, Task};
use swarm_runtime::{Deadline, Runtime};
use swarm_sys::owner::Owner;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::spec::stop_grace;
use crate::session::SessionState;

/// The supervisor's head start. With [`LEASE_MARGIN`], it must stay below the managers' margin.
const HEAD_START: Duration = Duration::from_secs(1);
/// Interval of renewals. The session does not announce each new lease, which would wake every loop.
const RENEWAL: Duration = Duration::from_millis(500);

/// The deadlines of this node's tasks.
pub(crate) struct Fences {
    runtime: Arc<dyn Runtime>,
    session: watch::Receiver<SessionState>,
    description: watch::Receiver<NodeDescription>,
    /// For each task, the time from the end of a lease until its deadline, and the least such time.
    delays: Mutex<BTreeMap<TaskId, Deadline>>,
    added: Notify,
}

/// Returns the time from which the delays count; `None` if this process has had no lease.
fn leased_until(session: &SessionState, own: Departure) -> Option<Instant> {
    let end = session.timing.granted_until?;
    // The record alone may be that of the previous process, and about to be withdrawn.
    let is_excused =
        own == Departure::Restart && session.node().is_some_and(|node| node.departure() == own);
    Some(if is_excused { end + RESTART_MAX } else { end })
}

impl Fences {
    pub fn new(
        runtime: Arc<dyn Runtime>,
        session: watch::Receiver<SessionState>,
        description: watch::Receiver<NodeDescription>,
    ) -> Self {
        Self {
            runtime,
            session,
            description,
            delays: Mutex::default(),
            added: Notify::new(),
        }
    }

    /// Gives the task a deadline if it needs one. For a task of the previous process, this must
    /// precede the first session, because it takes back the time for an announced restart.
    pub fn add(&self, task: &Task) {
        let Some(after) = task.spec.as_ref().and_then(|spec| spec.stops_after()) else {
            return;
        };
        let (id, owner) = (TaskId::from(&task.id), Owner::from(task));
        let notice = after + HEAD_START;
        let mut delays = self.delays.lock();
        let left = match self.lease_left(notice) {
            Some(left) => left,
            // A reboot has removed the deadline, and the task may have a successor by now.
            None => self
                .runtime
                .time_left(&owner)
                .unwrap_or_default()
                .min(LEASE_MARGIN + notice),
        };
        self.write(&owner, Some(Deadline { left, notice }));
        let left = notice;
        delays.insert(id, Deadline { left, notice });
        self.added.notify_one();
    }

    /// Allows the supervisor a grace period to drain a task that it has begun to stop.
    pub fn allow_drain(&self, task: &Task) {
        if let Some(delay) = self.delays.lock().get_mut(task.id.as_str()) {
            delay.left = delay.notice + stop_grace(task);
        }
        self.renew();
    }

    pub fn remove(&self, id: &TaskId) {
        if self.delays.lock().remove(id).is_some() {
            self.write(&Owner::Task(id.clone()), None);
        }
    }

    /// Renews the deadlines until cancelled.
    pub async fn run(self: Arc<Self>, cancel: CancellationToken) {
        let renewing = async {
            loop {
                if self.delays.lock().is_empty() {
                    self.added.notified().await;
                }
                sleep(RENEWAL).await;
                self.renew();
            }
        };
        let mut session = self.session.clone();
        // swarmd exits as soon as its restart is recorded.
        let following = async {
            while session.changed().await.is_ok() {
                self.renew();
            }
        };
        let both = async { tokio::join!(renewing, following) };
        cancel.run_until_cancelled(both).await;
        self.renew();
    }

    /// Returns the time until `delay` after the end of the lease.
    fn lease_left(&self, delay: Duration) -> Option<Duration> {
        let own = self.description.borrow().departure();
        let now = Instant::now();
        let end = leased_until(&self.session.borrow(), own)?;
        Some(
            end.checked_add(delay)
                .map_or(delay, |at| at.saturating_duration_since(now)),
        )
    }

    fn renew(&self) {
        for (id, delay) in &*self.delays.lock() {
            // Writing a deadline that has passed would move it to the present.
            if let Some(left) = self.lease_left(delay.left).filter(|left| !left.is_zero()) {
                self.write(&Owner::Task(id.clone()), Some(Deadline { left, ..*delay }));
            }
        }
    }

    fn write(&self, owner: &Owner, deadline: Option<Deadline>) {
        if let Err(error) = self.runtime.set_deadline(owner, deadline) {
            tracing::warn!(task = %owner, %error, "cannot set the deadline of --on-silence stop");
        }
    }
}
