use std::collections::BTreeMap;

use proptest::prelude::*;
use prost::Message as _;
use swarm_proto::v1::{
    Annotations, GlobalMode, HealthConfig, Mount, MountType, PlacementPreference, PortConfig,
    RegistryAuth, ReplicatedMode, SpreadOver,
};
use swarm_proto::validate::VALUES_MAX;
use swarm_proto::validate::container::{self, health, mounts, resolver};

use super::*;

fn spec() -> ServiceSpec {
    ServiceSpec {
        annotations: Some(Annotations {
            name: "web".to_owned(),
            ..Default::default()
        }),
        task: Some(
            TaskSpec {
                container: Some(ContainerSpec {
                    image: "nginx".to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            }
            .into(),
        ),
        ..Default::default()
    }
}

fn with_container(change: impl FnOnce(&mut ContainerSpec)) -> Result<(), Invalid> {
    let mut spec = spec();
    change(spec.task.as_mut().unwrap().container.as_mut().unwrap());
    service_spec(&spec)
}

fn with_task(change: impl FnOnce(&mut TaskSpec)) -> Result<(), Invalid> {
    let mut spec = spec();
    change(spec.task.as_mut().unwrap());
    service_spec(&spec)
}

fn with_ports(mode: EndpointMode, ports: Vec<PortConfig>) -> Result<(), Invalid> {
    service_spec(&ServiceSpec {
        endpoint: Some(EndpointSpec {
            mode: mode.into(),
            ports,
        }),
        ..spec()
    })
}

fn text(result: Result<(), Invalid>) -> String {
    result.unwrap_err().to_string()
}

fn port(target: u32, published: u32, mode: PublishMode) -> PortConfig {
    PortConfig {
        target_port: target,
        published_port: published,
        publish_mode: mode.into(),
        ..Default::default()
    }
}

fn mount(kind: MountType, source: &str, target: &str) -> Mount {
    Mount {
        r#type: kind.into(),
        source: source.to_owned(),
        target: target.to_owned(),
        ..Default::default()
    }
}

#[test]
fn a_plain_service_is_accepted() {
    assert_eq!(service_spec(&spec()), Ok(()));
    assert_eq!(
        with_container(|c| {
            c.env = vec!["A=b=c".to_owned(), "UNSET".to_owned()];
            c.stop_signal = "SIGRTMIN+3".to_owned();
            c.capability_add = vec!["net_admin".to_owned(), "CAP_SYS_TIME".to_owned()];
            c.capability_drop = vec!["ALL".to_owned()];
            c.hosts = vec![
                "db.local:10.0.0.1".to_owned(),
                "six:fd00::1".to_owned(),
                "here:host-gateway".to_owned(),
            ];
            c.env = vec!["ID={{.Task.Slot}}".to_owned()];
            c.hostname = "{{.Service.Name}}x{{.Task.Slot}}".to_owned();
            c.mounts = vec![
                mount(MountType::Bind, "/srv", "/data"),
                mount(MountType::Tmpfs, "", "/tmp"),
            ];
        }),
        Ok(())
    );
}

#[test]
fn images_must_be_references() {
    assert_eq!(
        text(with_container(|c| c.image.clear())),
        "ContainerSpec: image reference must be provided"
    );
    assert_eq!(
        text(with_container(|c| c.image = "NGINX:".to_owned())),
        "ContainerSpec: \"NGINX:\" is not a valid repository/tag"
    );
}

#[test]
fn mounts_must_be_absolute_unique_and_of_a_supported_type() {
    let refused = |mounts| text(with_container(|c| c.mounts = mounts));
    assert!(
        refused(vec![mount(MountType::Bind, "/a", "data")])
            .starts_with("invalid mount target, must be an absolute path")
    );
    assert!(
        refused(vec![mount(MountType::Bind, "/a", "/data/../x")])
            .starts_with("invalid mount target, must be an absolute path")
    );
    assert!(
        refused(vec![mount(MountType::Bind, "a", "/data")])
            .starts_with("invalid bind mount source, must be an absolute path")
    );
    assert_eq!(
        refused(vec![
            mount(MountType::Bind, "/a", "/data"),
            mount(MountType::Tmpfs, "", "//data/")
        ]),
        "ContainerSpec: duplicate mount point: //data/"
    );
    assert!(refused(vec![mount(MountType::Bind, "/a", "/")]).contains("root directory"));
    let upwards = Mount {
        bind_propagation: "upwards".to_owned(),
        ..mount(MountType::Bind, "/a", "/b")
    };
    assert!(refused(vec![upwards]).contains("unknown mount propagation"));
    assert!(
        refused(vec![mount(MountType::Volume, "/srv", "/data")])
            .contains("to mount a host directory, use type=bind")
    );
    let foreign = Mount {
        volume_driver: "../rexray".to_owned(),
        ..mount(MountType::Volume, "vv", "/data")
    };
    assert!(refused(vec![foreign]).contains("volume driver \"../rexray\""));
}

#[test]
fn resources_have_swarms_minima() {
    let refused = |resources| {
        text(with_task(|task| {
            task.resources = Some(ResourceRequirements {
                reservations: Some(resources),
                ..Default::default()
            });
        }))
    };
    assert_eq!(
        refused(Resources {
            memory_bytes: 1,
            ..Default::default()
        }),
        "invalid memory value 1: Must be at least 4MiB"
    );
    assert_eq!(
        refused(Resources {
            nano_cpus: 100_000,
            ..Default::default()
        }),
        "invalid cpu value 0.0001: Must be at least 0.001"
    );
}

#[test]
fn a_memory_limit_is_one_that_nodes_accept() {
    let with_limit = |memory_bytes| {
        with_task(|task| {
            task.resources = Some(ResourceRequirements {
                limits: Some(Resources {
                    memory_bytes,
                    ..Default::default()
                }),
                ..Default::default()
            });
        })
    };
    assert_eq!(with_limit(6 << 20), Ok(()));
    assert_eq!(
        text(with_limit(5 << 20)),
        "invalid memory limit 5242880: must be at least 6MiB"
    );
}

#[test]
fn ports_must_be_in_range_and_unique() {
    use EndpointMode::{Dnsrr, Vip};
    use PublishMode::{Host, Ingress};
    assert_eq!(with_ports(Vip, vec![port(80, 8080, Host)]), Ok(()));
    assert_eq!(
        with_ports(Dnsrr, vec![port(80, 0, Host), port(81, 0, Host)]),
        Ok(())
    );
    assert!(text(with_ports(Vip, vec![port(0, 80, Host)])).contains("1 to 65535"));
    assert!(text(with_ports(Vip, vec![port(80, 65536, Host)])).contains("1 to 65535"));
    assert!(
        text(with_ports(
            Vip,
            vec![port(80, 8080, Host), port(81, 8080, Host)]
        ))
        .starts_with("EndpointSpec: duplicate published ports provided")
    );
    assert_eq!(with_ports(Vip, vec![port(80, 8080, Ingress)]), Ok(()));
    let at = |address: &str, mode| {
        let address = address.to_owned();
        let port = PortConfig {
            address,
            ..port(80, 8080, mode)
        };
        with_ports(Vip, vec![port])
    };
    for address in ["127.0.0.1", "node.labels.public"] {
        assert_eq!(at(address, Ingress), Ok(()));
    }
    assert_eq!(at("127.0.0.1", Host), Ok(()));
    assert!(text(at("node.labels.public", Host)).contains("use mode=ingress"));
    assert!(text(at("here", Ingress)).contains("invalid published address"));
    for address in ["::1", "::", "2001:db8::1", "0.0.0.0"] {
        assert_eq!((at(address, Ingress), at(address, Host)), (Ok(()), Ok(())));
    }
    assert!(text(at("fe80::1", Ingress)).contains("link-local"));
    assert_eq!(
        text(with_ports(Dnsrr, vec![port(80, 8080, Ingress)])),
        "EndpointSpec: port published with ingress mode can't be used with dnsrr mode"
    );
}

#[test]
fn placement_is_parsed_during_validation() {
    let constraint = |constraint: &str| {
        with_task(|task| {
            task.placement = Some(Placement {
                constraints: vec![constraint.to_owned()],
                ..Default::default()
            });
        })
    };
    assert_eq!(constraint("node.labels.zone==a"), Ok(()));
    assert!(text(constraint("zone=a")).contains("zone=a"));
    let spread = |over: &str| {
        with_task(|task| {
            task.placement = Some(Placement {
                preferences: vec![PlacementPreference {
                    preference: Some(placement_preference::Preference::Spread(SpreadOver {
                        spread_descriptor: over.to_owned(),
                    })),
                }],
                ..Default::default()
            });
        })
    };
    assert_eq!(spread("node.labels.zone"), Ok(()));
    // Docker silently ignores an invalid descriptor.
    assert_eq!(spread("zone"), Ok(()));
    let over = PlacementPreference {
        preference: Some(placement_preference::Preference::Spread(SpreadOver {
            spread_descriptor: "zone".to_owned(),
        })),
    };
    let task = TaskSpec {
        placement: Some(Placement {
            preferences: vec![over],
            ..Default::default()
        }),
        ..Default::default()
    };
    let warnings = crate::control::ignored::of_service(&ServiceSpec {
        task: Some(task.into()),
        ..Default::default()
    });
    assert!(
        warnings[0].contains("cannot spread over \"zone\""),
        "{warnings:?}"
    );
}

#[test]
fn names_of_signals_capabilities_and_variables_are_known() {
    assert!(text(with_container(|c| c.stop_signal = "SIGFOO".to_owned())).contains("SIGFOO"));
    assert!(text(with_container(|c| c.stop_signal = "65".to_owned())).contains("65"));
    assert!(text(with_container(|c| c.capability_add = vec!["FLY".to_owned()])).contains("FLY"));
    let nameless = text(with_container(|c| c.env = vec!["=hunter2".to_owned()]));
    assert!(nameless.contains("its name must") && !nameless.contains("hunter2"));
    for good in ["TERM", "sigterm", "15", "SIGRTMAX-1", "WINCH"] {
        assert_eq!(container::stop_signal(good), Ok(()));
    }
}

#[test]
fn everything_is_bounded() {
    assert!(
        text(with_container(
            |c| c.env = vec!["A=1".to_owned(); VALUES_MAX + 1]
        ))
        .contains("more than the limit of 4096")
    );
    assert!(
        text(with_container(
            |c| c.capability_drop = vec!["ALL".to_owned(); PARTS_MAX + 1]
        ))
        .contains("more than the limit of 256")
    );
    assert!(
        text(with_container(|c| c.args = vec!["x".repeat(1 << 20)]))
            .contains("the service's spec has")
    );
    let mut many = spec();
    many.mode = Some(ServiceMode {
        mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
            replicas: Some(u64::MAX),
            autoscale: None,
        })),
    });
    assert!(text(service_spec(&many)).contains("more than 1000000"));
    many.mode = Some(ServiceMode {
        mode: Some(service_mode::Mode::Global(GlobalMode {})),
    });
    assert_eq!(service_spec(&many), Ok(()));
    many.update = Some(UpdateConfig {
        max_failure_ratio: f32::NAN,
        ..Default::default()
    });
    assert!(text(service_spec(&many)).contains("between 0 and 1"));
    let back = Some(UpdateConfig {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    });
    many.update = back;
    assert_eq!(service_spec(&many), Ok(()));
    many.rollback = back;
    assert_eq!(service_spec(&many), Ok(()));
}

