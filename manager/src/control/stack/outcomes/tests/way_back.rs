//! Tests that every kind of rollback restores the former release, and that nothing it needs is removed.

use swarm_proto::v1::{RollbackServiceRequest, RunState, UndoStackRequest, UpdateServiceRequest};

use super::*;
use crate::control::{Revertible, service_rollback};

impl World {
    /// Deploys `services` with one secret, which they all use, under the name `secret`.
    async fn deploy_with_secret(&mut self, secret: &str, services: &[ServiceSpec]) -> StackPlan {
        let mut services = services.to_vec();
        for spec in &mut services {
            let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
            secret.clone_into(&mut container.secrets[0].name);
        }
        self.secret = secret.to_owned();
        self.deploy(&format!("data of {secret}"), &services).await
    }

    async fn roll_back_stack(&mut self) -> Result<StackPlan, Status> {
        let request = UndoStackRequest {
            name: "shop".to_owned(),
            ..UndoStackRequest::default()
        };
        let control = self.control();
        let plan = control.undo_stack(request).await;
        self.adopt(&control);
        plan
    }

    async fn time_out_a_rollback(&mut self) {
        let request = UndoStackRequest {
            name: "shop".to_owned(),
            timeout: Duration::from_secs(1).try_into().ok(),
            ..UndoStackRequest::default()
        };
        let control = self.control();
        control.undo_stack(request).await.unwrap();
        self.adopt(&control);
        self.ends(Failed, "timed out").await;
    }

    async fn force_update(&mut self, name: &str) {
        let service = self.service(name);
        let mut spec = service.spec.clone().unwrap();
        spec.task.as_mut().unwrap().force_update += 1;
        let request = UpdateServiceRequest {
            service_id: service.id.clone(),
            version: service.version(),
            spec: Some(spec),
            ..UpdateServiceRequest::default()
        };
        let control = self.control();
        control.update_service(request).await.unwrap();
        self.adopt(&control);
    }

    async fn roll_back_service(&mut self, name: &str) -> Result<(), Status> {
        let request = RollbackServiceRequest {
            r#ref: name.to_owned(),
            ..RollbackServiceRequest::default()
        };
        let control = self.control();
        let outcome = control.rollback_service(request).await;
        self.adopt(&control);
        outcome.map(drop)
    }

    async fn remove_secret(&mut self, name: &str) -> Result<(), Status> {
        let request = RemoveFileRequest {
            r#ref: name.to_owned(),
        };
        let control = self.control();
        let outcome = control.remove_secret(request).await;
        self.adopt(&control);
        outcome.map(drop)
    }

    fn has_secret(&self, name: &str) -> bool {
        self.cluster.state.resolve(ObjectKind::Secret, name).is_ok()
    }

    fn running_images(&self, name: &str) -> Vec<String> {
        let tasks = self.running(name).into_iter();
        tasks
            .map(|it| it.container().unwrap().image.clone())
            .collect()
    }

    fn task_count(&self, name: &str) -> usize {
        self.cluster.tasks(&self.service(name).id).len()
    }

    /// Releases `file`, whose service "migrate" must complete.
    async fn release_with_migration(&mut self, file: &[ServiceSpec]) {
        self.deploy("x", file).await;
        self.exit("migrate", TaskState::Complete);
        self.ends(Succeeded, "").await;
    }
}

#[tokio::test]
async fn a_stacks_rollback_by_command_runs_no_migration() {
    for migration in [job, one_shot] {
        let mut world = World::new(false);
        for image in ["v1", "v2"] {
            let [_, web] = after_migration(image);
            world.release_with_migration(&[migration(image), web]).await;
        }
        world.roll_back_stack().await.unwrap();
        world.ends(Succeeded, "").await;
        assert_eq!(world.running_images("web"), ["v1"]);
        assert_eq!(
            (world.image("migrate"), world.task_count("migrate")),
            ("v1".to_owned(), 2)
        );

        // The next release runs it again.
        let [_, web] = after_migration("v2");
        world.release_with_migration(&[migration("v2"), web]).await;
        assert_eq!(world.task_count("migrate"), 3);
    }
}

#[tokio::test]
async fn a_services_rollback_runs_no_migration() {
    for migration in [job, one_shot] {
        let mut world = World::new(false);
        for image in ["v1", "v2"] {
            world.release_with_migration(&[migration(image)]).await;
        }
        world.roll_back_service("migrate").await.unwrap();
        world.cluster.settle_for(60);
        assert_eq!(
            (world.image("migrate"), world.task_count("migrate")),
            ("v1".to_owned(), 2)
        );
    }
}

