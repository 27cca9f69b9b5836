//! For any order of requests and step results, every request completes and no container runs twice.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use swarm_proto::v1::HealthConfig;

use super::*;
use crate::restart::{DELAY, DELAY_RESET_AFTER, RETRY_DELAY_MAX};

/// A model of the machine's environment: the process, steps in flight and waiting requests.
struct World {
    machine: Machine,
    /// Whether the main process exists.
    alive: bool,
    steps: Vec<Action>,
    /// Each request's response, once it has one.
    responses: BTreeMap<RequestId, Option<Result<bool, ContainerError>>>,
    emitted: Vec<LifecycleEvent>,
    clock: i64,
}

impl World {
    fn new(container: Container) -> Self {
        Self {
            machine: Machine::new(container),
            alive: false,
            steps: Vec::new(),
            responses: BTreeMap::new(),
            emitted: Vec::new(),
            clock: 0,
        }
    }

    fn now(&mut self) -> Timestamp {
        self.clock += 1;
        Timestamp {
            seconds: self.clock,
            nanos: 0,
        }
    }

    fn phase(&self) -> ContainerPhase {
        self.machine.phase()
    }

    fn ask(&mut self, request: Request) -> RequestId {
        let request_id = self.responses.len() as RequestId;
        self.responses.insert(request_id, None);
        self.on(Event::Request(request_id, request));
        request_id
    }

    fn on(&mut self, event: Event) {
        for action in self.machine.on(event) {
            match action {
                Action::Respond(request_id, response) => {
                    let waiting = self
                        .responses
                        .get_mut(&request_id)
                        .expect("the request exists");
                    assert!(waiting.is_none(), "answered twice: {response:?}");
                    *waiting = Some(response);
                }
                Action::Emit(event) => self.emitted.push(event),
                Action::CheckHealth | Action::Forget => {}
                Action::Launch => {
                    assert!(!self.alive, "it runs already");
                    assert!(
                        !self.steps.contains(&Action::Launch),
                        "started twice at once"
                    );
                    self.steps.push(Action::Launch);
                }
                step => self.steps.push(step),
            }
        }
    }

    /// Completes one step in flight, successfully or not. Returns false if none can complete now.
    fn step(&mut self, which: usize, succeeds: bool) -> bool {
        let can = |step: &&Action| !matches!(step, Action::Watch) || !self.alive;
        let open: Vec<Action> = self.steps.iter().filter(can).cloned().collect();
        if open.is_empty() {
            return false;
        }
        let step = open[which % open.len()].clone();
        let place = self.steps.iter().position(|one| *one == step);
        self.steps.remove(place.expect("one of them"));
        let failed = || ContainerError::failed("on purpose");
        let result = if succeeds { Ok(()) } else { Err(failed()) };
        let event = match step {
            Action::Launch if succeeds => {
                self.alive = true;
                let at = self.now();
                Event::Started { pid: 7, at }
            }
            Action::Launch => Event::StartFailed {
                code: 127,
                error: failed().temporary_if(which % 2 == 1),
            },
            Action::Watch => {
                let exit = Exit {
                    code: i32::from(!succeeds),
                    oom_killed: false,
                };
                let (at, ran) = (self.now(), Duration::from_secs(1));
                Event::Exited { exit, at, ran }
            }
            // The watch step reports the exit.
            Action::Stop { .. } => {
                self.alive = false;
                return true;
            }
            Action::Signal(request_id, signal) => {
                self.alive &= !succeeds;
                Event::Signalled(request_id, signal, result)
            }
            Action::Freeze(request_id, frozen) => Event::Frozen(request_id, frozen, result),
            Action::Change(request_id) => {
                let container = Box::new(self.machine.container().clone());
                Event::Changed(request_id, result.map(|()| container))
            }
            Action::Release => {
                assert!(!self.alive);
                Event::Released
            }
            Action::Delay(_, wait) | Action::AwaitManager(wait) => Event::Due(wait),
            Action::Remove { .. } => {
                assert!(!self.alive, "removed while it runs");
                if succeeds {
                    Event::Removed
                } else {
                    Event::RemoveFailed(failed())
                }
            }
            other => unreachable!("{other:?}"),
        };
        self.on(event);
        true
    }

    /// Completes steps until none can complete.
    fn settle(&mut self) {
        for _ in 0..1000 {
            if !self.step(0, true) {
                return;
            }
        }
        panic!("it never comes to rest: {:?}", self.steps);
    }

    fn response(&self, request_id: RequestId) -> &Result<bool, ContainerError> {
        self.responses[&request_id]
            .as_ref()
            .expect("it is answered")
    }

