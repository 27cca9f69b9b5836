//! Deployments and undos, through the Control API.

mod renames;

use swarm_proto::metadata::{FIELD, OBJECT, OBJECT_KIND, values};
use swarm_proto::v1::{
    Annotations, FileReference, FileSpec, IpamOptions, IpamPool, NetworkAttachmentConfig,
    NetworkSpec, Secret, Service, ServiceSpec, StackAction, StackHead, UpdateStatus,
};
use swarm_store::Consensus as _;

use super::super::testing::{Fixture, service_spec};
use super::*;

fn named(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.to_owned(),
        ..Annotations::default()
    })
}

fn head(prune: bool) -> Part {
    Part::Head(StackHead {
        name: "shop".to_owned(),
        prune,
        dry_run: false,
        ..StackHead::default()
    })
}

fn network(name: &str) -> Part {
    Part::Network(NetworkSpec {
        annotations: named(name),
        ..NetworkSpec::default()
    })
}

fn secret(name: &str, data: &str) -> Part {
    Part::Secret(FileSpec {
        annotations: named(name),
        data: data.as_bytes().to_vec().into(),
        ..FileSpec::default()
    })
}

fn service(name: &str, image: &str) -> ServiceSpec {
    let mut spec = service_spec(name);
    let task = spec.task.as_mut().unwrap();
    task.networks = vec![NetworkAttachmentConfig {
        target: "shop_default".to_owned(),
        ..NetworkAttachmentConfig::default()
    }];
    let container = task.container.as_mut().unwrap();
    container.image = image.to_owned();
    container.secrets = vec![FileReference {
        name: "shop_password".to_owned(),
        ..FileReference::default()
    }];
    spec
}

async fn deploy(fixture: &Fixture, parts: Vec<Part>) -> Result<StackPlan, Status> {
    let mut wanted = DesiredStack::default();
    parts.into_iter().for_each(|part| wanted.add(part));
    wanted.check()?;
    let plan = |state: &Arc<State>, now, budget: &mut Budget| wanted.plan(state, now, budget);
    fixture.control.execute("shop", false, 0, plan).await
}

async fn undo(fixture: &Fixture) -> Result<StackPlan, Status> {
    let request = UndoStackRequest {
        name: "shop".to_owned(),
        dry_run: false,
        ..UndoStackRequest::default()
    };
    fixture.control.undo_stack(request).await
}

fn steps(plan: &StackPlan, of: StackAction) -> Vec<&str> {
    let steps = plan.steps.iter().filter(|step| step.action() == of);
    steps.map(|step| step.name.as_str()).collect()
}

fn image(fixture: &Fixture, name: &str) -> Option<String> {
    let state = fixture.consensus.store().state();
    let spec = state.service_by_name(name)?.spec.clone()?;
    Some(spec.task.as_ref()?.container.as_ref()?.image.clone())
}

async fn release(fixture: &Fixture, image: &str) {
    let parts = vec![
        head(true),
        network("shop_default"),
        secret("shop_password", "hunter2"),
        Part::Service(service("shop_web", image)),
    ];
    deploy(fixture, parts).await.unwrap();
}

/// Returns the request that confirms the present plan of an undo.
async fn confirmation(fixture: &Fixture) -> UndoStackRequest {
    let request = UndoStackRequest {
        name: "shop".to_owned(),
        ..UndoStackRequest::default()
    };
    let preview = UndoStackRequest {
        dry_run: true,
        ..request.clone()
    };
    let plan = fixture.control.undo_stack(preview).await.unwrap();
    UndoStackRequest {
        confirmed: plan.fingerprint,
        ..request
    }
}

async fn assert_outdated(fixture: &Fixture, request: UndoStackRequest) {
    let before = fixture.consensus.store().state().index();
    let error = fixture.control.undo_stack(request).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(
        error.message().starts_with("stack shop has changed"),
        "{error}"
    );
    assert_eq!(fixture.consensus.store().state().index(), before);
}

#[tokio::test]
async fn a_confirmed_undo_is_applied_once() {
    let fixture = Fixture::new();
    release(&fixture, "nginx:1").await;
    release(&fixture, "nginx:2").await;
    let request = confirmation(&fixture).await;
    let undo = || fixture.control.undo_stack(request.clone());
    let (first, second) = tokio::join!(undo(), undo());
    assert_ne!(first.is_ok(), second.is_ok());
    assert_eq!(first.or(second).unwrap().undoes, 2);
    assert_outdated(&fixture, request).await;
    assert_eq!(image(&fixture, "shop_web").unwrap(), "nginx:1");
}

