//! Tests of a container's references to networks, ports and other containers.

use swarm_proto::v1::HostOptions;

use super::*;

fn with_networking(name: &str, networking: ContainerNetworking) -> NewContainer {
    let mut new = named(name);
    new.container.networking = Some(networking);
    new
}

fn on(name: &str, endpoint: ContainerEndpoint) -> NewContainer {
    let networking = ContainerNetworking {
        endpoints: vec![endpoint],
        ..ContainerNetworking::default()
    };
    with_networking(name, networking)
}

fn endpoint(network: &str) -> ContainerEndpoint {
    ContainerEndpoint {
        network_id: network.to_owned(),
        ..ContainerEndpoint::default()
    }
}

fn networking(containers: &Containers, name: &str) -> ContainerNetworking {
    let view = containers.find(name).unwrap();
    view.container.networking.clone().unwrap()
}

async fn create_bridge(containers: &Containers, name: &str) -> String {
    let bridge = BridgeNetwork {
        name: name.to_owned(),
        ..BridgeNetwork::default()
    };
    containers.create_network(bridge).await.unwrap().docker_id
}

#[tokio::test]
async fn a_network_must_exist_only_when_the_container_starts() {
    let host = Host::new();
    let containers = host.open().await;
    containers
        .create(on("web", endpoint("late")))
        .await
        .unwrap();
    let error = containers.start("web").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::NotFound);
    assert!(error.message.contains("network late not found"), "{error}");
    create_bridge(&containers, "late").await;
    containers.start("web").await.unwrap();
    let members = containers.network("late").await.unwrap().containers;
    assert_eq!(members.len(), 1);
}

#[tokio::test]
async fn a_network_given_by_name_and_by_id_is_joined_once() {
    let host = Host::new();
    let containers = host.open().await;
    let id = create_bridge(&containers, "back").await;
    let both = ContainerNetworking {
        mode: id.clone(),
        endpoints: vec![endpoint(&id), endpoint("back")],
        ..ContainerNetworking::default()
    };
    containers
        .create(with_networking("web", both))
        .await
        .unwrap();
    assert_eq!(networking(&containers, "web").endpoints.len(), 1);
}

#[tokio::test]
async fn connecting_a_stopped_container_again_replaces_its_settings() {
    let host = Host::new();
    let containers = host.open().await;
    containers
        .create(on("web", endpoint("back")))
        .await
        .unwrap();
    create_bridge(&containers, "back").await;
    for alias in ["first", "second"] {
        let again = ContainerEndpoint {
            aliases: vec![alias.to_owned()],
            ..endpoint("back")
        };
        containers.connect("web", again).await.unwrap();
        let endpoints = networking(&containers, "web").endpoints;
        assert_eq!(endpoints.len(), 1);
        assert_eq!(endpoints[0].aliases, [alias]);
    }
    containers.start("web").await.unwrap();
    let refused = containers.connect("web", endpoint("back")).await;
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Forbidden);
}

#[tokio::test]
async fn shared_namespaces_are_checked_at_the_start() {
    let host = Host::new();
    let containers = host.open().await;
    let create = async |name: &str, pid_mode: &str, ipc_mode: &str| {
        let mut new = named(name);
        new.container.host = Some(HostOptions {
            pid_mode: pid_mode.to_owned(),
            ipc_mode: ipc_mode.to_owned(),
            ..HostOptions::default()
        });
        containers.create(new).await.unwrap().docker_id
    };
    let private = create("private", "", "").await;
    create("open", "", "shareable").await;
    create("good", "container:private", "container:open").await;
    create("bad", "", "container:private").await;

    let early = containers.start("good").await.unwrap_err();
    let expected = format!("failed to join PID namespace: container {private} is not running");
    assert_eq!((early.kind, early.message), (ErrorKind::Failed, expected));
    for name in ["private", "open", "good"] {
        containers.start(name).await.unwrap();
    }
    let refused = containers.start("bad").await.unwrap_err();
    assert!(refused.message.contains("non-shareable IPC"), "{refused}");
}

