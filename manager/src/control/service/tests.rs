//! Tests of `service.rs`.

use swarm_proto::v1::{
    ContainerSpec, EndpointSpec, GlobalMode, NetworkAttachmentConfig, Placement, PortConfig,
    PublishMode, RegistryAuth, ReplicatedMode, ServiceMode, UpdateStatus,
};
use swarm_store::Consensus as _;
use swarm_store::testing::{create, network, report, task};
use tonic::Code;

use super::super::testing::{Fixture, service_spec};
use super::*;

fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    spec.task.as_mut().unwrap().container.as_mut().unwrap()
}

fn on(spec: &mut ServiceSpec, networks: &[&str]) {
    spec.task.as_mut().unwrap().networks = networks
        .iter()
        .map(|target| NetworkAttachmentConfig {
            target: (*target).to_owned(),
            ..Default::default()
        })
        .collect();
}

fn global(spec: &mut ServiceSpec) {
    spec.mode = Some(ServiceMode {
        mode: Some(service_mode::Mode::Global(GlobalMode {})),
    });
}

#[tokio::test]
async fn a_service_without_a_name_is_given_one() {
    let fixture = Fixture::new();
    let mut names = HashSet::new();
    for _ in 0..20 {
        let service = fixture.create_service(service_spec("")).await.unwrap();
        let name = service.spec.unwrap().annotations.unwrap().name;
        assert!(name.contains('_'), "{name}");
        assert!(names.insert(name));
    }
}

