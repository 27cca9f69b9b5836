//! Guards a data directory that was mounted, replaced or copied back after swarmd had loaded it.

use anyhow::ensure;
use tonic::Status;

use super::{Node, NodeGuard};
use crate::member::Membership;
use crate::pinned::Pinned;
use crate::router::{NOT_IN_A_SWARM, REPLACED};
use crate::settings::Settings;

impl Node {
    /// Fails if the data directory is not the one that the node was started on.
    pub(super) fn check_same_dir(&self) -> anyhow::Result<()> {
        ensure!(!self.data_dir.iter().any(Pinned::is_replaced), REPLACED);
        Ok(())
    }

    /// Whether the directory holds any part of a membership, except of one that the node has left.
    fn holds_membership(&self) -> bool {
        let dir = &self.env.data_dir;
        let has_parts = self.keys.path().exists()
            || self.raft_dir.is_used()
            || self.env.disk.exists(&self.agent_dir());
        Settings::exist(dir) || (has_parts && !Settings::needs_cleanup(dir))
    }

    /// Fails if the disk does not hold the state that the node has loaded.
    pub(super) fn check_data_dir(&self, member: Option<&Membership>) -> Result<(), Status> {
        let differs = match (member, self.slot.unavailable_reason()) {
            (Some(_), _) => self.agent_store.lock().iter().any(Pinned::is_replaced),
            (None, NOT_IN_A_SWARM) => self.holds_membership(),
            (None, reason) => reason == REPLACED,
        };
        if differs || self.check_same_dir().is_err() {
            Err(Status::failed_precondition(REPLACED))
        } else {
            Ok(())
        }
    }

    /// Locks the membership for an operation that writes to the data directory.
    pub(super) async fn lock_checked(&self) -> Result<NodeGuard, Status> {
        let guard = self.lock().await;
        self.check_data_dir(guard.0.as_ref())?;
        Ok(guard)
    }

    /// Whether the node has not loaded or created a membership.
    pub(crate) fn is_outside_swarm(&self) -> bool {
        self.slot.unavailable_reason() == NOT_IN_A_SWARM
    }

    /// Stops the node's components until swarmd restarts, if the disk no longer holds their state
    /// or `is_overwritten` is set. The new state is not loaded, because it may be incomplete.
    pub(crate) async fn halt_if_replaced(&self, is_overwritten: bool) {
        let is_same = self
            .check_data_dir(self.member.read().await.as_ref())
            .is_ok();
        if (is_same && !is_overwritten) || self.slot.unavailable_reason() == REPLACED {
            return;
        }
        tracing::error!("{REPLACED}");
        let mut guard = self.lock().await;
        self.claim.send_replace(None);
        guard.stop_member().await;
        self.slot.close(REPLACED);
    }
}
