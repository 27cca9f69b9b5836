//! Warns of changes to routes that may not do what their author expects. Pure.

use swarm_proto::level::SITES;
use swarm_proto::routes::withheld_hosts;
use swarm_proto::v1::Route;
use swarm_store::State;

/// Returns the warning for an address that has lost these access rules.
pub(in crate::control) fn unprotected((address, rules): (String, String)) -> String {
    format!(
        "{address} is no longer protected by {rules}: a route inherits no rule from the one that it replaces or from a shorter prefix, so give this address a route with the rules that it should keep"
    )
}

/// Returns the warnings about older nodes for a service whose routes change from `old` to `new`.
pub(in crate::control) fn warnings(state: &State, old: &[Route], new: &[Route]) -> Vec<String> {
    let changed: Vec<&Route> = new.iter().filter(|it| !old.contains(it)).collect();
    let mut all = Vec::new();
    if !changed.is_empty()
        && let Some(node) = state.node_older_than(SITES)
    {
        let others = state.routes().map(|it| it.1).filter(|it| !old.contains(it));
        let withheld = withheld_hosts(others.chain(new));
        for route in changed {
            let effect = if withheld.contains(route.host.as_str()) {
                "serves no route"
            } else if route.has_site_options() {
                "ignores the header, affinity and timeout"
            } else {
                continue;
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
