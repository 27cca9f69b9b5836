//! The only code path that removes a volume, and the in-use check that guards it.
//!
//! A volume is in use while a standalone container or a task refers to it, while a container that
//! is being created has reserved it, and while the runtime has a container that mounts it. The
//! runtime check covers two cases that the others miss: the agent is not running (as on a manager
//! locked by autolock), or a templated volume name now expands differently.

use std::collections::BTreeSet;

use swarm_proto::ContainerId;
use swarm_proto::v1::{Container, MountType, TaskState, Volume};
use swarm_sys::deletion;

use crate::error::ContainerError;
use crate::shared::{Shared, volumes_of};
use crate::tasks::view::TaskView;
use crate::volumes::{Users, in_use, is_prunable};

/// Returns, for each volume in use, the containers that use it.
pub(crate) fn users(shared: &Shared) -> Users {
    // A container is in the registry before it stops being wanted, so read in this order.
    let wanted = shared.volumes.wanted();
    let mut users = shared.volumes.taken();
    let mut add = |name: &str, id: &str| {
        users.entry(name.to_owned()).or_default().insert(id.into());
    };
    for (name, ids) in &wanted {
        ids.iter().for_each(|id| add(name, id));
    }
    for view in shared.registry.all() {
        volumes_of(&view.container).for_each(|name| add(name, &view.container.id));
    }
    for view in shared.registry.tasks() {
        wanted_by(&view).for_each(|name| add(name, &view.task.id));
    }
    for (name, ids) in shared.mounted_by_runtime.lock().iter() {
        ids.iter().for_each(|id| add(name, id));
    }
    users
}

/// Returns the named volumes of a task whose container is not created yet.
fn wanted_by(view: &TaskView) -> impl Iterator<Item = &str> {
    let is_starting = view.status.state() < TaskState::Ready;
    let spec = view.task.spec.as_ref().filter(|_| is_starting);
    let containers = spec.into_iter().flat_map(|spec| &spec.container);
    let mounts = containers.flat_map(|container| &container.mounts);
    let volumes = mounts.filter(|mount| mount.r#type() == MountType::Volume);
    volumes.map(|mount| mount.source.as_str())
}

/// Reads from the runtime which containers mount which volumes.
///
/// # Errors
/// Fails if the runtime cannot list its containers' mounts.
pub(crate) async fn refresh_users(shared: &Shared) -> Result<(), ContainerError> {
    let sources = shared.runtime.bind_sources().await;
    let sources = sources.map_err(|error| ContainerError::failed(error.to_string()))?;
    let existing: BTreeSet<&str> = sources.keys().map(|owner| owner.as_str()).collect();
    shared
        .volumes
        .release_vanished(|id| existing.contains(id.as_str()));
    let mut users = Users::new();
    for (owner, paths) in &sources {
        for name in paths.iter().filter_map(|path| shared.volumes.name_at(path)) {
            let ids = users.entry(name.to_owned()).or_default();
            ids.insert(owner.as_str().into());
        }
    }
    *shared.mounted_by_runtime.lock() = users;
    Ok(())
}

/// Records that the runtime has removed a container, and unmounts those of its volumes that no
/// other container uses.
pub(crate) async fn release(shared: &Shared, id: &ContainerId) {
    shared.mounted_by_runtime.lock().retain(|_, users| {
        users.remove(id);
        !users.is_empty()
    });
    shared.volumes.release(id).await;
}

/// Why a volume is removed.
#[derive(Clone, Copy)]
pub(crate) enum Reason<'a> {
    /// A user has named it. With `force`, an unavailable plugin is not an error.
    Requested { force: bool },
    /// Pruning has chosen it by this record.
    Pruned(&'a Volume),
    /// Its container is being removed, and therefore does not count as a user.
    Leaving(&'a ContainerId),
}

/// Removes a volume with its data.
///
/// Once this returns, the name can be reused, even if files are still being deleted in the
/// background.
///
/// # Errors
/// Fails if the volume does not exist, is in use or being moved (`Conflict`), or its files cannot
/// be deleted.
pub(crate) async fn remove(
    shared: &Shared,
    name: &str,
    reason: Reason<'_>,
) -> Result<(), ContainerError> {
    shared.volumes.find(name)?;
    refresh_users(shared).await?;
    let check = |volume: &Volume| {
        let mut users = users(shared).remove(name).unwrap_or_default();
        match reason {
            Reason::Leaving(container) => drop(users.remove(container)),
            Reason::Pruned(chosen)
                if !is_prunable(volume)
                    || volume.created_at != chosen.created_at
                    || (volume.role, volume.generation) != (chosen.role, chosen.generation) =>
            {
                let text = format!("remove {name}: the volume is needed again");
                return Err(ContainerError::conflict(text));
            }
            Reason::Pruned(_) | Reason::Requested { .. } => {}
        }
        if users.is_empty() {
            Ok(())
        } else {
            Err(in_use(name, &users))
        }
    };
    let force = matches!(reason, Reason::Requested { force: true });
    let (volume, removed) = shared.volumes.detach(name, force, check).await?;
    shared.emit_driver_event(name, &volume.driver, "destroy");
    deletion::delete(removed).await.map_err(|error| {
        ContainerError::failed(format!(
            "remove {name}: the volume was removed, but some of its files could not be deleted: {error}"
        ))
    })
}

/// Removes a volume that only a plugin knows. Returns `not_found` if there is none, unless `force`
/// is set.
pub(crate) async fn remove_unrecorded(
    shared: &Shared,
    name: &str,
    force: bool,
    not_found: ContainerError,
) -> Result<(), ContainerError> {
    let volumes = &shared.volumes;
    let Some(found) = volumes.plugins.find(name).await else {
        return if force { Ok(()) } else { Err(not_found) };
    };
    let removed = volumes.plugins.remove(&found.to_volume()).await;
    removed.map_err(|error| error.during("remove", name))?;
    shared.emit_driver_event(name, &found.driver, "destroy");
    Ok(())
}

/// Removes the anonymous volumes of a deleted container, except those that are still in use.
pub(crate) async fn remove_anonymous(shared: &Shared, names: &[String], container: &ContainerId) {
    for name in names {
        if !shared
            .volumes
            .find(name)
            .is_ok_and(|found| found.volume.anonymous)
        {
            continue;
        }
        if let Err(error) = remove(shared, name, Reason::Leaving(container)).await {
            tracing::info!(volume = %name, %error, "cannot remove an anonymous volume of a removed container");
        }
    }
}

/// Returns the container's volumes that the user did not specify by name.
pub(crate) fn unnamed_volumes(container: &Container) -> Vec<String> {
    let named: BTreeSet<&str> = container.named_volumes.iter().map(String::as_str).collect();
    let unnamed = volumes_of(container).filter(|name| !named.contains(name));
    unnamed.map(str::to_owned).collect()
}
