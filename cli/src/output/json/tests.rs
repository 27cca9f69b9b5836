use swarm_proto::v1::{Annotations, ReplicatedMode, ServiceMode, Version};

use super::*;

#[test]
fn a_ratio_is_shown_as_it_was_given() {
    let config = UpdateConfig {
        max_failure_ratio: 0.1,
        ..UpdateConfig::default()
    };
    let shown = serde_json::to_string(&update_config(&config)).unwrap();
    assert!(shown.contains(r#""MaxFailureRatio":0.1,"#), "{shown}");
}

#[test]
fn a_service_has_docker_s_keys_in_docker_s_order() {
    let object = Service {
        id: "s1".to_owned(),
        meta: Some(Meta {
            version: Some(Version { index: 7 }),
            created_at: Some(Timestamp {
                seconds: 1_000_000_000,
                nanos: 500_000_000,
            }),
            updated_at: None,
        }),
        spec: Some(ServiceSpec {
            annotations: Some(Annotations {
                name: "web".to_owned(),
                ..Annotations::default()
            }),
            mode: Some(ServiceMode {
                mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
                    replicas: Some(2),
                    autoscale: None,
                })),
            }),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    };
    let value = service(&object);
    let keys: Vec<_> = value.as_object().unwrap().keys().cloned().collect();
    assert_eq!(
        keys,
        [
            "ID",
            "Version",
            "CreatedAt",
            "UpdatedAt",
            "Spec",
            "Endpoint"
        ]
    );
    assert_eq!(value["Version"]["Index"], 7);
    assert_eq!(value["CreatedAt"], "2001-09-09T01:46:40.5Z");
    assert_eq!(value["Spec"]["Mode"]["Replicated"]["Replicas"], 2);
    assert_eq!(value["Spec"]["EndpointSpec"]["Mode"], "vip");
}
