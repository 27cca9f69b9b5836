//! Warns of changes to routes that may not do what their author expects. Pure.

use swarm_proto::level::SITES;
use swarm_proto::routes::withheld_hosts;
use swarm_proto::v1::Route;
use swarm_store::State;

/// Returns the warnings for a service whose routes change from `old` to `new`.
pub(in crate::control) fn warnings(state: &State, old: &[Route], new: &[Route]) -> Vec<String> {
    let changed: Vec<&Route> = new.iter().filter(|it| !old.contains(it)).collect();
    let mut all = Vec::new();
    for route in &changed {
        let before = old.iter().filter(|it| it.has_address_of(route));
        let dropped = before
            .flat_map(rules)
            .filter(|it| !rules(route).contains(it));
        let (address, dropped) = (route.address(), Vec::from_iter(dropped).join(" and "));
        if !dropped.is_empty() {
            all.push(format!(
                "the route {address} is no longer protected by {dropped}: a route is replaced as a whole, so repeat the options that it should keep"
            ));
        }
    }
    if !changed.is_empty()
        && let Some(node) = state.node_older_than(SITES)
    {
        let others = state.routes().map(|it| it.1).filter(|it| !old.contains(it));
        let withheld = withheld_hosts(others.chain(new));
        for route in changed {
            let effect = match withheld.contains(route.host.as_str()) {
                true => "serves no route",
                false if route.has_site_options() => "ignores the header, affinity and timeout",
                false => continue,
            };
            let (name, host) = (&node.hostname, &route.host);
            all.push(format!(
                "node {name}, like each node below feature level {SITES}, {effect} of {host}: upgrade its swarmd"
            ));
        }
    }
    all.dedup();
    all
}

/// Names the access rules of `route`.
fn rules(route: &Route) -> Vec<&'static str> {
    let all = [
        ("allow", !route.allow.is_empty()),
        ("basic-auth", !route.basic_auth.is_empty()),
        ("forward-auth", route.forward_auth.is_some()),
    ];
    all.iter().filter(|it| it.1).map(|it| it.0).collect()
}
