//! The per-network queues of tasks and services that wait for a free address.

use swarm_proto::NetworkId;

use super::{Ipam, Waiter};

impl Ipam {
    /// Queues `waiter` for an address of `network`. If it is already queued, it keeps its position.
    pub(crate) fn wait(&mut self, waiter: Waiter, network: NetworkId) {
        let turn = match self.stop_waiting(&waiter) {
            Some(turn) => turn,
            None => {
                self.next_turn += 1;
                self.next_turn
            }
        };
        let alone = self.restore_waiting(waiter, network, turn);
        assert!(
            !cfg!(feature = "testing") || alone,
            "the waiter was just dequeued, and turn numbers are unique"
        );
    }

    /// Restores a waiter from a snapshot. `turn` is its sequence number in the queue. Returns false
    /// if the waiter is already queued, or if `turn` is in use or was never assigned.
    pub(crate) fn restore_waiting(
        &mut self,
        waiter: Waiter,
        network: NetworkId,
        turn: u64,
    ) -> bool {
        let before = self.turns.insert(waiter.clone(), (network.clone(), turn));
        let queue = self.waiting.entry(network).or_default();
        let other = queue.insert(turn, waiter);
        turn <= self.next_turn && before.is_none() && other.is_none()
    }

    /// Restores the counter for queue sequence numbers from a snapshot.
    pub(crate) fn restore_next_turn(&mut self, turn: u64) {
        self.next_turn = turn;
    }

    pub(crate) fn next_turn(&self) -> u64 {
        self.next_turn
    }

    /// Removes `waiter` from its queue. Returns its sequence number if it was queued.
    pub(crate) fn stop_waiting(&mut self, waiter: &Waiter) -> Option<u64> {
        let (network, turn) = self.turns.remove(waiter)?;
        if let Some(queue) = self.waiting.get_mut(&network) {
            queue.remove(&turn);
            if queue.is_empty() {
                self.waiting.remove(&network);
            }
        }
        Some(turn)
    }

    /// Returns the waiter that gets the network's next free address.
    pub(crate) fn first_waiting(&self, network: &str) -> Option<&Waiter> {
        let queue = self.waiting.get(network)?;
        queue.get_min().map(|(_, waiter)| waiter)
    }

    /// Returns the network that `waiter` is queued for.
    pub(crate) fn waits_for(&self, waiter: &Waiter) -> Option<&NetworkId> {
        self.turns.get(waiter).map(|(network, _)| network)
    }

    /// Returns all queued tasks and services, each with its network and sequence number.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (&Waiter, &NetworkId, u64)> {
        self.turns
            .iter()
            .map(|(waiter, (network, turn))| (waiter, network, *turn))
    }
}
