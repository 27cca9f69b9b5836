//! Converts between a volume's record and the manifest of its archive.

use jiff::Timestamp;
use swarm_archive::{FORMAT, Manifest, Owner, Ownership};
use swarm_proto::id::is_id;
use swarm_proto::v1::{Volume, VolumeAccess, VolumeOwner, VolumeOwnership};
use swarm_proto::volume_record::SCOPE_LABEL;

/// The label by which `volume prune` recognises an anonymous volume.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

pub(super) fn describe(volume: Volume, hostname: &str, size: u64) -> Manifest {
    let owner = |VolumeOwner { service_id, labels }| Owner { service_id, labels };
    let id = volume.id();
    // The restored volume has no options or plugin from which a restriction could follow.
    let ownership = volume.restriction().or(volume.ownership);
    Manifest {
        format: FORMAT,
        id,
        name: volume.name,
        node: hostname.to_owned(),
        time: format!("{:.0}", Timestamp::now()),
        size,
        labels: volume.labels,
        ownership: ownership.map(|known| Ownership {
            access: known.access().as_str_name().to_owned(),
            owners: known.owners.into_iter().map(owner).collect(),
        }),
    }
}

/// Returns the record of a restored volume, which is always a named, local directory.
pub(super) fn restored(manifest: Manifest, name: &str) -> Volume {
    let owner = |Owner { service_id, labels }| VolumeOwner { service_id, labels };
    let mut labels = manifest.labels;
    labels.retain(|key, value| key != ANONYMOUS_LABEL && (key != SCOPE_LABEL || value == "local"));
    Volume {
        name: name.to_owned(),
        created_at: Some(std::time::SystemTime::now().into()),
        labels,
        restored_from: Some(manifest.id).filter(|id| is_id(id)).unwrap_or_default(),
        ownership: manifest.ownership.map(|stored| VolumeOwnership {
            access: (VolumeAccess::from_str_name(&stored.access))
                .unwrap_or(VolumeAccess::Admins)
                .into(),
            owners: stored.owners.into_iter().map(owner).collect(),
        }),
        ..Volume::default()
    }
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
    fn a_volume_that_only_admins_could_mount_stays_so() {
        let original = Volume {
            driver: "plugin".to_owned(),
            ..Volume::default()
        };
        let restriction = restored(describe(original, "h1", 0), "copy").restriction();
        assert_eq!(restriction.unwrap().access(), VolumeAccess::Admins);
    }
}
