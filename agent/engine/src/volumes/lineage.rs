//! Keeps the part of a volume's record that says where its data comes from, and numbers its backups.

use std::sync::Arc;

use swarm_proto::v1::{SlotClaim, Volume};

use super::{Result, Volumes, rules};

impl Volumes {
    /// Durably gives the volume the serial number of a new backup. Returns the record for that
    /// backup, which has `claim` if there is one.
    pub async fn number_backup(
        self: &Arc<Self>,
        name: &str,
        claim: Option<SlotClaim>,
    ) -> Result<Volume> {
        let name = name.to_owned();
        self.change(move |volumes| {
            let mut volume = volumes.get(&name)?;
            let claim = claim.or_else(|| volume.claim.clone());
            // The log index keeps the order if the record was rolled back along with its disk.
            let as_of = claim.as_ref().and_then(|claim| claim.as_of.as_ref());
            volume.serial = volume
                .serial
                .saturating_add(1)
                .max(as_of.map_or(0, |at| at.index));
            volumes.record(&volume)?;
            Ok(Volume { claim, ..volume })
        })
        .await
    }

    /// Durably records that a standby may get the data of `sent`.
    pub async fn note_round(self: &Arc<Self>, sent: Volume) -> Result<()> {
        self.change(move |volumes| match volumes.get(&sent.name)? {
            volume if volume.identity == sent.identity => volumes.record(&Volume {
                standby_serial: sent.serial,
                ..volume
            }),
            _ => Err(rules::no_such_volume(&sent.name)),
        })
        .await
    }
}

/// Updates the record of a volume that gets the data of `replacement`.
pub(super) fn inherit(volume: &mut Volume, replacement: Volume) {
    volume.rehearsal = replacement.rehearsal;
    if !replacement.restored_from.is_empty() && replacement.restored_from != volume.id() {
        volume.restored_from = replacement.restored_from;
    }
    if let Some(mut ancestry) = replacement.ancestry {
        ancestry.first_serial = ancestry.first_serial.max(volume.serial.saturating_add(1));
        volume.serial = ancestry.first_serial;
        (volume.ancestry, volume.claim) = (Some(ancestry), None);
    }
}

/// Returns the record for an empty volume in place of `missing`. It must not pass for a descendant
/// of a backup, or for a copy of Docker's volume.
pub(super) fn emptied(missing: Volume) -> Volume {
    Volume {
        restored_from: String::new(),
        ancestry: None,
        serial: 0,
        standby_serial: 0,
        imported_from: String::new(),
        imported_at: None,
        imported_nested: Vec::new(),
        ..missing
    }
}
