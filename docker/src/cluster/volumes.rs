//! `docker volume` for the cluster. Each volume is on one node. A name that exists on several nodes
//! is prefixed with the node's name: "h2/data".

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::Value;
use swarm_docker_api::engine::prune::{PruneReport as _, VolumePruneReport};
use swarm_docker_api::engine::volume::{Volume, VolumeList};
use swarm_docker_api::lossless::Lossless;
use swarm_proto::v1::ClusterContainer;

use super::containers::pruned;
use super::members::{
    ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all, fetch_json,
};
use super::placement::{Candidate, Requirements, choose};
use super::{entries, rules};
use crate::api::Api;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, created, done, ok};

/// Merges the nodes' volume lists, prefixing names that are not unique.
#[must_use]
pub fn named(replies: Vec<(&Member, Vec<Lossless<Volume>>)>) -> Vec<Lossless<Volume>> {
    let mut nodes: BTreeMap<String, usize> = BTreeMap::new();
    for volume in replies.iter().flat_map(|(_, volumes)| volumes) {
        *nodes.entry(volume.name.clone()).or_default() += 1;
    }
    let volumes = replies.into_iter();
    let volumes =
        volumes.flat_map(|(member, volumes)| volumes.into_iter().map(move |one| (member, one)));
    let named = volumes.map(|(member, mut volume)| {
        if nodes.get(&volume.name).is_some_and(|nodes| *nodes > 1) {
            volume.edit(|volume| volume.name = format!("{}/{}", member.name, volume.name));
        }
        volume
    });
    named.collect()
}

/// `docker volume ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let request = NodeRequest::get("/volumes").with(req.query.clone());
    let (mut lists, mut warnings) = (Vec::new(), Vec::new());
    for (member, reply) in fetch_all(&req.api, members.ready(), &request, LIST_TIMEOUT).await {
        match reply {
            Ok(VolumeList { volumes, .. }) => lists.push((member, volumes)),
            Err(error) if error.status == StatusCode::BAD_REQUEST => return Err(error),
            Err(error) => warnings.push(format!(
                "cannot list the volumes of {}: {}",
                member.name, error.message
            )),
        }
    }
    ok(&VolumeList {
        volumes: named(lists),
        warnings: Some(warnings).filter(|it| !it.is_empty()),
    })
}

/// Returns the nodes that have a volume, each with its inspect response.
async fn holders<'a>(
    api: &'a Api,
    members: &'a Members,
    reference: &str,
) -> Result<Vec<(&'a Member, Lossless<Volume>)>, ApiError> {
    let (at, name) = members.split(reference);
    let request = NodeRequest::get(format!("/volumes/{name}"));
    if let Some(member) = at {
        let reply = fetch_json(api, member, request, LIST_TIMEOUT).await?;
        return Ok(vec![(member, reply)]);
    }
    let replies = fetch_all(api, members.ready(), &request, LIST_TIMEOUT).await;
    let (mut found, mut unresponsive) = (Vec::new(), Vec::new());
    for (member, reply) in replies {
        match reply {
            Ok(reply) => found.push((member, reply)),
            Err(error) if error.status == StatusCode::NOT_FOUND => {}
            Err(_) => unresponsive.push(member.name.as_str()),
        }
    }
    // A node that is down cannot be queried, so use the store's container entries to see whether
    // its containers use the volume.
    let lost = |entry: &ClusterContainer| {
        let member = members
            .by_id(&entry.node_id)
            .filter(|member| !member.is_ready());
        member.filter(|_| entry.volumes.iter().any(|volume| volume == name))
    };
    let entries = entries::all(api).await?;
    unresponsive.extend(
        entries
            .iter()
            .filter_map(lost)
            .map(|member| member.name.as_str()),
    );
    if unresponsive.is_empty() || !found.is_empty() {
        Ok(found)
    } else {
        // The volume may be on an unreachable node. Do not report it as missing, or the client
        // could create an empty duplicate on another node.
        Err(ApiError::unavailable(format!(
            "cannot locate volume {name}: it may be on an unreachable node ({})",
            unresponsive.join(", ")
        )))
    }
}