#[tokio::test]
async fn a_link_survives_renames_and_falls_back_to_the_name() {
    let host = Host::new();
    let containers = host.open().await;
    let linked = || ContainerEndpoint {
        links: vec!["aa:db".to_owned()],
        ..endpoint("bridge")
    };
    let early = containers.create(on("bb", linked())).await.unwrap_err();
    assert_eq!(early.kind, ErrorKind::Invalid);
    let first = containers.create(named("aa")).await.unwrap().docker_id;
    containers.create(on("bb", linked())).await.unwrap();
    containers.rename("aa", "old").await.unwrap();
    containers.rename("bb", "cc").await.unwrap();
    let second = containers.create(named("aa")).await.unwrap().docker_id;
    assert_eq!(containers.find("/cc/db").unwrap().docker_id, first);
    assert_eq!(containers.links()[0].child, "old");
    assert!(containers.find("bb/db").is_err());
    containers.remove("old", FORCE).await.unwrap();
    assert_eq!(containers.find("cc/db").unwrap().docker_id, second);
}

#[tokio::test]
async fn containers_share_a_port_range_until_it_is_exhausted() {
    let host = Host::new();
    let containers = host.open().await;
    let ranged = ContainerNetworking {
        ports: vec![PublishedBinding {
            target_port: 80,
            host_port: 8000,
            host_port_end: 8001,
            ..PublishedBinding::default()
        }],
        ..ContainerNetworking::default()
    };
    for name in ["one", "two", "three"] {
        let new = with_networking(name, ranged.clone());
        containers.create(new).await.unwrap();
    }
    for (name, port) in [("one", 8000), ("two", 8001)] {
        containers.start(name).await.unwrap();
        assert_eq!(networking(&containers, name).ports[0].bound_port, port);
    }
    let error = containers.start("three").await.unwrap_err();
    assert!(error.message.contains("all ports are allocated"), "{error}");
}

#[tokio::test]
async fn a_volume_has_events_for_each_run_of_a_container() {
    let host = Host::new();
    let containers = host.open().await;
    let new = with_mount("web", MountType::Volume, "data");
    let id = containers.create(new).await.unwrap().docker_id;
    containers.start("web").await.unwrap();
    containers.remove("web", FORCE).await.unwrap();
    let mut events = containers.events().past;
    events
        .retain(|event| event.actor == "data" || matches!(event.action.as_str(), "start" | "die"));
    let actions: Vec<_> = events.iter().map(|event| event.action.as_str()).collect();
    assert_eq!(actions, ["create", "mount", "start", "die", "unmount"]);
    assert_eq!(
        json!(events[1].attributes),
        json!({
            "container": id, "destination": "/data", "driver": "local", "propagation": "",
            "read/write": "true",
        })
    );
}

#[tokio::test]
async fn malformed_addresses_are_rejected_at_creation() {
    let host = Host::new();
    let containers = host.open().await;
    for [ipv4, ipv6, mac] in [["x", "", ""], ["", "10.0.0.1", ""], ["", "", "zz"]] {
        let wanted = ContainerEndpoint {
            wanted_address: ipv4.to_owned(),
            wanted_address6: ipv6.to_owned(),
            wanted_mac: mac.to_owned(),
            ..endpoint("back")
        };
        let error = containers.create(on("web", wanted)).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    }
}

#[tokio::test]
async fn a_container_moves_between_the_none_network_and_a_bridge() {
    let host = Host::new();
    let containers = host.open().await;
    create_bridge(&containers, "back").await;
    containers
        .create(on("web", endpoint("back")))
        .await
        .unwrap();
    let refused = containers.connect("web", endpoint("none")).await;
    assert!(refused.unwrap_err().message.contains("private (none) mode"));
    containers.disconnect("web", "back", false).await.unwrap();
    containers.connect("web", endpoint("none")).await.unwrap();
    containers.disconnect("web", "none", false).await.unwrap();
    containers.connect("web", endpoint("back")).await.unwrap();
    assert_eq!(networking(&containers, "web").endpoints.len(), 1);
}
