//! Gets the managers' consent before a task mounts a named volume.
//!
//! No task may write to a volume that the managers have not recorded, or start with an empty one
//! while its slot's data is elsewhere. So a volume that the node has is bound to the task's slot
//! first. For any other, the node asks whether it may create it, creates it, and then binds it.
//!
//! Every wait may be cancelled by dropping the future, and holds up only tasks that also need a
//! manager or the same volume.

use swarm_engine::ContainerError;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_proto::v1::{
    BindVolumeRequest, BindVolumeResponse, Mount, Task, Volume, VolumeRole, VolumeTakeover,
};
use swarm_sys::retry::pause;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::waiting::Waiting;
use crate::manager_link::volumes::VolumeLink;

/// The binding of one mount of a named volume or a directory.
pub(crate) struct Binding<'a> {
    pub link: &'a VolumeLink,
    pub volumes: &'a dyn TaskVolumes,
    pub waiting: &'a Waiting,
    pub task: &'a Task,
    pub mount: &'a Mount,
    /// Whether the mount is for a `VOLUME` of the image.
    pub is_kept: bool,
}

impl Binding<'_> {
    /// Returns the volume that the task may mount, and the managers' response.
    ///
    /// # Errors
    /// Fails if the task must be rejected.
    pub async fn run(&self) -> Result<(Volume, BindVolumeResponse), ContainerError> {
        let name = &self.mount.source;
        let never = CancellationToken::new();
        let mut may_create = false;
        let mut duplicates = 0;
        loop {
            let local = self.settled_copy().await;
            let is_usable = local.is_some_and(|copy| copy.role() != VolumeRole::Superseded);
            if !is_usable && !may_create {
                let consent = self.ask(self.request(None, false)).await?;
                if let Some(known) = &consent.definition {
                    let what = format!("volume {name} to be created");
                    let defining = self.volumes.define(self.task, known);
                    self.waiting.on(what, defining).await?;
                }
                may_create = true;
                // A move may have begun to deliver the volume meanwhile, so look again.
                continue;
            }
            let ensuring = self.volumes.ensure(self.task, self.mount);
            let what = format!("volume {name} to be created or mounted");
            let volume = self.waiting.on(what, ensuring).await?;
            let created = is_new_for(self.task, &volume, may_create);
            let response = self.ask(self.request(Some(&volume), created)).await?;
            if !response.duplicate {
                return Ok((volume, response));
            }
            pause(duplicates, &never).await;
            duplicates += 1;
            self.link.renew_identities(&[volume.id()]).await?;
        }
    }

    /// Binds the task's slot to the directory of a bind mount.
    ///
    /// # Errors
    /// Fails if the task must be rejected.
    pub async fn directory(&self, is_empty: bool) -> Result<BindVolumeResponse, ContainerError> {
        self.ask(self.request(None, is_empty)).await
    }

    /// Tells the managers that the mount's volume has taken the place of a kept one.
    ///
    /// # Errors
    /// Fails if the task must not start.
    pub async fn take_over(&self, takeover: VolumeTakeover) -> Result<(), ContainerError> {
        let volume = self.volumes.find(&self.mount.source);
        let request = BindVolumeRequest {
            takeover: Some(takeover),
            ..self.request(volume.as_ref(), false)
        };
        self.ask(request).await?;
        Ok(())
    }

    fn request(&self, volume: Option<&Volume>, created: bool) -> BindVolumeRequest {
        let kept_at = self.is_kept.then(|| self.mount.target.clone());
        BindVolumeRequest {
            task_id: self.task.id.clone(),
            name: self.mount.source.clone(),
            copy: volume.map(|volume| volume.to_copy(true, None)),
            created,
            takes_hostname: true,
            kept_at: kept_at.unwrap_or_default(),
            takeover: None,
        }
    }

    /// Waits until no move or restore is about to replace the node's copy, and returns that copy.
    async fn settled_copy(&self) -> Option<Volume> {
        let (name, copies) = (&self.mount.source, &self.link.copies);
        let mut changes = copies.changes();
        loop {
            // Look at the staged copies first, so that one that is promoted meanwhile is not missed.
            let is_arriving = copies
                .staged()
                .iter()
                .any(|staged| staged.volume.name == *name);
            let what = match self.volumes.find(name) {
                _ if is_arriving => format!("volume {name} to be moved or restored to this node"),
                Some(copy) if copy.role() == VolumeRole::Frozen => {
                    format!("the move of volume {name} to node {}", copy.moved_to)
                }
                copy => return copy,
            };
            if self.waiting.on(what, changes.changed()).await.is_err() {
                // The volume store has closed, so the agent is stopping.
                return std::future::pending().await;
            }
        }
    }

    /// Calls `BindVolume` until a manager decides.
    async fn ask(&self, request: BindVolumeRequest) -> Result<BindVolumeResponse, ContainerError> {
        let name = &self.mount.source;
        let asking = async {
            let never = CancellationToken::new();
            let mut attempt = 0;
            loop {
                // The call's future is large, and each caller's would contain it.
                let status = match Box::pin(self.link.bind(request.clone())).await {
                    Ok(response) => return Ok(response),
                    Err(status) => status,
                };
                match status.code() {
                    Code::FailedPrecondition
                    | Code::InvalidArgument
                    | Code::PermissionDenied
                    | Code::ResourceExhausted => return Err(status.message().to_owned().into()),
                    _ => tracing::info!(volume = name, %status, "cannot bind the volume; retrying"),
                }
                attempt += 1;
                let (link, pausing) = (&self.link.manager, pause(attempt, &never));
                link.during(link.current().as_ref(), pausing).await;
            }
        };
        let what = format!("a manager to confirm that the task may use volume {name}");
        self.waiting.on(what, asking).await
    }
}

/// Whether the task gets `volume` new and empty. That also holds if it was created for another task
/// that starts at the same time (`was_absent`), or that ended before it mounted the volume.
pub(crate) fn is_new_for(task: &Task, volume: &Volume, was_absent: bool) -> bool {
    let is_by_task = !volume.created_for.is_empty() && volume.generation == 0;
    is_by_task && (volume.created_for == task.id || was_absent || volume.last_used_at.is_none())
}
