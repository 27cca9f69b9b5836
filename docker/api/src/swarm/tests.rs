//! Round trips of service specs, and the exact JSON of a service.

use std::collections::BTreeMap;

use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;
use serde_json::{Value, json};
use swarm_proto::v1::{
    Annotations, ContainerSpec, EndpointSpec, FileReference, GlobalJob, GlobalMode, HealthConfig,
    HostOptions, LogDriver, Meta, Mount, NetworkAttachmentConfig, Placement, PlacementPreference,
    Platform, PortConfig, PortProtocol, ReplicatedJob, ReplicatedMode, ResourceRequirements,
    Resources, RestartPolicy, Service, ServiceMode, ServiceSpec, SpreadOver, TaskSpec, Ulimit,
    UpdateConfig, UpdateOrder, UpdateStatus, Version, placement_preference, service_mode,
};

use super::service_spec::{from_request, insert_defaults};
use crate::time::span;

fn service(service: &Service) -> Value {
    json!(super::service::Service::from(service))
}

fn service_spec(spec: &ServiceSpec) -> Value {
    json!(super::service_spec::ServiceSpec::from(spec))
}

fn text() -> impl Strategy<Value = String> {
    "[a-z]{1,5}"
}

fn texts() -> impl Strategy<Value = Vec<String>> {
    vec(text(), 0..3)
}

fn labels() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map("[A-Za-z.]{1,5}", "[a-z]{0,3}", 0..3)
}

fn time_span() -> impl Strategy<Value = prost_types::Duration> {
    (1..i64::from(u32::MAX)).prop_map(span)
}

prop_compose! {
    fn any_mount()(kind in 0..3, source in text(), size in 0..100_i64, read_only: bool,
        below in 0..4_usize) -> Mount {
        Mount {
            r#type: kind,
            source: source.clone(),
            target: "/at".to_owned(),
            read_only,
            bind_propagation: if kind == 0 { "rslave".to_owned() } else { String::new() },
            tmpfs_size_bytes: if kind == 2 { size } else { 0 },
            tmpfs_mode: if kind == 2 { 0o700 } else { 0 },
            create_source: kind == 0 && size > 50,
            sub_path: if kind == 1 { source.clone() } else { String::new() },
            bind_recursive: match kind {
                0 => ["", "disabled", "writable", "readonly"][below].to_owned(),
                _ => String::new(),
            },
            no_copy: false, volume_labels: BTreeMap::new(), volume_driver: String::new(), volume_options: BTreeMap::new(),
            tmpfs_options: Vec::new(), shared: true,
            consistency: swarm_proto::v1::MountConsistency::Overlap.into(),
        }
    }
}

prop_compose! {
    fn any_health()(test in texts(), interval in of(time_span()), timeout in of(time_span()), retries in 0..9_u32,
        start_period in of(time_span()), start_interval in of(time_span())) -> HealthConfig {
        HealthConfig { test, interval, timeout, retries, start_period, start_interval }
    }
}

prop_compose! {
    fn any_file()((id, name, target) in (text(), text(), text()), uid in 0..9_u32, gid in 0..9_u32, mode in 0..0o777_u32) -> FileReference {
        FileReference { id, name, target, uid, gid, mode: Some(mode) }
    }
}

prop_compose! {
    fn any_container()(
        (image, labels, command, args) in (text(), labels(), texts(), texts()),
        (hostname, env, dir, user, groups) in (text(), texts(), text(), text(), texts()),
        (tty, read_only, init) in (any::<bool>(), any::<bool>(), any::<bool>()),
        mounts in vec(any_mount(), 0..3),
        (stop_signal, stop_grace_period) in (text(), of(time_span())),
        healthcheck in of(any_health()),
        (capability_add, capability_drop) in (texts(), texts()),
        hosts in vec("[a-z]{1,3}:10\\.0\\.0\\.[1-9]", 0..3),
        (dns_nameservers, dns_search, dns_options) in (texts(), texts(), texts()),
        (secrets, configs) in (vec(any_file(), 0..3), vec(any_file(), 0..3)),
    ) -> ContainerSpec {
        ContainerSpec {
            image, labels, command, args, hostname, env, dir, user, groups, tty, read_only, init, mounts,
            stop_signal, stop_grace_period, healthcheck, capability_add, capability_drop, hosts,
            dns_nameservers, dns_search, dns_options, secrets, configs, pull_auth: None,
            image_restricted: false,
            image_in_cluster: false,
            pull_policy: 0,
        }
    }
}

