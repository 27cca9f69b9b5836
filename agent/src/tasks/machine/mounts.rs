//! What the machine remembers of the step that mounts the volumes.

use swarm_engine::tasks::spec::image_volume_mount;
use swarm_proto::image_volumes::kept_mount;
use swarm_proto::v1::{KeptVolume, Mount, Reason};

use super::{Action, ContainerStep, Machine};
use crate::tasks::image_volumes::Seed;

impl Machine {
    /// The warnings about the task's named volumes.
    #[must_use]
    pub fn warnings(&self) -> &[Reason] {
        &self.warnings
    }

    /// Returns the volumes that the task has for the `VOLUME`s of its image.
    #[must_use]
    pub fn image_volumes(&self) -> Vec<Mount> {
        let kept = self.kept_volumes.iter();
        let anonymous = self.image_volumes.iter();
        kept.map(|it| kept_mount(&it.name, &it.path))
            .chain(anonymous.map(|path| image_volume_mount(path)))
            .collect()
    }

    /// The copies that must precede the container's next start.
    #[must_use]
    pub fn seeds(&self) -> &[Seed] {
        if self.status.local_restarts() == 0 {
            &self.seeds
        } else {
            &[]
        }
    }

    /// Whether the task may have to wait for another writer, or another task for this one.
    pub(super) fn touches_data(&self) -> bool {
        self.target.writes || !self.seeds().is_empty() || !self.image_volumes().is_empty()
    }

    pub(super) fn mounted(
        &mut self,
        warnings: Vec<Reason>,
        image_volumes: Vec<Mount>,
        seeds: Vec<Seed>,
    ) -> Vec<Action> {
        let was_waiting = self.status.reason.take().is_some();
        let mut actions = Vec::new();
        // A report also saves the record. An agent that restarts and finds the container does not
        // repeat this step, so it needs these results.
        if was_waiting || !warnings.is_empty() || !image_volumes.is_empty() || !seeds.is_empty() {
            actions.push(Action::Report(self.status.clone()));
        }
        (self.warnings, self.seeds) = (warnings, seeds);
        (self.image_volumes, self.kept_volumes) = Default::default();
        for mount in image_volumes {
            let (name, path) = (mount.source, mount.target);
            if name.is_empty() {
                self.image_volumes.push(path);
            } else {
                self.kept_volumes.push(KeptVolume { name, path });
            }
        }
        self.container = ContainerStep::Mounted;
        actions.extend(self.steps());
        actions
    }
}
