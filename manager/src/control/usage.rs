//! Stores the nodes' resource usage reports, and serves rebalance requests.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use swarm_proto::v1::{
    RebalanceRequest, RebalanceResponse, ReportUsageResponse, ServiceUsage, StoreAction,
    UsageReport, store_action,
};
use tonic::Status;

use super::Control;
use crate::scheduler::rebalance;

/// Minimum changes in nano-CPUs, memory bytes and request count that cause a usage report to be
/// stored. The change must also be at least 10 %. This keeps an idle cluster from writing to Raft.
const THRESHOLDS: [u64; 3] = [20_000_000, 4 << 20, 1];
/// Maximum stored size in bytes of one node's list of access-restricted volumes. For volumes beyond
/// the limit, only the node checks access, not the manager.
const RESTRICTED_BYTES: usize = 64 << 10;
/// Maximum number of task moves per rebalance request.
const BUDGET_MAX: u32 = 1000;

fn has_changed(old: &BTreeMap<String, ServiceUsage>, new: &BTreeMap<String, ServiceUsage>) -> bool {
    old.keys().chain(new.keys()).any(|service| {
        let [old, new] = [old, new].map(|all| all.get(service).copied().unwrap_or_default());
        let [before, now] = [old, new].map(|used| used.sum.unwrap_or_default().parts());
        old.containers != new.containers
            || (0..THRESHOLDS.len())
                .any(|at| before[at].abs_diff(now[at]) >= THRESHOLDS[at].max(before[at] / 10))
    })
}

impl Control {
    pub(super) async fn store_usage(
        &self,
        mut report: UsageReport,
    ) -> Result<ReportUsageResponse, Status> {
        let state = self.consensus.store().state();
        // A node may report only on its own tasks.
        let own: BTreeSet<&str> = state
            .tasks_on_node(&report.node_id)
            .map(|task| task.service_id.as_str())
            .collect();
        report
            .usage
            .retain(|service, _| service.is_empty() || own.contains(service.as_str()));
        let mut room = RESTRICTED_BYTES;
        report.restricted_volumes.retain(|name, ownership| {
            room = room.saturating_sub(name.len() + ownership.encoded_len() + 8);
            room > 0
        });
        let is_changed = state.node(&report.node_id).is_some_and(|node| {
            has_changed(&node.usage, &report.usage)
                || node.restricted_volumes != report.restricted_volumes
        });
        if is_changed {
            let action = Some(store_action::Action::Usage(report));
            self.write(vec![StoreAction { action }]).await?;
        }
        let requests = |id: &str| {
            Some(
                state
                    .service(id)?
                    .spec
                    .as_ref()?
                    .autoscale()?
                    .target?
                    .requests,
            )
        };
        let counted = own.into_iter().filter(|id| requests(id) > Some(0));
        Ok(ReportUsageResponse {
            count_requests: counted.map(str::to_owned).collect(),
        })
    }

    pub(super) async fn rebalance(
        &self,
        request: RebalanceRequest,
    ) -> Result<RebalanceResponse, Status> {
        if !(1..=BUDGET_MAX).contains(&request.budget) {
            return Err(Status::invalid_argument(format!(
                "invalid rebalance budget: expected 1 to {BUDGET_MAX} task moves"
            )));
        }
        let state = self.state().await?;
        let moves = rebalance::plan(&state, request.budget as usize, (self.clock)());
        if !request.dry_run && !moves.is_empty() {
            self.write(rebalance::actions(&state, &moves)).await?;
        }
        let skipped = rebalance::skipped(&state).take(BUDGET_MAX as usize);
        Ok(RebalanceResponse {
            moves,
            skipped: skipped.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Usage;

    use super::*;

    #[test]
    fn small_changes_are_not_written() {
        let used = |millis: u64| {
            let sum = Some(Usage {
                nano_cpus: millis * 1_000_000,
                ..Usage::default()
            });
            BTreeMap::from([("web".to_owned(), ServiceUsage { containers: 1, sum })])
        };
        assert!(!has_changed(&used(1), &used(15)));
        assert!(!has_changed(&used(1000), &used(1090)));
        assert!(has_changed(&used(1000), &used(1100)));
        assert!(has_changed(&used(0), &BTreeMap::new()));
    }
}
