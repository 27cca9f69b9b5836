//! Performs what [`super::machine`] decides: one loop for each container.
//!
//! After each event the record is written first; then people are answered and told, and steps begin. When the process stops,
//! waits are dropped, steps that touch the kernel are finished, and the container goes on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use swarm_proto::ContainerId;
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::v1::{Container, ContainerEndpoint, ContainerNetworking};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::ContainerError;
use super::asked::{Answer, Asked};
use super::change::change;
use super::health;
use super::machine::{Action, Event, Happened, Machine, Ticket};
use super::request::Change;
use super::roster::{Entry, Shown};
use super::sandbox::{forget, owner};
use super::shared::Shared;
use super::steps;
use crate::owner::Owner;
use crate::panics::{caught, stop_container};
use crate::tasks::driver::{pause, watch_exit};
use crate::timing::FINISH_MAX;

/// Requests to one container that wait to be taken in. Who comes later waits to ask.
const REQUESTS: usize = 16;

/// What comes back from a step.
pub(crate) enum Done {
    Event(Event),
    /// It has started, and its networking is like this.
    Launched(Box<ContainerNetworking>, i32),
    /// The process stops.
    Nothing,
}

struct Driver {
    shared: Arc<Shared>,
    id: ContainerId,
    owner: Owner,
    machine: Machine,
    shown: watch::Sender<Shown>,
    /// Who waits for an answer, and what he wants changed.
    asked: BTreeMap<Ticket, (Option<Change>, oneshot::Sender<Answer>)>,
    tickets: Ticket,
    steps: FuturesUnordered<BoxFuture<'static, Done>>,
    /// What a health check finds, while it goes on.
    probes: (mpsc::Sender<Event>, mpsc::Receiver<Event>),
    /// If this process has started it.
    started: Option<Instant>,
    /// Ends with the container's first process.
    alive: CancellationToken,
}

/// Starts the loop of a container, whose record is on disk, and puts it on the roster.
pub(crate) fn begin(shared: &Arc<Shared>, machine: Machine, first: Vec<Action>) {
    let id = ContainerId::from(&machine.container().id);
    let (requests, inbox) = mpsc::channel(REQUESTS);
    let shown = watch::Sender::new(Shown {
        container: Arc::new(machine.container().clone()),
        ends: 0,
        gone: false,
    });
    let entry = Entry {
        requests,
        shown: shown.subscribe(),
    };
    let driver = Driver {
        shared: shared.clone(),
        owner: owner(machine.container()),
        id: id.clone(),
        machine,
        shown,
        asked: BTreeMap::new(),
        tickets: 0,
        steps: FuturesUnordered::new(),
        probes: mpsc::channel(1),
        started: None,
        alive: shared.cancel.child_token(),
    };
    let span = tracing::info_span!("container", %id);
    shared.roster.add(id, entry);
    shared
        .loops
        .spawn(driver.run(inbox, first).instrument(span));
}

impl Driver {
    /// Drives the container. A panic ends it with a reason, and the loop goes on, so that it can be started or removed.
    async fn run(mut self, mut inbox: mpsc::Receiver<Asked>, mut first: Vec<Action>) {
        let mut panics = 0;
        while let Err(reason) = caught(self.drive(&mut inbox, first)).await {
            tracing::error!(reason, "the container's loop has panicked");
            let Some(next) = self.fail(ContainerError::failed(reason), panics).await else {
                return;
            };
            first = next;
            panics += 1;
        }
    }

    /// Cleans up after a panic and returns the next steps. `None` if the container is gone or the process stops.
    async fn fail(&mut self, error: ContainerError, earlier_panics: u32) -> Option<Vec<Action>> {
        self.steps.clear();
        self.alive.cancel();
        for (_, waiting) in std::mem::take(&mut self.asked).into_values() {
            let _ = waiting.send(Err(error.clone()));
        }
        if self.machine.is_gone() {
            self.shared.roster.remove(&self.id);
            return None;
        }
        let shared = self.shared.clone();
        if !pause(earlier_panics, &shared.cancel).await {
            return None;
        }
        let exit =
            stop_container(&*shared.runtime, &self.owner, STOP_GRACE, &shared.cancel).await?;
        if let Err(reason) = caught(steps::release(&shared, &self.owner, &self.id)).await {
            tracing::error!(
                reason,
                "the container's sandbox and volumes are not released"
            );
        }
        forget(self.machine.networking_mut());
        let (container, now) = (self.machine.container().clone(), SystemTime::now().into());
        let (machine, actions) = Machine::after_panic(container, exit, error, now);
        self.machine = machine;
        Some(actions)
    }

