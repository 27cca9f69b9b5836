//! Performs the actions of [`super::machine`], in one loop per container.
//!
//! After each event the container's record is written first; then responses and events are sent and
//! new steps start. When swarmd stops, steps that only wait are cancelled, steps that change kernel
//! state run to completion, and the container keeps running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use swarm_proto::ContainerId;
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::v1::{Container, ContainerEndpoint, ContainerNetworking};
use swarm_runtime::supervise::{stop_container, watch_exit};
use swarm_runtime::timing::SHUTDOWN_TIMEOUT;
use swarm_sys::owner::Owner;
use swarm_sys::panics::caught;
use swarm_sys::retry::pause;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::change::change;
use crate::connect::missing_manager;
use crate::error::ContainerError;
use crate::machine::{Action, Event, LifecycleEvent, Machine, RequestId};
use crate::pending_request::{PendingRequest, Response};
use crate::probe::Prober;
use crate::registry::{Entry, Snapshot};
use crate::request::Change;
use crate::sandbox::{clear_sandbox, owner};
use crate::shared::Shared;
use crate::{health, steps};

/// Capacity of a container's request queue. Callers wait when it is full.
const REQUESTS: usize = 16;

/// The result of a lifecycle step, such as starting or stopping the container.
pub(crate) enum Done {
    Event(Event),
    /// The container has started, with this networking and PID.
    Launched(Box<ContainerNetworking>, i32),
    /// The step was cancelled or has nothing to report.
    Nothing,
}

struct Driver {
    shared: Arc<Shared>,
    id: ContainerId,
    owner: Owner,
    machine: Machine,
    snapshot: watch::Sender<Snapshot>,
    /// Requests that await a response: each one's [`Change`], if any, and its response channel.
    waiting: BTreeMap<RequestId, (Option<Change>, oneshot::Sender<Response>)>,
    last_request_id: RequestId,
    steps: FuturesUnordered<BoxFuture<'static, Done>>,
    /// Results from the running health check.
    probes: (mpsc::Sender<Event>, mpsc::Receiver<Event>),
    /// Start time, if this swarmd process started the container.
    started: Option<Instant>,
    /// Cancelled when the container's main process exits or swarmd stops.
    alive: CancellationToken,
}

/// Registers a container whose record is on disk and starts its loop.
pub(crate) fn begin(shared: &Arc<Shared>, machine: Machine, first: Vec<Action>) {
    let id = ContainerId::from(&machine.container().id);
    let (requests, inbox) = mpsc::channel(REQUESTS);
    let snapshot = watch::Sender::new(Snapshot {
        container: Arc::new(machine.container().clone()),
        ends: 0,
        gone: false,
    });
    let entry = Entry {
        requests,
        snapshot: snapshot.subscribe(),
    };
    let driver = Driver {
        shared: shared.clone(),
        owner: owner(machine.container()),
        id: id.clone(),
        machine,
        snapshot,
        waiting: BTreeMap::new(),
        last_request_id: 0,
        steps: FuturesUnordered::new(),
        probes: mpsc::channel(1),
        started: None,
        alive: shared.cancel.child_token(),
    };
    let span = tracing::info_span!("container", %id);
    shared.registry.add(id, entry);
    shared
        .loops
        .spawn(driver.run(inbox, first).instrument(span));
}

impl Driver {
    /// Runs the container's loop. After a panic, stops the container, records the reason and
    /// resumes the loop, so that the container can still be started or removed.
    async fn run(mut self, mut inbox: mpsc::Receiver<PendingRequest>, mut first: Vec<Action>) {
        let mut panics = 0;
        while let Err(panic) = caught(self.drive(&mut inbox, first)).await {
            let reason = panic.to_string();
            tracing::error!(reason, "the container's lifecycle loop panicked");
            let Some(next) = self.fail(ContainerError::failed(reason), panics).await else {
                return;
            };
            first = next;
            panics += 1;
        }
    }

