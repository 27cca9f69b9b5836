//! The lifecycle state machine of a standalone container.
//!
//! Pure: requests and step results come in as [`Event`]s, and [`super::driver`] performs the
//! resulting [`Action`]s. Reads no clock; events carry their timestamps.
//!
//! Steps that change resources (start, release, pause, connect, remove) run one at a time, and
//! requests that arrive meanwhile are queued. Stopping is not such a step, so a container can be
//! killed during its grace period. Each request gets exactly one response, after its changes are on
//! disk.

mod messages;

use std::collections::VecDeque;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::backoff::Backoff;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{
    Cause, Container, ContainerPhase, ContainerProgress, HealthResult, RestartRule, RestartWhen,
};
use swarm_runtime::health::health_check;
use swarm_runtime::{ContainerState, Exit};

pub(crate) use self::messages::{Action, Event, LifecycleEvent, Request, RequestId, StopParams};
use crate::error::ContainerError;
use crate::request::Remove;
use crate::restart;

/// Number of health check results retained.
const HEALTH_RESULTS: usize = 5;
/// Exit code for a container whose exit was not observed, as after a host reboot.
const UNOBSERVED_EXIT: i32 = 255;
/// Exit code for a start failure that has no specific code.
const NOT_STARTED: i32 = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Busy {
    Launching,
    Freezing,
    Changing,
    Releasing { exit: Exit, ran: Duration },
    Removing,
}

/// How to complete a request once the container has exited.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Then {
    Stopped,
    Killed,
    Restart,
    Remove(Remove),
}

/// The lifecycle state of one container.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    container: Container,
    id: String,
    busy: Option<Busy>,
    queue: VecDeque<(RequestId, Request)>,
    /// An exit that is not handled yet because another step is in flight.
    ended: Option<(Exit, Timestamp, Duration)>,
    /// Requests that wait for the exit.
    ending: Vec<(RequestId, Then)>,
    /// Requests that wait for the start, and whether each is a restart.
    starting: Vec<(RequestId, bool)>,
    /// Requests that wait for the removal.
    removing: Vec<RequestId>,
    /// Responses to a failed start. They wait for auto-removal, so that a retry finds the name free.
    deferred: Vec<Action>,
    restart_backoff: Backoff,
    /// The failed attempts at the pending restart.
    retry_backoff: Backoff,
    waits: u32,
    /// Whether the latest restart delay has elapsed.
    due: bool,
    gone: bool,
}

impl Machine {
    /// Creates the machine for a newly created container.
    pub fn new(container: Container) -> Self {
        Self {
            id: docker_id(&container.id),
            container,
            busy: None,
            queue: VecDeque::new(),
            ended: None,
            ending: Vec::new(),
            starting: Vec::new(),
            removing: Vec::new(),
            deferred: Vec::new(),
            restart_backoff: restart::BACKOFF,
            retry_backoff: Backoff::new(restart::DELAY, restart::RETRY_DELAY_MAX),
            waits: 0,
            due: false,
            gone: false,
        }
    }

    /// Creates the machine for a container of a previous swarmd process, given its state in the
    /// runtime. Also returns the first actions.
    pub fn adopt(
        container: Container,
        found: Option<&ContainerState>,
        paused: bool,
        now: Timestamp,
    ) -> (Self, Vec<Action>) {
        let mut machine = Self::new(container);
        let mut actions = Vec::new();
        let before = machine.phase();
        let ran = |machine: &Self| {
            let started = machine.progress().started_at.unwrap_or(now);
            Duration::from_secs(u64::try_from(now.seconds - started.seconds).unwrap_or(0))
        };
        match (found, before) {
            (_, ContainerPhase::Removing | ContainerPhase::Dead) => {
                let volumes = machine.container.auto_remove;
                machine.remove(
                    Remove {
                        force: true,
                        volumes,
                    },
                    &mut actions,
                );
            }
            (Some(&ContainerState::Running { pid }), _) => {
                let progress = machine.progress_mut();
                progress.pid = pid;
                progress.started_at.get_or_insert(now);
                progress.set_phase(if paused {
                    ContainerPhase::Paused
                } else {
                    ContainerPhase::Running
                });
                actions.extend([Action::Watch, Action::CheckHealth]);
            }
            (_, ContainerPhase::Running | ContainerPhase::Paused) => {
                let exit = match found {
                    Some(ContainerState::Exited(exit)) => *exit,
                    _ => Exit {
                        code: UNOBSERVED_EXIT,
                        oom_killed: false,
                    },
                };
                machine.ended = Some((exit, now, ran(&machine)));
            }
            (_, ContainerPhase::Restarting) => {
                machine.wait_to_restart(Duration::ZERO, &mut actions)
            }
            (_, ContainerPhase::Exited) if machine.container.auto_remove => {
                let how = Remove {
                    force: true,
                    volumes: true,
                };
                machine.remove(how, &mut actions);
            }
            (_, ContainerPhase::Created | ContainerPhase::Exited) => {
                let by_hand = machine.progress().stopped_by_hand;
                let starts = match machine.rule().when() {
                    RestartWhen::Always => true,
                    RestartWhen::UnlessStopped => !by_hand,
                    RestartWhen::No | RestartWhen::OnFailure => false,
                };
                if starts && machine.progress().started_at.is_some() {
                    machine.progress_mut().stopped_by_hand = false;
                    machine.wait_to_restart(Duration::ZERO, &mut actions);
                }
            }
        }
        machine.advance(&mut actions);
        (machine, actions)
    }

