//! Checks the findings about routes, and their list.

use swarm_proto::level::PREVIOUS;
use swarm_proto::network::without_prefix;
use swarm_proto::v1::{GetRouteTrafficResponse, Node, Rights, Route, RouteTraffic, Service};
use swarm_store::testing::{create, network, update};

use super::world::{World, set_replicas};
use super::{explain, report_of};
use crate::routes;
use crate::traffic::tests::report;
use crate::view::View;

/// Adds the service "site", with two replicas and the route a.example.
fn with_route(allow: &[&str]) -> World {
    let mut world = World::new();
    let mut ingress = network("ingress", "ingress", "10.255.0.0/24");
    ingress.spec.get_or_insert_default().ingress = true;
    world.write(create(ingress));
    world.deploy("site", &[], |spec| {
        set_replicas(spec, 2);
        let route = Route {
            port: 80,
            allow: allow.iter().map(|it| (*it).to_owned()).collect(),
            ..Route::at("a.example")
        };
        spec.routes = Some(vec![route].into());
    });
    world.wait(600);
    world
}

fn send(world: &mut World, node: &str, traffic: RouteTraffic) {
    let traffic = RouteTraffic {
        address: "a.example".to_owned(),
        service: "site".to_owned(),
        ..traffic
    };
    world.host(node).routes = Some(GetRouteTrafficResponse {
        routes: vec![traffic],
        ..GetRouteTrafficResponse::default()
    });
}

fn findings(world: &World) -> Vec<String> {
    let all = report_of(world).findings.into_iter();
    all.map(|it| format!("{:?} {} {}", it.severity(), it.code, it.subject))
        .collect()
}

#[test]
fn refused_connections_are_one_finding_with_their_errors() {
    let mut world = with_route(&[]);
    let tasks = world.state().tasks().filter(|it| it.service_id == "site");
    let addrs = tasks.map(|it| format!("{}:80", without_prefix(&it.networks[0].addresses[0])));
    let addrs: Vec<String> = addrs.collect();
    let refusing = |addrs: &[String], errors| RouteTraffic {
        refusing: addrs.to_vec(),
        ..report(&[(0, errors); 6])
    };
    send(
        &mut world,
        "h1",
        refusing(&["10.255.0.250:80".to_owned()], 0),
    );
    assert_eq!(findings(&world), [""; 0]);
    send(&mut world, "h1", refusing(&addrs[..1], 0));
    assert_eq!(findings(&world), ["Warning route-refused service site"]);
    send(&mut world, "h2", refusing(&addrs, 9));
    assert_eq!(findings(&world), ["Error route-refused service site"]);
    assert_eq!(explain(&world, "site").code, "route-refused");
}

#[test]
fn errors_are_no_finding_beside_their_cause_or_after_all_tasks_were_replaced() {
    let mut world = with_route(&[]);
    send(&mut world, "h1", report(&[(0, 9); 6]));
    assert_eq!(findings(&world), ["Error route-errors service site"]);
    world.exit("site", "non-zero-exit", 1);
    assert_eq!(findings(&world), ["Error non-zero-exit service site"]);

    world.wait(200);
    let mut old = report(&[(0, 9); 6]);
    old.periods.iter_mut().for_each(|it| it.age += 45);
    send(&mut world, "h1", old);
    assert_eq!(findings(&world), [""; 0]);
}

#[test]
fn a_node_that_is_too_old_is_an_error_and_serves_no_routes_beside_access_rules() {
    for (allow, expected) in [(&[][..], true), (&["192.0.2.0/24"][..], false)] {
        let mut world = with_route(allow);
        let mut node = Node::clone(world.state().node("h4").unwrap());
        node.id = "old".to_owned();
        let description = node.description.get_or_insert_default();
        (description.hostname, description.feature_level) = ("h5".to_owned(), PREVIOUS - 1);
        world.write(create(node));
        assert!(findings(&world).contains(&"Error older-version node h5".to_owned()));
        let serves = |id| swarm_manager::assets::may_serve_routes(world.state(), id);
        assert_eq!((serves("old"), serves("h4")), (expected, true));
    }
}

#[test]
fn the_list_adds_up_the_nodes_and_keeps_to_the_scope() {
    let mut world = with_route(&[]);
    send(&mut world, "h1", report(&[(3, 1)]));
    send(&mut world, "h2", report(&[(5, 0), (1, 0)]));
    let view = View::new(world.state(), world.now);
    let listed = routes::list(&view, &world.facts, &Rights::default());
    let route = &listed.routes[0];
    assert_eq!((route.requests, route.errors), (10, 1));
    assert_eq!([&route.state, &route.certificate], ["ok", "missing"]);
    assert_eq!(listed.missing, ["h3", "h4"]);
    let limited = Rights {
        labels: [("team".to_owned(), "other".to_owned())].into(),
        ..Rights::default()
    };
    assert!(
        routes::list(&view, &world.facts, &limited)
            .routes
            .is_empty()
    );
}

#[test]
fn a_route_is_down_with_its_authentication_service() {
    let mut world = with_route(&[]);
    world.deploy("sso", &[], |spec| set_replicas(spec, 0));
    let mut site = Service::clone(world.state().service("site").unwrap());
    let routes = site.spec.as_mut().unwrap().routes.as_mut().unwrap();
    routes.routes[0]
        .forward_auth
        .get_or_insert_default()
        .service = "sso".to_owned();
    world.write(update(site));
    send(&mut world, "h1", report(&[(0, 9); 6]));
    let advice = report_of(&world).findings.remove(0).advice;
    assert!(advice.contains("swarm why sso"), "{advice}");
    let view = View::new(world.state(), world.now);
    let listed = routes::list(&view, &world.facts, &Rights::default());
    assert_eq!(listed.routes[0].state, "down");
}
