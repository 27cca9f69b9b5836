//! Deployments from the request to the outcome, with simulated agents and time.

mod after_failures;
mod restored;
mod way_back;

use swarm_proto::NodeId;
use swarm_proto::actions::update;
use swarm_proto::v1::DeploymentOutcome::{Failed, RolledBack, Running, Succeeded, Superseded};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    Annotations, Cluster, Dependency, DependencyCondition, FailureAction, FileReference, FileSpec,
    Mount, MountType, ObjectKind, PersonRole, RemoveFileRequest, ReplicatedJob, RestartCondition,
    Rights, Service, ServiceMode, ServiceSpec, StackHead, StackPlan, Task, TaskState, UpdateConfig,
    UpdateOrder, store_action,
};
use swarm_store::testing::LocalConsensus;
use tokio_util::sync::CancellationToken;

use super::super::plan::DesiredStack;
use super::*;
use crate::control::references::Budget;
use crate::control::testing::service_spec;
use crate::deployments::outcome::{Next, decide};
use crate::scheduler::Scheduler;
use crate::test_cluster::{BAD_IMAGE, TestCluster, container};

struct World {
    cluster: TestCluster,
    user: Principal,
    head: StackHead,
    /// The name of the secret that deployments have.
    secret: String,
}

impl World {
    fn new(rollback_on_failure: bool) -> Self {
        let mut cluster = TestCluster::new(1);
        cluster.change_node("n0", |node| {
            node.description.get_or_insert_default().feature_level = swarm_proto::level::LEVEL
        });
        let head = StackHead {
            name: "shop".to_owned(),
            prune: true,
            rollback_on_failure,
            ..StackHead::default()
        };
        Self {
            cluster,
            user: Principal::admin("root"),
            head,
            secret: "shop_password".to_owned(),
        }
    }

    /// Returns a new manager, which knows only the state.
    fn control(&self) -> Control {
        let now = self.cluster.now;
        Control::new(
            LocalConsensus::with_state(self.cluster.state.clone()),
            NodeId::from("local"),
            Arc::new(move || now),
            CancellationToken::new(),
            swarm_disk::Threads::CallerRuntime,
        )
    }

    fn adopt(&mut self, control: &Control) {
        self.cluster.state = State::clone(&control.consensus.store().state());
        self.cluster.scheduler = Scheduler::new(&self.cluster.state);
        self.cluster.pass_time(1);
    }

    async fn deploy(&mut self, password: &str, services: &[ServiceSpec]) -> StackPlan {
        let mut wanted = DesiredStack::default();
        wanted.add(Part::Head(self.head.clone()));
        if !password.is_empty() {
            wanted.add(Part::Secret(FileSpec {
                annotations: Some(Annotations {
                    name: self.secret.clone(),
                    labels: self.user.rights.labels.clone(),
                }),
                data: password.as_bytes().to_vec().into(),
                ..FileSpec::default()
            }));
        }
        wanted.rights = self.user.rights.clone();
        wanted.services = services.to_vec();
        let mut control = self.control();
        control.principal = Some(Arc::new(self.user.clone()));
        let plan = |state: &Arc<State>, now, budget: &mut Budget| wanted.plan(state, now, budget);
        let plan = control.execute("shop", false, 0, plan).await.unwrap();
        self.adopt(&control);
        plan
    }

    fn next(&self) -> Next {
        decide(
            &self.cluster.state,
            &self.record(),
            Duration::ZERO,
            self.cluster.now,
        )
    }

    fn record(&self) -> StackRevision {
        records::latest(&self.cluster.state, "shop")
            .unwrap()
            .clone()
    }

    /// Runs the cluster until the deployment ends, for at most five minutes.
    async fn ends(&mut self, outcome: DeploymentOutcome, message: &str) {
        for _ in 0..300 {
            self.cluster.settle_for(1);
            let (head, now) = (self.record(), self.cluster.now);
            if !records::outcome(&head).is_open() {
                break;
            }
            if let Next::Conclude(verdict) =
                decide(&self.cluster.state, &head, now - records::since(&head), now)
            {
                let control = self.control();
                control.conclude_deployment(&head, verdict).await.unwrap();
                self.adopt(&control);
            }
        }
        let rollout = self.record().rollout.unwrap();
        assert!(
            rollout.outcome() == outcome && rollout.message.contains(message),
            "{rollout:?}"
        );
    }

