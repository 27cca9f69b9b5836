//! Finds the container that `exec`, `logs`, `cp`, `attach`, `stats` or `top` refers to.
//!
//! The order is: a container of this node, a running task of this node, and then a task of any
//! node. The first two steps need no manager, so they also work on a worker and without a quorum.

mod notice;
mod select;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use http::StatusCode;
use swarm_docker_api::engine::container::{ContainerInspect, ContainerSummary};
use swarm_proto::liveness::allowance_of;
use swarm_proto::v1::{
    Filters, ListNodesRequest, ListTasksRequest, Node, NodeRole, Task, TaskState,
};
use tonic::{Code, Status};

pub use self::notice::Overview;
use self::select::{Candidate, TASK_ID_LABEL};
use crate::daemon::Daemon;
use crate::engine::{ApiRequest, Engine, Target};
use crate::failure::{Failure, Result};
use crate::output;
use crate::output::activity::Activity;

/// Length of the container IDs that `ps` prints. A shorter prefix may match by accident: "db" is
/// more likely a service than the start of an ID.
const SHORT_ID: usize = 12;
/// How long to wait for the managers if this node has a weaker match, such as a stopped task.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the managers otherwise, which is enough for an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a reference leads.
pub enum Location {
    /// A standalone container of this node.
    Standalone(Box<ContainerInspect>),
    /// A task of this node.
    Local(Candidate),
    /// A task that the manager forwards requests to.
    Remote(Candidate),
    /// Nothing matches, but the node may still have the log of a removed task.
    Unknown(Unknown),
}

/// The reason that a reference was not found on other nodes.
pub enum Unknown {
    /// The cluster has no such task.
    Absent,
    /// This node is a worker.
    NotAManager,
    /// This node is in no swarm, or the user may use only its Docker API.
    NoCluster,
    /// The managers could not be asked.
    Unavailable(String),
}

impl Unknown {
    /// Warns if another node might have a better match.
    fn warn(&self) {
        if let Self::Unavailable(why) = self {
            output::warn_once(&format!("WARNING: cannot search other nodes: {why}"));
        }
    }

    /// Completes the node's error for `reference`.
    pub fn explain(&self, status: Status, reference: &str) -> Failure {
        if status.code() != Code::NotFound {
            return status.into();
        }
        let message = status.message();
        Failure::from(Status::not_found(match self {
            Self::Absent => format!("no such task, service or container: {reference}"),
            Self::NotAManager => {
                format!("{message} (only a manager reaches the tasks of other nodes)")
            }
            Self::NoCluster => message.to_owned(),
            Self::Unavailable(why) => format!("{message} (cannot search other nodes: {why})"),
        }))
    }
}

/// A container, and a client for the Docker API of its node.
pub struct Container {
    /// The client, which accepts only requests for this container.
    pub engine: Engine,
    /// The container's name or ID for that client.
    pub reference: String,
}

impl Location {
    async fn into_container(self, given: &str, target: &Target) -> Result<Container> {
        let (engine, task) = match self {
            Self::Remote(task) => (Engine::of(&target.for_task(&task.id)), Some(task)),
            Self::Local(task) => (Engine::of(target), Some(task)),
            Self::Unknown(unknown @ (Unknown::NotAManager | Unknown::Unavailable(_)))
                if target.has_docker_api() =>
            {
                let status = Status::not_found(format!("No such container: {given}"));
                return Err(unknown.explain(status, given));
            }
            // For an unknown name, the node's response is Docker's own error.
            Self::Standalone(_) | Self::Unknown(_) => (Engine::of(target), None),
        };
        if let Some(Candidate { id, name, .. }) = task.as_ref().filter(|task| !task.is_running)
            && engine
                .container(id)
                .await
                .map_or_else(|it| it.is_missing(), |it| it.state.status == "exited")
        {
            let why = format!("task {name} is not running: `swarm logs {name}` shows its output");
            return Err(Status::failed_precondition(why).into());
        }
        let reference = task.map_or_else(|| given.to_owned(), |task| task.id);
        Ok(Container { engine, reference })
    }
}

