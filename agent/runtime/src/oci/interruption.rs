//! Tells a container that its host has ended from one that has exited by itself.
//!
//! A program that is stopped may exit with 0. So an exit from before the last boot counts as the
//! program's own only if an orderly shutdown has found the container exited.

use std::fs::File;
use std::path::Path;

use swarm_sys::owner::Owner;

use super::OciRuntime;
use crate::error::failed;
use crate::shim::record::names;
use crate::{ContainerState, RuntimeError};

impl OciRuntime {
    pub(super) fn was_interrupted(&self, owner: &Owner, dir: &Path) -> bool {
        let run_dir = self.run_dir(owner);
        let has_rebooted = !run_dir.exists();
        (has_rebooted && !dir.join(names::FINISHED).exists())
            || run_dir.join(names::INTERRUPTED).exists()
    }

    pub(super) fn mark_for_shutdown(&self, owner: &Owner, dir: &Path) -> Result<(), RuntimeError> {
        let marker = match self.state(owner, dir) {
            _ if self.was_interrupted(owner, dir) => return Ok(()),
            ContainerState::Created => return Ok(()),
            ContainerState::Running { .. } => self.run_dir(owner).join(names::INTERRUPTED),
            ContainerState::Exited(_) => dir.join(names::FINISHED),
        };
        File::create(marker)
            .map(drop)
            .map_err(failed("record the shutdown"))
    }
}
