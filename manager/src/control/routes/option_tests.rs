//! The options of routes and the trusted proxies, through the Control API.

use swarm_proto::metadata;
use swarm_proto::v1::{
    Annotations, ClusterSpec, CreateFileRequest, CreateServiceRequest, FileSpec, ForwardAuth,
    RemoveFileRequest, RemoveServiceRequest, Route, ServiceSpec, TrustedProxies,
    UpdateClusterRequest, UpdateFileRequest, UpdateServiceRequest,
};
use swarm_store::Consensus as _;
use tonic::Status;

use crate::assets;
use crate::control::testing::{Fixture, service_spec};

const USERS: &str = "ann:$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/";

fn routed(name: &str, address: &str, edit: impl FnOnce(&mut Route)) -> ServiceSpec {
    let mut route = Route::at(address);
    route.port = 80;
    edit(&mut route);
    ServiceSpec {
        routes: Some(vec![route].into()),
        ..service_spec(name)
    }
}

fn users(data: &'static str) -> Option<FileSpec> {
    Some(FileSpec {
        annotations: Some(Annotations {
            name: "users".to_owned(),
            ..Annotations::default()
        }),
        data: data.into(),
        ..FileSpec::default()
    })
}

fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, cause: &str) {
    let refused = result.unwrap_err();
    assert!(refused.message().contains(cause), "{refused}");
}

#[tokio::test]
async fn the_users_of_a_route_reach_the_nodes_and_stay_valid() {
    let fixture = Fixture::new();
    let web = routed("web", "a.example", |it| it.basic_auth = "users".into());
    assert_refused(fixture.create_service(web.clone()).await, "users not found");
    let request = CreateFileRequest { spec: users(USERS) };
    fixture.control.create_secret(request).await.unwrap();
    fixture.create_service(web).await.unwrap();
    let request = UpdateFileRequest {
        r#ref: "users".to_owned(),
        spec: users("ann:password"),
        ..UpdateFileRequest::default()
    };
    assert_refused(fixture.control.update_secret(request).await, "htpasswd -nB");
    let r#ref = "users".to_owned();
    let removed = fixture.control.remove_secret(RemoveFileRequest { r#ref });
    assert_refused(removed.await, "in use");
    let sent = assets::of(&fixture.consensus.store().state(), "node", true);
    let sent = sent.certificates.unwrap().users.remove(0);
    assert_eq!(
        (&*sent.secret, &*sent.hashes["ann"]),
        ("users", &USERS[4..])
    );
}

#[tokio::test]
async fn an_authentication_service_needs_a_route_to_its_port() {
    let fixture = Fixture::new();
    let web = |port| {
        routed("web", "a.example", |it| {
            it.forward_auth = Some(ForwardAuth {
                service: "sso".to_owned(),
                port,
                ..ForwardAuth::default()
            });
        })
    };
    assert_refused(fixture.create_service(web(80)).await, "a service sso");
    let sso = routed("sso", "login.example", |_| {});
    fixture.create_service(sso).await.unwrap();
    assert_refused(fixture.create_service(web(81)).await, "to port 81");
    fixture.create_service(web(80)).await.unwrap();
    let request = RemoveServiceRequest {
        r#ref: "sso".to_owned(),
        version: 0,
    };
    let removed = fixture.control.remove_service(request).await.unwrap();
    assert!(metadata::warnings(&removed)[0].contains("a.example of service web"));
}

#[tokio::test]
async fn a_wildcard_needs_a_secret_unless_trusted_proxies_terminate_tls() {
    let fixture = Fixture::new();
    let set = async |trusted_proxies: Option<TrustedProxies>| {
        let request = UpdateClusterRequest {
            version: fixture.control.get_cluster().await.unwrap().version(),
            spec: Some(ClusterSpec {
                trusted_proxies,
                ..ClusterSpec::default()
            }),
        };
        let updated = fixture.control.update_cluster(request).await;
        updated.map(|cluster| cluster.spec.unwrap().trusted_proxies)
    };
    let web = routed("web", "*.a.example", |_| {});
    assert_refused(fixture.create_service(web.clone()).await, "tls-secret");
    assert_eq!(set(Some(TrustedProxies::default())).await.unwrap(), None);
    let proxies = Some(TrustedProxies {
        networks: vec!["192.0.2.7".to_owned()],
        terminate_tls: true,
    });
    set(proxies.clone()).await.unwrap();
    assert_eq!(set(None).await.unwrap(), proxies);
    fixture.create_service(web).await.unwrap();
    assert_refused(set(Some(TrustedProxies::default())).await, "*.a.example");
}

#[tokio::test]
async fn a_dropped_rule_gives_a_warning() {
    let fixture = Fixture::new();
    let spec = Some(routed("web", "a.example", |it| it.allow.push("::1".into())));
    let created = fixture
        .control
        .create_service(CreateServiceRequest { spec });
    let created = created.await.unwrap();
    let web = created.service.unwrap();
    let request = UpdateServiceRequest {
        replace_route_options: true,
        version: web.version(),
        service_id: web.id,
        spec: Some(routed("web", "a.example", |_| {})),
    };
    let updated = fixture.control.update_service(request).await.unwrap();
    let warnings = metadata::warnings(&updated).join("\n");
    assert!(
        warnings.contains("no longer protected by allow"),
        "{warnings}"
    );
}

#[tokio::test]
async fn a_client_that_knows_no_options_removes_none() {
    let fixture = Fixture::new();
    let guarded = routed("web", "a.example", |it| it.allow = vec!["10.0.0.1".into()]);
    let service = fixture.create_service(guarded).await.unwrap();
    let update = |replace_route_options| {
        fixture.control.update_service(UpdateServiceRequest {
            service_id: service.id.clone(),
            version: service.version(),
            spec: Some(routed("web", "a.example", |it| it.max_body = 1)),
            replace_route_options,
        })
    };
    let refusal = update(false).await.unwrap_err();
    assert!(refusal.message().contains("may be too old"), "{refusal}");
    let updated = update(true).await.unwrap().into_inner();
    assert!(updated.spec.unwrap().routes()[0].allow.is_empty());
}
