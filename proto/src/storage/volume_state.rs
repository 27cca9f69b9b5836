//! How volumes are presented to users: the states, names and warnings that the CLI, the diagnostics
//! and the metrics have in common.

use crate::blocker::Blocker;
use crate::v1::{
    ClusterVolume, Node, NodeState, TaskState, TaskStatus, VolumeBinding, VolumeScope,
};
use crate::volume_record::{EMPTY_COPY, OPTIONS_DIFFER};

/// Reason code of a task whose node has been trying to mount one of its volumes for some time.
pub const WAITS_FOR_VOLUME: &str = "waiting-for-volume";

/// The state of one copy of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeState {
    /// A container has it mounted.
    InUse,
    /// No container has it mounted.
    Unused,
    /// Its node is down.
    NodeDown,
    /// Its node is no longer a member of the cluster.
    NodeRemoved,
    /// Its node no longer reports it.
    Missing,
    /// A move is copying it to another node.
    Moving,
    /// A move has replaced this copy.
    Superseded,
    /// This copy follows the volume at an interval.
    Standby,
}

impl VolumeState {
    /// All states.
    pub const ALL: [Self; 8] = [
        Self::InUse,
        Self::Unused,
        Self::NodeDown,
        Self::NodeRemoved,
        Self::Missing,
        Self::Moving,
        Self::Superseded,
        Self::Standby,
    ];

    /// Returns the state's name, such as "in use".
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::InUse => "in use",
            Self::Unused => "unused",
            Self::NodeDown => "node down",
            Self::NodeRemoved => "node removed",
            Self::Missing => "missing",
            Self::Moving => "moving",
            Self::Superseded => "superseded",
            Self::Standby => "standby",
        }
    }
}

impl VolumeScope {
    /// All scopes.
    pub const ALL: [Self; 3] = [Self::Local, Self::Shared, Self::Ephemeral];

    /// Returns the scope's name, such as "local".
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Shared => "shared",
            Self::Ephemeral => "ephemeral",
        }
    }
}

impl ClusterVolume {
    /// Returns the state of the authoritative copy. `node` is the volume's node, if that is still a
    /// member.
    #[must_use]
    pub fn state(&self, node: Option<&Node>, is_moving: bool) -> VolumeState {
        let Some(node) = node else {
            return VolumeState::NodeRemoved;
        };
        if self.missing {
            VolumeState::Missing
        } else if node
            .status
            .iter()
            .any(|status| status.state() == NodeState::Down)
        {
            VolumeState::NodeDown
        } else if is_moving {
            VolumeState::Moving
        } else if self.details.iter().any(|details| details.in_use) {
            VolumeState::InUse
        } else {
            VolumeState::Unused
        }
    }
}

impl VolumeBinding {
    /// Returns the name of the slot: "db.1", or only the service's name if it is global.
    #[must_use]
    pub fn slot_name(&self) -> String {
        match self.slot {
            0 => self.service_name.clone(),
            slot => format!("{}.{slot}", self.service_name),
        }
    }
}

impl TaskStatus {
    /// Returns the warning about one of the task's volumes, if there is one, such as that it is a
    /// further, empty copy.
    #[must_use]
    pub fn volume_warning(&self) -> Option<&str> {
        let reason = self.reason.as_ref()?;
        // An agent joins several warnings into one reason with the code of the first, so the code
        // alone does not identify them all.
        let is_warning = [EMPTY_COPY, OPTIONS_DIFFER].contains(&reason.code.as_str())
            || (self.state() == TaskState::Running
                && matches!(reason.blocker(), Some(Blocker::Volume(_))));
        is_warning.then_some(&reason.message)
    }
}
