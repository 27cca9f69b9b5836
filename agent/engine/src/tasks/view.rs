//! Presents a task's container like a standalone container, for listings and events.

use std::sync::Arc;

use swarm_proto::id::docker_id;
use swarm_proto::names::task_name;
use swarm_proto::v1::{
    Container, ContainerEndpoint, ContainerNetworking, ContainerPhase, ContainerProgress, Mount,
    MountType, PublishMode, PublishedBinding, Task, TaskSpec, TaskState, TaskStatus,
};

use super::expanded::EnvTemplate;
use super::spec::{labels, volume_name};
use crate::view::ContainerView;

/// Maximum size in bytes of the environment that is kept for an ended task.
const KEPT_ENV_MAX: usize = 64 << 10;

/// A snapshot of a task.
#[derive(Clone, Debug)]
pub struct TaskView {
    /// The task as last assigned, with all templates expanded except those in its environment.
    pub task: Arc<Task>,
    /// The task's environment template, if its variables have placeholders.
    pub env_template: Option<Arc<EnvTemplate>>,
    /// The volumes that the task has for the `VOLUME`s of its image.
    pub image_volumes: Vec<Mount>,
    /// The newest status.
    pub status: TaskStatus,
    /// Whether its container's main process is running.
    pub running: bool,
    /// When its container last started, if the node knows.
    pub started_at: Option<prost_types::Timestamp>,
    /// `None` if no loop runs the task.
    pub replace: Option<Arc<dyn Replace>>,
}

/// Replaces a task with another in its slot.
#[async_trait::async_trait]
pub trait Replace: Send + Sync {
    /// Begins to drain and stop the task.
    fn stop(&self);

    /// Waits until the successor of the stopped task serves.
    async fn await_successor(&self, stopped: &Task) -> Result<(), tonic::Status>;
}

impl std::fmt::Debug for dyn Replace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Replace")
    }
}

impl TaskView {
    /// Returns the view of a task that the agent no longer has.
    #[must_use]
    pub fn ended(task: Task) -> Self {
        Self {
            status: task.status.clone().unwrap_or_default(),
            task: Arc::new(task),
            env_template: None,
            image_volumes: Vec::new(),
            running: false,
            started_at: None,
            replace: None,
        }
    }

    /// Returns what is kept to show the task's container after its removal. Returns `None` if the
    /// container has never started, or the task does not stay in the history.
    #[must_use]
    pub fn remains(&self) -> Option<Task> {
        let has_run = phase(self) == Some(ContainerPhase::Exited);
        if !has_run || self.task.desired_state() == TaskState::Remove {
            return None;
        }
        let mut spec = TaskSpec::clone(self.task.spec.as_deref()?);
        (spec.networks, spec.pre_start) = Default::default();
        let container = spec.container.as_mut()?;
        (container.secrets, container.configs, container.mounts) = Default::default();
        container.pull_auth = None;
        if let Some(template) = &self.env_template {
            container.env = template.expand().unwrap_or_default();
        }
        if container.env.iter().map(String::len).sum::<usize>() > KEPT_ENV_MAX {
            container.env = Vec::new();
        }
        let mut task = Task {
            spec: Some(spec.into()),
            status: Some(TaskStatus {
                ports: Vec::new(),
                ..self.status.clone()
            }),
            running_since: self.started_at.or(self.task.running_since),
            endpoint: None,
            mount_grants: Vec::new(),
            ..Task::clone(&self.task)
        };
        task.networks.iter_mut().for_each(|it| it.addresses.clear());
        Some(task)
    }
}

/// Returns the phase of the task's container, or `None` if it has no container.
pub(crate) fn phase(view: &TaskView) -> Option<ContainerPhase> {
    let has_exited = view.status.container.iter().any(|it| it.pid == 0);
    match (view.running, view.status.state()) {
        (true, _) => Some(ContainerPhase::Running),
        (false, TaskState::Starting | TaskState::Running) if has_exited => {
            Some(ContainerPhase::Exited)
        }
        (false, TaskState::Ready | TaskState::Starting) => Some(ContainerPhase::Created),
        (false, TaskState::Complete | TaskState::Shutdown | TaskState::Failed)
            if view.status.container.is_some() =>
        {
            Some(ContainerPhase::Exited)
        }
        _ => None,
    }
}

/// Returns how many of the container's processes the kernel has killed for lack of memory.
pub(crate) fn oom_kills(view: &TaskView) -> u32 {
    let has_died = view.status.container.iter().any(|it| it.oom_killed);
    view.status.oom_kills.max(has_died.into())
}

/// Returns the Docker event actions for a transition between two phases.
pub(crate) fn event_actions(
    before: Option<ContainerPhase>,
    now: Option<ContainerPhase>,
) -> &'static [&'static str] {
    use ContainerPhase::{Created, Exited, Running};
    match (before, now) {
        (None, Some(Created)) => &["create"],
        (None, Some(Running)) => &["create", "start"],
        (None, Some(Exited)) => &["create", "start", "die"],
        (Some(Created | Exited), Some(Running)) => &["start"],
        (Some(Created), Some(Exited)) => &["start", "die"],
        (Some(Running), Some(Exited)) => &["die"],
        (Some(Running), None) => &["die", "destroy"],
        (Some(_), None) => &["destroy"],
        _ => &[],
    }
}

