//! `docker create` and `docker run` for the cluster: queries the nodes, chooses one, and creates
//! the container there under a cluster-wide unique name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{FutureExt as _, StreamExt as _, stream};
use http::{HeaderMap, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_docker_api::engine::create::CreateResponse;
use swarm_docker_api::engine::volume::VolumeList;
use swarm_docker_api::lossless::Lossless;
use swarm_proto::names::is_container_name;
use swarm_proto::v1::{ClusterContainer, ListNetworksRequest};
use tonic::Code;

use super::container_config::{ReferenceKind, Summary, references, summary};
use super::images::{credentials, fetch};
use super::members::{
    ACTION_TIMEOUT, CONCURRENCY_MAX, LIST_TIMEOUT, Member, Members, NodeRequest, fetch_json,
};
use super::names::ENTRY_LABEL;
use super::placement::{Candidate, Requirements, choose, in_info};
use super::rules::{self, RuleKind, set_label};
use super::{entries, find, networks};
use crate::api::Api;
use crate::filters::Filters;
use crate::request::{ApiRequest, Query};
use crate::response::{ApiError, ApiResult, created};

/// The HTTP status of a failure that the node itself reported. Unlike a timeout, it means that the
/// container was not created.
const INTERNAL: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;
/// Maximum number of retries when a generated name is already in use.
const NAME_RETRIES_MAX: usize = 10;

/// `docker create`, and the first half of `docker run`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let mut config = req.value().await?;
    let api = &req.api;
    let members = Members::of(api).await?;
    let name = req.query.get("name").trim_start_matches('/').to_owned();
    if !name.is_empty() && !is_container_name(&name) {
        return Err(ApiError::bad_request(format!(
            "Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
        )));
    }
    let rules = rules::take(&mut config)?;
    let (pins, volumes, networks) = resolve(api, &members, &mut config).await?;
    let about = summary(&config)?;
    let needs = Requirements {
        name,
        rules,
        pins,
        ports: about.ports.clone(),
        volumes,
        networks,
        image: None,
    };
    let auth = credentials(&req);
    let query = req.query.clone();
    let api = Arc::clone(&req.api);
    // Spawned, so that creation completes or is undone even if the client disconnects.
    let task = tokio::spawn(async move {
        let creation = Creation {
            api: &api,
            members: &members,
            about,
            query,
            auth,
        };
        creation.run(needs, config).await
    });
    task.await
        .map_err(|error| ApiError::internal(error.to_string()))?
}

/// Rewrites the container, volume and network names in `config` to the names used on their nodes.
/// Returns the nodes that the container must run on to use those objects, the volume names, and the
/// names of the node-local networks.
async fn resolve(
    api: &Api,
    members: &Members,
    config: &mut Value,
) -> Result<(Vec<(String, String)>, Vec<String>, Vec<String>), ApiError> {
    let mut named: BTreeSet<(ReferenceKind, String)> = BTreeSet::new();
    references(config, |to, name| {
        named.insert((to, name.to_owned()));
        name.to_owned()
    });
    let overlays = if named.iter().any(|(to, _)| *to == ReferenceKind::Network) {
        api.networks(ListNetworksRequest::default()).await?
    } else {
        Vec::new()
    };
    let (mut pins, mut volumes, mut of_nodes) = (Vec::new(), Vec::new(), Vec::new());
    let mut theirs: BTreeMap<(ReferenceKind, String), String> = BTreeMap::new();
    for (to, name) in named {
        // Refer to an overlay by ID, because a bridge on the node may have the same name.
        if to == ReferenceKind::Network
            && let Some(overlay) = networks::overlay(&overlays, &name)
        {
            let id = overlay.id.clone();
            theirs.insert((to, name), id);
            continue;
        }
        let local_name = match to {
            ReferenceKind::Container => {
                let found = find::container(api, &name).await?;
                pins.push((found.member.node.id.clone(), format!("container {name}")));
                found.reference
            }
            ReferenceKind::Volume | ReferenceKind::Network => {
                let (member, local_name) = members.split(&name);
                let what = if to == ReferenceKind::Volume {
                    "volume"
                } else {
                    "network"
                };
                let pin = member.map(|member| (member.node.id.clone(), format!("{what} {name}")));
                pins.extend(pin);
                match to {
                    ReferenceKind::Volume => volumes.push(local_name.to_owned()),
                    _ => of_nodes.push(local_name.to_owned()),
                }
                local_name.to_owned()
            }
        };
        theirs.insert((to, name), local_name);
    }
    references(config, |to, name| {
        let local_name = theirs.get(&(to, name.to_owned()));
        local_name.map_or_else(|| name.to_owned(), Clone::clone)
    });
    Ok((pins, volumes, of_nodes))
}

