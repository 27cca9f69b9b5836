//! The specs of the benchmark's services.

use swarm_proto::v1::{
    Annotations, ContainerSpec, CreateServiceRequest, NetworkAttachmentConfig, ReplicatedMode,
    ServiceMode, ServiceSpec, TaskSpec, service_mode,
};

pub fn named(name: &str) -> Annotations {
    Annotations {
        name: name.to_owned(),
        ..Annotations::default()
    }
}

pub fn replicated(replicas: u64) -> ServiceMode {
    ServiceMode {
        mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
            replicas: Some(replicas),
            autoscale: None,
        })),
    }
}

pub fn service(name: String, replicas: u64, network: Option<String>) -> CreateServiceRequest {
    CreateServiceRequest {
        spec: Some(ServiceSpec {
            annotations: Some(named(&name)),
            task: Some(
                TaskSpec {
                    container: Some(ContainerSpec {
                        image: "registry.example:5000/team/app:1.2.3".into(),
                        env: vec!["MODE=production".into(), "LOG=info".into()],
                        ..ContainerSpec::default()
                    }),
                    networks: network
                        .into_iter()
                        .map(|target| NetworkAttachmentConfig {
                            target,
                            ..NetworkAttachmentConfig::default()
                        })
                        .collect(),
                    ..TaskSpec::default()
                }
                .into(),
            ),
            mode: Some(replicated(replicas)),
            ..ServiceSpec::default()
        }),
    }
}