prop_compose! {
    fn any_host()(sysctls in labels(), oom_score_adj in -9..9_i32, limits in vec(("[a-z]{1,3}", 0..9_i64), 0..3),
        no_new in any::<bool>()) -> HostOptions {
        HostOptions {
            sysctls,
            oom_score_adj,
            ulimits: limits.into_iter().map(|(name, soft)| Ulimit { name, soft, hard: soft + 1 }).collect(),
            security_options: if no_new { vec!["no-new-privileges".to_owned()] } else { Vec::new() },
            ..HostOptions::default()
        }
    }
}

fn any_resources() -> impl Strategy<Value = Resources> {
    (0..9_i64, 0..9_i64).prop_map(|(nano_cpus, memory_bytes)| Resources {
        nano_cpus,
        memory_bytes,
    })
}

prop_compose! {
    fn any_task()(
        container in any_container(),
        limits in of(any_resources()),
        reservations in of(any_resources()),
        pids in 0..3_i64,
        (condition, delay, max_attempts, window) in (0..3, of(time_span()), 0..9_u64, of(time_span())),
        (constraints, spread, max_replicas) in (texts(), texts(), 0..9_u64),
        networks in vec((text(), texts(), labels()), 0..3),
        force_update in 0..9_u64,
        (has_resources, has_restart, has_placement) in (any::<bool>(), any::<bool>(), any::<bool>()),
        (host, log, generic) in (any_host(), of((text(), labels())), btree_map("[a-z]{1,3}", 1..9_u64, 0..3)),
    ) -> TaskSpec {
        TaskSpec {
            host: (host != HostOptions::default()).then_some(host),
            log_driver: log.map(|(name, options)| LogDriver { name, options }),
            // Docker's JSON has these inside the reservations.
            generic_resources: if has_resources && reservations.is_some() { generic } else { BTreeMap::new() },
            container: Some(container),
            resources: has_resources.then_some(ResourceRequirements {
                limits,
                reservations,
                // Docker's JSON has this inside the limits.
                pids_limit: if limits.is_some() { pids } else { 0 },
            }),
            restart: has_restart.then_some(RestartPolicy { condition, delay, max_attempts, window }),
            placement: has_placement.then_some(Placement {
                constraints,
                preferences: spread.into_iter().map(|spread_descriptor| PlacementPreference {
                    preference: Some(placement_preference::Preference::Spread(SpreadOver { spread_descriptor })),
                }).collect(),
                max_replicas,
                platforms: vec![Platform { architecture: "amd64".to_owned(), os: "linux".to_owned() }],
            }),
            networks: networks.into_iter().map(|(target, aliases, driver_opts)| {
                NetworkAttachmentConfig { target, aliases, driver_opts, ..Default::default() }
            }).collect(),
            force_update, silence: None, pre_start: Vec::new(),}
    }
}

prop_compose! {
    fn any_update()(parallelism in 0..9_u64, delay in of(time_span()), failure_action in 0..3,
        monitor in of(time_span()), ratio in 0..10_u8, order in 0..2) -> UpdateConfig {
        UpdateConfig {
            parallelism, delay, failure_action, monitor, max_failure_ratio: f32::from(ratio) / 10.0, order,
            order_is_default: false,
        }
    }
}