/// Finds one container. If a service has several tasks, says which one is used, and names the
/// `overview` of all.
pub async fn one(reference: &str, target: &Target, overview: Overview) -> Result<Location> {
    let search = search(reference, target, Scope::Nearest);
    let activity = Activity::Wait("Looking for the container");
    let mut found = output::activity::during(activity, search).await?;
    let count = found.len();
    let (_, location) = found.swap_remove(0);
    if let Location::Local(task) | Location::Remote(task) = &location
        && task.service == reference
    {
        notice::print(task, count, overview, target).await;
    }
    Ok(location)
}

/// Like [`one`], for a command that uses only the Docker API.
pub async fn container(reference: &str, target: &Target) -> Result<Container> {
    let location = one(reference, target, Overview::Tasks).await?;
    location.into_container(reference, target).await
}

/// Like [`container`], for a command that writes to it. Refuses a standalone container of a manager
/// that stands in for another, on which the same name means another container.
pub async fn container_to_change(reference: &str, target: &Target) -> Result<Container> {
    let location = one(reference, target, Overview::Tasks).await?;
    if target.is_stand_in && matches!(location, Location::Standalone(_)) {
        let host = target.remote().unwrap_or_default();
        return Err(format!(
            "{reference} is a standalone container on {host}, which is not the context's first manager: pass `-H {host}` if you mean that container"
        )
        .into());
    }
    location.into_container(reference, target).await
}

/// Like [`container`], but a service yields all its running tasks. Fails with `FailedPrecondition`
/// if it has none for the moment.
pub async fn containers(reference: &str, target: &Target) -> Result<Vec<Container>> {
    let found = search(reference, target, Scope::All).await?.into_iter();
    try_join_all(found.map(|(_, location)| location.into_container(reference, target))).await
}

/// Returns the IDs of the running tasks of a service or slot, each with the way to its node. Tasks
/// that are starting or stopping count only if the managers name no others.
pub async fn running_tasks(
    reference: &str,
    target: &Target,
    daemon: &Daemon,
) -> Result<Vec<(String, Target)>> {
    let is_serving = |task: &Task| {
        task.state() == TaskState::Running && task.desired_state == TaskState::Running as i32
    };
    let serving = search_managers(reference, daemon, true, FALLBACK_TIMEOUT, is_serving);
    // "db" must not lead to another service's task whose ID starts with these letters.
    let is_usable = |task: &Candidate| {
        task.is_running
            && (task.service == reference
                || reference.len() >= SHORT_ID
                || !task.id.starts_with(reference))
    };
    let found = match serving.await {
        Ok(Ok(tasks)) if tasks.iter().any(is_usable) => reachable(tasks)?,
        _ => search(reference, target, Scope::Nearest).await?,
    };
    let mut tasks = Vec::new();
    for (_, location) in found {
        match location {
            Location::Local(task) if is_usable(&task) => tasks.push((task.id, target.clone())),
            Location::Remote(task) if is_usable(&task) => {
                tasks.push((task.id.clone(), target.for_task(&task.id)))
            }
            Location::Local(_) | Location::Remote(_) => {}
            Location::Standalone(_) => {
                return Err(format!(
                    "{reference} is a standalone container: specify a service or a task"
                )
                .into());
            }
            Location::Unknown(unknown) => {
                let status = Status::not_found(format!("no such task on this node: {reference}"));
                return Err(unknown.explain(status, reference));
            }
        }
    }
    Ok(tasks)
}

/// Which tasks of a service are wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Those of this node if it runs any.
    Nearest,
    /// Those of all nodes.
    All,
}

/// Matches with their names, best first.
type Matches = Vec<(String, Location)>;

