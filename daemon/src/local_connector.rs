//! Connects a manager's agent to its own manager without using the advertised address.

use std::sync::Arc;

use futures::future::BoxFuture;
use swarm_agent::session::Connector;
use swarm_identity::AddrError;
use swarm_identity::Identity;
use swarm_identity::identity::trust::Distrust;
use swarm_proto::v1::{NodeRole, SessionInfo};
use tonic::transport::Channel;

use crate::settings::Location;

/// A connector that replaces this manager's advertised address, which the host may be unable to
/// reach, with a local one. It follows promotions and demotions.
#[derive(Clone)]
pub(crate) struct LocalConnector {
    identity: Arc<Identity>,
    advertised: String,
    local: String,
}

impl LocalConnector {
    pub(crate) fn new(identity: Arc<Identity>, location: &Location) -> Self {
        Self {
            identity,
            advertised: location.settings.advertise_addr.to_string(),
            local: location.local_manager.to_string(),
        }
    }

    /// Returns the address to dial for the manager that advertises `addr`.
    pub(crate) fn route<'a>(&'a self, addr: &'a str) -> &'a str {
        // A worker may advertise the same address as a manager behind the same NAT.
        if addr == self.advertised && self.identity.role() == NodeRole::Manager {
            &self.local
        } else {
            addr
        }
    }
}

impl Connector for LocalConnector {
    fn channel(&self, addr: &str) -> Result<Channel, AddrError> {
        Connector::channel(&self.identity, self.route(addr))
    }

    fn learn(&self, info: &SessionInfo) {
        Connector::learn(&self.identity, info);
    }

    fn verify<'a>(
        &'a self,
        addr: &'a str,
        epoch: Option<u64>,
    ) -> BoxFuture<'a, Result<(), Distrust>> {
        Connector::verify(&self.identity, self.route(addr), epoch)
    }
}
