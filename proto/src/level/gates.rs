//! Everything that waits, or differs, while the previous release is in the cluster.
//!
//! A gate lasts for one release. The next one deletes it, with the code that names it.

use crate::v1::{Service, Task};

macro_rules! gates {
    ($($(#[$doc:meta])* $name:ident since $level:literal,)*) => {
        /// A behaviour that the previous release lacks.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Gate {
            $($(#[$doc])* $name,)*
        }

        impl Gate {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$name),*];

            /// The first level that has the behaviour.
            const fn since(self) -> u32 {
                match self {
                    $(Self::$name => $level,)*
                }
            }
        }
    };
}

gates! {
    /// Tasks without a network. The previous release would give them an open one.
    NoNetwork since 16,
    /// The audit of `exec` and terminals.
    Audit since 16,
    /// Overlays that are encrypted by default, and the test of the port before that switch.
    DefaultEncryption since 16,
    /// `NodeDescription::needs_relay`. Without it, every node counts as needing a relay.
    RelayNeeds since 16,
    /// The nftables tables that filter VXLAN and reset connections, which the previous release
    /// would neither update nor remove.
    PacketFilters since 16,
    /// Plans that say what `prune` and restores would do, and the confirmation of such a plan.
    ConfirmedPlans since 16,
    /// One rule for the data of all services. The previous release reads its rule from flags of the
    /// service, and from a task's `bound-volume` reason.
    DataRule since 16,
    /// All routes are in `ServiceEntry::routes`, and none in `withheld_routes`.
    WholeRouteRows since 16,
}

impl Gate {
    /// Whether a cluster, a node or a build with this feature level has the behaviour.
    #[must_use]
    pub const fn is_open(self, level: u32) -> bool {
        level >= self.since()
    }
}

/// Returns the feature level that an agent needs for this task; 0 = any.
#[must_use]
pub fn to_run(task: &Task) -> u32 {
    if task.has_no_network() {
        Gate::NoNetwork.since()
    } else {
        0
    }
}

impl Service {
    /// Sets the flags by which managers below [`Gate::DataRule`] follow today's rule for data.
    pub fn flag_data_rule(&mut self, cluster_level: u32) {
        if !Gate::DataRule.is_open(cluster_level) {
            self.protects_mounts = true;
            self.binds_directories = true;
            self.keeps_data = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::level::{LEVEL, PREVIOUS};

    #[test]
    fn no_gate_is_older_than_one_release() {
        for gate in Gate::ALL {
            assert!(
                !gate.is_open(PREVIOUS),
                "the previous release has {gate:?}: delete the gate, and the code for its absence"
            );
            assert!(gate.is_open(LEVEL), "{gate:?} is above this release");
        }
    }
}
