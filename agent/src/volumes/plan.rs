//! The decisions about this node's copies and moves. Touches neither disk, network nor clock.

use std::collections::BTreeMap;

use swarm_engine::copies::{Assignment, records};
use swarm_proto::v1::{
    AssignedVolume, MovePhase, MovedVolume, SlotClaim, TransferReceipt, Volume, VolumeAssignments,
    VolumeMove, VolumeRole,
};
use swarm_proto::volume_record::{RECOVERY, is_built_in};

use super::move_error::MoveError;

/// Number of moves that a node starts at once, as source or target.
const MOVES_MAX: usize = 4;

/// Returns the copies whose role, reservation or claim must change, by name.
///
/// A copy stays as it is unless its record either has a higher generation or names this very copy.
/// In the other cases, such as after a restore, the managers have yet to process the node's report.
pub(super) fn reassignments(
    node_id: &str,
    copies: &[Volume],
    assignments: &VolumeAssignments,
) -> Vec<(String, Assignment)> {
    let records: BTreeMap<&str, &AssignedVolume> = assignments
        .volumes
        .iter()
        .map(|record| (record.id.as_str(), record))
        .collect();
    let reassign = |copy: &Volume| {
        let wanted = match records.get(copy.id().as_str()) {
            Some(record) => assignment(node_id, copy, record, &assignments.moves)?,
            None => unrecorded(copy)?,
        };
        (wanted != present(copy) || copy.thawed).then(|| (copy.name.clone(), wanted))
    };
    copies.iter().filter_map(reassign).collect()
}

/// Returns the assignment that would leave the copy as it is.
fn present(copy: &Volume) -> Assignment {
    Assignment {
        role: copy.role(),
        reserved_for: copy.reserved_for.clone(),
        moved_to: copy.moved_to.clone(),
        claim: None,
        subject: Some((copy.id(), copy.generation)),
    }
}

/// Reserves a superseded copy whose successor the managers do not know.
fn unrecorded(copy: &Volume) -> Option<Assignment> {
    let is_unprotected =
        copy.role() == VolumeRole::Superseded && !copy.outdated && copy.reserved_for.is_empty();
    is_unprotected.then(|| Assignment {
        reserved_for: RECOVERY.to_owned(),
        ..present(copy)
    })
}

fn assignment(
    node_id: &str,
    copy: &Volume,
    record: &AssignedVolume,
    moves: &[VolumeMove],
) -> Option<Assignment> {
    let reserved = Assignment {
        reserved_for: record.reserved_for.clone(),
        ..present(copy)
    };
    if records::has_diverged(copy) {
        return None;
    }
    // A superseded copy never returns: a record that names it is older than the move.
    if copy.role() == VolumeRole::Superseded {
        return Some(reserved);
    }
    if record.generation > copy.generation {
        return Some(Assignment {
            role: VolumeRole::Superseded,
            moved_to: record.hostname.clone(),
            ..reserved
        });
    }
    if record.generation < copy.generation || record.node_id != node_id {
        return None;
    }
    let moving = moves.iter().find(|moving| moving.includes(&record.id));
    let is_stored = |claim: &SlotClaim| {
        copy.claim
            .as_ref()
            .is_some_and(|own| own.says_the_same(claim))
    };
    // Another swarm, or an earlier state, does not know that the volume has diverged.
    let has_slots = match &record.claim {
        Some(claim) => !claim.slots.is_empty(),
        None => !record.reserved_for.is_empty(),
    };
    let stays_protected = copy.reserved_for == RECOVERY && !has_slots;
    let reserved = if stays_protected {
        present(copy)
    } else {
        reserved
    };
    Some(Assignment {
        role: match moving.map(VolumeMove::phase) {
            None => VolumeRole::Active,
            Some(MovePhase::Finishing) => VolumeRole::Frozen,
            Some(_) => VolumeRole::Moving,
        },
        moved_to: String::new(),
        claim: record.claim.clone().filter(|claim| !is_stored(claim)),
        ..reserved
    })
}

/// The cluster state that a node's assignments come from.
#[derive(Clone, Copy)]
pub(super) struct Origin<'a> {
    pub cluster_id: &'a str,
    pub epoch: u64,
    pub node_id: &'a str,
}

/// What happens to a staged copy that no active move holds.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Promote,
    Discard,
    /// The state does not show how the move has ended, and the copy may be the only one with the latest
    /// writes. It becomes a superseded copy, which the managers list and can give to the slots.
    Keep,
    /// The record names a copy that has no receipt. Nothing is known that would justify a change.
    Leave,
}

