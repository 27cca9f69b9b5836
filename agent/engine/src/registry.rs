//! In-memory registry of this node's containers and their names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_network::bridges;
use swarm_proto::ContainerId;
use swarm_proto::id::docker_id;
use swarm_proto::names::is_container_name;
use swarm_proto::v1::Container;
use swarm_runtime::RetainedLogs;
use swarm_sys::owner::Owner;
use tokio::sync::{mpsc, watch};

use crate::error::ContainerError;
use crate::link::Link;
use crate::pending_request::PendingRequest;
use crate::tasks::view::{TaskView, view_of_task};
use crate::view::ContainerView;

/// A callback that returns this node's tasks.
pub(crate) type TaskSource = Arc<dyn Fn() -> Vec<TaskView> + Send + Sync>;

/// A container's state as published by its loop, after it was persisted.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub container: Arc<Container>,
    /// Number of exits observed by this swarmd process.
    pub ends: u64,
    pub gone: bool,
}

/// The channels to and from a container's loop.
#[derive(Clone)]
pub(crate) struct Entry {
    pub requests: mpsc::Sender<PendingRequest>,
    pub snapshot: watch::Receiver<Snapshot>,
}

/// All containers of this node.
#[derive(Default)]
pub(crate) struct Registry {
    inner: Mutex<Inner>,
    tasks: Mutex<Option<TaskSource>>,
    /// Has the containers of ended tasks.
    pub logs: Option<RetainedLogs>,
}

#[derive(Default)]
struct Inner {
    entries: BTreeMap<ContainerId, Entry>,
    /// Containers by name, including names reserved for a creation or rename in progress.
    names: BTreeMap<String, ContainerId>,
}

impl Registry {
    pub fn new(logs: Option<RetainedLogs>) -> Self {
        Self {
            logs,
            ..Self::default()
        }
    }

    /// Reserves a name for a container and returns it. Generates a name if `name` is empty.
    pub fn reserve(&self, name: &str, id: &ContainerId) -> Result<String, ContainerError> {
        let mut inner = self.inner.lock();
        let name = match name.strip_prefix('/').unwrap_or(name) {
            "" => loop {
                let made_up = petname::petname(2, "_").unwrap_or_else(|| id.to_string());
                if !inner.names.contains_key(&made_up) {
                    break made_up;
                }
            },
            name => name.to_owned(),
        };
        if !is_container_name(&name) {
            return Err(ContainerError::invalid(format!(
                "Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
            )));
        }
        if let Some(holder) = inner.names.get(&name) {
            return Err(ContainerError::conflict(format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have to remove (or rename) that container to be able to reuse that name.",
                docker_id(holder)
            )));
        }
        inner.names.insert(name.clone(), id.clone());
        Ok(name)
    }

    /// Releases a name.
    pub fn free(&self, name: &str) {
        self.inner.lock().names.remove(name);
    }

    pub fn add(&self, id: ContainerId, entry: Entry) {
        self.inner.lock().entries.insert(id, entry);
    }

    /// Unregisters a container and releases its names.
    pub fn remove(&self, id: &ContainerId) {
        let mut inner = self.inner.lock();
        inner.entries.remove(id);
        inner.names.retain(|_, holder| holder != id);
    }

    pub fn entry(&self, id: &ContainerId) -> Option<Entry> {
        self.inner.lock().entries.get(id).cloned()
    }

    /// Returns the standalone containers.
    pub fn standalone(&self) -> Vec<Arc<Container>> {
        let inner = self.inner.lock();
        let snapshot = inner
            .entries
            .values()
            .map(|entry| entry.snapshot.borrow().container.clone());
        snapshot.collect()
    }

    pub fn show_tasks(&self, tasks: TaskSource) {
        *self.tasks.lock() = Some(tasks);
    }

    /// Returns this node's tasks, including those without a container. Empty if no agent runs.
    pub fn tasks(&self) -> Vec<TaskView> {
        let tasks = self.tasks.lock().clone();
        tasks.map_or_else(Vec::new, |tasks| tasks())
    }

    /// Whether the agent still has the task with this ID.
    pub fn has_task(&self, id: &str) -> bool {
        self.tasks().iter().any(|view| view.task.id == id)
    }

    /// Whether only the record of the container is left, because its task has ended.
    pub fn has_ended(&self, view: &ContainerView) -> bool {
        view.task.is_some() && !self.has_task(&view.container.id)
    }

    /// Returns [`Self::all`], and the containers of the ended tasks in the history.
    pub fn with_ended(&self) -> Vec<ContainerView> {
        self.add_ended(self.all())
    }

    /// A container is retained before the agent lets go of its task, so `all` must be read first.
    fn add_ended(&self, mut all: Vec<ContainerView>) -> Vec<ContainerView> {
        let known = BTreeSet::from_iter(all.iter().map(|view| view.container.id.clone()));
        let ended = self.logs.iter().flat_map(RetainedLogs::containers);
        let ended = ended.filter(|it| !known.contains(&it.task.id));
        all.extend(ended.filter_map(|it| view_of_task(&TaskView::ended(it.task.clone()))));
        all
    }

    /// Returns the standalone containers, and those of the tasks that the agent has.
    pub fn all(&self) -> Vec<ContainerView> {
        let tasks = self.tasks();
        let tasks = tasks.iter().filter_map(view_of_task);
        self.standalone()
            .into_iter()
            .map(view)
            .chain(tasks)
            .collect()
    }

    /// Finds a container by name, ID, a unique prefix of its `docker_id`, its default hostname, or the
    /// name of a link to it, such as "web/db".
    pub fn find(&self, reference: &str) -> Result<ContainerView, ContainerError> {
        let missing = || ContainerError::not_found(format!("No such container: {reference}"));
        let wanted = reference.strip_prefix('/').unwrap_or(reference);
        if wanted.is_empty() {
            return Err(missing());
        }
        let all = self.all();
        if let Some(found) = all.iter().find(|view| view.docker_id == wanted) {
            return Ok(found.clone());
        }
        let all = self.add_ended(all);
        if let Some((parent, alias)) = wanted.split_once('/') {
            let parent = all.iter().find(|view| view.container.name == parent);
            let mut links = parent
                .into_iter()
                .flat_map(|one| default_bridge_links(&one.container));
            let link = links.find(|link| link.alias == alias);
            let child = link.and_then(|link| link_target(&all, link));
            return child.cloned().ok_or_else(missing);
        }
        let exactly = |view: &&ContainerView| {
            view.docker_id == wanted || view.container.name == wanted || view.container.id == wanted
        };
        // If one container's name equals another container's full ID, the ID wins.
        let exact = all.iter().filter(exactly);
        if let Some(found) = exact.max_by_key(|view| view.docker_id == wanted) {
            return Ok(found.clone());
        }
        let mut begin = all.iter().filter(|view| view.docker_id.starts_with(wanted));
        match (begin.next(), begin.next()) {
            (Some(found), None) => Ok(found.clone()),
            // The tasks of a slot can share a hostname. One that is only prepared asks for nothing yet.
            (None, _) => all
                .iter()
                .filter(|view| view.has_default_hostname(wanted))
                .max_by_key(|view| {
                    let created = view.container.created_at.unwrap_or_default();
                    (view.is_running(), created.seconds, created.nanos)
                })
                .cloned()
                .ok_or_else(missing),
            (Some(_), Some(_)) => Err(ContainerError::invalid(format!(
                "multiple IDs found with provided prefix: {wanted}"
            ))),
        }
    }
}

