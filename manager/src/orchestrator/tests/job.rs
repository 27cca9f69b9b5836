//! Tests of jobs and service dependencies in an in-memory cluster.

use swarm_proto::task_restart::CONTAINER_LOST;
use swarm_proto::v1::{
    Dependency, DependencyCondition, GlobalJob, JobSchedule, NodeAvailability, Overlap,
    ReplicatedJob, RestartCondition, RunState, ServiceMode, Task, TaskState, service_mode,
};

use crate::test_cluster::{BAD_IMAGE, TestCluster, placement, task_spec};

fn job(total: u64, at_once: u64) -> Option<ServiceMode> {
    Some(ServiceMode {
        mode: Some(service_mode::Mode::ReplicatedJob(ReplicatedJob {
            total_completions: Some(total),
            max_concurrent: Some(at_once),
        })),
    })
}

/// Completes the running tasks and lets the cluster settle. Returns their number.
fn finish(world: &mut TestCluster, service: &str) -> usize {
    let tasks = world.running(service);
    for task in &tasks {
        world.report(&task.id, TaskState::Complete);
    }
    world.settle();
    tasks.len()
}

fn runs(world: &TestCluster, service: &str) -> Vec<(u64, RunState)> {
    let service = world.state.service(service).unwrap();
    let runs = service.runs.iter();
    runs.map(|run| (run.number, run.state())).collect()
}

fn scheduled(world: &mut TestCluster, overlap: Overlap) {
    world.service("s", 1, |service| {
        let spec = service.spec.as_mut().unwrap();
        spec.mode = job(1, 1);
        spec.schedule = Some(JobSchedule {
            cron: "*/5 * * * *".to_owned(),
            overlap: overlap.into(),
            ..JobSchedule::default()
        });
    });
    world.settle();
}

#[test]
fn each_slot_of_a_run_completes_once() {
    let mut world = TestCluster::new(3);
    world.service("s", 1, |s| s.spec.as_mut().unwrap().mode = job(5, 2));
    world.settle();
    assert_eq!(world.running("s").len(), 2);
    // A failed task is retried in its slot.
    let failed = world.running("s").remove(0);
    world.report(&failed.id, TaskState::Failed);
    world.settle_for(10);
    assert_eq!(world.running("s").len(), 2);
    let ended: usize = std::iter::from_fn(|| Some(finish(&mut world, "s")))
        .take_while(|ended| *ended > 0)
        .sum();
    assert_eq!(
        (ended, runs(&world, "s")),
        (5, vec![(1, RunState::Complete)])
    );
    world.settle_for(600);
    assert!(
        world.running("s").is_empty(),
        "nothing runs again by itself"
    );
    // Raising the total continues the run; a new image starts a new run.
    world.change_service("s", |s| s.spec.as_mut().unwrap().mode = job(6, 2));
    world.settle();
    assert_eq!(finish(&mut world, "s"), 1);
    world.set_image("s", "v2");
    world.settle();
    assert_eq!(world.running("s").len(), 2);
    assert_eq!(runs(&world, "s").last(), Some(&(2, RunState::Running)));
}

#[test]
fn a_completed_slot_is_not_retried_for_a_failure_with_a_later_date() {
    let mut world = TestCluster::new(1);
    world.pass_time(3600);
    world.service("s", 1, |s| s.spec.as_mut().unwrap().mode = job(1, 1));
    world.settle();
    // The clock was an hour ahead, and is corrected.
    world.now -= std::time::Duration::from_secs(3600);
    let failed = world.running("s").remove(0);
    world.report(&failed.id, TaskState::Failed);
    world.settle_for(60);
    assert_eq!(finish(&mut world, "s"), 1);
    world.settle_for(60);
    assert!(world.running("s").is_empty());
    assert_eq!(runs(&world, "s"), [(1, RunState::Complete)]);
}

#[test]
fn a_schedule_starts_runs_and_skips_overlapping_ones() {
    // The clock starts at 13:46:40.
    let mut world = TestCluster::new(1);
    scheduled(&mut world, Overlap::Skip);
    world.settle_for(199);
    assert!(world.tasks("s").is_empty());
    world.settle_for(1);
    assert_eq!(world.running("s").len(), 1);
    world.settle_for(300);
    use RunState::{Complete, Running, Skipped};
    assert_eq!(runs(&world, "s"), [(0, Skipped), (1, Running)]);
    finish(&mut world, "s");
    world.settle_for(300);
    assert_eq!(
        runs(&world, "s"),
        [(0, Skipped), (1, Complete), (2, Running)]
    );
    finish(&mut world, "s");
    // Of the runs that were missed without a leader, only the last starts.
    world.pass_time(3600);
    world.settle();
    assert_eq!(world.running("s").len(), 1);
    assert_eq!(runs(&world, "s").last(), Some(&(3, Running)));
}