    async fn succeeds(&mut self, password: &str, services: &[ServiceSpec]) {
        self.deploy(password, services).await;
        self.ends(Succeeded, "").await;
    }

    fn service(&self, name: &str) -> Service {
        Service::clone(self.cluster.state.service_by_name(name).unwrap())
    }

    fn running(&self, name: &str) -> Vec<Task> {
        self.cluster.running(&self.service(name).id)
    }

    fn image(&self, name: &str) -> String {
        self.service(name).container().unwrap().image.clone()
    }

    fn exit(&mut self, name: &str, state: TaskState) {
        self.cluster.settle();
        let id = self.running(name)[0].id.clone();
        self.cluster.report(&id, state);
    }

    /// Counts the objects that contain `data`.
    fn copies(&self, data: &str) -> usize {
        let objects = self
            .cluster
            .state
            .objects()
            .map(|it| swarm_proto::v1::Object::from(&it));
        objects
            .filter(|it| String::from_utf8_lossy(&prost::Message::encode_to_vec(it)).contains(data))
            .count()
    }

    fn undoable(&self) -> Option<u64> {
        history::last_to_undo(
            &Arc::new(self.cluster.state.clone()),
            "shop",
            self.cluster.now,
        )
        .ok()
    }
}

fn server(name: &str, image: &str) -> ServiceSpec {
    let mut spec = service_spec(name);
    spec.update = Some(UpdateConfig {
        order: UpdateOrder::StartFirst.into(),
        ..UpdateConfig::default()
    });
    let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
    image.clone_into(&mut container.image);
    container.secrets = vec![FileReference {
        name: "shop_password".to_owned(),
        ..FileReference::default()
    }];
    spec
}

fn self_reverting(image: &str) -> ServiceSpec {
    let mut spec = server("web", image);
    spec.update
        .as_mut()
        .unwrap()
        .set_failure_action(FailureAction::Rollback);
    spec
}

fn job(image: &str) -> ServiceSpec {
    let mode = Some(Mode::ReplicatedJob(ReplicatedJob::default()));
    ServiceSpec {
        mode: Some(ServiceMode { mode }),
        update: None,
        ..server("migrate", image)
    }
}

fn one_shot(image: &str) -> ServiceSpec {
    let mut spec = server("migrate", image);
    spec.task
        .as_mut()
        .unwrap()
        .restart
        .get_or_insert_default()
        .set_condition(RestartCondition::OnFailure);
    spec
}

#[tokio::test]
async fn a_rollback_restores_secrets_and_keeps_the_tasks_of_the_old_version() {
    let mut world = World::new(true);
    world
        .succeeds("old-data", &[server("web", "v1"), server("worker", "v1")])
        .await;
    let old = world.running("web")[0].id.clone();
    world
        .deploy(
            "new-data",
            &[server("web", BAD_IMAGE), server("worker", "v2")],
        )
        .await;
    world.ends(RolledBack, "web: update paused").await;
    assert_eq!(world.running("web")[0].id, old);
    assert_eq!(world.running("worker")[0].container().unwrap().image, "v1");
    assert!(world.service("worker").rolled_back);
    assert_eq!((world.copies("old-data"), world.copies("new-data")), (1, 0));
    assert_eq!(world.undoable(), None, "it would remove the stack");
}

#[tokio::test]
async fn old_secret_data_is_kept_only_while_a_rollback_may_need_it() {
    for rolls_back in [false, true] {
        let (mut world, file) = (World::new(rolls_back), [server("web", "v1")]);
        world.succeeds("first-data", &file).await;
        world.deploy("second-data", &file).await;
        assert_eq!(world.copies("first-data"), 1);
        world.succeeds("third-data", &file).await;
        assert_eq!(world.copies("first-data") + world.copies("second-data"), 0);
        assert_eq!(
            records::outcome(records::parts(&world.cluster.state, "shop", 2)[0]),
            Superseded
        );
    }
}

