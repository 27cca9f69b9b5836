//! Decides the steps of one person's container.
//!
//! Pure: requests and facts come in as [`Event`]s, steps to perform go out as [`Action`]s; [`super::driver`] performs them.
//! Knows no clock: who tells of something says when it was.
//!
//! Steps that change what there is (starting, releasing, pausing, connecting, removing) are done one after the other, and
//! requests that come meanwhile wait in line. Stopping is no such step: while a container takes its time to end, it can be
//! killed. Each request is answered exactly once, after what it has changed is on disk.

use std::collections::VecDeque;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{
    Container, ContainerPhase, ContainerProgress, HealthResult, RestartRule, RestartWhen,
};

use super::ContainerError;
use super::request::Remove;
use crate::runtime::{ContainerState, Exit, parse_signal};
use crate::tasks::health::health_check;

/// The first wait before a restart by the rule; doubles each time...
const DELAY: Duration = Duration::from_millis(100);
/// ...up to this...
const DELAY_MAX: Duration = Duration::from_secs(60);
/// ...and begins anew after a run of this length. All as with Docker.
const GOOD_RUN: Duration = Duration::from_secs(10);
/// Checks of its health that are kept.
const HEALTH_RESULTS: usize = 5;
/// Of a container whose end nobody has seen: the host was restarted.
const UNSEEN_EXIT: i32 = 255;
/// A container that could not be started for a reason that has no code of its own.
const NOT_STARTED: i32 = 128;

/// Names a request, for its answer.
pub(crate) type Ticket = u64;

/// How to end a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ending {
    /// `None` = its own stop signal.
    pub signal: Option<i32>,
    /// Until SIGKILL; `None` = its own grace period.
    pub grace: Option<Duration>,
}

impl Ending {
    /// At once.
    const KILL: Self = Self {
        signal: Some(libc::SIGKILL),
        grace: Some(Duration::ZERO),
    };
}

/// What people ask.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Start,
    Stop(Ending),
    Restart(Ending),
    /// Number of the signal.
    Kill(i32),
    Pause,
    Unpause,
    /// Something else than its life: the driver knows what.
    Change,
    Remove(Remove),
}

/// A request, or the result of a step.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Event {
    Asked(Ticket, Request),
    Started {
        pid: i32,
        at: Timestamp,
    },
    StartFailed {
        /// 126 and 127 as with Docker, or 0.
        code: i32,
        error: ContainerError,
    },
    Exited {
        exit: Exit,
        at: Timestamp,
        /// For how long it has run.
        ran: Duration,
    },
    /// It does not end, not even when killed.
    StopFailed(ContainerError),
    Signalled(Ticket, i32, Result<(), ContainerError>),
    Frozen(Ticket, bool, Result<(), ContainerError>),
    /// With the record as it is to be, but for its progress.
    Changed(Ticket, Result<Box<Container>, ContainerError>),
    /// Its sandbox and volumes are given back.
    Released,
    /// The wait before a restart is over; waits are numbered.
    Due(u32),
    Probed {
        result: HealthResult,
        /// A failure counts: the start period is over.
        counts: bool,
        retries: u32,
    },
    Removed,
    RemoveFailed(ContainerError),
}

/// A step to perform. Those that are no mere message come back as an event.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    /// True: something was done.
    Answer(Ticket, Result<bool, ContainerError>),
    Tell(Happened),
    /// Sandbox, volumes, files, start.
    Launch,
    /// Wait for its end.
    Watch,
    /// Check its health, if it has a check, until its end.
    CheckHealth,
    /// `paused`: let it go on once it has the signal.
    Stop {
        how: Ending,
        paused: bool,
    },
    Signal(Ticket, i32),
    Freeze(Ticket, bool),
    Change(Ticket),
    Release,
    Delay(Duration, u32),
    Remove {
        volumes: bool,
    },
    /// It is gone: nothing follows.
    Forget,
}

