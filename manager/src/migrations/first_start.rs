//! The first start of a service that had no replicas when it was migrated. Pure.

use swarm_proto::level::{Gate, UpgradeNeeded};
use swarm_proto::v1::Service;
use swarm_store::State;
use tonic::Status;

use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::volumes::uses;

/// Why a service cannot start yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "the node that has the service's data in {path} is unknown, because it had no replicas during the upgrade: until one of its tasks has run, it needs a constraint that only that node meets, such as `node.hostname==NODE`, or, if all nodes have the same data there, the mount option `consistency=shared`"
    )]
    Unplaced { path: String },
    #[error(transparent)]
    Upgrade(#[from] UpgradeNeeded),
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        Self::failed_precondition(refusal.to_string())
    }
}

/// Puts a new or updated service under today's rule for data. `state` precedes that change.
///
/// # Errors
/// Fails if a replica could start on a node without its data.
pub(crate) fn settle(state: &State, service: &mut Service) -> Result<(), Refusal> {
    if state.is_unplaced(service.name()) {
        if uses::slot_count(service).is_none_or(|count| count == 0) {
            return Ok(());
        }
        check_placed(state, service)?;
        // Until the raise, nothing would record that a rollback must not remove the remedy.
        let old = state.service(&service.id);
        if old.is_some_and(|old| check_placed(state, old).is_err()) {
            state.allows(Gate::DataRule)?;
        }
    }
    service.flag_data_rule(state.feature_level());
    Ok(())
}

/// Fails if the service's removal would hide it from the migration.
pub(crate) fn check_removal(state: &State, name: &str) -> Result<(), UpgradeNeeded> {
    if state.is_unplaced(name) {
        state.allows(Gate::DataRule)?;
    }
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
        path: mount.source.clone(),
    })
}
