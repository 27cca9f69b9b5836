//! Decides how a sandbox reaches external networks, without any I/O.
//!
//! A network whose details this node has not received is treated as an overlay that allows egress.

use swarm_proto::NetworkId;
use swarm_proto::network::Driver;
use swarm_proto::v1::NetworkSpec;

use super::plan::SandboxPlan;
use crate::gateway::{EgressRequest, Ipv6Addrs};
use crate::naming::is_standalone;
use crate::tables::Views;

/// Returns the sandbox's request for the gateway bridge. Returns `None` if a bridge network or a
/// macvlan router provides egress, if all its networks are internal, if it is isolated, or if
/// it is a standalone container without networks.
pub fn plan(
    sandbox: &SandboxPlan,
    views: &Views,
    has_egress_bridge: bool,
) -> Option<EgressRequest> {
    if sandbox.spec.isolated || has_egress_bridge || router(sandbox, views).is_some() {
        return None;
    }
    let is_needed = match sandbox.attachments.is_empty() {
        true => !is_standalone(&sandbox.spec.owner),
        false => sandbox
            .networks()
            .any(|id| !is(views, id, |spec| spec.internal)),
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
    let has_router = |spec: &NetworkSpec| spec.kind() == Driver::Macvlan && !spec.internal;
    sandbox.networks().find(|id| is(views, id, has_router))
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

    use swarm_sys::owner::Owner;

    use super::*;
    use crate::testing::{sandbox, view};

    fn views() -> Views {
        let networks = [
            ("open", "overlay", false),
            ("internal", "overlay", true),
            ("lan", "macvlan", false),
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
    fn a_published_task_does_not_use_a_macvlan_router() {
        let mut sandbox = task(&["open", "lan"]);
        assert_eq!(router(&sandbox, &views()), Some(&"lan".into()));
        sandbox.ingress = Some(("ingress".into(), "10.255.0.9/16".parse().unwrap()));
        assert_eq!(router(&sandbox, &views()), None);
        assert!(plan(&sandbox, &views(), false).is_some());
    }
}
