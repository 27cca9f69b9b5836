//! Implements [`TaskVolumes`]: tasks use the same volumes as standalone containers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_proto::ContainerId;
use swarm_proto::v1::{ContainerPhase, Mount, Task, TaskState, Volume, VolumeDetails};
use swarm_proto::{rehearsal, standby};
use swarm_runtime::RuntimeError;
use swarm_sys::owner::Owner;

use super::spec::volume_name;
use super::view::{TaskView, event_actions, oom_kills, phase, view_of_task};
use super::volumes::TaskVolumes;
use super::{migrations, retention};
use crate::copies::VolumeCopies;
use crate::error::ContainerError;
use crate::handle::Containers;
use crate::shared::Shared;
use crate::{ownership, volume_removal};

/// Returns the mount's volume, which is created for the task unless it exists.
async fn find_or_create(
    shared: &Shared,
    task: &Task,
    mount: &Mount,
) -> Result<Volume, ContainerError> {
    let is_named = !mount.source.is_empty();
    // The managers read it from the mount, so that it can change and be removed.
    let mut labels = mount.volume_labels.clone();
    labels.remove(standby::LABEL);
    let wanted = Volume {
        name: volume_name(task, mount),
        labels,
        driver: mount.volume_driver.clone(),
        options: mount.volume_options.clone(),
        anonymous: !is_named,
        ownership: Volume::default()
            .ownership_with(&[task])
            .filter(|_| is_named),
        ..Volume::default()
    };
    create_for(shared, task, wanted).await
}

/// Returns the volume of that name, which is created for the task unless it exists.
async fn create_for(
    shared: &Shared,
    task: &Task,
    wanted: Volume,
) -> Result<Volume, ContainerError> {
    let wanted = Volume {
        created_for: task.id.clone(),
        rehearsal: task.isolated,
        ..wanted
    };
    if task.isolated {
        check_rehearsed(shared, &wanted)?;
    }
    shared.volumes.set_aside(&wanted.name).await?;
    let (volume, new) = shared.volumes.ensure(wanted).await?;
    if !task.isolated {
        shared.volumes.unmark(&volume.name).await?;
    }
    if !new {
        return Ok(volume);
    }
    shared.emit_volume_event(&volume.name, "create");
    // A missing volume is created again from its old record.
    if volume.created_for == task.id {
        Ok(volume)
    } else {
        shared.volumes.set_created_for(&volume.name, &task.id).await
    }
}

/// Checks that a rehearsal's task would mount none of the host's own data.
fn check_rehearsed(shared: &Shared, wanted: &Volume) -> Result<(), ContainerError> {
    let existing = shared.volumes.get(&wanted.name);
    let volume = existing.as_ref().unwrap_or(wanted);
    if volume.rehearsal && !rehearsal::is_external(&volume.driver, &volume.options) {
        Ok(())
    } else {
        Err(ContainerError::invalid(format!(
            "cannot mount volume {}: a rehearsal uses only the local volumes that it has restored or created",
            wanted.name
        )))
    }
}

#[async_trait::async_trait]
impl TaskVolumes for Containers {
    fn find(&self, name: &str) -> Option<Volume> {
        self.shared().volumes.get(name).ok()
    }

    fn directory(&self, name: &str) -> Option<PathBuf> {
        let device = TaskVolumes::find(self, name)?
            .options
            .remove("device")
            .map(PathBuf::from);
        device
            .filter(|path| path.is_absolute())
            .or_else(|| Some(self.shared().volumes.path(name)))
    }

    async fn ensure(&self, task: &Task, mount: &Mount) -> Result<Volume, ContainerError> {
        let shared = self.shared();
        let volume = find_or_create(shared, task, mount).await?;
        let name = &volume.name;
        if !mount.source.is_empty() {
            ownership::admit(shared, task, &volume).await?;
            if volume.anonymous {
                shared.volumes.make_named(name).await?;
            }
        } else if !volume.anonymous {
            return Err(format!(
                "cannot create an anonymous volume: a named volume {name} already exists"
            )
            .into());
        }
        shared.volumes.get(name)
    }