/// What this node knows about a reference.
#[derive(Default)]
struct LocalMatches {
    found: Matches,
    /// Whether no task on another node can be a better match.
    is_final: bool,
    /// The node's refusal, such as for a user with limits. The cluster may still have a match.
    refusal: Option<Failure>,
}

/// Returns at least one match.
async fn search(reference: &str, target: &Target, scope: Scope) -> Result<Matches> {
    let local = search_node(reference, target, scope).await?;
    if local.is_final {
        return Ok(local.found);
    }
    let patience = if local.found.is_empty() {
        QUORUM_TIMEOUT
    } else {
        FALLBACK_TIMEOUT
    };
    let cluster = search_cluster(reference, target, local.refusal.is_none(), patience);
    let unknown = match cluster.await {
        Ok(Ok(tasks)) => return reachable(tasks),
        Ok(Err(unknown)) => unknown,
        Err(failure) if failure.has_code(Code::InvalidArgument) => return Err(failure),
        Err(failure) => Unknown::Unavailable(failure.reason()),
    };
    if !local.found.is_empty() {
        unknown.warn();
        if scope == Scope::All && matches!(unknown, Unknown::NotAManager) {
            output::warn_once(&format!(
                "Showing only this node's tasks of {reference}: on a manager, the same command shows all."
            ));
        }
        return Ok(local.found);
    }
    match local.refusal {
        Some(failure)
            if failure.has_status(StatusCode::FORBIDDEN) && matches!(unknown, Unknown::Absent) =>
        {
            Err(Failure::Missing(format!(
                "no such task or service: {reference} (permission denied for anything outside your role's limit)"
            )))
        }
        Some(failure) => Err(failure),
        None => Ok(vec![(reference.to_owned(), Location::Unknown(unknown))]),
    }
}

async fn search_node(reference: &str, target: &Target, scope: Scope) -> Result<LocalMatches> {
    let mut local = LocalMatches::default();
    if !target.has_docker_api() {
        return Ok(local);
    }
    let (engine, mut is_hostname) = (Engine::of(target), false);
    match engine.container(reference).await {
        Ok(container) => {
            // A slot's hostname may be the short ID of its earlier task, which is the better match.
            is_hostname = container.config.hostname == reference
                && !container.id.starts_with(reference)
                && container
                    .config
                    .label(TASK_ID_LABEL)
                    .is_some_and(|id| !id.starts_with(reference));
            local.is_final = !is_hostname
                && (reference.len() >= SHORT_ID
                    || !container.id.starts_with(reference)
                    || container.name.trim_start_matches('/') == reference);
            let location = match container.config.label(TASK_ID_LABEL) {
                Some(task) => Location::Local(Candidate {
                    id: task.to_owned(),
                    is_running: container.state.running,
                    ..Candidate::default()
                }),
                None => Location::Standalone(Box::new(container)),
            };
            local.found.push((reference.to_owned(), location));
            if local.is_final {
                return Ok(local);
            }
        }
        Err(failure) if failure.is_missing() => {}
        // The reference is a prefix of several container IDs.
        Err(failure) if failure.has_status(StatusCode::BAD_REQUEST) => {
            local.refusal = Some(failure);
        }
        Err(failure) if failure.has_status(StatusCode::FORBIDDEN) => {
            local.refusal = Some(failure);
            return Ok(local);
        }
        Err(failure) => return Err(failure),
    }
    let list = ApiRequest::get(&["containers", "json"]).flag("all", true);
    let containers: Vec<ContainerSummary> = engine.fetch(list).await?;
    let mut tasks: Vec<_> = containers
        .iter()
        .filter_map(Candidate::of_container)
        .collect();
    // A task that has ended here must not hide its successor on another node.
    tasks.retain(|it| it.is_running || !it.has_run || it.id.starts_with(reference));
    let is_task_id = is_hostname && tasks.iter().any(|it| it.id.starts_with(reference));
    let mut matching = select::by_name(&tasks, reference);
    match matching.first() {
        Some(best) => {
            let is_enough = scope == Scope::Nearest || best.service != reference;
            local.is_final = best.is_running && is_enough;
        }
        None if local.found.is_empty() || is_task_id => {
            matching = select::by_name_or_id(&tasks, reference).unwrap_or_default();
        }
        None => return Ok(local),
    }
    local.found = matching.into_iter().map(named).collect();
    Ok(local)
}

