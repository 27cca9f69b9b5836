//! Reports users' access to this node's tasks to the managers, for `swarm audit`.
//!
//! Access works without a manager, because an outage is when it is needed. Its reports then wait in
//! memory.

use swarm_proto::hidden::program_name;
use swarm_proto::names::task_short_name;
use swarm_proto::v1::task_access::Kind;
use swarm_proto::v1::tasks_client::TasksClient;
use swarm_proto::v1::{Author, ReportAccessRequest, Task, TaskAccess};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use crate::manager_link::ManagerLink;
use crate::timing::{AUDIT_WAIT, LINK_BACKOFF};

/// Maximum number of reports that wait for a manager.
const WAITING_MAX: usize = 10_000;

struct Report {
    user: Author,
    access: TaskAccess,
    at: Instant,
    /// Dropped once the report is no longer waiting.
    _sent: oneshot::Sender<()>,
}

/// The queue of reports. Clones share it.
#[derive(Clone)]
pub struct Audit {
    queue: mpsc::Sender<Report>,
    link: ManagerLink,
}

impl Audit {
    /// Creates the queue, and the loop that sends its reports.
    pub(crate) fn new(link: ManagerLink) -> (Self, impl Future<Output = ()>) {
        let (queue, mut reports) = mpsc::channel(WAITING_MAX);
        let audit = Self {
            queue,
            link: link.clone(),
        };
        let sending = async move {
            while let Some(report) = reports.recv().await {
                send(&link, &report).await;
            }
        };
        (audit, sending)
    }

    /// Records that `user` starts `command` in a task, or attaches to its main process if there is no
    /// command. While the managers have a leader, waits briefly for the record.
    pub async fn record(&self, user: Author, task: &Task, command: &[String], terminal: bool) {
        let (kind, verb) = if command.is_empty() {
            (Kind::Attach, "attach to")
        } else {
            (Kind::Exec, "exec in")
        };
        let access = TaskAccess {
            kind: kind.into(),
            task_id: task.id.clone(),
            task_name: task_short_name(task),
            service_id: task.service_id.clone(),
            program: program_name(command),
            terminal,
            ..TaskAccess::default()
        };
        let what = format!("{verb} task {} ({})", access.task_name, task.id);
        tracing::info!(target: "audit", who = user.name, from = user.from, what);
        let (sent, is_sent) = oneshot::channel();
        let report = Report {
            user,
            access,
            at: Instant::now(),
            _sent: sent,
        };
        let is_stuck = self.queue.capacity() < WAITING_MAX;
        let has_leader = self.link.state.borrow().has_leader();
        if self.queue.try_send(report).is_err() {
            tracing::warn!(
                what,
                "too many records wait for a manager; the audit lacks this one"
            );
        } else if has_leader && !is_stuck {
            let _ = timeout(AUDIT_WAIT, is_sent).await;
        }
    }
}

/// Sends a report until a manager has accepted or refused it.
async fn send(link: &ManagerLink, report: &Report) {
    let mut backoff = LINK_BACKOFF;
    let call = |channel| async move {
        let delay = report.at.elapsed();
        let request = ReportAccessRequest {
            user: Some(report.user.clone()),
            access: Some(TaskAccess {
                delay_seconds: if delay > AUDIT_WAIT {
                    delay.as_secs()
                } else {
                    0
                },
                ..report.access.clone()
            }),
        };
        TasksClient::new(channel).report_access(request).await
    };
    while let Err(status) = link.request(call).await {
        if status.code() == Code::InvalidArgument {
            tracing::warn!(%status, "the manager has not added an access to a task to the audit");
            return;
        }
        sleep(backoff.next_delay()).await;
    }
}
