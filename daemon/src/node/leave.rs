//! `swarm leave`: ends the membership and removes the swarm's containers, networks and keys.

use std::collections::BTreeSet;

use anyhow::Context as _;
use swarm_proto::v1::{self, LeaveClusterResponse, NodeRole};
use swarm_runtime::RuntimeError;
use swarm_sys::owner::Owner;
use tonic::Status;

use super::{Node, failed, not_in_swarm};
use crate::member::Membership;
use crate::raft_dir::Reason;
use crate::router::{COPY, NOT_IN_A_SWARM};
use crate::settings::Settings;
use crate::timing::{CLEANUP_TIMEOUT, RECORD_TIMEOUT};

const LEAVING_LAST: &str = "You are attempting to leave the swarm on a node that is participating \
                            as a manager. Removing the last manager erases all current state of \
                            the swarm. Use `--force` to ignore this message.";
const LEAVING_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use \
                              `--force` to ignore this message.";
const LEAVING_MANAGER: &str = "You are attempting to leave the swarm on a node that is \
                               participating as a manager. Demote it first with \"swarm node \
                               demote\" on another manager. Use `--force` to leave anyway.";

impl Node {
    /// Leaves the swarm: stops the node's tasks and removes its networks and identity.
    ///
    /// # Errors
    /// Fails if the node is not in a swarm, or is a manager and `force` is not set.
    pub async fn leave(&self, force: bool) -> Result<LeaveClusterResponse, Status> {
        let is_demoted = !force && self.is_demoted().await;
        let mut slot = self.member.write().await;
        self.check_data_dir(slot.as_ref())?;
        match (slot.is_some(), self.is_locked()) {
            (false, _) if self.is_copy() && (force || !self.raft_dir.has_log()) => {}
            (false, _) if self.is_copy() => return Err(Status::failed_precondition(COPY)),
            (false, false) => return Err(not_in_swarm()),
            (false, true) if !force => return Err(Status::failed_precondition(LEAVING_LOCKED)),
            _ => {}
        }
        if !force
            && !is_demoted
            && let Some(member) = &*slot
            && member.identity.role() == NodeRole::Manager
        {
            // If the manager is not running, the voter count is unknown: assume it is the last one.
            let others = member.with_manager(|manager| manager.voters() > 1);
            return Err(Status::failed_precondition(match others {
                Some(true) => LEAVING_MANAGER,
                Some(false) | None => LEAVING_LAST,
            }));
        }
        self.depart(&mut slot).await
    }

    /// Waits for a demotion in progress, and returns whether the managers have completed it. The node's
    /// certificate follows only later.
    async fn is_demoted(&self) -> bool {
        let Some(mut session) = self
            .member
            .read()
            .await
            .as_ref()
            .map(|it| it.agent.session())
        else {
            return false;
        };
        let is_pending = |node: &v1::Node| {
            node.role() == NodeRole::Manager
                && node
                    .spec
                    .iter()
                    .any(|it| it.desired_role() == NodeRole::Worker)
        };
        let settled = session.wait_for(|state| !state.node().is_some_and(is_pending));
        let _ = tokio::time::timeout(RECORD_TIMEOUT, settled).await;
        session
            .borrow()
            .node()
            .is_some_and(|it| it.role() == NodeRole::Worker && it.manager_status.is_none())
    }

    /// Whether both this machine and another have been the node, so that their logs may differ.
    fn has_run_twice(&self, member: Option<&Membership>) -> bool {
        let Some(member) = member else {
            let claim = self.claim.borrow().clone();
            return claim.is_some_and(|it| it.copy_of().is_some() && it.has_run());
        };
        let own = member.identity.node_id();
        let copies = member.with_manager(|running| running.manager().machines().copies());
        copies
            .iter()
            .flatten()
            .any(|copy| copy.has_run && copy.node_id == *own)
    }

