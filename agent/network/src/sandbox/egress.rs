//! Decides how a sandbox reaches external networks, without any I/O.
//!
//! A network whose details this node has not received is treated as an overlay that allows egress.

use std::cmp::Reverse;

use swarm_proto::NetworkId;
use swarm_proto::network::Driver;
use swarm_proto::v1::NetworkSpec;

use super::plan::SandboxPlan;
use crate::error::NetworkError;
use crate::gateway::{Egress, EgressRequest, Ipv6Addrs};
use crate::naming::is_standalone;
use crate::tables::Views;

/// Chooses what provides the sandbox's default route. `bridge` is the first among its bridge
/// networks that allow egress.
pub fn choose(sandbox: &SandboxPlan, views: &Views, bridge: Option<&NetworkId>) -> Egress {
    if let Some(request) = plan(sandbox, views, bridge.is_some()) {
        Egress::Gateway(request)
    } else if router(sandbox, views).is_some_and(|router| outranks(sandbox, router, bridge)) {
        Egress::Router
    } else {
        Egress::Bridge
    }
}

/// Fails if a priority asks for a macvlan router that the sandbox's published ports rule out.
pub fn check_priority(
    sandbox: &SandboxPlan,
    views: &Views,
    bridge: Option<&NetworkId>,
) -> Result<(), NetworkError> {
    let is_preferred = |network: &NetworkId| match bridge {
        Some(_) => outranks(sandbox, network, bridge),
        None => sandbox.gateway_priority(network) > 0,
    };
    if !sandbox.host_ports.is_empty() && best_macvlan(sandbox, views).is_some_and(is_preferred) {
        return Err(NetworkError::Invalid(
            "a macvlan network cannot be the default gateway of a container with published ports: lower its gw-priority, or publish no ports".to_owned(),
        ));
    }
    Ok(())
}

/// Whether a macvlan network provides the default route instead of `bridge`, which has one for IPv4.
fn outranks(sandbox: &SandboxPlan, network: &NetworkId, bridge: Option<&NetworkId>) -> bool {
    let has_ipv4 = sandbox.addrs(network).iter().any(|it| it.addr().is_ipv4());
    bridge.is_none_or(|bridge| {
        has_ipv4 && sandbox.gateway_priority(network) > sandbox.gateway_priority(bridge)
    })
}

/// Returns the sandbox's request for the gateway bridge. Returns `None` if a bridge network or a
/// macvlan router provides egress, if all its networks are internal, if it is isolated, or if
/// it is a standalone container without networks.
fn plan(sandbox: &SandboxPlan, views: &Views, has_egress_bridge: bool) -> Option<EgressRequest> {
    if sandbox.spec.isolated || has_egress_bridge || router(sandbox, views).is_some() {
        return None;
    }
    let is_needed = if sandbox.attachments.is_empty() {
        !is_standalone(&sandbox.spec.owner)
    } else {
        sandbox
            .networks()
            .any(|id| !is(views, id, |spec| spec.internal))
    };
    is_needed.then(|| EgressRequest {
        subnets: sandbox
            .attachments
            .iter()
            .map(|(_, addr)| addr.trunc())
            .collect(),
        ipv6: ipv6_addrs(sandbox, views),
    })
}

/// Returns the macvlan network whose router is the sandbox's default gateway. Returns `None` for a
/// sandbox with published ports, because its responses must leave through this host.
pub fn router<'a>(sandbox: &'a SandboxPlan, views: &Views) -> Option<&'a NetworkId> {
    if !sandbox.host_ports.is_empty() || sandbox.ingress.is_some() {
        return None;
    }
    best_macvlan(sandbox, views)
}

/// Returns the first macvlan network with the highest gateway priority that allows egress.
fn best_macvlan<'a>(sandbox: &'a SandboxPlan, views: &Views) -> Option<&'a NetworkId> {
    let has_router = |spec: &NetworkSpec| spec.kind() == Driver::Macvlan && !spec.internal;
    sandbox
        .networks()
        .filter(|id| is(views, id, has_router))
        .min_by_key(|id| Reverse(sandbox.gateway_priority(id)))
}

