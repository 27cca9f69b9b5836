//! Encodes assignment changes and splits them into messages.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use swarm_proto::v1::assignment_change::Change as Kind;
use swarm_proto::v1::{AssignmentChange, Assignments, AssignmentsType};
use swarm_proto::{level, pack};

/// Maximum encoded size of the changes in one message, unless a single change is larger. A session
/// buffers a few messages at a time.
const MESSAGE_BYTES: usize = 120 << 10;
/// Maximum uncompressed size of one chunk of [`CommonChanges`], unless a single change is larger.
const PART_BYTES: usize = 60 << 10;

/// Changes that several nodes receive. They are encoded only once, because a network can have ten
/// thousand rows and each row can go to ten thousand nodes.
#[derive(Clone, Debug, Default)]
pub struct CommonChanges {
    pub(super) parts: Arc<[Bytes]>,
    withdraws: bool,
}

impl CommonChanges {
    /// Encodes changes.
    #[must_use]
    pub fn new(changes: &[AssignmentChange]) -> Self {
        let mut parts = Vec::new();
        let mut part = BytesMut::new();
        for change in changes {
            // Encode as the field `changes` of AssignmentChanges, with tag and length.
            if part.len() + change.encoded_len() + 6 > PART_BYTES && !part.is_empty() {
                parts.push(pack(part.split().freeze()));
            }
            prost::encoding::message::encode(1, change, &mut part);
        }
        if !part.is_empty() {
            parts.push(pack(part.freeze()));
        }
        Self {
            parts: parts.into(),
            withdraws: changes.iter().any(withdraws),
        }
    }

    /// Whether any of the changes takes an endpoint out of load balancing.
    pub(in crate::dispatcher) fn withdraws(&self) -> bool {
        self.withdraws
    }
}

/// Whether the change marks an endpoint as draining: out of load balancing, but not yet removed.
fn withdraws(change: &AssignmentChange) -> bool {
    matches!(&change.change, Some(Kind::Endpoint(row)) if row.draining)
}

/// Splits changes into messages of bounded size. Returns at least one message.
pub fn messages(
    kind: AssignmentsType,
    applies_to: u64,
    results_in: u64,
    shared: &[CommonChanges],
    own: impl IntoIterator<Item = AssignmentChange>,
) -> Vec<Assignments> {
    let empty = || Assignments {
        r#type: kind.into(),
        applies_to,
        results_in,
        more: true,
        level: 1,
        ..Assignments::default()
    };
    let mut messages = Vec::new();
    let (mut current, mut size) = (empty(), 0_usize);
    let mut room_for = |current: &mut Assignments, length: usize| {
        // Allow for the field's tag and length.
        let length = length + 6;
        if size + length > MESSAGE_BYTES && size > 0 {
            messages.push(std::mem::replace(current, empty()));
            size = 0;
        }
        size += length;
    };
    for part in shared.iter().flat_map(|shared| shared.parts.iter()) {
        room_for(&mut current, part.len());
        current.shared.push(part.clone());
    }
    for change in own {
        room_for(&mut current, change.encoded_len());
        if let Some(Kind::Task(task)) = &change.change {
            current.level = current.level.max(level::to_run(task));
        }
        current.changes.push(change);
    }
    current.more = false;
    messages.push(current);
    messages
}