fn publish(spec: &mut ServiceSpec, ports: &[u32]) {
    spec.endpoint = Some(EndpointSpec {
        ports: ports
            .iter()
            .map(|port| PortConfig {
                target_port: 80,
                published_port: *port,
                publish_mode: PublishMode::Host.into(),
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    });
}

async fn refused(fixture: &Fixture, spec: ServiceSpec, code: Code, message: &str) {
    let before = fixture.objects();
    let status = fixture.create_service(spec).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (code, message));
    assert_eq!(
        fixture.objects(),
        before,
        "a rejected request changed the state"
    );
}

#[tokio::test]
async fn a_service_is_created_with_the_ids_of_its_networks() {
    let fixture = Fixture::new();
    fixture.write([create(network("n1", "my-net", "10.0.1.0/24"))]);
    let mut spec = service_spec("web");
    on(&mut spec, &["my-net"]);
    let service = fixture.create_service(spec).await.unwrap();
    assert_eq!(service.spec.unwrap().task.unwrap().networks[0].target, "n1");
    let again = GetServiceRequest {
        r#ref: "web".to_owned(),
    };
    assert_eq!(
        fixture.control.get_service(again).await.unwrap().id,
        service.id
    );
}

#[tokio::test]
async fn an_invalid_service_is_rejected_with_the_reason_and_not_created() {
    use Code::{AlreadyExists, InvalidArgument, NotFound};
    let fixture = Fixture::new();
    fixture.write([create(network("n1", "my-net", "10.0.1.0/24"))]);
    fixture.create_service(service_spec("web")).await.unwrap();

    let mut spec = service_spec("api");
    on(&mut spec, &["missing"]);
    refused(&fixture, spec, NotFound, "network missing not found").await;

    let mut spec = service_spec("api");
    on(&mut spec, &["n1", "my-net"]);
    let twice = "network my-net is given more than once";
    refused(&fixture, spec, InvalidArgument, twice).await;

    let mut spec = service_spec("api");
    container(&mut spec).image = "UPPER/case image".to_owned();
    let image = "ContainerSpec: \"UPPER/case image\" is not a valid repository/tag";
    refused(&fixture, spec, InvalidArgument, image).await;

    let mut spec = service_spec("api");
    spec.task.as_mut().unwrap().placement = Some(Placement {
        constraints: vec!["nonsense".to_owned()],
        ..Default::default()
    });
    let before = fixture.objects();
    let status = fixture.create_service(spec).await.unwrap_err();
    assert_eq!(status.code(), InvalidArgument);
    assert!(status.message().contains("nonsense"));
    assert_eq!(fixture.objects(), before);

    let mut spec = service_spec("api");
    publish(&mut spec, &[8080, 8080]);
    let duplicate = "EndpointSpec: duplicate published ports provided: 8080/tcp";
    refused(&fixture, spec, InvalidArgument, duplicate).await;

    let taken = "name conflicts with an existing object: service web already exists";
    refused(&fixture, service_spec("web"), AlreadyExists, taken).await;

    let dns = "name must be valid as a DNS name component";
    refused(&fixture, service_spec("not_dns!"), InvalidArgument, dns).await;
}

#[tokio::test]
async fn a_host_port_that_is_held_on_every_node_is_taken() {
    let fixture = Fixture::new();
    let mut spec = service_spec("web");
    publish(&mut spec, &[8080]);
    fixture.create_service(spec.clone()).await.unwrap();
    // Another replicated service can be placed on a different node.
    spec.annotations.as_mut().unwrap().name = "api".to_owned();
    fixture.create_service(spec).await.unwrap();

    let mut everywhere = service_spec("agent");
    global(&mut everywhere);
    publish(&mut everywhere, &[9100]);
    let holder = fixture.create_service(everywhere).await.unwrap();
    let mut spec = service_spec("late");
    publish(&mut spec, &[9100]);
    let message = format!(
        "port '9100' is already in use by service 'agent' ({}) as a host-published port",
        holder.id
    );
    refused(&fixture, spec, Code::FailedPrecondition, &message).await;
}

#[tokio::test]
async fn an_update_needs_the_version_and_keeps_name_and_mode() {
    let fixture = Fixture::new();
    let service = fixture.create_service(service_spec("web")).await.unwrap();
    let version = service.version();
    let update = |version, spec| {
        fixture.control.update_service(UpdateServiceRequest {
            replace_route_options: true,
            service_id: service.id.clone(),
            version,
            spec: Some(spec),
        })
    };
    let before = fixture.objects();
    let stale = update(version - 1, service_spec("web")).await.unwrap_err();
    assert_eq!(
        (stale.code(), stale.message()),
        (Code::Aborted, "update out of sequence")
    );
    let renamed = update(version, service_spec("www")).await.unwrap_err();
    assert_eq!(
        (renamed.code(), renamed.message()),
        (Code::Unimplemented, "renaming services is not supported")
    );
    let mut other_mode = service_spec("web");
    global(&mut other_mode);
    let changed = update(version, other_mode).await.unwrap_err();
    assert_eq!(
        (changed.code(), changed.message()),
        (Code::Unimplemented, "service mode change is not allowed")
    );
    assert_eq!(fixture.objects(), before);
    let mut more = service_spec("web");
    more.mode = Some(ServiceMode {
        mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
            replicas: Some(3),
            autoscale: None,
        })),
    });
    let updated = update(version, more.clone()).await.unwrap().into_inner();
    assert_eq!(updated.spec, Some(more));
    assert_eq!(updated.previous_spec, Some(service_spec("web")));
}