#[tokio::test]
async fn a_confirmed_undo_does_not_revert_a_later_deployment() {
    let fixture = Fixture::new();
    release(&fixture, "nginx:1").await;
    release(&fixture, "nginx:2").await;
    let request = confirmation(&fixture).await;
    release(&fixture, "nginx:3").await;
    assert_outdated(&fixture, request).await;
}

#[tokio::test]
async fn a_confirmed_undo_depends_on_the_spec_of_a_service_and_not_on_its_status() {
    let fixture = Fixture::new();
    release(&fixture, "nginx:1").await;
    let edit = |change: fn(&mut Service)| {
        let state = fixture.consensus.store().state();
        let mut web = Service::clone(state.service_by_name("shop_web").unwrap());
        change(&mut web);
        fixture.write([swarm_proto::actions::update(web)]);
    };
    let request = confirmation(&fixture).await;
    edit(|web| web.spec.as_mut().unwrap().replicate(7, None));
    assert_outdated(&fixture, request).await;

    let request = confirmation(&fixture).await;
    edit(|web| web.update_status = Some(UpdateStatus::default()));
    fixture.control.undo_stack(request).await.unwrap();
    assert_eq!(image(&fixture, "shop_web"), None);
}

#[tokio::test]
async fn a_stack_is_deployed_changed_and_undone_atomically() {
    let fixture = Fixture::new();
    let file = |image: &str| {
        vec![
            head(true),
            network("shop_default"),
            secret("shop_password", "hunter2"),
            Part::Service(service("shop_web", image)),
        ]
    };
    let first = deploy(&fixture, file("nginx:1")).await.unwrap();
    assert_eq!(
        steps(&first, StackAction::Create),
        ["shop_default", "shop_password", "shop_web"]
    );
    let again = deploy(&fixture, file("nginx:1")).await.unwrap();
    assert_eq!(
        (again.revision, steps(&again, StackAction::Keep).len()),
        (0, 3)
    );

    // Another image, one more service.
    let mut changed = file("nginx:2");
    changed.push(Part::Service(service("shop_db", "postgres")));
    let second = deploy(&fixture, changed).await.unwrap();
    assert_eq!(steps(&second, StackAction::Update), ["shop_web"]);
    assert_eq!(second.revision, 2);
    let back = undo(&fixture).await.unwrap();
    assert_eq!(steps(&back, StackAction::Remove), ["shop_db"]);
    assert_eq!(image(&fixture, "shop_web").as_deref(), Some("nginx:1"));
    assert_eq!(image(&fixture, "shop_db"), None);

    // Remove the whole stack. The undo fails because the secret's data is not retained.
    let gone = deploy(&fixture, vec![head(true)]).await.unwrap();
    assert_eq!(steps(&gone, StackAction::Remove).len(), 3);
    let refused = undo(&fixture).await.unwrap_err();
    assert!(refused.message().contains("shop_password"), "{refused}");
    let before = fixture.objects().len();
    let missing = vec![head(false), Part::Service(service("shop_web", "nginx:1"))];
    assert!(deploy(&fixture, missing).await.is_err());
    assert_eq!(
        fixture.objects().len(),
        before,
        "a rejected deployment changes nothing"
    );
}

#[tokio::test]
async fn a_stack_that_is_larger_than_a_transaction_is_applied_at_once() {
    let fixture = Fixture::new();
    let config = |number: usize| {
        Part::Config(FileSpec {
            annotations: named(&format!("shop_config{number}")),
            data: vec![b'x'; 400 << 10].into(),
            ..FileSpec::default()
        })
    };
    let mut parts = vec![head(false)];
    parts.extend((0..8).map(config));
    let index = fixture.consensus.store().state().index();
    let plan = deploy(&fixture, parts).await.unwrap();
    assert_eq!(steps(&plan, StackAction::Create).len(), 8);
    let state = fixture.consensus.store().state();
    assert!(state.index() > index + 3, "it went in parts");
    assert_eq!(state.staged_parts().count(), 0);
    let versions = (0..8).map(|number| {
        let id = state.resolve(ObjectKind::Config, &format!("shop_config{number}"));
        state.config(&id.unwrap()).unwrap().version()
    });
    let versions: std::collections::BTreeSet<u64> = versions.collect();
    assert_eq!(versions.len(), 1, "all in one entry");
}