/// For the completed one-shot service, see <https://github.com/docker/cli/issues/5299>.
#[tokio::test]
async fn a_rollback_lets_a_migration_finish_and_runs_it_no_more() {
    for migration in [job, one_shot] {
        let mut world = World::new(true);
        world
            .deploy("x", &[migration("v1"), server("web", "v1")])
            .await;
        world.exit("migrate", TaskState::Complete);
        world.ends(Succeeded, "").await;
        world
            .deploy("x", &[migration("v2"), server("web", BAD_IMAGE)])
            .await;
        world.ends(RolledBack, "migrate is left to finish").await;
        assert_eq!(world.image("migrate"), "v1");
        world.exit("migrate", TaskState::Failed);
        world.cluster.settle_for(60);
        assert_eq!(world.cluster.tasks(&world.service("migrate").id).len(), 2);

        world
            .deploy("x", &[migration("v2"), server("web", "v2")])
            .await;
        world.exit("migrate", TaskState::Complete);
        world.ends(Succeeded, "").await;
    }
}

/// See <https://github.com/docker/cli/issues/6752>.
#[tokio::test]
async fn a_service_that_rolls_back_fails_the_deployment_and_an_undo_skips_it() {
    let mut world = World::new(false);
    world.succeeds("x", &[self_reverting("v1")]).await;
    world.succeeds("x", &[self_reverting("v2")]).await;
    world.deploy("x", &[self_reverting(BAD_IMAGE)]).await;
    world.ends(Failed, "web: update rolled back").await;
    assert_eq!(world.undoable(), Some(2));
    world.succeeds("x", &[self_reverting("v2")]).await;
    assert_eq!(world.undoable(), Some(2));
}

#[tokio::test]
async fn data_that_a_service_has_rolled_back_from_is_reported_and_retried() {
    let (mut world, file) = (World::new(false), [self_reverting("v1")]);
    world.succeeds("good", &file).await;
    world.cluster.rejects_tasks = true;
    for _ in 0..3 {
        world.deploy("broken", &file).await;
        world
            .ends(Failed, "did not restore secret shop_password")
            .await;
    }
}

#[tokio::test]
async fn a_first_deployment_that_keeps_failing_ends_and_a_retry_starts_anew() {
    for spec in [server("web", BAD_IMAGE), job(BAD_IMAGE)] {
        let (mut world, file) = (World::new(false), [spec]);
        for number in [1, 2] {
            let plan = world.deploy("x", &file).await;
            assert_eq!(
                (plan.awaited, plan.steps[1].replaces_tasks),
                (number, number == 2)
            );
            let is_update = number == 2 && !file[0].is_job();
            world
                .ends(Failed, if is_update { "update paused" } else { "0/1" })
                .await;
            assert_ne!(world.record().rollout.unwrap().failed_task_id, "");
        }
    }
}

#[tokio::test]
async fn a_retry_resumes_a_paused_update() {
    let mut world = World::new(false);
    world.succeeds("x", &[server("web", "v1")]).await;
    world.cluster.rejects_tasks = true;
    world.deploy("x", &[server("web", "v2")]).await;
    world.ends(Failed, "paused").await;
    world.cluster.rejects_tasks = false;
    world.succeeds("x", &[server("web", "v2")]).await;
    assert_eq!(world.undoable(), Some(2));
}

#[tokio::test]
async fn a_repeated_request_joins_the_running_deployment_which_times_out() {
    let mut world = World::new(false);
    world.head.timeout = Duration::from_secs(400).try_into().ok();
    world.deploy("x", &[job("v1")]).await;
    world.ends(Running, "").await;
    let again = world.deploy("x", &[job("v1")]).await;
    assert_eq!((again.revision, again.awaited), (0, 1));
    world.ends(Failed, "timed out after 400s: migrate").await;
}

#[tokio::test]
async fn a_rollback_keeps_later_changes() {
    let mut world = World::new(true);
    world
        .succeeds("x", &[server("web", "v1"), server("worker", "v1")])
        .await;
    world
        .deploy("x", &[server("web", BAD_IMAGE), server("worker", "v2")])
        .await;
    let (web, worker) = (world.service("web").id, world.service("worker").id);
    world.cluster.scale(&web, 3);
    world.cluster.change_service(&worker, |service| {
        service.revision += 1;
        container(service).image = "hotfix".to_owned();
    });
    world
        .ends(RolledBack, "service worker keeps a later change")
        .await;
    assert_eq!(
        [world.image("web"), world.image("worker")],
        ["v1", "hotfix"]
    );
    assert_eq!(world.running("web").len(), 3);
}

