//! Compression and decoding of the assignment changes that are encoded once for many nodes.

use bytes::Bytes;
use prost::{DecodeError, Message as _};

use crate::defaults::MESSAGE_MAX;
use crate::v1::{AssignmentChange, AssignmentChanges, Assignments};

/// Minimum encoded size worth compressing, in bytes. An endpoint table row has about 150 bytes,
/// mostly IDs (25 characters for 16 bytes), several of which repeat in every row of a service. In
/// measurements, 100 rows compress to 25 % of their size, and four rows to 42 %.
const PACKED_MIN: usize = 512;
/// zstd's fastest compression level.
const LEVEL: i32 = 1;
/// Magic number of a zstd frame (RFC 8878, 3.1.1). An uncompressed [`AssignmentChanges`] never
/// starts with it: 0x28 is the protobuf tag of field 5, which that message does not have.
const FRAME: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// An error while decoding changes.
#[derive(Debug, thiserror::Error)]
pub enum ChangesError {
    /// The zstd frame is invalid or expands beyond the message size limit.
    #[error("cannot decompress the assignment changes: {0}")]
    Packed(#[from] std::io::Error),
    /// The protobuf message is invalid.
    #[error(transparent)]
    Message(#[from] DecodeError),
    /// The changes exceed the caller's size limit.
    #[error("the assignment changes exceed the size limit")]
    TooLarge,
}

/// Turns an encoded [`AssignmentChanges`] into a part of [`Assignments::shared`], compressing it if
/// that saves space.
#[must_use]
pub fn pack(part: Bytes) -> Bytes {
    if part.len() < PACKED_MIN {
        return part;
    }
    match zstd::bulk::compress(&part, LEVEL) {
        Ok(packed) if packed.len() < part.len() => packed.into(),
        _ => part,
    }
}

/// Reverses [`pack`].
fn unpack(part: Bytes) -> Result<Bytes, ChangesError> {
    if part.starts_with(&FRAME) {
        Ok(zstd::bulk::decompress(&part, MESSAGE_MAX)?.into())
    } else {
        Ok(part)
    }
}

impl Assignments {
    /// Decodes and returns all changes in order. `room` is the remaining size limit in bytes; the
    /// decompressed size of [`Assignments::shared`] is subtracted from it.
    ///
    /// # Errors
    /// Fails if a part cannot be decoded or the parts exceed `room`.
    pub fn into_changes(self, room: &mut usize) -> Result<Vec<AssignmentChange>, ChangesError> {
        let mut changes = Vec::new();
        for part in self.shared {
            let part = unpack(part)?;
            *room = room.checked_sub(part.len()).ok_or(ChangesError::TooLarge)?;
            changes.append(&mut AssignmentChanges::decode(part)?.changes);
        }
        changes.extend(self.changes);
        Ok(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::EndpointEntry;
    use crate::v1::assignment_change::Change;
    use crate::{NodeId, TaskId};

    fn rows(count: usize) -> AssignmentChanges {
        let row = |_| {
            Change::Endpoint(EndpointEntry {
                network_id: "x".repeat(25),
                service_id: "y".repeat(25),
                task_id: TaskId::random().to_string(),
                node_id: NodeId::random().to_string(),
                addr: "10.0.0.2/24".into(),
                vtep: "192.0.2.1".into(),
                ..EndpointEntry::default()
            })
        };
        let change = |kind| AssignmentChange { change: Some(kind) };
        AssignmentChanges {
            changes: (0..count).map(row).map(change).collect(),
        }
    }

    fn of(shared: Vec<Bytes>) -> Assignments {
        Assignments {
            shared,
            ..Assignments::default()
        }
    }

    #[test]
    fn packed_changes_round_trip_and_tables_compress_well() {
        for count in [0, 1, 3, 4, 100] {
            let made = rows(count);
            let plain = Bytes::from(made.encode_to_vec());
            let part = pack(plain.clone());
            assert_eq!(part.starts_with(&FRAME), plain.len() >= PACKED_MIN);
            if count == 100 {
                assert!(
                    part.len() * 2 < plain.len(),
                    "{} of {}",
                    part.len(),
                    plain.len()
                );
            }
            let mut room = plain.len();
            let read = of(vec![part]).into_changes(&mut room);
            assert_eq!((read.expect("our own"), room), (made.changes, 0));
        }
    }

    #[test]
    fn oversized_changes_and_invalid_frames_are_refused() {
        let part = pack(rows(100).encode_to_vec().into());
        let refused = of(vec![part.clone(), part]).into_changes(&mut 20_000);
        assert!(matches!(refused, Err(ChangesError::TooLarge)));
        let bomb = zstd::bulk::compress(&vec![0; MESSAGE_MAX + 1], LEVEL).expect("memory takes it");
        let refused = of(vec![bomb.into()]).into_changes(&mut usize::MAX.clone());
        assert!(matches!(refused, Err(ChangesError::Packed(_))));
        let torn = [FRAME.as_slice(), &[1, 2, 3]].concat();
        let refused = of(vec![torn.into()]).into_changes(&mut usize::MAX.clone());
        assert!(matches!(refused, Err(ChangesError::Packed(_))));
    }
}