#[tokio::test]
async fn an_admins_undo_restores_a_deployers_mount_grants() {
    use swarm_identity::Principal;
    use swarm_proto::v1::{Mount, MountType, PersonRole};
    let mut fixture = Fixture::new();
    let mut dan = Principal::admin("dan");
    dan.rights.set_role(PersonRole::Deploy);
    let mut web = service_spec("shop_web");
    let container = web.task.as_mut().unwrap().container.as_mut().unwrap();
    container.mounts = vec![Mount {
        r#type: MountType::Volume.into(),
        source: "theirs".to_owned(),
        target: "/v".to_owned(),
        ..Mount::default()
    }];
    fixture.control.principal = Some(Arc::new(dan));
    deploy(&fixture, vec![head(true), Part::Service(web)])
        .await
        .unwrap();
    fixture.control.principal = Some(Arc::new(Principal::admin("root")));
    let without_mount = vec![head(true), Part::Service(service_spec("shop_web"))];
    for parts in [without_mount, vec![head(true)]] {
        deploy(&fixture, parts).await.unwrap();
        undo(&fixture).await.unwrap();
        let state = fixture.consensus.store().state();
        assert_eq!(
            state
                .service_by_name("shop_web")
                .unwrap()
                .task_grants()
                .len(),
            1
        );
    }
}

#[tokio::test]
async fn a_refusal_names_its_object_and_field() {
    use swarm_proto::v1::{Placement, TaskSpec};
    let fixture = Fixture::new();
    let web = |change: fn(&mut TaskSpec)| {
        let mut spec = service_spec("shop_web");
        change(spec.task.as_mut().unwrap());
        Part::Service(spec)
    };
    let hostname = web(|task| task.container.as_mut().unwrap().hostname = "a b".to_owned());
    let template = web(|task| task.container.as_mut().unwrap().env = vec!["A={{.No}}".to_owned()]);
    let constraint = web(|task| {
        task.placement = Some(Placement {
            constraints: vec!["node.role=manager".to_owned()],
            ..Placement::default()
        });
    });
    let privileged = web(|task| task.host.get_or_insert_default().privileged = true);
    let weave = Part::Network(NetworkSpec {
        annotations: named("shop_n"),
        driver: "weave".to_owned(),
        ..NetworkSpec::default()
    });
    for (part, expected) in [
        (hostname, "service shop_web task.container.hostname"),
        (template, "service shop_web task.container.env"),
        (constraint, "service shop_web task.placement.constraints"),
        (privileged, "service shop_web task.host.privileged"),
        (
            Part::Service(service("shop_web", "nginx")),
            "service shop_web task.networks",
        ),
        (weave, "network shop_n driver"),
        (secret("shop_key", ""), "secret shop_key"),
    ] {
        let refused = deploy(&fixture, vec![head(false), part]).await.unwrap_err();
        let named = [OBJECT_KIND, OBJECT, FIELD].map(|key| values(refused.metadata(), key));
        assert_eq!(named.concat().join(" "), expected, "{refused}");
    }
}

#[tokio::test]
async fn an_object_outside_the_stack_is_not_taken_over() {
    let fixture = Fixture::new();
    fixture
        .create_service(service_spec("shop_web"))
        .await
        .unwrap();
    let parts = vec![head(false), Part::Service(service_spec("shop_web"))];
    let refused = deploy(&fixture, parts).await.unwrap_err();
    assert!(
        refused.message().contains("does not belong to stack shop"),
        "{refused}"
    );
}

#[tokio::test]
async fn the_services_of_a_stack_share_one_budget_for_size_checks() {
    let fixture = Fixture::new();
    // Each copy of "large" expands to 4 MB.
    let user = |name: &str, copies: usize| {
        let reference = |name: &str, target: String| FileReference {
            name: name.to_owned(),
            target,
            ..FileReference::default()
        };
        let mut spec = service_spec(name);
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.secrets = vec![reference("big", "big".to_owned())];
        let copies = (0..copies).map(|copy| reference("large", format!("copy{copy}")));
        container.secrets.extend(copies);
        Part::Service(spec)
    };
    let stack = |before: usize| {
        let large = Part::Secret(FileSpec {
            annotations: named("large"),
            data: "{{secret \"big\"}}".repeat(8).into(),
            template_driver: "golang".to_owned(),
        });
        let mut parts = vec![head(false), secret("big", &"x".repeat(500_000)), large];
        parts.extend((0..before).map(|number| user(&format!("shop_{number}"), 1)));
        parts.push(user("shop_oversized", 3));
        parts
    };
    let refused = deploy(&fixture, stack(1)).await.unwrap_err();
    assert!(refused.message().contains("more than 8 MiB"), "{refused}");
    deploy(&fixture, stack(3)).await.unwrap();
}

