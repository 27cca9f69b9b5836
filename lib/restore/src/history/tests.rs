use swarm_proto::v1::VolumeAncestor;

use super::*;
use crate::testing::{Known, set_aside};

/// Judges `copy` while the slot uses a volume on h1, which stems from this backup of the one on h4.
fn judge(restored_from: Option<u64>, copy: DataCopy) -> Option<Unserved> {
    let mut known = Known::on(&["h1"]);
    if let Some(serial) = restored_from {
        let (details, volume_id) = (
            known.volumes[0].details.as_mut().unwrap(),
            "db-h4".to_owned(),
        );
        details.restored_from.clone_from(&volume_id);
        details.ancestry =
            Some(VolumeAncestry::default().through(VolumeAncestor { volume_id, serial }));
    }
    known.stored.push(copy);
    let inventory = known.inventory();
    unserved(&inventory, &known.volumes[0])
        .pop()
        .map(|(_, why)| why)
}

#[test]
fn a_copy_is_reported_while_it_has_writes_that_the_slot_lacks() {
    let (standby, reported) = (
        |serial| set_aside("h2", "h4", serial),
        Some(Unserved::PassedOver),
    );
    assert_eq!(judge(Some(9), standby(12)), reported);
    assert_eq!(judge(Some(9), set_aside("h3", "h4", 12)), reported);
    assert_eq!(judge(Some(9), standby(8)), None);
    assert_eq!(judge(None, standby(8)), reported);
    let unnumbered = DataCopy {
        serial: None,
        ..set_aside("h3", "h4", 12)
    };
    assert_eq!(judge(Some(9), unnumbered), reported);
    let moved = DataCopy {
        state: CopyState::Superseded.into(),
        ..standby(9)
    };
    assert_eq!(judge(Some(9), moved), reported);
    let removed = DataCopy {
        obsolete: true,
        ..standby(12)
    };
    assert_eq!(judge(None, removed), None);
}

#[test]
fn of_the_volumes_own_copies_only_a_diverged_or_a_replaced_one_is_reported() {
    let own = |state: CopyState, serial| DataCopy {
        state: state.into(),
        ..set_aside("h2", "h1", serial)
    };
    assert_eq!(judge(Some(9), own(CopyState::Standby, 12)), None);
    assert_eq!(
        judge(Some(9), own(CopyState::Diverged, 12)),
        Some(Unserved::PassedOver)
    );
    assert_eq!(
        judge(Some(9), own(CopyState::Superseded, 3)),
        Some(Unserved::SetAside)
    );
}
