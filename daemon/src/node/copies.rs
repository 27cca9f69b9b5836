//! Keeps a copy of a node's data directory from running while another machine is the node.
//!
//! A copy starts neither an agent nor a manager, and only reports itself. It stays a copy until the
//! operator decides, because its data falls behind: it must not take over when the node reboots.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use swarm_agent::offline;
use swarm_identity::Identity;
use swarm_identity::identity::trust;
use swarm_proto::v1::{NodeAddresses, NodeCopy};
use tokio::time::sleep;
use tonic::Status;

use super::{Node, NodeGuard, failed, not_in_swarm};
use crate::identity_claim::{IdentityClaim, Verdict};
use crate::router::{COPY, PREPARING};
use crate::settings::Settings;

/// Interval of a copy's reports, and of the requests of a machine that may be one. Managers must
/// remember a report for longer.
const INTERVAL: Duration = Duration::from_secs(2);

impl Node {
    pub(super) fn new_claim(
        &self,
        identity: &Arc<Identity>,
        stored: &Settings,
    ) -> std::io::Result<Option<Arc<IdentityClaim>>> {
        let Some(boot_id) = self.env.host.boot_id() else {
            return Ok(None);
        };
        let (dir, local) = (self.env.data_dir.clone(), self.env.host.addresses()?);
        Ok(Some(Arc::new(IdentityClaim::new(
            Arc::clone(identity),
            boot_id,
            dir,
            stored,
            &local,
        ))))
    }

    /// Checks the claim before the node's components start. If this machine is a copy, stops its
    /// tasks and returns true.
    pub(super) async fn stands_down(&self, claim: &Arc<IdentityClaim>, stored: &Settings) -> bool {
        let previous = self.claim.send_replace(None);
        if claim.machine.relocated {
            // The original may still run, and peers send to the machine that last used a key.
            self.env.dataplane.forget_tunnel_key().await;
        }
        let is_suspect = claim.machine.relocated
            || claim.copy_of().is_some()
            || previous.iter().any(|it| it.is_contested());
        // A worker is checked when it opens a session, but a manager grants itself one.
        if !is_suspect && (previous.is_some() || !claim.is_manager()) {
            return false;
        }
        // The check can take seconds, during which clients must not be told to run `swarm init`.
        self.slot.close(PREPARING);
        let env = &self.env;
        claim.identity.trust().approve(stored.approved_epoch);
        // The agent reports an unreadable store when it starts.
        let state = offline::load(Arc::clone(&env.disk), env.threads, env.data_dir.clone()).await;
        if let Some(info) = state.ok().and_then(|state| state.session) {
            trust::learn(&claim.identity, &info);
        }
        if claim.copy_of().is_none() {
            claim.settle(stored, !is_suspect).await;
        }
        let Some(holder) = claim.copy_of() else {
            return false;
        };
        tracing::error!(holder, "{COPY}");
        self.slot.close(COPY);
        if let Err(error) = offline::stop_tasks(&*env.runtime).await {
            tracing::error!(%error, "cannot stop the tasks of this copy");
        }
        if let Err(error) = env.dataplane.teardown().await {
            tracing::warn!(%error, "cannot remove the networks of this copy");
        }
        self.claim.send_replace(Some(Arc::clone(claim)));
        true
    }

    /// Explains that this machine is a copy, if it is one.
    pub(super) fn copy_error(&self) -> Option<String> {
        let holder = self.claim.borrow().as_ref()?.copy_of()?;
        Some(format!(
            "The machine at {holder} has this node's identity. {COPY}"
        ))
    }

    /// Makes this copy the node, at the addresses `at`. Fails while another machine responds as it.
    pub(super) async fn take_over(
        &self,
        guard: NodeGuard,
        at: NodeAddresses,
    ) -> Result<Settings, Status> {
        let claim = self.claim.borrow().clone().ok_or_else(not_in_swarm)?;
        let stored = Settings::load(&self.env.data_dir).map_err(failed)?;
        let settings = self
            .with_addresses(&stored.ok_or_else(not_in_swarm)?, at)
            .await?;
        settings.save(&self.env.data_dir).map_err(failed)?;
        // The log may lack votes and entries that the original acknowledged, so its Raft ID must
        // not vote again. Without a log, the manager joins under a new one.
        if claim.has_peers() && self.raft_dir.has_log() {
            if matches!(claim.ask(false).await, Verdict::HeldBy(_))
                && let Some(error) = self.copy_error()
            {
                return Err(Status::failed_precondition(error));
            }
            self.raft_dir
                .retire(crate::raft_dir::Reason::Copied)
                .await
                .map_err(failed)?;
        }
        claim.renew().map_err(failed)?;
        claim.contest();
        self.restart(guard).await?;
        if let Some(error) = self.copy_error() {
            return Err(Status::failed_precondition(error));
        }
        self.confirm_connection().await.map(|()| settings)
    }

    /// Reports a copy, and restarts the components of a node that turns out to have a second
    /// machine, so that its claim is checked. Returns only if the node cannot resume from disk.
    pub(crate) async fn follow_claim(&self) -> anyhow::Error {
        let mut claims = self.claim.subscribe();
        loop {
            let current = claims.borrow_and_update().clone();
            let contested = async {
                match &current {
                    Some(claim) => self.until_contested(claim).await,
                    None => pending().await,
                }
                self.lock().await
            };
            let mut guard = tokio::select! {
                biased;
                _ = claims.changed() => continue,
                guard = contested => guard,
            };
            if let Some(member) = guard.0.take() {
                member.stop().await;
                if let Err(error) = self.resume(guard).await {
                    return error;
                }
            }
        }
    }

    async fn until_contested(&self, claim: &IdentityClaim) {
        while claim.copy_of().is_some() {
            claim.report(false).await;
            sleep(INTERVAL).await;
        }
        let session = self
            .member
            .read()
            .await
            .as_ref()
            .map(|it| it.agent.session());
        let Some(mut session) = session else {
            return pending().await;
        };
        loop {
            let (is_connected, is_refused) = {
                let state = session.borrow_and_update();
                (state.has_leader(), state.is_contested)
            };
            if !claim.has_peers() {
                claim.isolated.store(false, Ordering::Relaxed);
            } else if is_refused && claim.is_manager() {
                claim.isolated.store(true, Ordering::Relaxed);
            }
            if is_connected {
                let member = self.member.read().await;
                if member.is_some() && self.check_data_dir(member.as_ref()).is_ok() {
                    claim.accept();
                }
            }
            if is_refused || claim.isolated.load(Ordering::Relaxed) || claim.may_have_twin() {
                match claim.ask(false).await {
                    Verdict::HeldBy(twin) if claim.may_have_twin() && claim.has_run() => {
                        self.report_twin(claim, twin).await
                    }
                    Verdict::HeldBy(_) => return claim.contest(),
                    Verdict::Free => claim.isolated.store(false, Ordering::Relaxed),
                    Verdict::Unreachable | Verdict::Undecided => {}
                }
                sleep(INTERVAL).await;
            } else if session.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    /// Reports on both machines that a sole manager runs twice. Neither stops, because each has a
    /// quorum and may be the one that clients use.
    async fn report_twin(&self, claim: &IdentityClaim, addr: String) {
        claim.report(true).await;
        let twin = NodeCopy {
            node_id: claim.identity.node_id().to_string(),
            addr,
            has_run: true,
            is_running: true,
        };
        self.query_manager(|running| running.manager().machines().record(&twin))
            .await;
    }
}