/// Returns a stack with one service for each static address; an empty one stands for none.
fn with_addresses(addresses: &[&str]) -> Vec<Part> {
    let pool = IpamPool {
        subnet: "10.99.0.0/24".to_owned(),
        ..IpamPool::default()
    };
    let network = Part::Network(NetworkSpec {
        annotations: named("shop_default"),
        ipam: Some(IpamOptions {
            configs: vec![pool],
            ..IpamOptions::default()
        }),
        ..NetworkSpec::default()
    });
    let services = addresses.iter().enumerate().map(|(number, address)| {
        let mut spec = service(&format!("shop_{number}"), "nginx");
        if !address.is_empty() {
            spec.task.as_mut().unwrap().networks[0].add_slot_address(address);
        }
        Part::Service(spec)
    });
    let others = [head(false), network, secret("shop_password", "hunter2")];
    others.into_iter().chain(services).collect()
}

fn static_address(fixture: &Fixture, name: &str) -> Option<String> {
    let state = fixture.consensus.store().state();
    let task = state.service_by_name(name)?.spec.as_ref()?.task.as_ref()?;
    task.networks[0].slot_address(1, false).map(str::to_owned)
}

#[tokio::test]
async fn a_file_without_subnets_accepts_those_that_the_network_has() {
    let fixture = Fixture::new();
    deploy(&fixture, with_addresses(&[""])).await.unwrap();
    let mut parts = with_addresses(&[""]);
    for part in &mut parts {
        if let Part::Network(spec) = part {
            spec.ipam = None;
        }
    }
    let steps = deploy(&fixture, parts).await.unwrap().steps;
    assert!(steps.iter().all(|step| step.action() == StackAction::Keep));
}

#[tokio::test]
async fn virtual_ips_leave_the_static_addresses_free() {
    let fixture = Fixture::new();
    let stack = || with_addresses(&["", "10.99.0.2", "10.99.0.3"]);
    let first = deploy(&fixture, stack()).await.unwrap();
    assert_eq!(first.warnings.len(), 1, "{:?}", first.warnings);
    assert!(first.warnings[0].contains("only from 10.99.0.128/25"));
    assert_eq!(static_address(&fixture, "shop_1").unwrap(), "10.99.0.2");
    assert_eq!(static_address(&fixture, "shop_2").unwrap(), "10.99.0.3");
    let again = deploy(&fixture, stack()).await.unwrap();
    assert_eq!((again.revision, again.warnings.len()), (0, 0));
}

#[tokio::test]
async fn an_unavailable_static_address_is_ignored_with_a_warning() {
    // Another service's address, the broadcast address, and one outside the subnet.
    for address in ["10.99.0.50", "10.99.0.255", "10.98.0.5"] {
        let fixture = Fixture::new();
        for revision in [1, 0] {
            let stack = with_addresses(&["10.99.0.50", address]);
            let plan = deploy(&fixture, stack).await.unwrap();
            assert_eq!((plan.revision, plan.warnings.len()), (revision, 1));
            assert!(plan.warnings[0].contains(address), "{:?}", plan.warnings);
            assert_eq!(static_address(&fixture, "shop_0").unwrap(), "10.99.0.50");
            assert_eq!(static_address(&fixture, "shop_1"), None);
        }
    }
}

/// Creates the secret `key` outside any stack.
fn create_key(fixture: &Fixture) {
    let spec = FileSpec {
        annotations: named("key"),
        data: "hunter2".into(),
        ..FileSpec::default()
    };
    fixture.write([create(object::Object::Secret(Secret {
        id: random_id(),
        meta: None,
        spec: Some(spec),
    }))]);
}

