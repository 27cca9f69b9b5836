//! Tests of `ca.rs`.

use swarm_identity::{Identity, KeyMaterial, Leaf, NewKey};
use swarm_proto::v1::{NodeAvailability, NodeState, ObjectKind, object};
use swarm_store::testing::LocalConsensus;

use swarm_identity::RootDigest;
use swarm_proto::v1::Cluster;

use super::*;
use crate::clock::system_clock;

fn params() -> InitParams {
    InitParams {
        cluster_id: ClusterId::random(),
        node_id: NodeId::random(),
        hostname: "h1".to_owned(),
        advertise_addr: "10.0.0.1:2377".to_owned(),
        availability: NodeAvailability::Active,
        default_addr_pool: vec!["10.0.0.0/8".to_owned()],
        subnet_size: 24,
        data_path_port: 4789,
        node_cert_expiry: None,
        heartbeat_period: None,
        gathering: false,
        encrypt_overlays: None,
        unlock_key: None,
    }
}

async fn service() -> (Arc<LocalConsensus>, CaService, Bootstrap) {
    let consensus = LocalConsensus::new();
    let clock = system_clock();
    let bootstrap = initial_transaction(&params(), clock()).unwrap();
    consensus
        .propose(bootstrap.transaction.clone())
        .await
        .unwrap();
    let service = CaService::new(consensus.clone(), NodeId::from("m1"), clock);
    (consensus, service, bootstrap)
}

fn request(token: &str) -> IssueCertificateRequest {
    IssueCertificateRequest {
        csr_pem: NewKey::generate().unwrap().csr_pem.into(),
        token: token.to_owned(),
        availability: NodeAvailability::Drain.into(),
        hostname: "h2".to_owned(),
        ..Default::default()
    }
}

fn from_peer(node_id: &str, role: NodeRole) -> Request<IssueCertificateRequest> {
    let mut request = Request::new(request(""));
    request.extensions_mut().insert(Caller::Peer(PeerIdentity {
        node_id: node_id.into(),
        role,
        cluster_id: "any".into(),
        as_of: 0,
    }));
    request
}

fn cluster_of(consensus: &LocalConsensus) -> Cluster {
    (**consensus.store().state().cluster().unwrap()).clone()
}

async fn update(consensus: &LocalConsensus, object: object::Object) {
    let transaction = Transaction {
        actions: vec![swarm_proto::actions::update(object)],
        ..Transaction::default()
    };
    consensus.propose(transaction).await.unwrap();
}

#[tokio::test]
async fn init_makes_a_cluster_with_its_first_manager() {
    let (consensus, _, bootstrap) = service().await;
    let state = consensus.store().state();
    let node = state.node(&bootstrap.node_id).unwrap();
    assert_eq!(node.role(), NodeRole::Manager);
    assert_eq!(
        node.spec.as_ref().unwrap().desired_role(),
        NodeRole::Manager
    );
    let status = node.manager_status.as_ref().unwrap();
    assert_eq!(status.raft_id, 1);
    assert_eq!(status.addr, "10.0.0.1:2377");
    assert_eq!(state.cluster().unwrap().next_raft_id, 2);
    let identity = Identity::new(bootstrap.material).unwrap();
    assert_eq!(identity.node_id(), bootstrap.node_id);
    assert_eq!(identity.role(), NodeRole::Manager);
    assert_eq!(identity.cluster_id().as_str(), state.cluster().unwrap().id);
    assert_eq!(
        state.cluster().unwrap().root_ca.as_ref().unwrap().digest,
        identity.root_digest().to_string()
    );
}

#[tokio::test]
async fn a_former_id_is_given_to_one_node_only() {
    let (consensus, clock) = (LocalConsensus::new(), system_clock());
    let bootstrap = initial_transaction(
        &InitParams {
            gathering: true,
            ..params()
        },
        clock(),
    )
    .unwrap();
    consensus.propose(bootstrap.transaction).await.unwrap();
    let (service, id) = (
        CaService::new(consensus, "m1".into(), clock),
        NodeId::random(),
    );
    for (claim, is_given) in [(1, true), (2, false), (1, true)] {
        let join = IssueCertificateRequest {
            former_node_id: id.to_string(),
            claim: vec![claim; CLAIM_LEN].into(),
            ..request(&bootstrap.tokens.worker)
        };
        assert_eq!(
            service.issue_certificate(Request::new(join)).await.is_ok(),
            is_given
        );
    }
}