#[tokio::test]
async fn a_rollback_of_a_rename_leaves_one_writer() {
    let database = |name| {
        let mut service = Service {
            spec: Some(server(name, "v1")),
            ..Service::default()
        };
        crate::test_cluster::volumes::mounts(&["rows"])(&mut service);
        service.spec.unwrap()
    };
    for is_changed_later in [false, true] {
        let mut world = World::new(true);
        world.head.prune = true;
        world
            .succeeds("x", &[server("web", "v1"), database("db")])
            .await;
        world
            .deploy("x", &[server("web", BAD_IMAGE), database("postgres")])
            .await;
        if is_changed_later {
            let id = world.service("postgres").id;
            world.cluster.change_service(&id, |service| {
                service.revision += 1;
                container(service).image = "hotfix".to_owned();
            });
        }
        world.ends(RolledBack, "").await;
        let exist = ["db", "postgres"].map(|it| world.cluster.state.service_by_name(it).is_some());
        assert_eq!(exist, [!is_changed_later, is_changed_later]);
    }
}

#[tokio::test]
async fn a_rollback_needs_the_rights_that_its_author_has_now() {
    let certify = |world: &mut World, role: Option<PersonRole>| {
        let mut cluster = Cluster::clone(world.cluster.state.cluster().unwrap());
        cluster.client_certificates = Vec::from_iter(role.map(|role| ClientCertificate {
            name: "ci".to_owned(),
            rights: Some(Rights {
                role: role.into(),
                ..Rights::default()
            }),
            ..ClientCertificate::default()
        }));
        world.cluster.write([update(cluster)]);
    };
    for (role, outcome, message) in [
        (Some(PersonRole::Deploy), RolledBack, ""),
        (
            Some(PersonRole::Read),
            Failed,
            "not rolled back: permission denied",
        ),
        (None, Failed, "revoked"),
    ] {
        let mut world = World::new(true);
        world.user = Principal::admin("ci");
        world.user.author.from = "192.0.2.1".to_owned();
        certify(&mut world, Some(PersonRole::Admin));
        world.succeeds("x", &[server("web", "v1")]).await;
        world.deploy("x", &[server("web", BAD_IMAGE)]).await;
        certify(&mut world, role);
        world.ends(outcome, message).await;
    }
}

#[tokio::test]
async fn a_restarted_task_must_outlive_the_one_that_crashed() {
    let mut world = World::new(false);
    world.deploy("x", &[server("web", "v1")]).await;
    world.cluster.settle_for(20);
    world.exit("web", TaskState::Failed);
    world.cluster.settle_for(25);
    assert_eq!(world.running("web").len(), 1);
    assert!(matches!(world.next(), Next::Wait(Some(_))));
    world.ends(Succeeded, "").await;
}

fn after_migration(image: &str) -> [ServiceSpec; 2] {
    let mut web = server("web", image);
    web.depends_on = vec![Dependency {
        service: "migrate".to_owned(),
        condition: DependencyCondition::Completed.into(),
    }];
    [job(image), web]
}

#[tokio::test]
async fn a_held_service_keeps_the_secrets_of_its_serving_version() {
    let mut world = World::new(false);
    world.succeeds("old-data", &[server("web", "v1")]).await;
    let mut file = after_migration("v2");
    for spec in &mut file {
        spec.task
            .as_mut()
            .unwrap()
            .container
            .as_mut()
            .unwrap()
            .secrets
            .clear();
    }
    world.deploy("", &file).await;
    let request = RemoveFileRequest {
        r#ref: "shop_password".to_owned(),
    };
    let refused = world.control().remove_secret(request).await.unwrap_err();
    assert!(
        refused
            .message()
            .contains("previous version of service web")
    );
    world.exit("migrate", TaskState::Complete);
    world.ends(Succeeded, "").await;
    world.succeeds("", &file).await;
    assert_eq!(world.copies("old-data"), 0);
}