/// Returns a sandbox's IPv6 addresses, and whether each is routed rather than NATed.
pub fn ipv6_addrs(sandbox: &SandboxPlan, views: &Views) -> Ipv6Addrs {
    let is_routed = |spec: &NetworkSpec| spec.is_routed() && !spec.internal;
    sandbox
        .ipv6()
        .map(|(id, addr)| (addr, is(views, id, is_routed)))
        .collect()
}

fn is(views: &Views, network: &NetworkId, predicate: impl FnOnce(&NetworkSpec) -> bool) -> bool {
    views
        .get(network)
        .is_some_and(|view| view.network.is(predicate))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_proto::v1::PortConfig;
    use swarm_sys::owner::Owner;

    use super::*;
    use crate::gateway::PublishedPort;
    use crate::testing::{sandbox, view};

    fn views() -> Views {
        let networks = [
            ("open", "overlay", false),
            ("internal", "overlay", true),
            ("lan", "macvlan", false),
            ("wan", "macvlan", false),
        ];
        let views = networks.map(|(id, driver, internal)| {
            let spec = NetworkSpec {
                driver: driver.to_owned(),
                internal,
                ..NetworkSpec::default()
            };
            (id.into(), Arc::new(view(id, spec, &[])))
        });
        views.into()
    }

    fn attached(owner: Owner, networks: &[&str]) -> SandboxPlan {
        let attachments: Vec<_> = networks.iter().map(|id| (*id, "10.0.1.2/24")).collect();
        SandboxPlan::parse(&sandbox(owner, &attachments), |_| false).unwrap()
    }

    fn task(networks: &[&str]) -> SandboxPlan {
        attached(Owner::Task("t1".into()), networks)
    }

    #[test]
    fn the_gateway_bridge_is_used_only_if_egress_is_allowed_and_nothing_else_provides_it() {
        let uses_gateway = |sandbox: SandboxPlan| plan(&sandbox, &views(), false).is_some();
        assert!(uses_gateway(task(&[])));
        assert!(uses_gateway(task(&["internal", "open"])));
        assert!(uses_gateway(task(&["unknown"])));
        assert!(!uses_gateway(task(&["internal"])));
        assert!(!uses_gateway(task(&["open", "lan"])));
        assert!(!uses_gateway(attached(Owner::Container("c1".into()), &[])));
        assert_eq!(plan(&task(&["open"]), &views(), true), None);
    }

    #[test]
    fn the_gateway_priority_decides_among_routers_and_bridges() {
        let mut sandbox = task(&["lan", "wan"]);
        let bridge = Some(&NetworkId::from("bridge"));
        assert_eq!(router(&sandbox, &views()), Some(&"lan".into()));
        assert_eq!(choose(&sandbox, &views(), bridge), Egress::Bridge);
        sandbox.spec.attachments[1].gateway_priority = 1;
        assert_eq!(router(&sandbox, &views()), Some(&"wan".into()));
        assert_eq!(choose(&sandbox, &views(), bridge), Egress::Router);
        assert!(check_priority(&sandbox, &views(), bridge).is_ok());
        let port = PortConfig {
            target_port: 80,
            ..PortConfig::default()
        };
        sandbox
            .host_ports
            .push(PublishedPort::parse(&port).unwrap());
        assert!(check_priority(&sandbox, &views(), bridge).is_err());
    }

    #[test]
    fn a_router_without_ipv4_does_not_replace_a_bridge() {
        let mut sandbox = task(&["lan"]);
        sandbox.spec.attachments[0].gateway_priority = 1;
        sandbox.attachments[0].1 = "2001:db8::2/64".parse().unwrap();
        let bridge = Some(&NetworkId::from("bridge"));
        assert_eq!(choose(&sandbox, &views(), bridge), Egress::Bridge);
    }

    #[test]
    fn a_published_task_does_not_use_a_macvlan_router() {
        let mut sandbox = task(&["open", "lan"]);
        assert_eq!(router(&sandbox, &views()), Some(&"lan".into()));
        sandbox.ingress = Some(("ingress".into(), "10.255.0.9/16".parse().unwrap()));
        assert_eq!(router(&sandbox, &views()), None);
        assert!(plan(&sandbox, &views(), false).is_some());
    }
}
