use std::net::Ipv4Addr;

use super::*;
use crate::gateway::replies::routing::ROUTES_MAX;
use crate::host::route::{ListedRule, Mark};

const DEFAULT: &str = "0.0.0.0/0";

/// Describes a host with the interfaces `eth1` to `eth40`, the ingress interface and these routes:
/// (table, destination, interface number, router).
fn host(routes: &[(u32, &str, u32, &str)]) -> Routing {
    let link = |index, name| Link {
        index,
        name,
        ..Link::default()
    };
    let links = (1..=40).map(|index| link(index, format!("eth{index}")));
    let links = links.chain([link(99, INGRESS.to_owned())]).collect();
    let mut routing = Routing::new(Family::V4, links, |link| link.name == INGRESS, &[]);
    routing.rules = vec![rule(0, 255), rule(32766, MAIN)];
    for (metric, &(table, destination, link, router)) in (0..).zip(routes) {
        let hop = NextHop {
            table,
            destination: destination.parse().unwrap(),
            link,
            router: router.parse().ok(),
            mtu: 0,
        };
        routing.add(hop, metric);
    }
    routing
}

fn rule(priority: u32, table: u32) -> ListedRule {
    ListedRule {
        priority,
        table,
        ..ListedRule::default()
    }
}

fn planned(routing: &Routing) -> Plan {
    plan(routing, &mut Slots::default())
}

/// Returns the routes of the path that `evidence` selects on an interface.
fn routes(plan: &Plan, link: &str, evidence: Evidence) -> Vec<String> {
    let mut paths = plan.paths.iter();
    let path = paths.find(|path| path.link == link && path.evidence.contains(&evidence));
    let table = table_of(path.unwrap().slot);
    let routes = plan.routes.iter().filter(|hop| hop.table == table);
    routes
        .map(|hop| match hop.router {
            Some(router) => format!("{} via {router}", hop.destination),
            None => hop.destination.to_string(),
        })
        .collect()
}

#[test]
fn each_interface_gets_its_routes_from_all_tables() {
    let plan = planned(&host(&[
        (MAIN, DEFAULT, 1, "192.0.2.254"),
        (MAIN, DEFAULT, 2, "198.51.100.254"),
        (MAIN, "198.51.100.0/24", 2, ""),
        (52, "100.64.0.4/32", 3, ""),
        (101, "10.255.0.0/16", 99, ""),
    ]));
    let of = |link| routes(&plan, link, Evidence::Interface);
    assert_eq!(of("eth1"), ["0.0.0.0/0 via 192.0.2.254"]);
    assert_eq!(
        of("eth2"),
        ["0.0.0.0/0 via 198.51.100.254", "198.51.100.0/24"]
    );
    assert_eq!(of("eth3"), ["100.64.0.4/32"]);
    assert_eq!(plan.paths.len(), 3);
    assert_eq!(plan.own_subnets, ["10.255.0.0/16".parse().unwrap()]);
}

#[test]
fn routers_on_one_interface_are_told_apart_by_mac_address_and_called_address() {
    let mut routing = host(&[
        (7, DEFAULT, 1, "192.0.2.253"),
        (7, "10.0.0.0/8", 1, "192.0.2.253"),
        (MAIN, DEFAULT, 1, "192.0.2.254"),
    ]);
    let called = "192.0.2.7/32".parse().unwrap();
    routing.rules.push(ListedRule {
        source: Some(called),
        ..rule(1000, 7)
    });
    routing.macs.insert((1, [192, 0, 2, 253].into()), [2; 6]);
    let plan = planned(&routing);
    let second = ["0.0.0.0/0 via 192.0.2.253", "10.0.0.0/8 via 192.0.2.253"];
    assert_eq!(routes(&plan, "eth1", Evidence::Sender([2; 6])), second);
    assert_eq!(routes(&plan, "eth1", Evidence::Called(called)), second);
    let first = ["0.0.0.0/0 via 192.0.2.254"];
    assert_eq!(routes(&plan, "eth1", Evidence::Interface), first);
}

