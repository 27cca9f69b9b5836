//! Adopts the standalone containers of a previous swarmd process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::ContainerId;
use swarm_proto::v1::Container;
use swarm_runtime::ContainerState;
use swarm_sys::deletion;
use swarm_sys::owner::Owner;

use crate::driver::begin;
use crate::error::ContainerError;
use crate::machine::Machine;
use crate::networks::network_error;
use crate::sandbox::{attachments_of, owner, sandbox_spec};
use crate::shared::{Shared, volumes_of};
use crate::steps::runtime_error;
use crate::volume_removal;
use crate::volumes::Users;

/// Matches the stored records with the runtime's containers and starts a loop for each record.
pub(crate) async fn adopt(
    shared: &Arc<Shared>,
    containers: Vec<Container>,
) -> Result<(), ContainerError> {
    let mut found: BTreeMap<Owner, ContainerState> = BTreeMap::new();
    let (mut holders, mut running) = (BTreeSet::new(), BTreeSet::new());
    for one in shared.runtime.list().await.map_err(runtime_error)? {
        let is_standalone = matches!(one.owner, Owner::Container(_));
        let id = ContainerId::from(one.owner.as_str());
        if matches!(one.state, ContainerState::Running { .. }) {
            running.insert(id.clone());
        }
        // A task holds its volumes until its container is removed.
        if !is_standalone || running.contains(&id) {
            holders.insert(id);
        }
        if is_standalone {
            found.insert(one.owner, one.state);
        }
    }
    let runs =
        |one: &&Container| matches!(found.get(&owner(one)), Some(ContainerState::Running { .. }));
    let mut sandboxes = Vec::new();
    for container in containers.iter().filter(runs) {
        sandboxes.extend(sandbox_spec(container)?);
    }
    let bridges = shared.networks.all();
    let reconciled = shared
        .dataplane
        .reconcile_standalone(bridges, sandboxes)
        .await;
    reconciled.map_err(network_error)?;
    let known: BTreeSet<Owner> = containers.iter().map(owner).collect();
    for (left, state) in found.iter().filter(|(owner, _)| !known.contains(owner)) {
        // A container's record is written before its first start. So if a started container has no
        // record, the record was lost. Keep such a container, because it may hold data.
        if *state != ContainerState::Created {
            tracing::error!(container = %left, "a container has no record in the data directory and is left untouched; see docs/reference/deletion.md");
            continue;
        }
        tracing::warn!(container = %left, "removing a container whose creation did not finish");
        shared.runtime.remove(left).await.map_err(runtime_error)?;
    }
    if let Err(error) = volume_removal::refresh_users(shared).await {
        tracing::warn!(%error, "cannot list the volumes in use; volume removal is unavailable");
    }
    shared
        .volumes
        .adopt_users(volume_users(shared, &containers, &holders), &running);
    deletion::start(shared.volumes.leftovers());
    let mut begun = Vec::new();
    for container in containers {
        let owner = owner(&container);
        let id = ContainerId::from(&container.id);
        let state = found.get(&owner);
        let running = matches!(state, Some(ContainerState::Running { .. }));
        let paused = running && shared.runtime.is_paused(&owner).await.unwrap_or(false);
        if running {
            shared.attachments.hold(&id, attachments_of(&container));
        }
        shared.registry.reserve(&container.name, &id)?;
        begun.push(Machine::adopt(
            container,
            state,
            paused,
            SystemTime::now().into(),
        ));
    }
    for (machine, first) in begun {
        begin(shared, machine, first);
    }
    Ok(())
}

/// Returns the volumes that the containers in `holders` acquired from the previous process.
fn volume_users(
    shared: &Shared,
    containers: &[Container],
    holders: &BTreeSet<ContainerId>,
) -> Users {
    let mut users = shared.mounted_by_runtime.lock().clone();
    for container in containers {
        for name in volumes_of(container) {
            let ids = users.entry(name.to_owned()).or_default();
            ids.insert(ContainerId::from(&container.id));
        }
    }
    users.retain(|_, ids| {
        ids.retain(|id| holders.contains(id));
        !ids.is_empty()
    });
    users
}
