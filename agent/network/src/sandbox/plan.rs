//! Validates a sandbox spec, without any I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_sys::owner::Owner;

use crate::error::NetworkError;
use crate::gateway::{BridgeAttachment, BridgeUser, PublishedPort};
use crate::host::family::Family;
use crate::host::netns::Netns;
use crate::host::route::Mac;
use crate::model::{SandboxAttachment, SandboxSpec};
use crate::naming::short;

/// A validated sandbox spec.
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxPlan {
    /// The original spec.
    pub spec: SandboxSpec,
    /// The cluster networks and the primary address on each, in interface order.
    pub attachments: Vec<(NetworkId, IpNet)>,
    /// The IPv6 addresses of dual-stack endpoints.
    pub second: BTreeMap<NetworkId, IpNet>,
    /// The host bridges, in interface order.
    pub bridges: Vec<BridgeAttachment>,
    /// The host-mode published ports.
    pub host_ports: Vec<PublishedPort>,
    /// The ingress network and the address on it, if ports are published there.
    pub ingress: Option<(NetworkId, IpNet)>,
}

impl SandboxPlan {
    /// Validates a spec, before any change to the kernel. `is_bridge` identifies host bridges.
    pub fn parse(
        spec: &SandboxSpec,
        is_bridge: impl Fn(&NetworkId) -> bool,
    ) -> Result<Self, NetworkError> {
        let id = spec.owner.as_str();
        // Accept only a short alphanumeric ID, because it is used as a file name.
        if id.is_empty() || id.len() > 64 || !id.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return Err(NetworkError::Invalid(format!("invalid sandbox ID {id:?}")));
        }
        let parsed = |addr: &str| -> Result<IpNet, NetworkError> {
            addr.parse().map_err(|_| {
                NetworkError::Invalid(format!(
                    "{}: {:?} is not an address in CIDR notation",
                    spec.owner.describe(),
                    addr
                ))
            })
        };
        let ingress = match &spec.ingress {
            Some(attachment) => Some((attachment.network_id.clone(), parsed(&attachment.addr)?)),
            None => None,
        };
        let mut attachments: Vec<(NetworkId, IpNet)> = Vec::new();
        let mut bridges = Vec::new();
        let mut second = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for attachment in &spec.attachments {
            if !seen.insert(&attachment.network_id) {
                return Err(NetworkError::Invalid(format!(
                    "{}: network {} is listed more than once",
                    spec.owner.describe(),
                    attachment.network_id
                )));
            }
            if is_bridge(&attachment.network_id) {
                bridges.push(parse_bridge(spec, attachment)?);
            } else {
                attachments.push((attachment.network_id.clone(), parsed(&attachment.addr)?));
                if !attachment.addr6.is_empty() {
                    second.insert(attachment.network_id.clone(), parsed(&attachment.addr6)?);
                }
            }
        }
        let host_ports = spec
            .host_ports
            .iter()
            .map(PublishedPort::parse)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            spec: spec.clone(),
            attachments,
            second,
            bridges,
            host_ports,
            ingress,
        })
    }

    /// Returns the sandbox's addresses on a cluster network, IPv4 first.
    pub fn addrs(&self, network: &NetworkId) -> Vec<IpNet> {
        let first = self
            .attachments
            .iter()
            .chain(&self.ingress)
            .filter(|(id, _)| id == network);
        first
            .map(|(_, addr)| addr)
            .chain(self.second.get(network))
            .copied()
            .collect()
    }

    fn attachment(&self, network: &NetworkId) -> Option<&SandboxAttachment> {
        let mut attachments = self.spec.attachments.iter();
        attachments.find(|attachment| attachment.network_id == *network)
    }

    pub fn gateway_priority(&self, network: &NetworkId) -> i64 {
        self.attachment(network)
            .map_or(0, |attachment| attachment.gateway_priority)
    }

    /// Returns the MAC address that is requested on a network, if it is valid.
    pub fn requested_mac(&self, network: &NetworkId) -> Option<Mac> {
        parse_mac(&self.attachment(network)?.mac).ok()?
    }

    /// Returns the interface names that are requested.
    pub fn interface_names(&self) -> BTreeMap<NetworkId, String> {
        let named = self.spec.attachments.iter().filter_map(|attachment| {
            let name = attachment.options.interface_name.clone()?;
            Some((attachment.network_id.clone(), name))
        });
        named.collect()
    }

    /// Returns the sandbox's IPv6 addresses with their networks.
    pub fn ipv6(&self) -> impl Iterator<Item = (&NetworkId, IpAddr)> {
        let all = self
            .attachments
            .iter()
            .map(|(id, addr)| (id, addr))
            .chain(&self.second);
        all.map(|(id, addr)| (id, addr.addr()))
            .filter(|(_, addr)| addr.is_ipv6())
    }

    /// Returns the address families that need nftables rules. DNS always needs IPv4.
    pub fn families(&self) -> &'static [Family] {
        if self.ipv6().next().is_some() {
            &Family::BOTH
        } else {
            &[Family::V4]
        }
    }

    /// Returns the cluster networks in interface order, without the ingress network.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.attachments.iter().map(|(network, _)| network)
    }

    /// Returns the cluster networks, including the ingress network.
    pub fn networks_and_ingress(&self) -> impl Iterator<Item = &NetworkId> {
        self.networks()
            .chain(self.ingress.iter().map(|(network, _)| network))
    }

    /// Returns the bridge networks in interface order.
    pub fn bridge_networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.bridges.iter().map(|attachment| &attachment.network)
    }

    /// Returns the cluster networks that the plan `new` omits or lists with a different address.
    pub fn dropped_by(&self, new: &Self) -> Vec<&NetworkId> {
        let stays = |network: &NetworkId| {
            new.networks().any(|id| id == network) && new.addrs(network) == self.addrs(network)
        };
        self.networks().filter(|network| !stays(network)).collect()
    }

    /// Returns the bridge attachments and host ports that the sandbox in `netns` requests.
    pub fn bridge_user<'a>(&'a self, netns: &'a Netns) -> BridgeUser<'a> {
        BridgeUser {
            owner: &self.spec.owner,
            netns,
            attachments: &self.bridges,
            ports: &self.host_ports,
        }
    }
}