#[tokio::test]
async fn a_rollback_replaces_only_the_tasks_that_have_read_new_data() {
    let mut world = World::new(true);
    world.succeeds("old", &[server("web", "v1")]).await;
    let (web, first) = (world.service("web").id, world.running("web").remove(0).id);
    world.head.timeout = Duration::from_secs(60).try_into().ok();
    world.deploy("new", &after_migration("v2")).await;
    world.cluster.scale(&web, 2);
    world.cluster.settle();
    let held = world.running("web");
    world.ends(RolledBack, "timed out").await;
    let mut kept = world.running("web");
    assert_eq!((held.len(), kept.len()), (2, 2));
    kept.retain(|task| held.iter().any(|it| it.id == task.id));
    assert_eq!(Vec::from_iter(kept.into_iter().map(|it| it.id)), [first]);
}

#[tokio::test]
async fn a_limited_users_rollback_removes_no_volume_and_touches_no_other_team() {
    for is_shared in [false, true] {
        let mut world = World::new(true);
        world.user.rights.set_role(PersonRole::Deploy);
        world.user.rights.labels.insert(
            swarm_proto::defaults::STACK_LABEL.to_owned(),
            "shop".to_owned(),
        );
        let mut file = [server("shop_web", "v1"), server("shop_db", BAD_IMAGE)];
        for spec in &mut file {
            spec.annotations
                .as_mut()
                .unwrap()
                .labels
                .clone_from(&world.user.rights.labels);
        }
        file[1]
            .task
            .as_mut()
            .unwrap()
            .container
            .as_mut()
            .unwrap()
            .mounts = vec![Mount {
            r#type: MountType::Volume.into(),
            source: "shop_data".to_owned(),
            target: "/data".to_owned(),
            ..Mount::default()
        }];
        world.succeeds("old", &file[..1]).await;
        world.head.timeout = Duration::from_secs(60).try_into().ok();
        world.deploy("new", &file).await;
        if is_shared {
            let secrets = world
                .service("shop_web")
                .container()
                .unwrap()
                .secrets
                .clone();
            world
                .cluster
                .service("foreign", 1, |it| container(it).secrets = secrets);
            world
                .ends(Failed, "not rolled back: permission denied")
                .await;
            continue;
        }
        let state = Arc::new(world.cluster.state.clone());
        let (_, actions) = world
            .control()
            .plan_rollback(&state, &world.record(), &mut Vec::new())
            .unwrap();
        let removed = actions.into_iter().filter_map(|it| match it.action? {
            store_action::Action::Remove(removal) => Some(removal.r#ref?.kind()),
            _ => None,
        });
        assert_eq!(Vec::from_iter(removed), [ObjectKind::Service]);
        world.ends(RolledBack, "db").await;
    }
}

#[tokio::test]
async fn a_first_migration_that_fails_is_named_and_keeps_its_log() {
    let (mut world, mut file) = (World::new(true), after_migration("v1"));
    file[0]
        .task
        .as_mut()
        .unwrap()
        .restart
        .get_or_insert_default()
        .set_condition(RestartCondition::None);
    world.deploy("x", &file).await;
    world.exit("migrate", TaskState::Failed);
    world.cluster.settle();
    let failed = world.cluster.tasks(&world.service("migrate").id).remove(0);
    world.ends(RolledBack, "migrate").await;
    let kept = crate::deployments::records::reverted_creations(&world.cluster.state);
    assert!(kept.contains(failed.service_id.as_str()));
    assert_eq!(world.record().rollout.unwrap().failed_task_id, failed.id);
}

#[tokio::test]
async fn a_failed_migration_is_not_advised_to_wait_for_a_database_that_it_has_waited_for() {
    for condition in [DependencyCondition::Started, DependencyCondition::Healthy] {
        let (mut database, mut migration) = (server("db", "v1"), job("v1"));
        let container = database.task.as_mut().unwrap().container.as_mut().unwrap();
        container.healthcheck.get_or_insert_default().test =
            vec!["CMD".to_owned(), "true".to_owned()];
        migration.depends_on = vec![Dependency {
            service: "db".to_owned(),
            condition: condition.into(),
        }];
        let restart = migration
            .task
            .as_mut()
            .unwrap()
            .restart
            .get_or_insert_default();
        restart.set_condition(RestartCondition::None);
        let mut world = World::new(false);
        world.deploy("x", &[database, migration]).await;
        world.exit("migrate", TaskState::Failed);
        world.ends(Failed, "migrate").await;
        let message = world.record().rollout.unwrap().message;
        assert_eq!(
            message.contains("to wait for it"),
            condition == DependencyCondition::Started,
            "{message}"
        );
    }
}
