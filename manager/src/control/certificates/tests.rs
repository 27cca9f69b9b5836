//! Tests of the requests for certificates. The fixture's clock stands at day 11.

use std::sync::Arc;

use swarm_identity::Principal;
use swarm_proto::v1::{
    CreateFileRequest, OrderFailure, PersonRole, UpdateFileRequest, UpdateServiceRequest,
};
use swarm_store::Consensus as _;

use super::super::testing::{Fixture, service_spec};
use super::*;
use crate::certificates::tests::{DAY, leaf_and_issuer, pem, secret_spec};

fn routed(secret: &str) -> ServiceSpec {
    let route = Route {
        port: 80,
        tls_secret: secret.to_owned(),
        ..Route::at("a.example")
    };
    ServiceSpec {
        routes: Some(vec![route].into()),
        ..service_spec("web")
    }
}

fn request(host: &str, revoke: bool) -> RenewCertificateRequest {
    let host = host.to_owned();
    RenewCertificateRequest { host, revoke }
}

#[tokio::test]
async fn a_certificate_outside_its_validity_is_refused_but_blocks_no_other_change() {
    let fixture = Fixture::new();
    let spec = secret_spec(&pem("a.example", 0, 5));
    fixture
        .control
        .create_secret(CreateFileRequest { spec })
        .await
        .unwrap();
    let refused = fixture.create_service(routed("tls")).await.unwrap_err();
    assert!(refused.message().contains("has expired"), "{refused}");
    let store = async |start, end| {
        let request = UpdateFileRequest {
            r#ref: "tls".to_owned(),
            spec: secret_spec(&pem("a.example", start, end)),
            ..UpdateFileRequest::default()
        };
        fixture.control.update_secret(request).await
    };
    store(0, 20).await.unwrap();
    let web = fixture.create_service(routed("tls")).await.unwrap();
    assert!(store(0, 5).await.unwrap_err().message().contains("expired"));
    assert!(
        store(15, 30)
            .await
            .unwrap_err()
            .message()
            .contains("before")
    );
    let later = Control {
        clock: Arc::new(|| 25 * DAY),
        ..fixture.control.clone()
    };
    let update = UpdateServiceRequest {
        replace_route_options: true,
        version: web.version(),
        service_id: web.id,
        spec: Some(routed("tls")),
    };
    later.update_service(update).await.unwrap();
    let list = later.list_certificates(ListCertificatesRequest {}).await;
    assert!(list.unwrap().certificates[0].problem.contains("expired"));
    let refused = later.renew_certificate(request("a.example", false)).await;
    assert!(refused.unwrap_err().message().contains("secret tls"));
}

#[tokio::test]
async fn a_renewal_needs_the_routes_scope_and_fails_with_its_order() {
    let fixture = Fixture::new();
    fixture.create_service(routed("")).await.unwrap();
    let deployer = |is_limited: bool| {
        let mut principal = Principal::admin("dan");
        principal.rights.set_role(PersonRole::Deploy);
        principal
            .rights
            .labels
            .extend(is_limited.then(|| ("team".to_owned(), "b".to_owned())));
        Control {
            principal: Some(Arc::new(principal)),
            ..fixture.control.clone()
        }
    };
    let (stranger, owner) = (deployer(true), deployer(false));
    let refused = stranger
        .renew_certificate(request("a.example", false))
        .await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    let list = stranger.list_certificates(ListCertificatesRequest {}).await;
    assert_eq!(list.unwrap().certificates, []);
    let unknown = owner.renew_certificate(request("b.example", false)).await;
    assert_eq!(unknown.unwrap_err().code(), Code::NotFound);

    let store = fixture.consensus.store();
    let next = store.state().index() + 1;
    let leader = async {
        let state = store.wait_for(next).await;
        let mut record = Certificate::clone(state.certificate_of("a.example").unwrap());
        record.failure = Some(OrderFailure {
            cause: "the CA is down".to_owned(),
            ..OrderFailure::default()
        });
        fixture.write([update(record)]);
    };
    let (failed, ()) = tokio::join!(
        owner.renew_certificate(request("A.example.", false)),
        leader
    );
    assert!(failed.unwrap_err().message().contains("the CA is down"));
}

#[tokio::test]
async fn a_leaf_alone_does_not_replace_a_full_chain() {
    let fixture = Fixture::new();
    let (leaf, issuer) = leaf_and_issuer("a.example");
    let spec = secret_spec(&leaf);
    let created = fixture.control.create_secret(CreateFileRequest { spec });
    created.await.unwrap();
    fixture.create_service(routed("tls")).await.unwrap();
    let storing = |text: &str| UpdateFileRequest {
        r#ref: "tls".to_owned(),
        spec: secret_spec(text),
        ..UpdateFileRequest::default()
    };
    let full = storing(&format!("{leaf}{issuer}"));
    fixture.control.update_secret(full).await.unwrap();
    let refused = fixture.control.update_secret(storing(&leaf)).await;
    assert!(refused.unwrap_err().message().contains("fullchain.pem"));
}