#[tokio::test]
async fn a_token_creates_a_node_with_its_role() {
    let (consensus, service, bootstrap) = service().await;
    for (token, role) in [
        (&bootstrap.tokens.worker, NodeRole::Worker),
        (&bootstrap.tokens.manager, NodeRole::Manager),
    ] {
        let response = service
            .issue_certificate(Request::new(request(token)))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.role(), role);
        let leaf = Leaf::from_chain_pem(&response.cert_chain_pem).unwrap();
        assert_eq!(leaf.identity.role, role);
        assert_eq!(leaf.identity.node_id.as_str(), response.node_id);
        let state = consensus.store().state();
        let node = state.node(&response.node_id).unwrap();
        assert_eq!(node.role(), role);
        assert_eq!(
            node.spec.as_ref().unwrap().availability(),
            NodeAvailability::Drain
        );
        assert_eq!(node.description.as_ref().unwrap().hostname, "h2");
        assert_eq!(node.status.as_ref().unwrap().state(), NodeState::Unknown);
    }
}

#[tokio::test]
async fn a_wrong_token_is_refused_and_makes_no_node() {
    let (consensus, service, bootstrap) = service().await;
    let other = new_tokens(&RootDigest::of_der(b"x"));
    let cut = &bootstrap.tokens.worker[..60];
    for token in ["", "SWMTKN-1-", cut, other.worker.as_str()] {
        let error = service
            .issue_certificate(Request::new(request(token)))
            .await
            .unwrap_err();
        assert_eq!(error.code(), tonic::Code::PermissionDenied);
        assert_eq!(error.message(), "invalid join token");
    }
    assert_eq!(consensus.store().state().nodes().count(), 1);
}