/// Decides about a staged copy of `generation` whose move has ended. `record` is its volume's, if the
/// state has one.
pub(super) fn fate(
    origin: Origin<'_>,
    generation: u64,
    receipt: Option<&TransferReceipt>,
    record: Option<&AssignedVolume>,
) -> Fate {
    let names = |node_id: &str| {
        record.is_some_and(|record| record.generation == generation && record.node_id == node_id)
    };
    let Some(receipt) = receipt else {
        // Managers hear of a copy only after its receipt is on disk, so this one never counted.
        return if names(origin.node_id) {
            Fate::Leave
        } else {
            Fate::Discard
        };
    };
    // After a restore, the record may be older than the move's completion.
    let is_same_history = receipt.cluster_id == origin.cluster_id && receipt.epoch == origin.epoch;
    if names(origin.node_id) || names(&receipt.node_id) {
        Fate::Promote
    } else if is_same_history && record.is_some() {
        Fate::Discard
    } else {
        Fate::Keep
    }
}

/// Returns the moves that this node may start. All nodes prefer the oldest moves, so the oldest of
/// all runs on both its nodes. A move whose tasks are stopped never waits. Nor does one that awaits
/// its turn, which sorts last so that it holds up no other service.
pub(super) fn startable(moves: &[VolumeMove]) -> Vec<&VolumeMove> {
    let mut moves: Vec<&VolumeMove> = moves.iter().collect();
    moves.sort_by_key(|moving| {
        let created = moving.meta.as_ref().and_then(|meta| meta.created_at);
        (
            moving.awaits_turn(),
            created.map(|at| (at.seconds, at.nanos)),
            &moving.id,
        )
    });
    let moves = moves.into_iter().enumerate();
    let startable = moves
        .filter(|(rank, moving)| *rank < MOVES_MAX || moving.stops_tasks() || moving.awaits_turn());
    startable.map(|(_, moving)| moving).collect()
}

