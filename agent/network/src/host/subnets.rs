//! The subnets that the host already uses, which the cluster must not allocate.

use std::collections::BTreeSet;
use std::io;

use ipnet::IpNet;

use super::route::Route;
use crate::OWN_LINKS;

/// Reads the subnets of the network namespace in which it was opened.
pub struct HostSubnets(Route);

impl HostSubnets {
    /// Opens a netlink socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        Route::open().map(Self)
    }

    /// Returns the subnets of all routes and addresses, except on swarm's own interfaces. This call
    /// blocks the thread.
    pub fn read(&self) -> io::Result<BTreeSet<IpNet>> {
        let mut found = self.0.unicast_routes()?;
        found.extend(self.0.connected_subnets()?);
        // Exclude swarm's own interfaces by name: after a restart, their subnets are not known yet.
        for name in OWN_LINKS {
            if let Some(own) = self.0.link(name)? {
                found.retain(|(index, _)| *index != own.index);
            }
        }
        Ok(found.into_iter().map(|(_, net)| net.trunc()).collect())
    }
}
