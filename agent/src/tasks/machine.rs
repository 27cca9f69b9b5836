//! The lifecycle state machine of a task.
//!
//! Pure: step results and desired state come in as [`Event`]s, and [`super::driver`] performs the
//! resulting [`Action`]s. Does no I/O and reads no clock.
//!
//! Startup: pull the image and create the sandbox, mount the volumes, create the container, wait
//! for the desired state RUNNING and for earlier writers of the volumes to exit, start. Shutdown,
//! for any reason: stop the container, remove the sandbox, then save and report the terminal status.
//! This order keeps an address from being reassigned while in use.
//!
//! Before a container that receives network traffic is stopped, the machine waits until the
//! managers withdraw it from load balancing (or a timeout expires), then until its connections
//! close (or the grace period ends). An exited container is kept for its logs until the task is
//! unassigned. A container starts again only as [`restart`] describes.

mod messages;
mod mounts;
mod restart;
mod status;

use swarm_proto::TaskId;
use swarm_proto::bug_injection::Bug;
use swarm_proto::task_restart::{CONTAINER_LOST, HOST_RESTARTED, RESTART_REQUESTED};
use swarm_proto::v1::{KeptVolume, PortConfig, Readiness, Reason, TaskState, TaskStatus};
use swarm_proto::volume_state::WAITS_FOR_VOLUME;
use swarm_proto::writers::WAITS_FOR_WRITER;
use swarm_runtime::{ContainerState, Exit, Fence};