#[tokio::test]
async fn a_failure_action_runs_no_migration() {
    let mut world = World::new(false);
    let migration = |image| ServiceSpec {
        update: self_reverting(image).update,
        ..one_shot(image)
    };
    world.release_with_migration(&[migration("v1")]).await;
    world.deploy("x", &[migration(BAD_IMAGE)]).await;
    world.ends(Failed, "rolled back").await;
    world.cluster.settle_for(60);
    assert_eq!(world.running("migrate"), []);
    assert_eq!(world.image("migrate"), "v1");
}

#[tokio::test]
async fn a_server_whose_release_exits_with_0_runs_again_after_a_rollback() {
    for is_of_stack in [false, true] {
        let mut world = World::new(false);
        let stop_first = |image| ServiceSpec {
            update: None,
            ..one_shot(image)
        };
        world.succeeds("x", &[stop_first("v1")]).await;
        world.release_with_migration(&[stop_first("v2")]).await;
        if is_of_stack {
            world.roll_back_stack().await.unwrap();
        } else {
            world.roll_back_service("migrate").await.unwrap();
        }
        world.cluster.settle_for(60);
        assert_eq!(world.running_images("migrate"), ["v1"]);
    }
}

#[tokio::test]
async fn a_restored_service_does_not_wait_for_its_dependency() {
    let mut world = World::new(false);
    let mut web = server("web", "v1");
    web.depends_on = vec![Dependency {
        service: "db".to_owned(),
        condition: DependencyCondition::Healthy.into(),
    }];
    world.succeeds("x", &[server("db", "v1"), web]).await;
    world.succeeds("x", &[server("db", "v1")]).await;
    let db = world.service("db").id;
    world
        .cluster
        .change_service(&db, |it| container(it).image = BAD_IMAGE.to_owned());
    world.cluster.settle_for(30);
    world.roll_back_stack().await.unwrap();
    world.cluster.settle_for(30);
    assert_eq!(world.running_images("web"), ["v1"]);
}

#[tokio::test]
async fn pruning_leaves_what_the_failure_action_returns_to() {
    let mut world = World::new(false);
    let stop_first = |image| {
        let mut spec = self_reverting(image);
        spec.update
            .as_mut()
            .unwrap()
            .set_order(UpdateOrder::StopFirst);
        [spec]
    };
    world.deploy_with_secret("key-1", &stop_first("v1")).await;
    world.ends(Succeeded, "").await;
    world
        .deploy_with_secret("key-2", &stop_first(BAD_IMAGE))
        .await;
    world.ends(Failed, "update rolled back").await;
    world.cluster.settle_for(30);
    assert_eq!(world.running_images("web"), ["v1"]);
}

#[tokio::test]
async fn the_last_working_version_keeps_its_secret_through_several_failed_releases() {
    let mut world = World::new(false);
    let file = |image| {
        [ServiceSpec {
            update: None,
            ..server("web", image)
        }]
    };
    world.deploy_with_secret("key-1", &file("v1")).await;
    world.ends(Succeeded, "").await;
    for secret in ["key-2", "key-3", "key-4"] {
        world.deploy_with_secret(secret, &file(BAD_IMAGE)).await;
        world
            .ends(Failed, "`swarm stack rollback shop` restores")
            .await;
    }
    let refusal = world.remove_secret("key-1").await.unwrap_err();
    assert!(
        refusal
            .message()
            .contains("secret key-1 is in use by the previous version")
    );
    let (state, now) = (&world.cluster.state, world.cluster.now);
    assert_eq!(
        service_rollback(state, &world.service("web"), now).unwrap(),
        "swarm service rollback --to 1 web"
    );
    world.roll_back_stack().await.unwrap();
    world.ends(Succeeded, "").await;
    assert_eq!(world.running_images("web"), ["v1"]);
}

