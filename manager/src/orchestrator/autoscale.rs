//! Scales replicas by the tasks' resource usage. `Autoscaler` is pure; `run` is the leader
//! loop.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::defaults::USAGE_INTERVAL;
use swarm_proto::time::span;
use swarm_proto::v1::{Autoscale, Service, ServiceSpec, ServiceUsage, Usage};
use swarm_store::State;
use tokio::time::Instant;

use super::view::{is_live, is_lost};
use crate::leader::{ActionGroup, LoopContext};
use crate::timing::SCALE_DOWN_DELAY;

/// The default target, as a percentage of a task's CPU limit or reservation, or of one core.
const CPU_PERCENT: u64 = 70;
const ONE_CORE: u64 = 1_000_000_000;

/// Returns the target usage per task.
#[must_use]
pub fn target(spec: &ServiceSpec, range: Autoscale) -> Usage {
    range
        .target
        .filter(|given| *given != Usage::default())
        .unwrap_or_else(|| {
            let resources = spec
                .task
                .as_ref()
                .and_then(|task| task.resources)
                .unwrap_or_default();
            let given = [resources.limits, resources.reservations]
                .into_iter()
                .flatten();
            let has = given
                .filter_map(|given| u64::try_from(given.nano_cpus).ok())
                .find(|cpus| *cpus > 0);
            Usage {
                nano_cpus: has.unwrap_or(ONE_CORE) / 100 * CPU_PERCENT,
                ..Usage::default()
            }
        })
}

/// Returns a service's total usage on the nodes that are not down.
#[must_use]
pub fn measured(state: &State, service_id: &str) -> ServiceUsage {
    let mut used = ServiceUsage::default();
    let nodes = state.nodes().filter(|node| !is_lost(node));
    for there in nodes.filter_map(|node| node.usage.get(service_id)) {
        used.include(there);
    }
    used
}

/// Returns the number of tasks needed to keep each task's usage at or below the target. Usage up to
/// 10 % above the target causes no scale-up. `placed` is the number of tasks assigned to nodes. A
/// task that has not reported its usage yet is assumed to be needed.
fn needed(used: ServiceUsage, target: Usage, replicas: u64, placed: u64) -> u64 {
    let parts = used
        .sum
        .unwrap_or_default()
        .parts()
        .into_iter()
        .zip(target.parts());
    let each = parts
        .filter(|(_, target)| *target > 0)
        .map(|(sum, target)| {
            let needed = sum.div_ceil(target);
            let is_bearable = (sum - sum / 11).div_ceil(target) <= replicas;
            if is_bearable {
                needed.min(replicas)
            } else {
                needed
            }
        });
    let needed = each.max().unwrap_or(0);
    needed
        .saturating_add(placed.saturating_sub(used.containers.into()))
        .min(replicas)
        .max(needed)
}

/// The recently needed replica counts of each service. A new leader has no such history, so it
/// waits the full delay before it scales down.
#[derive(Debug, Default)]
pub(crate) struct Autoscaler(BTreeMap<String, VecDeque<(Duration, u64)>>);

impl Autoscaler {
    /// Scales each service to the highest count that it needed within its scale-down delay. `now`
    /// is any monotonic time.
    pub(crate) fn decide(&mut self, state: &State, now: Duration) -> Vec<ActionGroup> {
        let mut before = std::mem::take(&mut self.0);
        let changes = state.services().filter_map(|service| {
            let spec = service.spec.as_ref()?;
            let (range, replicas) = (spec.autoscale()?, spec.replicated()?.replicas.unwrap_or(1));
            let used = measured(state, &service.id);
            let placed = state.tasks_of_service(&service.id).filter(|task| {
                is_live(task) && state.node(&task.node_id).is_some_and(|node| !is_lost(node))
            });
            let needed = needed(used, target(spec, range), replicas, placed.count() as u64);
            let delay = span(range.down_delay.as_ref(), SCALE_DOWN_DELAY);
            let mut past = before
                .remove(&service.id)
                .unwrap_or_else(|| [(now, replicas)].into());
            past.retain(|(at, count)| *at + delay > now && *count > needed);
            past.push_back((now, needed));
            let mut scaled = spec.clone();
            scaled.replicate(past[0].1.min(replicas).max(needed), Some(range));
            self.0.insert(service.id.clone(), past);
            // Omit the spec history from the transaction: the state machine maintains it.
            (scaled.mode != spec.mode).then(|| Service {
                spec: Some(scaled),
                previous_spec: None,
                history: Vec::new(),
                ..Service::clone(service)
            })
        });
        changes.map(|service| vec![update(service)]).collect()
    }
}

/// Scales services once per usage reporting interval until the Raft term ends. After a rejected
/// write, the decision is made again in the next interval.
pub(crate) async fn run(context: LoopContext) {
    let (mut autoscaler, begun) = (Autoscaler::default(), Instant::now());
    let work = async {
        loop {
            tokio::time::sleep(USAGE_INTERVAL).await;
            let groups = autoscaler.decide(&context.consensus.store().state(), begun.elapsed());
            context.propose_groups(groups).await;
        }
    };
    context.cancel.run_until_cancelled(work).await;
}
