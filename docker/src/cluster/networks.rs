//! `docker network` for the cluster. Lists overlays, the built-in networks (once each), and each
//! node's user-defined bridges (as "h2/mine").

use http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use swarm_proto::defaults::GATEWAY_BRIDGE;
use swarm_proto::v1::{ClusterContainer, ListNetworksRequest, Network};

use super::members::{
    ACTION_TIMEOUT, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_all, fetch_json,
};
use super::rules::{part, put};
use super::{entries, find, names};
use crate::Api;
use crate::filters::Filters;
use crate::request::{ApiRequest, Query};
use crate::response::{ApiError, ApiResult, empty, json as json_response, ok};
use crate::swarm::networks::{self as overlays, text};

/// Returns whether every node has a built-in network with this name.
fn is_builtin(name: &str) -> bool {
    name == GATEWAY_BRIDGE || overlays::PREDEFINED.contains(&name)
}

/// Finds a swarm-scoped network by name, ID or unique ID prefix.
#[must_use]
pub fn overlay<'a>(networks: &'a [Network], reference: &str) -> Option<&'a Network> {
    let named = networks.iter().find(|network| network.name() == reference);
    named.or_else(|| {
        let mut begins = networks
            .iter()
            .filter(|network| network.id.starts_with(reference));
        // An ambiguous prefix matches nothing.
        begins.next().filter(|_| begins.next().is_none())
    })
}

/// Merges the nodes' network lists. The `containers` callback maps the names of attached containers
/// to their cluster-wide names.
fn merged(
    replies: Vec<(&Member, Vec<Value>)>,
    containers: impl Fn(&Member, &Value) -> Map<String, Value>,
) -> Vec<Value> {
    let mut all: Vec<Value> = Vec::new();
    for (member, networks) in replies {
        for mut network in networks {
            let name = text(&network, "Name").to_owned();
            let here = containers(member, &network["Containers"]);
            if !is_builtin(&name) {
                network["Name"] = format!("{}/{name}", member.name).into();
            } else if let Some(known) = all.iter_mut().find(|known| text(known, "Name") == name) {
                if let Some(known) = known["Containers"].as_object_mut() {
                    known.extend(here);
                }
                continue;
            }
            network["Containers"] = here.into();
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
) -> Result<Vec<Value>, ApiError> {
    let local = Filters::default().with("scope", &["local"]);
    let local = Query::default().with("filters", &local.text());
    let request = NodeRequest::get("/networks").with(local);
    let (of_managers, replies) = tokio::join!(
        overlays::list_all(api),
        fetch_all(api, members.ready(), &request, LIST_TIMEOUT)
    );
    let lists = replies
        .into_iter()
        .filter_map(|(member, reply)| match reply {
            Ok(Value::Array(networks)) => Some((member, networks)),
            _ => None,
        });
    let of_nodes = merged(lists.collect(), |member, containers| {
        names::on_network(containers, entries, member)
    });
    let mut all = of_managers?;
    all.retain(|network| text(network, "Scope") == "swarm");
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
    if text(&network, "Scope") == "swarm" {
        let request = NodeRequest::get(format!("/networks/{}", text(&network, "Id")));
        let replies = fetch_all::<Value>(&req.api, members.ready(), &request, LIST_TIMEOUT).await;
        let mut containers = Map::new();
        for (member, reply) in replies {
            // Ignore errors: an overlay may not exist on a node that has no container attached.
            let here = reply.unwrap_or_default();
            containers.extend(names::on_network(&here["Containers"], &entries, member));
        }
        network["Containers"] = containers.into();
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
                "an overlay network spans all nodes: name it {local_name}, without a node prefix"
            )));
        }
        put(&mut given, "Name", local_name);
        let request = NodeRequest::post("/networks/create", Some(given));
        let made = fetch_json::<Value>(&req.api, member, request, ACTION_TIMEOUT).await?;
        return Ok(json_response(StatusCode::CREATED, &made));
    }
    // Clients send "" or "bridge" when the user gives no driver, so both select the default here.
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
    let name = text(network, "Name");
    if is_builtin(name) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!("{name} is a pre-defined network and cannot be removed"),
        ));
    }
    let (Some(member), _) = members.split(name) else {
        return overlays::remove::remove_overlay(&req.api, text(network, "Id")).await;
    };
    let request = NodeRequest {
        method: Method::DELETE,
        ..NodeRequest::get(format!("/networks/{}", text(network, "Id")))
    };
    fetch_json::<Value>(&req.api, member, request, ACTION_TIMEOUT).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `docker network prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let members = Members::of(&req.api).await?;
    // Prune overlays first. Otherwise the per-node prune below would remove them on manager nodes
    // and report them as that node's local networks.
    let mut removed = overlays::remove::remove_unused(&req).await?;
    let request = NodeRequest::post("/networks/prune", None).with(req.query.clone());
    for (member, reply) in
        fetch_all::<Value>(&req.api, members.ready(), &request, ACTION_TIMEOUT).await
    {
        let reply = reply.unwrap_or_default();
        let names = reply["NetworksDeleted"].as_array().into_iter().flatten();
        let names = names.filter_map(Value::as_str);
        removed.extend(names.map(|name| format!("{}/{name}", member.name)));
    }
    let removed = (!removed.is_empty()).then_some(removed);
    ok(&json!({"NetworksDeleted": removed}))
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
            vec![
                json!({"Name": "bridge", "Containers": {container: {}}}),
                json!({"Name": "mine", "Containers": {}}),
            ]
        };
        let replies = members.iter().zip([list("a"), list("b")]).collect();
        let all = merged(replies, |_, containers| {
            containers.as_object().cloned().unwrap_or_default()
        });
        let names: Vec<_> = all.iter().map(|network| text(network, "Name")).collect();
        assert_eq!(names, ["bridge", "h1/mine", "h2/mine"]);
        assert_eq!(all[0]["Containers"], json!({"a": {}, "b": {}}));
    }
}