/// Returns the matching tasks of all nodes, or the reason that there are none. Unless
/// `has_local_access` is set, this node's tasks are also reached through the manager. `patience` is
/// the time that a quorum has on a LAN.
async fn search_cluster(
    reference: &str,
    target: &Target,
    has_local_access: bool,
    patience: Duration,
) -> Result<std::result::Result<Vec<Candidate>, Unknown>> {
    // Members of the `docker` group may use only the Docker API's socket.
    let Ok(daemon) = Daemon::connect(target).await else {
        return Ok(Err(Unknown::NoCluster));
    };
    search_managers(reference, &daemon, has_local_access, patience, |_| true).await
}

/// Like [`search_cluster`], on an open connection and among the tasks that pass `is_wanted`.
async fn search_managers(
    reference: &str,
    daemon: &Daemon,
    has_local_access: bool,
    patience: Duration,
    is_wanted: fn(&Task) -> bool,
) -> Result<std::result::Result<Vec<Candidate>, Unknown>> {
    let info = daemon.info().await?;
    if info.node_id.is_empty() {
        return Ok(Err(Unknown::NoCluster));
    }
    if info.role() != NodeRole::Manager {
        return Ok(Err(Unknown::NotAManager));
    }
    let list = |filters| {
        daemon.tasks(ListTasksRequest {
            filters: Some(filters),
            with_one_offs: true,
            ..ListTasksRequest::default()
        })
    };
    let named = |name: &str| {
        list(Filters {
            names: vec![name.to_owned()],
            ..Filters::default()
        })
    };
    let (mut of_name, of_id, nodes, ()) = tokio::try_join!(
        named(reference),
        list(Filters {
            ids: vec![reference.to_owned()],
            ..Filters::default()
        }),
        daemon.nodes(ListNodesRequest::default()),
        // The lists have no timeout, because they may be long.
        daemon.check_quorum(patience + allowance_of(info.cluster_allowance_ms)),
    )?;
    let global = select::global_task_name(reference, &nodes).filter(|_| of_name.is_empty());
    if let Some(name) = &global {
        of_name = named(name).await?;
    }
    let reference = global.as_deref().unwrap_or(reference);
    let nodes: BTreeMap<&str, &Node> = nodes.iter().map(|node| (&*node.id, node)).collect();
    of_name.extend(of_id);
    of_name.retain(is_wanted);
    let tasks = of_name.iter().map(|task| Candidate {
        is_local: has_local_access && task.node_id == info.node_id,
        ..Candidate::of_task(task, nodes.get(&*task.node_id).copied())
    });
    let tasks = select::by_name_or_id(&tasks.collect::<Vec<_>>(), reference);
    let tasks = tasks.map_err(Status::invalid_argument)?;
    Ok(Some(tasks)
        .filter(|tasks| !tasks.is_empty())
        .ok_or(Unknown::Absent))
}

/// Fails if the best match is on another node and cannot be reached.
fn reachable(tasks: Vec<Candidate>) -> Result<Matches> {
    let best = tasks.first().filter(|task| !task.is_local);
    match best.and_then(Candidate::obstacle) {
        Some(obstacle) => Err(Status::failed_precondition(obstacle).into()),
        None => Ok(tasks.into_iter().map(named).collect()),
    }
}

fn named(task: Candidate) -> (String, Location) {
    let name = task.name.clone();
    if task.is_local {
        (name, Location::Local(task))
    } else {
        (name, Location::Remote(task))
    }
}