    /// Cleans up after a panic and returns the next actions. Returns `None` if the container has
    /// been removed or swarmd is stopping.
    async fn fail(&mut self, error: ContainerError, earlier_panics: u32) -> Option<Vec<Action>> {
        self.steps.clear();
        self.alive.cancel();
        for (_, waiting) in std::mem::take(&mut self.waiting).into_values() {
            let _ = waiting.send(Err(error.clone()));
        }
        if self.machine.is_gone() {
            self.shared.registry.remove(&self.id);
            return None;
        }
        let shared = self.shared.clone();
        if !pause(earlier_panics, &shared.cancel).await {
            return None;
        }
        let exit =
            stop_container(&*shared.runtime, &self.owner, STOP_GRACE, &shared.cancel).await?;
        if let Err(panic) = caught(steps::release(&shared, &self.owner, &self.id)).await {
            let reason = panic.to_string();
            tracing::error!(reason, "cannot release the container's sandbox and volumes");
        }
        clear_sandbox(self.machine.networking_mut());
        let (container, now) = (self.machine.container().clone(), SystemTime::now().into());
        let (machine, actions) = Machine::after_panic(container, exit, error, now);
        self.machine = machine;
        Some(actions)
    }

    async fn drive(&mut self, inbox: &mut mpsc::Receiver<PendingRequest>, first: Vec<Action>) {
        let cancel = self.shared.cancel.clone();
        self.settle(first).await;
        while !self.machine.is_gone() {
            let done = tokio::select! {
                Some(done) = self.steps.next() => done,
                Some(event) = self.probes.1.recv() => Done::Event(event),
                pending = inbox.recv() => match pending {
                    Some(pending) => Done::Event(self.take(pending)),
                    // The container is no longer in the registry.
                    None => break,
                },
                () = cancel.cancelled() => break,
            };
            self.on(done).await;
        }
        if self.machine.is_gone() {
            return;
        }
        // Persist the results of the steps that are still in flight.
        let finish = async {
            while let Some(done) = self.steps.next().await {
                self.on(done).await;
            }
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, finish)
            .await
            .is_err()
        {
            tracing::warn!(
                "container operations did not finish before shutdown; swarmd resumes them when it restarts"
            );
        }
    }