    fn started(container: Container) -> Self {
        let mut world = Self::new(container);
        let request_id = world.ask(Request::Start);
        world.settle();
        assert_eq!(world.response(request_id), &Ok(true));
        world
    }

    fn exit(&mut self, code: i32, ran: Duration) {
        self.alive = false;
        self.steps.retain(|step| *step != Action::Watch);
        let exit = Exit {
            code,
            oom_killed: false,
        };
        let at = self.now();
        self.on(Event::Exited { exit, at, ran });
        self.steps.retain(|step| *step != Action::Release);
        self.on(Event::Released);
    }

    /// Lets the pending delay elapse, and ends the start that follows with `result`.
    fn attempt(&mut self, result: Event) {
        assert!(self.step(0, true));
        assert_eq!(std::mem::take(&mut self.steps), [Action::Launch]);
        self.on(result);
    }

    /// Returns a container whose restart has failed once, for a temporary cause.
    fn retrying(when: RestartWhen, max_retries: u32) -> Self {
        let mut world = Self::started(container(when, max_retries));
        world.exit(1, Duration::ZERO);
        world.attempt(port_taken());
        world
    }

    /// Returns the pending restart delay.
    fn delay(&self) -> Option<Duration> {
        self.steps.iter().find_map(|step| match step {
            Action::Delay(delay, _) => Some(*delay),
            _ => None,
        })
    }
}

fn container(when: RestartWhen, max_retries: u32) -> Container {
    Container {
        id: "c".to_owned(),
        restart: Some(RestartRule {
            when: when.into(),
            max_retries,
        }),
        ..Container::default()
    }
}

fn port_taken() -> Event {
    let error = ContainerError::failed("port is already allocated").temporary();
    Event::StartFailed { code: 0, error }
}

const OWN: StopParams = StopParams {
    signal: None,
    grace: None,
};

fn requests() -> impl Strategy<Value = Request> {
    let remove = |force| {
        Request::Remove(Remove {
            force,
            volumes: false,
        })
    };
    prop_oneof![
        3 => Just(Request::Start),
        2 => Just(Request::Stop(OWN)),
        2 => Just(Request::Restart(OWN)),
        2 => prop_oneof![Just(libc::SIGKILL), Just(libc::SIGTERM), Just(libc::SIGHUP)].prop_map(Request::Kill),
        1 => Just(Request::Pause),
        1 => Just(Request::Unpause),
        1 => Just(Request::Change),
        1 => any::<bool>().prop_map(remove),
    ]
}

proptest! {
    #[test]
    fn every_request_is_answered_once_and_no_program_runs_twice(
        when in 0..4_i32,
        auto_remove in any::<bool>(),
        turns in vec((proptest::option::weighted(0.4, requests()), 0..8_usize, proptest::bool::weighted(0.8)), 1..80),
    ) {
        let when = RestartWhen::try_from(when).expect("one of four");
        let auto_remove = auto_remove && when == RestartWhen::No;
        let mut world = World::new(Container { auto_remove, ..container(when, 3) });
        for (request, which, succeeds) in turns {
            match request {
                Some(_) if world.machine.is_gone() => break,
                Some(request) => {
 world.ask(request);
 }
                None => {
 world.step(which, succeeds);
 }
            }
        }
        world.settle();
        for (request_id, response) in &world.responses {
            prop_assert!(response.is_some(), "{request_id} waits for ever");
        }
        let phase = world.phase();
        prop_assert!(phase != ContainerPhase::Restarting, "its restart is forgotten");
        let expected = matches!(phase, ContainerPhase::Running | ContainerPhase::Paused);
        prop_assert!(world.machine.is_gone() || world.alive == expected, "{phase:?}");
    }

    #[test]
    fn an_adopted_container_follows_its_restart_policy(
        when in 0..4_i32,
        phase in 0..7_i32,
        by_hand in any::<bool>(),
        runs in any::<bool>(),
    ) {
        let when = RestartWhen::try_from(when).expect("one of four");
        let mut before = container(when, 0);
        before.progress = Some(ContainerProgress {
            phase,
            stopped_by_hand: by_hand,
            started_at: Some(Timestamp::default()),
            ..ContainerProgress::default()
        });
        let phase = before.progress.as_ref().expect("just set").phase();
        let found = runs.then_some(ContainerState::Running { pid: 7 });
        let removing = matches!(phase, ContainerPhase::Removing | ContainerPhase::Dead);
        prop_assume!(!(runs && removing));
        let (machine, first) = Machine::adopt(before, found.as_ref(), false, Timestamp::default());
        let mut world = World::new(Container::default());
        (world.machine, world.alive) = (machine, runs);
        world.steps = first.into_iter().filter(|step| !matches!(step, Action::CheckHealth)).collect();
        prop_assert!(!runs || world.steps == [Action::Watch], "what runs is not disturbed");
        // `settle` completes the watch step only if the process is dead.
        world.settle();
        let lost = matches!(phase, ContainerPhase::Running | ContainerPhase::Paused);
        let starts = match when {
            _ if removing => false,
            _ if runs || phase == ContainerPhase::Restarting => true,
            RestartWhen::No => false,
            RestartWhen::Always => !(lost && by_hand),
            RestartWhen::UnlessStopped => !by_hand,
            RestartWhen::OnFailure => lost && !by_hand,
        };
        prop_assert_eq!(world.alive, starts);
    }
}

