//! The machine against a model of a node that crashes at any point.

use proptest::prelude::*;

use super::*;

/// The state that survives an agent crash, and the states reported to the managers.
#[derive(Debug, Default)]
struct Node {
    saved: TaskRecord,
    container: Option<ContainerState>,
    sandbox: bool,
    starts: u32,
    restarts: u32,
    /// As in [`DesiredState`].
    writes: bool,
    restartable: bool,
    /// Whether the agent's current process has admitted the task as a writer.
    admitted: bool,
    reported: Vec<i32>,
    forgotten: bool,
}

struct Life {
    machine: Machine,
    /// Steps in flight.
    in_flight: Vec<Action>,
}

const ENDED: Exit = Exit {
    code: 143,
    oom_killed: false,
};

/// Returns the desired state of a task with one network.
fn desired_state(desired: i32) -> DesiredState {
    DesiredState {
        desired,
        removed: false,
        networks: 1,
        withdrawn: false,
        writes: false,
        restartable: false,
    }
}

fn failure() -> StepFailure {
    StepFailure::new("test", "broken by the test".to_owned())
}

impl Node {
    fn running(&self) -> bool {
        matches!(self.container, Some(ContainerState::Running { .. }))
    }

    fn desired(&self, desired: i32) -> DesiredState {
        DesiredState {
            writes: self.writes,
            restartable: self.restartable,
            ..desired_state(desired)
        }
    }

    fn begin(&mut self, desired: i32) -> Life {
        let id = TaskId::from("a");
        let desired_state = self.desired(desired);
        self.admitted = false;
        let mut machine = Machine::new(id, desired_state, &self.saved, self.container.clone());
        // Reconciling removes a sandbox that no task claims.
        self.sandbox &= machine.has_sandbox();
        let in_flight = machine.steps();
        let mut life = Life {
            machine,
            in_flight: Vec::new(),
        };
        self.take(&mut life, in_flight);
        life
    }

