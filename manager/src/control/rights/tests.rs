//! Deployers' writes, through the Control API.

use swarm_proto::v1::{
    ContainerSpec, CreateFileRequest, CreateServiceRequest, FailureAction, FileReference, FileSpec,
    LogDriver, Mount, MountConsistency, MountType, NetworkAttachmentConfig, PersonRole,
    RemoveNetworkRequest, ReplicatedJob, RollbackServiceRequest, ServiceMode, UpdateConfig,
    UpdateFileRequest, UpdateServiceRequest, UsageReport, VolumeAccess, VolumeOwner,
    VolumeOwnership, service_mode,
};
use swarm_store::Consensus as _;
use swarm_store::testing::{create, network, node, remove};
use tonic::Code;

use super::super::Control;
use super::super::testing::{Fixture, service_spec};
use super::*;

fn of_stack(stack: &str) -> BTreeMap<String, String> {
    let label = (!stack.is_empty()).then(|| (STACK_LABEL.to_owned(), stack.to_owned()));
    label.into_iter().collect()
}

fn admin(fixture: &Fixture) -> Control {
    Control {
        principal: Some(Arc::new(Principal::admin("root"))),
        ..fixture.control.clone()
    }
}

/// Returns the API as a deployer limited to `stack`, or without limits if `stack` is empty.
fn deployer(fixture: &Fixture, stack: &str) -> Control {
    let mut principal = Principal::admin("dan");
    principal.rights.set_role(PersonRole::Deploy);
    principal.rights.labels = of_stack(stack);
    Control {
        principal: Some(Arc::new(principal)),
        ..fixture.control.clone()
    }
}

fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    spec.task.as_mut().unwrap().container.as_mut().unwrap()
}

/// Sources that begin with a slash are bind mounts.
fn spec(stack: &str, name: &str, sources: &[&str]) -> ServiceSpec {
    let mut spec = service_spec(name);
    spec.annotations.as_mut().unwrap().labels = of_stack(stack);
    let mounts = sources.iter().enumerate().map(|(at, source)| Mount {
        r#type: if source.starts_with('/') {
            MountType::Bind.into()
        } else {
            MountType::Volume.into()
        },
        source: (*source).to_owned(),
        target: format!("/m{at}"),
        ..Mount::default()
    });
    container(&mut spec).mounts = mounts.collect();
    spec
}

async fn make(user: &Control, spec: ServiceSpec) -> Result<Service, Status> {
    let request = CreateServiceRequest { spec: Some(spec) };
    Ok(user.create_service(request).await?.service.unwrap())
}

fn stored(user: &Control, name: &str) -> Arc<Service> {
    let state = user.consensus.store().state();
    state.service_by_name(name).unwrap().clone()
}

async fn change(
    user: &Control,
    name: &str,
    edit: impl FnOnce(&mut ServiceSpec),
) -> Result<Service, Status> {
    let old = stored(user, name);
    let mut spec = old.spec.clone().unwrap();
    edit(&mut spec);
    let request = UpdateServiceRequest {
        replace_route_options: true,
        service_id: old.id.clone(),
        version: old.version(),
        spec: Some(spec),
    };
    Ok(user.update_service(request).await?.into_inner())
}

fn new_image(spec: &mut ServiceSpec) {
    container(spec).image.push('x');
}

async fn roll_back(user: &Control, name: &str) -> Result<Service, Status> {
    let request = RollbackServiceRequest {
        r#ref: name.to_owned(),
        ..RollbackServiceRequest::default()
    };
    Ok(user.rollback_service(request).await?.into_inner())
}

fn program(data: &'static str) -> Option<FileSpec> {
    Some(FileSpec {
        annotations: Some(Annotations {
            name: "program".to_owned(),
            ..Annotations::default()
        }),
        data: data.into(),
        ..FileSpec::default()
    })
}

async fn create_program(user: &Control) {
    let spec = program("true");
    user.create_config(CreateFileRequest { spec })
        .await
        .unwrap();
}

fn use_program(spec: &mut ServiceSpec) {
    container(spec).configs = vec![FileReference {
        name: "program".to_owned(),
        ..FileReference::default()
    }];
}

