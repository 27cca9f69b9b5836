//! The finding about a task that was killed after its grace period.

use swarm_proto::task_restart::KILLED_AFTER_GRACE;
use swarm_proto::v1::{
    Reason, Service, StoreAction, TaskState, TaskStatus, TaskStatusUpdate, store_action,
};
use swarm_store::testing::update;

use super::report_of;
use super::world::{World, task_spec};

#[test]
fn init_is_not_advised_once_it_is_set() {
    let mut world = World::new();
    world.deploy("slow", &[], |spec| {
        task_spec(spec).container.get_or_insert_default();
    });
    let task = world
        .state()
        .tasks_of_service("slow")
        .next()
        .unwrap()
        .clone();
    world.stopping.insert("slow");
    world.update_image("slow");
    let status = TaskStatus {
        state: TaskState::Shutdown.into(),
        reason: Some(Reason {
            code: KILLED_AFTER_GRACE.to_owned(),
            message: "killed: add --init".to_owned(),
            ..Reason::default()
        }),
        ..TaskStatus::default()
    };
    let action = store_action::Action::TaskStatus(TaskStatusUpdate {
        task_id: task.id.clone(),
        status: Some(status),
    });
    world.write(StoreAction {
        action: Some(action),
    });
    let is_advised = |world: &World| {
        let findings = report_of(world).findings;
        findings
            .iter()
            .any(|finding| finding.advice.contains("--init"))
    };
    assert!(is_advised(&world));
    let mut service = Service::clone(world.state().service("slow").unwrap());
    let spec = task_spec(service.spec.get_or_insert_default());
    spec.container.get_or_insert_default().init = true;
    world.write(update(service));
    assert!(!is_advised(&world));
}
