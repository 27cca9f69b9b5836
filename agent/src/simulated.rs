//! A simulated agent for benchmarking managers: the real session with a fake worker.
//!
//! The session loop, connection, heartbeats, reports and acknowledgements are real. There is no
//! local store, runtime or data plane: tasks start and stop instantly, and tables count as
//! programmed immediately. Tables are passed undecoded to the [`Observer`] and then dropped, so
//! that ten thousand agents fit into one process.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use swarm_proto::TaskId;
use swarm_proto::v1::assignment_change::Change;
use swarm_proto::v1::{NodeDescription, Task, TaskState, TaskStatus};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use super::assignments::state::LARGEST_MESSAGE;
use super::assignments::state::{AssignmentSet, SetError};
use super::assignments::tables::Programmed;
use super::session::reporter::Reporter;
use super::session::request::Request;
use crate::relay::Relay;
use crate::session::{Connector, SessionLoop, SessionState};

/// Callbacks for agent events. They run in the agents' loops and must not block.
pub trait Observer: Send + Sync + 'static {
    /// Called when a task is assigned to the agent.
    fn assigned(&self, task: &Task);
    /// The agent has applied an assignment set.
    fn applied(&self, set: &AssignmentSet);
    /// The agent has a session.
    fn registered(&self);
    /// The agent has lost its session.
    fn lost(&self, why: &str);
}

/// A simulated agent. Stops when dropped.
pub struct SimulatedAgent {
    reporter: Arc<Reporter>,
    tasks: Arc<Mutex<HashMap<TaskId, i32>>>,
    programmed: watch::Receiver<Programmed>,
    loops: [JoinHandle<()>; 2],
}

impl SimulatedAgent {
    /// Starts an agent that connects to one of the managers at `remotes`.
    pub fn start(
        remotes: Vec<String>,
        connector: Arc<dyn Connector>,
        description: NodeDescription,
        observer: Arc<dyn Observer>,
    ) -> Self {
        let reporter = Arc::new(Reporter::new(0));
        let tasks = Arc::new(Mutex::new(HashMap::new()));
        let (requests, inbox) = mpsc::channel(1);
        let (programmed, programmed_watch) = watch::channel(Programmed::default());
        let (state, session) = watch::channel(SessionState::default());
        let (_, description) = watch::channel(description);
        let session_loop = SessionLoop {
            connector,
            remotes,
            given: None,
            description,
            reporter: reporter.clone(),
            programmed: programmed_watch.clone(),
            worker: requests,
            state,
            relay: Relay::default(),
            end: CancellationToken::new(),
            cancel: CancellationToken::new(),
            leave: CancellationToken::new(),
        };
        let worker = Runner {
            held: 0,
            tasks: tasks.clone(),
            reporter: reporter.clone(),
            programmed,
            observer,
        };
        Self {
            reporter,
            tasks,
            programmed: programmed_watch,
            loops: [
                tokio::spawn(session_loop.run()),
                tokio::spawn(worker.run(inbox, session)),
            ],
        }
    }

    /// How many tasks have a status that no manager has acknowledged.
    #[must_use]
    pub fn unacknowledged(&self) -> usize {
        self.reporter.unacknowledged()
    }

    /// Returns the newest assignment revision that the agent has applied.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.programmed.borrow().revision
    }

    /// Returns the tasks that the agent runs.
    #[must_use]
    pub fn tasks(&self) -> Vec<TaskId> {
        self.tasks.lock().keys().cloned().collect()
    }

    /// Reports that a task runs, and whether its health check passes.
    pub fn report_health(&self, task: &TaskId, healthy: bool) {
        let status = TaskStatus {
            healthy,
            ..status(TaskState::Running)
        };
        self.reporter.push(task, status);
    }
}

impl Drop for SimulatedAgent {
    fn drop(&mut self) {
        self.loops.iter().for_each(JoinHandle::abort);
    }
}

struct Runner {
    /// Revision of the last assignments that were applied.
    held: u64,
    /// Each task's last reported state.
    tasks: Arc<Mutex<HashMap<TaskId, i32>>>,
    reporter: Arc<Reporter>,
    programmed: watch::Sender<Programmed>,
    observer: Arc<dyn Observer>,
}

impl Runner {
    async fn run(
        mut self,
        mut inbox: mpsc::Receiver<Request>,
        mut session: watch::Receiver<SessionState>,
    ) {
        let mut registered = false;
        loop {
            tokio::select! {
                request = inbox.recv() => match request {
                    Some(Request::Apply(set, done)) => {
                        let result = self.apply(&set);
                        // The session may have ended meanwhile.
                        let _ = done.send(result.map_err(Into::into));
                    }
                    Some(Request::Leave(_) | Request::End | Request::Halt) | None => return,
                },
                Ok(()) = session.changed() => {
                    let state = session.borrow_and_update();
                    if state.manager.is_some() != registered {
                        registered = state.manager.is_some();
                        if registered {
                            self.observer.registered()
                        } else {
                            self.observer.lost(state.last_error.as_deref().unwrap_or(""))
                        }
                    }
                }
            }
        }
    }

    fn apply(&mut self, set: &AssignmentSet) -> Result<(), SetError> {
        if set.results_in < self.held {
            return Err(SetError::Stale {
                held: self.held,
                offered: set.results_in,
            });
        }
        if !set.complete && set.applies_to != self.held {
            return Err(SetError::Gap {
                held: self.held,
                applies_to: set.applies_to,
            });
        }
        self.held = set.results_in;
        let mut tasks = self.tasks.lock();
        // Decode only this node's tasks. Network tables, which many nodes share, stay encoded.
        let own = set.messages.iter().flat_map(|message| &message.changes);
        for change in own.filter_map(|change| change.change.as_ref()) {
            match change {
                Change::Task(task) => {
                    let id = TaskId::from(&task.id);
                    let wanted = match task.desired_state() {
                        TaskState::Ready => TaskState::Ready,
                        wanted if wanted <= TaskState::Running => TaskState::Running,
                        _ => TaskState::Shutdown,
                    };
                    let before = tasks.insert(id.clone(), wanted as i32);
                    if before.is_none() {
                        self.observer.assigned(task);
                    }
                    if before != Some(wanted as i32) {
                        self.reporter.push(&id, status(wanted));
                    }
                }
                Change::RemoveTask(id) => {
                    let id = TaskId::from(id);
                    tasks.remove(&id);
                    self.reporter.forget(&id);
                }
                _ => {}
            }
        }
        drop(tasks);
        self.observer.applied(set);
        self.programmed
            .send_modify(|programmed| programmed.revision = set.results_in);
        Ok(())
    }
}

fn status(state: TaskState) -> TaskStatus {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.unwrap_or_default();
    TaskStatus {
        timestamp: Some(prost_types::Timestamp {
            seconds: i64::try_from(now.as_secs()).unwrap_or_default(),
            nanos: i32::try_from(now.subsec_nanos()).unwrap_or_default(),
        }),
        state: state.into(),
        message: "started".to_owned(),
        healthy: state == TaskState::Running,
        ..TaskStatus::default()
    }
}