/// Checks the record that a source has sent, and returns the record of the target's copy.
pub(super) fn staged_record(
    offered: &Volume,
    moved: &MovedVolume,
    record: &AssignedVolume,
) -> Result<Volume, MoveError> {
    let name = &moved.name;
    if offered.name != *name || offered.id() != moved.id || offered.generation != record.generation
    {
        return Err(MoveError::OtherCopy(name.clone()));
    }
    if offered.anonymous || !is_built_in(&offered.driver) || !offered.options.is_empty() {
        return Err(MoveError::Immovable(name.clone()));
    }
    Ok(Volume {
        name: name.clone(),
        created_at: offered.created_at,
        labels: offered.labels.clone(),
        driver: offered.driver.clone(),
        ownership: offered.ownership.clone(),
        identity: offered.identity.clone(),
        generation: record.generation.saturating_add(1),
        reserved_for: record.reserved_for.clone(),
        last_used_at: offered.last_used_at,
        restored_from: offered.restored_from.clone(),
        ancestry: offered.ancestry.clone(),
        serial: offered.serial,
        standby_serial: offered.serial,
        rehearsal: offered.rehearsal,
        claim: offered.claim.clone(),
        imported_from: offered.imported_from.clone(),
        imported_at: offered.imported_at,
        imported_nested: offered.imported_nested.clone(),
        ..Volume::default()
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ClaimedSlot, CopyState, HistoryPoint, VolumeAncestry};
    use swarm_proto::volume_record::volume_id;

    use super::*;

    fn copy(role: VolumeRole) -> Volume {
        Volume {
            name: "db".into(),
            identity: "secret".into(),
            generation: 1,
            role: role.into(),
            ..Volume::default()
        }
    }

    fn record(node_id: &str, generation: u64) -> AssignedVolume {
        AssignedVolume {
            id: volume_id("secret"),
            node_id: node_id.into(),
            generation,
            ..AssignedVolume::default()
        }
    }

    fn moved() -> MovedVolume {
        MovedVolume {
            id: volume_id("secret"),
            name: "db".into(),
        }
    }

    fn moving(id: &str, phase: MovePhase) -> VolumeMove {
        VolumeMove {
            id: id.into(),
            volumes: vec![moved()],
            phase: phase.into(),
            ..VolumeMove::default()
        }
    }

    #[test]
    fn a_thawed_copy_is_assigned_its_role_once_the_record_names_it() {
        let copies = [Volume {
            thawed: true,
            ..copy(VolumeRole::Active)
        }];
        for (holder, steps) in [("former", 0), ("me", 1)] {
            let assignments = VolumeAssignments {
                volumes: vec![record(holder, 1)],
                ..VolumeAssignments::default()
            };
            assert_eq!(reassignments("me", &copies, &assignments).len(), steps);
        }
    }

    #[test]
    fn a_role_changes_only_on_the_evidence_of_the_record() {
        use MovePhase::{Copying, Finishing, Stopping};
        use VolumeRole::{Active, Frozen, Moving, Superseded};
        for (role, record, phase, expected) in [
            (Active, Some(record("me", 1)), None, None),
            (Active, Some(record("me", 1)), Some(Copying), Some(Moving)),
            (Moving, Some(record("me", 1)), Some(Stopping), None),
            (Moving, Some(record("me", 1)), Some(Finishing), Some(Frozen)),
            (Frozen, Some(record("me", 1)), Some(Copying), Some(Moving)),
            (Frozen, Some(record("me", 1)), None, Some(Active)),
            (Frozen, Some(record("other", 2)), None, Some(Superseded)),
            (Active, Some(record("me", 3)), None, Some(Superseded)),
            (Frozen, None, None, None),
            (Frozen, Some(record("other", 1)), None, None),
            (Active, Some(record("other", 0)), Some(Finishing), None),
            (Superseded, Some(record("me", 1)), None, None),
        ] {
            let assignments = VolumeAssignments {
                volumes: record.into_iter().collect(),
                moves: phase.iter().map(|phase| moving("m", *phase)).collect(),
                ..VolumeAssignments::default()
            };
            let mut steps = reassignments("me", &[copy(role)], &assignments);
            let assigned = steps.pop().map(|(_, assignment)| assignment.role);
            assert_eq!(assigned, expected, "{role:?} with {assignments:?}");
        }
    }

    #[test]
    fn a_superseded_copy_follows_the_reservation_of_its_record() {
        let assignments = VolumeAssignments {
            volumes: vec![AssignedVolume {
                reserved_for: "shop".into(),
                ..record("other", 2)
            }],
            ..VolumeAssignments::default()
        };
        let expected = Assignment {
            role: VolumeRole::Superseded,
            reserved_for: "shop".into(),
            moved_to: String::new(),
            claim: None,
            subject: Some((volume_id("secret"), 1)),
        };
        let steps = reassignments("me", &[copy(VolumeRole::Superseded)], &assignments);
        assert_eq!(steps, [("db".to_owned(), expected)]);

        let mut diverged = copy(VolumeRole::Superseded);
        diverged
            .origin
            .get_or_insert_default()
            .set_state(CopyState::Diverged);
        assert_eq!(reassignments("me", &[diverged], &assignments), []);
    }

    #[test]
    fn a_volume_stays_reserved_for_recovery_until_a_slot_has_it() {
        let copies = [Volume {
            reserved_for: RECOVERY.into(),
            ..copy(VolumeRole::Active)
        }];
        for (slots, service, reserved_for) in [(0, "", RECOVERY), (0, "db", RECOVERY), (1, "", "")]
        {
            let claim = SlotClaim {
                slots: vec![ClaimedSlot::default(); slots],
                ..SlotClaim::default()
            };
            let assignments = VolumeAssignments {
                volumes: vec![AssignedVolume {
                    claim: Some(claim),
                    reserved_for: service.to_owned(),
                    ..record("me", 1)
                }],
                ..VolumeAssignments::default()
            };
            let steps = reassignments("me", &copies, &assignments);
            assert_eq!(steps[0].1.reserved_for, reserved_for);
        }
    }

    #[test]
    fn a_verified_copy_is_discarded_only_on_proof_that_its_move_has_failed() {
        let origin = Origin {
            cluster_id: "c",
            epoch: 7,
            node_id: "me",
        };
        let receipt = |cluster_id: &str, epoch| TransferReceipt {
            cluster_id: cluster_id.into(),
            epoch,
            node_id: "my old ID".into(),
            ..TransferReceipt::default()
        };
        for (receipt, record, expected) in [
            (Some(receipt("c", 7)), Some(record("me", 2)), Fate::Promote),
            (
                Some(receipt("c", 0)),
                Some(record("my old ID", 2)),
                Fate::Promote,
            ),
            (
                Some(receipt("c", 7)),
                Some(record("source", 1)),
                Fate::Discard,
            ),
            (
                Some(receipt("c", 7)),
                Some(record("third", 2)),
                Fate::Discard,
            ),
            (Some(receipt("c", 0)), Some(record("source", 1)), Fate::Keep),
            (Some(receipt("d", 7)), Some(record("source", 1)), Fate::Keep),
            (Some(receipt("c", 7)), None, Fate::Keep),
            (None, Some(record("me", 2)), Fate::Leave),
            (None, Some(record("source", 1)), Fate::Discard),
            (None, None, Fate::Discard),
        ] {
            let decided = fate(origin, 2, receipt.as_ref(), record.as_ref());
            assert_eq!(decided, expected, "{receipt:?} with {record:?}");
        }
    }

    #[test]
    fn the_oldest_moves_start_and_so_do_those_with_stopped_tasks() {
        let mut moves = ["e", "d", "c", "b", "a"]
            .map(|id| moving(id, MovePhase::Copying))
            .to_vec();
        moves.push(moving("f", MovePhase::Finishing));
        let ids: Vec<&str> = startable(&moves).iter().map(|one| &*one.id).collect();
        assert_eq!(ids, ["a", "b", "c", "d", "f"]);
    }

    #[test]
    fn the_offered_record_must_be_that_of_the_moved_plain_volume() {
        let check = |change: fn(&mut Volume)| {
            let mut offered = copy(VolumeRole::Frozen);
            change(&mut offered);
            staged_record(&offered, &moved(), &record("source", 1))
        };
        let staged = check(|_| {}).unwrap();
        assert_eq!((staged.generation, staged.role()), (2, VolumeRole::Active));
        assert!(check(|volume| volume.identity = "another".into()).is_err());
        assert!(check(|volume| volume.name = "another".into()).is_err());
        assert!(check(|volume| volume.generation = 9).is_err());
        assert!(check(|volume| volume.driver = "plugin".into()).is_err());
        assert!(check(|volume| volume.options = [("o".into(), "bind".into())].into()).is_err());
    }

    #[test]
    fn moves_that_await_their_turn_hold_up_no_others() {
        let numbered = |number: usize| VolumeMove {
            id: number.to_string(),
            caught_up: number < MOVES_MAX,
            ..VolumeMove::default()
        };
        let moves: Vec<_> = (0..=2 * MOVES_MAX).map(numbered).collect();
        assert_eq!(startable(&moves).len(), 2 * MOVES_MAX);
    }

    fn claim(slot: u64, index: u64) -> Option<SlotClaim> {
        Some(SlotClaim {
            slots: vec![ClaimedSlot {
                service_name: "db".into(),
                slot,
            }],
            as_of: Some(HistoryPoint {
                index,
                ..HistoryPoint::default()
            }),
            ..SlotClaim::default()
        })
    }

    #[test]
    fn a_claim_is_stored_only_if_it_is_news_about_this_copy() {
        let copies = [Volume {
            claim: claim(1, 5),
            ..copy(VolumeRole::Active)
        }];
        for (record, claim, is_stored) in [
            (record("me", 1), claim(2, 9), true),
            (record("me", 1), claim(1, 9), false),
            (record("me", 1), None, false),
            (record("other", 1), claim(2, 9), false),
            (record("other", 2), claim(2, 9), false),
        ] {
            let assignments = VolumeAssignments {
                volumes: vec![AssignedVolume {
                    claim: claim.clone(),
                    ..record
                }],
                ..VolumeAssignments::default()
            };
            let step = reassignments("me", &copies, &assignments).pop();
            assert_eq!(
                step.and_then(|(_, it)| it.claim),
                claim.filter(|_| is_stored)
            );
        }
    }

    #[test]
    fn a_move_carries_the_lineage_and_the_import() {
        let offered = Volume {
            ancestry: Some(VolumeAncestry {
                first_serial: 3,
                ..VolumeAncestry::default()
            }),
            serial: 4,
            claim: claim(1, 5),
            imported_from: "engine".into(),
            imported_at: Some(std::time::UNIX_EPOCH.into()),
            imported_nested: vec!["inner".into()],
            ..copy(VolumeRole::Active)
        };
        let staged = staged_record(&offered, &moved(), &record("source", 1));
        assert_eq!(
            staged.unwrap(),
            Volume {
                generation: 2,
                standby_serial: 4,
                ..offered
            }
        );
    }
}
