//! `pre_start` hooks, and the life cycle of one-off tasks.

use swarm_proto::actions::create;
use swarm_proto::v1::{
    Mount, MountConsistency, MountType, NodeState, ObjectKind, OneOff, OneOffSpec, Task, TaskState,
};
use swarm_store::State;

use crate::orchestrator::one_off::new_task;
use crate::orchestrator::view::is_live;
use crate::test_cluster::{TestCluster, container, placement, task_spec};
use crate::volumes::overlap;

/// Creates a cluster whose nodes can run one-off tasks.
fn cluster(nodes: usize) -> TestCluster {
    TestCluster::upgraded(nodes)
}

fn live(world: &TestCluster) -> Vec<Task> {
    let tasks = world.state.one_offs_of_service("web");
    tasks
        .filter(|task| is_live(task))
        .map(|task| Task::clone(task))
        .collect()
}

/// Ends the only running hook in `state`, and returns its number.
fn finish(world: &mut TestCluster, state: TaskState) -> u32 {
    world.settle();
    let [task] = <[Task; 1]>::try_from(live(world)).unwrap();
    assert_eq!(task.state(), TaskState::Running);
    world.report(&task.id, state);
    world.settle_for(60);
    task.hook().unwrap().number()
}

fn images(world: &TestCluster) -> Vec<String> {
    let tasks = world.running("web").into_iter();
    tasks
        .map(|task| task.container().unwrap().image.clone())
        .collect()
}

fn deployed(hooks: u32, mounts: Vec<Mount>) -> TestCluster {
    let mut world = cluster(2);
    world.service("web", 1, |service| {
        task_spec(service).pre_start = vec![OneOffSpec::default(); hooks as usize];
        placement(service).max_replicas = 1;
        container(service).mounts = mounts;
    });
    for number in 1..=hooks {
        world.settle();
        assert!(images(&world).is_empty());
        assert_eq!(finish(&mut world, TaskState::Complete), number);
    }
    world.settle();
    assert_eq!(images(&world), ["v1"]);
    world
}

#[test]
fn hooks_run_in_order_and_not_for_scaling_restarts_or_rollbacks() {
    let mut world = deployed(2, Vec::new());
    let replica = world.running("web").remove(0);
    world.report(&replica.id, TaskState::Failed);
    world.scale("web", 2);
    world.settle_for(60);
    assert_eq!(images(&world), ["v1", "v1"]);
    world.change_service("web", |service| {
        container(service).image = "v0".into();
        service.rolled_back = true;
    });
    world.settle_for(60);
    assert_eq!(images(&world), ["v0", "v0"]);
    assert_eq!(world.state.one_offs_of_service("web").count(), 2);
}

#[test]
fn a_failed_hook_keeps_the_old_version_until_a_forced_update_succeeds() {
    let mut world = deployed(1, Vec::new());
    world.set_image("web", "v2");
    finish(&mut world, TaskState::Failed);
    assert!(live(&world).is_empty());
    assert_eq!(images(&world), ["v1"]);
    world.change_service("web", |service| task_spec(service).force_update += 1);
    finish(&mut world, TaskState::Complete);
    assert_eq!(images(&world), ["v2"]);
}

#[test]
fn a_hook_runs_again_if_its_node_is_lost() {
    let mut world = deployed(1, Vec::new());
    world.set_image("web", "v2");
    world.settle();
    let lost = live(&world).remove(0);
    world.set_node_state(&lost.node_id, NodeState::Down);
    world.settle();
    assert_ne!(live(&world)[0].node_id, lost.node_id);
}

#[test]
fn a_hook_shares_a_writable_mount_only_with_the_overlap_option() {
    for (consistency, replicas) in [
        (MountConsistency::Default, 0),
        (MountConsistency::Overlap, 1),
    ] {
        let mount = Mount {
            r#type: MountType::Bind.into(),
            source: "/data".into(),
            consistency: consistency.into(),
            ..Mount::default()
        };
        let mut world = deployed(1, vec![mount]);
        let service = world.state.service("web").unwrap();
        let warnings = overlap::warnings(&world.state, service).concat();
        assert_eq!(warnings.contains("stops all its tasks"), replicas == 0);
        let old = world.running("web").remove(0);
        world.set_image("web", "v2");
        world.settle();
        assert_eq!(live(&world)[0].node_id, old.node_id);
        assert_eq!(images(&world).len(), replicas);
        finish(&mut world, TaskState::Failed);
        assert_eq!(images(&world), ["v1"]);
    }
}

/// In docker/compose#11711, one-off containers outlive their project.
#[test]
fn a_run_survives_an_outage_but_neither_its_client_nor_its_service() {
    let mut world = deployed(0, Vec::new());
    let service = world.state.service("web").unwrap();
    let spec = service.task_spec().unwrap().clone();
    let task = new_task(&world.state, service, spec, OneOff::default(), world.now);
    world.write([create(Task {
        id: "run".into(),
        ..task
    })]);
    world.settle();
    world.pass_time(3600);
    world.settle_for(10);
    assert_eq!(live(&world).len(), 1);
    world.settle_for(10);
    assert!(live(&world).is_empty());
    world.remove_service("web");
    world.settle();
    assert_eq!(world.state.tasks().count(), 0);
}

#[test]
fn a_restored_snapshot_tells_hooks_from_replicas() {
    let mut world = deployed(1, Vec::new());
    world.set_image("web", "v2");
    world.settle();
    let state = State::decode(&world.state.encode()).unwrap();
    assert_eq!(state.tasks_of_service("web").count(), 1);
    assert_eq!(state.one_offs_of_service("web").count(), 2);
    let name = format!("{}.pre_start-1", state.service("web").unwrap().name());
    assert_eq!(
        state.resolve(ObjectKind::Task, &name).unwrap(),
        live(&world)[0].id
    );
}

#[test]
fn a_started_hook_outlives_a_rollback_unless_the_old_version_needs_its_mount() {
    let mount = Mount {
        r#type: MountType::Bind.into(),
        source: "/data".into(),
        ..Mount::default()
    };
    for (mounts, survivors) in [(Vec::new(), 1), (vec![mount], 0)] {
        let mut world = deployed(2, mounts);
        world.set_image("web", "v2");
        world.settle();
        world.change_service("web", |service| {
            container(service).image = "v1".into();
            service.rolled_back = true;
        });
        world.settle_for(60);
        assert_eq!(images(&world), ["v1"]);
        assert_eq!(live(&world).len(), survivors);
        for hook in live(&world) {
            world.report(&hook.id, TaskState::Complete);
        }
        world.settle();
        assert!(live(&world).is_empty());
    }
}
