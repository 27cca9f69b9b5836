//! Finds the node that has a given container or exec instance.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use serde_json::Value;
use swarm_docker_api::engine::container::ContainerInspect;
use swarm_proto::v1::ClusterContainer;

use super::entries;
use super::members::{LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all, fetch_json};
use super::names::{best_match, known};
use crate::api::Api;
use crate::node::tasks::TASK_ID_PARAMETER;
use crate::request::Query;
use crate::response::ApiError;

/// Length of a full container ID.
const ID_LEN: usize = 64;

/// A container and its location.
#[derive(Clone, Debug)]
pub struct Found {
    /// The container's node.
    pub member: Member,
    /// The container's ID, or its name on that node.
    pub reference: String,
    /// The container's store entry, if it was created through the cluster API.
    pub entry: Option<ClusterContainer>,
}

fn missing(reference: &str, unresponsive: &[&str]) -> ApiError {
    let more = match unresponsive {
        [] => String::new(),
        nodes => format!(" (no response from {})", nodes.join(", ")),
    };
    ApiError::not_found(format!("No such container: {reference}{more}"))
}

/// Finds a container by cluster name, "node/name", ID, ID prefix, or a name that exists on exactly
/// one node.
///
/// # Errors
/// Fails if no container or several containers match, or if this node is not a manager.
pub async fn container(api: &Api, reference: &str) -> Result<Found, ApiError> {
    let (members, entries) = tokio::try_join!(Members::of(api), entries::all(api))?;
    let wanted = reference.trim_start_matches('/');
    if let Some(entry) = known(&entries, wanted) {
        return of_entry(&members, entry, reference);
    }
    if let (Some(member), name) = members.split(wanted) {
        let here = member.entries(&entries);
        return match known(&here, name) {
            Some(entry) => of_entry(&members, entry, reference),
            None => Ok(Found {
                member: member.clone(),
                reference: name.to_owned(),
                entry: None,
            }),
        };
    }
    if wanted.is_empty() {
        return Err(missing(reference, &[]));
    }
    let query = Query::default().with(TASK_ID_PARAMETER, "1");
    let request = NodeRequest::get(format!("/containers/{wanted}/json")).with(query);
    if is_whole_id(wanted) {
        let member = first(api, &members, &request).await;
        let member = member.ok_or_else(|| missing(reference, &[]))?;
        return Ok(Found {
            member: member.0.clone(),
            reference: wanted.to_owned(),
            entry: None,
        });
    }
    let mut found = Vec::new();
    let mut unresponsive = Vec::new();
    for (member, reply) in fetch_all(api, members.ready(), &request, LIST_TIMEOUT).await {
        match reply {
            Ok(ContainerInspect { id, name, .. }) => found.push(((member, id.clone()), id, name)),
            Err(error) if error.status == StatusCode::NOT_FOUND => {}
            // A 400 response means that the ID prefix matches several containers on that node.
            Err(error) if error.status == StatusCode::BAD_REQUEST => return Err(error),
            Err(_) => unresponsive.push(member.name.as_str()),
        }
    }
    let Some((member, id)) = best_match(wanted, found)? else {
        return Err(missing(reference, &unresponsive));
    };
    Ok(Found {
        entry: known(&entries, &id).cloned(),
        member: member.clone(),
        reference: id,
    })
}

fn of_entry(
    members: &Members,
    entry: &ClusterContainer,
    reference: &str,
) -> Result<Found, ApiError> {
    let member = members.by_id(&entry.node_id);
    let member = member.ok_or_else(|| missing(reference, &[]))?;
    if !member.is_ready() {
        return Err(ApiError::unavailable(format!(
            "container {} is on node {}, which is unreachable",
            entry.name, member.name
        )));
    }
    let reference = match entry.docker_id.as_str() {
        "" => &entry.name,
        id => id,
    };
    Ok(Found {
        member: member.clone(),
        reference: reference.to_owned(),
        entry: Some(entry.clone()),
    })
}

fn is_whole_id(reference: &str) -> bool {
    reference.len() == ID_LEN && reference.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Sends a request to all ready nodes and returns the first successful response, without waiting
/// for the others.
pub async fn first<'a>(
    api: &'a Api,
    members: &'a Members,
    request: &NodeRequest,
) -> Option<(&'a Member, Value)> {
    let requests = members.ready().map(|member| async move {
        let reply = fetch_json(api, member, request.clone(), LIST_TIMEOUT).await;
        Some((member, reply.ok()?))
    });
    let requests: FuturesUnordered<_> = requests.collect();
    let mut replies = std::pin::pin!(requests.filter_map(std::future::ready));
    replies.next().await
}

/// Finds the node that has an exec instance.
///
/// # Errors
/// Fails if no node has it.
pub async fn exec_instance(api: &Api, id: &str) -> Result<Member, ApiError> {
    let members = Members::of(api).await?;
    let request = NodeRequest::get(format!("/exec/{id}/json"));
    let found = first(api, &members, &request).await;
    let found = found.map(|(member, _)| member.clone());
    found.ok_or_else(|| ApiError::not_found(format!("No such exec instance: {id}")))
}