    fn take(&mut self, life: &mut Life, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Report(status) => self.report(&status),
                other => life.in_flight.push(other),
            }
        }
    }

    fn report(&mut self, status: &TaskStatus) {
        if terminal(status) {
            assert!(!self.sandbox, "address given back while it is in use");
            assert!(!self.running(), "ended while its container runs");
        }
        let ended = self
            .reported
            .iter()
            .find(|s| **s > TaskState::Running as i32);
        if let Some(ended) = ended {
            assert_eq!(*ended, status.state, "a second end");
        }
        self.reported.push(status.state);
    }

    /// Applies a step's effect and returns its event.
    fn effect(&mut self, action: &Action, machine: &Machine, fail: bool) -> Option<Event> {
        Some(match action {
            Action::Report(_) => return None,
            Action::Pull if fail => Event::PrepareFailed(Prepare::Image, failure()),
            Action::Pull => Event::ImageReady,
            Action::EnsureSandbox {
                retry_forever: false,
            } if fail => Event::PrepareFailed(Prepare::Sandbox, failure()),
            Action::EnsureSandbox { .. } if machine.cancelled => Event::SandboxAbandoned,
            Action::EnsureSandbox { .. } => {
                self.sandbox = true;
                Event::SandboxReady(Vec::new())
            }
            Action::CancelPrepare => return None,
            Action::Mount if fail => Event::PrepareFailed(Prepare::Container, failure()),
            Action::Mount if machine.cancelled => Event::MountAbandoned,
            Action::Mount => Event::Mounted {
                warnings: Vec::new(),
                image_volumes: Vec::new(),
                seeds: Vec::new(),
            },
            Action::Create | Action::Recreate if fail => {
                Event::PrepareFailed(Prepare::Container, failure())
            }
            Action::Create => {
                assert!(self.sandbox, "a container without its sandbox");
                assert!(self.container.is_none(), "made twice");
                self.container = Some(ContainerState::Created);
                Event::Created
            }
            Action::Recreate => {
                assert!(self.restartable && self.sandbox);
                assert!(matches!(self.container, Some(ContainerState::Exited(_))));
                self.container = Some(ContainerState::Created);
                (self.restarts, self.admitted) = (self.restarts + 1, false);
                Event::Created
            }
            Action::ConsiderRestart(_) if fail => Event::NoRestart,
            Action::ConsiderRestart(_) => Event::Restart(Default::default()),
            Action::AwaitWriters => {
                self.admitted = true;
                Event::Admitted
            }
            Action::SaveStart if fail => Event::SaveFailed(failure()),
            Action::SaveStart => {
                self.saved = machine.record();
                Event::StartSaved
            }
            Action::Start => {
                assert!(self.saved.started, "started before that was on disk");
                assert_eq!(self.container, Some(ContainerState::Created));
                assert!(self.admitted || !self.writes, "started beside a writer");
                self.starts += 1;
                if fail {
                    self.container = Some(ContainerState::Exited(ENDED));
                    return Some(Event::StartFailed(failure()));
                }
                self.container = Some(ContainerState::Running { pid: 1 });
                Event::Started(1)
            }
            Action::Watch => match self.container {
                Some(ContainerState::Exited(exit)) => Event::Exited(exit),
                _ => return None,
            },
            Action::CheckHealth { passed: false } if fail => Event::Unhealthy(Vec::new()),
            Action::CheckHealth { passed: false } => Event::Healthy,
            Action::CheckHealth { passed: true } if fail => Event::Unhealthy(Vec::new()),
            Action::CheckHealth { passed: true } => return None,
            Action::AwaitWithdrawal => Event::WithdrawalTimedOut,
            Action::Drain => Event::Drained,
            Action::AwaitOutOfRotation => Event::OutOfRotation,
            Action::Stop { .. } if fail => Event::StopStuck("test".to_owned()),
            Action::Stop { .. } => {
                if self.running() {
                    self.container = Some(ContainerState::Exited(ENDED));
                }
                Event::Stopped(ENDED)
            }
            Action::RemoveSandbox => {
                self.sandbox = false;
                Event::SandboxRemoved
            }
            Action::Finish(status) => {
                self.saved.status = Some(status.clone());
                self.saved.started = machine.record().started;
                self.report(status);
                Event::Finished
            }
            Action::RemoveContainer => {
                self.container = None;
                Event::ContainerRemoved
            }
            Action::Forget => {
                self.forgotten = true;
                Event::Forgotten
            }
        })
    }

    /// Completes one step. Returns false if the step keeps waiting.
    fn finish(&mut self, life: &mut Life, which: usize, fail: bool) -> bool {
        let action = life.in_flight.remove(which);
        let waits = matches!(action, Action::Watch | Action::CheckHealth { passed: true });
        match self.effect(&action, &life.machine, fail) {
            Some(event) => {
                if matches!(event, Event::Restart(_)) {
                    // These steps end with the container, before the restart delay does.
                    life.in_flight
                        .retain(|step| !matches!(step, Action::Watch | Action::CheckHealth { .. }));
                }
                let actions = life.machine.on(event);
                self.take(life, actions);
                true
            }
            None if waits => {
                life.in_flight.insert(which, action);
                false
            }
            None => true,
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Finish {
        which: usize,
        fail: bool,
    },
    /// The agent crashes. Steps in flight may have taken effect without reporting it.
    Crash {
        effects: Vec<bool>,
    },
    Want(i32),
    Exit(i32),
    Save,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (0..8usize, prop::bool::weighted(0.05))
            .prop_map(|(which, fail)| Step::Finish { which, fail }),
        2 => prop::collection::vec(any::<bool>(), 8).prop_map(|effects| Step::Crash { effects }),
        1 => prop::sample::select(vec![TaskState::Running as i32, TaskState::Shutdown as i32])
            .prop_map(Step::Want),
        1 => (0..2i32).prop_map(Step::Exit),
        2 => Just(Step::Save),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8000))]

    #[test]
    fn crashes_anywhere_neither_start_twice_nor_leave_anything(
        steps in prop::collection::vec(any_step(), 0..60),
        (writes, restartable) in any::<(bool, bool)>(),
    ) {
        let mut node = Node { writes, restartable, ..Node::default() };
        let mut desired = TaskState::Ready as i32;
        let mut life = node.begin(desired);
        for step in steps {
            match step {
                Step::Finish { which, fail } if !life.in_flight.is_empty() => {
                    let which = which % life.in_flight.len();
                    node.finish(&mut life, which, fail);
                }
                Step::Finish { .. } => {}
                Step::Crash { effects } => {
                    let Life { machine, in_flight } = life;
                    for (action, done) in in_flight.iter().zip(effects) {
                        let reported = matches!(action, Action::Finish(_));
                        if done && !reported {
                            node.effect(action, &machine, false);
                        }
                    }
                    life = node.begin(desired);
                }
                Step::Want(state) => {
                    desired = desired.max(state);
                    let event = Event::Desired(node.desired(desired));
                    let actions = life.machine.on(event);
                    node.take(&mut life, actions);
                }
                Step::Exit(code) => if node.running() {
                    let exit = Exit { code, oom_killed: false };
                    node.container = Some(ContainerState::Exited(exit));
                },
                Step::Save => {
                    // The newest record reaches the disk asynchronously. A terminal record is saved
                    // only by its own step.
                    if !terminal(life.machine.status()) && !terminal(&node.saved.status.clone().unwrap_or_default()) {
                        node.saved = life.machine.record();
                    }
                }
            }
            prop_assert!(node.starts <= 1 + node.restarts, "started twice");
        }
        // Once unassigned, the task must be removed completely, whatever happened before.
        let actions = life.machine.on(Event::Desired(DesiredState { removed: true, ..node.desired(desired) }));
        node.take(&mut life, actions);
        for _ in 0..100 {
            let ready = (0..life.in_flight.len()).any(|which| node.finish(&mut life, which, false));
            if !ready {
                break;
            }
        }
        prop_assert!(node.forgotten, "stuck with {:?} in {:?}", life.in_flight, life.machine);
        prop_assert!(node.container.is_none() && !node.sandbox);
        prop_assert!(node.starts <= 1 + node.restarts);
    }
}