#[tokio::test]
async fn a_secret_outside_the_stack_is_shared_if_its_data_is_the_same() {
    let fixture = Fixture::new();
    create_key(&fixture);
    let state = fixture.consensus.store().state();
    for (data, is_limited, is_shared) in [
        ("hunter2", false, true),
        ("other", false, false),
        ("hunter2", true, false),
    ] {
        let mut wanted = DesiredStack::default();
        wanted.rights.labels = is_limited
            .then(|| ("team".into(), "a".into()))
            .into_iter()
            .collect();
        wanted.add(head(true));
        wanted.add(secret("key", data));
        match wanted.plan(&state, Duration::ZERO, &mut Budget::default()) {
            Ok(plan) => assert!(is_shared && plan.actions.is_empty()),
            Err(error) => assert!(!is_shared && error.message().contains("does not belong")),
        }
    }
}

#[tokio::test]
async fn a_conflict_that_arises_after_planning_names_its_object() {
    let fixture = Fixture::new();
    let mut wanted = DesiredStack::default();
    wanted.add(head(false));
    wanted.add(secret("key", "other"));
    let once = std::sync::Once::new();
    let plan = |state: &Arc<State>, now, budget: &mut Budget| {
        once.call_once(|| create_key(&fixture));
        wanted.plan(state, now, budget)
    };
    let refused = fixture.control.execute("shop", false, 0, plan).await;
    assert_eq!(values(refused.unwrap_err().metadata(), OBJECT), ["key"]);
}

#[tokio::test]
async fn a_plan_ignores_spelling_and_marks_what_replaces_tasks() {
    let fixture = Fixture::new();
    let step = async |spec: &ServiceSpec| {
        let parts = vec![head(false), Part::Service(spec.clone())];
        deploy(&fixture, parts).await.unwrap().steps.remove(0)
    };
    fn container(spec: &mut ServiceSpec) -> &mut swarm_proto::v1::ContainerSpec {
        spec.task.as_mut().unwrap().container.as_mut().unwrap()
    }
    let mut file = service_spec("shop_web");
    container(&mut file).env = vec!["B=2".to_owned(), "A=1".to_owned()];
    let mut imported = file.clone();
    container(&mut imported).env.reverse();
    imported.replicate(1, None);
    imported.endpoint.get_or_insert_default();
    imported
        .task
        .as_mut()
        .unwrap()
        .placement
        .get_or_insert_default();
    imported.docker_extra = r#"{"TaskTemplate":{"Runtime":"container"}}"#.to_owned();
    step(&imported).await;
    assert_eq!(step(&file).await.action(), StackAction::Keep);

    file.replicate(2, None);
    let scaled = step(&file).await;
    assert_eq!(
        (&*scaled.detail, scaled.replaces_tasks),
        ("replicas", false)
    );

    container(&mut file).env.push("PASSWORD=hunter2".to_owned());
    container(&mut file).user = "root".to_owned();
    let changed = step(&file).await;
    assert_eq!(
        (&*changed.detail, changed.replaces_tasks),
        ("env, user", true)
    );
    assert_eq!(changed.changes, ["env PASSWORD added", "user none → root"]);
}

#[tokio::test]
async fn an_invalid_template_is_refused_unless_it_is_already_stored() {
    use swarm_proto::v1::{LogDriver, RollbackServiceRequest, TaskSpec, UpdateServiceRequest};
    const BAD: &str = "{{.Nmae}}";
    let faults: [fn(&mut TaskSpec); 3] = [
        |task| {
            task.log_driver = Some(LogDriver {
                name: "syslog".to_owned(),
                options: [("tag".to_owned(), BAD.to_owned())].into(),
            })
        },
        |task| task.container.as_mut().unwrap().hostname = BAD.to_owned(),
        |task| task.container.as_mut().unwrap().env = vec![format!("A={BAD}")],
    ];
    for fault in faults {
        let fixture = Fixture::new();
        let stored = || {
            let state = fixture.consensus.store().state();
            Arc::unwrap_or_clone(state.service_by_name("shop_web").unwrap().clone())
        };
        let update = |spec: &ServiceSpec| {
            fixture.control.update_service(UpdateServiceRequest {
                replace_route_options: true,
                service_id: stored().id,
                version: stored().version(),
                spec: Some(spec.clone()),
            })
        };
        let file = |spec: &ServiceSpec| vec![head(true), Part::Service(spec.clone())];
        deploy(&fixture, file(&service_spec("shop_web")))
            .await
            .unwrap();
        let good = stored().spec.unwrap();
        let mut bad = good.clone();
        fault(bad.task.as_mut().unwrap());
        for refused in [
            fixture.create_service(bad.clone()).await.unwrap_err(),
            update(&bad).await.unwrap_err(),
            deploy(&fixture, file(&bad)).await.unwrap_err(),
        ] {
            assert!(refused.message().contains(".Nmae"), "{refused}");
        }

        // An earlier release has stored it.
        let mut service = stored();
        service.spec = Some(bad.clone());
        fixture.write([swarm_store::testing::update(service)]);
        bad.replicate(3, None);
        update(&bad).await.unwrap();
        deploy(&fixture, file(&good)).await.unwrap();
        undo(&fixture).await.unwrap();
        for expected in [&good, &bad] {
            let request = RollbackServiceRequest {
                r#ref: stored().id,
                ..RollbackServiceRequest::default()
            };
            fixture.control.rollback_service(request).await.unwrap();
            assert_eq!(stored().spec.unwrap().task, expected.task);
        }
        deploy(&fixture, vec![head(true)]).await.unwrap();
    }
}

