//! Notifications: sends findings to webhooks, and requests the heartbeat URL.
//!
//! `problems` selects what is worth a message, `notices` decides when, and `message` words it; all
//! three are pure. The notices are stored in the cluster object before they are sent, so the next
//! leader continues where the last one stopped. Only `quorum` keeps notices on one manager, while
//! nothing can be written. A URL is a secret: no error and no log line may contain a part of it.

mod chat;
mod heartbeat;
mod http;
mod message;
mod notices;
mod problems;
mod quorum;
mod service;
mod settings;
mod webhooks;

use std::path::PathBuf;
use std::sync::Arc;

use swarm_disk::Disk;
use swarm_insight::ClusterAccess;
use swarm_manager::clock::Clock;
use swarm_manager::control::{Control, stale_read_after};
use swarm_proto::NodeId;
use swarm_proto::v1::{Cluster, Notifications};
use swarm_store::Consensus;

pub use self::service::{Service, service};

/// The manager that sends notifications.
pub struct Context {
    /// Its Raft group.
    pub consensus: Arc<dyn Consensus>,
    /// Its API, which stores the notices.
    pub control: Control,
    /// Gathers the input of the health model.
    pub access: Arc<dyn ClusterAccess>,
    /// The wall clock.
    pub clock: Clock,
    /// Its node.
    pub own: NodeId,
    /// The disk of `quorum_file`.
    pub disk: Arc<dyn Disk>,
    /// Keeps the notices of a lost quorum across restarts.
    pub quorum_file: PathBuf,
}

/// Does this manager's share of the notifications. Runs until the future is dropped.
pub async fn run(context: Context) {
    tokio::join!(webhooks::follow(&context), heartbeat::follow(&context));
}

impl Context {
    /// Waits until the settings in this manager's replica are `wanted`, and returns their cluster.
    async fn cluster_with(&self, wanted: fn(&Notifications) -> bool) -> Arc<Cluster> {
        let store = self.consensus.store();
        let mut state = store.state();
        loop {
            if let Some(cluster) = state.cluster()
                && !cluster.rehearsal
                && cluster.notifications.as_ref().is_some_and(wanted)
            {
                return Arc::clone(cluster);
            }
            state = store.wait_for(state.index() + 1).await;
        }
    }

    fn leads(&self) -> bool {
        self.consensus.leadership().borrow().is_leader
    }

    async fn has_quorum(&self) -> bool {
        let patience = stale_read_after(&*self.consensus) * 2;
        let read = tokio::time::timeout(patience, self.consensus.read()).await;
        matches!(read, Ok(Ok(_)))
    }

    /// Changes the stored notices, and returns whether that has succeeded. The next round repeats
    /// whatever has not.
    async fn store(&self, change: impl Fn(&mut Notifications) + Sync) -> bool {
        let written = self.control.change_notifications(|stored| {
            change(stored);
            Ok(())
        });
        match tokio::time::timeout(http::TIMEOUT, written).await {
            Ok(Ok(())) => return true,
            Ok(Err(status)) => tracing::warn!(error = status.message(), "cannot store notices"),
            Err(_) => tracing::warn!("cannot store notices: the leader does not respond"),
        }
        false
    }
}