async fn update_program(user: &Control) -> Result<(), Status> {
    let request = UpdateFileRequest {
        r#ref: "program".to_owned(),
        spec: program("exit 1"),
        ..UpdateFileRequest::default()
    };
    user.update_config(request).await.map(drop)
}

/// Returns the source of each grant and whether it is inherited.
fn grants(user: &Control, name: &str) -> Vec<(String, bool)> {
    let grants = stored(user, name).task_grants().into_iter();
    grants
        .map(|grant| (grant.source, grant.inherited))
        .collect()
}

#[track_caller]
fn denied<T: std::fmt::Debug>(result: Result<T, Status>, why: &str) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains(why), "{status}");
}

#[tokio::test]
async fn a_label_is_suggested_only_for_what_the_user_writes() {
    let fixture = Fixture::new();
    let (root, dan) = (admin(&fixture), deployer(&fixture, "shop"));
    let hint = format!("your role: add the label {STACK_LABEL}=shop;");
    denied(make(&dan, spec("", "web", &[])).await, &hint);
    let other = make(&root, spec("blog", "blog_web", &[])).await.unwrap();
    let (state, principal) = (
        dan.consensus.store().state(),
        dan.principal.clone().unwrap(),
    );
    let removal = [remove(ObjectKind::Service, &other.id)];
    denied(check(&state, &principal, &removal), "labels of your role;");
}