fn parse_bridge(
    spec: &SandboxSpec,
    attachment: &SandboxAttachment,
) -> Result<BridgeAttachment, NetworkError> {
    if !attachment.addr6.is_empty() {
        let text = "bridge networks do not support IPv6: --ip6 needs a cluster network created with --ipv6";
        return Err(NetworkError::Invalid(text.to_owned()));
    }
    let addr = attachment.addr.split('/').next().unwrap_or_default();
    let addr = match addr {
        "" => None,
        addr => Some(
            addr.parse()
                .map_err(|_| NetworkError::Invalid(format!("invalid IPv4 address: {addr:?}")))?,
        ),
    };
    let names = match &spec.owner {
        Owner::Container(id) => vec![spec.name.clone(), short(&docker_id(id)).to_owned()],
        _ => vec![spec.name.clone()],
    };
    Ok(BridgeAttachment {
        network: attachment.network_id.clone(),
        addr,
        mac: parse_mac(&attachment.mac)?,
        names: names
            .into_iter()
            .chain(attachment.aliases.clone())
            .collect(),
        priority: attachment.gateway_priority,
    })
}

/// Parses a unicast MAC address; `None` for an empty string.
///
/// # Errors
/// Fails if the text is not such an address.
pub fn parse_mac(text: &str) -> Result<Option<Mac>, NetworkError> {
    if text.is_empty() {
        return Ok(None);
    }
    let wrong = || NetworkError::Invalid(format!("invalid MAC address: {text:?}"));
    let parts: Vec<&str> = text.split([':', '-']).collect();
    let mut mac = Mac::default();
    if parts.len() != mac.len() {
        return Err(wrong());
    }
    for (byte, part) in mac.iter_mut().zip(parts) {
        *byte = match part.len() {
            2 => u8::from_str_radix(part, 16).map_err(|_| wrong())?,
            _ => return Err(wrong()),
        };
    }
    // Reject multicast and all-zero addresses.
    if mac[0] & 1 == 1 || mac == Mac::default() {
        return Err(wrong());
    }
    Ok(Some(mac))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sandbox;

    fn parse(attachment: SandboxAttachment) -> Result<SandboxPlan, NetworkError> {
        let spec = SandboxSpec {
            attachments: vec![attachment],
            ..sandbox(Owner::Container("c1".into()), &[])
        };
        SandboxPlan::parse(&spec, |id| id.as_str() == "bridge")
    }

    #[test]
    fn a_bridge_attachment_keeps_the_requested_addresses_and_aliases() {
        let any = parse(SandboxAttachment::new("bridge".into(), "")).unwrap();
        assert_eq!((any.bridges[0].addr, any.bridges[0].mac), (None, None));
        let attachment = SandboxAttachment {
            mac: "02:42:ac:11:00:09".to_owned(),
            aliases: vec!["db".to_owned()],
            ..SandboxAttachment::new("bridge".into(), "172.17.0.9/16")
        };
        let requested = parse(attachment).unwrap();
        let requested = &requested.bridges[0];
        assert_eq!(requested.addr, Some([172, 17, 0, 9].into()));
        assert_eq!(requested.mac, Some([2, 0x42, 0xac, 0x11, 0, 9]));
        assert_eq!(requested.names, ["web", short(&docker_id("c1")), "db"]);
        // An overlay's address comes from the managers.
        assert!(parse(SandboxAttachment::new("n1".into(), "")).is_err());
    }

    #[test]
    fn invalid_mac_addresses_are_rejected() {
        for bad in [
            "02:42",
            "zz:42:00:00:00:01",
            "01:00:5e:00:00:01",
            "00:00:00:00:00:00",
            "2:42:0:0:0:1",
        ] {
            let error = parse_mac(bad).unwrap_err().to_string();
            assert!(error.contains(bad), "{error}");
        }
    }

    #[test]
    fn a_network_is_dropped_if_it_is_omitted_or_its_address_changes() {
        let plan = |attachments: &[(&str, &str)]| {
            SandboxPlan::parse(&sandbox(Owner::Task("t1".into()), attachments), |_| false).unwrap()
        };
        let old = plan(&[
            ("a", "10.0.1.2/24"),
            ("b", "10.0.2.2/24"),
            ("c", "10.0.3.2/24"),
        ]);
        let new = plan(&[
            ("b", "10.0.2.9/24"),
            ("a", "10.0.1.2/24"),
            ("d", "10.0.4.2/24"),
        ]);
        assert_eq!(
            old.dropped_by(&new),
            [&NetworkId::from("b"), &NetworkId::from("c")]
        );
        assert!(old.dropped_by(&old).is_empty());
    }
}