/// Builds the view of a standalone container.
pub(crate) fn view(container: Arc<Container>) -> ContainerView {
    ContainerView {
        owner: Owner::Container(ContainerId::from(&container.id)),
        docker_id: docker_id(&container.id),
        container,
        task: None,
        env_template: None,
        is_task_healthy: false,
    }
}

/// Returns the container's links on the default bridge.
pub(crate) fn default_bridge_links(container: &Container) -> impl Iterator<Item = Link<'_>> {
    let endpoints = container.networking.iter().flat_map(|one| &one.endpoints);
    let endpoints = endpoints.filter(|endpoint| endpoint.network_id == bridges::DEFAULT);
    let links = endpoints.flat_map(|endpoint| &endpoint.links);
    links.map(|text| Link::parse(text))
}

/// Finds the container that a link refers to. If it was removed, finds the one that has its name.
pub(crate) fn link_target<'a>(
    all: &'a [ContainerView],
    link: Link<'_>,
) -> Option<&'a ContainerView> {
    let by_id = all.iter().find(|view| view.container.id == link.id);
    by_id.or_else(|| all.iter().find(|view| view.container.name == link.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(registry: &Registry, id: &str, name: &str) -> ContainerId {
        let id = ContainerId::from(id);
        let container = Container {
            id: id.to_string(),
            name: registry.reserve(name, &id).unwrap(),
            ..Container::default()
        };
        let snapshot = Snapshot {
            container: Arc::new(container),
            ends: 0,
            gone: false,
        };
        let (requests, _) = mpsc::channel(1);
        let (_, snapshot) = watch::channel(snapshot);
        registry.add(id.clone(), Entry { requests, snapshot });
        id
    }

    #[test]
    fn a_container_is_found_by_name_id_and_the_first_digits_of_it() {
        let registry = Registry::default();
        let one = add(&registry, "one", "web");
        add(&registry, "two", "");
        let docker = docker_id(&one);
        for reference in ["web", "/web", "one", &docker, &docker[..12]] {
            assert_eq!(
                registry.find(reference).unwrap().docker_id,
                docker,
                "{reference}"
            );
        }
        for reference in ["", "/", "we", "xyz"] {
            let error = registry.find(reference).unwrap_err().to_string();
            assert_eq!(error, format!("No such container: {reference}"));
        }
    }

    #[test]
    fn a_name_is_reserved_until_its_container_is_removed() {
        let registry = Registry::default();
        let one = add(&registry, "one", "web");
        let error = registry
            .reserve("/web", &"two".into())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!(
                "already in use by container \"{}\"",
                docker_id(&one)
            )),
            "{error}"
        );
        registry.remove(&one);
        assert_eq!(registry.reserve("web", &"two".into()).unwrap(), "web");
    }

    #[test]
    fn container_names_follow_dockers_rules() {
        for good in ["ab", "0.x", "web_1-a"] {
            assert!(is_container_name(good), "{good}");
        }
        for bad in ["", "a", "-a", "_a", "a b", "a/b", "é1"] {
            assert!(!is_container_name(bad), "{bad}");
        }
    }
}