#[test]
fn a_run_replaces_or_overlaps_the_previous_run() {
    for (overlap, at_once) in [(Overlap::Replace, 1), (Overlap::Allow, 2)] {
        let mut world = TestCluster::new(1);
        scheduled(&mut world, overlap);
        world.settle_for(200 + 300);
        assert_eq!(world.running("s").len(), at_once, "{overlap:?}");
        assert_eq!(runs(&world, "s").last(), Some(&(2, RunState::Running)));
        finish(&mut world, "s");
        world.settle();
        let first = match overlap {
            Overlap::Allow => RunState::Complete,
            _ => RunState::Replaced,
        };
        let both = [(1, first), (2, RunState::Complete)];
        assert_eq!(runs(&world, "s"), both, "{overlap:?}");
    }
}

fn running_images(world: &TestCluster) -> Vec<String> {
    let image = |task: Task| task.spec.unwrap().container.as_ref().unwrap().image.clone();
    world.running("s").into_iter().map(image).collect()
}

#[test]
fn a_corrected_scheduled_job_retries_with_the_new_spec() {
    let global = Some(ServiceMode {
        mode: Some(service_mode::Mode::GlobalJob(GlobalJob {})),
    });
    let cases = [job(1, 1), global].map(|mode| [(mode, false), (mode, true)]);
    for case @ (mode, is_rejected) in cases.into_iter().flatten() {
        for overlap in [Overlap::Skip, Overlap::Replace, Overlap::Allow] {
            let mut world = TestCluster::new(1);
            scheduled(&mut world, overlap);
            world.change_service("s", |s| s.spec.as_mut().unwrap().mode = mode);
            world.set_image("s", BAD_IMAGE);
            world.rejects_tasks = is_rejected;
            // The first task has ended, and the second waits for the restart delay.
            world.settle_for(201);
            assert_eq!(world.tasks("s").len(), 2, "{case:?}");
            world.rejects_tasks = false;
            world.set_image("s", "v2");
            world.settle();
            assert_eq!(running_images(&world), ["v2"], "{case:?}");
            finish(&mut world, "s");
            world.settle_for(300);
            let both = [(1, RunState::Complete), (2, RunState::Running)];
            assert_eq!(runs(&world, "s"), both, "{case:?}");
        }
    }
}

#[test]
fn a_corrected_constraint_reaches_the_pending_task_of_a_scheduled_job() {
    for condition in [RestartCondition::Any, RestartCondition::None] {
        let mut world = TestCluster::new(1);
        scheduled(&mut world, Overlap::Skip);
        world.change_service("s", |s| {
            placement(s).constraints = vec!["node.labels.zone==a".to_owned()];
            let policy = task_spec(s).restart.get_or_insert_default();
            policy.set_condition(condition);
        });
        world.settle_for(201);
        assert_eq!(world.tasks("s")[0].node_id, "");
        world.change_service("s", |s| placement(s).constraints.clear());
        world.settle();
        assert_eq!(finish(&mut world, "s"), 1, "{condition:?}");
        assert_eq!(runs(&world, "s"), [(1, RunState::Complete)]);
    }
}

#[test]
fn an_update_lets_the_started_tasks_of_a_scheduled_job_finish() {
    let mut world = TestCluster::new(1);
    scheduled(&mut world, Overlap::Skip);
    world.change_service("s", |s| s.spec.as_mut().unwrap().mode = job(2, 1));
    world.settle_for(200);
    world.set_image("s", "v2");
    world.settle();
    assert_eq!(running_images(&world), ["v1"]);
    finish(&mut world, "s");
    assert_eq!(running_images(&world), ["v2"]);
    finish(&mut world, "s");
    assert_eq!(runs(&world, "s"), [(1, RunState::Complete)]);
}

#[test]
fn an_update_does_not_stop_a_task_that_its_node_may_have_started() {
    for reported in [TaskState::Assigned, TaskState::Preparing, TaskState::Ready] {
        let mut world = TestCluster::new(1);
        scheduled(&mut world, Overlap::Skip);
        world.pass_time(200);
        world.managers();
        let task = world.tasks("s").remove(0);
        world.report(&task.id, reported);
        world.set_image("s", "v2");
        world.settle();
        assert_eq!(running_images(&world), ["v1"], "{reported:?}");
        assert_eq!(world.tasks("s").len(), 1, "{reported:?}");
    }
}

#[test]
fn a_corrected_reservation_reaches_the_pending_task_of_a_global_job() {
    let mut world = TestCluster::new(1);
    scheduled(&mut world, Overlap::Skip);
    world.change_service("s", |s| {
        let mode = Some(service_mode::Mode::GlobalJob(GlobalJob {}));
        s.spec.as_mut().unwrap().mode = Some(ServiceMode { mode });
        let resources = task_spec(s).resources.get_or_insert_default();
        resources.reservations.get_or_insert_default().memory_bytes = 1 << 50;
    });
    world.settle_for(201);
    let task = world.tasks("s").remove(0);
    assert!(task.node_id == "n0" && task.state() < TaskState::Assigned);
    world.change_service("s", |s| task_spec(s).resources = None);
    world.settle();
    assert_eq!(finish(&mut world, "s"), 1);
}