#[test]
fn our_rules_precede_those_of_the_host() {
    for (first, expected) in [(5270, [99, 100]), (98, [96, 97]), (1, [0, 0])] {
        let mut routing = host(&[(MAIN, DEFAULT, 1, "")]);
        routing.rules.extend([rule(first, 52), rule(5, CONTAINERS)]);
        let plan = planned(&routing);
        let rules = plan.rules(Family::V4);
        assert_eq!([rules[0].priority, rules[1].priority], expected);
    }
}

#[test]
fn requests_in_a_vrf_are_routed_to_containers() {
    let mut routing = host(&[(10, DEFAULT, 1, "192.0.2.254")]);
    routing.links.get_mut(&1).unwrap().master = Some(2);
    routing.links.get_mut(&2).unwrap().kind = "vrf".to_owned();
    let plan = planned(&routing);
    let rules = plan.rules(Family::V4).into_iter();
    let inputs = rules.filter_map(|rule| rule.arrives_by.filter(|_| rule.table == CONTAINERS));
    assert_eq!(inputs.collect::<Vec<_>>(), ["eth2", "eth1"]);
}

#[test]
fn a_large_table_is_reduced_to_its_shortest_prefixes_and_direct_routes() {
    let many: Vec<_> = (0..5000)
        .map(|n| format!("{}/24", Ipv4Addr::from((11 << 24) + (n << 8))))
        .collect();
    let many = many.iter().map(|to| (MAIN, to.as_str(), 1, "192.0.2.254"));
    let few = [
        (MAIN, DEFAULT, 1, "192.0.2.254"),
        (MAIN, "192.0.2.252/30", 1, ""),
    ];
    let plan = planned(&host(&many.chain(few).collect::<Vec<_>>()));
    let kept = routes(&plan, "eth1", Evidence::Interface);
    assert_eq!(kept.len(), ROUTES_MAX + 1);
    assert_eq!(kept[0], "0.0.0.0/0 via 192.0.2.254");
    assert_eq!(kept[ROUTES_MAX], "192.0.2.252/30");
}

#[test]
fn a_path_keeps_its_slot_and_an_uplink_always_gets_one() {
    let mut slots = Slots::default();
    let mut slot_of = |routes: &[_], link: &str| {
        let paths = plan(&host(routes), &mut slots).paths;
        assert!(paths.len() <= PATHS_MAX);
        paths
            .iter()
            .find(|path| path.link == link)
            .map(|path| path.slot)
    };
    let lan = |link| (MAIN, "10.0.0.0/24", link, "");
    assert_eq!(slot_of(&[lan(1), lan(2)], "eth2"), Some(1));
    assert_eq!(slot_of(&[lan(3)], "eth3"), Some(2));
    assert_eq!(slot_of(&[lan(2)], "eth2"), Some(1));
    let mut many: Vec<_> = (1..40).map(lan).collect();
    assert_eq!(slot_of(&many, "eth39"), None);
    many.push((MAIN, DEFAULT, 40, ""));
    assert_eq!(slot_of(&many, "eth40"), Some(30));
}

#[test]
fn the_reverse_path_filter_uses_marks_only_where_that_is_needed_and_harmless() {
    let needs = |routing: &Routing| {
        ["0", "1", "2"].map(|mode| planned(routing).needs_mark_in_filter("eth1", mode))
    };
    assert_eq!(needs(&host(&[(7, DEFAULT, 1, "")])), [false, true, true]);
    let mut routing = host(&[(MAIN, DEFAULT, 1, "")]);
    assert_eq!(needs(&routing), [false, true, false]);
    routing.rules.push(ListedRule {
        marked: Some(Mark::exactly(1)),
        ..rule(200, 7)
    });
    assert_eq!(needs(&routing), [false; 3]);
    let rules = routing.rules;
    for (routes, is_harmless) in [
        (&[(7, DEFAULT, 1, "")][..], true),
        (&[(7, DEFAULT, 2, "")], false),
        (&[(7, DEFAULT, 1, ""), (7, "10.0.0.0/8", 2, "")], false),
    ] {
        let mut routing = host(routes);
        routing.rules.clone_from(&rules);
        assert_eq!(needs(&routing)[1], is_harmless, "{routes:?}");
    }
}