    /// Creates the machine for a container that was stopped and released after its loop panicked.
    /// Treats this as a crash or failed start with `error` as the reason, and returns the first
    /// actions.
    pub fn after_panic(
        container: Container,
        exit: Option<Exit>,
        error: ContainerError,
        now: Timestamp,
    ) -> (Self, Vec<Action>) {
        let mut machine = Self::new(container);
        let mut actions = Vec::new();
        machine.progress_mut().error = error.to_string();
        match machine.phase() {
            ContainerPhase::Removing | ContainerPhase::Dead => {
                machine.progress_mut().set_phase(ContainerPhase::Dead);
            }
            ContainerPhase::Running | ContainerPhase::Paused => {
                let exit = exit.unwrap_or(Exit {
                    code: UNOBSERVED_EXIT,
                    oom_killed: false,
                });
                let ran = Duration::ZERO;
                machine.progress_mut().finished_at = Some(now);
                machine.busy = Some(Busy::Releasing { exit, ran });
                machine.released(&mut actions);
            }
            _ => machine.start_failed(0, error, &mut actions),
        }
        (machine, actions)
    }

    /// Returns the record to persist.
    pub fn container(&self) -> &Container {
        &self.container
    }

    /// Returns the networking state, which holds the addresses and ports assigned at start.
    pub fn networking_mut(&mut self) -> &mut swarm_proto::v1::ContainerNetworking {
        self.container.networking.get_or_insert_default()
    }

    /// Whether the container has been removed.
    pub fn is_gone(&self) -> bool {
        self.gone
    }

    /// Whether a client waits for the start in flight, as opposed to only the restart policy.
    pub fn is_start_requested(&self) -> bool {
        !self.starting.is_empty()
    }

    fn progress(&self) -> ContainerProgress {
        self.container.progress.clone().unwrap_or_default()
    }

    fn progress_mut(&mut self) -> &mut ContainerProgress {
        self.container.progress.get_or_insert_default()
    }

    fn phase(&self) -> ContainerPhase {
        let progress = self.container.progress.as_ref();
        progress.map_or(ContainerPhase::Created, ContainerProgress::phase)
    }

    fn rule(&self) -> RestartRule {
        self.container.restart.unwrap_or_default()
    }

    /// Whether the main process exists: the container is running or paused.
    fn runs(&self) -> bool {
        matches!(
            self.phase(),
            ContainerPhase::Running | ContainerPhase::Paused
        )
    }

