//! `docker container` for the cluster: merges the lists of all nodes, and forwards requests about
//! one container to its node.

use http::StatusCode;
use swarm_docker_api::engine::container::{ContainerInspect, ContainerNode, ContainerSummary};
use swarm_docker_api::engine::prune::{ContainerPruneReport, PruneReport};
use swarm_docker_api::lossless::Lossless;
use swarm_proto::v1::ClusterContainer;

use super::forward::{forward, relay_response};
use super::members::{
    ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all, fetch_json, send,
};
use super::{entries, find, names};
use crate::api::Api;
use crate::filters::Filters;
use crate::node::tasks::TASK_ID_PARAMETER;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};

/// Filters that the manager applies, because a single node cannot evaluate them.
const MANAGER_FILTERS: [&str; 4] = ["name", "node", "before", "since"];

/// `docker ps`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    let limit = req.query.number::<i64>("limit")?.unwrap_or_default();
    let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
    let (members, entries) = tokio::try_join!(Members::of(&req.api), entries::all(&req.api))?;
    let (before, since) = (
        created_at(&req.api, filters.of("before")).await?,
        created_at(&req.api, filters.of("since")).await?,
    );
    let of_node = |member: &Member| {
        let wanted = |node: &String| *node == member.name || *node == member.node.id;
        filters.any("node", wanted)
    };
    let everything = filters.is_empty() && limit.is_none();
    // Build the query for the nodes, without the filters that only the manager can evaluate. If
    // there are such filters, omit `limit` too, because it must be applied after filtering.
    let theirs = req
        .query
        .clone()
        .with("filters", &filters.without(&MANAGER_FILTERS).text());
    let theirs = if everything {
        theirs.with("all", "1")
    } else if filters.is_of_any(&MANAGER_FILTERS) && limit.is_some() {
        theirs.with("limit", "").with("all", "1")
    } else {
        theirs
    };
    let request = NodeRequest::get("/containers/json").with(theirs);
    let targets = members.ready().filter(|member| of_node(member));
    let replies = fetch_all(&req.api, targets, &request, LIST_TIMEOUT).await;

    let mut lines = Vec::new();
    let mut unresponsive: Vec<&Member> = members
        .iter()
        .filter(|member| !member.is_ready() && of_node(member))
        .collect();
    for (member, reply) in replies {
        let mut here = member.entries(&entries);
        let mut found: Vec<Lossless<ContainerSummary>> = match reply {
            Ok(found) => found,
            Err(error) if error.status == StatusCode::BAD_REQUEST => return Err(error),
            Err(_) => {
                unresponsive.push(member);
                continue;
            }
        };
        if everything {
            here = entries::reconcile(&req.api, here, &found).await;
            let all = req.query.flag("all");
            found.retain(|line| all || is_up(line));
        }
        lines.extend(
            found
                .into_iter()
                .map(|line| names::line(line, &here, member)),
        );
    }
    for member in unresponsive {
        let here = member.entries(&entries);
        let here = here
            .iter()
            .filter(|entry| !entry.docker_id.is_empty() && may_match(&filters, entry));
        lines.extend(here.map(|entry| names::unreachable_line(entry, &member.name).into()));
    }
    lines.retain(|line| {
        filters.container(line.bare_names().next().unwrap_or_default())
            && before.is_none_or(|before| line.created < before)
            && since.is_none_or(|since| line.created > since)
    });
    lines.sort_by_key(|line| std::cmp::Reverse(line.created));
    lines.truncate(limit.unwrap_or(usize::MAX));
    ok(&lines)
}

/// Returns whether `docker ps` lists the container without `--all`.
fn is_up(line: &ContainerSummary) -> bool {
    matches!(line.state.as_str(), "running" | "paused" | "restarting")
}

/// Returns whether a container on an unreachable node could match the filters.
fn may_match(filters: &Filters, entry: &ClusterContainer) -> bool {
    let image = |wanted: &String| {
        let name = entry.image.rsplit_once(':').map(|(name, _)| name);
        *wanted == entry.image || Some(wanted.as_str()) == name
    };
    filters.any("id", |id| entry.docker_id.starts_with(id.as_str()))
        && filters.labels(&entry.labels)
        && filters.any("ancestor", image)
        && filters.any("is-task", |is| is != "true")
        && filters.any("status", |status| status == "dead")
        && filters.any("volume", |volume| entry.volumes.contains(volume))
        && ["exited", "health", "network", "publish", "expose"]
            .iter()
            .all(|name| filters.of(name).is_empty())
}

/// Returns the creation time, in Unix seconds, of the container named by a filter.
async fn created_at(api: &Api, reference: &[String]) -> Result<Option<i64>, ApiError> {
    let Some(reference) = reference.first() else {
        return Ok(None);
    };
    let found = find::container(api, reference).await?;
    let request = NodeRequest::get(format!("/containers/{}/json", found.reference));
    let reply: ContainerInspect = fetch_json(api, &found.member, request, LIST_TIMEOUT).await?;
    Ok(Some(
        reply.created.parse().map_or(0, jiff::Timestamp::as_second),
    ))
}

/// Builds the `Node` field that classic Swarm added to `docker inspect`.
#[must_use]
pub fn of_member(member: &Member) -> ContainerNode {
    let described = member.node.description.clone().unwrap_or_default();
    let resources = described.resources.unwrap_or_default();
    let mut labels = described.engine_labels;
    labels.extend(member.node.labels().clone());
    ContainerNode {
        id: member.node.id.clone(),
        ip: member.ip().to_owned(),
        addr: member.ip().to_owned(),
        name: member.name.clone(),
        cpus: resources.nano_cpus / 1_000_000_000,
        memory: resources.memory_bytes,
        labels,
    }
}

