//! The first start of a service whose directories no task has shown to the migration. Pure.

use std::collections::BTreeSet;

use swarm_proto::level::{Gate, UpgradeNeeded};
use swarm_proto::v1::{Mount, Service};
use swarm_store::State;
use tonic::Status;

use crate::orchestrator::view::is_live;
use crate::scheduler::volume_affinity::mounts::fixed_name;
use crate::scheduler::volume_affinity::next_task;
use crate::scheduler::volume_affinity::one_copy::has_copy_each;
use crate::volumes::uses;

/// Why a service cannot start yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "the node that has the data in {path} is unknown, because its service was scaled down before the upgrade: first run the service with constraints that allow exactly the nodes with that data, such as `node.hostname==NODE` for one replica, and with `max_replicas_per_node: 1` for several; if all nodes have the same data there, add the mount option `consistency=shared` instead"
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
    let old = state.service(&service.id);
    let count = uses::slot_count(service);
    if old.is_some_and(|old| count < uses::slot_count(old) && has_unbound_data(state, old)) {
        state.allows(Gate::DataRule)?;
    }
    if count.is_some_and(|count| count > 0) {
        check_placed(state, service)?;
    }
    // Until the raise, only the stored spec shows that the directories are unplaced.
    if old.is_some_and(|old| unplaced_mount(state, old).is_some()) {
        state.allows(Gate::DataRule)?;
    }
    service.flag_data_rule(state.feature_level());
    Ok(())
}

/// Fails if the service's removal would hide its directories from the migration.
pub(crate) fn check_removal(state: &State, service: &Service) -> Result<(), UpgradeNeeded> {
    if unplaced_mount(state, service).is_some() {
        state.allows(Gate::DataRule)?;
    }
    Ok(())
}

/// Whether a task has data in a directory that only the migration will record.
fn has_unbound_data(state: &State, service: &Service) -> bool {
    let mut tasks = state.tasks_of_service(&service.id).filter(|it| is_live(it));
    tasks.any(|task| {
        let mut directories = task.directories();
        !(task.binds_directories && task.keeps_data)
            && directories.any(|it| it.is_data_directory(task.mount_facts()))
    })
}

fn unplaced_mount<'a>(state: &State, service: &'a Service) -> Option<&'a Mount> {
    let facts = || service.mount_facts(state.tasks_of_service(&service.id).map(|it| &**it));
    let mut binds = service.task_spec()?.mounts().iter();
    binds.find(|it| {
        it.may_be_local_directory() && state.is_unplaced(it) && it.is_data_directory(facts())
    })
}

fn check_placed(state: &State, service: &Service) -> Result<(), Refusal> {
    let Some(mount) = unplaced_mount(state, service) else {
        return Ok(());
    };
    let first = next_task(service, 1);
    let may_run_on = uses::may_run_on(&first);
    let nodes = state.nodes().filter(|node| may_run_on(node)).count() as u64;
    let replicas = uses::slot_count(service).unwrap_or_default();
    let fills_nodes = has_copy_each(service, mount) && (1..=replicas).contains(&nodes);
    if nodes == 1 || fills_nodes || placed_slots(state, service, mount) >= replicas {
        return Ok(());
    }
    Err(Refusal::Unplaced {
        path: mount.source.clone(),
    })
}

/// Counts the slots that are bound to the mount's directory, or that run with it.
fn placed_slots(state: &State, service: &Service, mount: &Mount) -> u64 {
    let mut slots = BTreeSet::new();
    for directory in state.volumes_of_service(service.name()) {
        let has_it = |slot: &u64| {
            directory.is_bound_to(service.name(), *slot)
                && fixed_name(&next_task(service, *slot), mount).as_deref()
                    == Some(directory.name())
        };
        slots.extend(directory.bindings.iter().map(|it| it.slot).filter(has_it));
    }
    let running = state.tasks_of_service(&service.id).filter(|task| {
        is_live(task)
            && task.running_since.is_some()
            && task.directories().any(|it| it.has_source(&mount.source))
    });
    slots.extend(running.map(|it| it.slot));
    slots.len() as u64
}
