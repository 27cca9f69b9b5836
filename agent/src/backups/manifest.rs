//! Converts between a volume's record and the manifest of its archive.

use jiff::Timestamp;
use swarm_backup::manifest::{FORMAT, Lineage, Manifest, Owner, Ownership};
use swarm_proto::id::is_id;
use swarm_proto::image_volumes::KEPT_LABEL;
use swarm_proto::v1::{
    Volume, VolumeAccess, VolumeAncestor, VolumeAncestry, VolumeOwner, VolumeOwnership,
};
use swarm_proto::volume_record::SCOPE_LABEL;

/// The label by which `volume prune` recognises an anonymous volume.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";
/// The cluster ID in the backup of a rehearsal's volume.
const REHEARSAL_ID: &str = "rehearsal";

pub(super) fn describe(volume: Volume, hostname: &str, size: u64) -> Manifest {
    let owner = |VolumeOwner { service_id, labels }| Owner { service_id, labels };
    let id = volume.id();
    // The restored volume has no options or plugin from which a restriction could follow.
    let ownership = volume.restriction().or(volume.ownership);
    let mut claim = volume.claim.unwrap_or_default();
    if volume.rehearsal {
        // Restores then take the test data for another cluster's.
        REHEARSAL_ID.clone_into(&mut claim.as_of.get_or_insert_default().cluster_id);
    }
    Manifest {
        format: FORMAT,
        id,
        name: volume.name,
        node: hostname.to_owned(),
        time: format!("{:.0}", Timestamp::now()),
        size,
        labels: volume.labels,
        lineage: Some(Lineage::new(
            volume.serial,
            volume.ancestry.unwrap_or_default(),
            claim,
        )),
        ownership: ownership.map(|known| Ownership {
            access: known.access().as_str_name().to_owned(),
            owners: known.owners.into_iter().map(owner).collect(),
        }),
    }
}

/// Returns the record of a restored volume, which is always a named, local directory.
pub(super) fn restored(manifest: Manifest, name: &str) -> Volume {
    let owner = |Owner { service_id, labels }| VolumeOwner { service_id, labels };
    let ancestry = ancestry(&manifest);
    let mut labels = manifest.labels;
    labels.retain(|key, value| key != ANONYMOUS_LABEL && (key != SCOPE_LABEL || value == "local"));
    // Under another name, a slot's kept volume becomes an ordinary volume.
    if manifest.name != name {
        labels.remove(KEPT_LABEL);
    }
    Volume {
        name: name.to_owned(),
        created_at: Some(std::time::SystemTime::now().into()),
        labels,
        restored_from: Some(manifest.id).filter(|id| is_id(id)).unwrap_or_default(),
        serial: ancestry.first_serial,
        ancestry: Some(ancestry),
        ownership: manifest.ownership.map(|stored| VolumeOwnership {
            access: VolumeAccess::from_str_name(&stored.access)
                .unwrap_or(VolumeAccess::Admins)
                .into(),
            owners: stored.owners.into_iter().map(owner).collect(),
        }),
        ..Volume::default()
    }
}

/// Returns the backups from which the archive's data stems, starting with the archive itself.
fn ancestry(manifest: &Manifest) -> VolumeAncestry {
    let lineage = manifest.lineage.clone().unwrap_or_default();
    let mut ancestry = lineage.ancestry().through(VolumeAncestor {
        volume_id: manifest.id.clone(),
        serial: lineage.serial,
    });
    // The archive is untrusted, and these IDs reach the managers.
    ancestry.ancestors.retain(|it| is_id(&it.volume_id));
    ancestry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_volume_keeps_labels_and_owners_but_no_secret_or_scope() {
        let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let original = Volume {
            identity: "secret".to_owned(),
            options: [label("o", "password=secret")].into(),
            labels: [label("team", "a"), label(SCOPE_LABEL, "shared")].into(),
            ownership: Some(VolumeOwnership {
                access: VolumeAccess::Assigned.into(),
                owners: vec![VolumeOwner::default()],
            }),
            ..Volume::default()
        };
        let manifest = describe(original.clone(), "h1", 0);
        assert!(!format!("{manifest:?}").contains("secret"));
        let volume = restored(manifest, "copy");
        assert_eq!(volume.labels, [label("team", "a")].into());
        assert_eq!(volume.ownership, original.ownership);
        assert_eq!(volume.restored_from, original.id());
    }

    #[test]
    fn a_kept_volume_is_restored_as_such_only_under_its_own_name() {
        let kept = Volume {
            name: "db.1.data-0123abcd".to_owned(),
            labels: [(KEPT_LABEL.to_owned(), "/data".to_owned())].into(),
            ..Volume::default()
        };
        let labels = |name| restored(describe(kept.clone(), "h1", 0), name).labels;
        assert_eq!(labels(&kept.name), kept.labels);
        assert_eq!(labels("data"), [].into());
    }

    #[test]
    fn a_volume_that_only_admins_could_mount_stays_so() {
        let original = Volume {
            driver: "plugin".to_owned(),
            ..Volume::default()
        };
        let restriction = restored(describe(original, "h1", 0), "copy").restriction();
        assert_eq!(restriction.unwrap().access(), VolumeAccess::Admins);
    }

    fn ancestors(volume: &Volume) -> Vec<(String, u64)> {
        let all = volume.ancestry.clone().unwrap().ancestors.into_iter();
        all.map(|it| (it.volume_id, it.serial)).collect()
    }

    #[test]
    fn a_restored_volume_descends_from_each_backup_but_claims_no_slot() {
        let backed_up = |volume, identity: &str, serial| {
            let claim = swarm_proto::v1::SlotClaim {
                slots: vec![Default::default()],
                ..Default::default()
            };
            let (identity, claim) = (identity.to_owned(), Some(claim));
            describe(
                Volume {
                    identity,
                    serial,
                    claim,
                    ..volume
                },
                "h1",
                0,
            )
        };
        let first = backed_up(Volume::default(), "a", 7);
        assert_eq!(first.lineage.as_ref().unwrap().claim().slots.len(), 1);
        let second = backed_up(restored(first.clone(), "db"), "b", 9);
        let volume = restored(second.clone(), "db");
        assert_eq!(ancestors(&volume), [(second.id, 9), (first.id, 7)]);
        assert_eq!((volume.serial, volume.claim), (10, None));
    }

    #[test]
    fn a_manifest_without_lineage_or_a_valid_id_restores() {
        let id = Volume::default().id();
        for (id, expected) in [
            (&*id, vec![(id.clone(), 0)]),
            ("", vec![]),
            ("a\\u001b", vec![]),
        ] {
            let json = format!(
                r#"{{"format": 1, "id": "{id}", "name": "db", "node": "h1", "time": "2026-01-01T00:00:00Z",
                "size": 1, "labels": {{}}, "ownership": null}}"#
            );
            let volume = restored(serde_json::from_str(&json).unwrap(), "db");
            assert_eq!((ancestors(&volume), volume.serial), (expected, 1));
        }
    }
}