#[tokio::test]
async fn a_rollback_needs_only_the_secrets_of_its_target() {
    let mut world = World::new(false);
    for (secret, image) in [("key-1", "v1"), ("key-2", "v2"), ("key-3", "v3")] {
        world
            .deploy_with_secret(secret, &[server("web", image)])
            .await;
        world.ends(Succeeded, "").await;
    }
    assert!(!world.has_secret("key-1"), "the third deployment prunes it");
    world.roll_back_stack().await.unwrap();
    world.ends(Succeeded, "").await;
    assert_eq!(world.running_images("web"), ["v2"]);

    let before = world.service("web");
    let refusal = world.roll_back_stack().await.unwrap_err();
    assert!(
        refusal.message().contains("secret key-1 has been removed"),
        "{refusal}"
    );
    assert_eq!(world.service("web"), before);
}

#[tokio::test]
async fn a_rollback_accepts_a_pruned_secret_that_the_user_has_created_again() {
    let mut world = World::new(false);
    for (secret, name) in [("key-1", "web"), ("key-2", "site")] {
        world
            .deploy_with_secret(secret, &[server(name, "v1")])
            .await;
        world.ends(Succeeded, "").await;
    }
    let refusal = world.roll_back_stack().await.unwrap_err();
    assert!(refusal.message().contains("key-1"), "{refusal}");

    let spec = FileSpec {
        annotations: Some(Annotations {
            name: "key-1".to_owned(),
            ..Annotations::default()
        }),
        data: b"again".as_slice().into(),
        ..FileSpec::default()
    };
    let (control, spec) = (world.control(), Some(spec));
    control
        .create_secret(swarm_proto::v1::CreateFileRequest { spec })
        .await
        .unwrap();
    world.adopt(&control);
    let plan = world.roll_back_stack().await.unwrap();
    assert!(plan.warnings[0].contains("key-1 has been created again"));
    world.ends(Succeeded, "").await;
    assert_eq!(world.running_images("web"), ["v1"]);
}

#[tokio::test]
async fn a_rollback_names_a_removed_secret_and_accepts_a_new_one_of_that_name() {
    let mut world = World::new(false);
    for (secret, image) in [("key-1", "v1"), ("key-2", "v2")] {
        world
            .deploy_with_secret(secret, &[server("web", image)])
            .await;
        world.ends(Succeeded, "").await;
    }
    world.remove_secret("key-1").await.unwrap();
    let before = world.service("web");
    let refusal = world.roll_back_service("web").await.unwrap_err();
    assert!(
        refusal.message().contains("secret key-1 has been removed"),
        "{refusal}"
    );
    assert_eq!(world.service("web"), before);
    assert_eq!(
        service_rollback(&world.cluster.state, &before, world.cluster.now),
        None
    );

    world.head.prune = false;
    world.deploy_with_secret("key-1", &[]).await;
    world.roll_back_service("web").await.unwrap();
    // The task of the second version is still running.
    let refusal = world.remove_secret("key-2").await.unwrap_err();
    assert!(refusal.message().contains("in use by task"), "{refusal}");
    world.cluster.settle_for(60);
    assert_eq!(world.running_images("web"), ["v1"]);
    world.remove_secret("key-2").await.unwrap();
}

#[tokio::test]
async fn a_command_restores_the_secret_data_of_a_failed_release() {
    for file in [[server("web", "v1")], [self_reverting("v1")]] {
        let mut world = World::new(false);
        world.succeeds("good-data", &file).await;
        let old = world.running("web").remove(0).id;
        world.cluster.rejects_tasks = true;
        for _attempt in 0..2 {
            world.deploy("broken-data", &file).await;
            world
                .ends(Failed, "`swarm stack rollback shop` restores")
                .await;
        }
        let (state, now) = (&world.cluster.state, world.cluster.now);
        let failed = Revertible::of(state, "shop", now).unwrap();
        assert!(failed.has_changed(state, &world.service("web")));
        world.cluster.rejects_tasks = false;
        world.roll_back_stack().await.unwrap();
        world.ends(Succeeded, "").await;
        assert_eq!(
            (world.copies("good-data"), world.copies("broken-data")),
            (1, 0)
        );
        assert_eq!(world.running("web")[0].id, old);
    }
}

#[tokio::test]
async fn a_command_replaces_no_task_for_secret_data_that_it_cannot_restore() {
    let (mut world, file) = (World::new(false), [server("web", "v1")]);
    world.succeeds("first-data", &file).await;
    world.succeeds("second-data", &file).await;
    let old = world.running("web").remove(0).id;
    let plan = world.roll_back_stack().await.unwrap();
    assert!(plan.warnings[0].contains("keeps its current data"));
    world.ends(Succeeded, "").await;
    assert_eq!(world.running("web")[0].id, old);
}

