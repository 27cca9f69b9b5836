//! Client operations on networks.

use swarm_proto::v1::{
    CreateNetworkRequest, GetNetworkRequest, IpamOptions, IpamPool, NetworkSpec,
    RemoveNetworkRequest, UpdateNetworkRequest,
};
use tonic::Code;

use super::{Client, OWNED_MAX, Outcome, Owned, count, mark_in, marked};
use crate::check;

/// Prefix lengths of small networks, each with the replica limit of a service on it. All of a
/// client's services and their VIPs fit, but not while all update at once, so tasks must wait for
/// addresses that other tasks release.
const SMALL: [(u8, u64); 2] = [(27, 2), (28, 1)];

impl Client {
    pub(super) async fn create_network(&mut self) {
        if self
            .networks
            .values()
            .filter(|owned| !owned.removed)
            .count()
            >= OWNED_MAX
        {
            return;
        }
        self.made += 1;
        let name = format!("{}-n{}", self.name, self.made);
        let mark = self.mark();
        let small = self
            .rng
            .once_in(2)
            .then(|| SMALL[self.rng.below(2) as usize]);
        // Pick a subnet in the cluster's pool; it may collide with another client's.
        let place = self.rng.below(2048);
        let length = small.map_or(0, |(length, _)| length);
        let subnet = format!("10.0.{}.{}/{length}", place / 8, place % 8 * 32);
        let pool = IpamPool {
            subnet,
            ..Default::default()
        };
        let spec = Some(NetworkSpec {
            annotations: marked(&name, mark),
            driver: "overlay".to_owned(),
            internal: self.rng.once_in(4),
            ipam: small.map(|_| IpamOptions {
                configs: vec![pool],
                ..Default::default()
            }),
            ..Default::default()
        });
        self.networks.insert(
            name.clone(),
            Owned {
                maybe: vec![mark],
                replicas_max: small.map(|(_, most)| most),
                ..Owned::default()
            },
        );
        let outcome = self
            .write(|mut client| async move {
                client.create_network(CreateNetworkRequest { spec }).await
            })
            .await;
        match outcome {
            Outcome::Done(network) => {
                if let Some(owned) = self.networks.get_mut(&name) {
                    owned.acknowledged(mark);
                    owned.id = network.id;
                }
            }
            Outcome::Refused(_) => {
                self.networks.remove(&name);
            }
            Outcome::Unknown => {}
        }
    }

    pub(super) async fn remove_network(&mut self) {
        let names: Vec<String> = self
            .networks
            .iter()
            .filter(|(_, owned)| !owned.removed)
            .map(|(name, _)| name.clone())
            .collect();
        let Some(name) = self.rng.pick(&names).cloned() else {
            return;
        };
        let before = match self.networks.get_mut(&name) {
            Some(owned) => std::mem::replace(&mut owned.maybe_removed, true),
            None => return,
        };
        let reference = name.clone();
        let outcome = self
            .write(|mut client| async move {
                client
                    .remove_network(RemoveNetworkRequest { r#ref: reference })
                    .await
            })
            .await;
        let Some(owned) = self.networks.get_mut(&name) else {
            return;
        };
        match outcome {
            Outcome::Done(_) => owned.removed = true,
            Outcome::Refused(_) => owned.maybe_removed = before,
            Outcome::Unknown => {}
        }
    }

    /// Requests new WireGuard keys. The goal checks that the request reaches the network's nodes.
    pub(super) async fn rotate_keys(&mut self) {
        let Some(name) = self.pick_live(|client| &client.networks) else {
            return;
        };
        let request = UpdateNetworkRequest {
            r#ref: name,
            rotate_keys: true,
            ..Default::default()
        };
        self.write(|mut client| async move { client.update_network(request).await })
            .await;
    }

    pub(super) async fn read_network(&mut self, name: &str) -> bool {
        let request = GetNetworkRequest {
            r#ref: name.to_owned(),
            verbose: false,
        };
        let outcome = self
            .call(|mut client| async move { client.get_network(request).await })
            .await;
        let mark = match outcome {
            Outcome::Done(detail) => {
                let spec = detail.network.and_then(|network| network.spec);
                mark_in(spec.and_then(|spec| spec.annotations).as_ref())
            }
            Outcome::Refused(status) if status.code() == Code::NotFound => None,
            _ => return false,
        };
        count(|counts| counts.reads += 1);
        if let Some(owned) = self.networks.get_mut(name)
            && let Err(reason) = owned.observe(mark)
        {
            check::report_violation(format!("network {name}: {reason}"));
        }
        true
    }
}