pub use self::messages::{Action, DesiredState, Event, Prepare, StepFailure};
use self::status::{describe_last_check, fenced, reason, terminal};
use crate::assignments::store::TaskRecord;
use crate::tasks::image_volumes::Seed;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Image {
    Absent,
    Pulling,
    Present,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SandboxStep {
    /// The sandbox was never created, or has been removed.
    Absent,
    /// The sandbox may exist, for example from a previous run of the agent.
    Unknown,
    Creating,
    Created,
    Removing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContainerStep {
    Absent,
    Mounting,
    Mounted,
    Creating,
    Created,
    Starting,
    Running,
    Stopping,
    Exited,
    /// Mounting, creating or starting stopped halfway, and the remains must be removed.
    Broken,
    Removing,
}

/// The progress of a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    NotBegun,
    Pending,
    Over,
}

/// The lifecycle state of one task.
#[derive(Clone, Debug)]
pub struct Machine {
    id: TaskId,
    target: DesiredState,
    status: TaskStatus,
    started: bool,
    /// As in [`TaskRecord`].
    warnings: Vec<Reason>,
    image_volumes: Vec<String>,
    kept_volumes: Vec<KeptVolume>,
    seeds: Vec<Seed>,
    image: Image,
    net: SandboxStep,
    container: ContainerStep,
    pid: i32,
    exit: Option<Exit>,
    ports: Vec<PortConfig>,
    /// Number of networks of the sandbox that is being created.
    sandbox_networks: usize,
    /// The terminal status to report, once it is decided.
    ending: Option<TaskStatus>,
    /// Whether the preparation steps have been cancelled.
    cancelled: bool,
    writers: Wait,
    /// The wait for a decision about a restart; `Over` if there is to be none.
    restart: Wait,
    saving_start: bool,
    start_saved: bool,
    watching: bool,
    checking: bool,
    awaiting_withdrawal: bool,
    draining: bool,
    drained: bool,
    /// Whether the unhealthy task has left load balancing; `None` until the task turns unhealthy.
    out_of_rotation: Option<bool>,
    stop_attempts: u32,
    finishing: bool,
    forgetting: bool,
    forgotten: bool,
}

impl Machine {
    /// Creates the machine from a task's stored record and container. Both are empty for a new
    /// task.
    #[must_use]
    pub fn new(
        id: TaskId,
        target: DesiredState,
        record: &TaskRecord,
        container: Option<ContainerState>,
    ) -> Self {
        let status = record.status.clone().unwrap_or(TaskStatus {
            state: TaskState::Assigned as i32,
            ..Default::default()
        });
        let fresh = record.status.is_none() && container.is_none();
        let ended = terminal(&status);
        let mut machine = Self {
            id,
            target,
            started: record.started,
            warnings: record.warnings.clone(),
            image_volumes: record.image_volumes.clone(),
            kept_volumes: record.kept_volumes.clone(),
            seeds: record.seeds.clone(),
            image: Image::Absent,
            // At agent startup, reconciliation has already removed the sandboxes of ended tasks.
            net: if fresh || ended {
                SandboxStep::Absent
            } else {
                SandboxStep::Unknown
            },
            container: ContainerStep::Absent,
            pid: status.container.as_ref().map_or(0, |c| c.pid),
            exit: None,
            ports: status.ports.clone(),
            sandbox_networks: 0,
            ending: None,
            cancelled: false,
            writers: Wait::NotBegun,
            restart: Wait::NotBegun,
            saving_start: false,
            start_saved: record.started,
            watching: false,
            checking: false,
            awaiting_withdrawal: false,
            draining: false,
            drained: false,
            out_of_rotation: None,
            stop_attempts: 0,
            finishing: false,
            forgetting: false,
            forgotten: false,
            status,
        };
        match container {
            None if machine.started && !ended => {
                let text = "task: the container no longer exists on this node".to_owned();
                machine.fail(TaskState::Failed, StepFailure::new(CONTAINER_LOST, text));
            }
            None => {}
            Some(ContainerState::Created) => {
                machine.image = Image::Present;
                machine.container = ContainerStep::Created;
            }
            Some(ContainerState::Running { pid }) => {
                machine.image = Image::Present;
                machine.started = true;
                machine.pid = pid;
                machine.container = ContainerStep::Running;
            }
            Some(ContainerState::Exited(exit)) => {
                machine.image = Image::Present;
                machine.started = true;
                machine.exited(exit);
            }
        }
        machine
    }

    /// Records that the host has ended the container that has just been found exited.
    pub fn interrupted(&mut self) {
        if self.container == ContainerStep::Exited && self.ending.take().is_some() {
            self.restart = Wait::Over;
            let text = "task: the host went down".to_owned();
            self.fail(TaskState::Failed, StepFailure::new(HOST_RESTARTED, text));
        }
    }

    /// Records the state of the fence of the container that has just been found.
    pub fn found_fence(&mut self, fence: Fence) {
        if terminal(&self.status) {
            return;
        }
        self.status.fenced = fence != Fence::Absent;
        if fence == Fence::Tripped {
            self.ending = Some(fenced());
        }
    }

    /// The newest status.
    #[must_use]
    pub fn status(&self) -> &TaskStatus {
        &self.status
    }

    /// Returns the record to persist.
    #[must_use]
    pub fn record(&self) -> TaskRecord {
        TaskRecord {
            status: Some(self.status.clone()),
            started: self.started && !Bug::StartForgotten.enabled(),
            warnings: self.warnings.clone(),
            image_volumes: self.image_volumes.clone(),
            kept_volumes: self.kept_volumes.clone(),
            seeds: self.seeds.clone(),
        }
    }

    /// Whether the task is completely removed.
    #[must_use]
    pub fn is_forgotten(&self) -> bool {
        self.forgotten
    }

    /// Whether a sandbox exists or may exist.
    #[must_use]
    pub fn has_sandbox(&self) -> bool {
        self.net != SandboxStep::Absent
    }

    /// Whether the container's main process is running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(
            self.container,
            ContainerStep::Running | ContainerStep::Stopping
        )
    }

    /// Whether none of the task's processes runs, or will run without waiting for other writers.
    #[must_use]
    pub fn has_stopped_writing(&self) -> bool {
        self.container == ContainerStep::Exited || terminal(&self.status)
    }

    /// Whether the task can serve no new connection. A task that is waiting for its withdrawal or
    /// draining its connections still serves.
    fn has_stopped_serving(&self) -> bool {
        let is_ending = self.ending.is_some() || terminal(&self.status);
        is_ending && (self.container != ContainerStep::Running || self.out_of_rotation.is_some())
    }

    fn is_unwanted(&self) -> bool {
        self.target.removed || self.target.desired >= TaskState::Shutdown as i32
    }

    /// Handles an event and returns the resulting actions.
    pub fn on(&mut self, event: Event) -> Vec<Action> {
        match event {
            Event::Desired(target) => {
                if target.networks != self.target.networks && self.net == SandboxStep::Created {
                    self.net = SandboxStep::Unknown;
                }
                // The desired state only advances, even if a lagging manager sends an older one.
                self.target = DesiredState {
                    desired: self.target.desired.max(target.desired),
                    withdrawn: self.target.withdrawn || target.withdrawn,
                    ..target
                };
            }
            Event::Replace if self.is_unwanted() || terminal(&self.status) => {}
            Event::Replace => {
                let text = "its container was restarted, which replaces the task";
                self.target.desired = TaskState::Shutdown.into();
                self.ending.get_or_insert(TaskStatus {
                    state: TaskState::Shutdown.into(),
                    message: "shutdown".to_owned(),
                    reason: Some(reason(RESTART_REQUESTED, &self.id, text)),
                    ..Default::default()
                });
            }
            Event::WithdrawalTimedOut => self.target.withdrawn = true,
            Event::StillServing(count) => {
                let connections = if count == 1 {
                    "connection"
                } else {
                    "connections"
                };
                let text = format!("waiting for {count} {connections} to close");
                self.status.reason = Some(reason("waiting-for-connections", &self.id, &text));
                self.status.message = text;
                return vec![Action::Report(self.status.clone())];
            }
            Event::Drained => self.drained = true,
            Event::ImageReady => self.image = Image::Present,
            Event::SandboxReady(ports) => {
                // A port may have been published meanwhile, which adds the ingress network.
                self.net = if self.sandbox_networks == self.target.networks {
                    SandboxStep::Created
                } else {
                    SandboxStep::Unknown
                };
                self.ports = ports;
            }
            // The sandbox of an adopted task existed before the attempt.
            Event::SandboxAbandoned => self.net = SandboxStep::Unknown,
            Event::WaitingForVolume(text) if self.container == ContainerStep::Mounting => {
                return self.report_waiting(reason(WAITS_FOR_VOLUME, &self.id, &text));
            }
            Event::WaitingForWriter(task) if self.writers == Wait::Pending => {
                let text =
                    format!("waiting for task {task} to exit, which writes to the same data");
                // The managers stop that task, if this one is to replace it.
                return self.report_waiting(reason(WAITS_FOR_WRITER, &task, &text));
            }
            Event::WaitingForVolume(_) | Event::WaitingForWriter(_) => return Vec::new(),
            Event::Admitted => (self.writers, self.status.reason) = (Wait::Over, None),
            Event::Restart(at) => return self.begin_restart(at),
            Event::NoRestart => self.restart = Wait::Over,
            Event::Mounted {
                warnings,
                image_volumes,
                seeds,
            } => return self.mounted(warnings, image_volumes, seeds),
            Event::Warned(warnings) => {
                self.warnings.extend(warnings);
                return Vec::new();
            }
            Event::Wrote => return self.observe(|_| {}),
            Event::MountAbandoned => self.container = ContainerStep::Broken,
            Event::Created => self.container = ContainerStep::Created,
            Event::PrepareFailed(step, failure) => {
                match step {
                    Prepare::Image => self.image = Image::Absent,
                    // The data plane has rolled back the sandbox, but a redundant removal later is
                    // harmless.
                    Prepare::Sandbox => self.net = SandboxStep::Unknown,
                    Prepare::Container => self.container = ContainerStep::Broken,
                }
                let state = if self.is_restarting() {
                    TaskState::Failed
                } else {
                    TaskState::Rejected
                };
                self.fail(state, failure);
            }
            Event::StartSaved => {
                self.saving_start = false;
                self.start_saved = true;
            }
            Event::SaveFailed(failure) => {
                self.saving_start = false;
                self.fail(TaskState::Failed, failure);
            }
            Event::Started(pid) => {
                self.pid = pid;
                self.container = ContainerStep::Running;
            }
            Event::StartedFenced(pid) => {
                self.status.fenced = true;
                return self.on(Event::Started(pid));
            }
            Event::Fenced(exit) => {
                self.ending.get_or_insert_with(fenced);
                return self.on(Event::Exited(exit));
            }
            Event::StartFailed(failure) => {
                self.container = ContainerStep::Broken;
                self.fail(TaskState::Failed, failure);
            }
            Event::Healthy => return self.turn_healthy(Readiness::Checked),
            Event::HealthyUnchecked(listening, readiness) => {
                self.status.set_listening(listening);
                return self.turn_healthy(readiness);
            }
            Event::OpenPorts(ports) => {
                return self.observe(|status| {
                    status.set_readiness(Readiness::Unchecked);
                    status.open_ports = Some(ports);
                });
            }
            Event::Listens(listening) => return self.observe(|it| it.set_listening(listening)),
            Event::OomKills(count) => return self.observe(|it| it.oom_kills = count),
            Event::Killed {
                exit,
                grace,
                has_init,
            } => {
                self.note_kill(grace, has_init);
                return self.on(Event::Stopped(exit));
            }
            Event::NotHealthyYet(_) | Event::WaitingForPort(..)
                if self.ending.is_some() || self.has_been_healthy() => {}
            Event::NotHealthyYet(results) => {
                let why = describe_last_check(&results).unwrap_or_default();
                return self.report_not_ready(format!("the container is not healthy yet: {why}"));
            }
            Event::WaitingForPort(port, limit) => {
                self.status.message =
                    format!("waiting for port {port} to accept connections within {limit:?}");
                return self.report_not_ready(self.status.message.clone());
            }
            Event::NeverListened(text) => {
                self.fail(TaskState::Failed, StepFailure::new("unhealthy", text));
            }
            Event::Unhealthy(results) => {
                let was_fine = self.ending.is_none()
                    && self.status.state == TaskState::Running as i32
                    && self.status.healthy;
                let why = describe_last_check(&results);
                let why = why.map_or_else(String::new, |why| format!(": {why}"));
                let text = format!("task: unhealthy container{why}");
                self.fail(TaskState::Failed, StepFailure::new("unhealthy", text));
                if let Some(ending) = &mut self.ending {
                    ending.health_results = results;
                }
                // Do not drain the connections of an unhealthy container.
                self.drained = true;
                if was_fine {
                    // Report the task as unhealthy before stopping it, so that other nodes stop
                    // routing to it.
                    self.status.healthy = false;
                    self.out_of_rotation = Some(false);
                    let mut actions = vec![Action::Report(self.status.clone())];
                    actions.extend(self.steps());
                    return actions;
                }
            }
            Event::OutOfRotation => self.out_of_rotation = Some(true),
            Event::Exited(exit) if self.container == ContainerStep::Stopping => {
                self.exit = Some(exit)
            }
            Event::Exited(exit) => self.exited(exit),
            Event::Interrupted(exit) if self.ending.is_some() => {
                return self.on(Event::Exited(exit));
            }
            Event::Interrupted(exit) => {
                self.exited(exit);
                self.interrupted();
            }
            Event::Stopped(exit) => {
                self.exit.get_or_insert(exit);
                self.container = ContainerStep::Exited;
            }
            Event::StopStuck(text) => {
                if self.exit.is_some() {
                    self.container = ContainerStep::Exited;
                } else {
                    self.stop_attempts += 1;
                    self.container = ContainerStep::Running;
                    self.status.err = format!("task: cannot stop the container: {text}");
                    self.status.reason = Some(reason("stop-stuck", &self.id, &self.status.err));
                    let mut actions = vec![Action::Report(self.status.clone())];
                    actions.extend(self.steps());
                    return actions;
                }
            }
            Event::SandboxRemoved => self.net = SandboxStep::Absent,
            Event::Finished => {
                self.finishing = false;
                if let Some(ending) = &self.ending {
                    self.status = ending.clone();
                }
            }
            Event::ContainerRemoved => self.container = ContainerStep::Absent,
            Event::Forgotten => self.forgotten = true,
        }
        self.steps()
    }

    fn report_waiting(&mut self, reason: Reason) -> Vec<Action> {
        let waiting = Some(reason);
        if self.status.reason == waiting {
            return Vec::new();
        }
        self.status.reason = waiting;
        vec![Action::Report(self.status.clone())]
    }

    fn report_not_ready(&mut self, text: String) -> Vec<Action> {
        self.status.reason = Some(reason("not-healthy-yet", &self.id, &text));
        self.status.err = text;
        vec![Action::Report(self.status.clone())]
    }

    fn turn_healthy(&mut self, readiness: Readiness) -> Vec<Action> {
        self.checking = false;
        self.status.set_readiness(readiness);
        if self.ending.is_none() && !self.has_been_healthy() {
            return self.report_running();
        }
        self.status.healthy = true;
        self.steps()
    }

    fn report_running(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        self.status.healthy = true;
        self.status.err.clear();
        self.status.reason = None;
        self.enter(TaskState::Running, "started", &mut actions);
        actions.extend(self.steps());
        actions
    }

    /// Returns the actions that follow from the current state.
    pub fn steps(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.is_unwanted() && self.ending.is_none() && !terminal(&self.status) {
            self.ending = Some(TaskStatus {
                state: TaskState::Shutdown as i32,
                message: "shutdown".to_owned(),
                ..Default::default()
            });
        }
        if self.ending.is_some() || terminal(&self.status) {
            self.plan_shutdown(&mut actions);
        } else {
            self.plan_startup(&mut actions);
        }
        actions
    }

    fn plan_startup(&mut self, actions: &mut Vec<Action>) {
        self.report(TaskState::Accepted, "accepted", actions);
        self.report(TaskState::Preparing, "preparing", actions);
        if self.container == ContainerStep::Absent && self.image == Image::Absent {
            self.image = Image::Pulling;
            actions.push(Action::Pull);
        }
        if matches!(self.net, SandboxStep::Absent | SandboxStep::Unknown) {
            self.net = SandboxStep::Creating;
            self.sandbox_networks = self.target.networks;
            actions.push(Action::EnsureSandbox {
                retry_forever: self.container == ContainerStep::Running,
            });
        }
        if self.container == ContainerStep::Running && !self.watching {
            self.watching = true;
            actions.push(Action::Watch);
        }
        if self.net != SandboxStep::Created {
            return;
        }
        match self.container {
            ContainerStep::Absent if self.image == Image::Present => {
                self.container = ContainerStep::Mounting;
                actions.push(Action::Mount);
            }
            ContainerStep::Mounted => {
                self.container = ContainerStep::Creating;
                actions.push(if self.is_restarting() {
                    Action::Recreate
                } else {
                    Action::Create
                });
            }
            ContainerStep::Created => {
                self.report(TaskState::Ready, "ready to start", actions);
                if self.target.desired >= TaskState::Running as i32 {
                    self.start(actions);
                }
            }
            ContainerStep::Running if !self.checking => {
                self.checking = true;
                actions.push(Action::CheckHealth {
                    passed: self.has_been_healthy(),
                });
            }
            _ => {}
        }
    }

    fn start(&mut self, actions: &mut Vec<Action>) {
        if self.touches_data() && self.writers != Wait::Over {
            if std::mem::replace(&mut self.writers, Wait::Pending) == Wait::NotBegun {
                actions.push(Action::AwaitWriters);
            }
            return;
        }
        self.report(TaskState::Starting, "starting", actions);
        if self.start_saved {
            self.container = ContainerStep::Starting;
            actions.push(Action::Start);
        } else if !self.saving_start {
            self.started = true;
            self.saving_start = true;
            actions.push(Action::SaveStart);
        }
    }

    fn plan_shutdown(&mut self, actions: &mut Vec<Action>) {
        if self.awaits_restart(actions) {
            return;
        }
        let is_waiting = self.image == Image::Pulling
            || [self.writers, self.restart].contains(&Wait::Pending)
            || self.net == SandboxStep::Creating
            || self.container == ContainerStep::Mounting;
        if is_waiting && !self.cancelled {
            self.cancelled = true;
            actions.push(Action::CancelPrepare);
        }
        match self.container {
            ContainerStep::Mounting
            | ContainerStep::Creating
            | ContainerStep::Starting
            | ContainerStep::Stopping
            | ContainerStep::Removing => return,
            ContainerStep::Running
                if self.ends_gracefully() && self.target.networks > 0 && !self.target.withdrawn =>
            {
                if !self.awaiting_withdrawal {
                    self.awaiting_withdrawal = true;
                    actions.push(Action::AwaitWithdrawal);
                }
                return;
            }
            ContainerStep::Running
                if self.out_of_rotation == Some(false) && !self.target.removed =>
            {
                if !self.awaiting_withdrawal {
                    self.awaiting_withdrawal = true;
                    actions.push(Action::AwaitOutOfRotation);
                }
                return;
            }
            // Clients that are already connected may send further requests.
            ContainerStep::Running if self.ends_gracefully() && !self.drained => {
                if !self.draining {
                    self.draining = true;
                    actions.push(Action::Drain);
                }
                return;
            }
            ContainerStep::Running => {
                self.container = ContainerStep::Stopping;
                actions.push(Action::Stop {
                    attempt: self.stop_attempts,
                });
                return;
            }
            ContainerStep::Mounted | ContainerStep::Broken => {
                self.container = ContainerStep::Removing;
                actions.push(Action::RemoveContainer);
                return;
            }
            ContainerStep::Absent | ContainerStep::Created | ContainerStep::Exited => {}
        }
        match self.net {
            SandboxStep::Creating | SandboxStep::Removing => return,
            SandboxStep::Created | SandboxStep::Unknown => {
                self.net = SandboxStep::Removing;
                actions.push(Action::RemoveSandbox);
                return;
            }
            SandboxStep::Absent => {}
        }
        if self.finishing || self.saving_start {
            return;
        }
        if !terminal(&self.status) {
            let ending = self.final_status();
            self.ending = Some(ending.clone());
            self.finishing = true;
            actions.push(Action::Finish(ending));
            return;
        }
        if self.target.removed && !self.forgetting {
            if self.container == ContainerStep::Absent {
                self.forgetting = true;
                actions.push(Action::Forget);
            } else {
                self.container = ContainerStep::Removing;
                actions.push(Action::RemoveContainer);
            }
        }
    }

    /// Whether the task is drained before it is stopped. Draining is skipped if the task has
    /// failed, is no longer assigned, or has neither a cluster network nor a host port.
    fn ends_gracefully(&self) -> bool {
        (self.target.networks > 0 || !self.ports.is_empty())
            && !self.target.removed
            && self.status.state == TaskState::Running as i32
            && self
                .ending
                .as_ref()
                .is_some_and(|ending| ending.state == TaskState::Shutdown as i32)
    }
}

#[cfg(test)]
mod tests;
