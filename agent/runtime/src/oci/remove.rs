//! Removes a container: kills its processes and deletes its files.

use std::process::Stdio;
use std::{fs, io};

use swarm_sys::deletion;
use swarm_sys::owner::Owner;
use swarm_sys::process::{all_pids, kill_family};
use swarm_sys::tree::remove_tree;
use tokio::process::Command;

use super::shims::{unkillable_error, wait_for_process};
use super::{OciEngine, OciRuntime};
use crate::error::blocking;
use crate::shim::record;
use crate::shim::record::names;
use crate::timing::SHIM_TIMEOUT;
use crate::{RuntimeError, cgroup};

impl OciRuntime {
    /// Kills the container's processes and shim, and removes its cgroup and run directory.
    pub(super) async fn end(&self, owner: &Owner) -> Result<(), RuntimeError> {
        let (dir, run_dir) = (self.dir(owner), self.run_dir(owner));
        self.signal(owner, libc::SIGKILL).await?;
        let group = self.cgroup(owner);
        let kill = group.clone();
        blocking("kill container", move || cgroup::kill(&kill)).await?;
        let failed = |err: io::Error| RuntimeError::failed("wait for container", err);
        let shim = self.process(owner, names::SHIM);
        // If the container was never completely created, the shim and its children do not exit by
        // themselves.
        if let Some(shim) = shim
            && !dir.join(names::READY).exists()
        {
            kill_family(shim, all_pids).map_err(failed)?;
        }
        let all_gone = move || async move {
            for process in self.init(owner).into_iter().chain(shim) {
                wait_for_process(process).await?;
            }
            io::Result::Ok(())
        };
        if let Ok(result) = tokio::time::timeout(SHIM_TIMEOUT, all_gone()).await {
            result.map_err(failed)?;
        } else if let Some(shim) = shim {
            // The wait timed out. Kill the shim, which may be suspended and thus unable to exit.
            shim.kill().map_err(failed)?;
            let gone = tokio::time::timeout(SHIM_TIMEOUT, all_gone()).await;
            gone.unwrap_or_else(|_| Err(unkillable_error()))
                .map_err(failed)?;
        } else {
            return Err(failed(unkillable_error()));
        }
        if let OciEngine::Path(program) = &self.config.oci_runtime {
            let root = self.config.run.join("engine");
            let delete = Command::new(program)
                .arg("--root")
                .arg(root)
                .args(["delete", "--force", owner.as_str()])
                .stdin(Stdio::null())
                .kill_on_drop(true)
                .output();
            let late = || io::Error::from(io::ErrorKind::TimedOut);
            let delete = tokio::time::timeout(SHIM_TIMEOUT, delete).await;
            match delete.unwrap_or_else(|_| Err(late())) {
                Ok(_) => {}
                // The OCI runtime binary was uninstalled. Continue, because the container is dead
                // and its state is deleted below.
                Err(err) if err.kind() == io::ErrorKind::NotFound => {}
                Err(err) => {
                    return Err(RuntimeError::failed(
                        "delete container",
                        format!("{}: {err}", program.display()),
                    ));
                }
            }
        }
        let engine = self.config.run.join("engine").join(owner.as_str());
        blocking("delete container", move || {
            cgroup::remove(&group).map_err(io::Error::other)?;
            remove_tree(&engine)?;
            remove_tree(&run_dir)
        })
        .await
    }

    /// Deletes the writable layer of a task's ended container, in which a stale PID file could keep
    /// the program from starting again. Leaves a standalone container alone.
    pub(super) async fn reset_task_layer(&self, owner: &Owner) -> Result<(), RuntimeError> {
        let Owner::Task(_) = owner else { return Ok(()) };
        let parts = ["upper", "work"].map(|part| self.dir(owner).join(part));
        blocking("remove container files", move || {
            parts.iter().try_for_each(|part| remove_tree(part))
        })
        .await
    }

    /// Kills the container and deletes all its files. Only this module deletes writable layers.
    pub(super) async fn erase(&self, owner: &Owner) -> Result<(), RuntimeError> {
        let (dir, run_dir) = (self.dir(owner), self.run_dir(owner));
        if !dir.exists() && !run_dir.exists() {
            return Ok(());
        }
        self.end(owner).await?;
        let failed = |err: io::Error| RuntimeError::failed("remove container files", err);
        let doomed = self.images.store().temporary();
        let (store, target) = (self.images.store().clone(), doomed.clone());
        blocking("remove container files", move || {
            if let Ok(shim) = record::load(&dir)
                && let Err(err) = store.touch_image(&shim.image_config)
            {
                tracing::warn!(%err, "cannot update the image's last-use time; it may be garbage-collected early");
            }
            // Rename first, so that the container disappears atomically even if the deletion is
            // interrupted.
            match swarm_space::spare::retry(|| fs::rename(&dir, &target)) {
                Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
                renamed => renamed,
            }
        })
        .await?;
        deletion::delete(doomed).await.map_err(failed)
    }
}
