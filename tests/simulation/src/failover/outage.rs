//! The last phase of a seed: a worker and a task die while the cluster has no quorum.

use std::sync::Arc;

use swarm_proto::TaskId;

use super::host::backends;
use crate::process::stop;
use crate::scenario::{machine_of, machines, managers};
use crate::sim::Sim;
use crate::units::{HostId, SECOND};
use crate::world::after;

/// Time between the loss of the quorum and the other faults; enough for the leader to step down.
const QUORUM_LOSS: u64 = SECOND;
/// Duration of the other faults; longer than the time limits for skipping a backend, and for using
/// it again after a restart.
const OUTAGE: u64 = 6 * SECOND;
/// Delay before stopped hosts would restart, which is after the end of the seed.
const DOWNTIME: u64 = 2 * (QUORUM_LOSS + OUTAGE);

/// Kills enough managers to lose the quorum, injects the other faults, and then completes the seed.
pub fn begin(sim: &mut Sim) {
    let managers = managers();
    tracing::info!("killing managers until the quorum is lost");
    for host in managers.iter().take(managers.len().div_ceil(2)) {
        stop(sim, *host, false, DOWNTIME);
    }
    after(QUORUM_LOSS, move |sim| {
        if let Some((host, _)) = pick_backend(sim, |host| !managers.contains(&host)) {
            tracing::info!(host, "cutting a worker's power, without a quorum");
            stop(sim, host, true, DOWNTIME);
        }
        if let Some((host, task)) = pick_backend(sim, |_| true) {
            tracing::info!(host, %task, "ending a container, without a quorum");
            let runtime = Arc::clone(&machine_of(host).runtime);
            sim.spawn(host, async move { runtime.exit(task.as_str(), 1) });
        }
        after(OUTAGE, Sim::done);
    });
}

/// Picks a backend on an eligible host that is up, from a service that also runs on another node.
fn pick_backend(sim: &mut Sim, is_eligible: impl Fn(HostId) -> bool) -> Option<(HostId, TaskId)> {
    let mut candidates = Vec::new();
    for host in (0..machines() as HostId).filter(|host| sim.is_up(*host) && is_eligible(*host)) {
        let state = machine_of(host).dataplane.state();
        for table in state.networks.values() {
            for (task, row) in backends(table) {
                let mut replicas =
                    backends(table).filter(|(_, it)| it.service_id == row.service_id);
                if state.sandboxes.contains_key(task.as_str())
                    && replicas.any(|(_, other)| other.node_id != row.node_id)
                {
                    candidates.push((host, task.clone()));
                }
            }
        }
    }
    sim.rng.pick(&candidates).cloned()
}
