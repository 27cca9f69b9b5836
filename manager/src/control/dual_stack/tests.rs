//! Tests of `dual_stack.rs`, through the Control API.

use swarm_proto::v1::{EndpointSpec, RollbackServiceRequest, UpdateServiceRequest};

use super::super::testing::{Fixture, service_spec};
use super::*;

fn spec(ports: &[(u32, &str)], label: Option<&str>) -> ServiceSpec {
    let ports = ports.iter().map(|(number, address)| PortConfig {
        target_port: 80,
        published_port: *number,
        address: (*address).to_owned(),
        ..PortConfig::default()
    });
    let mut spec = service_spec("web");
    spec.endpoint = Some(EndpointSpec {
        ports: ports.collect(),
        ..EndpointSpec::default()
    });
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.extend(label.map(|value| (IPV6_LABEL.to_owned(), value.to_owned())));
    spec
}

fn ports(service: &Service) -> &[PortConfig] {
    &service.endpoint.as_ref().unwrap().ports
}

fn flags(service: &Service) -> Vec<bool> {
    ports(service).iter().map(|port| port.dual_stack).collect()
}

async fn update(fixture: &Fixture, old: &Service, spec: ServiceSpec) -> Service {
    let request = UpdateServiceRequest {
        replace_route_options: true,
        service_id: old.id.clone(),
        version: old.version(),
        spec: Some(spec),
    };
    fixture
        .control
        .update_service(request)
        .await
        .unwrap()
        .into_inner()
}

/// Creates a service as an earlier release stored it: IPv4-only, and without the label.
async fn from_earlier_release(fixture: &Fixture, ports: &[(u32, &str)]) -> Service {
    let web = fixture.create_service(spec(ports, Some("false"))).await;
    update(fixture, &web.unwrap(), spec(ports, None)).await
}

#[tokio::test]
async fn a_new_port_on_all_addresses_is_dual_stack_and_resending_it_changes_nothing() {
    let fixture = Fixture::new();
    let sent = spec(&[(80, ""), (0, ""), (81, "0.0.0.0"), (82, "::1")], None);
    let web = fixture.create_service(sent.clone()).await.unwrap();
    assert_eq!(flags(&web), [true, true, false, false]);
    let again = update(&fixture, &web, sent).await;
    assert_eq!((&again.spec, again.revision), (&web.spec, web.revision));
}

#[tokio::test]
async fn an_existing_port_stays_ipv4_only_through_updates_and_rollbacks() {
    let fixture = Fixture::new();
    let web = from_earlier_release(&fixture, &[(80, ""), (0, "")]).await;
    let mut sent = spec(&[(80, ""), (30_000, ""), (443, "")], None);
    sent.endpoint.as_mut().unwrap().ports[0].dual_stack = true;
    let web = update(&fixture, &web, sent).await;
    assert_eq!(flags(&web), [false, false, true]);
    let web = update(&fixture, &web, spec(&[], None)).await;
    let request = RollbackServiceRequest {
        r#ref: web.id,
        ..RollbackServiceRequest::default()
    };
    let web = fixture
        .control
        .rollback_service(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(flags(&web), [false, false, true]);
}

#[tokio::test]
async fn the_label_opts_in_and_out_and_keeps_allocated_numbers() {
    let fixture = Fixture::new();
    let mut first = spec(&[(0, "")], None);
    first.annotations.get_or_insert_default().name = "first".to_owned();
    let first = fixture.create_service(first).await.unwrap();
    let mut web = from_earlier_release(&fixture, &[(0, "")]).await;
    let request = swarm_proto::v1::RemoveServiceRequest {
        r#ref: first.id,
        version: 0,
    };
    fixture.control.remove_service(request).await.unwrap();
    for (label, expected) in [(Some("true"), true), (None, true), (Some("false"), false)] {
        web = update(&fixture, &web, spec(&[(0, "")], label)).await;
        assert_eq!(
            (flags(&web), ports(&web)[0].published_port),
            (vec![expected], 30_001)
        );
    }
    let refused = fixture.create_service(spec(&[], Some("yes"))).await;
    assert!(
        refused
            .unwrap_err()
            .message()
            .contains("expected true or false")
    );
}

#[tokio::test]
async fn the_ipv4_wildcard_matches_an_existing_ipv4_only_port() {
    let fixture = Fixture::new();
    let web = from_earlier_release(&fixture, &[(80, "")]).await;
    let again = update(&fixture, &web, spec(&[(80, "0.0.0.0")], None)).await;
    assert_eq!(again.spec, web.spec);
}

#[tokio::test]
async fn a_wildcard_of_one_family_conflicts_only_within_that_family() {
    let fixture = Fixture::new();
    let both = spec(&[(80, "0.0.0.0"), (80, "::")], None);
    fixture.create_service(both).await.unwrap();
    for address in ["127.0.0.1", "::1"] {
        let mut other = spec(&[(80, address)], None);
        other.annotations.get_or_insert_default().name = "other".to_owned();
        let refused = fixture.create_service(other).await.unwrap_err();
        assert!(
            refused
                .message()
                .contains("already in use by service 'web'"),
            "{refused}"
        );
    }
}
