//! Tests of `authorize.rs`.

use prost::Message as _;

use super::*;

fn peer(role: NodeRole) -> Caller {
    Caller::Peer(PeerIdentity {
        node_id: "n1".into(),
        role,
        cluster_id: "c1".into(),
        as_of: 0,
    })
}

fn served() -> Vec<String> {
    let set = prost_types::FileDescriptorSet::decode(swarm_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut methods = Vec::new();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                methods.push(format!(
                    "/{}.{}/{}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
    }
    methods
}

#[test]
fn the_access_table_lists_each_served_method_exactly_once() {
    let served = served();
    assert!(served.len() > 30);
    for method in &served {
        let entries = TABLE.iter().filter(|(path, _)| path == method).count();
        assert_eq!(entries, 1, "{method} is {entries} times in the table");
    }
    for (path, _) in TABLE.iter().filter(|(path, _)| path.starts_with("/swarm.")) {
        assert!(served.iter().any(|method| method == path), "{path} is gone");
    }
}

#[test]
fn without_a_certificate_there_is_only_the_ca() {
    for (path, _) in TABLE {
        let allowed = authorize(path, &Caller::Anonymous).is_ok();
        let open = ["/swarm.v1.Ca/GetRootCa", "/swarm.v1.Ca/IssueCertificate"];
        assert_eq!(allowed, open.contains(path), "{path}");
    }
}

/// Path prefixes of the methods that agents call.
const OF_AGENTS: &[&str] = &[
    "/swarm.v1.Dispatcher/",
    "/swarm.v1.Attachments/",
    "/swarm.v1.NodeVolumes/",
    "/swarm.v1.NodeAssets/",
    "/swarm.v1.BlobRelay/",
    "/swarm.v1.Machines/",
    "/swarm.v1.PortTest/",
    "/swarm.v1.Tasks/",
    "/swarm.v1.Survivor/",
    "/swarm.v1.Relay/Open",
    "/swarm.v1.VolumeTransfers/",
];

#[test]
fn a_worker_may_call_neither_control_nor_raft_nor_the_local_node() {
    for (path, _) in TABLE {
        let expected = ["/swarm.v1.Ca/", "/grpc."]
            .iter()
            .chain(OF_AGENTS)
            .any(|prefix| path.starts_with(prefix));
        let allowed = authorize(path, &peer(NodeRole::Worker));
        assert_eq!(allowed.is_ok(), expected, "{path}");
    }
    let rejection = authorize("/swarm.v1.Control/ListNodes", &peer(NodeRole::Worker));
    assert_eq!(
            rejection,
            Err(AuthError::Denied(
                "/swarm.v1.Control/ListNodes is restricted to managers and the local socket; access denied for worker n1"
                    .to_owned()
            ))
        );
}

#[test]
fn a_manager_may_call_everything_but_the_local_node() {
    for (path, _) in TABLE {
        let allowed = authorize(path, &peer(NodeRole::Manager)).is_ok();
        let of_node = [
            "/swarm.v1.NodeLocal/",
            "/swarm.v1.Insight/",
            "/swarm.v1.Recovery/",
            "/swarm.v1.Upgrade/",
            "/swarm.v1.VolumeBackups/",
            "/swarm.v1.DockerImport/",
            "/swarm.v1.ImageTransfer/",
        ];
        let is_local = of_node.iter().any(|service| path.starts_with(service));
        assert_eq!(allowed, !is_local, "{path}");
    }
}

#[test]
fn the_local_socket_cannot_call_node_only_methods() {
    for (path, _) in TABLE {
        let of_nodes = [
            "/swarm.v1.Raft/",
            "/swarm.v1.Liveness/",
            "/swarm.v1.Relay/",
            "/swarm.v1.Ca/IssueServerCertificate",
        ];
        let expected = !of_nodes
            .iter()
            .chain(OF_AGENTS)
            .any(|prefix| path.starts_with(prefix));
        assert_eq!(authorize(path, &Caller::Local).is_ok(), expected, "{path}");
    }
}

#[test]
fn methods_missing_from_the_table_are_denied() {
    for path in ["/swarm.v1.Control/Format", "/", "", "/swarm.v1.Ca/"] {
        assert!(authorize(path, &peer(NodeRole::Manager)).is_err());
        assert!(authorize(path, &Caller::Local).is_err());
        assert!(authorize(path, &Caller::Anonymous).is_err());
    }
}

#[test]
fn a_demoted_manager_keeps_only_worker_methods_and_raft_join() {
    let layer = AuthorizeLayer::with_check(Arc::new(|_| Some(NodeRole::Worker)));
    let authorize = layer.layer(());
    let info = ConnectionInfo {
        principal: None,
        caller: peer(NodeRole::Manager),
        remote_addr: None,
        _slot: None,
    };
    let worker = peer(NodeRole::Worker);
    for (path, _) in TABLE {
        let expected = *path == "/swarm.v1.Raft/Join" || super::authorize(path, &worker).is_ok();
        let admitted = authorize.admit(path, Some(&info)).is_ok();
        assert_eq!(admitted, expected, "{path}");
    }
}

#[test]
fn a_newer_node_learns_from_the_cause_that_a_method_is_unknown() {
    let refused = authorize("/swarm.v1.Future/Call", &Caller::Local).unwrap_err();
    let cause = swarm_proto::cause::of_status(&refused.into());
    assert_eq!(cause, Cause::UnknownEndpoint);
}
