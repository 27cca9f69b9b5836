//! Tests of the progress tracker.

use swarm_proto::v1::{
    GlobalMode, Meta, ServiceMode, ServiceSpec, TaskStatus, Version, service_mode,
};

use super::*;

fn service(version: u64, replicas: Option<u64>) -> Service {
    let mut spec = ServiceSpec::default();
    match replicas {
        Some(replicas) => common::set_replicas(&mut spec, replicas).unwrap(),
        None => {
            spec.mode = Some(ServiceMode {
                mode: Some(service_mode::Mode::Global(GlobalMode {})),
            });
        }
    }
    Service {
        id: "s".to_owned(),
        meta: Some(Meta {
            version: Some(Version { index: version }),
            ..Meta::default()
        }),
        spec: Some(spec),
        spec_version: Some(Version { index: version }),
        ..Service::default()
    }
}

fn task(id: &str, slot: u64, spec_version: u64, state: TaskState) -> Task {
    Task {
        id: id.to_owned(),
        service_id: "s".to_owned(),
        slot,
        meta: Some(Meta {
            version: Some(Version {
                index: id.len() as u64,
            }),
            ..Meta::default()
        }),
        status: Some(TaskStatus {
            state: state.into(),
            ..TaskStatus::default()
        }),
        desired_state: TaskState::Running.into(),
        spec_version: Some(Version {
            index: spec_version,
        }),
        ..Task::default()
    }
}

fn event(action: WatchAction, object: object::Object) -> WatchEvent {
    WatchEvent {
        action: action.into(),
        object: Some(Object {
            object: Some(object),
        }),
    }
}

fn progress(service: Service, tasks: Vec<Task>) -> Progress {
    let mut progress = Progress::new(&service);
    progress.take(event(
        WatchAction::Snapshot,
        object::Object::Service(service),
    ));
    for task in tasks {
        progress.take(event(WatchAction::Create, object::Object::Task(task)));
    }
    progress
}

fn texts(view: &View) -> Vec<&str> {
    view.lines.iter().map(|(_, text)| text.as_str()).collect()
}

#[test]
fn bars_are_drawn_as_in_docker() {
    let progress = progress(
        service(5, Some(2)),
        vec![
            task("a", 1, 5, TaskState::Running),
            task("b", 2, 5, TaskState::Preparing),
        ],
    );
    let view = progress.view();
    assert_eq!(
        texts(&view),
        [
            "overall progress: 1 out of 2 tasks",
            "1/2: running   [==================================================>]",
            "2/2: preparing [=================================>                 ]",
        ]
    );
    assert!(!view.converged);
}

#[test]
fn a_service_has_converged_when_all_run_and_nothing_else_does() {
    let mut two = progress(
        service(5, Some(2)),
        vec![
            task("a", 1, 5, TaskState::Running),
            task("b", 2, 5, TaskState::Running),
        ],
    );
    assert!(two.view().converged);
    // A third task that still runs after a scale-down.
    two.take(event(
        WatchAction::Create,
        object::Object::Task(task("c", 3, 5, TaskState::Running)),
    ));
    assert!(!two.view().converged);
    two.take(event(
        WatchAction::Remove,
        object::Object::Task(task("c", 3, 5, TaskState::Running)),
    ));
    assert!(two.view().converged);
    assert!(progress(service(5, Some(0)), vec![]).view().converged);
}

#[test]
fn tasks_of_the_old_spec_do_not_count() {
    let mut old = task("a", 1, 4, TaskState::Running);
    old.spec = Some(
        swarm_proto::v1::TaskSpec {
            force_update: 1,
            ..Default::default()
        }
        .into(),
    );
    let progress = progress(service(5, Some(1)), vec![old]);
    assert!(!progress.view().converged);
}

#[test]
fn an_update_in_progress_has_not_converged() {
    let mut updating = service(5, Some(1));
    updating.update_status = Some(UpdateStatus {
        state: UpdateState::Updating.into(),
        ..UpdateStatus::default()
    });
    let running = progress(updating, vec![task("a", 1, 5, TaskState::Running)]);
    assert!(!running.view().converged);
}

