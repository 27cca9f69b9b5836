//! TCP keep-alive, which nodes enable on the connections of volume moves. Nothing else tells a node
//! that waits for a message there that its peer has lost power.

use crate::fabric::NetEvent;
use crate::units::SECOND;
use crate::world::{Event, World};

const PROBE_INTERVAL: u64 = 2 * SECOND;
/// Number of consecutive lost probes that close a connection.
const LOST_MAX: u32 = 30;

impl World {
    /// Schedules the next probe from one side of a connection, after `lost` without a response.
    pub(super) fn schedule_probe(&mut self, conn: usize, side: usize, lost: u32) {
        let probe = NetEvent::Probe { conn, side, lost };
        self.schedule(self.now() + PROBE_INTERVAL, Event::Net(probe));
    }

    pub(super) fn probe(&mut self, conn: usize, side: usize, lost: u32) {
        let (state, peer) = (&self.fabric.conns[conn], 1 - side);
        if state.closed[side] || state.reset[side] || !self.alive(conn, side) {
            return;
        }
        let peer_has_socket = self.alive(conn, peer) && !state.reset[peer];
        let (from, to) = (state.hosts[side], state.hosts[peer]);
        let is_lost = !self.hosts[to].powered
            || self.fabric.link(from, to).cut
            || self.fabric.link(to, from).cut;
        if is_lost {
            if lost + 1 < LOST_MAX {
                self.schedule_probe(conn, side, lost + 1)
            } else {
                self.reset(conn, side)
            }
        } else if peer_has_socket {
            self.schedule_probe(conn, side, 0)
        } else {
            self.reset(conn, side)
        }
    }
}
