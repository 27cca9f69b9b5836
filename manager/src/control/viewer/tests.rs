use std::collections::BTreeMap;

use futures::StreamExt as _;
use swarm_identity::Principal;
use swarm_proto::v1::{
    GetServiceRequest, GetTaskRequest, ListServicesRequest, ListTasksRequest, LogDriver, Mount,
    MountConsistency, MountType, OneOffSpec, UpdateServiceRequest, WatchRequest,
};
use swarm_store::Consensus as _;
use swarm_store::testing::{create, task};
use tonic::Code;

use super::*;
use crate::control::Control;
use crate::control::testing::{Fixture, service_spec};

fn control(fixture: &Fixture, role: PersonRole, team: Option<&str>) -> Control {
    let mut principal = Principal::admin("ann");
    principal.rights.set_role(role);
    let limit = team.map(|team| ("team".to_owned(), team.to_owned()));
    principal.rights.labels.extend(limit);
    Control {
        principal: Some(Arc::new(principal)),
        ..fixture.control.clone()
    }
}

fn spec(value: &str, edit: fn(&mut TaskSpec)) -> ServiceSpec {
    let mut spec = service_spec("web");
    let labels = &mut spec.annotations.as_mut().unwrap().labels;
    labels.insert("team".to_owned(), "shop".to_owned());
    let task = spec.task.as_mut().unwrap();
    task.container.as_mut().unwrap().env = vec![format!("PIN=env-{value}")];
    edit(task);
    spec
}

fn with_volume_options(task: &mut TaskSpec) {
    task.container.as_mut().unwrap().mounts = vec![Mount {
        r#type: MountType::Volume.into(),
        source: "data".to_owned(),
        target: "/data".to_owned(),
        consistency: MountConsistency::Overlap.into(),
        volume_options: BTreeMap::from([("o".to_owned(), "pin=option-1".to_owned())]),
        ..Mount::default()
    }];
}

fn with_remote_log(task: &mut TaskSpec) {
    let address = (
        "syslog-address".to_owned(),
        "udp://collector-1:514".to_owned(),
    );
    task.log_driver = Some(LogDriver {
        name: "syslog".to_owned(),
        options: BTreeMap::from([address]),
    });
}

async fn update(
    control: &Control,
    service: &Service,
    spec: ServiceSpec,
) -> Result<Service, Status> {
    let request = UpdateServiceRequest {
        service_id: service.id.clone(),
        version: service.version(),
        spec: Some(spec),
        ..UpdateServiceRequest::default()
    };
    Ok(control.update_service(request).await?.into_inner())
}

/// Creates a service with two versions and a task.
async fn deployed(edit: fn(&mut TaskSpec)) -> Fixture {
    let fixture = Fixture::new();
    let first = fixture.create_service(spec("1", edit)).await.unwrap();
    let second = update(&fixture.control, &first, spec("2", edit));
    let mut running = task("t1", &second.await.unwrap().id, &[]);
    let old = first.spec.unwrap();
    running.service_annotations = old.annotations.map(Into::into);
    running.spec = old.task;
    fixture.write([create(running)]);
    fixture
}

fn web() -> GetServiceRequest {
    GetServiceRequest {
        r#ref: "web".to_owned(),
    }
}

/// Returns the response of each method that has specs.
async fn responses(control: &Control) -> [String; 6] {
    let services = control.list_services(ListServicesRequest::default());
    let tasks = control.list_tasks(ListTasksRequest::default());
    let r#ref = "t1".to_owned();
    let mut watch = control.watch(WatchRequest::default()).await.unwrap();
    [
        format!("{:?}", control.get_service(web()).await.unwrap()),
        format!("{:?}", control.get_service_history(web()).await.unwrap()),
        format!("{:?}", services.await.unwrap()),
        format!("{:?}", tasks.await.unwrap()),
        format!("{:?}", control.get_task(GetTaskRequest { r#ref }).await),
        format!("{:?}", watch.next().await.unwrap().unwrap()),
    ]
}

#[tokio::test]
async fn a_value_goes_only_to_those_who_may_change_it() {
    use PersonRole::{Admin, Deploy, Read};
    let plain: fn(&mut TaskSpec) = |_| {};
    for (edit, role, team, expected) in [
        (plain, Read, None, ""),
        (plain, Read, Some("shop"), ""),
        (plain, Deploy, Some("other"), ""),
        (plain, Deploy, Some("shop"), "env-"),
        (with_remote_log, Deploy, None, "env-"),
        (with_remote_log, Admin, None, "env- collector-"),
        (with_volume_options, Deploy, None, ""),
        (with_volume_options, Admin, None, "env- option-"),
    ] {
        let fixture = deployed(edit).await;
        for response in responses(&control(&fixture, role, team)).await {
            let values = ["env-", "option-", "collector-"].into_iter();
            let seen = Vec::from_iter(values.filter(|value| response.contains(value)));
            assert_eq!(seen.join(" "), expected, "{role:?} {team:?}: {response}");
            assert!(response.contains("PIN="), "{response}");
        }
    }
}

#[tokio::test]
async fn a_deployer_who_returns_hidden_values_changes_none() {
    for edit in [with_volume_options, with_remote_log] {
        let fixture = deployed(edit).await;
        let deployer = control(&fixture, PersonRole::Deploy, None);
        let read = deployer.get_service(web()).await.unwrap();
        let mut scaled = read.spec.clone().unwrap();
        scaled.replicate(3, None);
        let written = update(&deployer, &read, scaled).await.unwrap();
        assert_eq!(written.spec.unwrap().task, read.spec.unwrap().task);
        let state = fixture.consensus.store().state();
        let stored = state.service(&read.id).unwrap().spec.clone().unwrap();
        assert_eq!(stored.task, spec("2", edit).task);
    }
}

#[tokio::test]
async fn a_placeholder_that_stands_for_nothing_is_refused() {
    let fixture = deployed(|_| {}).await;
    let reader = control(&fixture, PersonRole::Read, None);
    let read = reader.get_service(web()).await.unwrap();
    let mut copy = read.spec.clone().unwrap();
    copy.annotations.as_mut().unwrap().name = "copy".to_owned();
    let mut with_hook = read.spec.clone().unwrap();
    with_hook.task.as_mut().unwrap().pre_start = vec![OneOffSpec {
        env: vec![hidden::variable("PIN=1")],
        ..OneOffSpec::default()
    }];
    let before = fixture.objects();
    for refused in [
        fixture.create_service(copy).await,
        update(&fixture.control, &read, with_hook).await,
        update(&fixture.control, &read, read.previous_spec.clone().unwrap()).await,
    ] {
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains("variable PIN is"), "{refused}");
    }
    assert_eq!(fixture.objects(), before);
}
