//! Decides which published ports of a service are open to IPv6 clients (`PortConfig::dual_stack`).
//!
//! A new port is dual-stack. A port that is already published keeps its setting, because an
//! IPv4-only firewall may be all that guards it. The label [`IPV6_LABEL`] overrides both rules. The
//! setting is stored in the spec, so a rollback restores it; the value that a client sends is ignored.

use std::net::Ipv4Addr;

use swarm_proto::ports::IPV6_LABEL;
use swarm_proto::v1::{PortConfig, Service, ServiceSpec};

/// Sets `dual_stack` on the ports of `spec`, which a client has sent to create a service or to
/// update `old`.
pub(super) fn assign(old: Option<&Service>, spec: &mut ServiceSpec) {
    let labels = spec.annotations.as_ref().map(|named| &named.labels);
    let label = labels.and_then(|labels| labels.get(IPV6_LABEL)?.parse().ok());
    // The endpoint has the allocated port numbers, and its spec has the requested ones.
    let endpoint = old.and_then(|old| old.endpoint.as_ref()).into_iter();
    let published: Vec<&PortConfig> = endpoint
        .flat_map(|given| {
            given
                .spec
                .iter()
                .flat_map(|spec| &spec.ports)
                .chain(&given.ports)
        })
        .collect();
    for port in spec
        .endpoint
        .iter_mut()
        .flat_map(|endpoint| &mut endpoint.ports)
    {
        assign_port(port, &published, label);
    }
}

fn assign_port(port: &mut PortConfig, published: &[&PortConfig], label: Option<bool>) {
    let at = |address: &str| {
        let mut found = published
            .iter()
            .filter(|old| old.address == address && is_same_port(old, port));
        found.next().map(|old| old.dual_stack)
    };
    let (on_all_addresses, is_published) = (at(""), at(&port.address).is_some());
    port.dual_stack = port.address.is_empty() && label.or(on_all_addresses).unwrap_or(true);
    // A port that is stored without an address and without `dual_stack` is IPv4-only already.
    if port.host_ip() == Some(Ipv4Addr::UNSPECIFIED.into())
        && !is_published
        && label != Some(true)
        && on_all_addresses == Some(false)
    {
        port.address.clear();
    }
}

/// Whether two configs stand for the same port of a node. The target port identifies a port whose
/// number the cluster chooses.
fn is_same_port(one: &PortConfig, other: &PortConfig) -> bool {
    (one.protocol, one.published_port) == (other.protocol, other.published_port)
        && (one.published_port != 0 || one.target_port == other.target_port)
}

#[cfg(test)]
mod tests;