/// Finds the single volume that a reference names.
async fn find<'a>(
    api: &'a Api,
    members: &'a Members,
    reference: &str,
) -> Result<(&'a Member, Lossless<Volume>), ApiError> {
    let mut found = holders(api, members, reference).await?;
    match (found.pop(), found.as_slice()) {
        (Some(only), []) => Ok(only),
        (None, _) => Err(ApiError::not_found(format!(
            "get {reference}: no such volume"
        ))),
        (Some((last, _)), others) => {
            let others = others.iter().map(|(member, _)| *member);
            let names = others
                .chain([last])
                .map(|member| format!("{}/{reference}", member.name));
            Err(ApiError::conflict(format!(
                "volume {reference} is ambiguous: specify one of {}",
                names.collect::<Vec<_>>().join(", ")
            )))
        }
    }
}

/// `docker volume inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let wanted = req.variable("name");
    let (_, mut volume) = find(&req.api, &members, wanted).await?;
    volume.edit(|volume| wanted.clone_into(&mut volume.name));
    ok(&volume)
}

/// `docker volume create`, on the node given by the name's prefix or a constraint, or else on the
/// node with the fewest volumes. As in Docker, an existing volume is reused.
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let mut given = req.value().await?;
    let members = Members::of(&req.api).await?;
    let rules = rules::take(&mut given)?;
    let name = rules::part(&mut given, "Name").and_then(|name| name.as_str().map(str::to_owned));
    let name = name.unwrap_or_default();
    let (at, local_name) = members.split(&name);
    let mut member = at;
    if member.is_none() && !name.is_empty() {
        member = match find(&req.api, &members, &name).await {
            Ok((holder, _)) => Some(holder),
            Err(error) if error.status == StatusCode::NOT_FOUND => None,
            Err(error) => return Err(error),
        };
    }
    let member = match member {
        Some(member) => member,
        None => {
            let needs = Requirements {
                rules,
                ..Requirements::default()
            };
            place(&req.api, &members, &needs).await?
        }
    };
    rules::put(&mut given, "Name", local_name);
    let request = NodeRequest::post("/volumes/create", Some(given));
    let mut made: Lossless<Volume> = fetch_json(&req.api, member, request, ACTION_TIMEOUT).await?;
    if !name.is_empty() {
        made.edit(|volume| volume.name = name);
    }
    created(&made)
}

async fn place<'a>(
    api: &'a Api,
    members: &'a Members,
    needs: &Requirements,
) -> Result<&'a Member, ApiError> {
    let volumes = NodeRequest::get("/volumes");
    let replies = fetch_all::<VolumeList>(api, members.ready(), &volumes, LIST_TIMEOUT).await;
    let candidates = members.iter().map(|member| {
        let reply = replies
            .iter()
            .find(|(other, _)| other.node.id == member.node.id);
        let reply = reply.and_then(|(_, reply)| reply.as_ref().ok());
        Candidate {
            responded: reply.is_some(),
            pending: reply.map_or(0, |reply| reply.volumes.len()),
            ..Candidate::unknown(member)
        }
    });
    let candidates: Vec<_> = candidates.collect();
    Ok(choose(needs, &candidates)?.member)
}

/// `docker volume rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let found = find(&req.api, &members, req.variable("name")).await;
    let (member, volume) = match found {
        Err(error) if error.status == StatusCode::NOT_FOUND && req.query.flag("force") => {
            return done();
        }
        found => found?,
    };
    let request = NodeRequest::delete(format!("/volumes/{}", volume.name)).with(req.query.clone());
    fetch_json::<Value>(&req.api, member, request, ACTION_TIMEOUT).await?;
    done()
}

/// `docker volume prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let request = NodeRequest::post("/volumes/prune", None).with(req.query.clone());
    let replies = fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await;
    let (names, freed) = pruned::<VolumePruneReport>(replies)?;
    ok(&VolumePruneReport::new(names, freed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::members::tests::node;
    use super::*;

    #[test]
    fn duplicate_volume_names_get_a_node_prefix() {
        let members = Members::new(vec![node("n1", "h1"), node("n2", "h2")]);
        let lists = [&["data", "logs"][..], &["data"]];
        let lists = lists.map(|names| {
            names
                .iter()
                .map(|name| Lossless::or_default(json!({"Name": name})))
                .collect()
        });
        let all = named(members.iter().zip(lists).collect());
        let names: Vec<_> = all.iter().map(|volume| &volume.json()["Name"]).collect();
        assert_eq!(names, ["h1/data", "logs", "h2/data"]);
    }
}
