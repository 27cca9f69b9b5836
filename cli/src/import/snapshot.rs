//! Reads the state of the Docker Swarm and of this cluster. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::Value;
use swarm_docker_api::import::{Container, Volume};
use swarm_proto::v1::{
    self, DockerEngine, GetStackHistoryRequest, RegistryAuth, ResolveImageRequest,
};

use super::docker::{Docker, Place};
use super::hosts::{self, Host};
use super::model::{File, Service, Task};
use super::options::Import;
use super::source::Source;
use super::{containers, versions};
use crate::auth;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::stack::NAMESPACE;
use crate::volume::inventory;

/// The name of the service that reads secrets, and of its image. It is never imported.
pub const SECRET_READER: &str = "swarm-import-secrets";
/// Time after which an image counts as unavailable from its registry.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of hosts or registries that are queried at a time.
pub const CONCURRENCY: usize = 16;

#[derive(Debug, Default)]
pub struct Snapshot {
    pub hosts: Vec<Host>,
    pub services: Vec<Source>,
    pub tasks: Vec<Task>,
    pub networks: Vec<Value>,
    pub secrets: Vec<File>,
    pub configs: Vec<File>,
    /// The images that their registries give us, with the credentials for the services.
    pub pullable: BTreeMap<String, Option<RegistryAuth>>,
    pub here: Here,
}

/// The objects of this cluster.
#[derive(Debug, Default)]
pub struct Here {
    pub nodes: Vec<v1::Node>,
    pub services: Vec<v1::Service>,
    pub networks: Vec<v1::Network>,
    pub secrets: Vec<v1::Secret>,
    pub configs: Vec<v1::Config>,
    pub volumes: Vec<v1::ClusterVolume>,
    pub images: Vec<v1::ClusterImage>,
    /// The result of [`deployments`] for the services that an import has stopped.
    pub deployments: BTreeMap<String, u64>,
}

impl Here {
    pub fn services_of(&self, stack: &str) -> impl Iterator<Item = &v1::Service> {
        self.services.iter().filter(move |service| {
            let own = service.labels().get(NAMESPACE);
            own.is_some_and(|own| own == stack)
        })
    }
}

/// Returns the Docker Engine on this host, if it is a Docker Swarm manager that can be read.
pub async fn find_manager(daemon: &Daemon, socket: &str) -> Result<Place> {
    // Fails with the usual explanation unless this node is a manager.
    daemon.cluster().await?;
    let own = daemon.info().await?;
    let place = Place {
        node_id: own.node_id,
        hostname: own.hostname,
        engine: DockerEngine {
            node_id: String::new(),
            socket: socket.to_owned(),
        },
    };
    let docker = Docker {
        daemon,
        place: &place,
    };
    let version: Value = docker.get("/version").await?;
    let info: Value = docker.get("/info").await?;
    let why = if version["Platform"]["Name"] == "swarm" {
        "it is swarmd's own socket; pass Docker's with --from"
    } else if info["Swarm"]["LocalNodeState"] == "locked" {
        "the Docker Swarm is locked; run `docker swarm unlock`"
    } else if info["Swarm"]["ControlAvailable"] != true {
        "Docker on this host is not a Docker Swarm manager; run the import on a host that is a manager in both"
    } else {
        return Ok(place);
    };
    Err(format!("cannot import from {socket}: {why}").into())
}

/// Reads Docker's services, sorted by name, and its tasks.
pub async fn services(docker: Docker<'_>) -> Result<(Vec<Source>, Vec<Task>)> {
    let services: Vec<Service> = docker.get("/services").await?;
    let tasks: Vec<Task> = docker.get("/tasks").await?;
    let mut by_service: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
    for task in &tasks {
        by_service.entry(&task.service_id).or_default().push(task);
    }
    let source = |service: Service| {
        let tasks = by_service.get(service.id.as_str());
        let tasks = tasks.map_or(&[][..], Vec::as_slice);
        let mut source = Source::new(service, tasks);
        source.note_crashes(tasks, jiff::Timestamp::now());
        source
    };
    let mut sources: Vec<Source> = services.into_iter().map(source).collect();
    sources.retain(|source| source.name() != SECRET_READER);
    sources.sort_by(|a, b| a.name().cmp(b.name()));
    Ok((sources, tasks))
}

