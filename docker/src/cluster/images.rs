//! `docker image` for the cluster: pull, load, tag and remove act on every node.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::future::join_all;
use http::{HeaderMap, HeaderName, StatusCode};
use serde_json::Value;
use swarm_docker_api::engine::image::{ImageDeleteItem, ImageSummary};
use swarm_docker_api::engine::prune::{ImagePruneReport, PruneReport as _};
use swarm_docker_api::lossless::Lossless;
use swarm_proto::v1::Cause;
use swarm_runtime::image_service::repository_of;

use super::containers::pruned;
use super::find::first;
use super::forward::relay_response;
use super::members::{ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all, send};
use super::progress;
use crate::api::Api;
use crate::node::images::{for_version, with_legacy_filter, with_tag};
use crate::request::{ApiRequest, Query};
use crate::response::{ApiError, ApiResult, empty, ok};

/// `docker images`. An image that is on several nodes is listed once.
pub async fn list(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let filters = with_legacy_filter(&req)?.text();
    let mut query = Query::default().with("filters", &filters);
    if req.query.flag("shared-size") {
        query = query.with("shared-size", "1");
    }
    let request = NodeRequest::get("/images/json").with(query);
    let replies = fetch_all(&req.api, members.ready(), &request, LIST_TIMEOUT).await;
    let mut images = merged(successes(replies)?);
    for image in &mut images {
        image.edit(|image| for_version(image, req.version));
    }
    ok(&images)
}

/// Collects the successful responses, skipping nodes that are unreachable or lack an object named
/// by a filter.
///
/// # Errors
/// Fails if a node rejects the request as invalid.
pub fn successes<T>(replies: Vec<(&Member, Result<T, ApiError>)>) -> Result<Vec<T>, ApiError> {
    let mut all = Vec::new();
    for (member, reply) in replies {
        match reply {
            Ok(reply) => all.push(reply),
            Err(error) if error.status == StatusCode::BAD_REQUEST => return Err(error),
            Err(error) => tracing::debug!(
                node = member.name,
                reason = error.message,
                "cannot list a node's images"
            ),
        }
    }
    Ok(all)
}

/// Merges image lists by ID, newest first.
#[must_use]
pub fn merged(lists: Vec<Vec<Lossless<ImageSummary>>>) -> Vec<Lossless<ImageSummary>> {
    let mut all: Vec<Lossless<ImageSummary>> = Vec::new();
    for image in lists.into_iter().flatten() {
        match all.iter_mut().find(|known| known.id == image.id) {
            None => all.push(image),
            Some(known) => known.edit(|known| {
                known.repo_tags = distinct(known.repo_tags.iter().chain(&image.repo_tags).cloned());
                known.repo_digests = distinct(
                    known
                        .repo_digests
                        .iter()
                        .chain(&image.repo_digests)
                        .cloned(),
                );
                known.containers += image.containers;
            }),
        }
    }
    all.sort_by_key(|image| std::cmp::Reverse(image.created));
    all
}

/// Collects the items in order, without duplicates.
fn distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut all = Vec::new();
    for item in items {
        if !all.contains(&item) {
            all.push(item);
        }
    }
    all
}

/// `docker image inspect` and `docker history`, from any node that has the image.
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    // The fields of the response depend on the client's API version.
    let path = format!("/v{}/{}", req.version, req.path);
    let request = NodeRequest::get(path).with(req.query.clone());
    match first(&req.api, &members, &request).await {
        Some((_, reply)) => ok(&reply),
        None => Err(missing(req.variable("name"))),
    }
}

fn missing(image: &str) -> ApiError {
    ApiError::not_found(format!("No such image: {image}")).with_cause(Cause::ImageNotFound)
}

/// `docker save`, from a node that has all requested images.
pub async fn save(req: ApiRequest) -> ApiResult {
    let request = NodeRequest::get(format!("/{}", req.path)).with(req.query.clone());
    relay_from_holder(&req.api, req.variable("name"), request).await
}

/// Asks one node after another, and relays the response of the first that accepts the request.
async fn relay_from_holder(api: &Api, image: &str, request: NodeRequest) -> ApiResult {
    let members = Members::of(api).await?;
    let mut refused = missing(image);
    for member in members.ready() {
        match send(api, member, request.clone(), ACTION_TIMEOUT).await {
            Ok(response) => return Ok(relay_response(response)),
            Err(error) => refused = error,
        }
    }
    Err(refused)
}

/// Returns the client's registry credentials header.
pub(super) fn credentials(req: &ApiRequest) -> HeaderMap {
    let name = HeaderName::from_static("x-registry-auth");
    let given = req.headers.get(&name).cloned();
    given
        .into_iter()
        .map(|value| (name.clone(), value))
        .collect()
}

/// `docker push`, from any node that has the image.
pub async fn push(req: ApiRequest) -> ApiResult {
    let mut request = NodeRequest::post(format!("/{}", req.path), None).with(req.query.clone());
    request.headers = credentials(&req);
    relay_from_holder(&req.api, req.variable("name"), request).await
}

/// Pulls an image on one node.
///
/// # Errors
/// Fails if the node is unreachable or the pull fails.
pub async fn fetch(
    api: &Api,
    member: &Member,
    image: &str,
    auth: &HeaderMap,
) -> Result<(), ApiError> {
    let mut query = Query::default().with("fromImage", image);
    // A name without a tag would pull every tag.
    if repository_of(image) == image {
        query = query.with("tag", "latest");
    }
    let mut request = NodeRequest::post("/images/create", None).with(query);
    request.headers.clone_from(auth);
    let mut messages = progress::messages(send(api, member, request, ACTION_TIMEOUT).await?);
    while let Some(message) = messages.next().await {
        if let Some(error) = &message.error {
            return Err(ApiError::internal(error));
        }
    }
    Ok(())
}

