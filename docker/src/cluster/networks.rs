//! `docker network` for the cluster. Lists overlays, the built-in networks (once each), and each
//! node's user-defined bridges (as "h2/mine").

use http::StatusCode;
use serde_json::Value;
use swarm_docker_api::swarm::network::{Network, NetworkCreated, NetworksPruned};
use swarm_proto::defaults::GATEWAY_BRIDGE;
use swarm_proto::v1::{self, ClusterContainer, ListNetworksRequest};

use super::members::{
    ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all, fetch_json,
};
use super::rules::{part, put};
use super::{entries, find, names};
use crate::api::Api;
use crate::filters::Filters;
use crate::node::networks::BALANCER_PREFIX;
use crate::request::{ApiRequest, Query};
use crate::response::{ApiError, ApiResult, created, done, empty, ok};
use crate::swarm::networks as overlays;

/// Returns whether every node has a built-in network with this name.
fn is_builtin(name: &str) -> bool {
    name == GATEWAY_BRIDGE || overlays::PREDEFINED.contains(&name)
}

/// Finds a swarm-scoped network by name, ID or unique ID prefix.
#[must_use]
pub fn overlay<'a>(networks: &'a [v1::Network], reference: &str) -> Option<&'a v1::Network> {
    let named = networks.iter().find(|network| network.name() == reference);
    named.or_else(|| {
        let mut begins = networks
            .iter()
            .filter(|network| network.id.starts_with(reference));
        // An ambiguous prefix matches nothing.
        begins.next().filter(|_| begins.next().is_none())
    })
}

/// Merges the nodes' network lists, and gives attached containers their cluster-wide names.
fn merged(replies: Vec<(&Member, Vec<Network>)>, entries: &[ClusterContainer]) -> Vec<Network> {
    let mut all: Vec<Network> = Vec::new();
    for (member, networks) in replies {
        for mut network in networks {
            network.containers = names::on_network(network.containers, entries, member);
            if !is_builtin(&network.name) {
                network.name = format!("{}/{}", member.name, network.name);
            } else if let Some(known) = all.iter_mut().find(|known| known.name == network.name) {
                known.containers.append(network.containers);
                continue;
            }
            all.push(network);
        }
    }
    all
}

/// Lists the swarm-scoped networks and the local networks of all reachable nodes.
async fn list_all(
    api: &Api,
    members: &Members,
    entries: &[ClusterContainer],
) -> Result<Vec<Network>, ApiError> {
    let local = Filters::default().with("scope", &["local"]);
    let local = Query::default().with("filters", &local.text());
    let request = NodeRequest::get("/networks").with(local);
    let (of_managers, replies) = tokio::join!(
        overlays::list_all(api),
        fetch_all(api, members.ready(), &request, LIST_TIMEOUT)
    );
    let lists = replies
        .into_iter()
        .filter_map(|(member, reply)| Some((member, reply.ok()?)));
    let of_nodes = merged(lists.collect(), entries);
    let mut all = of_managers?;
    all.retain(Network::is_swarm_scoped);
    all.extend(of_nodes);
    Ok(all)
}

/// `docker network ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    let (members, entries) = tokio::try_join!(Members::of(&req.api), entries::all(&req.api))?;
    let networks = list_all(&req.api, &members, &entries).await?;
    overlays::list_filtered(&req.api, &filters, networks).await
}

/// `docker network inspect`. Lists the attached containers from all nodes.
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let (members, entries) = tokio::try_join!(Members::of(&req.api), entries::all(&req.api))?;
    let networks = list_all(&req.api, &members, &entries).await?;
    let mut network = overlays::inspected(&req, networks).await?;
    if network.is_swarm_scoped() {
        let request = NodeRequest::get(format!("/networks/{}", network.id));
        let replies = fetch_all(&req.api, members.ready(), &request, LIST_TIMEOUT).await;
        for (member, reply) in replies {
            // Ignore errors: an overlay may not exist on a node that has no container attached.
            let here: Network = reply.unwrap_or_default();
            let attached = here
                .containers
                .iter()
                .filter(|(id, _)| !id.starts_with(BALANCER_PREFIX))
                .map(|(id, container)| (id.to_owned(), container.clone()));
            network
                .containers
                .append(names::on_network(attached.collect(), &entries, member));
        }
    }
    ok(&network)
}