#[test]
fn an_error_takes_the_place_of_the_bar() {
    let mut failed = task("a", 1, 5, TaskState::Failed);
    failed.status.as_mut().unwrap().err = "No such image: nope:1".to_owned();
    failed.desired_state = TaskState::Shutdown.into();
    let progress = progress(
        service(5, Some(1)),
        vec![failed, task("bb", 1, 5, TaskState::New)],
    );
    assert_eq!(texts(&progress.view())[1], "1/1: No such image: nope:1");
}

#[test]
fn an_older_state_of_the_service_is_not_taken_for_the_new_one() {
    let mut progress = Progress::new(&service(5, Some(1)));
    progress.take(event(
        WatchAction::Snapshot,
        object::Object::Service(service(4, Some(0))),
    ));
    assert!(!progress.view().converged);
}

#[test]
fn a_global_service_may_have_no_task() {
    let mut global = progress(service(5, None), vec![]);
    assert_eq!(
        texts(&global.view()),
        ["overall progress: no node is currently eligible for this service"]
    );
    let mut one = task("a", 0, 5, TaskState::Running);
    one.node_id = "node1234567890abcdef".to_owned();
    global.take(event(WatchAction::Create, object::Object::Task(one)));
    let view = global.view();
    assert!(texts(&view)[1].starts_with("node12345678: running"));
    assert!(view.converged);
}

#[test]
fn many_replicas_have_one_line() {
    let progress = progress(service(5, Some(21)), vec![]);
    assert_eq!(
        texts(&progress.view()),
        ["overall progress: 0 out of 21 tasks"]
    );
}

#[test]
fn a_paused_update_and_a_removed_service_end_the_wait() {
    let mut paused = service(5, Some(1));
    paused.update_status = Some(UpdateStatus {
        state: UpdateState::Paused.into(),
        message: "task t failed".to_owned(),
        failed_task_id: "t".to_owned(),
        ..UpdateStatus::default()
    });
    let mut failed = task("t", 1, 5, TaskState::Failed);
    failed.status.as_mut().unwrap().err = "no such image".to_owned();
    let paused = progress(paused, vec![failed]);
    assert_eq!(
        paused.end(),
        Err("service update paused: task t failed: no such image".to_owned())
    );
    let mut removed = progress(service(5, Some(1)), vec![]);
    removed.take(event(
        WatchAction::Remove,
        object::Object::Service(service(5, Some(1))),
    ));
    assert!(removed.end().is_err());
}

#[test]
fn an_update_does_not_wait_for_a_slot_without_a_node_but_scaling_does() {
    let mut pending = task("b", 2, 5, TaskState::Pending);
    let reason = pending
        .status
        .get_or_insert_default()
        .reason
        .get_or_insert_default();
    reason.code = "no-suitable-node".to_owned();
    reason.message = "1 node is drained".to_owned();
    let [updated, scaled] = [5, 6].map(|version| {
        let mut service = service(version, Some(2));
        service.spec_version = Some(Version { index: 5 });
        service.update_status = Some(UpdateStatus {
            state: UpdateState::Completed.into(),
            spec_version: service.spec_version,
            ..UpdateStatus::default()
        });
        progress(
            service,
            vec![task("a", 1, 5, TaskState::Running), pending.clone()],
        )
        .end()
    });
    assert!(updated.unwrap_err().ends_with("1 node is drained"));
    assert_eq!(scaled, Ok(()));
}

#[test]
fn a_held_update_shows_its_reason_and_has_not_converged() {
    for replicas in [Some(1), None] {
        let mut held = service(5, replicas);
        held.update_status = Some(UpdateStatus {
            state: UpdateState::Updating.into(),
            message: "update waits for pre_start hook 1".to_owned(),
            blocked: true,
            ..UpdateStatus::default()
        });
        let view = progress(held, Vec::new()).view();
        assert!(texts(&view)[0].ends_with("waits for pre_start hook 1"));
        assert!(!view.converged);
    }
}

#[test]
fn a_failed_hook_explains_the_verdict_unless_an_update_judges_it() {
    for (replica, ends) in [(TaskState::Pending, true), (TaskState::Running, false)] {
        let (mut held, mut hook) = (service(5, Some(1)), task("h", 0, 5, TaskState::Failed));
        held.pending_hook = Some(swarm_proto::v1::HookStep::default());
        hook.one_off.get_or_insert_default().hook = held.pending_hook;
        let progress = progress(held, vec![hook, task("a", 1, 4, replica)]);
        assert_eq!(progress.hook_failure().is_some(), ends);
    }
}