/// Returns the number of the latest deployment in this cluster for each stack of `sources`, or 0 if
/// there was none.
pub async fn deployments(daemon: &Daemon, sources: Vec<&Source>) -> Result<BTreeMap<String, u64>> {
    let stacks: BTreeSet<&str> = sources.into_iter().filter_map(Source::stack).collect();
    let mut numbers = BTreeMap::new();
    for stack in stacks {
        let name = stack.to_owned();
        let request = GetStackHistoryRequest {
            name: name.clone(),
            ..GetStackHistoryRequest::default()
        };
        let history = daemon.control().get_stack_history(request).await?;
        let latest = history.get_ref().deployments.last();
        numbers.insert(name, latest.map_or(0, |it| it.number));
    }
    Ok(numbers)
}

impl Snapshot {
    /// Reads everything but [`Self::pullable`].
    pub async fn read(docker: Docker<'_>, flags: &Import) -> Result<Self> {
        let daemon = docker.daemon;
        let mut here = Here {
            nodes: daemon.nodes(Default::default()).await?,
            services: daemon.services(Default::default()).await?,
            networks: daemon.networks(Default::default()).await?,
            secrets: daemon.secrets(Default::default()).await?,
            configs: daemon.configs(Default::default()).await?,
            volumes: inventory::volumes(daemon, Default::default()).await?,
            images: pushed_images(daemon).await?,
            deployments: BTreeMap::new(),
        };
        let nodes = docker.get("/nodes").await?;
        let mut hosts = hosts::pair(nodes, &here.nodes, &docker.place.node_id, flags)?;
        let available = hosts.iter_mut().filter(|host| host.unavailable.is_none());
        let reading = stream::iter(available).for_each_concurrent(CONCURRENCY, |host| async {
            host.unavailable = read_host(daemon, host).await.err().map(|it| it.reason());
        });
        reading.await;
        let (mut services, tasks) = services(docker).await?;
        for source in services.iter_mut().filter(|it| it.images.is_empty()) {
            source.images = containers::images(&hosts, source, &tasks);
        }
        let stopped = services.iter().filter(|it| it.stopped_after.is_some());
        here.deployments = deployments(daemon, stopped.collect()).await?;
        Ok(Self {
            networks: networks(docker, &services).await?,
            secrets: docker.get("/secrets").await?,
            configs: docker.get("/configs").await?,
            pullable: BTreeMap::new(),
            hosts,
            services,
            tasks,
            here,
        })
    }

    /// Asks the registries for the images of these services, unless they exist here already.
    pub async fn resolve_images(
        &mut self,
        daemon: &Daemon,
        names: &BTreeSet<String>,
        auth: bool,
    ) -> Result {
        let wanted = self
            .services
            .iter()
            .filter(|it| names.contains(it.name()) && !self.has(it));
        let images = BTreeSet::from_iter(wanted.map(|it| versions::pinned(&self.hosts, it)));
        let mut queries = Vec::new();
        for image in images {
            let auth = if auth { auth::for_nodes(&image)? } else { None };
            queries.push((image, auth));
        }
        let resolve = async |(image, auth): (String, Option<RegistryAuth>)| {
            let found = in_registry(daemon, &image, auth.clone()).await;
            found.map(|_| (image, auth))
        };
        let found = stream::iter(queries)
            .map(resolve)
            .buffer_unordered(CONCURRENCY);
        self.pullable = found.filter_map(std::future::ready).collect().await;
        Ok(())
    }