#[test]
fn a_placeholder_may_stand_anywhere_in_a_hostname() {
    for hostname in [
        "db-{{.Task.ID}}",
        "a.{{.Task.ID}}.b",
        "{{.Task.Name}}",
        "{{.Node.Platform.OS}}-{{.Node.Platform.Architecture}}",
    ] {
        assert_eq!(with_container(|c| c.hostname = hostname.to_owned()), Ok(()));
    }
}

proptest! {
    #[test]
    fn no_texts_make_the_check_panic(
        texts in proptest::collection::vec(any::<String>(), 12),
        labels in any::<BTreeMap<String, String>>(),
        numbers in proptest::collection::vec(any::<i32>(), 6),
        seconds in any::<i64>(), wide in any::<i64>(),
    ) {
        let one = |at: usize| vec![texts[at].clone()];
        let span = Some(prost_types::Duration { seconds, nanos: numbers[0] });
        let container = |image: &str| ContainerSpec {
            image: image.to_owned(), labels: labels.clone(), command: one(0), args: one(1),
            hostname: String::new(), env: one(2), dir: String::new(), user: texts[3].clone(), groups: one(4),
            mounts: vec![Mount { r#type: numbers[1], source: texts[5].clone(), target: texts[6].clone(),
                tmpfs_size_bytes: wide, ..Default::default() }],
            stop_signal: texts[7].clone(), stop_grace_period: span, capability_add: one(8),
            hosts: one(9), dns_nameservers: one(10), dns_search: one(11), dns_options: one(0),
            pull_auth: Some(RegistryAuth::default()),
            healthcheck: Some(HealthConfig { test: texts.clone(), interval: span, ..Default::default() }),
            ..Default::default()
        };
        for image in ["nginx", texts[0].as_str()] {
            let _ = container_spec(&container(image));
            let _ = resolver(&container(image));
            let _ = mounts(&container(image).mounts);
            let _ = health(container(image).healthcheck.as_ref().unwrap());
            let _ = container::stop_signal(&texts[7]);
            let _ = container::capability(&texts[8]);
            let _ = swarm_proto::mount::absolute(&texts[5]);
        }
        let _ = resources(&Resources { nano_cpus: wide, memory_bytes: seconds });
        let _ = placement(&Placement { constraints: one(3), ..Default::default() });
        let _ = attachments(&[NetworkAttachmentConfig { target: texts[4].clone(), aliases: one(5), ..Default::default() }]);
        let _ = endpoint_spec(&EndpointSpec { mode: numbers[2], ports: vec![PortConfig { name: texts[0].clone(),
            protocol: numbers[3], target_port: numbers[4] as u32, published_port: numbers[5] as u32, publish_mode: 1, address: texts[1].clone(), ..Default::default() }] });
        let _ = update_config("update", Some(&UpdateConfig { delay: span, failure_action: numbers[2],
            max_failure_ratio: f32::from_bits(numbers[5] as u32), ..Default::default() }));
    }

    #[test]
    fn no_bytes_that_decode_make_the_check_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        if let Ok(decoded) = ServiceSpec::decode(bytes.as_slice()) {
            let _ = service_spec(&decoded);
        }
    }
}