    fn take(&mut self, pending: PendingRequest) -> Event {
        self.last_request_id += 1;
        self.waiting
            .insert(self.last_request_id, (pending.change, pending.response));
        Event::Request(self.last_request_id, pending.request)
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
            Event::Released => clear_sandbox(self.machine.networking_mut()),
            _ => {}
        }
        let actions = self.machine.on(event);
        self.settle(actions).await;
    }

    /// Persists the record if it has changed, then performs the actions.
    async fn settle(&mut self, actions: Vec<Action>) {
        let mut unsaved = None;
        let before = self.snapshot.borrow().container.clone();
        let container = &self.machine.container().clone();
        if self.machine.is_gone() {
            self.shared.registry.remove(&self.id);
            self.shared.execs.forget(&self.id);
        } else if *before != *container {
            if needs_persisting(&before, container)
                && let Err(error) = self.shared.store.write(&self.id, container).await
            {
                tracing::error!(%error, "cannot save the container's state to disk");
                unsaved = Some(error);
            }
            if before.name != container.name {
                self.shared.registry.free(&before.name);
            }
            emit_endpoint_events(&self.shared, &before, container, "connect");
        }
        let ended = actions
            .iter()
            .any(|action| matches!(action, Action::Emit(LifecycleEvent::Die { .. })));
        self.snapshot.send_modify(|snapshot| {
            snapshot.container = Arc::new(self.machine.container().clone());
            snapshot.ends += u64::from(ended);
            snapshot.gone = self.machine.is_gone();
        });
        // As in Docker, "disconnect" and "unmount" events directly follow the "die" event.
        let mut left = Some(&before);
        for action in actions {
            let died = matches!(action, Action::Emit(LifecycleEvent::Die { .. }));
            self.perform(action, unsaved.as_ref());
            if let Some(before) = left.take_if(|_| died) {
                emit_endpoint_events(&self.shared, before, container, "disconnect");
                self.shared.emit_unmount_events(container);
            }
        }
        if let Some(before) = left {
            emit_endpoint_events(&self.shared, before, container, "disconnect");
        }
    }

    fn perform(&mut self, action: Action, unsaved: Option<&ContainerError>) {
        let (shared, owner, id) = (self.shared.clone(), self.owner.clone(), self.id.clone());
        let (cancel, alive) = (self.shared.cancel.clone(), self.alive.clone());
        let container = self.machine.container().clone();
        match action {
            Action::Respond(request_id, response) => {
                let response = match unsaved {
                    Some(error) if response.is_ok() => Err(error.clone()),
                    _ => response,
                };
                if let Some((_, waiting)) = self.waiting.remove(&request_id) {
                    // The client may have disconnected.
                    let _ = waiting.send(response);
                }
            }
            Action::Emit(event) => emit(&shared, &container, event),
            Action::Launch => self.step(launch(shared, container, self.machine.is_start_requested())),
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
                let (snapshot, events) = (self.snapshot.subscribe(), self.probes.0.clone());
                self.step(async move {
                    let prober = Prober {
                        runtime: &*shared.runtime,
                        dataplane: &*shared.dataplane,
                        owner: &owner,
                    };
                    let check = health::watch(prober, &container, snapshot, events);
                    alive.run_until_cancelled(check).await;
                    Done::Nothing
                });
            }
            Action::Stop { how, paused } => self.step(async move {
                tokio::select! {
                    // The container has exited; `Action::Watch` reports the exit.
                    () = alive.cancelled() => Done::Nothing,
                    error = steps::stop(&shared, &container, how, paused) => Done::Event(Event::StopFailed(error)),
                }
            }),
            Action::Signal(request_id, signal) => self.step(async move {
                let sent = shared.runtime.kill(&owner, signal).await;
                let sent = sent.map_err(steps::runtime_error);
                Done::Event(Event::Signalled(request_id, signal, sent))
            }),
            Action::Freeze(request_id, frozen) => self.step(async move {
                let done = if frozen {
                    shared.runtime.pause(&owner).await
                } else {
                    shared.runtime.unpause(&owner).await
                };
                Done::Event(Event::Frozen(request_id, frozen, done.map_err(steps::runtime_error)))
            }),
            Action::Change(request_id) => {
                let wanted = self.waiting.get_mut(&request_id).and_then(|(change, _)| change.take());
                self.step(async move {
                    let changed = match wanted {
                        Some(wanted) => change(&shared, container, wanted).await.map(Box::new),
                        None => Ok(Box::new(container)),
                    };
                    Done::Event(Event::Changed(request_id, changed))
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
            Action::AwaitManager(number) => self.step(async move {
                let found = cancel.run_until_cancelled(shared.attachments.wait_for_leader());
                found.await.map_or(Done::Nothing, |()| Done::Event(Event::Due(number)))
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

/// Starts the container. Only a start that a client has requested waits for a manager, because other
/// requests, such as `docker stop`, are queued behind it.
async fn launch(shared: Arc<Shared>, container: Container, is_requested: bool) -> Done {
    if !is_requested && let Some(error) = missing_manager(&shared, &container) {
        return Done::Event(Event::ManagerMissing(error));
    }
    match steps::launch(&shared, &container).await {
        Ok((networking, pid)) => Done::Launched(Box::new(networking), pid),
        Err((code, error)) => Done::Event(Event::StartFailed { code, error }),
    }
}

/// Whether a change to the record must be written to disk. False if only the health check results
/// changed, which are meaningless after a restart, or only the time of an exit that is about to be
/// saved with its code.
fn needs_persisting(before: &Container, now: &Container) -> bool {
    let without_results = |container: &Container| {
        let mut container = container.clone();
        if let Some(progress) = &mut container.progress {
            progress.health_results.clear();
            progress.failing_streak = 0;
            progress.finished_at = None;
        }
        container
    };
    without_results(before) != without_results(now)
}

/// Emits `action` for each network that the container has joined ("connect") or left
/// ("disconnect").
fn emit_endpoint_events(shared: &Shared, before: &Container, now: &Container, action: &str) {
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
            shared.emit_endpoint_event(now, action, place);
        }
    }
}

fn emit(shared: &Shared, container: &Container, event: LifecycleEvent) {
    let seconds = |ran: Duration| ran.as_secs().to_string();
    match event {
        LifecycleEvent::Start => {
            shared.emit_mount_events(container);
            shared.emit(container, "start", &[]);
        }
        LifecycleEvent::Restart => shared.emit(container, "restart", &[]),
        LifecycleEvent::Kill(signal) => {
            shared.emit(container, "kill", &[("signal", signal.to_string())])
        }
        LifecycleEvent::Oom => shared.emit(container, "oom", &[]),
        LifecycleEvent::Die { code, ran } => {
            let more = [
                ("exitCode", code.to_string()),
                ("execDuration", seconds(ran)),
            ];
            shared.emit(container, "die", &more);
        }
        LifecycleEvent::Stop => shared.emit(container, "stop", &[]),
        LifecycleEvent::Pause => shared.emit(container, "pause", &[]),
        LifecycleEvent::Unpause => shared.emit(container, "unpause", &[]),
        LifecycleEvent::Health(health) => {
            shared.emit(container, format!("health_status: {health}"), &[])
        }
        LifecycleEvent::Destroy => shared.emit(container, "destroy", &[]),
    }
}
