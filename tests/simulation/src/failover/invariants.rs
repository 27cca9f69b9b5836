//! Compares the backends that a caller uses with their true state.

use std::collections::BTreeSet;

use swarm_network::NetworkView;
use swarm_proto::TaskId;
use swarm_proto::v1::EndpointEntry;

use super::caller::Caller;
use super::host::{ANNOUNCE_INTERVAL, Host, backends, was_restarted};
use super::peer::Path;
use crate::units::{MILLI, SECOND};

/// Time limit for skipping the backends of an unreachable node, and for using them again.
const FAILOVER_LIMIT: u64 = SECOND;
/// Time limit for skipping them if the detector has not measured the path, and so retries slowly
/// (see `FIRST_CONTACT_RETRY` in `swarm-network`).
const UNMEASURED_LIMIT: u64 = 3500 * MILLI;
/// Time limit for skipping a dead task. The model takes up to two rounds to send and read a message.
const DEAD_LIMIT: u64 = ANNOUNCE_INTERVAL + 200 * MILLI;
/// Round trips between regions that extend each limit: the detector spaces its probes by them.
const ROUND_TRIPS: u64 = 6;

/// The number of backends that were rightly skipped, by reason.
#[derive(Clone, Copy, Debug, Default)]
pub struct Skipped {
    pub unreachable: u64,
    pub dead: u64,
}

/// A state of a backend that has lasted so long that the caller must know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Healthy,
    Unreachable,
    Dead,
}

/// Returns the condition of a backend, or `None` if the caller may either use or skip it.
fn condition(
    caller: &Caller,
    hosts: &[Host],
    task: &TaskId,
    row: &EndpointEntry,
) -> Option<Condition> {
    // A backend on the caller's own node has no peer.
    let peer = caller.peers.get(row.node_id.as_str());
    let allowance = peer.map_or(0, |peer| ROUND_TRIPS * peer.distance);
    let dead_limit = DEAD_LIMIT + allowance;
    let is_announced = |since: Option<&u64>| {
        since > Some(&dead_limit) && peer.is_none_or(|peer| peer.reachable_for > dead_limit)
    };
    if is_announced(caller.dead_for.get(task)) {
        return Some(Condition::Dead);
    }
    if let Some(peer) = peer.filter(|peer| peer.path == Path::Down) {
        let limit = if peer.is_measured {
            FAILOVER_LIMIT
        } else {
            UNMEASURED_LIMIT
        };
        return (peer.path_for >= limit + allowance).then_some(Condition::Unreachable);
    }
    if was_restarted(task) && !is_announced(caller.serving_for.get(task)) {
        return None;
    }
    let is_up = peer
        .is_none_or(|peer| peer.path == Path::Up && peer.path_for >= FAILOVER_LIMIT + allowance);
    (is_up && caller.host_of(row, hosts)?.serves(task)).then_some(Condition::Healthy)
}

/// Checks which backends of one table the caller uses, and counts those that it had to skip.
pub fn check(
    caller: &Caller,
    hosts: &[Host],
    table: &NetworkView,
    skipped: &mut Skipped,
) -> Result<(), String> {
    let filtered = caller.filter(table);
    let served: BTreeSet<_> = backends(&filtered)
        .map(|(_, row)| &row.service_id)
        .collect();
    let rows: Vec<_> = backends(table)
        .map(|(task, row)| (task, row, condition(caller, hosts, task, row)))
        .collect();
    let has_healthy = |service: &String| {
        let mut of_service = rows.iter().filter(|(_, row, _)| row.service_id == *service);
        of_service.any(|(.., condition)| *condition == Some(Condition::Healthy))
    };
    for &(task, row, condition) in &rows {
        let violation = |what: &str| {
            let (host, service, node) = (caller.host, &row.service_id, &row.node_id);
            let peer = caller.peers.get(node.as_str());
            Err(format!(
                "h{host} {what}: task {task} of service {service} on node {node}, {peer:?}"
            ))
        };
        if !caller.has_failed(row) && !row.expendable && !served.contains(&row.service_id) {
            return violation("skips every backend of a service");
        }
        match (condition, filtered.endpoints[task].ready) {
            (Some(Condition::Healthy), false) => return violation("skips a healthy backend"),
            (Some(Condition::Dead), true) => return violation("uses a dead backend"),
            (Some(Condition::Dead), false) => skipped.dead += 1,
            (Some(Condition::Unreachable), is_used)
                if row.expendable || has_healthy(&row.service_id) =>
            {
                if is_used {
                    return violation("uses an unreachable backend");
                }
                skipped.unreachable += 1;
            }
            _ => {}
        }
    }
    Ok(())
}