/// `docker pull`, on every node or on the one whose ID is in the parameter `node`
pub async fn pull(req: ApiRequest) -> ApiResult {
    let (image, tag) = (req.query.get("fromImage"), req.query.get("tag"));
    if image.is_empty() {
        return Err(ApiError::unsupported(
            "importing an image on all nodes is not supported by this engine: import it on one node, then use docker save and docker load",
        ));
    }
    let name = with_tag(image, tag);
    let members = Members::of(&req.api).await?;
    let mut request = NodeRequest::post("/images/create", None).with(req.query.clone());
    request.headers = credentials(&req);
    let node = req.query.get("node");
    let chosen = members
        .ready()
        .filter(|member| node.is_empty() || member.node.id == node);
    let begun = chosen.map(|member| {
        let request = request.clone();
        let api = &req.api;
        async move {
            (
                member.clone(),
                send(api, member, request, ACTION_TIMEOUT).await,
            )
        }
    });
    let begun = join_all(begun).await;
    progress::respond(&format!("Pulling {name}"), begun, &members)
}

/// `docker load`, on every node
pub async fn load(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let (api, query) = (req.api.clone(), req.query.clone());
    let begun = progress::to_all(&api, &members, "/images/load", &query, req.body()).await?;
    progress::respond("Loading", begun, &members)
}

/// `docker tag`, on every node that has the image
pub async fn tag(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let request = NodeRequest::post(format!("/{}", req.path), None).with(req.query.clone());
    let replies = fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await;
    done_by_holders::<Value>(replies, req.variable("name"))?;
    Ok(empty(StatusCode::CREATED))
}

/// Collects the results from the nodes that have the image, ignoring nodes that lack it.
fn done_by_holders<T>(
    replies: Vec<(&Member, Result<T, ApiError>)>,
    image: &str,
) -> Result<Vec<T>, ApiError> {
    let (mut done, mut failed) = (Vec::new(), BTreeMap::new());
    let mut status = StatusCode::INTERNAL_SERVER_ERROR;
    for (member, reply) in replies {
        match reply {
            Ok(reply) => done.push(reply),
            Err(error) if error.status == StatusCode::NOT_FOUND => {}
            Err(error) => {
                status = error.status;
                failed.insert(member.name.as_str(), error.message);
            }
        }
    }
    if failed.is_empty() {
        return if done.is_empty() {
            Err(missing(image))
        } else {
            Ok(done)
        };
    }
    let failed = failed.iter().map(|(node, why)| format!("{node}: {why}"));
    let failed = failed.collect::<Vec<_>>().join("; ");
    let message = match done.len() {
        0 => failed,
        1 => format!("{failed} (done on 1 other node)"),
        others => format!("{failed} (done on {others} other nodes)"),
    };
    Err(ApiError::new(status, message))
}

/// `docker rmi`, on every node that has the image
pub async fn remove(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let request = NodeRequest::delete(format!("/{}", req.path)).with(req.query.clone());
    let replies = fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await;
    let steps: Vec<Vec<Lossless<ImageDeleteItem>>> =
        done_by_holders(replies, req.variable("name"))?;
    ok(&distinct(steps.into_iter().flatten()))
}

/// `docker image prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let request = NodeRequest::post("/images/prune", None).with(req.query.clone());
    let replies = fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await;
    let (steps, freed) = pruned::<ImagePruneReport>(replies)?;
    ok(&ImagePruneReport::new(distinct(steps), freed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use swarm_docker_api::serialize::to_json;

    use super::super::members::tests::node;
    use super::*;
    use crate::request::read;

    #[test]
    fn an_image_on_several_nodes_is_listed_once() {
        let image = |id: &str, tag: &str, made: i64| json!({"Id": id, "RepoTags": [tag], "RepoDigests": null, "Created": made, "Containers": 1});
        let lists = vec![
            json!([image("a", "nginx:1", 1)]),
            json!([image("b", "busybox:1", 2), image("a", "web:1", 1)]),
            json!([image("a", "nginx:1", 1)]),
        ];
        let all = merged(read(lists.into()).unwrap());
        let all: Vec<_> = all.iter().map(to_json).collect();
        let ids: Vec<_> = all.iter().map(|image| &image["Id"]).collect();
        assert_eq!(ids, ["b", "a"]);
        assert_eq!(all[1]["RepoTags"], json!(["nginx:1", "web:1"]));
        assert_eq!(all[1]["Containers"], 3);
    }

    #[test]
    fn nodes_that_fail_are_named_and_those_without_the_image_are_not() {
        let members = Members::new(vec![node("n1", "h1"), node("n2", "h2"), node("n3", "h3")]);
        let outcome = |results: [Result<Value, ApiError>; 3]| {
            let replies = members.iter().zip(results).collect();
            done_by_holders(replies, "nginx").map_err(|error| error.message)
        };
        let absent = || Err(ApiError::not_found("No such image"));
        let used = || Err(ApiError::conflict("it is in use"));
        assert_eq!(
            outcome([absent(), absent(), absent()]),
            Err("No such image: nginx".to_owned())
        );
        assert_eq!(
            outcome([absent(), Ok(Value::Null), absent()]),
            Ok(vec![Value::Null])
        );
        let failed = outcome([used(), Ok(Value::Null), absent()]).unwrap_err();
        assert_eq!(failed, "h1: it is in use (done on 1 other node)");
    }
}