/// `docker inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let found = find::container(&req.api, req.variable("id")).await?;
    let path = format!("/containers/{}/json", found.reference);
    let request = NodeRequest::get(path).with(req.query.clone());
    let member = &found.member;
    let mut reply: Lossless<ContainerInspect> =
        fetch_json(&req.api, member, request, ACTION_TIMEOUT).await?;
    // As on a node, `docker inspect TASK` must go on to the task.
    let reference = req.variable("id");
    let is_task_id = reply.config.label(names::TASK_LABEL) == Some(reference);
    if is_task_id && !req.query.flag(TASK_ID_PARAMETER) {
        return Err(ApiError::not_found(format!(
            "No such container: {reference}"
        )));
    }
    reply.edit(|container| {
        let labels = container.config.labels.clone().unwrap_or_default();
        container.name = names::shown(found.entry.as_ref(), member, &container.name, &labels);
        container.node = Some(of_member(member));
        let ports = container.network_settings.ports.values_mut();
        for binding in ports.flatten().flatten() {
            names::replace_any_address(&mut binding.host_ip, member);
        }
    });
    ok(&reply)
}

/// Forwards any other request about one container to its node.
pub async fn forward_container(req: ApiRequest) -> ApiResult {
    let wanted = req.variable("id").to_owned();
    let found = find::container(&req.api, &wanted).await?;
    // The path after the container reference: "/logs" in "containers/web/logs".
    let action = req.path.strip_prefix("containers/");
    let action = action.and_then(|rest| rest.strip_prefix(wanted.as_str()));
    let path = format!(
        "containers/{}{}",
        found.reference,
        action.unwrap_or_default()
    );
    forward(req, &found.member, &path).await
}

/// Forwards a request about an exec instance to its node.
pub async fn forward_exec(req: ApiRequest) -> ApiResult {
    let member = find::exec_instance(&req.api, req.variable("id")).await?;
    let path = req.path.clone();
    forward(req, &member, &path).await
}

/// `docker rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let found = find::container(&req.api, req.variable("id")).await?;
    let api = req.api.clone();
    let path = format!("containers/{}", found.reference);
    let response = forward(req, &found.member, &path).await?;
    let gone = response.status().is_success() || response.status() == StatusCode::NOT_FOUND;
    if let Some(entry) = found.entry.filter(|_| gone) {
        entries::forget(&api, &entry).await;
    }
    Ok(response)
}

/// `docker rename`. Reserves the new name in the cluster before renaming on the node.
pub async fn rename(req: ApiRequest) -> ApiResult {
    let found = find::container(&req.api, req.variable("id")).await?;
    let wanted = req.query.get("name").trim_start_matches('/').to_owned();
    let members = Members::of(&req.api).await?;
    let (at, name) = members.split(&wanted);
    if let Some(other) = at.filter(|at| at.node.id != found.member.node.id) {
        return Err(ApiError::bad_request(format!(
            "cannot rename a container on node {} to {wanted}: renaming cannot move it to node {}",
            found.member.name, other.name
        )));
    }
    let renamed = match &found.entry {
        Some(entry) => Some(entries::rename(&req.api, entry.clone(), name).await?),
        None => None,
    };
    let request = NodeRequest::post(format!("/containers/{}/rename", found.reference), None)
        .with(req.query.clone().with("name", name));
    match send(&req.api, &found.member, request, ACTION_TIMEOUT).await {
        Ok(response) => Ok(relay_response(response)),
        Err(error) => {
            if let (Some(renamed), Some(before)) = (renamed, &found.entry) {
                let undone = entries::rename(&req.api, renamed, &before.name).await;
                if let Err(error) = undone {
                    tracing::warn!(
                        name,
                        reason = error.message,
                        "cannot undo a failed rename: the container now has different names in the cluster and on its node"
                    );
                }
            }
            Err(error)
        }
    }
}

/// `docker container prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let request = NodeRequest::post("/containers/prune", None).with(req.query.clone());
    let replies = fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await;
    let (gone, freed) = pruned::<ContainerPruneReport>(replies)?;
    for entry in entries::all(&req.api).await? {
        if gone.contains(&entry.docker_id) {
            // If this removal fails, the next `docker ps` removes the stale store entry.
            let _ = entries::remove(&req.api, &entry).await;
        }
    }
    ok(&ContainerPruneReport::new(gone, freed))
}

/// Merges the nodes' prune results. Returns the removed items and the reclaimed bytes.
///
/// # Errors
/// Fails if pruning failed on every node.
pub fn pruned<R: PruneReport>(
    replies: Vec<(&Member, Result<R, ApiError>)>,
) -> Result<(Vec<R::Item>, u64), ApiError> {
    let (mut removed, mut freed, mut failed) = (Vec::new(), 0, None);
    let mut done = replies.is_empty();
    for (member, reply) in replies {
        match reply {
            Ok(reply) => {
                done = true;
                let (gone, reclaimed) = reply.into_parts();
                removed.extend(gone);
                freed += reclaimed;
            }
            Err(error) => {
                tracing::debug!(
                    node = member.name,
                    reason = error.message,
                    "prune failed on a node"
                );
                failed = Some(error);
            }
        }
    }
    match failed {
        Some(error) if !done => Err(error),
        _ => Ok((removed, freed)),
    }
}