    /// Whether this cluster has a service with the name of Docker's.
    pub fn has(&self, source: &Source) -> bool {
        self.here
            .services
            .iter()
            .any(|service| service.name() == source.name())
    }

    pub fn host(&self, docker_id: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.docker.id == docker_id)
    }

    /// Returns the record of the volume here into which an import has copied a volume of this host.
    pub fn import_of(&self, host: &Host, name: &str) -> Option<&v1::ClusterVolume> {
        // A copy may have moved to another node, but cloned hosts have the same engine ID.
        let mut others = self
            .hosts
            .iter()
            .filter(|it| it.docker.id != host.docker.id);
        let is_unique = others.all(|it| it.engine_id != host.engine_id);
        self.here.volumes.iter().find(|volume| {
            let import = volume.details.as_ref().and_then(|it| it.import.as_ref());
            import.is_some_and(|import| {
                import.engine_id == host.engine_id
                    && (volume.name() == name || import.nested.iter().any(|it| it == name))
            }) && !volume.missing
                && (is_unique || volume.node_id == host.node.id)
        })
    }

    /// Returns Docker's network with this ID or name.
    pub fn network(&self, reference: &str) -> Option<&Value> {
        let by = |key: &str| self.networks.iter().find(|it| it[key] == reference);
        by("Id").or_else(|| by("Name"))
    }
}

/// Returns the image with its digest, if its registry gives it.
pub async fn in_registry(
    daemon: &Daemon,
    image: &str,
    auth: Option<RegistryAuth>,
) -> Option<String> {
    let request = ResolveImageRequest {
        image: image.to_owned(),
        auth,
        local: false,
        service: None,
    };
    let mut node = daemon.local();
    let found = tokio::time::timeout(REGISTRY_TIMEOUT, node.resolve_image(request)).await;
    let found = found.ok()?.ok()?.into_inner();
    (!found.in_cluster).then_some(found.image)
}

async fn pushed_images(daemon: &Daemon) -> Result<Vec<v1::ClusterImage>> {
    let listed = daemon
        .images()
        .list_images(v1::ListImagesRequest {})
        .await?;
    Ok(listed.into_inner().images)
}

async fn read_host(daemon: &Daemon, host: &mut Host) -> Result {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct List {
        volumes: Vec<Volume>,
    }
    let docker = Docker {
        daemon,
        place: &host.place,
    };
    let info: Value = docker.get("/info").await?;
    if info["Swarm"]["NodeID"] != host.docker.id.as_str() {
        let Place {
            hostname, engine, ..
        } = &host.place;
        return Err(format!(
            "{} on {hostname} is not the socket of Docker node {}: correct that with --node-socket or --map",
            engine.socket,
            host.docker.hostname()
        )
        .into());
    }
    let containers: Vec<Container> = docker.get("/containers/json?all=true").await?;
    (host.volumes, host.images) = (
        docker.get::<List>("/volumes").await?.volumes,
        docker.get("/images/json").await?,
    );
    let runs = |it: &Container| matches!(&*it.state, "running" | "paused" | "restarting");
    (host.containers, host.stopped) = containers.into_iter().partition(runs);
    let text = |key: &str| info[key].as_str().unwrap_or_default().to_owned();
    (host.engine_id, host.root_dir) = (text("ID"), text("DockerRootDir"));
    host.has_containerd_store = info["DriverStatus"]
        .to_string()
        .contains("io.containerd.snapshotter");
    Ok(())
}

/// Lists Docker's networks. Services name `host` and `bridge` by IDs that its own list omits.
async fn networks(docker: Docker<'_>, services: &[Source]) -> Result<Vec<Value>> {
    let mut networks: Vec<Value> = docker.get("/networks").await?;
    for id in services.iter().flat_map(Source::networks) {
        if networks.iter().all(|network| network["Id"] != id) {
            networks.extend(docker.find(&format!("/networks/{id}")).await?);
        }
    }
    Ok(networks)
}