    async fn drive(&mut self, inbox: &mut mpsc::Receiver<Asked>, first: Vec<Action>) {
        let cancel = self.shared.cancel.clone();
        self.settle(first).await;
        while !self.machine.is_gone() {
            let done = tokio::select! {
                Some(done) = self.steps.next() => done,
                Some(event) = self.probes.1.recv() => Done::Event(event),
                asked = inbox.recv() => match asked {
                    Some(asked) => Done::Event(self.take(asked)),
                    // The roster has forgotten it.
                    None => break,
                },
                () = cancel.cancelled() => break,
            };
            self.on(done).await;
        }
        if self.machine.is_gone() {
            return;
        }
        // What a step has done meanwhile is written down still.
        let finish = async {
            while let Some(done) = self.steps.next().await {
                self.on(done).await;
            }
        };
        if tokio::time::timeout(FINISH_MAX, finish).await.is_err() {
            tracing::warn!("steps in flight are left to the next start");
        }
    }

    fn take(&mut self, asked: Asked) -> Event {
        self.tickets += 1;
        self.asked
            .insert(self.tickets, (asked.change, asked.answer));
        Event::Asked(self.tickets, asked.request)
    }

    async fn on(&mut self, done: Done) {
        let event = match done {
            Done::Nothing => return,
            Done::Event(event) => event,
            Done::Launched(networking, pid) => {
                *self.machine.networking_mut() = *networking;
                self.started = Some(Instant::now());
                self.alive = self.shared.cancel.child_token();
                Event::Started {
                    pid,
                    at: SystemTime::now().into(),
                }
            }
        };
        match &event {
            Event::Exited { .. } => self.alive.cancel(),
            Event::Released => forget(self.machine.networking_mut()),
            _ => {}
        }
        let actions = self.machine.on(event);
        self.settle(actions).await;
    }

    /// Writes down what has changed, then performs the actions.
    async fn settle(&mut self, actions: Vec<Action>) {
        let mut unsaved = None;
        let before = self.shown.borrow().container.clone();
        let container = &self.machine.container().clone();
        if self.machine.is_gone() {
            self.shared.roster.remove(&self.id);
            self.shared.execs.forget(&self.id);
        } else if *before != *container {
            if worth_writing(&before, container)
                && let Err(error) = self.shared.kept.write(&self.id, container).await
            {
                tracing::error!(%error, "a container's record is not up to date");
                unsaved = Some(error);
            }
            if before.name != container.name {
                self.shared.roster.free(&before.name);
            }
            tell_networks(&self.shared, &before, container, "connect");
        }
        let ended = actions
            .iter()
            .any(|action| matches!(action, Action::Tell(Happened::Die { .. })));
        self.shown.send_modify(|shown| {
            shown.container = Arc::new(self.machine.container().clone());
            shown.ends += u64::from(ended);
            shown.gone = self.machine.is_gone();
        });
        // It has left its networks by its end, so that is told first.
        let mut left = Some(&before);
        for action in actions {
            let died = matches!(action, Action::Tell(Happened::Die { .. }));
            self.perform(action, unsaved.as_ref());
            if let Some(before) = left.take_if(|_| died) {
                tell_networks(&self.shared, before, container, "disconnect");
            }
        }
        if let Some(before) = left {
            tell_networks(&self.shared, before, container, "disconnect");
        }
    }