#[tokio::test]
async fn no_rollback_is_advised_that_would_remove_the_stack_or_go_too_far() {
    let mut world = World::new(false);
    world.deploy("x", &[self_reverting(BAD_IMAGE)]).await;
    world.ends(Failed, "").await;
    let advises = |world: &World| {
        world
            .record()
            .rollout
            .unwrap()
            .message
            .contains("stack rollback")
    };
    assert!(!advises(&world));
    world.succeeds("x", &[self_reverting("v1")]).await;
    world.succeeds("x", &[self_reverting("v2")]).await;
    world.deploy("x", &[self_reverting(BAD_IMAGE)]).await;
    world.ends(Failed, "rolled back").await;
    assert!(!advises(&world));
}

#[tokio::test]
async fn a_service_that_updates_without_a_gap_rolls_back_without_one() {
    let mut world = World::new(false);
    world.succeeds("x", &[server("web", "v1")]).await;
    world.succeeds("x", &[server("web", "v2")]).await;
    world.cluster.rejects_tasks = true;
    world.roll_back_stack().await.unwrap();
    world.cluster.settle_for(30);
    assert_eq!(world.running_images("web"), ["v2"]);
}

fn stop_first(spec: ServiceSpec) -> [ServiceSpec; 1] {
    [ServiceSpec {
        update: None,
        ..spec
    }]
}

#[tokio::test]
async fn a_migration_does_not_run_again_after_its_task_has_left_the_history() {
    let mut world = World::new(false);
    world
        .release_with_migration(&stop_first(one_shot("v1")))
        .await;
    world.deploy("x", &stop_first(one_shot(BAD_IMAGE))).await;
    world.cluster.settle_for(600);
    let has_run = |world: &World| {
        let tasks = world.cluster.tasks(&world.service("migrate").id);
        tasks.iter().any(|it| it.container().unwrap().image == "v1")
    };
    assert!(!has_run(&world));
    world.roll_back_service("migrate").await.unwrap();
    world.cluster.settle_for(60);
    assert!(!has_run(&world));
}

#[tokio::test]
async fn a_server_of_which_one_replica_has_exited_with_0_is_no_one_shot_service() {
    let mut world = World::new(false);
    let file = |image| {
        let mut spec = one_shot(image);
        spec.replicate(2, None);
        stop_first(spec)
    };
    world.succeeds("x", &file("v1")).await;
    world.exit("migrate", TaskState::Complete);
    world.succeeds("x", &file("v2")).await;
    world.roll_back_service("migrate").await.unwrap();
    world.cluster.settle_for(60);
    assert_eq!(world.running_images("migrate"), ["v1", "v1"]);
}

#[tokio::test]
async fn a_task_that_a_failure_action_has_started_with_new_data_is_replaced() {
    let mut world = World::new(false);
    let file = |image| {
        let mut spec = self_reverting(image);
        spec.update
            .as_mut()
            .unwrap()
            .set_order(UpdateOrder::StopFirst);
        [spec]
    };
    world.succeeds("good", &file("v1")).await;
    world.deploy("broken", &file(BAD_IMAGE)).await;
    world.ends(Failed, "rolled back").await;
    world.cluster.settle_for(60);
    let tainted = world.running("web").remove(0).id;
    world.roll_back_stack().await.unwrap();
    world.ends(Succeeded, "").await;
    assert_ne!(world.running("web")[0].id, tainted);
}

#[tokio::test]
async fn the_advised_rollback_does_not_go_further_if_a_failure_action_has_come_first() {
    let mut world = World::new(false);
    for image in ["v1", "v2"] {
        world.succeeds("x", &[self_reverting(image)]).await;
    }
    world.deploy("x", &[self_reverting(BAD_IMAGE)]).await;
    let (control, timeout) = (world.control(), Verdict::new(Failed, None));
    control
        .conclude_deployment(&world.record(), timeout)
        .await
        .unwrap();
    world.adopt(&control);
    assert!(
        world
            .record()
            .rollout
            .unwrap()
            .message
            .contains("stack rollback")
    );
    world.cluster.settle_for(60);
    world.roll_back_stack().await.unwrap();
    world.ends(Succeeded, "").await;
    assert_eq!(world.running_images("web"), ["v2"]);
}

