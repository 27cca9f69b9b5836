//! The inputs of the health model that are not part of the replicated state.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::NodeId;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    BackupAudit, DiskUse, GetRouteTrafficResponse, Hop, InfoResponse, NodeCopy, Pressure, Task,
    WorkerRoundTrip,
};
use swarm_store::{Member, State};

/// Maximum number of network faults accepted from one node.
const FAULTS_MAX: usize = 4096;
/// Maximum number of disks accepted from one node.
const DISKS_MAX: usize = 16;
/// Maximum number of warnings accepted from one node.
const WARNINGS_MAX: usize = 16;

/// The information that each node reported, or the error from querying it, by node ID.
pub type Hosts = BTreeMap<String, Result<HostFacts, String>>;

/// Inputs to the status report that are not part of the replicated state.
#[derive(Debug, Default)]
pub struct Facts {
    /// The Raft members, with their reachability as seen by the leader.
    pub members: Vec<Member>,
    /// The current leader.
    pub leader: Option<NodeId>,
    /// The result of querying each node.
    pub hosts: Hosts,
    /// The reason why the managers cannot commit changes; empty if they can.
    pub outdated: String,
}

impl Facts {
    /// Returns the round trips that workers have measured to their managers, longest first.
    pub(crate) fn worker_round_trips(&self, state: &State) -> Vec<WorkerRoundTrip> {
        let mut all = Vec::new();
        for node in state.nodes().filter(|node| node.manager_status.is_none()) {
            if let Some(Ok(host)) = self.hosts.get(&node.id)
                && host.round_trip_micros > 0
            {
                let manager = state.node(&host.manager_id);
                all.push(WorkerRoundTrip {
                    node_id: node.id.clone(),
                    hostname: node.hostname().to_owned(),
                    micros: host.round_trip_micros,
                    manager: manager.map_or_else(String::new, |it| it.hostname().to_owned()),
                });
            }
        }
        all.sort_by_key(|worker| Reverse(worker.micros));
        all
    }

    /// Returns what a node has reported about itself, if it has responded.
    pub(crate) fn host(&self, node_id: &str) -> Option<&HostFacts> {
        self.hosts.get(node_id)?.as_ref().ok()
    }

    /// Returns the report of a node's HTTPS proxy, if it has sent one.
    pub(crate) fn routes(&self, node_id: &str) -> Option<&GetRouteTrafficResponse> {
        self.host(node_id)?.routes.as_ref()
    }

    /// Returns the error if a node was queried and has not responded.
    pub(crate) fn query_error(&self, node_id: &str) -> Option<&String> {
        self.hosts.get(node_id)?.as_ref().err()
    }

    /// Returns the last lines of a task's log, if they were fetched.
    pub(crate) fn log(&self, task: &Task) -> Option<&Vec<String>> {
        self.host(&task.node_id)?.logs.get(&task.id)
    }
}

/// Information that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostFacts {
    /// Absolute skew between the node's clock and the local one, excluding request latency.
    pub clock_skew: Duration,
    /// Whether the node's clock is ahead of the local one.
    pub clock_ahead: bool,
    /// On a manager: the copies of nodes that have contacted it.
    pub copies: Vec<NodeCopy>,
    /// Expiry time of the node's certificate, as a duration since the Unix epoch.
    pub certificate_expiry: Option<Duration>,
    /// Usage of the disks that the node writes to.
    pub disks: Vec<DiskUse>,
    /// The resources that the node's containers are running out of.
    pub pressure: Vec<Pressure>,
    /// Faults found by the node's network checks.
    pub network_faults: Vec<Hop>,
    /// The error of the last scheduled backup; empty if there was none.
    pub backup_error: String,
    /// What a manager has found in the location of the scheduled backups.
    pub backup_audit: Option<BackupAudit>,
    /// The features that the host lacks, each with its remedy.
    pub warnings: Vec<String>,
    /// When the host was started, by the local clock, as a duration since the Unix epoch.
    pub booted_at: Option<Duration>,
    /// The round trip of the node's heartbeats; 0 if it is unknown.
    pub round_trip_micros: u32,
    /// The node ID of the manager that receives them.
    pub manager_id: String,
    /// The last log lines of failed tasks, by task ID.
    pub logs: BTreeMap<String, Vec<String>>,
    /// The report of the node's HTTPS proxy, if there are routes and the node has sent it.
    pub routes: Option<GetRouteTrafficResponse>,
}

impl HostFacts {
    /// Extracts the host information from a node's `Info` response. `sent` and `received` are the
    /// local times at which the request was sent and the response arrived.
    #[must_use]
    pub fn of(mut info: InfoResponse, sent: Duration, received: Duration) -> Self {
        let theirs = info.now.as_ref().map(since_epoch);
        let (off, ahead) = match theirs {
            Some(theirs) if theirs > received => (theirs - received, true),
            Some(theirs) => (sent.saturating_sub(theirs), false),
            None => (Duration::ZERO, false),
        };
        let booted_at = theirs.zip(info.booted_at.as_ref().map(since_epoch));
        info.network_faults.truncate(FAULTS_MAX);
        info.disks.truncate(DISKS_MAX);
        info.warnings.truncate(WARNINGS_MAX);
        info.pressure.truncate(WARNINGS_MAX);
        Self {
            booted_at: booted_at
                .map(|(now, booted)| sent.saturating_sub(now.saturating_sub(booted))),
            logs: BTreeMap::new(),
            routes: None,
            clock_skew: off,
            clock_ahead: ahead,
            round_trip_micros: info.session_round_trip_micros,
            manager_id: info.session_manager_id,
            copies: info.copies,
            certificate_expiry: info.certificate_expires.as_ref().map(since_epoch),
            disks: info.disks,
            pressure: info.pressure,
            network_faults: info.network_faults,
            backup_error: info.backup_error,
            backup_audit: info.backup_audit,
            warnings: info.warnings,
        }
    }
}