    /// Ends the membership in `slot`, whatever the node's role.
    pub(super) async fn depart(
        &self,
        slot: &mut Option<Membership>,
    ) -> Result<LeaveClusterResponse, Status> {
        self.check_data_dir(slot.as_ref())?;
        let reason = if self.has_run_twice(slot.as_ref()) {
            Reason::Copied
        } else {
            Reason::Left
        };
        // A record follows its volume's identity when its node is down, here to outdated data.
        if let Some(copies) = self.env.volumes.copies().filter(|_| self.is_copy()) {
            for volume in copies.volumes() {
                copies
                    .renew_identity(&volume.name)
                    .await
                    .map_err(|error| Status::internal(error.message))?;
            }
        }
        // Record the departure on disk first, so that no later failure can restore the membership.
        Settings::leave(&self.env.data_dir).map_err(failed)?;
        if let Some(mut member) = slot.take() {
            member.leave().await;
            member.stop().await;
        }
        self.slot.close(NOT_IN_A_SWARM);
        // Dashboard logins must not carry over to the next swarm.
        let served = match self.dashboard() {
            Ok(dashboard) => dashboard.close().await.err(),
            Err(_) => None,
        };
        let forgotten = self
            .forget(reason)
            .await
            .err()
            .map(|error| format!("{error:#}"));
        let uncleaned = self.clean().await;
        let warning = served.into_iter().chain(forgotten).chain(uncleaned);
        let warning: Vec<String> = warning.collect();
        let warning = warning.join("; ");
        if !warning.is_empty() {
            tracing::warn!("{warning}");
        }
        Ok(LeaveClusterResponse { warning })
    }

    /// Removes the containers and networks of a swarm that this node has left, and makes its images
    /// ordinary ones. Standalone containers remain. Returns a warning on failure; the next start
    /// retries.
    pub(super) async fn clean(&self) -> Option<String> {
        if !Settings::needs_cleanup(&self.env.data_dir) {
            return None;
        }
        let mut errors = Vec::new();
        if let Some(own) = &self.env.containers {
            match tokio::time::timeout(CLEANUP_TIMEOUT, own.leave_swarm()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => errors.push(error.to_string()),
                Err(_) => errors.push(format!(
                    "disconnecting containers from swarm networks timed out after \
                     {CLEANUP_TIMEOUT:?}"
                )),
            }
        }
        if let Some(images) = self.env.runtime.shared_images()
            && let Err(error) = images.set_reserved(BTreeSet::new()).await
        {
            errors.push(format!("cannot release the swarm's images: {error}"));
        }
        let containers = async {
            for container in self.env.runtime.list().await? {
                if !matches!(container.owner, Owner::Container(_)) {
                    self.env.runtime.remove(&container.owner).await?;
                    if let Some(own) = &self.env.containers {
                        own.release_volumes(&container.owner).await;
                    }
                }
            }
            let volumes = &self.env.volumes;
            volumes.forget(&volumes.retained()).await;
            Ok::<_, RuntimeError>(())
        };
        match tokio::time::timeout(CLEANUP_TIMEOUT, containers).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => errors.push(error.to_string()),
            Err(_) => errors.push(format!(
                "removing containers timed out after {CLEANUP_TIMEOUT:?}"
            )),
        }
        let mut warnings = Vec::new();
        if let Some(own) = &self.env.containers {
            match own.end_rehearsal().await {
                Ok(kept) => warnings = kept,
                Err(error) => errors.push(error.to_string()),
            }
        }
        match tokio::time::timeout(CLEANUP_TIMEOUT, self.env.dataplane.teardown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => errors.push(error.to_string()),
            Err(_) => errors.push(format!(
                "removing networks timed out after {CLEANUP_TIMEOUT:?}"
            )),
        }
        self.env.dataplane.forget_tunnel_key().await;
        if errors.is_empty()
            && let Err(error) = Settings::mark_cleaned(&self.env.data_dir)
        {
            errors.push(error.to_string());
        }
        if !errors.is_empty() {
            warnings.push(format!(
                "containers or networks of the swarm are still on this node, and will be removed \
                 when swarmd starts again: {}",
                errors.join("; ")
            ));
        }
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    /// Deletes the node's membership state. Images and the Raft logs under `kept-logs` remain.
    pub(super) async fn forget(&self, reason: Reason) -> anyhow::Result<()> {
        self.claim.send_replace(None);
        *self.agent_store.lock() = None;
        self.check_same_dir()?;
        // Remove the settings first: without them the node does not resume.
        Settings::remove(&self.env.data_dir)?;
        crate::identity_claim::record::forget(&self.env.data_dir)?;
        // Delete or archive the Raft log before wiping the keys, because archiving copies the key
        // file.
        self.raft_dir.retire(reason).await?;
        self.keys.wipe()?;
        let agent_dir = self.agent_dir();
        if self.env.disk.exists(&agent_dir) {
            self.env
                .disk
                .remove_dir(&agent_dir)
                .with_context(|| format!("cannot remove {}", agent_dir.display()))?;
        }
        Ok(())
    }
}