#[test]
fn a_container_that_does_not_stop_is_reported_and_tried_again() {
    let id = TaskId::from("a");
    let record = TaskRecord {
        status: Some(TaskStatus {
            state: TaskState::Running as i32,
            ..Default::default()
        }),
        started: true,
        ..TaskRecord::default()
    };
    let running = Some(ContainerState::Running { pid: 1 });
    let shutdown = TaskState::Shutdown as i32;
    let mut machine = Machine::new(id, desired_state(shutdown), &record, running);
    assert_eq!(machine.steps(), [Action::AwaitWithdrawal]);
    assert_eq!(machine.steps(), []);
    let withdrawn = DesiredState {
        withdrawn: true,
        ..desired_state(shutdown)
    };
    let actions = machine.on(Event::Desired(withdrawn));
    assert_eq!(actions, [Action::Drain]);
    assert_eq!(machine.on(Event::WithdrawalTimedOut), []);
    let actions = machine.on(Event::Drained);
    assert_eq!(actions, [Action::Stop { attempt: 0 }]);
    let actions = machine.on(Event::StopStuck("test".to_owned()));
    assert!(matches!(&actions[0], Action::Report(status) if status.err.contains("cannot stop")));
    assert_eq!(actions[1], Action::Stop { attempt: 1 });
    assert_eq!(machine.on(Event::Stopped(ENDED)), [Action::RemoveSandbox]);
}

#[test]
fn the_first_cause_of_an_end_is_the_one_reported() {
    let id = TaskId::from("a");
    let running = Some(ContainerState::Running { pid: 1 });
    let desired = TaskState::Running as i32;
    let mut machine = Machine::new(id, desired_state(desired), &TaskRecord::default(), running);
    machine.steps();
    machine.on(Event::SandboxReady(Vec::new()));
    machine.on(Event::Unhealthy(Vec::new()));
    machine.on(Event::Exited(ENDED));
    machine.on(Event::Stopped(ENDED));
    let end = machine.on(Event::SandboxRemoved);
    let [Action::Finish(status)] = end.as_slice() else {
        panic!("{end:?}");
    };
    assert_eq!(status.state, TaskState::Failed as i32);
    assert_eq!(status.err, "task: unhealthy container");
}

/// Returns the machine of a running, healthy task.
fn healthy() -> Machine {
    let running = Some(ContainerState::Running { pid: 1 });
    let record = TaskRecord {
        status: Some(TaskStatus {
            state: TaskState::Running as i32,
            healthy: true,
            ..TaskStatus::default()
        }),
        started: true,
        ..TaskRecord::default()
    };
    let wanted = desired_state(TaskState::Running as i32);
    let mut machine = Machine::new("a".into(), wanted, &record, running);
    machine.steps();
    machine.on(Event::SandboxReady(Vec::new()));
    machine
}

#[test]
fn an_unhealthy_task_is_stopped_once_it_is_out_of_rotation() {
    let mut machine = healthy();
    let actions = machine.on(Event::Unhealthy(Vec::new()));
    let [Action::Report(status), Action::AwaitOutOfRotation] = actions.as_slice() else {
        panic!("{actions:?}");
    };
    assert!(!status.healthy && status.state() == TaskState::Running);
    assert_eq!(
        machine.on(Event::OutOfRotation),
        [Action::Stop { attempt: 0 }]
    );
}

