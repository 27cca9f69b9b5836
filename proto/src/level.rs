//! Feature levels, which let this release share a cluster with the previous one.
//!
//! Each release has one level, which its nodes report. The cluster has one too: it is stored in Raft,
//! and the leader raises it once every manager runs the new release. Whatever depends on a level is
//! a [`Gate`].

mod gates;

pub use self::gates::{Gate, to_run};
use crate::v1::{Node, NodeDescription};

/// The feature level of this release. Each release increments it.
pub const LEVEL: u32 = 16;

/// The feature level of the previous release, the oldest that can share a cluster with this one.
/// The state machine must not use it, because it applies an entry in the same way in every release.
pub const PREVIOUS: u32 = LEVEL - 1;

/// The name of the previous release.
pub const PREVIOUS_RELEASE: &str = "0.6.0";

/// The text by which `swarm upgrade` reads the level of a `swarmd` that it cannot run. The level
/// and a line feed follow it.
pub const MARKER: &str = "swarmd feature level ";

/// Returns the two ways to upgrade a cluster whose managers are older than the previous release.
#[must_use]
pub fn jump_advice() -> String {
    format!(
        "either upgrade the cluster to {PREVIOUS_RELEASE} first, or stop swarmd on all managers, install this release on every node, and then start the managers; containers keep running both ways"
    )
}

/// The reason why an operation must wait for an upgrade.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpgradeNeeded {
    /// The cluster's level has not been raised yet.
    #[error("not all managers run this release yet: finish the upgrade with `swarm upgrade`")]
    Cluster,
    /// The node with this hostname is too old for the operation.
    #[error("node {0} runs an older release: finish the upgrade with `swarm upgrade`")]
    Node(String),
    /// The manager with this hostname runs, and is older than the previous release.
    #[error("manager {0} is too old to run beside this release: {advice}", advice = jump_advice())]
    Jump(String),
}

impl From<UpgradeNeeded> for tonic::Status {
    fn from(error: UpgradeNeeded) -> Self {
        Self::failed_precondition(error.to_string())
    }
}

impl NodeDescription {
    /// Returns the node's feature level; `None` until its agent has registered.
    #[must_use]
    pub fn reported_level(&self) -> Option<u32> {
        // The first release reports only its version. A joining node's placeholder has neither.
        let has_registered = self.feature_level > 0 || !self.engine_version.is_empty();
        has_registered.then(|| self.feature_level.max(1))
    }
}

impl Node {
    /// Returns the node's feature level; `None` until its agent has registered.
    #[must_use]
    pub fn reported_level(&self) -> Option<u32> {
        self.description.as_ref()?.reported_level()
    }

    /// Whether the node is older than the previous release. It then keeps its tasks, but gets no work.
    #[must_use]
    pub fn is_too_old(&self) -> bool {
        self.reported_level().is_some_and(|level| level < PREVIOUS)
    }

    /// Whether the node has reported a level at which `gate` is closed.
    #[must_use]
    pub fn lacks(&self, gate: Gate) -> bool {
        self.reported_level()
            .is_some_and(|level| !gate.is_open(level))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_has_its_own_level() {
        let minor: u32 = env!("CARGO_PKG_VERSION_MINOR").parse().unwrap();
        assert_eq!(LEVEL, minor + 9, "a new release increments LEVEL");
        assert_eq!(PREVIOUS_RELEASE, format!("0.{}.0", minor - 1));
    }

    #[test]
    fn a_node_is_too_old_only_if_it_has_said_so() {
        let is_too_old = |feature_level, version: &str| {
            let description = Some(NodeDescription {
                feature_level,
                engine_version: version.to_owned(),
                ..NodeDescription::default()
            });
            let node = Node {
                description,
                ..Node::default()
            };
            node.is_too_old()
        };
        assert!(is_too_old(0, "0.1.0"));
        assert!(is_too_old(PREVIOUS - 1, "0.5.0"));
        assert!(!is_too_old(PREVIOUS, PREVIOUS_RELEASE));
        assert!(!is_too_old(0, ""));
    }
}
