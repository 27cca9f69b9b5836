//! The first start of a service that had no replicas when it was migrated. Pure.

use swarm_proto::level::{Gate, UpgradeNeeded};
use swarm_proto::v1::Service;
use swarm_store::State;

use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::volumes::uses;

/// Why a service cannot start yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "service {service} had no replicas during the upgrade, so the node that has its data in {path} is unknown: give it a constraint that only that node meets, such as `node.hostname==NODE`, or, if all nodes have the same data there, the mount option `consistency=shared`"
    )]
    Unplaced { service: String, path: String },
    #[error(transparent)]
    Upgrade(#[from] UpgradeNeeded),
}

/// Puts an updated service under today's rule for data. If the nodes of its directories are unknown,
/// they stay so until one of its tasks has run. `state` has the service as it was.
///
/// # Errors
/// Fails if a replica could start on a node without its data.
pub(crate) fn settle(state: &State, service: &mut Service) -> Result<(), Refusal> {
    let has_run = state
        .tasks_of_service(&service.id)
        .any(|it| it.binds_directories && it.running_since.is_some());
    match state.service(&service.id) {
        Some(old) if state.has_unknown_directories(old) && !has_run => {
            if uses::slot_count(service) == Some(0) {
                return Ok(());
            }
            check_placed(state, service)?;
            // Until the raise, nothing would record that a rollback must not remove the remedy.
            if check_placed(state, old).is_err() {
                state.allows(Gate::DataRule)?;
            }
        }
        _ => service.directories_unknown = false,
    }
    service.flag_data_rule(state.feature_level());
    Ok(())
}

fn check_placed(state: &State, service: &Service) -> Result<(), Refusal> {
    let first = next_task(service, 1);
    let Some(mount) = first.directories().find(|it| it.is_data_directory(None)) else {
        return Ok(());
    };
    let may_run_on = uses::may_run_on(&first);
    if state.nodes().filter(|node| may_run_on(node)).count() == 1
        || matches!(affinity(state, &first), Affinity::Node(_))
    {
        return Ok(());
    }
    Err(Refusal::Unplaced {
        service: service.name().to_owned(),
        path: mount.source.clone(),
    })
}