#[tokio::test]
async fn removing_a_secret_erases_the_data_that_a_failed_deployment_has_kept() {
    let mut world = World::new(false);
    world.succeeds("good-data", &[server("web", "v1")]).await;
    world.deploy("new-data", &[server("web", BAD_IMAGE)]).await;
    world.ends(Failed, "").await;
    let id = world.service("web").id;
    world.cluster.remove_service(&id);
    assert_eq!(world.copies("good-data"), 1);
    world.remove_secret("shop_password").await.unwrap();
    assert_eq!(world.copies("good-data"), 0);
    // Nor is the rollback advised that would now be refused.
    assert!(Revertible::of(&world.cluster.state, "shop", world.cluster.now).is_none());
}

#[tokio::test]
async fn a_rollback_past_several_failed_releases_removes_the_services_that_they_added() {
    for is_automatic in [false, true] {
        let mut world = World::new(false);
        world
            .succeeds("x", &[server("web", "v1"), server("worker", "v1")])
            .await;
        world
            .deploy("x", &[server("site", BAD_IMAGE), server("worker", "v2")])
            .await;
        world.ends(Failed, "").await;
        world.head.rollback_on_failure = is_automatic;
        world
            .deploy("y", &[server("site", BAD_IMAGE), server("worker", "v3")])
            .await;
        if is_automatic {
            world.ends(RolledBack, "").await;
        } else {
            world.ends(Failed, "stack rollback").await;
            world.roll_back_stack().await.unwrap();
            world.ends(Succeeded, "").await;
        }
        assert_eq!(world.cluster.state.service_by_name("site"), None);
        assert_eq!(
            [world.running_images("web"), world.running_images("worker")],
            [["v1"]; 2]
        );
    }
}

#[tokio::test]
async fn a_rollback_does_not_put_a_removed_service_over_a_new_one() {
    let mut world = World::new(false);
    world.succeeds("x", &[server("web", "v1")]).await;
    let mut spec = world.service("web").spec;
    world.succeeds("x", &[]).await;
    world
        .cluster
        .service("by-docker", 1, |it| it.spec = spec.take());
    let refusal = world.roll_back_stack().await.unwrap_err();
    assert!(
        refusal.message().contains("web has been created again"),
        "{refusal}"
    );
}

#[tokio::test]
async fn a_repeated_rollback_of_a_failed_release_does_not_remove_the_stack() {
    let mut world = World::new(false);
    world.succeeds("x", &[server("web", "v1")]).await;
    world.deploy("x", &[server("web", BAD_IMAGE)]).await;
    world.ends(Failed, "").await;
    world.roll_back_stack().await.unwrap();
    let refusal = world.roll_back_stack().await.unwrap_err();
    assert!(
        refusal.message().contains("already rolled back"),
        "{refusal}"
    );
}

#[tokio::test]
async fn each_rollback_goes_back_one_release_that_has_served() {
    for ends_before_the_next in [false, true] {
        let mut world = World::new(false);
        for image in ["v1", "v2"] {
            world.succeeds("x", &[server("web", image)]).await;
        }
        world.deploy("x", &[server("api", BAD_IMAGE)]).await;
        if ends_before_the_next {
            world.ends(Failed, "").await;
        } else {
            world.cluster.settle_for(2);
        }
        world.deploy("y", &[server("api", BAD_IMAGE)]).await;
        world.ends(Failed, "stack rollback").await;
        for image in ["v2", "v1"] {
            world.roll_back_stack().await.unwrap();
            world.ends(Succeeded, "").await;
            assert_eq!(world.running_images("web"), [image]);
            assert_eq!(world.cluster.state.service_by_name("api"), None);
        }
    }
}

#[tokio::test]
async fn a_rollback_that_has_failed_is_repeated_instead_of_going_further_back() {
    for releases in [&["v1", "v2"][..], &["v0", "v1", "v2"]] {
        let mut world = World::new(false);
        for image in releases {
            world.succeeds("x", &[server("web", image)]).await;
        }
        world.time_out_a_rollback().await;
        let plan = world.roll_back_stack().await.unwrap();
        assert!(plan.warnings[0].contains("has failed"), "{plan:?}");
        world.ends(Succeeded, "").await;
        assert_eq!(world.running_images("web"), ["v1"]);
        assert_eq!(world.undoable(), Some(releases.len() as u64 - 1));
    }
}

