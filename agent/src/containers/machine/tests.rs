//! Whatever people ask, in whatever order the steps are done: nobody waits for ever, and no program runs twice.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use swarm_proto::v1::HealthConfig;

use super::*;

/// What is outside of the machine: the process, the steps under way, and the people who wait.
struct World {
    machine: Machine,
    /// Its first process is there.
    alive: bool,
    steps: Vec<Action>,
    /// With the answer, once it is given.
    tickets: BTreeMap<Ticket, Option<Result<bool, ContainerError>>>,
    told: Vec<Happened>,
    clock: i64,
}

impl World {
    fn new(container: Container) -> Self {
        Self {
            machine: Machine::new(container),
            alive: false,
            steps: Vec::new(),
            tickets: BTreeMap::new(),
            told: Vec::new(),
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

    fn ask(&mut self, request: Request) -> Ticket {
        let ticket = self.tickets.len() as Ticket;
        self.tickets.insert(ticket, None);
        self.on(Event::Asked(ticket, request));
        ticket
    }

    fn on(&mut self, event: Event) {
        for action in self.machine.on(event) {
            match action {
                Action::Answer(ticket, answer) => {
                    let waiting = self.tickets.get_mut(&ticket).expect("somebody has asked");
                    assert!(waiting.is_none(), "answered twice: {answer:?}");
                    *waiting = Some(answer);
                }
                Action::Tell(happened) => self.told.push(happened),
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

    /// Does one of the steps under way, well or not. False if none can be done now.
    fn step(&mut self, which: usize, well: bool) -> bool {
        let can = |step: &&Action| !matches!(step, Action::Watch) || !self.alive;
        let open: Vec<Action> = self.steps.iter().filter(can).cloned().collect();
        if open.is_empty() {
            return false;
        }
        let step = open[which % open.len()].clone();
        let place = self.steps.iter().position(|one| *one == step);
        self.steps.remove(place.expect("one of them"));
        let failed = || ContainerError::failed("on purpose");
        let result = if well { Ok(()) } else { Err(failed()) };
        let event = match step {
            Action::Launch if well => {
                self.alive = true;
                let at = self.now();
                Event::Started { pid: 7, at }
            }
            Action::Launch => Event::StartFailed {
                code: 127,
                error: failed(),
            },
            Action::Watch => {
                let exit = Exit {
                    code: i32::from(!well),
                    oom_killed: false,
                };
                let (at, ran) = (self.now(), Duration::from_secs(1));
                Event::Exited { exit, at, ran }
            }
            // Its end is seen by whoever watches it.
            Action::Stop { .. } => {
                self.alive = false;
                return true;
            }
            Action::Signal(ticket, signal) => {
                self.alive &= !well;
                Event::Signalled(ticket, signal, result)
            }
            Action::Freeze(ticket, frozen) => Event::Frozen(ticket, frozen, result),
            Action::Change(ticket) => {
                let container = Box::new(self.machine.container().clone());
                Event::Changed(ticket, result.map(|()| container))
            }
            Action::Release => {
                assert!(!self.alive);
                Event::Released
            }
            Action::Delay(_, wait) => Event::Due(wait),
            Action::Remove { .. } => {
                assert!(!self.alive, "removed while it runs");
                match well {
                    true => Event::Removed,
                    false => Event::RemoveFailed(failed()),
                }
            }
            other => unreachable!("{other:?}"),
        };
        self.on(event);
        true
    }

    /// Until nothing is left to do.
    fn settle(&mut self) {
        for _ in 0..1000 {
            if !self.step(0, true) {
                return;
            }
        }
        panic!("it never comes to rest: {:?}", self.steps);
    }

    fn answer(&self, ticket: Ticket) -> &Result<bool, ContainerError> {
        self.tickets[&ticket].as_ref().expect("it is answered")
    }

    fn started(container: Container) -> Self {
        let mut world = Self::new(container);
        let ticket = world.ask(Request::Start);
        world.settle();
        assert_eq!(world.answer(ticket), &Ok(true));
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

    /// The wait before the next start.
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

const OWN: Ending = Ending {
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
        for (request, which, well) in turns {
            match request {
                Some(_) if world.machine.is_gone() => break,
                Some(request) => {
 world.ask(request);
 }
                None => {
 world.step(which, well);
 }
            }
        }
        world.settle();
        for (ticket, answer) in &world.tickets {
            prop_assert!(answer.is_some(), "{ticket} waits for ever");
        }
        let phase = world.phase();
        prop_assert!(phase != ContainerPhase::Restarting, "its restart is forgotten");
        let expected = matches!(phase, ContainerPhase::Running | ContainerPhase::Paused);
        prop_assert!(world.machine.is_gone() || world.alive == expected, "{phase:?}");
    }

    #[test]
    fn an_earlier_processs_container_is_where_its_rule_wants_it(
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
        // `settle` would end a program that is watched: it ends only if it is dead.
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
fn waits_double_up_to_a_minute_and_begin_anew_after_a_good_run() {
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
    world.exit(0, GOOD_RUN);
    assert_eq!(world.delay(), Some(DELAY));
}

#[test]
fn only_failures_are_restarted_by_on_failure_and_so_often_as_it_says() {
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
fn what_a_person_stops_stays_so_and_is_told_in_order() {
    for request in [
        Request::Stop(OWN),
        Request::Kill(libc::SIGKILL),
        Request::Kill(libc::SIGTERM),
    ] {
        let mut world = World::started(container(RestartWhen::Always, 0));
        let ticket = world.ask(request.clone());
        world.settle();
        assert_eq!(world.answer(ticket), &Ok(true));
        assert_eq!(world.phase(), ContainerPhase::Exited, "{request:?}");
    }
    let mut world = World::started(container(RestartWhen::Always, 0));
    world.ask(Request::Stop(OWN));
    world.settle();
    let ran = Duration::from_secs(1);
    let told = [
        Happened::Start,
        Happened::Kill(15),
        Happened::Die { code: 0, ran },
        Happened::Stop,
    ];
    assert_eq!(world.told, told);
    // A signal that asks for something else changes no rule.
    let mut world = World::started(container(RestartWhen::Always, 0));
    world.ask(Request::Kill(libc::SIGHUP));
    world.settle();
    assert!(world.alive);
}

#[test]
fn a_container_that_removes_itself_is_gone_after_its_end_and_not_after_a_restart() {
    let own = Container {
        auto_remove: true,
        ..container(RestartWhen::No, 0)
    };
    let mut world = World::started(own);
    let ticket = world.ask(Request::Restart(OWN));
    world.settle();
    assert_eq!(world.answer(ticket), &Ok(true));
    assert!(world.alive);
    world.exit(0, Duration::ZERO);
    assert_eq!(world.steps, [Action::Remove { volumes: true }]);
    world.settle();
    assert!(world.machine.is_gone());
}

#[test]
fn a_running_container_is_removed_only_by_force() {
    let mut world = World::started(container(RestartWhen::No, 0));
    let ticket = world.ask(Request::Remove(Remove::default()));
    let error = world.answer(ticket).as_ref().unwrap_err().to_string();
    assert_eq!(
        error,
        "container is running: stop the container before removing or force remove"
    );
    let ticket = world.ask(Request::Remove(Remove {
        force: true,
        volumes: false,
    }));
    world.settle();
    assert_eq!(world.answer(ticket), &Ok(true));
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
        world.told[1..],
        ["healthy", "unhealthy", "healthy"].map(|one| Happened::Health(one.to_owned()))
    );
}
