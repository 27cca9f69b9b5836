//! Chooses the tasks that a task name, service name or task ID refers to. No I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use swarm_docker_api::engine::container::ContainerSummary;
use swarm_proto::names::{is_one_off_name, task_short_name};
use swarm_proto::v1::{Node, NodeState, Task, TaskState};

/// The label with the ID of a container's task.
pub const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";

/// A task, as this node's container list or the managers describe it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Candidate {
    /// The task's ID.
    pub id: String,
    /// The name that all tasks of a slot share, such as "web.1".
    pub name: String,
    /// The name of the task's service.
    pub service: String,
    /// Whether the task has a terminal. Known only for a task from the managers.
    pub tty: bool,
    /// The hostname of the task's node; `None` if it has no node.
    pub(super) node: Option<String>,
    pub(super) is_node_down: bool,
    pub(super) is_local: bool,
    pub(super) is_running: bool,
    pub(super) has_run: bool,
    /// The creation time in seconds and nanoseconds.
    pub(super) created: (i64, i32),
}

impl Candidate {
    /// Describes a container of this node. Returns `None` for a standalone container.
    pub(super) fn of_container(container: &ContainerSummary) -> Option<Self> {
        let label = |key: &str| container.labels.get(key);
        let (name, _) = label("com.docker.swarm.task.name")?.rsplit_once('.')?;
        Some(Self {
            id: label(TASK_ID_LABEL)?.clone(),
            name: name.to_owned(),
            service: label("com.docker.swarm.service.name")?.clone(),
            is_local: true,
            is_running: container.state == "running",
            has_run: container.state != "created",
            created: (container.created, 0),
            ..Self::default()
        })
    }

    /// Describes a task of the cluster, given its node.
    pub(super) fn of_task(task: &Task, node: Option<&Node>) -> Self {
        let is_node_down = node.is_some_and(is_down);
        let container = task.container();
        let service = task.service_annotations.as_ref();
        let created = task.meta.as_ref().and_then(|meta| meta.created_at);
        // A task is "starting" until its health check passes, but its container already runs.
        let is_started = matches!(task.state(), TaskState::Starting | TaskState::Running);
        let has_ended = matches!(
            task.state(),
            TaskState::Complete | TaskState::Shutdown | TaskState::Failed
        );
        Self {
            id: task.id.clone(),
            name: task_short_name(task),
            service: service.map_or_else(String::new, |service| service.name.clone()),
            tty: container.is_some_and(|container| container.tty),
            node: node.map(|node| node.hostname().to_owned()),
            is_node_down,
            is_local: false,
            is_running: is_started && !is_node_down,
            has_run: is_started || has_ended,
            created: created.map_or((0, 0), |at| (at.seconds, at.nanos)),
        }
    }

    /// Returns why the task has no container that a manager can reach, if so.
    pub(super) fn obstacle(&self) -> Option<String> {
        let name = &self.name;
        match &self.node {
            Some(node) if self.is_node_down => {
                Some(format!("task {name} is on node {node}, which is down"))
            }
            Some(_) if self.has_run => None,
            _ => Some(format!(
                "task {name} is not running: `swarm why {}` shows the reason",
                self.service
            )),
        }
    }

    /// Orders the tasks of a slot. A replacement that has not started yet has no logs, so it comes
    /// after the task that it replaces.
    fn rank(&self) -> impl Ord + use<> {
        (self.is_running, self.has_run, self.created)
    }
}

fn is_down(node: &Node) -> bool {
    node.state() == NodeState::Down
}

/// Translates "agent.h2", as `why` and `events` call the task of a global service, into the task's
/// name, which has the node's ID. A node that is down may have left its hostname to another.
pub fn global_task_name(reference: &str, nodes: &[Node]) -> Option<String> {
    let (service, hostname) = reference.split_once('.')?;
    let named = nodes.iter().filter(|node| node.hostname() == hostname);
    let node = named.min_by_key(|node| is_down(node))?;
    Some(format!("{service}.{}", node.id))
}

/// Returns the task with this ID or name, or the best task of each slot of the service with this
/// name. A service yields its running tasks in slot order or, if it has none, its ended tasks with
/// the latest first.
pub fn by_name(tasks: &[Candidate], reference: &str) -> Vec<Candidate> {
    let is_exact = |task: &&Candidate| {
        task.id == reference || reference.rsplit_once('.') == Some((&task.name, &task.id))
    };
    let of_slot = tasks.iter().filter(|task| task.name == reference);
    let one = tasks.iter().find(is_exact);
    if let Some(task) = one.or_else(|| of_slot.max_by_key(|task| task.rank())) {
        return vec![task.clone()];
    }
    let mut slots = BTreeMap::new();
    for task in tasks
        .iter()
        .filter(|task| task.service == reference && !is_one_off_name(&task.name))
    {
        // The length comes first, so that "web.2" precedes "web.10".
        let best = slots.entry((task.name.len(), &task.name)).or_insert(task);
        if task.rank() > best.rank() {
            *best = task;
        }
    }
    let mut found: Vec<Candidate> = slots.into_values().cloned().collect();
    if found.iter().any(|task| task.is_running) {
        found.retain(|task| task.is_running)
    } else {
        found.sort_by_key(|task| (task.is_node_down, Reverse(task.rank())))
    }
    found
}