#[test]
fn a_task_stops_serving_when_it_fails_but_not_while_it_drains() {
    for failure in [Event::Unhealthy(Vec::new()), Event::Exited(ENDED)] {
        let mut machine = healthy();
        assert!(!machine.has_stopped_serving());
        machine.on(failure);
        assert!(machine.has_stopped_serving());
    }
    let mut machine = healthy();
    let shutdown = Event::Desired(desired_state(TaskState::Shutdown as i32));
    for event in [shutdown, Event::WithdrawalTimedOut] {
        machine.on(event);
        assert!(!machine.has_stopped_serving());
    }
    machine.on(Event::Drained);
    assert!(machine.has_stopped_serving());
}

#[test]
fn a_task_that_turns_unhealthy_during_withdrawal_is_not_drained() {
    let mut machine = healthy();
    let ending = desired_state(TaskState::Shutdown as i32);
    let actions = machine.on(Event::Desired(ending));
    assert_eq!(actions, [Action::AwaitWithdrawal]);
    assert_eq!(machine.on(Event::Unhealthy(Vec::new())), []);
    let withdrawn = DesiredState {
        withdrawn: true,
        ..ending
    };
    let actions = machine.on(Event::Desired(withdrawn));
    assert_eq!(actions, [Action::Stop { attempt: 0 }]);
}

#[test]
fn a_task_is_drained_even_if_the_agent_first_sees_it_already_withdrawn() {
    let withdrawn = DesiredState {
        withdrawn: true,
        ..desired_state(TaskState::Shutdown as i32)
    };
    // Both changes arrive in one update.
    let mut machine = healthy();
    assert_eq!(machine.on(Event::Desired(withdrawn)), [Action::Drain]);
    // The agent restarts during the drain.
    let running = Some(ContainerState::Running { pid: 1 });
    let mut machine = Machine::new("a".into(), withdrawn, &machine.record(), running);
    assert_eq!(machine.steps(), [Action::Drain]);
    assert_eq!(machine.on(Event::Drained), [Action::Stop { attempt: 0 }]);
}

#[test]
fn a_task_with_only_a_host_port_is_drained_without_a_withdrawal() {
    let shutdown = DesiredState {
        networks: 0,
        ..desired_state(TaskState::Shutdown as i32)
    };
    let first_step = |ports| {
        let mut machine = healthy();
        machine.on(Event::SandboxReady(ports));
        machine.on(Event::Desired(shutdown))
    };
    assert_eq!(first_step(vec![PortConfig::default()]), [Action::Drain]);
    assert_eq!(first_step(Vec::new()), [Action::Stop { attempt: 0 }]);
}

#[test]
fn a_running_task_that_becomes_published_gets_another_attachment() {
    let running = Some(ContainerState::Running { pid: 1 });
    let desired = TaskState::Running as i32;
    let mut machine = Machine::new(
        "a".into(),
        desired_state(desired),
        &TaskRecord::default(),
        running,
    );
    machine.steps();
    let published = DesiredState {
        networks: 2,
        ..desired_state(desired)
    };
    // A network is added during sandbox creation, and another one after it.
    let again = [Action::EnsureSandbox {
        retry_forever: true,
    }];
    assert_eq!(machine.on(Event::Desired(published)), []);
    assert_eq!(machine.on(Event::SandboxReady(Vec::new())), again);
    machine.on(Event::SandboxReady(Vec::new()));
    let more = DesiredState {
        networks: 3,
        ..published
    };
    assert_eq!(machine.on(Event::Desired(more)), again);
}

#[test]
fn a_task_that_completes_keeps_its_volume_warnings() {
    let warning = reason("empty-volume-copy", &TaskId::from("a"), "empty");
    let record = TaskRecord {
        started: true,
        warnings: vec![warning.clone()],
        ..TaskRecord::default()
    };
    let exited = ContainerState::Exited(Exit {
        code: 0,
        oom_killed: false,
    });
    let target = desired_state(TaskState::Running as i32);
    let mut machine = Machine::new(TaskId::from("a"), target, &record, Some(exited));
    assert_eq!(machine.steps(), [Action::RemoveSandbox]);
    let [Action::Finish(status)] = &machine.on(Event::SandboxRemoved)[..] else {
        panic!("the task does not finish");
    };
    assert_eq!(status.state(), TaskState::Complete);
    assert_eq!(status.reason, Some(warning));
}