prop_compose! {
    fn any_port()(name in "[a-z]{0,3}", protocol in 0..3, target_port in 1..9_u32, published_port in 0..9_u32,
        publish_mode in 0..2) -> PortConfig {
        PortConfig { name, protocol, target_port, published_port, publish_mode, ..PortConfig::default() }
    }
}

prop_compose! {
    fn any_spec()(
        (name, labels) in ("[a-z]{0,3}", labels()),
        task in any_task(),
        replicas in of(0..9_u64),
        is_job in any::<bool>(),
        update in of(any_update()),
        rollback in of(any_update()),
        endpoint in of((0..2, vec(any_port(), 0..3))),
    ) -> ServiceSpec {
        let mode = match replicas {
            Some(_) if is_job => service_mode::Mode::ReplicatedJob(ReplicatedJob {
                total_completions: replicas,
                max_concurrent: Some(2),
            }),
            None if is_job => service_mode::Mode::GlobalJob(GlobalJob {}),
            Some(_) => service_mode::Mode::Replicated(ReplicatedMode { replicas, autoscale: None,}),
            None => service_mode::Mode::Global(GlobalMode {}),
        };
        ServiceSpec {
            annotations: Some(Annotations { name, labels }),
            task: Some(task.into()),
            mode: Some(ServiceMode { mode: Some(mode) }),
            routes: None,
            update,
            rollback,
            endpoint: endpoint.map(|(mode, ports)| EndpointSpec { mode, ports }),
            docker_extra: String::new(),
            schedule: None,
            depends_on: Vec::new(),
 prefer_backends: 0,
        }
    }
}