#[tokio::test]
async fn a_rotated_token_is_rejected() {
    let (consensus, service, bootstrap) = service().await;
    let mut cluster = cluster_of(&consensus);
    let root = cluster.root_ca.as_mut().unwrap();
    let fresh = new_tokens(&RootDigest::of_pem(&root.cert_pem).unwrap());
    root.join_tokens.as_mut().unwrap().worker = fresh.worker.clone();
    update(&consensus, object::Object::Cluster(cluster)).await;
    let error = service
        .issue_certificate(Request::new(request(&bootstrap.tokens.worker)))
        .await
        .unwrap_err();
    assert_eq!(error.message(), "invalid join token");
    for token in [fresh.worker, bootstrap.tokens.manager] {
        service
            .issue_certificate(Request::new(request(&token)))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_bad_request_makes_no_node() {
    let (consensus, service, bootstrap) = service().await;
    let bad = IssueCertificateRequest {
        csr_pem: "nonsense".into(),
        ..request(&bootstrap.tokens.worker)
    };
    let long = IssueCertificateRequest {
        hostname: "h".repeat(HOSTNAME_MAX + 1),
        ..request(&bootstrap.tokens.worker)
    };
    for wrong in [bad, long] {
        let error = service
            .issue_certificate(Request::new(wrong))
            .await
            .unwrap_err();
        assert_eq!(error.code(), tonic::Code::InvalidArgument);
    }
    assert_eq!(consensus.store().state().nodes().count(), 1);
}

#[tokio::test]
async fn a_renewal_uses_the_role_in_the_cluster_state() {
    let (consensus, service, bootstrap) = service().await;
    let response = service
        .issue_certificate(Request::new(request(&bootstrap.tokens.worker)))
        .await
        .unwrap()
        .into_inner();
    let mut node = (**consensus.store().state().node(&response.node_id).unwrap()).clone();
    node.role = NodeRole::Manager.into();
    update(&consensus, object::Object::Node(node)).await;
    let renewed = service
        .issue_certificate(from_peer(&response.node_id, NodeRole::Worker))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(renewed.node_id, response.node_id);
    assert_eq!(renewed.role(), NodeRole::Manager);
    assert_eq!(consensus.store().state().nodes().count(), 2);
}

#[tokio::test]
async fn a_node_that_was_removed_is_refused_and_gets_no_renewal() {
    let (consensus, service, bootstrap) = service().await;
    let check = admission(consensus.store().clone());
    let token = &bootstrap.tokens.manager;
    let response = service.issue_certificate(Request::new(request(token)));
    let response = response.await.unwrap().into_inner();
    let leaf = Leaf::from_chain_pem(&response.cert_chain_pem).unwrap();
    assert_eq!(check(&leaf.identity), Some(NodeRole::Manager));
    let removal = swarm_store::testing::remove(ObjectKind::Node, &response.node_id);
    consensus.write([removal]).unwrap();
    assert!(check(&leaf.identity).is_none());
    let error = service
        .issue_certificate(from_peer(&response.node_id, NodeRole::Manager))
        .await
        .unwrap_err();
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
}

#[tokio::test]
async fn a_manager_that_was_demoted_needs_a_new_certificate_to_be_one_again() {
    let (consensus, service, bootstrap) = service().await;
    let check = admission(consensus.store().clone());
    let old = Leaf::from_chain_pem(bootstrap.material.chain_pem.as_bytes()).unwrap();
    assert_eq!(check(&old.identity), Some(NodeRole::Manager));
    for role in [NodeRole::Worker, NodeRole::Manager] {
        let mut node = (**consensus.store().state().node(&bootstrap.node_id).unwrap()).clone();
        node.role = role.into();
        update(&consensus, object::Object::Node(node)).await;
        assert_eq!(check(&old.identity), Some(NodeRole::Worker));
        let renewed = service
            .issue_certificate(from_peer(&bootstrap.node_id, NodeRole::Manager))
            .await
            .unwrap()
            .into_inner();
        let renewed = Leaf::from_chain_pem(&renewed.cert_chain_pem).unwrap();
        assert_eq!(check(&renewed.identity), Some(role));
    }
}

#[tokio::test]
async fn without_a_leader_the_root_is_served_but_no_certificate_is_issued() {
    let (consensus, service, bootstrap) = service().await;
    consensus.set_leadership(swarm_store::Leadership::default());
    service
        .get_root_ca(Request::new(GetRootCaRequest {}))
        .await
        .unwrap();
    let error = service
        .issue_certificate(Request::new(request(&bootstrap.tokens.worker)))
        .await
        .unwrap_err();
    assert_eq!(error.code(), tonic::Code::Unavailable);
}

#[tokio::test]
async fn a_node_s_docker_api_gets_no_name_of_another_node() {
    let (_, service, bootstrap) = service().await;
    let mut joining = request(&bootstrap.tokens.worker);
    joining.hostname = "h2".to_owned();
    let joined = service.issue_certificate(Request::new(joining));
    let id = joined.await.unwrap().into_inner().node_id;
    let ask = async |names: &[&str]| {
        let key = NewKey::generate().unwrap();
        let mut request = Request::new(IssueServerCertificateRequest {
            csr_pem: key.csr_pem.into(),
            names: names.iter().map(|&name| name.to_owned()).collect(),
        });
        let caller = from_peer(&id, NodeRole::Worker);
        let caller = caller.extensions().get::<Caller>().cloned();
        request.extensions_mut().insert(caller.unwrap());
        service.issue_server_certificate(request).await
    };
    let response = ask(&["h2", "H1", "10.0.0.1", "10.0.0.2", "localhost"]).await;
    assert_eq!(response.unwrap().into_inner().refused, ["H1", "10.0.0.1"]);
    let wrong = ask(&["swarm-manager"]).await.unwrap_err();
    assert_eq!(wrong.code(), tonic::Code::InvalidArgument);
}

#[test]
fn the_debug_output_of_bootstrap_has_no_secrets() {
    let bootstrap = initial_transaction(&params(), system_clock()()).unwrap();
    let text = format!("{bootstrap:?}");
    assert!(!text.contains("PRIVATE"));
    assert!(!text.contains(&bootstrap.tokens.worker));
    let _: KeyMaterial = bootstrap.material;
}