    /// Handles an event and returns the resulting actions.
    pub fn on(&mut self, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Request(request_id, request) => self.ask(request_id, request, &mut actions),
            Event::Started { pid, at } => self.started(pid, at, &mut actions),
            Event::StartFailed { code, error } => self.start_failed(code, error, &mut actions),
            Event::ManagerMissing(error) => {
                self.busy = None;
                self.progress_mut().error = error.to_string();
                actions.push(Action::AwaitManager(self.waits));
            }
            Event::Exited { exit, at, ran } => self.ended = Some((exit, at, ran)),
            Event::StopFailed(error) => {
                for (request_id, _) in self.ending.drain(..) {
                    actions.push(Action::Respond(request_id, Err(error.clone())));
                }
            }
            Event::Signalled(request_id, signal, result) => {
                if result.is_ok() {
                    actions.push(Action::Emit(LifecycleEvent::Kill(signal)));
                }
                actions.push(Action::Respond(request_id, result.map(|()| true)));
            }
            Event::Frozen(request_id, frozen, result) => {
                self.busy = None;
                if result.is_ok() {
                    let (phase, emitted) = if frozen {
                        (ContainerPhase::Paused, LifecycleEvent::Pause)
                    } else {
                        (ContainerPhase::Running, LifecycleEvent::Unpause)
                    };
                    self.progress_mut().set_phase(phase);
                    actions.push(Action::Emit(emitted));
                }
                actions.push(Action::Respond(request_id, result.map(|()| true)));
            }
            Event::Changed(request_id, result) => {
                self.busy = None;
                let result = result.map(|changed| {
                    self.changed(*changed, &mut actions);
                    true
                });
                actions.push(Action::Respond(request_id, result));
            }
            Event::Released => self.released(&mut actions),
            // Only record that the restart is due, because another step may be in flight.
            Event::Due(wait) => self.due |= wait == self.waits,
            Event::Probed {
                result,
                counts,
                retries,
            } => {
                self.probed(result, counts, retries, &mut actions);
            }
            Event::Removed => {
                self.gone = true;
                actions.push(Action::Emit(LifecycleEvent::Destroy));
                actions.append(&mut self.deferred);
                for request_id in self.removing.drain(..) {
                    actions.push(Action::Respond(request_id, Ok(true)));
                }
                for (request_id, request) in self.queue.drain(..) {
                    // The container is gone, so a queued request to remove it succeeds.
                    let response = match request {
                        Request::Remove(_) => Ok(true),
                        _ => Err(ContainerError::not_found(format!(
                            "No such container: {}",
                            self.id
                        ))),
                    };
                    actions.push(Action::Respond(request_id, response));
                }
                actions.push(Action::Forget);
                return actions;
            }
            Event::RemoveFailed(error) => {
                self.busy = None;
                let progress = self.progress_mut();
                progress.set_phase(ContainerPhase::Dead);
                progress.error = error.to_string();
                actions.append(&mut self.deferred);
                for request_id in self.removing.drain(..) {
                    actions.push(Action::Respond(request_id, Err(error.clone())));
                }
            }
        }
        self.advance(&mut actions);
        actions
    }

    /// Handles a deferred exit, queued requests and a due restart, until one of them starts a step.
    fn advance(&mut self, actions: &mut Vec<Action>) {
        while self.busy.is_none() && !self.gone {
            if let Some((exit, at, ran)) = self.ended.take() {
                let progress = self.progress_mut();
                progress.finished_at = Some(at);
                self.busy = Some(Busy::Releasing { exit, ran });
                actions.push(Action::Release);
            } else if let Some((request_id, request)) = self.queue.pop_front() {
                self.handle(request_id, request, actions);
            } else if self.due && self.phase() == ContainerPhase::Restarting {
                self.launch(actions);
            } else {
                return;
            }
        }
    }

    fn ask(&mut self, request_id: RequestId, request: Request, actions: &mut Vec<Action>) {
        if self.busy == Some(Busy::Removing) && matches!(request, Request::Remove(_)) {
            let text = format!("removal of container {} is already in progress", self.id);
            let error = ContainerError::conflict(text).with_cause(Cause::RemovalInProgress);
            actions.push(Action::Respond(request_id, Err(error)));
            return;
        }
        self.queue.push_back((request_id, request));
    }

    fn handle(&mut self, request_id: RequestId, request: Request, actions: &mut Vec<Action>) {
        let phase = self.phase();
        let refuse =
            |text: String| Action::Respond(request_id, Err(ContainerError::conflict(text)));
        let id = &self.id;
        match (request, phase) {
            (
                Request::Start | Request::Restart(_),
                ContainerPhase::Removing | ContainerPhase::Dead,
            ) => {
                let text = "container is marked for removal and cannot be started";
                actions.push(refuse(text.to_owned()));
            }
            (Request::Start, ContainerPhase::Paused) => {
                let text = "cannot start a paused container, try unpause instead";
                actions.push(refuse(text.to_owned()));
            }
            // The restart is failing, so try now and tell the client the result.
            (Request::Start, ContainerPhase::Restarting) if self.is_retrying() => {
                self.starting.push((request_id, false));
                self.start_manually(actions);
            }
            (Request::Start, ContainerPhase::Running | ContainerPhase::Restarting) => {
                actions.push(Action::Respond(request_id, Ok(false)));
            }
            (Request::Start, ContainerPhase::Created | ContainerPhase::Exited) => {
                self.starting.push((request_id, false));
                self.start_manually(actions);
            }
            (Request::Restart(how), ContainerPhase::Running | ContainerPhase::Paused) => {
                self.end(request_id, Then::Restart, how, actions);
            }
            (Request::Restart(_), _) => {
                self.starting.push((request_id, true));
                self.start_manually(actions);
            }
            (Request::Stop(how), ContainerPhase::Running | ContainerPhase::Paused) => {
                self.progress_mut().stopped_by_hand = true;
                self.end(request_id, Then::Stopped, how, actions);
            }
            (Request::Stop(_), ContainerPhase::Restarting) => {
                self.give_up_restart();
                actions.push(Action::Emit(LifecycleEvent::Stop));
                actions.push(Action::Respond(request_id, Ok(true)));
                self.auto_remove_if_set(actions);
            }
            (Request::Stop(_), _) => actions.push(Action::Respond(request_id, Ok(false))),
            (Request::Kill(signal), ContainerPhase::Running | ContainerPhase::Paused) => {
                if signal == libc::SIGKILL {
                    self.progress_mut().stopped_by_hand = true;
                    self.end(request_id, Then::Killed, StopParams::KILL, actions);
                } else {
                    if self.is_stop_signal(signal) {
                        self.progress_mut().stopped_by_hand = true;
                    }
                    actions.push(Action::Signal(request_id, signal));
                }
            }
            (Request::Kill(_), ContainerPhase::Restarting) => {
                self.give_up_restart();
                actions.push(Action::Respond(request_id, Ok(true)));
                self.auto_remove_if_set(actions);
            }
            (Request::Kill(_), _) => {
                actions.push(refuse(format!("container {id} is not running")));
            }
            (Request::Pause, ContainerPhase::Running) => self.freeze(request_id, true, actions),
            (Request::Pause, ContainerPhase::Paused) => {
                actions.push(refuse(format!("container {id} is already paused")));
            }
            (Request::Pause, ContainerPhase::Restarting) => actions.push(refuse(format!(
                "container {id} is restarting, wait until the container is running"
            ))),
            (Request::Pause, _) => actions.push(refuse(format!("container {id} is not running"))),
            (Request::Unpause, ContainerPhase::Paused) => self.freeze(request_id, false, actions),
            (Request::Unpause, _) => actions.push(refuse(format!("container {id} is not paused"))),
            (Request::Change, ContainerPhase::Removing | ContainerPhase::Dead) => {
                let text = format!("container {id} is marked for removal and cannot be \"update\"");
                actions.push(refuse(text));
            }
            (Request::Change, _) => {
                self.busy = Some(Busy::Changing);
                actions.push(Action::Change(request_id));
            }
            (Request::Remove(how), ContainerPhase::Running | ContainerPhase::Paused)
                if how.force =>
            {
                self.progress_mut().stopped_by_hand = true;
                self.end(request_id, Then::Remove(how), StopParams::KILL, actions);
            }
            (
                Request::Remove(how),
                ContainerPhase::Running | ContainerPhase::Paused | ContainerPhase::Restarting,
            ) if !how.force => {
                let why = match phase {
                    ContainerPhase::Paused => "container is paused and must be unpaused first",
                    ContainerPhase::Restarting => {
                        "container is restarting: stop the container before removing or force remove"
                    }
                    _ => "container is running: stop the container before removing or force remove",
                };
                actions.push(refuse(why.to_owned()));
            }
            (Request::Remove(how), _) => {
                self.removing.push(request_id);
                self.remove(how, actions);
            }
        }
    }

    /// Whether the pending restart has failed before, for a temporary cause.
    fn is_retrying(&self) -> bool {
        self.phase() == ContainerPhase::Restarting && !self.progress().error.is_empty()
    }

    /// Takes over a changed record, and reconsiders a pending restart.
    fn changed(&mut self, changed: Container, actions: &mut Vec<Action>) {
        let (old_rule, progress) = (self.rule(), self.progress());
        self.container = Container {
            progress: self.container.progress.take(),
            ..changed
        };
        if self.phase() != ContainerPhase::Restarting {
            return;
        }
        // The count includes the pending restart.
        let earlier = progress.restarts.saturating_sub(1);
        if self.rule() != old_rule && !restart::is_due(self.rule(), progress.exit_code, earlier) {
            self.cancel_delay();
            self.progress_mut().set_phase(ContainerPhase::Exited);
        } else if self.is_retrying() {
            // The change may have removed the cause, for example by disconnecting a network.
            self.wait_to_restart(Duration::ZERO, actions);
        }
    }

    fn start_manually(&mut self, actions: &mut Vec<Action>) {
        self.restart_backoff.reset();
        let progress = self.progress_mut();
        progress.restarts = 0;
        progress.stopped_by_hand = false;
        self.launch(actions);
    }

    fn launch(&mut self, actions: &mut Vec<Action>) {
        self.busy = Some(Busy::Launching);
        self.cancel_delay();
        actions.push(Action::Launch);
    }

    fn end(
        &mut self,
        request_id: RequestId,
        then: Then,
        how: StopParams,
        actions: &mut Vec<Action>,
    ) {
        self.ending.push((request_id, then));
        let signal = how
            .signal
            .or_else(|| self.stop_signal())
            .unwrap_or(libc::SIGTERM);
        actions.push(Action::Emit(LifecycleEvent::Kill(signal)));
        let paused = self.phase() == ContainerPhase::Paused;
        if paused {
            self.progress_mut().set_phase(ContainerPhase::Running);
        }
        actions.push(Action::Stop { how, paused });
    }

    fn stop_signal(&self) -> Option<i32> {
        let spec = self.container.spec.as_ref();
        spec.and_then(|spec| swarm_proto::signal::parse(&spec.stop_signal))
    }

    /// Whether sending this signal counts as a manual stop, which disables the restart policy.
    fn is_stop_signal(&self, signal: i32) -> bool {
        match self.stop_signal() {
            Some(own) => signal == own,
            None => matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGQUIT),
        }
    }

    fn freeze(&mut self, request_id: RequestId, frozen: bool, actions: &mut Vec<Action>) {
        self.busy = Some(Busy::Freezing);
        actions.push(Action::Freeze(request_id, frozen));
    }

    fn started(&mut self, pid: i32, at: Timestamp, actions: &mut Vec<Action>) {
        self.busy = None;
        self.retry_backoff.reset();
        let spec = self.container.spec.as_ref();
        let checked = health_check(spec.and_then(|spec| spec.healthcheck.as_ref()), None).is_some();
        let progress = self.progress_mut();
        *progress = ContainerProgress {
            health: if checked {
                "starting".to_owned()
            } else {
                String::new()
            },
            pid,
            started_at: Some(at),
            finished_at: progress.finished_at,
            restarts: progress.restarts,
            ..ContainerProgress::default()
        };
        progress.set_phase(ContainerPhase::Running);
        actions.extend([
            Action::Emit(LifecycleEvent::Start),
            Action::Watch,
            Action::CheckHealth,
        ]);
        for (request_id, again) in self.starting.drain(..) {
            if again {
                actions.push(Action::Emit(LifecycleEvent::Restart));
            }
            actions.push(Action::Respond(request_id, Ok(true)));
        }
    }

    fn start_failed(&mut self, code: i32, error: ContainerError, actions: &mut Vec<Action>) {
        self.busy = None;
        self.progress_mut().error = error.to_string();
        let responses = self
            .starting
            .drain(..)
            .map(|(request_id, _)| Action::Respond(request_id, Err(error.clone())));
        if self.container.auto_remove {
            self.deferred.extend(responses)
        } else {
            actions.extend(responses)
        }
        if error.is_temporary && self.phase() == ContainerPhase::Restarting {
            // The program has not run, so this attempt does not count toward `on-failure:N`.
            let delay = self.retry_backoff.next_delay();
            return self.wait_to_restart(delay, actions);
        }
        let progress = self.progress_mut();
        progress.pid = 0;
        progress.exit_code = if code == 0 { NOT_STARTED } else { code };
        progress.set_phase(match progress.started_at {
            Some(_) => ContainerPhase::Exited,
            None => ContainerPhase::Created,
        });
        self.auto_remove_if_set(actions);
    }

    /// Emits the exit events once resources are released, and decides whether to restart.
    fn released(&mut self, actions: &mut Vec<Action>) {
        let Some(Busy::Releasing { exit, ran }) = self.busy.take() else {
            return;
        };
        let ending = std::mem::take(&mut self.ending);
        let rule = self.rule();
        let progress = self.progress_mut();
        progress.pid = 0;
        progress.exit_code = exit.code;
        progress.oom_killed = exit.oom_killed;
        progress.set_phase(ContainerPhase::Exited);
        let by_rule = !progress.stopped_by_hand
            && ending.is_empty()
            && restart::is_due(rule, exit.code, progress.restarts);
        if exit.oom_killed {
            actions.push(Action::Emit(LifecycleEvent::Oom));
        }
        actions.push(Action::Emit(LifecycleEvent::Die {
            code: exit.code,
            ran,
        }));
        let mut remove: Option<Remove> = None;
        for (request_id, then) in ending {
            match then {
                Then::Stopped => {
                    actions.push(Action::Emit(LifecycleEvent::Stop));
                    actions.push(Action::Respond(request_id, Ok(true)));
                }
                Then::Killed => actions.push(Action::Respond(request_id, Ok(true))),
                Then::Restart => self.starting.push((request_id, true)),
                Then::Remove(how) => {
                    self.removing.push(request_id);
                    let volumes = how.volumes || remove.is_some_and(|other| other.volumes);
                    remove = Some(Remove {
                        force: true,
                        volumes,
                    });
                }
            }
        }
        if let Some(how) = remove {
            let text = "container is marked for removal and cannot be started";
            for (request_id, _) in self.starting.drain(..) {
                actions.push(Action::Respond(
                    request_id,
                    Err(ContainerError::conflict(text)),
                ));
            }
            self.remove(how, actions);
        } else if !self.starting.is_empty() {
            actions.push(Action::Emit(LifecycleEvent::Stop));
            self.start_manually(actions);
        } else if by_rule {
            if ran >= restart::DELAY_RESET_AFTER {
                self.restart_backoff.reset();
            }
            let delay = self.restart_backoff.next_delay();
            self.progress_mut().restarts += 1;
            self.wait_to_restart(delay, actions);
        } else {
            self.auto_remove_if_set(actions);
        }
    }

    fn wait_to_restart(&mut self, delay: Duration, actions: &mut Vec<Action>) {
        self.progress_mut().set_phase(ContainerPhase::Restarting);
        self.cancel_delay();
        actions.push(Action::Delay(delay, self.waits));
    }

    /// Invalidates the pending restart delay, if any.
    fn cancel_delay(&mut self) {
        self.waits = self.waits.wrapping_add(1);
        self.due = false;
    }

    fn give_up_restart(&mut self) {
        self.cancel_delay();
        let progress = self.progress_mut();
        progress.stopped_by_hand = true;
        progress.set_phase(ContainerPhase::Exited);
    }

    fn auto_remove_if_set(&mut self, actions: &mut Vec<Action>) {
        if self.container.auto_remove {
            let how = Remove {
                force: true,
                volumes: true,
            };
            self.remove(how, actions);
        }
    }

    fn remove(&mut self, how: Remove, actions: &mut Vec<Action>) {
        self.cancel_delay();
        self.progress_mut().set_phase(ContainerPhase::Removing);
        self.busy = Some(Busy::Removing);
        actions.push(Action::Remove {
            volumes: how.volumes,
        });
    }

    fn probed(
        &mut self,
        result: HealthResult,
        counts: bool,
        retries: u32,
        actions: &mut Vec<Action>,
    ) {
        if !self.runs() {
            return;
        }
        let passed = result.exit_code == 0;
        let progress = self.progress_mut();
        if progress.health_results.len() >= HEALTH_RESULTS {
            progress.health_results.remove(0);
        }
        progress.health_results.push(result);
        let before = progress.health.clone();
        if passed {
            progress.failing_streak = 0;
            "healthy".clone_into(&mut progress.health);
        } else if counts || before == "healthy" {
            progress.failing_streak += 1;
            if progress.failing_streak >= retries {
                "unhealthy".clone_into(&mut progress.health);
            }
        }
        if progress.health != before && progress.health != "starting" {
            let health = progress.health.clone();
            actions.push(Action::Emit(LifecycleEvent::Health(health)));
        }
    }
}

#[cfg(test)]
mod tests;