#[tokio::test]
async fn a_files_own_pull_policy_ends_the_fields_of_an_import() {
    let fixture = Fixture::new();
    let extra_after = async |spec: &ServiceSpec| {
        let parts = vec![head(false), Part::Service(spec.clone())];
        deploy(&fixture, parts).await.unwrap();
        let state = fixture.consensus.store().state();
        let stored = state.service_by_name("shop_web").unwrap();
        stored.spec.clone().unwrap().docker_extra
    };
    let mut file = service_spec("shop_web");
    let imported = ServiceSpec {
        docker_extra: r#"{"TaskTemplate":{"Runtime":"container"}}"#.to_owned(),
        ..file.clone()
    };
    extra_after(&imported).await;
    assert_eq!(extra_after(&file).await, imported.docker_extra);
    let container = file.task.as_mut().unwrap().container.as_mut().unwrap();
    container.set_pull_policy(swarm_proto::v1::PullPolicy::Never);
    assert_eq!(extra_after(&file).await, "");
}

#[tokio::test]
async fn an_authentication_service_may_follow_its_user_but_not_be_pruned() {
    use swarm_proto::v1::{ForwardAuth, Route};
    let fixture = Fixture::new();
    let routed = |name: &str, host: &str, forward_auth: Option<ForwardAuth>| {
        let route = Route {
            port: 80,
            forward_auth,
            ..Route::at(host)
        };
        Part::Service(ServiceSpec {
            routes: Some(vec![route].into()),
            ..service_spec(name)
        })
    };
    let auth = ForwardAuth {
        service: "shop_sso".to_owned(),
        port: 80,
        ..ForwardAuth::default()
    };
    let app = routed("shop_app", "a.example", Some(auth));
    let sso = routed("shop_sso", "login.example", None);
    let both = vec![head(true), app.clone(), sso];
    deploy(&fixture, both).await.unwrap();
    let refused = deploy(&fixture, vec![head(true), app]).await.unwrap_err();
    assert!(refused.message().contains("service shop_sso"), "{refused}");
    let gone = deploy(&fixture, vec![head(true)]).await.unwrap();
    assert!(gone.warnings.is_empty(), "{:?}", gone.warnings);
}

#[tokio::test]
async fn a_protected_path_may_move_but_its_pruning_gives_a_warning() {
    let fixture = Fixture::new();
    let routed = |name: &str, address: &str| {
        let mut route = swarm_proto::v1::Route::at(address);
        route.port = 80;
        route
            .allow
            .extend(address.contains('/').then(|| "::1".to_owned()));
        Part::Service(ServiceSpec {
            routes: Some(vec![route].into()),
            ..service_spec(name)
        })
    };
    let site = vec![head(true), routed("shop_web", "a.example")];
    for (first, second) in [
        ("a.example/admin", "b.example"),
        ("c.example", "a.example/admin"),
    ] {
        let others = vec![routed("shop_first", first), routed("shop_second", second)];
        let plan = deploy(&fixture, [site.clone(), others].concat())
            .await
            .unwrap();
        assert!(!plan.warnings.concat().contains("protected"));
    }
    let warnings = deploy(&fixture, site).await.unwrap().warnings.concat();
    assert!(
        warnings.contains("a.example/admin is no longer protected"),
        "{warnings}"
    );
}