#[tokio::test]
async fn a_new_update_clears_a_paused_one() {
    let fixture = Fixture::new();
    let mut service = fixture.create_service(service_spec("web")).await.unwrap();
    for (state, kept) in [(UpdateState::Paused, false), (UpdateState::Updating, true)] {
        service.update_status = Some(UpdateStatus {
            state: state.into(),
            ..UpdateStatus::default()
        });
        service.previous_spec = None;
        fixture.write([update(service.clone())]);
        let stored = fixture.consensus.store().state();
        let stored = stored.service(&service.id).unwrap();
        assert!(stored.update_status.is_some());
        let request = UpdateServiceRequest {
            replace_route_options: true,
            service_id: service.id.clone(),
            version: stored.version(),
            spec: stored.spec.clone(),
        };
        service = fixture
            .control
            .update_service(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(service.update_status.is_some(), kept, "{state:?}");
    }
}

#[tokio::test]
async fn credentials_are_kept_for_their_registry_and_never_shown() {
    let fixture = Fixture::new();
    let auth = RegistryAuth {
        username: "me".to_owned(),
        password: "hunter2".to_owned(),
        ..Default::default()
    };
    let mut spec = service_spec("web");
    container(&mut spec).image = "reg:5000/web:1".to_owned();
    container(&mut spec).pull_auth = Some(auth.clone());
    let mut shown = fixture.create_service(spec).await.unwrap();
    let stored = |id: &str| {
        let state = fixture.consensus.store().state();
        let service = state.service(id).unwrap().clone();
        let spec = service.spec.clone().unwrap();
        spec.task.unwrap().container.clone().unwrap().pull_auth
    };
    for (image, kept) in [
        ("reg:5000/web:2", Some(auth.clone())),
        ("other:5000/web", None),
    ] {
        assert!(!format!("{shown:?}").contains("hunter2"));
        let mut spec = shown.spec.clone().unwrap();
        container(&mut spec).image = image.to_owned();
        shown = fixture
            .control
            .update_service(UpdateServiceRequest {
                replace_route_options: true,
                service_id: shown.id.clone(),
                version: shown.version(),
                spec: Some(spec),
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(stored(&shown.id), kept);
    }
    let listed = fixture
        .control
        .list_services(ListServicesRequest::default())
        .await
        .unwrap();
    assert!(!format!("{listed:?}").contains("hunter2"));
    let state = fixture.consensus.store().state();
    assert!(format!("{:?}", state.service(&shown.id)).contains("hunter2"));
}

#[tokio::test]
async fn lists_are_sorted_filtered_and_count_tasks() {
    let fixture = Fixture::new();
    let web = fixture.create_service(service_spec("web")).await.unwrap();
    let mut agent = service_spec("agent");
    global(&mut agent);
    fixture.create_service(agent).await.unwrap();
    fixture.write([create(task("t1", &web.id, &[]))]);
    fixture.write([report("t1", TaskState::Running, 1)]);
    let list = |request| fixture.control.list_services(request);
    let all = list(ListServicesRequest {
        with_status: true,
        ..Default::default()
    })
    .await
    .unwrap()
    .services;
    let names: Vec<&str> = all.iter().map(|service| service.name()).collect();
    assert_eq!(names, ["agent", "web"]);
    let counts = all[1].status.unwrap();
    assert_eq!((counts.running_tasks, counts.desired_tasks), (1, 1));
    let globals = list(ListServicesRequest {
        modes: vec!["global".to_owned()],
        ..Default::default()
    })
    .await
    .unwrap();
    assert_eq!(globals.services.len(), 1);
    let unknown = list(ListServicesRequest {
        modes: vec!["cron".to_owned()],
        ..Default::default()
    })
    .await
    .unwrap_err();
    assert_eq!(unknown.message(), "invalid filter 'mode=cron'");
}

#[tokio::test]
async fn a_service_that_is_missing_is_named() {
    let fixture = Fixture::new();
    let missing = fixture
        .control
        .remove_service(RemoveServiceRequest {
            r#ref: "missing".to_owned(),
            version: 0,
        })
        .await
        .unwrap_err();
    assert_eq!(
        (missing.code(), missing.message()),
        (Code::NotFound, "service missing not found")
    );
    let web = fixture.create_service(service_spec("web")).await.unwrap();
    let removed = fixture
        .control
        .remove_service(RemoveServiceRequest {
            r#ref: "web".to_owned(),
            version: 0,
        })
        .await
        .unwrap();
    assert_eq!(removed.get_ref().id, web.id);
    assert!(fixture.consensus.store().state().service(&web.id).is_none());
}

#[test]
fn reordering_the_mounts_replaces_no_task() {
    let with = |targets: &[&str]| {
        let mut spec = service_spec("web");
        let mount = |target: &&str| swarm_proto::v1::Mount {
            target: (*target).to_owned(),
            ..Default::default()
        };
        container(&mut spec).mounts = targets.iter().map(mount).collect();
        spec
    };
    let old = with(&["/z", "/a"]);
    let updated = |mut new| {
        keep_client_defaults(&old, &mut new, &Vec::new());
        new
    };
    assert_eq!(updated(with(&["/a", "/z"])), old);
    assert_eq!(updated(with(&["/a"])), with(&["/a"]));
}
