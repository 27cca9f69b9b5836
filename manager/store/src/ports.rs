//! The types of the index of published ports, and the rule for conflicts between services.

use std::net::IpAddr;

use imbl::{OrdMap, OrdSet};
use swarm_proto::ServiceId;
use swarm_proto::v1::{PortConfig, PublishMode, Service};

/// The services that publish each port, keyed by protocol and port number.
pub(crate) type Ports = OrdMap<(i32, u32), OrdSet<Holder>>;

/// A service that publishes a given port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder {
    pub(crate) service: ServiceId,
    /// Whether the port is published in host mode, that is, only on nodes that run the service's
    /// tasks. The scheduler prevents conflicts between host-mode ports.
    pub(crate) host: bool,
    pub(crate) address: String,
}

impl Holder {
    pub(crate) fn of(service: &str, port: &PortConfig) -> Self {
        Self {
            service: ServiceId::from(service),
            host: port.publish_mode() == PublishMode::Host,
            address: port.address.clone(),
        }
    }

    /// Returns whether the two services cannot both publish the same port number.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        let addresses = (
            self.address.parse::<IpAddr>(),
            other.address.parse::<IpAddr>(),
        );
        // An address that comes from a node label cannot be resolved here, so assume a conflict.
        let apart = matches!(addresses, (Ok(one), Ok(two)) if one != two);
        self.service != other.service && !(self.host && other.host) && !apart
    }
}

/// Returns the ID of the ingress network if the service publishes ingress ports.
pub(crate) fn ingress_of(service: &Service) -> Option<&str> {
    let endpoint = service.endpoint.as_ref()?;
    Some(endpoint.ingress_network.as_str()).filter(|network| !network.is_empty())
}