#[test]
fn the_restart_delay_doubles_up_to_a_minute_and_resets_after_a_long_run() {
    let mut world = World::started(container(RestartWhen::Always, 0));
    let mut waits = Vec::new();
    for _ in 0..12 {
        world.exit(0, Duration::from_secs(1));
        waits.push(world.delay().unwrap().as_millis());
        world.settle();
    }
    assert_eq!(waits[..4], [100, 200, 400, 800]);
    assert_eq!(waits[10..], [60_000, 60_000]);
    assert_eq!(world.machine.progress().restarts, 12);
    world.exit(0, DELAY_RESET_AFTER);
    assert_eq!(world.delay(), Some(DELAY));
}

#[test]
fn on_failure_restarts_only_failures_up_to_max_retries() {
    let mut world = World::started(container(RestartWhen::OnFailure, 2));
    for _ in 0..2 {
        world.exit(1, Duration::ZERO);
        assert_eq!(world.phase(), ContainerPhase::Restarting);
        world.settle();
    }
    world.exit(1, Duration::ZERO);
    assert_eq!(world.phase(), ContainerPhase::Exited);
    let mut world = World::started(container(RestartWhen::OnFailure, 2));
    world.exit(0, Duration::ZERO);
    assert_eq!(world.phase(), ContainerPhase::Exited);
}

#[test]
fn a_manually_stopped_container_stays_stopped_and_emits_events_in_order() {
    for request in [
        Request::Stop(OWN),
        Request::Kill(libc::SIGKILL),
        Request::Kill(libc::SIGTERM),
    ] {
        let mut world = World::started(container(RestartWhen::Always, 0));
        let request_id = world.ask(request.clone());
        world.settle();
        assert_eq!(world.response(request_id), &Ok(true));
        assert_eq!(world.phase(), ContainerPhase::Exited, "{request:?}");
    }
    let mut world = World::started(container(RestartWhen::Always, 0));
    world.ask(Request::Stop(OWN));
    world.settle();
    let ran = Duration::from_secs(1);
    let emitted = [
        LifecycleEvent::Start,
        LifecycleEvent::Kill(15),
        LifecycleEvent::Die { code: 0, ran },
        LifecycleEvent::Stop,
    ];
    assert_eq!(world.emitted, emitted);
    // A signal other than a stop signal leaves the restart policy in force.
    let mut world = World::started(container(RestartWhen::Always, 0));
    world.ask(Request::Kill(libc::SIGHUP));
    world.settle();
    assert!(world.alive);
}

#[test]
fn auto_remove_applies_after_an_exit_but_not_after_a_restart() {
    let own = Container {
        auto_remove: true,
        ..container(RestartWhen::No, 0)
    };
    let mut world = World::started(own);
    let request_id = world.ask(Request::Restart(OWN));
    world.settle();
    assert_eq!(world.response(request_id), &Ok(true));
    assert!(world.alive);
    world.exit(0, Duration::ZERO);
    assert_eq!(world.steps, [Action::Remove { volumes: true }]);
    world.settle();
    assert!(world.machine.is_gone());
}

#[test]
fn a_failed_start_is_answered_after_auto_remove() {
    for is_removed in [true, false] {
        let mut world = World::new(Container {
            auto_remove: true,
            ..container(RestartWhen::No, 0)
        });
        let request_id = world.ask(Request::Start);
        world.steps.clear();
        world.on(port_taken());
        assert_eq!(world.responses[&request_id], None);
        assert!(world.step(0, is_removed));
        assert_eq!(world.machine.is_gone(), is_removed);
        let error = world.response(request_id).as_ref().unwrap_err();
        assert_eq!(error.to_string(), "port is already allocated");
    }
}