/// What others are told.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Happened {
    Start,
    Restart,
    Kill(i32),
    Oom,
    Die { code: i32, ran: Duration },
    Stop,
    Pause,
    Unpause,
    Health(String),
    Destroy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Busy {
    Launching,
    Freezing,
    Changing,
    Releasing { exit: Exit, ran: Duration },
    Removing,
}

/// What a request waits for, once the container has ended.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Then {
    Stopped,
    Killed,
    Restart,
    Remove(Remove),
}

/// One container's life.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    container: Container,
    id: String,
    busy: Option<Busy>,
    line: VecDeque<(Ticket, Request)>,
    /// It has ended while a step was under way.
    ended: Option<(Exit, Timestamp, Duration)>,
    /// Answered when it has ended.
    ending: Vec<(Ticket, Then)>,
    /// Answered when it has started; true: "restart" is told then.
    starting: Vec<(Ticket, bool)>,
    /// Answered when it is gone.
    removing: Vec<Ticket>,
    delay: Duration,
    waits: u32,
    /// The newest wait is over.
    due: bool,
    gone: bool,
}

impl Machine {
    /// A new container, which was just made.
    pub fn new(container: Container) -> Self {
        Self {
            id: docker_id(&container.id),
            container,
            busy: None,
            line: VecDeque::new(),
            ended: None,
            ending: Vec::new(),
            starting: Vec::new(),
            removing: Vec::new(),
            delay: Duration::ZERO,
            waits: 0,
            due: false,
            gone: false,
        }
    }