    async fn define(&self, task: &Task, known: &VolumeDetails) -> Result<(), ContainerError> {
        let wanted = Volume {
            name: known.name.clone(),
            labels: known.labels.clone(),
            driver: known.driver.clone(),
            options: known.options.clone(),
            ownership: known.ownership.clone(),
            ..Volume::default()
        };
        create_for(self.shared(), task, wanted).await.map(drop)
    }

    async fn acquire(&self, task: &Task, volume: &Volume) -> Result<PathBuf, ContainerError> {
        let (volumes, user) = (&self.shared().volumes, ContainerId::from(&task.id));
        let path = volumes.acquire(&volume.name, &user).await?;
        volumes.wait_until_responsive(volume).await;
        Ok(path)
    }

    async fn release(&self, task: &Task) {
        volume_removal::release(self.shared(), &ContainerId::from(&task.id)).await;
    }

    fn retained(&self) -> BTreeSet<String> {
        retention::tasks(self.shared())
    }

    async fn forget(&self, tasks: &BTreeSet<String>) {
        retention::end(self.shared(), tasks).await;
    }

    fn copies(&self) -> Option<Arc<dyn VolumeCopies>> {
        Some(Arc::new(self.clone()))
    }

    async fn adopt(&self, tasks: &[Arc<Task>]) {
        migrations::run(self.shared(), tasks).await;
        for task in tasks {
            for mount in task.named_volumes().filter(|_| !task.isolated) {
                if let Err(error) = self.shared().volumes.unmark(&mount.source).await {
                    tracing::warn!(%error, "cannot remove a rehearsal's mark from a volume");
                }
            }
        }
    }

    async fn image_volumes(&self, container: &Owner) -> Result<Vec<String>, RuntimeError> {
        self.shared().images.volumes_of(container).await
    }

    fn task_changed(&self, before: Option<&TaskView>, now: Option<&TaskView>) {
        match now {
            Some(now) if now.running => self
                .shared()
                .volumes
                .note_start(&ContainerId::from(&now.task.id)),
            Some(now) if before.is_some_and(|it| it.running) => {
                self.shared()
                    .volumes
                    .note_end(&ContainerId::from(&now.task.id));
            }
            _ => {}
        }
        let host = now.and_then(|view| view.task.spec.as_ref()?.host.as_ref());
        if host.is_some_and(|host| host.network_mode == "host") {
            self.shared().host_resolver_used.notify_one();
        }
        // A RUNNING task whose process ended while the agent was down has no phase at first. It
        // counts as running, so that its exit emits one event.
        let known = |view: &TaskView| match view.status.state() {
            TaskState::Running => phase(view).or(Some(ContainerPhase::Running)),
            _ => phase(view),
        };
        let actions = event_actions(before.and_then(known), now.and_then(known));
        let mut actions = actions.to_vec();
        if let (Some(before), None) = (before, now) {
            let logs = self.shared().registry.logs.as_ref();
            if logs.is_some_and(|logs| logs.container(&before.task.id).is_some()) {
                actions.retain(|action| *action != "destroy");
            }
            self.shared().task_released.notify_waiters();
        }
        if before
            .zip(now)
            .is_some_and(|(before, now)| oom_kills(now) > oom_kills(before))
        {
            actions.insert(actions.iter().take_while(|it| **it != "die").count(), "oom");
        }
        if actions.is_empty() {
            return;
        }
        let view = now.and_then(view_of_task);
        let Some(view) = view.or_else(|| before.and_then(view_of_task)) else {
            return;
        };
        let (shared, container) = (self.shared(), &view.container);
        let progress = container.progress.clone().unwrap_or_default();
        for action in actions {
            match action {
                "start" => {
                    shared.emit_mount_events(container);
                    shared.emit(container, "start", &[]);
                }
                "die" => {
                    let code = progress.exit_code.to_string();
                    shared.emit(container, "die", &[("exitCode", code)]);
                    shared.emit_unmount_events(container);
                }
                action => shared.emit(container, action, &[]),
            }
        }
    }
}