#[test]
fn a_running_container_is_removed_only_by_force() {
    let mut world = World::started(container(RestartWhen::No, 0));
    let request_id = world.ask(Request::Remove(Remove::default()));
    let error = world.response(request_id).as_ref().unwrap_err().to_string();
    assert_eq!(
        error,
        "container is running: stop the container before removing or force remove"
    );
    let request_id = world.ask(Request::Remove(Remove {
        force: true,
        volumes: false,
    }));
    world.settle();
    assert_eq!(world.response(request_id), &Ok(true));
    assert!(world.machine.is_gone());
}

#[test]
fn health_is_starting_then_healthy_then_unhealthy_and_back() {
    let mut checked = container(RestartWhen::No, 0);
    let check = HealthConfig {
        test: vec!["CMD".to_owned(), "true".to_owned()],
        ..HealthConfig::default()
    };
    checked.spec.get_or_insert_default().healthcheck = Some(check);
    let mut world = World::started(checked);
    let mut probe = |exit_code, counts| {
        let result = HealthResult {
            exit_code,
            ..HealthResult::default()
        };
        world.on(Event::Probed {
            result,
            counts,
            retries: 2,
        });
        world.machine.progress().health
    };
    let seen = [
        (1, false),
        (1, false),
        (0, false),
        (1, true),
        (1, true),
        (0, true),
    ];
    let seen = seen.map(|(code, counts)| probe(code, counts));
    let expected = [
        "starting",
        "starting",
        "healthy",
        "healthy",
        "unhealthy",
        "healthy",
    ];
    assert_eq!(seen, expected.map(str::to_owned));
    assert_eq!(
        world.machine.progress().health_results.len(),
        HEALTH_RESULTS
    );
    assert_eq!(
        world.emitted[1..],
        ["healthy", "unhealthy", "healthy"].map(|one| LifecycleEvent::Health(one.to_owned()))
    );
}

#[test]
fn a_temporary_cause_is_retried_with_backoff_and_uses_up_no_restart() {
    let mut world = World::retrying(RestartWhen::OnFailure, 1);
    let mut waits = Vec::new();
    for _ in 0..10 {
        waits.push(world.delay().unwrap());
        world.attempt(port_taken());
    }
    assert_eq!(waits[..2], [DELAY, DELAY * 2]);
    assert_eq!(waits[8..], [RETRY_DELAY_MAX; 2]);
    let progress = world.machine.progress();
    assert_eq!(progress.phase(), ContainerPhase::Restarting);
    assert_eq!((progress.restarts, progress.exit_code), (1, 1));
    assert_eq!(progress.error, "port is already allocated");
    world.settle();
    assert!(world.alive && world.machine.progress().error.is_empty());
    world.exit(1, Duration::ZERO);
    assert_eq!(world.phase(), ContainerPhase::Exited);
}

#[test]
fn a_restart_that_needs_a_manager_waits_for_one_without_a_timer() {
    let mut world = World::retrying(RestartWhen::Always, 0);
    world.attempt(Event::ManagerMissing(ContainerError::unavailable(
        "no manager",
    )));
    assert!(matches!(world.steps[..], [Action::AwaitManager(_)]));
    assert_eq!(world.machine.progress().error, "no manager");
    world.settle();
    assert!(world.alive);
}

#[test]
fn a_permanent_cause_a_stop_a_removal_or_a_new_policy_ends_the_retries() {
    let ends: [fn(&mut World); 4] = [
        |world| {
            let error = ContainerError::invalid("no such file");
            world.attempt(Event::StartFailed { code: 127, error });
        },
        |world| _ = world.ask(Request::Stop(OWN)),
        |world| {
            _ = world.ask(Request::Remove(Remove {
                force: true,
                volumes: false,
            }))
        },
        |world| {
            let request_id = world.ask(Request::Change);
            world
                .steps
                .retain(|step| *step != Action::Change(request_id));
            let changed = Box::new(container(RestartWhen::No, 0));
            world.on(Event::Changed(request_id, Ok(changed)));
        },
    ];
    for end in ends {
        let mut world = World::retrying(RestartWhen::Always, 0);
        end(&mut world);
        world.settle();
        assert!(!world.alive);
        assert!(world.machine.is_gone() || world.phase() == ContainerPhase::Exited);
    }
}

#[test]
fn a_requested_start_fails_at_once_and_only_a_pending_restart_goes_on() {
    let stopped = World::new(container(RestartWhen::Always, 0));
    for (mut world, comes_back) in [
        (stopped, false),
        (World::retrying(RestartWhen::Always, 0), true),
    ] {
        let request_id = world.ask(Request::Start);
        assert!(world.machine.is_start_requested());
        world.steps.clear();
        world.on(port_taken());
        assert!(world.response(request_id).is_err());
        world.settle();
        assert_eq!(world.alive, comes_back);
    }
}