#[tokio::test]
async fn a_macvlan_network_cannot_be_used_or_removed() {
    let fixture = Fixture::new();
    let (root, dan) = (admin(&fixture), deployer(&fixture, ""));
    let mut lan = network("n1", "lan", "192.0.2.0/24");
    lan.spec.as_mut().unwrap().driver = "macvlan".to_owned();
    fixture.write([create(lan)]);
    let r#ref = "lan".to_owned();
    denied(
        dan.remove_network(RemoveNetworkRequest { r#ref }).await,
        "macvlan",
    );
    let mut web = spec("", "web", &[]);
    web.task.as_mut().unwrap().networks = vec![NetworkAttachmentConfig {
        target: "lan".to_owned(),
        ..NetworkAttachmentConfig::default()
    }];
    denied(make(&dan, web.clone()).await, "macvlan");
    make(&root, web).await.unwrap();
    denied(change(&dan, "web", new_image).await, "macvlan");
    change(&dan, "web", |spec| spec.replicate(3, None))
        .await
        .unwrap();
    let detach = |spec: &mut ServiceSpec| spec.task.as_mut().unwrap().networks.clear();
    change(&root, "web", detach).await.unwrap();
    denied(roll_back(&dan, "web").await, "macvlan");
}

#[tokio::test]
async fn a_log_address_comes_from_an_admin_and_may_stay() {
    let fixture = Fixture::new();
    let (root, dan) = (admin(&fixture), deployer(&fixture, ""));
    let log = |name: &str, options: &[(&str, &str)]| {
        let options = options.iter();
        let driver = LogDriver {
            name: name.to_owned(),
            options: options
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect(),
        };
        move |spec: &mut ServiceSpec| spec.task.as_mut().unwrap().log_driver = Some(driver)
    };
    let remote = [("syslog-address", "tcp://logs.example")];
    make(&dan, spec("", "web", &[])).await.unwrap();
    change(&dan, "web", log("syslog", &[])).await.unwrap();
    denied(
        change(&dan, "web", log("syslog", &remote)).await,
        "log driver",
    );
    change(&root, "web", log("syslog", &remote)).await.unwrap();
    change(&dan, "web", new_image).await.unwrap();
    denied(change(&dan, "web", log("otlp", &[])).await, "log driver");
}

#[tokio::test]
async fn a_file_cannot_trigger_the_rollback_to_a_privileged_version() {
    let fixture = Fixture::new();
    let (root, dan) = (admin(&fixture), deployer(&fixture, ""));
    create_program(&root).await;
    let mut web = spec("", "web", &["/etc"]);
    web.update = Some(UpdateConfig {
        failure_action: FailureAction::Rollback.into(),
        ..UpdateConfig::default()
    });
    make(&root, web).await.unwrap();
    let tame = |spec: &mut ServiceSpec| {
        container(spec).mounts.clear();
        use_program(spec);
    };
    change(&root, "web", tame).await.unwrap();
    denied(update_program(&dan).await, "a rollback would restore");
    // After one more version, a rollback restores nothing privileged.
    change(&dan, "web", new_image).await.unwrap();
    update_program(&dan).await.unwrap();
}

#[tokio::test]
async fn restricted_volumes_are_refused_however_they_are_spelt() {
    let fixture = Fixture::new();
    let (root, dan, shop) = (
        admin(&fixture),
        deployer(&fixture, ""),
        deployer(&fixture, "shop"),
    );
    fixture.write([create(node("n1", "192.0.2.1"))]);
    let ownership = |access: VolumeAccess| VolumeOwnership {
        access: access.into(),
        owners: vec![VolumeOwner {
            service_id: String::new(),
            labels: of_stack("shop"),
        }],
    };
    let report = UsageReport {
        node_id: "n1".to_owned(),
        restricted_volumes: BTreeMap::from([
            ("host12".to_owned(), ownership(VolumeAccess::Admins)),
            ("nfs".to_owned(), ownership(VolumeAccess::Assigned)),
        ]),
        ..UsageReport::default()
    };
    fixture.control.store_usage(report).await.unwrap();
    for source in [
        "host12",
        "{{\"host\"}}12",
        "{{.Service.Name}}{{.Task.Slot}}",
    ] {
        denied(
            make(&dan, spec("", "host", &[source])).await,
            "reserved for admins",
        );
    }
    make(&shop, spec("shop", "web", &["nfs"])).await.unwrap();
    let blog = deployer(&fixture, "blog");
    denied(
        make(&blog, spec("blog", "x", &["nfs"])).await,
        "another owner",
    );
    make(&root, spec("", "agent", &["/etc", "state{{.Task.Slot}}"]))
        .await
        .unwrap();
    denied(
        make(&dan, spec("", "x", &["state1"])).await,
        "privileged service",
    );
}

#[tokio::test]
async fn a_grant_outlives_an_admins_restart_and_rollback() {
    let fixture = Fixture::new();
    let (root, shop) = (admin(&fixture), deployer(&fixture, "shop"));
    make(&shop, spec("shop", "web", &["shop_data"]))
        .await
        .unwrap();
    let granted = [("shop_data".to_owned(), false)];
    change(&root, "web", new_image).await.unwrap();
    change(&shop, "web", new_image).await.unwrap();
    assert_eq!(grants(&root, "web"), granted);
    change(&root, "web", |spec| container(spec).mounts.clear())
        .await
        .unwrap();
    assert_eq!(grants(&root, "web"), []);
    roll_back(&root, "web").await.unwrap();
    assert_eq!(grants(&root, "web"), granted);
    // An admin who adds the mount grants it.
    change(&root, "web", |spec| container(spec).mounts.clear())
        .await
        .unwrap();
    change(&root, "web", |own| {
        *own = spec("shop", "web", &["shop_data"])
    })
    .await
    .unwrap();
    assert_eq!(grants(&root, "web"), []);
}

#[tokio::test]
async fn a_team_keeps_the_volumes_that_its_services_had() {
    let fixture = Fixture::new();
    let (root, shop) = (admin(&fixture), deployer(&fixture, "shop"));
    // Without grants, as before feature level 8.
    let mut db = spec("shop", "db", &["pgdata"]);
    container(&mut db).mounts[0].set_consistency(MountConsistency::Overlap);
    make(&root, db).await.unwrap();
    change(&shop, "db", |spec| spec.replicate(2, None))
        .await
        .unwrap();
    assert_eq!(grants(&root, "db"), []);
    let inherited = [("pgdata".to_owned(), true)];
    change(&shop, "db", new_image).await.unwrap();
    assert_eq!(grants(&root, "db"), inherited);
    change(&shop, "db", |spec| container(spec).mounts.clear())
        .await
        .unwrap();
    roll_back(&shop, "db").await.unwrap();
    assert_eq!(grants(&root, "db"), inherited);
    make(&shop, spec("shop", "dump", &["pgdata"]))
        .await
        .unwrap();
    assert_eq!(grants(&root, "dump"), inherited);
    // The team loses the volume once an admin has removed its mounts.
    for name in ["db", "dump"] {
        change(&root, name, |spec| container(spec).mounts.clear())
            .await
            .unwrap();
    }
    denied(roll_back(&shop, "db").await, "must begin with shop_");
}

#[tokio::test]
async fn a_new_file_grants_the_volumes_of_a_job() {
    let fixture = Fixture::new();
    let (root, dan) = (admin(&fixture), deployer(&fixture, ""));
    create_program(&root).await;
    let mut job = spec("", "job", &["data"]);
    use_program(&mut job);
    job.mode = Some(ServiceMode {
        mode: Some(service_mode::Mode::ReplicatedJob(ReplicatedJob::default())),
    });
    make(&root, job).await.unwrap();
    update_program(&dan).await.unwrap();
    assert_eq!(grants(&root, "job"), [("data".to_owned(), true)]);
    assert_eq!(stored(&root, "job").runs.len(), 1);
}

#[tokio::test]
async fn a_team_cannot_take_the_names_of_another_stack() {
    let fixture = Fixture::new();
    let (shop, eu) = (deployer(&fixture, "shop"), deployer(&fixture, "shop_eu"));
    denied(
        make(&shop, spec("shop", "blog_web", &[])).await,
        "must begin with shop_",
    );
    make(&eu, spec("shop_eu", "shop_eu_db", &["{{.Service.Name}}"]))
        .await
        .unwrap();
    denied(
        make(&shop, spec("shop", "shop_eu_web", &[])).await,
        "another team",
    );
    denied(
        make(&shop, spec("shop", "web", &["shop_eu_db"])).await,
        "another team",
    );
    for name in ["web", "shop_my_web", ""] {
        make(&shop, spec("shop", name, &["shop_my_data"]))
            .await
            .unwrap();
    }
    // A label that a template reads is part of the name.
    let mut labelled = spec("shop", "api", &["shop_{{.Service.Labels.v}}db"]);
    make(&shop, labelled.clone()).await.unwrap();
    let labels = &mut labelled.annotations.as_mut().unwrap().labels;
    labels.insert("v".to_owned(), "eu_".to_owned());
    denied(
        change(&shop, "api", |spec| *spec = labelled).await,
        "another team",
    );
}

#[tokio::test]
async fn an_image_is_restricted_if_a_user_with_limits_chose_it() {
    let fixture = Fixture::new();
    let (root, dan) = (admin(&fixture), deployer(&fixture, "shop"));
    let is_restricted = |service: Result<Service, Status>| {
        container(service.unwrap().spec.as_mut().unwrap()).image_restricted
    };
    let restrict = |value| move |spec: &mut ServiceSpec| container(spec).image_restricted = value;
    assert!(is_restricted(
        make(&dan, spec("shop", "shop_web", &[])).await
    ));
    assert!(is_restricted(
        change(&dan, "shop_web", restrict(false)).await
    ));
    assert!(is_restricted(
        change(&root, "shop_web", restrict(false)).await
    ));
    assert!(!is_restricted(change(&root, "shop_web", new_image).await));
    assert!(!is_restricted(
        change(&dan, "shop_web", restrict(true)).await
    ));
    assert!(is_restricted(change(&dan, "shop_web", new_image).await));
    assert!(!is_restricted(roll_back(&dan, "shop_web").await));
    assert!(is_restricted(roll_back(&root, "shop_web").await));
}

#[tokio::test]
async fn a_denial_names_its_field() {
    use swarm_proto::metadata::{FIELD, values};
    let fixture = Fixture::new();
    create_program(&admin(&fixture)).await;
    let edited = |edit: fn(&mut ServiceSpec)| {
        let mut spec = spec("shop", "shop_web", &[]);
        edit(&mut spec);
        spec
    };
    let capable = edited(|spec| container(spec).capability_add = vec!["CAP_NET_ADMIN".to_owned()]);
    let on_host = edited(|spec| {
        let host = spec.task.as_mut().unwrap().host.get_or_insert_default();
        host.network_mode = "host".to_owned();
    });
    for (spec, field) in [
        (spec("shop", "shop_web", &["/etc"]), "task.container.mounts"),
        (
            spec("shop", "shop_web", &["blog_data"]),
            "task.container.mounts",
        ),
        (spec("shop", "blog_web", &[]), "annotations.name"),
        (capable, "task.container.capability_add"),
        (on_host, "task.host.network_mode"),
        (edited(use_program), "task.container.configs"),
    ] {
        let denied = make(&deployer(&fixture, "shop"), spec).await.unwrap_err();
        assert_eq!(denied.code(), Code::PermissionDenied, "{denied}");
        assert_eq!(values(denied.metadata(), FIELD), [field], "{denied}");
    }
}

#[tokio::test]
async fn a_team_cannot_add_a_route_to_the_host_name_of_another() {
    let fixture = Fixture::new();
    let create = async |stack: &str, name: &str, address: &str| {
        let mut spec = service_spec(&format!("{stack}_{name}"));
        spec.annotations.as_mut().unwrap().labels = of_stack(stack);
        let route = swarm_proto::v1::Route {
            port: 80,
            ..swarm_proto::v1::Route::at(address)
        };
        spec.routes = Some(vec![route].into());
        let request = CreateServiceRequest { spec: Some(spec) };
        let created = deployer(&fixture, stack).create_service(request).await;
        created.map(drop).map_err(|status| status.code())
    };
    assert_eq!(create("shop", "web", "shop.example").await, Ok(()));
    assert_eq!(create("shop", "api", "shop.example/api").await, Ok(()));
    for address in ["shop.example", "shop.example/login"] {
        assert_eq!(
            create("blog", "web", address).await,
            Err(Code::PermissionDenied)
        );
    }
    assert_eq!(create("blog", "web", "blog.example").await, Ok(()));

    let mut spec = spec("blog", "blog_proxy", &[]);
    spec.endpoint
        .get_or_insert_default()
        .ports
        .push(PortConfig {
            published_port: 443,
            target_port: 443,
            address: "192.0.2.1".to_owned(),
            ..PortConfig::default()
        });
    let request = CreateServiceRequest { spec: Some(spec) };
    let refused = deployer(&fixture, "blog").create_service(request).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_team_cannot_use_or_replace_what_protects_the_routes_of_others() {
    use swarm_proto::v1::{ForwardAuth, Route};
    let fixture = Fixture::new();
    let routed = |stack: &str, name: &str, host: &str, auth: &str| {
        let route = Route {
            port: 80,
            forward_auth: (!auth.is_empty()).then(|| ForwardAuth {
                service: auth.to_owned(),
                port: 80,
                ..ForwardAuth::default()
            }),
            ..Route::at(host)
        };
        ServiceSpec {
            routes: Some(vec![route].into()),
            ..spec(stack, name, &[])
        }
    };
    let mut cluster = fixture
        .consensus
        .store()
        .state()
        .cluster()
        .unwrap()
        .as_ref()
        .clone();
    let setting = &mut cluster.spec.get_or_insert_default().trusted_proxies;
    setting.get_or_insert_default().terminate_tls = true;
    fixture.write([swarm_proto::actions::update(cluster)]);
    let (root, shop) = (admin(&fixture), deployer(&fixture, "shop"));
    let denial = async |spec: ServiceSpec| {
        let denied = make(&shop, spec).await.unwrap_err();
        assert_eq!(denied.code(), Code::PermissionDenied, "{denied}");
        denied.message().to_owned()
    };
    let sso = make(&root, routed("", "sso", "login.example", "")).await;
    let site = make(&root, routed("", "site", "*.a.example", "sso")).await;
    site.unwrap();
    for (host, auth, cause) in [
        ("*.shop.example", "", "wildcard"),
        ("shop.a.example", "", "*.a.example belongs"),
        ("shop.example", "sso", "service sso does not have"),
    ] {
        let why = denial(routed("shop", "shop_web", host, auth)).await;
        assert!(why.contains(cause), "{why}");
    }
    fixture.write([remove(ObjectKind::Service, &sso.unwrap().id)]);
    let why = denial(spec("shop", "sso", &[])).await;
    assert!(why.contains("protects a route"), "{why}");
    let own = routed("shop", "shop_web", "shop.example", "shop_web");
    make(&shop, own).await.unwrap();
}
