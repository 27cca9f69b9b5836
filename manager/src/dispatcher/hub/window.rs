//! Flow control: limits the bytes in flight to all sessions together.

use std::collections::VecDeque;

use swarm_proto::NodeId;
use tokio::time::Instant;

use crate::timing::UPDATE_MAX;

/// Maximum bytes in flight. Ten thousand agents and three managers on two cores move about 100
/// MB/s, so heartbeats and requests wait at most a few tenths of a second behind a full window.
pub(super) const WINDOW: usize = 8 << 20;

/// Bytes added to each update's size for flow control, to account for its fixed cost: sending even
/// the smallest update and handling its acknowledgement takes 150 µs of CPU time.
pub(super) const UPDATE_OVERHEAD: usize = 16 << 10;

/// Tracks the bytes of all sessions' unacknowledged updates. An update stops counting after the
/// timeout [`UPDATE_MAX`].
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The time, node and number of each update counted against the window, oldest first. Includes
    /// updates that have since been acknowledged.
    pub(super) reservations: VecDeque<(Instant, NodeId, u64)>,
    /// The bytes of the updates that currently count against the window.
    pub(super) reserved: usize,
    pub(super) last: u64,
}

/// The bytes that a session's unacknowledged update occupies in the flow-control window.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) number: u64,
    pub(super) bytes: usize,
}

impl Window {
    pub(super) fn is_full(&self) -> bool {
        self.reserved >= WINDOW
    }

    /// Counts an update to the node against the window, in place of the node's previous update.
    pub(super) fn reserve(
        &mut self,
        node_id: &NodeId,
        reservation: &mut Option<Reservation>,
        bytes: usize,
        now: Instant,
    ) {
        self.release_reservation(reservation);
        let bytes = bytes + UPDATE_OVERHEAD;
        self.reserved += bytes;
        self.last += 1;
        *reservation = Some(Reservation {
            number: self.last,
            bytes,
        });
        self.reservations
            .push_back((now, node_id.clone(), self.last));
    }

    pub(super) fn release_reservation(&mut self, reservation: &mut Option<Reservation>) {
        if let Some(reservation) = reservation.take() {
            self.reserved -= reservation.bytes;
        }
    }

    /// Pops the next update whose deadline has passed. An acknowledgement does not remove an update
    /// from the queue, so the caller must check whether it is still pending.
    pub(super) fn overdue(&mut self, now: Instant) -> Option<(NodeId, u64)> {
        let (reserved_at, ..) = self.reservations.front()?;
        if now < *reserved_at + UPDATE_MAX {
            return None;
        }
        let (_, node_id, number) = self.reservations.pop_front()?;
        Some((node_id, number))
    }

    /// Returns when the oldest tracked update times out.
    pub(super) fn next(&self) -> Option<Instant> {
        self.reservations
            .front()
            .map(|(reserved_at, ..)| *reserved_at + UPDATE_MAX)
    }
}
