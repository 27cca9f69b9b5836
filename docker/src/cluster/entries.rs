//! Entries in the replicated store that record the name and node of each container created through
//! the cluster-wide API.

use std::time::Duration;

use futures::future::join_all;
use swarm_docker_api::engine::container::ContainerSummary;
use swarm_docker_api::lossless::Lossless;
use swarm_proto::v1::{
    ClusterContainer, CreateClusterContainerRequest, ListClusterContainersRequest,
    RemoveClusterContainerRequest, UpdateClusterContainerRequest,
};
use tonic::{Code, Status};

use super::members::{ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_json};
use super::names::{EntryAction, entry_action};
use crate::api::Api;
use crate::request::Query;
use crate::response::ApiError;

/// How long a new entry is kept without a container, because creation may still be in progress.
const CREATION_GRACE: Duration = Duration::from_secs(2 * ACTION_TIMEOUT.as_secs());

/// Lists all entries.
///
/// # Errors
/// Fails if this node is not a manager or there is no leader.
pub async fn all(api: &Api) -> Result<Vec<ClusterContainer>, ApiError> {
    let request = ListClusterContainersRequest::default();
    Ok(api.cluster_containers(request).await?)
}

fn is_young(entry: &ClusterContainer) -> bool {
    let made = entry.meta.as_ref().and_then(|meta| meta.created_at);
    let age = jiff::Timestamp::now().as_second() - made.unwrap_or_default().seconds;
    // If the clock was set back, the age is negative, so the entry is still in its grace period.
    age < i64::try_from(CREATION_GRACE.as_secs()).unwrap_or(i64::MAX)
}

/// Reconciles the store entries for one node with that node's containers. Returns the entries that
/// remain.
///
/// `containers` must be the node's full list. Failed writes are retried on the next call.
pub async fn reconcile(
    api: &Api,
    entries: Vec<ClusterContainer>,
    containers: &[Lossless<ContainerSummary>],
) -> Vec<ClusterContainer> {
    let settled = entries.into_iter().map(|entry| async move {
        match entry_action(&entry, containers, is_young(&entry)) {
            EntryAction::Keep => Some(entry),
            EntryAction::SetId(docker_id) => {
                let known = ClusterContainer { docker_id, ..entry };
                Some(update(api, known.clone()).await.unwrap_or(known))
            }
            EntryAction::Remove => {
                if let Err(status) = remove(api, &entry).await {
                    tracing::debug!(
                        name = entry.name,
                        reason = status.message(),
                        "cannot remove a stale container record from the cluster store"
                    );
                }
                None
            }
        }
    });
    join_all(settled).await.into_iter().flatten().collect()
}

/// Creates a container's store entry, which reserves the container's name cluster-wide. Replaces
/// an entry of the same name whose container no longer exists.
///
/// # Errors
/// Fails if another container has the name.
pub async fn create(
    api: &Api,
    members: &Members,
    new: ClusterContainer,
) -> Result<ClusterContainer, ApiError> {
    let request = || CreateClusterContainerRequest {
        container: Some(new.clone()),
    };
    match api.control().create_cluster_container(request()).await {
        Err(status) if status.code() == Code::AlreadyExists => {}
        made => return Ok(made?.into_inner()),
    }
    let holder = all(api)
        .await?
        .into_iter()
        .find(|entry| entry.name == new.name);
    if let Some(holder) = holder {
        let member = members.by_id(&holder.node_id);
        if !is_gone(api, member, &holder).await {
            return Err(name_conflict(&holder));
        }
        match remove(api, &holder).await {
            Err(status) if status.code() != Code::NotFound => return Err(status.into()),
            _ => {}
        }
    }
    match api.control().create_cluster_container(request()).await {
        Err(status) if status.code() == Code::AlreadyExists => Err(name_conflict(&new)),
        made => Ok(made?.into_inner()),
    }
}

/// Builds Docker's name conflict error.
fn name_conflict(holder: &ClusterContainer) -> ApiError {
    let by = match holder.docker_id.as_str() {
        "" => "that is being created".to_owned(),
        id => format!("\"{id}\""),
    };
    ApiError::conflict(format!(
        "Conflict. The container name \"/{}\" is already in use by container {by}. You have to remove (or rename) that container to be able to reuse that name.",
        holder.name
    ))
}

/// Returns whether the node confirms that the container is gone. False if the node is unreachable.
async fn is_gone(api: &Api, member: Option<&Member>, entry: &ClusterContainer) -> bool {
    let Some(member) = member.filter(|member| member.is_ready()) else {
        return false;
    };
    let everything = NodeRequest::get("/containers/json").with(Query::default().with("all", "1"));
    let containers = fetch_json::<Vec<_>>(api, member, everything, LIST_TIMEOUT).await;
    containers.is_ok_and(|all| entry_action(entry, &all, is_young(entry)) == EntryAction::Remove)
}

/// Updates an entry, provided that it has not changed since it was read.
///
/// # Errors
/// Fails if the entry has changed or the new name is in use.
pub async fn update(api: &Api, changed: ClusterContainer) -> Result<ClusterContainer, Status> {
    let container = Some(changed);
    let request = UpdateClusterContainerRequest { container };
    let changed = api.control().update_cluster_container(request).await?;
    Ok(changed.into_inner())
}

/// Renames an entry.
///
/// # Errors
/// Fails if the name is in use or invalid.
pub async fn rename(
    api: &Api,
    entry: ClusterContainer,
    name: &str,
) -> Result<ClusterContainer, ApiError> {
    let name = name.to_owned();
    match update(api, ClusterContainer { name, ..entry }).await {
        Err(status) if status.code() == Code::AlreadyExists => Err(ApiError::conflict(format!(
            "Conflict. {}",
            status.message()
        ))),
        renamed => Ok(renamed?),
    }
}

/// Removes an entry.
///
/// # Errors
/// Fails if the entry is gone or has changed, or if there is no leader.
pub async fn remove(api: &Api, entry: &ClusterContainer) -> Result<(), Status> {
    let request = RemoveClusterContainerRequest {
        id: entry.id.clone(),
        // Makes the removal fail if the entry has changed since it was read.
        version: entry.version(),
    };
    api.control().remove_cluster_container(request).await?;
    Ok(())
}

/// Removes the record of a container that does not exist. After a failure, [`reconcile`] does so.
pub async fn forget(api: &Api, entry: &ClusterContainer) {
    if let Err(status) = remove(api, entry).await {
        tracing::debug!(
            name = entry.name,
            reason = status.message(),
            "cannot remove the container's record from the cluster store"
        );
    }
}
