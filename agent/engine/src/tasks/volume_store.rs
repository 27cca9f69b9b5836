//! Implements [`TaskVolumes`]: tasks use the same volumes as standalone containers.

use std::path::PathBuf;
use std::sync::Arc;

use swarm_proto::ContainerId;
use swarm_proto::v1::{ContainerPhase, Mount, MountType, Task, TaskState, Volume};
use swarm_runtime::RuntimeError;
use swarm_sys::owner::Owner;

use super::spec::volume_name;
use super::view::{TaskView, event_actions, phase, view_of_task};
use super::volumes::TaskVolumes;
use crate::handle::Containers;
use crate::{ownership, volume_removal};

#[async_trait::async_trait]
impl TaskVolumes for Containers {
    async fn acquire(&self, task: &Task, mount: &Mount) -> Result<PathBuf, String> {
        let shared = self.shared();
        let is_named = !mount.source.is_empty();
        let wanted = Volume {
            name: volume_name(task, mount),
            labels: mount.volume_labels.clone(),
            driver: mount.volume_driver.clone(),
            options: mount.volume_options.clone(),
            anonymous: !is_named,
            ownership: (Volume::default().ownership_with(&[task])).filter(|_| is_named),
            ..Volume::default()
        };
        let (volume, new) = (shared.volumes.ensure(wanted).await).map_err(|error| error.message)?;
        if new {
            shared.emit_volume_event(&volume.name, "create");
        }
        if is_named {
            ownership::admit(shared, task, &volume).await?;
        } else if !volume.anonymous {
            let name = &volume.name;
            return Err(format!(
                "cannot create an anonymous volume: a named volume {name} already exists"
            ));
        }
        let user = ContainerId::from(&task.id);
        let taken = shared.volumes.acquire(&volume.name, &user).await;
        taken.map_err(|error| error.message)
    }

    async fn adopt(&self, tasks: &[Arc<Task>]) {
        ownership::derive(self.shared(), tasks).await;
    }

    async fn image_volumes(&self, container: &Owner) -> Result<Vec<String>, RuntimeError> {
        self.shared().images.volumes_of(container).await
    }

    fn task_changed(&self, before: Option<&TaskView>, now: Option<&TaskView>) {
        // Go by the status alone: after an agent restart, a RUNNING task has `running` unset until
        // its process is found again, and that must not emit events.
        let known = |view: &TaskView| match view.status.state() {
            TaskState::Running => Some(ContainerPhase::Running),
            _ => phase(view),
        };
        let actions = event_actions(before.and_then(known), now.and_then(known));
        if actions.is_empty() {
            return;
        }
        let view = now.and_then(view_of_task);
        let Some(view) = view.or_else(|| before.and_then(view_of_task)) else {
            return;
        };
        let progress = view.container.progress.clone().unwrap_or_default();
        for action in actions {
            let code = [("exitCode", progress.exit_code.to_string())];
            let more = if *action == "die" { &code[..] } else { &[] };
            self.shared().emit(&view.container, *action, more);
        }
    }

    async fn release(&self, task: &Task) {
        let shared = self.shared();
        let id = ContainerId::from(&task.id);
        volume_removal::release(shared, &id).await;
        let spec = task.spec.as_ref().and_then(|spec| spec.container.as_ref());
        let mounts = spec.into_iter().flat_map(|spec| &spec.mounts);
        let unnamed =
            mounts.filter(|mount| mount.r#type() == MountType::Volume && mount.source.is_empty());
        let unnamed: Vec<String> = unnamed.map(|mount| volume_name(task, mount)).collect();
        volume_removal::remove_anonymous(shared, &unnamed, &id).await;
    }
}