    fn perform(&mut self, action: Action, unsaved: Option<&ContainerError>) {
        let (shared, owner, id) = (self.shared.clone(), self.owner.clone(), self.id.clone());
        let (cancel, alive) = (self.shared.cancel.clone(), self.alive.clone());
        let container = self.machine.container().clone();
        match action {
            Action::Answer(ticket, answer) => {
                let answer = match unsaved {
                    Some(error) if answer.is_ok() => Err(error.clone()),
                    _ => answer,
                };
                if let Some((_, waiting)) = self.asked.remove(&ticket) {
                    // Who has gone needs no answer.
                    let _ = waiting.send(answer);
                }
            }
            Action::Tell(happened) => tell(&shared, &container, happened),
            Action::Launch => self.step(async move {
                match steps::launch(&shared, &container).await {
                    Ok((networking, pid)) => Done::Launched(Box::new(networking), pid),
                    Err((code, error)) => Done::Event(Event::StartFailed { code, error }),
                }
            }),
            Action::Watch => {
                let started = self.started;
                let since = container.progress.and_then(|progress| progress.started_at);
                self.step(async move {
                    let exit = tokio::select! {
                        () = cancel.cancelled() => return Done::Nothing,
                        exit = watch_exit(&*shared.runtime, &owner) => exit,
                    };
                    let ran = match started {
                        Some(started) => started.elapsed(),
                        None => since
                            .and_then(|since| SystemTime::try_from(since).ok())
                            .and_then(|since| since.elapsed().ok())
                            .unwrap_or_default(),
                    };
                    Done::Event(Event::Exited { exit, at: SystemTime::now().into(), ran })
                });
            }
            Action::CheckHealth => {
                let (shown, say) = (self.shown.subscribe(), self.probes.0.clone());
                self.step(async move {
                    let check = health::watch(&*shared.runtime, &owner, &container, shown, say);
                    tokio::select! {
                        () = alive.cancelled() => {}
                        () = check => {}
                    }
                    Done::Nothing
                });
            }
            Action::Stop { how, paused } => self.step(async move {
                tokio::select! {
                    // It has ended: its end says so itself.
                    () = alive.cancelled() => Done::Nothing,
                    error = steps::stop(&shared, &container, how, paused) => Done::Event(Event::StopFailed(error)),
                }
            }),
            Action::Signal(ticket, signal) => self.step(async move {
                let sent = shared.runtime.kill(&owner, signal).await;
                let sent = sent.map_err(steps::runtime_error);
                Done::Event(Event::Signalled(ticket, signal, sent))
            }),
            Action::Freeze(ticket, frozen) => self.step(async move {
                let done = match frozen {
                    true => shared.runtime.pause(&owner).await,
                    false => shared.runtime.unpause(&owner).await,
                };
                Done::Event(Event::Frozen(ticket, frozen, done.map_err(steps::runtime_error)))
            }),
            Action::Change(ticket) => {
                let wanted = self.asked.get_mut(&ticket).and_then(|(change, _)| change.take());
                self.step(async move {
                    let changed = match wanted {
                        Some(wanted) => change(&shared, container, wanted).await.map(Box::new),
                        None => Ok(Box::new(container)),
                    };
                    Done::Event(Event::Changed(ticket, changed))
                });
            }
            Action::Release => self.step(async move {
                steps::release(&shared, &owner, &id).await;
                Done::Event(Event::Released)
            }),
            Action::Delay(wait, number) => self.step(async move {
                tokio::select! {
                    () = cancel.cancelled() => Done::Nothing,
                    () = tokio::time::sleep(wait) => Done::Event(Event::Due(number)),
                }
            }),
            Action::Remove { volumes } => self.step(async move {
                Done::Event(match steps::remove(&shared, &container, volumes).await {
                    Ok(()) => Event::Removed,
                    Err(error) => Event::RemoveFailed(error),
                })
            }),
            Action::Forget => {}
        }
    }

    fn step(&self, step: impl Future<Output = Done> + Send + 'static) {
        self.steps.push(Box::pin(step));
    }
}

/// The results of health checks alone are not: they come all the time, and mean nothing after a restart.
fn worth_writing(before: &Container, now: &Container) -> bool {
    let without_results = |container: &Container| {
        let mut container = container.clone();
        if let Some(progress) = &mut container.progress {
            progress.health_results.clear();
            progress.failing_streak = 0;
        }
        container
    };
    without_results(before) != without_results(now)
}

/// Says on which networks it is now ("connect"), or on which no more ("disconnect").
fn tell_networks(shared: &Shared, before: &Container, now: &Container, action: &str) {
    let places = |container: &Container| {
        let networking = container.networking.clone().unwrap_or_default();
        let mut places = networking.endpoints;
        places.retain(|place| !place.address.is_empty());
        places
    };
    let (before, after) = (places(before), places(now));
    let (places, others) = match action {
        "connect" => (&after, &before),
        _ => (&before, &after),
    };
    for place in places {
        let stays = |other: &ContainerEndpoint| other.network_id == place.network_id;
        if !others.iter().any(stays) {
            shared.tell_network(now, action, place);
        }
    }
}

fn tell(shared: &Shared, container: &Container, happened: Happened) {
    let seconds = |ran: Duration| ran.as_secs().to_string();
    match happened {
        Happened::Start => shared.tell(container, "start", &[]),
        Happened::Restart => shared.tell(container, "restart", &[]),
        Happened::Kill(signal) => shared.tell(container, "kill", &[("signal", signal.to_string())]),
        Happened::Oom => shared.tell(container, "oom", &[]),
        Happened::Die { code, ran } => {
            let more = [
                ("exitCode", code.to_string()),
                ("execDuration", seconds(ran)),
            ];
            shared.tell(container, "die", &more);
        }
        Happened::Stop => shared.tell(container, "stop", &[]),
        Happened::Pause => shared.tell(container, "pause", &[]),
        Happened::Unpause => shared.tell(container, "unpause", &[]),
        Happened::Health(health) => shared.tell(container, format!("health_status: {health}"), &[]),
        Happened::Destroy => shared.tell(container, "destroy", &[]),
    }
}