/// Like [`by_name`], but also accepts an ID prefix. Fails if that is ambiguous.
pub fn by_name_or_id(tasks: &[Candidate], reference: &str) -> Result<Vec<Candidate>, String> {
    let named = by_name(tasks, reference);
    if !named.is_empty() || reference.is_empty() {
        return Ok(named);
    }
    let mut prefixed = tasks.iter().filter(|task| task.id.starts_with(reference));
    match prefixed.next() {
        Some(task) if prefixed.any(|other| other.id != task.id) => Err(format!(
            "task ID prefix {reference} is ambiguous: specify more characters of the ID"
        )),
        task => Ok(task.into_iter().cloned().collect()),
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Annotations, Meta, NodeDescription, NodeStatus, TaskStatus};

    use super::*;

    /// Returns a task of the service "web". Tasks with later IDs are newer.
    fn task(id: &str, slot: u64, state: TaskState, node: Option<NodeState>) -> Candidate {
        let created_at = prost_types::Timestamp {
            seconds: id.bytes().map(i64::from).sum(),
            nanos: 0,
        };
        let task = Task {
            id: id.to_owned(),
            slot,
            meta: Some(Meta {
                created_at: Some(created_at),
                ..Meta::default()
            }),
            service_annotations: Some(
                Annotations {
                    name: "web".to_owned(),
                    ..Annotations::default()
                }
                .into(),
            ),
            status: Some(TaskStatus {
                state: state.into(),
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        let node = node.map(|state| Node {
            status: Some(NodeStatus {
                state: state.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        });
        Candidate::of_task(&task, node.as_ref())
    }

    const READY: Option<NodeState> = Some(NodeState::Ready);

    fn ids(tasks: &[Candidate], reference: &str) -> String {
        let found = by_name_or_id(tasks, reference).unwrap().into_iter();
        found.map(|task| task.id).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_reference_is_a_slot_a_service_or_an_id() {
        let tasks = [
            task("xa", 10, TaskState::Running, READY),
            task("xb", 2, TaskState::Running, READY),
            task("yc", 1, TaskState::Failed, READY),
            task("xd", 2, TaskState::Shutdown, READY),
        ];
        for (reference, expected) in [
            ("web", "xb xa"),
            ("web.1", "yc"),
            ("web.2", "xb"),
            ("web.2.xd", "xd"),
            ("xd", "xd"),
            ("y", "yc"),
            ("we", ""),
            ("web.3", ""),
            ("", ""),
        ] {
            assert_eq!(ids(&tasks, reference), expected, "{reference}");
        }
        assert!(by_name_or_id(&tasks, "x").is_err());
    }

    #[test]
    fn a_global_task_is_named_after_the_host_that_is_up() {
        let nodes = [("old", NodeState::Down), ("new", NodeState::Ready)].map(|(id, state)| Node {
            id: id.to_owned(),
            description: Some(NodeDescription {
                hostname: "h2.example.com".to_owned(),
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus {
                state: state.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        });
        let name = |reference| global_task_name(reference, &nodes);
        assert_eq!(name("agent.h2.example.com").as_deref(), Some("agent.new"));
        assert_eq!(name("agent.h2").or(name("agent")), None);
    }

    #[test]
    fn a_crashed_task_precedes_its_waiting_replacement() {
        let tasks = [
            task("a", 1, TaskState::Failed, READY),
            task("b", 2, TaskState::Failed, READY),
            task("c", 1, TaskState::Ready, READY),
        ];
        assert_eq!(ids(&tasks, "web.1"), "a");
        assert_eq!(ids(&tasks, "web"), "b a");
    }

    #[test]
    fn a_task_on_a_node_that_is_down_is_the_last_choice() {
        let lost = task("b", 1, TaskState::Running, Some(NodeState::Down));
        assert!(lost.obstacle().unwrap().ends_with("which is down"));
        let tasks = [task("a", 2, TaskState::Starting, READY), lost];
        assert_eq!(ids(&tasks, "web"), "a");
        assert_eq!(tasks[0].obstacle(), None);
        let pending = task("c", 1, TaskState::Pending, None);
        assert!(pending.obstacle().unwrap().contains("`swarm why web`"));
    }
}