#[test]
fn a_scheduled_run_fails_after_its_last_attempt_and_the_next_run_starts() {
    let mut world = TestCluster::new(1);
    scheduled(&mut world, Overlap::Skip);
    world.change_service("s", |s| {
        task_spec(s).restart.get_or_insert_default().max_attempts = 2;
    });
    world.set_image("s", BAD_IMAGE);
    world.settle_for(499);
    assert_eq!(world.tasks("s").len(), 3);
    world.settle_for(1);
    let both = [(1, RunState::Failed), (2, RunState::Running)];
    assert_eq!(runs(&world, "s"), both);
}

#[test]
fn a_dependency_has_started_once_a_task_receives_traffic_or_has_exited() {
    for (state, is_met) in [
        (TaskState::Ready, false),
        (TaskState::Rejected, false),
        (TaskState::Starting, false),
        (TaskState::Running, true),
        (TaskState::Failed, true),
    ] {
        let mut world = TestCluster::new(1);
        world.service("db", 1, |_| {});
        world.service("web", 1, |service| {
            service.spec.as_mut().unwrap().depends_on = vec![Dependency {
                service: "db".to_owned(),
                condition: DependencyCondition::Started.into(),
            }];
        });
        world.managers();
        let db = world.tasks("db").remove(0);
        world.report(&db.id, state);
        world.managers();
        let is_released = world.tasks("web")[0].desired_state() == TaskState::Running;
        assert_eq!(is_released, is_met, "{state:?}");
    }
}

#[test]
fn a_global_job_waits_for_an_eligible_node() {
    let mut world = TestCluster::new(1);
    world.set_availability("n0", NodeAvailability::Drain);
    world.service("s", 1, |service| {
        let mode = service_mode::Mode::GlobalJob(GlobalJob {});
        service.spec.as_mut().unwrap().mode = Some(ServiceMode { mode: Some(mode) });
    });
    world.settle();
    assert_eq!(runs(&world, "s"), [(1, RunState::Running)]);
}

#[test]
fn first_tasks_wait_for_a_dependency_and_show_the_reason() {
    let mut world = TestCluster::new(1);
    world.service("fill", 1, |s| s.spec.as_mut().unwrap().mode = job(1, 1));
    world.service("web", 2, |service| {
        service.spec.as_mut().unwrap().depends_on = vec![Dependency {
            service: "fill".to_owned(),
            condition: DependencyCondition::Completed.into(),
        }];
    });
    world.settle();
    let waits = |task: &Task| {
        let status = task.status.clone().unwrap();
        (task.node_id.clone(), status.err)
    };
    let expected = "waits for service fill to complete".to_owned();
    assert_eq!(waits(&world.tasks("web")[0]), (String::new(), expected));
    finish(&mut world, "fill");
    assert_eq!(world.running("web").len(), 2);
    // A service that has run once does not wait again.
    world.remove_service("fill");
    world.set_image("web", "v2");
    world.settle_for(60);
    assert_eq!(world.running("web").len(), 2);
}

#[test]
fn the_task_of_a_global_job_goes_with_its_node() {
    let mut world = TestCluster::new(2);
    world.service("s", 1, |service| {
        service.spec.as_mut().unwrap().mode = Some(ServiceMode {
            mode: Some(service_mode::Mode::GlobalJob(GlobalJob {})),
        });
    });
    world.settle();
    let node = world.running("s")[0].node_id.clone();
    world.remove_node(&node);
    world.managers();
    assert!(world.tasks("s").iter().all(|task| task.node_id != node));
}

#[test]
fn removing_a_node_does_not_repeat_a_job_whose_result_was_lost() {
    let mut world = TestCluster::new(2);
    world.service("s", 1, |service| {
        service.spec.as_mut().unwrap().mode = job(1, 1);
        let policy = task_spec(service).restart.get_or_insert_default();
        policy.set_condition(RestartCondition::None);
    });
    world.settle();
    let task = world.running("s").remove(0);
    world.observe(&task.id, |status| {
        status.set_state(TaskState::Failed);
        status.reason.get_or_insert_default().code = CONTAINER_LOST.to_owned();
    });
    world.settle_for(60);
    assert_eq!(world.running("s").len(), 0);
    world.remove_node(&task.node_id);
    world.settle_for(60);
    assert_eq!(world.running("s").len(), 0);
}

#[test]
fn removing_a_node_runs_only_the_jobs_again_that_had_not_ended() {
    use TaskState::{Complete, Failed, Running};
    for (state, runs_again) in [(Complete, false), (Failed, false), (Running, true)] {
        let mut world = TestCluster::new(2);
        world.service("s", 1, |service| {
            service.spec.as_mut().unwrap().mode = job(1, 1);
            let policy = task_spec(service).restart.get_or_insert_default();
            policy.set_condition(RestartCondition::None);
        });
        world.settle();
        let task = world.running("s").remove(0);
        world.report(&task.id, state);
        world.settle();
        world.remove_node(&task.node_id);
        world.settle_for(60);
        assert_eq!(!world.running("s").is_empty(), runs_again, "{state:?}");
    }
}