/// A container creation in progress.
struct Creation<'a> {
    api: &'a Api,
    members: &'a Members,
    about: Summary,
    query: Query,
    auth: HeaderMap,
}

impl Creation<'_> {
    async fn run(&self, mut needs: Requirements, config: Value) -> ApiResult {
        // Read the store's container entries before querying the nodes. An entry whose container is
        // then missing from its node is stale rather than just created, so its name can be freed.
        let known = entries::all(self.api).await?;
        let queries = self.members.iter();
        let queries: Vec<_> = queries
            .map(|member| self.candidate(member, &needs).boxed())
            .collect();
        let queries = stream::iter(queries).buffered(CONCURRENCY_MAX);
        let mut candidates: Vec<Candidate<'_>> = queries.collect().await;
        for candidate in candidates.iter().filter(|candidate| candidate.responded) {
            let here = candidate.member.entries(&known);
            entries::reconcile(self.api, here, &candidate.containers).await;
        }
        loop {
            let (member, entry) = self.reserve(&needs, &mut candidates).await?;
            let here = candidates
                .iter()
                .find(|one| one.member.node.id == member.node.id);
            let elsewhere = candidates.iter().any(|candidate| candidate.has_image);
            if !here.is_some_and(|here| here.has_image) && elsewhere {
                // Only other nodes have the image, so pull it on the chosen node now. The client
                // would not pull it unless the create failed with "No such image".
                let fetched = fetch(self.api, member, &self.about.image, &self.auth).await;
                if let Err(error) = fetched {
                    entries::forget(self.api, &entry).await;
                    tracing::debug!(
                        node = member.name,
                        reason = error.message,
                        "cannot pull the image on the chosen node"
                    );
                    needs.image = Some(self.about.image.clone());
                    continue;
                }
            }
            return self.make(member, entry, config).await;
        }
    }

    /// Chooses a node and reserves the container's name in the store. Calls are serialised, so that
    /// each call sees the containers placed by earlier ones.
    async fn reserve<'b>(
        &'b self,
        needs: &Requirements,
        candidates: &mut [Candidate<'b>],
    ) -> Result<(&'b Member, ClusterContainer), ApiError> {
        let _turn = self.api.placing().lock().await;
        let known = entries::all(self.api).await?;
        for candidate in &mut *candidates {
            let here = candidate.member.entries(&known);
            let listed = |entry: &&ClusterContainer| {
                let mut lines = candidate.containers.iter();
                lines.any(|line| line.id == entry.docker_id)
            };
            candidate.pending = here.iter().filter(|entry| !listed(entry)).count();
            if !candidate.responded {
                // The node did not respond, so take its volumes from its containers' store entries.
                candidate.volumes = here.into_iter().flat_map(|entry| entry.volumes).collect();
            }
        }
        let member = choose(needs, candidates)?.member;
        let new = |name: String| ClusterContainer {
            name,
            node_id: member.node.id.clone(),
            image: self.about.image.clone(),
            command: self.about.command.clone(),
            labels: self.about.labels.clone(),
            volumes: needs.volumes.clone(),
            ..ClusterContainer::default()
        };
        if !needs.name.is_empty() {
            let made = entries::create(self.api, self.members, new(needs.name.clone())).await;
            return Ok((member, made?));
        }
        let mut tries = NAME_RETRIES_MAX;
        loop {
            let name = petname::petname(2, "_").unwrap_or_else(swarm_proto::id::random_id);
            match entries::create(self.api, self.members, new(name)).await {
                Err(error) if error.status == StatusCode::CONFLICT && tries > 0 => tries -= 1,
                made => return Ok((member, made?)),
            }
        }
    }

    /// Creates the container on the node and records the container's ID in its store entry.
    async fn make(&self, member: &Member, entry: ClusterContainer, mut config: Value) -> ApiResult {
        set_label(&mut config, ENTRY_LABEL, &entry.id);
        let mut request = NodeRequest::post("/containers/create", Some(config))
            .with(self.query.clone().with("name", &entry.name));
        request.headers.clone_from(&self.auth);
        let made: Lossless<CreateResponse> =
            match fetch_json(self.api, member, request, ACTION_TIMEOUT).await {
                Ok(made) => made,
                Err(error) => {
                    // Remove the store entry only if creation definitely failed. After a timeout
                    // the node may still create the container; a later `docker ps` reconciles the
                    // entry.
                    if !error.status.is_server_error() || error.status == INTERNAL {
                        entries::forget(self.api, &entry).await;
                    }
                    return Err(error);
                }
            };
        let docker_id = made.id.clone();
        let known = ClusterContainer {
            docker_id: docker_id.clone(),
            ..entry
        };
        let again = known.clone();
        match entries::update(self.api, known).await {
            // A concurrent `docker ps` has either updated the store entry, or removed it as stale
            // because creation was slow.
            Err(status) if matches!(status.code(), Code::NotFound | Code::Aborted) => {
                let entries = entries::all(self.api).await?;
                if entries.iter().any(|entry| entry.docker_id == docker_id) {
                    return created(&made);
                }
                match entries::create(self.api, self.members, again).await {
                    Ok(_) => created(&made),
                    Err(error) => {
                        let gone = NodeRequest::delete(format!("/containers/{docker_id}"));
                        let _ = fetch_json::<Value>(self.api, member, gone, ACTION_TIMEOUT).await;
                        Err(error)
                    }
                }
            }
            Err(status) => {
                // The container has a label with its store entry's ID, so the next `docker ps` can
                // match the two and record the container ID.
                tracing::warn!(
                    reason = status.message(),
                    "cannot save the container ID in the cluster store"
                );
                created(&made)
            }
            Ok(_) => created(&made),
        }
    }

    /// Queries a node for the information that placement needs.
    async fn candidate<'b>(&self, member: &'b Member, needs: &Requirements) -> Candidate<'b> {
        let mut candidate = Candidate::unknown(member);
        if !member.is_ready() {
            return candidate;
        }
        let has_rule = |kind: RuleKind, key: &dyn Fn(&str) -> bool| {
            let mut rules = needs.rules.iter();
            rules.any(|rule| rule.kind == kind && key(&rule.key))
        };
        let local_scope = Filters::default().with("scope", &["local"]);
        let image = format!("/images/{}/json", self.about.image);
        let (containers, image, images, volumes, networks, info) = tokio::join!(
            self.get_if(
                member,
                true,
                "/containers/json",
                Query::default().with("all", "1")
            ),
            self.get_if::<Value>(member, true, &image, Query::default()),
            self.get_if(
                member,
                has_rule(RuleKind::Affinity, &|key| key == "image"),
                "/images/json",
                Query::default()
            ),
            self.get_if::<VolumeList>(
                member,
                !needs.volumes.is_empty(),
                "/volumes",
                Query::default()
            ),
            self.get_if::<Vec<Value>>(
                member,
                !needs.networks.is_empty(),
                "/networks",
                Query::default().with("filters", &local_scope.text())
            ),
            self.get_if(
                member,
                has_rule(RuleKind::Constraint, &|key| in_info(key).is_some()),
                "/info",
                Query::default()
            ),
        );
        // Treat the node as unresponsive if a needed list is missing, because placement could
        // otherwise overlook a required volume or network on it.
        candidate.responded = containers.is_some()
            && (needs.volumes.is_empty() || volumes.is_some())
            && (needs.networks.is_empty() || networks.is_some());
        candidate.containers = containers.unwrap_or_default();
        // An ended task is no load, and no reason for an affinity.
        candidate.containers.retain(|it| {
            it.state != "exited" || !it.labels.contains_key("com.docker.swarm.task.id")
        });
        candidate.has_image = image.is_some();
        candidate.images = images.unwrap_or_default();
        let volumes = volumes.iter().flat_map(|list| &list.volumes);
        candidate.volumes = volumes.map(|volume| volume.name.clone()).collect();
        let networks = networks.iter().flatten();
        let networks = networks.flat_map(|network| [&network["Name"], &network["Id"]]);
        candidate.networks = networks
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect();
        candidate.info = info;
        candidate
    }

    async fn get_if<T: DeserializeOwned>(
        &self,
        member: &Member,
        wanted: bool,
        path: &str,
        query: Query,
    ) -> Option<T> {
        if !wanted {
            return None;
        }
        let request = NodeRequest::get(path).with(query);
        fetch_json(self.api, member, request, LIST_TIMEOUT)
            .await
            .ok()
    }
}