/// Builds the view of the task's container, or `None` if it has no container.
pub(crate) fn view_of_task(view: &TaskView) -> Option<ContainerView> {
    let phase = phase(view)?;
    let task = &view.task;
    let status = view.status.container.as_ref();
    let meta = task.meta.as_ref();
    let at = view.status.timestamp;
    let mut progress = ContainerProgress {
        pid: status.map_or(0, |status| status.pid),
        exit_code: status.map_or(0, |status| status.exit_code),
        oom_killed: oom_kills(view) > 0,
        // The status timestamp changes when the agent restarts, so prefer `running_since`.
        started_at: view.started_at.or(task.running_since).or(at),
        restarts: view.status.local_restarts(),
        ..ContainerProgress::default()
    };
    if phase == ContainerPhase::Exited {
        (progress.finished_at, progress.pid) = (at, 0);
    }
    progress.set_phase(phase);
    let task_spec = task.spec.as_ref();
    let mut spec = task_spec.and_then(|spec| spec.container.clone())?;
    // Do not expose registry credentials.
    spec.pull_auth = None;
    spec.mounts.extend(view.image_volumes.iter().cloned());
    for mount in &mut spec.mounts {
        if mount.r#type() == MountType::Volume {
            mount.source = volume_name(task, mount);
        }
    }
    spec.labels.extend(labels(task));
    let endpoints = task.networks.iter().map(|place| ContainerEndpoint {
        network_id: place.network_id.clone(),
        aliases: place.aliases.clone(),
        address: place.addresses.first().cloned().unwrap_or_default(),
        address6: place.addresses.get(1).cloned().unwrap_or_default(),
        ..ContainerEndpoint::default()
    });
    let ports = view.status.ports.iter();
    let ports = ports.filter(|port| port.publish_mode() == PublishMode::Host);
    let ports = ports.map(|port| PublishedBinding {
        target_port: port.target_port,
        protocol: port.protocol,
        host_address: port.address.clone(),
        host_port: port.published_port,
        bound_port: port.published_port,
        dual_stack: port.dual_stack,
        bound_dual_stack: port.dual_stack,
        host_port_end: 0,
    });
    let host = task_spec.and_then(|spec| spec.host.clone());
    let mode = match (task.networks.first(), &host) {
        (Some(first), _) => first.network_id.clone(),
        (None, Some(host)) => host.network_mode.clone(),
        (None, None) => String::new(),
    };
    let container = Container {
        id: task.id.clone(),
        name: task_name(task),
        created_at: meta.and_then(|meta| meta.created_at),
        resources: task_spec.and_then(|spec| spec.resources),
        log_driver: task_spec.and_then(|spec| spec.log_driver.clone()),
        host,
        networking: Some(ContainerNetworking {
            mode,
            endpoints: endpoints.collect(),
            ports: ports.collect(),
        }),
        spec: Some(spec),
        progress: Some(progress),
        ..Container::default()
    };
    Some(ContainerView {
        owner: (&**task).into(),
        docker_id: docker_id(&task.id),
        container: Arc::new(container),
        task: Some(task.clone()),
        env_template: view.env_template.clone(),
        is_task_healthy: view.status.healthy,
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::NodeId;
    use swarm_proto::v1::{NodeDescription, Task, TaskStatus};

    use super::*;
    use crate::tasks::expanded::expand;

    #[test]
    fn a_task_emits_the_events_of_a_container() {
        use ContainerPhase::{Created, Exited, Running};
        let phases = [None, Some(Created), Some(Running), Some(Exited), None];
        let all = phases
            .windows(2)
            .flat_map(|pair| event_actions(pair[0], pair[1]));
        assert!(all.eq(&["create", "start", "die", "destroy"]));
        // Skipped phases still produce their events.
        assert_eq!(
            event_actions(None, Some(Exited)),
            ["create", "start", "die"]
        );
        assert!(event_actions(Some(Running), Some(Running)).is_empty());
    }

    #[test]
    fn a_local_restart_is_counted_and_resets_the_uptime() {
        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let mut task = Task::default();
        task.spec
            .get_or_insert_default()
            .container
            .get_or_insert_default();
        task.running_since = at(1);
        for (restarts, started_at) in [(0, at(1)), (2, at(5))] {
            let mut status = TaskStatus::default();
            status.container.get_or_insert_default().restarts = restarts;
            status.timestamp = at(9);
            let view = view_of_task(&TaskView {
                task: Arc::new(task.clone()),
                env_template: None,
                image_volumes: Vec::new(),
                status,
                running: true,
                started_at: at(5).filter(|_| restarts > 0),
                replace: None,
            });
            let progress = view.unwrap().container.progress.clone().unwrap();
            assert_eq!(
                (progress.restarts, progress.started_at),
                (restarts, started_at)
            );
        }
    }

    #[test]
    fn a_view_expands_the_environment_only_on_request() {
        let env = ["A={{.Node.Hostname}} {{.Node.ID}}", "B={{\"{{\"}}"];
        let mut task = Task::default();
        let spec = task.spec.get_or_insert_default();
        spec.container.get_or_insert_default().env = env.map(str::to_owned).to_vec();
        let node = NodeDescription {
            hostname: "host".to_owned(),
            ..NodeDescription::default()
        };
        let expanded = expand(&NodeId::from("n1"), &node, &Arc::new(task)).unwrap();
        let view = view_of_task(&TaskView {
            task: expanded.task,
            env_template: expanded.env,
            image_volumes: Vec::new(),
            status: TaskStatus::default(),
            running: true,
            started_at: None,
            replace: None,
        });
        let view = view.unwrap();
        assert_eq!(view.container.spec.as_ref().unwrap().env, env);
        assert_eq!(view.env(), ["A=host n1", "B={{"]);
    }
}