#[tokio::test]
async fn a_failed_rollback_is_not_repeated_once_its_service_has_changed() {
    let mut world = World::new(false);
    for image in ["v1", "v2"] {
        world.succeeds("x", &[server("web", image)]).await;
    }
    world.time_out_a_rollback().await;
    world.force_update("web").await;
    let refusal = world.roll_back_stack().await.unwrap_err();
    assert!(
        refusal.message().contains("web has changed since"),
        "{refusal}"
    );
}

#[tokio::test]
async fn the_stacks_rollback_is_advised_until_a_later_version_of_the_service_works() {
    let mut world = World::new(false);
    world.succeeds("good-data", &[server("web", "v1")]).await;
    world.cluster.rejects_tasks = true;
    world.deploy("broken-data", &[server("web", "v2")]).await;
    world.ends(Failed, "stack rollback").await;
    for is_broken in [true, false] {
        world.cluster.rejects_tasks = is_broken;
        world.force_update("web").await;
        world.cluster.settle_for(60);
        let (state, now) = (&world.cluster.state, world.cluster.now);
        let failed = Revertible::of(state, "shop", now).unwrap();
        assert_eq!(failed.has_changed(state, &world.service("web")), is_broken);
    }
}

/// Deploys a broken service under each of the `names` in turn, each `pause` seconds after the one
/// before, and checks that one rollback restores the release before them.
async fn check_rollback_past(names: &[&str], pause: u64, is_scaled: bool) {
    let case = format!("{names:?}, {pause} s apart, scaled: {is_scaled}");
    let mut world = World::new(false);
    world.succeeds("x", &[server("web", "v1")]).await;
    for (index, name) in names.iter().enumerate() {
        let data = format!("data {index}");
        world.deploy(&data, &[server(name, BAD_IMAGE)]).await;
        if index + 1 < names.len() {
            world.cluster.settle_for(pause);
        }
    }
    world.ends(Failed, "stack rollback").await;
    if is_scaled {
        let id = world.service(names[names.len() - 1]).id;
        world.cluster.scale(&id, 2);
    }
    world.roll_back_stack().await.expect(&case);
    world.ends(Succeeded, "").await;
    assert_eq!(world.cluster.state.services().count(), 1, "{case}");
    assert_eq!(world.running_images("web"), ["v1"], "{case}");
}

#[tokio::test]
async fn a_rollback_passes_superseded_releases_whatever_their_services_were_called() {
    let all = ["web", "site", "app"];
    for (first, second) in all.into_iter().flat_map(|a| all.map(|b| (a, b))) {
        for (pause, is_scaled) in [(0, false), (0, true), (7, false)] {
            check_rollback_past(&[first, second], pause, is_scaled).await;
            for third in all {
                check_rollback_past(&[first, second, third], pause, is_scaled).await;
            }
        }
    }
}

#[tokio::test]
async fn a_rollback_stops_at_a_release_that_has_served_after_its_timeout() {
    let mut world = World::new(false);
    world.succeeds("x", &[server("web", "v1")]).await;
    world
        .deploy("x", &[server("web", "v2"), server("worker", "v2")])
        .await;
    let (control, timeout) = (world.control(), Verdict::new(Failed, None));
    control
        .conclude_deployment(&world.record(), timeout)
        .await
        .unwrap();
    world.adopt(&control);
    world.cluster.settle_for(60);
    world.deploy("x", &[server("web", BAD_IMAGE)]).await;
    world.ends(Failed, "stack rollback").await;
    world.roll_back_stack().await.unwrap();
    world.ends(Succeeded, "").await;
    assert_eq!(
        [world.running_images("web"), world.running_images("worker")],
        [["v2"]; 2]
    );
}

#[tokio::test]
async fn a_rollback_to_more_completions_starts_no_task_of_a_completed_job() {
    let mut world = World::new(false);
    let mut twice = job("v1");
    twice.mode = Some(ServiceMode {
        mode: Some(Mode::ReplicatedJob(ReplicatedJob {
            total_completions: Some(2),
            ..ReplicatedJob::default()
        })),
    });
    world.deploy("x", &[twice]).await;
    for _completion in 0..2 {
        world.exit("migrate", TaskState::Complete);
    }
    world.ends(Succeeded, "").await;
    world.release_with_migration(&[job("v2")]).await;
    let before = world.task_count("migrate");
    world.roll_back_stack().await.unwrap();
    world.ends(Succeeded, "").await;
    let run = *world.service("migrate").current_run().unwrap();
    assert_eq!(
        (world.task_count("migrate"), run.state()),
        (before, RunState::Complete)
    );
}