    /// A container that an earlier process has left, as the runtime has it now, and the first steps.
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
                progress.set_phase(match paused {
                    true => ContainerPhase::Paused,
                    false => ContainerPhase::Running,
                });
                actions.extend([Action::Watch, Action::CheckHealth]);
            }
            (_, ContainerPhase::Running | ContainerPhase::Paused) => {
                let exit = match found {
                    Some(ContainerState::Exited(exit)) => *exit,
                    _ => Exit {
                        code: UNSEEN_EXIT,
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
        machine.go_on(&mut actions);
        (machine, actions)
    }

    /// A container whose loop has panicked, once it is stopped and released, and the first steps. It ends as after a crash
    /// or a failed start, with `error` as the reason.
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
                    code: UNSEEN_EXIT,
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

    /// The record as it is to be on disk.
    pub fn container(&self) -> &Container {
        &self.container
    }

    /// What starting it has given: addresses and ports.
    pub fn networking_mut(&mut self) -> &mut swarm_proto::v1::ContainerNetworking {
        self.container.networking.get_or_insert_default()
    }

    /// It is removed.
    pub fn is_gone(&self) -> bool {
        self.gone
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

    /// Its first process is there.
    fn runs(&self) -> bool {
        matches!(
            self.phase(),
            ContainerPhase::Running | ContainerPhase::Paused
        )
    }

    /// Takes an event in; returns the steps that follow.
    pub fn on(&mut self, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Asked(ticket, request) => self.ask(ticket, request, &mut actions),
            Event::Started { pid, at } => self.started(pid, at, &mut actions),
            Event::StartFailed { code, error } => self.start_failed(code, error, &mut actions),
            Event::Exited { exit, at, ran } => self.ended = Some((exit, at, ran)),
            Event::StopFailed(error) => {
                for (ticket, _) in self.ending.drain(..) {
                    actions.push(Action::Answer(ticket, Err(error.clone())));
                }
            }
            Event::Signalled(ticket, signal, result) => {
                if result.is_ok() {
                    actions.push(Action::Tell(Happened::Kill(signal)));
                }
                actions.push(Action::Answer(ticket, result.map(|()| true)));
            }
            Event::Frozen(ticket, frozen, result) => {
                self.busy = None;
                if result.is_ok() {
                    let (phase, told) = match frozen {
                        true => (ContainerPhase::Paused, Happened::Pause),
                        false => (ContainerPhase::Running, Happened::Unpause),
                    };
                    self.progress_mut().set_phase(phase);
                    actions.push(Action::Tell(told));
                }
                actions.push(Action::Answer(ticket, result.map(|()| true)));
            }
            Event::Changed(ticket, result) => {
                self.busy = None;
                let result = result.map(|changed| {
                    self.container = Container {
                        progress: self.container.progress.take(),
                        ..*changed
                    };
                    true
                });
                actions.push(Action::Answer(ticket, result));
            }
            Event::Released => self.released(&mut actions),
            // A step may be under way.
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
                actions.push(Action::Tell(Happened::Destroy));
                for ticket in self.removing.drain(..) {
                    actions.push(Action::Answer(ticket, Ok(true)));
                }
                for (ticket, request) in self.line.drain(..) {
                    // Who wanted it gone has what he wanted.
                    let answer = match request {
                        Request::Remove(_) => Ok(true),
                        _ => Err(ContainerError::not_found(format!(
                            "No such container: {}",
                            self.id
                        ))),
                    };
                    actions.push(Action::Answer(ticket, answer));
                }
                actions.push(Action::Forget);
                return actions;
            }
            Event::RemoveFailed(error) => {
                self.busy = None;
                let progress = self.progress_mut();
                progress.set_phase(ContainerPhase::Dead);
                progress.error = error.to_string();
                for ticket in self.removing.drain(..) {
                    actions.push(Action::Answer(ticket, Err(error.clone())));
                }
            }
        }
        self.go_on(&mut actions);
        actions
    }

    /// What waited for the step that is done.
    fn go_on(&mut self, actions: &mut Vec<Action>) {
        while self.busy.is_none() && !self.gone {
            if let Some((exit, at, ran)) = self.ended.take() {
                let progress = self.progress_mut();
                progress.finished_at = Some(at);
                self.busy = Some(Busy::Releasing { exit, ran });
                actions.push(Action::Release);
            } else if let Some((ticket, request)) = self.line.pop_front() {
                self.handle(ticket, request, actions);
            } else if self.due && self.phase() == ContainerPhase::Restarting {
                self.launch(actions);
            } else {
                return;
            }
        }
    }

    fn ask(&mut self, ticket: Ticket, request: Request, actions: &mut Vec<Action>) {
        if self.busy == Some(Busy::Removing) && matches!(request, Request::Remove(_)) {
            let text = format!("removal of container {} is already in progress", self.id);
            actions.push(Action::Answer(ticket, Err(ContainerError::conflict(text))));
            return;
        }
        self.line.push_back((ticket, request));
    }

    fn handle(&mut self, ticket: Ticket, request: Request, actions: &mut Vec<Action>) {
        let phase = self.phase();
        let refuse = |text: String| Action::Answer(ticket, Err(ContainerError::conflict(text)));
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
            (Request::Start, ContainerPhase::Running | ContainerPhase::Restarting) => {
                actions.push(Action::Answer(ticket, Ok(false)));
            }
            (Request::Start, ContainerPhase::Created | ContainerPhase::Exited) => {
                self.starting.push((ticket, false));
                self.start_by_hand(actions);
            }
            (Request::Restart(how), ContainerPhase::Running | ContainerPhase::Paused) => {
                self.end(ticket, Then::Restart, how, actions);
            }
            (Request::Restart(_), _) => {
                self.starting.push((ticket, true));
                self.start_by_hand(actions);
            }
            (Request::Stop(how), ContainerPhase::Running | ContainerPhase::Paused) => {
                self.progress_mut().stopped_by_hand = true;
                self.end(ticket, Then::Stopped, how, actions);
            }
            (Request::Stop(_), ContainerPhase::Restarting) => {
                self.give_up_restart();
                actions.push(Action::Tell(Happened::Stop));
                actions.push(Action::Answer(ticket, Ok(true)));
                self.remove_if_wanted(actions);
            }
            (Request::Stop(_), _) => actions.push(Action::Answer(ticket, Ok(false))),
            (Request::Kill(signal), ContainerPhase::Running | ContainerPhase::Paused) => {
                if signal == libc::SIGKILL {
                    self.progress_mut().stopped_by_hand = true;
                    self.end(ticket, Then::Killed, Ending::KILL, actions);
                } else {
                    if self.asks_to_end(signal) {
                        self.progress_mut().stopped_by_hand = true;
                    }
                    actions.push(Action::Signal(ticket, signal));
                }
            }
            (Request::Kill(_), ContainerPhase::Restarting) => {
                self.give_up_restart();
                actions.push(Action::Answer(ticket, Ok(true)));
                self.remove_if_wanted(actions);
            }
            (Request::Kill(_), _) => {
                actions.push(refuse(format!("container {id} is not running")));
            }
            (Request::Pause, ContainerPhase::Running) => self.freeze(ticket, true, actions),
            (Request::Pause, ContainerPhase::Paused) => {
                actions.push(refuse(format!("container {id} is already paused")));
            }
            (Request::Pause, ContainerPhase::Restarting) => actions.push(refuse(format!(
                "container {id} is restarting, wait until the container is running"
            ))),
            (Request::Pause, _) => actions.push(refuse(format!("container {id} is not running"))),
            (Request::Unpause, ContainerPhase::Paused) => self.freeze(ticket, false, actions),
            (Request::Unpause, _) => actions.push(refuse(format!("container {id} is not paused"))),
            (Request::Change, ContainerPhase::Removing | ContainerPhase::Dead) => {
                let text = format!("container {id} is marked for removal and cannot be \"update\"");
                actions.push(refuse(text));
            }
            (Request::Change, _) => {
                self.busy = Some(Busy::Changing);
                actions.push(Action::Change(ticket));
            }
            (Request::Remove(how), ContainerPhase::Running | ContainerPhase::Paused)
                if how.force =>
            {
                self.progress_mut().stopped_by_hand = true;
                self.end(ticket, Then::Remove(how), Ending::KILL, actions);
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
                self.removing.push(ticket);
                self.remove(how, actions);
            }
        }
    }

    fn start_by_hand(&mut self, actions: &mut Vec<Action>) {
        self.delay = Duration::ZERO;
        let progress = self.progress_mut();
        progress.restarts = 0;
        progress.stopped_by_hand = false;
        self.launch(actions);
    }

    fn launch(&mut self, actions: &mut Vec<Action>) {
        self.busy = Some(Busy::Launching);
        self.forget_wait();
        actions.push(Action::Launch);
    }

    fn end(&mut self, ticket: Ticket, then: Then, how: Ending, actions: &mut Vec<Action>) {
        self.ending.push((ticket, then));
        let signal = how
            .signal
            .or_else(|| self.own_signal())
            .unwrap_or(libc::SIGTERM);
        actions.push(Action::Tell(Happened::Kill(signal)));
        let paused = self.phase() == ContainerPhase::Paused;
        if paused {
            self.progress_mut().set_phase(ContainerPhase::Running);
        }
        actions.push(Action::Stop { how, paused });
    }

    fn own_signal(&self) -> Option<i32> {
        let spec = self.container.spec.as_ref();
        spec.and_then(|spec| parse_signal(&spec.stop_signal))
    }

    /// Whoever sends this wants it to end, and to stay so.
    fn asks_to_end(&self, signal: i32) -> bool {
        match self.own_signal() {
            Some(own) => signal == own,
            None => matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGQUIT),
        }
    }

    fn freeze(&mut self, ticket: Ticket, frozen: bool, actions: &mut Vec<Action>) {
        self.busy = Some(Busy::Freezing);
        actions.push(Action::Freeze(ticket, frozen));
    }

    fn started(&mut self, pid: i32, at: Timestamp, actions: &mut Vec<Action>) {
        self.busy = None;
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
            Action::Tell(Happened::Start),
            Action::Watch,
            Action::CheckHealth,
        ]);
        for (ticket, again) in self.starting.drain(..) {
            if again {
                actions.push(Action::Tell(Happened::Restart));
            }
            actions.push(Action::Answer(ticket, Ok(true)));
        }
    }

    fn start_failed(&mut self, code: i32, error: ContainerError, actions: &mut Vec<Action>) {
        self.busy = None;
        let progress = self.progress_mut();
        progress.pid = 0;
        progress.exit_code = if code == 0 { NOT_STARTED } else { code };
        progress.error = error.to_string();
        progress.set_phase(match progress.started_at {
            Some(_) => ContainerPhase::Exited,
            None => ContainerPhase::Created,
        });
        for (ticket, _) in self.starting.drain(..) {
            actions.push(Action::Answer(ticket, Err(error.clone())));
        }
        self.remove_if_wanted(actions);
    }

    /// It has ended, and what it had is given back: says so, and decides whether it starts again.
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
            && match rule.when() {
                RestartWhen::No => false,
                RestartWhen::Always | RestartWhen::UnlessStopped => true,
                RestartWhen::OnFailure => {
                    let left = rule.max_retries == 0 || progress.restarts < rule.max_retries;
                    exit.code != 0 && left
                }
            };
        if exit.oom_killed {
            actions.push(Action::Tell(Happened::Oom));
        }
        actions.push(Action::Tell(Happened::Die {
            code: exit.code,
            ran,
        }));
        let mut remove: Option<Remove> = None;
        for (ticket, then) in ending {
            match then {
                Then::Stopped => {
                    actions.push(Action::Tell(Happened::Stop));
                    actions.push(Action::Answer(ticket, Ok(true)));
                }
                Then::Killed => actions.push(Action::Answer(ticket, Ok(true))),
                Then::Restart => self.starting.push((ticket, true)),
                Then::Remove(how) => {
                    self.removing.push(ticket);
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
            for (ticket, _) in self.starting.drain(..) {
                actions.push(Action::Answer(ticket, Err(ContainerError::conflict(text))));
            }
            self.remove(how, actions);
        } else if !self.starting.is_empty() {
            actions.push(Action::Tell(Happened::Stop));
            self.start_by_hand(actions);
        } else if by_rule {
            self.delay = match self.delay {
                _ if ran >= GOOD_RUN => DELAY,
                Duration::ZERO => DELAY,
                delay => (delay * 2).min(DELAY_MAX),
            };
            self.progress_mut().restarts += 1;
            self.wait_to_restart(self.delay, actions);
        } else {
            self.remove_if_wanted(actions);
        }
    }

    fn wait_to_restart(&mut self, delay: Duration, actions: &mut Vec<Action>) {
        self.progress_mut().set_phase(ContainerPhase::Restarting);
        self.forget_wait();
        actions.push(Action::Delay(delay, self.waits));
    }

    /// A wait that is still under way starts nothing any more.
    fn forget_wait(&mut self) {
        self.waits = self.waits.wrapping_add(1);
        self.due = false;
    }

    fn give_up_restart(&mut self) {
        self.forget_wait();
        let progress = self.progress_mut();
        progress.stopped_by_hand = true;
        progress.set_phase(ContainerPhase::Exited);
    }

    fn remove_if_wanted(&mut self, actions: &mut Vec<Action>) {
        if self.container.auto_remove {
            let how = Remove {
                force: true,
                volumes: true,
            };
            self.remove(how, actions);
        }
    }

    fn remove(&mut self, how: Remove, actions: &mut Vec<Action>) {
        self.forget_wait();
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
            actions.push(Action::Tell(Happened::Health(health)));
        }
    }
}

#[cfg(test)]
mod tests;