/// `docker network create`. Creates an attachable overlay, unless the name has a node prefix.
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let mut given = req.value().await?;
    let mut field = |key: &str| {
        let found = part(&mut given, key).and_then(|value| value.as_str());
        found.unwrap_or_default().to_owned()
    };
    let (name, driver) = (field("Name"), field("Driver"));
    let members = Members::of(&req.api).await?;
    if let (Some(member), local_name) = members.split(&name) {
        if driver == "overlay" {
            return Err(ApiError::bad_request(format!(
                "cannot create an overlay network on a single node: use the name {local_name} without the node prefix"
            )));
        }
        put(&mut given, "Name", local_name);
        let request = NodeRequest::post("/networks/create", Some(given));
        let made: NetworkCreated = fetch_json(&req.api, member, request, ACTION_TIMEOUT).await?;
        return created(&made);
    }
    // Clients send "" or "bridge" when the user gives no driver, so treat both as "overlay".
    if matches!(driver.as_str(), "" | "bridge") {
        put(&mut given, "Driver", "overlay");
    }
    let ingress = part(&mut given, "Ingress").is_some_and(|ingress| *ingress == true);
    put(&mut given, "Attachable", !ingress);
    overlays::create::create_from(&req, given).await
}

/// `docker network rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    let networks = list_all(&req.api, &members, &[]).await?;
    let network = overlays::find(&networks, req.variable("id"))?;
    let name = &network.name;
    if is_builtin(name) {
        return Err(ApiError::forbidden(format!(
            "{name} is a pre-defined network and cannot be removed"
        )));
    }
    let (Some(member), _) = members.split(name) else {
        return overlays::remove::remove_overlay(&req.api, &network.id).await;
    };
    let request = NodeRequest::delete(format!("/networks/{}", network.id));
    fetch_json::<Value>(&req.api, member, request, ACTION_TIMEOUT).await?;
    done()
}

/// `docker network prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    // Prune overlays first. Otherwise the per-node prune below would remove them on manager nodes
    // and report them as that node's local networks.
    let mut removed = overlays::remove::remove_unused(&req).await?;
    let request = NodeRequest::post("/networks/prune", None).with(req.query.clone());
    for (member, reply) in fetch_all(&req.api, members.ready(), &request, ACTION_TIMEOUT).await {
        let pruned: NetworksPruned = reply.unwrap_or_default();
        let names = pruned.networks_deleted.into_iter().flatten();
        removed.extend(names.map(|name| format!("{}/{name}", member.name)));
    }
    ok(&NetworksPruned::from(removed))
}

/// `docker network connect` and `disconnect`, forwarded to the container's node.
pub async fn connect(mut req: ApiRequest) -> ApiResult {
    let mut given = req.value().await?;
    let container = part(&mut given, "Container").and_then(|value| value.as_str());
    let found = find::container(&req.api, container.unwrap_or_default()).await?;
    let members = Members::of(&req.api).await?;
    let wanted = req.variable("id");
    let (at, local_name) = members.split(wanted);
    if let Some(other) = at.filter(|at| at.node.id != found.member.node.id) {
        return Err(ApiError::bad_request(format!(
            "network {wanted} is on node {}, but the container is on node {}",
            other.name, found.member.name
        )));
    }
    let overlays = req.api.networks(ListNetworksRequest::default()).await?;
    let overlay = overlay(&overlays, local_name).filter(|_| at.is_none());
    let local_name = overlay.map_or(local_name, |overlay| &overlay.id);
    let action = req.path.rsplit('/').next().unwrap_or_default();
    put(&mut given, "Container", found.reference);
    let request = NodeRequest::post(format!("/networks/{local_name}/{action}"), Some(given));
    fetch_json::<Value>(&req.api, &found.member, request, ACTION_TIMEOUT).await?;
    Ok(empty(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use super::super::members::tests::node;
    use super::*;

    #[test]
    fn built_in_networks_are_listed_once_with_all_containers() {
        let members = Members::new(vec![node("n1", "h1"), node("n2", "h2")]);
        let list = |container: &str| {
            let network = |name: &str, containers| Network {
                name: name.to_owned(),
                containers,
                ..Network::local()
            };
            let attached = [(container.to_owned(), Default::default())]
                .into_iter()
                .collect();
            vec![
                network("bridge", attached),
                network("mine", Default::default()),
            ]
        };
        let replies = members.iter().zip([list("a"), list("b")]).collect();
        let all = merged(replies, &[]);
        let names: Vec<_> = all.iter().map(|network| &network.name).collect();
        assert_eq!(names, ["bridge", "h1/mine", "h2/mine"]);
        let ids: Vec<_> = all[0].containers.iter().map(|(id, _)| id).collect();
        assert_eq!(ids, ["a", "b"]);
    }
}
