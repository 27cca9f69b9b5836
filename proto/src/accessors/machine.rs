//! Accessors for the machine on which a node last registered.

use std::net::IpAddr;

use crate::v1::{Node, NodeMachine};

impl NodeMachine {
    /// Maximum length of `earlier_boots`.
    pub const EARLIER_BOOTS_MAX: usize = 32;
}

impl Node {
    /// Returns the node's machine; `None` until its agent has reported it.
    #[must_use]
    pub fn machine(&self) -> Option<&NodeMachine> {
        self.description.as_ref()?.machine.as_ref()
    }

    /// Returns the IP address by which an operator finds the node's machine.
    #[must_use]
    pub fn machine_addr(&self) -> &str {
        let seen = self.status.as_ref().map_or("", |status| &status.addr);
        let is_useful = seen.parse::<IpAddr>().is_ok_and(|ip| !ip.is_loopback());
        match &self.description {
            Some(description) if !is_useful => &description.data_path_addr,
            _ => seen,
        }
    }
}