/// Returns whether every field of `part` has the same value in `whole`.
fn contains(whole: &Value, part: &Value) -> bool {
    match part {
        Value::Object(fields) => {
            whole.is_object()
                && fields
                    .iter()
                    .all(|(key, value)| contains(&whole[key], value))
        }
        _ => whole == part,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn a_spec_round_trips_through_json(spec in any_spec()) {
        let written = service_spec(&spec);
        let read = from_request(written.clone()).map_err(|error| TestCaseError::fail(error.to_string()))?;
        prop_assert_eq!(&read, &spec, "{}", written);
    }

    #[test]
    fn extensions_change_no_field_of_docker(spec in any_spec()) {
        let extended = json!(super::service_spec::ServiceSpec::extended(&spec));
        prop_assert!(contains(&extended, &service_spec(&spec)), "{}", extended);
    }
}

/// As `docker service create --name web --replicas 2 -p 8080:80 --host h:1.2.3.4 nginx` sends it.
fn from_the_command_line() -> Value {
    json!({
        "Name": "web", "Labels": {},
        "TaskTemplate": {
            "ContainerSpec": {"Image": "nginx:alpine", "Init": false, "DNSConfig": {}, "Hosts": ["1.2.3.4 h"]},
            "Resources": {"Limits": {}, "Reservations": {}},
            "Placement": {"Platforms": [{"Architecture": "amd64", "OS": "linux"}]},
            "ForceUpdate": 0,
        },
        "Mode": {"Replicated": {"Replicas": 2}},
        "EndpointSpec": {"Mode": "vip", "Ports": [
            {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}]},
    })
}

fn shown(spec: ServiceSpec) -> Value {
    let object = Service {
        spec: Some(spec),
        ..Service::default()
    };
    service(&object)["Spec"].clone()
}

#[test]
fn inspect_returns_a_spec_as_it_was_sent() {
    let given = from_the_command_line();
    let spec = from_request(given.clone()).unwrap();
    let mut inspected = shown(spec.clone());
    let runtime = inspected["TaskTemplate"]
        .as_object_mut()
        .unwrap()
        .remove("Runtime");
    assert_eq!(runtime, Some(json!("container")));
    let container = inspected["TaskTemplate"]["ContainerSpec"].as_object_mut();
    let isolation = container.unwrap().remove("Isolation");
    assert_eq!(isolation, Some(json!("default")));
    assert_eq!(inspected, given);
    // An update without changes must produce the same spec.
    assert_eq!(from_request(shown(spec.clone())).unwrap(), spec);
}

#[test]
fn keys_of_other_clients_are_understood_and_unknown_ones_kept() {
    let mut given = from_the_command_line();
    given["Mode"] = json!({"replicated": {"Replicas": 3}});
    given["RollbackConfig"] = json!({"order": "start-first"});
    given["Labels"] = Value::Null;
    given["Networks"] = json!([{"Target": "my-net"}]);
    given["X-Ours"] = json!({"a": 1});
    let spec = from_request(given).unwrap();
    assert_eq!(spec.rollback.unwrap().order(), UpdateOrder::StartFirst);
    let inspected = shown(spec);
    assert_eq!(inspected["Mode"], json!({"Replicated": {"Replicas": 3}}));
    assert_eq!(inspected["X-Ours"], json!({"a": 1}));
    assert_eq!(inspected["TaskTemplate"]["Networks"][0]["Target"], "my-net");
    assert_eq!(inspected.get("Networks"), None);
}

#[test]
fn unsupported_features_are_rejected_by_name_unless_unset() {
    let with = |path: &str, value: Value| {
        let mut given = from_the_command_line();
        *given.pointer_mut("/TaskTemplate/ContainerSpec").unwrap() =
            json!({"Image": "a", path: value});
        from_request(given).map_err(|error| error.to_string())
    };
    let nothing = json!({"CredentialSpec": null, "SELinuxContext": null, "NoNewPrivileges": false});
    assert!(with("Privileges", nothing).is_ok());
    assert_eq!(
        with("Configs", json!([{"ConfigName": "s", "Runtime": {"A": 1}}])).unwrap_err(),
        "a runtime config is not supported by this engine"
    );
    assert_eq!(
        with("OpenStdin", json!(true)).unwrap_err(),
        "OpenStdin of a service is not supported by this engine"
    );
}

#[test]
fn defaults_are_shown_on_request() {
    let mut object = Service {
        spec: Some(from_request(from_the_command_line()).unwrap()),
        update_status: Some(UpdateStatus::default()),
        spec_version: Some(Version { index: 1 }),
        ..Service::default()
    };
    let plain = service(&object);
    assert_eq!(plain["Spec"].get("UpdateConfig"), None);
    assert_eq!(plain.get("UpdateStatus"), None);
    insert_defaults(object.spec.as_mut().unwrap());
    let inspected = service(&object);
    let task = &inspected["Spec"]["TaskTemplate"];
    assert_eq!(task["ContainerSpec"]["StopGracePeriod"], 10_000_000_000_i64);
    assert_eq!(task["RestartPolicy"]["Delay"], 5_000_000_000_i64);
    assert_eq!(
        inspected["Spec"]["UpdateConfig"]["Monitor"],
        5_000_000_000_i64
    );
    assert_eq!(
        inspected["Spec"]["EndpointSpec"]["Ports"][0]["Protocol"],
        PortProtocol::Tcp.word()
    );
}

#[test]
fn a_ratio_is_shown_as_it_was_given() {
    let config = UpdateConfig {
        max_failure_ratio: 0.1,
        ..UpdateConfig::default()
    };
    let shown = json!(super::service_spec::UpdateConfig::from(&config)).to_string();
    assert!(shown.contains(r#""MaxFailureRatio":0.1,"#), "{shown}");
}

#[test]
fn a_service_has_dockers_keys_in_dockers_order() {
    let object = Service {
        id: "s1".to_owned(),
        meta: Some(Meta {
            version: Some(Version { index: 7 }),
            created_at: Some(prost_types::Timestamp {
                seconds: 1_000_000_000,
                nanos: 500_000_000,
            }),
            updated_at: None,
        }),
        spec: Some(from_request(from_the_command_line()).unwrap()),
        ..Service::default()
    };
    let expected = concat!(
        r#"{"ID":"s1","Version":{"Index":7},"CreatedAt":"2001-09-09T01:46:40.5Z","#,
        r#""UpdatedAt":"0001-01-01T00:00:00Z","Spec":{"Name":"web","Labels":{},"TaskTemplate":{"#,
        r#""ContainerSpec":{"Image":"nginx:alpine","Hosts":["1.2.3.4 h"],"Isolation":"default","#,
        r#""DNSConfig":{},"Init":false},"Resources":{"Limits":{},"Reservations":{}},"#,
        r#""Placement":{"Platforms":[{"Architecture":"amd64","OS":"linux"}]},"ForceUpdate":0,"#,
        r#""Runtime":"container"},"Mode":{"Replicated":{"Replicas":2}},"EndpointSpec":{"#,
        r#""Mode":"vip","Ports":[{"Protocol":"tcp","TargetPort":80,"PublishedPort":8080,"#,
        r#""PublishMode":"ingress"}]}},"Endpoint":{"Spec":{}}}"#,
    );
    assert_eq!(service(&object).to_string(), expected);
}

#[test]
fn an_extended_service_has_the_empty_fields_that_templates_read() {
    let object = Service {
        spec: Some(ServiceSpec::default()),
        ..Service::default()
    };
    let shown = json!(super::service::Service::extended(&object));
    let task = &shown["Spec"]["TaskTemplate"];
    assert_eq!(task["ContainerSpec"]["Init"], false);
    assert_eq!(task["ContainerSpec"]["DNSConfig"], json!({}));
    assert_eq!(task["Resources"], json!({"Limits": {}, "Reservations": {}}));
    assert_eq!(task["Placement"], json!({}));
    assert_eq!(shown["Spec"]["EndpointSpec"]["Mode"], "vip");
    assert_eq!(shown["Endpoint"]["Spec"]["Mode"], "vip");
}

#[test]
fn a_request_cannot_set_an_extension() {
    let mut given = from_the_command_line();
    given["TaskTemplate"]["ContainerSpec"]["Privileged"] = true.into();
    given["Schedule"] = "any type".into();
    let spec = from_request(given).unwrap();
    assert_eq!(spec.schedule, None);
    assert_eq!(spec.task.unwrap().host, None);
}

#[test]
fn the_progress_of_a_job_changes_neither_its_version_nor_its_update_time() {
    let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
    let job = |index: u64| Service {
        meta: Some(Meta {
            version: Some(Version { index }),
            created_at: at(7),
            updated_at: at(index.cast_signed()),
        }),
        spec: Some(ServiceSpec {
            mode: Some(ServiceMode {
                mode: Some(service_mode::Mode::GlobalJob(GlobalJob {})),
            }),
            ..ServiceSpec::default()
        }),
        spec_version: Some(Version { index: 7 }),
        revised_at: at(7),
        ..Service::default()
    };
    assert_eq!(service(&job(7)), service(&job(9)));
}

#[test]
fn a_task_that_waits_has_the_desired_state_ready() {
    use swarm_proto::v1::{Task, TaskState};
    let task = Task {
        desired_state: TaskState::Pending.into(),
        ..Task::default()
    };
    assert_eq!(
        super::task::Task::new(&task, &Default::default()).desired_state,
        "ready"
    );
}

#[test]
fn the_completed_update_of_an_earlier_version_is_not_shown() {
    use swarm_proto::v1;
    for (index, is_shown) in [(1, false), (2, true)] {
        let stored = v1::Service {
            spec_version: Some(v1::Version { index: 2 }),
            update_status: Some(v1::UpdateStatus {
                state: v1::UpdateState::Completed.into(),
                spec_version: Some(v1::Version { index }),
                ..v1::UpdateStatus::default()
            }),
            ..v1::Service::default()
        };
        let shown = super::service::Service::from(&stored);
        assert_eq!(shown.update_status.is_some(), is_shown);
    }
}
