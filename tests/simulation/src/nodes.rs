//! The node that runs on each host, for inspection from outside its process.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_daemon::Node;

use crate::units::HostId;

thread_local! {
    static NODES: RefCell<BTreeMap<HostId, Arc<Node>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Records the node of a process that is starting.
pub fn register(host: HostId, node: Arc<Node>) {
    NODES.with(|nodes| nodes.borrow_mut().insert(host, node));
}

/// Returns the node that runs on the host, if any.
pub fn node(host: HostId) -> Option<Arc<Node>> {
    NODES.with(|nodes| nodes.borrow().get(&host).cloned())
}

/// Drops the node of a process that is being killed.
pub fn forget(host: HostId) {
    let node = NODES.with(|nodes| nodes.borrow_mut().remove(&host));
    drop(node);
}
