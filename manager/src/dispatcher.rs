//! The manager's agent-facing side: sessions, assignments, task statuses and liveness.
//!
//! Runs on every manager and reads the local replica, so an agent may connect to any manager.
//! Starts three loops. The `hub` loop watches the store, computes once how a batch of changes
//! affects assignments, and sends each session the changes for its node. The `intake` loop batches
//! agents' reports into transactions. The reporter loop forwards heartbeats to the leader. The
//! dispatcher never decides where tasks run.

mod assignments;
mod hub;
mod intake;
mod liveness;
mod machines;
mod relay;
mod session;
mod withdrawal;

use std::sync::Arc;

pub use assignments::{
    Advance, CommonChanges, Delta, Journal, Missed, NodeAssignments, Tables, messages,
};
pub use liveness::{Connect, LeaderContact, Liveness, Tracker, Verdict, heartbeat_period};
pub use machines::Machines;
pub use relay::{DirectRelay, Relay};
pub use session::Sessions;
use swarm_proto::NodeId;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::dispatcher_server::DispatcherServer;
use swarm_proto::v1::liveness_server::LivenessServer;
use swarm_proto::v1::relay_server::RelayServer;
use swarm_store::Consensus;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::clock::Clock;
use crate::leader::LeaderLoop;

/// After a scan triggered by agents' reports, a leader loop pauses for this multiple of the scan's
/// duration. This limits scans of all nodes, or of a network's tasks, to a tenth of the time.
const PAUSE_FACTOR: u32 = 9;

/// Owns the dispatcher's loops and sessions.
pub struct Dispatcher {
    sessions: Sessions,
    liveness: Liveness,
    relay: Relay,
    loops: JoinSet<()>,
    running: TaskTracker,
    cancel: CancellationToken,
}

impl Dispatcher {
    /// Starts the loops. `node_id` is this manager's node. `connect` opens a dedicated low-latency
    /// connection to the leader; `reach` connects to any manager for all other traffic.
    #[must_use]
    pub fn start(
        consensus: Arc<dyn Consensus>,
        node_id: NodeId,
        clock: Clock,
        connect: Connect,
        reach: Connect,
    ) -> Self {
        let cancel = CancellationToken::new();
        let running = TaskTracker::new();
        let liveness = Liveness::new(consensus.clone(), node_id.clone(), connect);
        let relay = Relay::new(
            consensus.clone(),
            node_id.clone(),
            reach,
            liveness.allowance(),
            running.clone(),
            cancel.clone(),
        );
        let machines = Machines::new(
            consensus.clone(),
            clock.clone(),
            node_id.clone(),
            relay.clone(),
            liveness.clone(),
        );
        let (hub, hub_loop) =
            hub::hub(consensus.clone(), liveness.leader_contact(), cancel.clone());
        let (intake, intake_loop) =
            intake::intake(consensus.clone(), node_id, clock, cancel.clone());
        let mut loops = JoinSet::new();
        loops.spawn(hub_loop.instrument(tracing::info_span!("dispatcher_hub")));
        loops.spawn(intake_loop.instrument(tracing::info_span!("dispatcher_intake")));
        let reporter = liveness.clone().run_reporter(cancel.clone());
        loops.spawn(reporter.instrument(tracing::info_span!("liveness_reporter")));
        let sessions = Sessions {
            consensus,
            hub,
            intake,
            machines,
            liveness: liveness.clone(),
            relay: relay.clone(),
            running: running.clone(),
            cancel: cancel.clone(),
        };
        Self {
            sessions,
            liveness,
            relay,
            loops,
            running,
            cancel,
        }
    }

    /// Returns the gRPC service for agent sessions.
    #[must_use]
    pub fn service(&self) -> DispatcherServer<Sessions> {
        DispatcherServer::new(self.sessions.clone())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX)
    }

    /// Returns the gRPC service that receives other managers' liveness reports.
    #[must_use]
    pub fn liveness_service(&self) -> LivenessServer<Liveness> {
        LivenessServer::new(self.liveness.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Returns the gRPC service that relays connections to the nodes' APIs.
    #[must_use]
    pub fn relay_service(&self) -> RelayServer<Relay> {
        self.relay.service()
    }

    /// Returns the service that keeps each node's identity on one machine.
    #[must_use]
    pub fn machines(&self) -> &Machines {
        &self.sessions.machines
    }

    /// Returns the relay, which connects to the nodes' APIs.
    #[must_use]
    pub fn relay(&self) -> &Relay {
        &self.relay
    }

    /// Returns the record of the nodes' heartbeats and acknowledgements.
    #[must_use]
    pub fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Returns the loops that run only on the leader. One marks nodes ready or down; the other
    /// allows tasks to stop once they are out of load balancing.
    #[must_use]
    pub fn leader_loops(&self) -> Vec<LeaderLoop> {
        vec![
            self.liveness.leader_loop(),
            withdrawal::leader_loop(self.liveness.clone()),
        ]
    }

    /// Ends all sessions and loops, and waits for them. The agents reconnect to other managers.
    pub async fn stop(mut self) {
        self.cancel.cancel();
        self.running.close();
        self.running.wait().await;
        while let Some(ended) = self.loops.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a dispatcher loop failed");
            }
        }
    }
}

/// Returns the messages of a node's complete assignment set, for the fuzz targets.
#[cfg(feature = "testing")]
pub(crate) fn complete(
    state: &swarm_store::State,
    node: &NodeId,
) -> Vec<swarm_proto::v1::Assignments> {
    let kind = swarm_proto::v1::AssignmentsType::Complete;
    let set = NodeAssignments::of(state, node);
    let complete = set.complete(state, &mut Tables::default());
    messages(kind, 0, state.index(), &complete.shared, complete.own)
}

#[cfg(test)]
mod tests;
