//! Accessors for copies of data, and for the restores that give them to slots.

use crate::v1::{
    CopyReach, CopyState, DataCopy, RestorePhase, VolumeAncestry, VolumeRestore, WantedData,
};
use crate::volume_record::volume_id;

/// What separates the name of a copy that its node has renamed from the name of its volume.
pub const SET_ASIDE: &str = ".superseded-";

/// Returns the name of the volume whose copy a node has renamed to `name`.
#[must_use]
pub fn original_name(name: &str) -> Option<&str> {
    let (original, suffix) = name.rsplit_once(SET_ASIDE)?;
    let is_number = |part: &str| part.parse::<u64>().is_ok();
    (!original.is_empty() && suffix.splitn(2, '-').all(is_number)).then_some(original)
}

impl DataCopy {
    /// Returns the ID of the superseded copy that a node lists under `local_id`.
    #[must_use]
    pub fn id_of_superseded(node_id: &str, local_id: &str) -> String {
        volume_id(&format!("superseded {node_id} {local_id}"))
    }

    /// Returns the ID of a node's standby of a volume.
    #[must_use]
    pub fn id_of_standby(node_id: &str, of_volume: &str) -> String {
        volume_id(&format!("standby {node_id} {of_volume}"))
    }

    /// Returns what identifies it among all copies, including backups.
    #[must_use]
    pub fn key(&self) -> &str {
        if self.is_backup() {
            &self.name
        } else {
            &self.id
        }
    }

    /// Whether it is a file of a backup.
    #[must_use]
    pub fn is_backup(&self) -> bool {
        self.state() == CopyState::Backup
    }

    /// Whether it is a volume with a record of its own, to which slots can be bound as it is.
    #[must_use]
    pub fn is_volume(&self) -> bool {
        !self.is_backup() && self.id == self.local_id
    }

    /// Whether a restore can read it now.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.reach() == CopyReach::Available
    }

    /// Returns the backups and copies from which its data stems.
    #[must_use]
    pub fn ancestry(&self) -> VolumeAncestry {
        self.ancestry.clone().unwrap_or_default()
    }
}

impl WantedData {
    /// Returns the copy that the slots get.
    #[must_use]
    pub fn source(&self) -> DataCopy {
        self.source.clone().unwrap_or_default()
    }
}

impl VolumeRestore {
    /// Whether the restore has not ended.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.is_pending() || self.phase() == RestorePhase::Relocating
    }

    /// Whether the slots have yet to be handed over.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        matches!(
            self.phase(),
            RestorePhase::Receiving | RestorePhase::Promoting
        )
    }

    /// Returns what each volume is to get.
    pub fn wanted(&self) -> impl Iterator<Item = &WantedData> {
        self.volumes.iter().flat_map(|it| &it.wanted)
    }

    /// Returns the names of the volumes, separated by commas.
    #[must_use]
    pub fn names(&self) -> String {
        let names: Vec<&str> = self.wanted().map(|it| it.name.as_str()).collect();
        names.join(", ")
    }

    /// Whether both are pending, and need the same name on one node or for one slot.
    #[must_use]
    pub fn competes_with(&self, other: &Self) -> bool {
        let collide = |own: &WantedData, theirs: &WantedData| {
            let mut replicas = own.slots.iter().filter(|it| it.slot != 0);
            own.name == theirs.name
                && (self.node_id == other.node_id || replicas.any(|it| theirs.slots.contains(it)))
        };
        self.is_pending()
            && other.is_pending()
            && self
                .wanted()
                .any(|own| other.wanted().any(|theirs| collide(own, theirs)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_numbered_suffix_marks_a_renamed_copy() {
        assert_eq!(original_name("db.superseded-0"), Some("db"));
        assert_eq!(original_name("a.b.superseded-12-3"), Some("a.b"));
        for other in ["db", "db.superseded-", "db.superseded-old", ".superseded-1"] {
            assert_eq!(original_name(other), None, "{other}");
        }
    }
}
