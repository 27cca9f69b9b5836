//! Ranks backends by distance, for the virtual IPs, published ports and routes of a service with
//! `--prefer-backends`. Callers pass only backends that can serve, so distant ones take over as soon
//! as the near ones fail or drain.

use std::net::IpAddr;

use swarm_proto::v1::{BackendPreference, EndpointEntry, ServiceEntry};

/// Returns the rank of `backend` for connections from the node of `client`; the lowest is preferred.
/// A node without a site shares it with no other node. Without a client, all ranks are equal.
pub fn distance(
    service: &ServiceEntry,
    client: Option<&EndpointEntry>,
    backend: &EndpointEntry,
) -> u32 {
    let Some(client) = client else { return 0 };
    let same_node = client.node_id == backend.node_id;
    let same_site = same_node || (!client.site.is_empty() && client.site == backend.site);
    match service.prefer_backends() {
        BackendPreference::Any => 0,
        BackendPreference::Site => u32::from(!same_site),
        BackendPreference::Node => u32::from(!same_node) + u32::from(!same_site),
    }
}

/// Keeps the backends with the lowest [`distance`] in each address family, in their order.
pub fn nearest<T>(backends: Vec<(u32, T)>, addr: impl Fn(&T) -> IpAddr) -> Vec<T> {
    let family = |backend: &T| usize::from(addr(backend).is_ipv6());
    let mut lowest = [u32::MAX; 2];
    for (distance, backend) in &backends {
        let known = &mut lowest[family(backend)];
        *known = u32::min(*known, *distance);
    }
    backends
        .into_iter()
        .filter(|(distance, backend)| *distance == lowest[family(backend)])
        .map(|(_, backend)| backend)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_precedes_its_site_and_unlabelled_nodes_share_no_site() {
        let places = [("1", "a"), ("2", "a"), ("3", "b"), ("4", ""), ("5", "")];
        let rows = places.map(|(node, site)| EndpointEntry {
            node_id: node.to_owned(),
            site: site.to_owned(),
            ..EndpointEntry::default()
        });
        let from = |client: usize, preference| {
            let mut service = ServiceEntry::default();
            service.set_prefer_backends(preference);
            rows.each_ref()
                .map(|row| distance(&service, rows.get(client), row))
        };
        assert_eq!(from(0, BackendPreference::Node), [0, 1, 2, 2, 2]);
        assert_eq!(from(0, BackendPreference::Site), [0, 0, 1, 1, 1]);
        assert_eq!(from(3, BackendPreference::Site), [1, 1, 1, 0, 1]);
        assert_eq!(from(0, BackendPreference::Any), [0; 5]);
        assert_eq!(from(9, BackendPreference::Node), [0; 5]);
    }

    #[test]
    fn a_near_backend_hides_none_of_another_address_family() {
        let all = vec![
            (2, "10.0.0.1"),
            (1, "10.0.0.2"),
            (2, "fd00::1"),
            (1, "10.0.0.3"),
        ];
        let kept = nearest(all, |addr| addr.parse().unwrap());
        assert_eq!(kept, ["10.0.0.2", "fd00::1", "10.0.0.3"]);
    }
}
