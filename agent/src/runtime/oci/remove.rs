//! The end of a container: of its processes, and of its files.

use std::fs;
use std::io;
use std::process::Stdio;

use tokio::process::Command;

use super::shims::{still_there, wait_for_process};
use super::{OciEngine, OciRuntime};
use crate::owner::Owner;
use crate::process::{everybody, kill_family};
use crate::runtime::images::pull::blocking;
use crate::runtime::shim::record::{self, names};
use crate::runtime::tree::remove_tree;
use crate::runtime::{RuntimeError, cgroup, deletion};
use crate::timing::SHIM_MAX;

impl OciRuntime {
    /// Ends what runs for a container, and removes what is there only while it runs.
    pub(super) async fn end(&self, owner: &Owner) -> Result<(), RuntimeError> {
        let (dir, run_dir) = (self.dir(owner), self.run_dir(owner));
        self.signal(owner, libc::SIGKILL).await?;
        let group = self.cgroup(owner);
        let kill = group.clone();
        blocking(move || cgroup::kill(&kill)).await?;
        let failed = |err: io::Error| RuntimeError::Failed {
            step: "wait for container",
            reason: err.to_string(),
        };
        let shim = self.process(owner, names::SHIM);
        // Of a container that was never complete: nothing tells the shim to end, nor what it has started.
        if let Some(shim) = shim
            && !dir.join(names::READY).exists()
        {
            kill_family(shim, everybody).map_err(failed)?;
        }
        let gone = async {
            for process in self.init(owner).into_iter().chain(shim) {
                wait_for_process(process).await?;
            }
            io::Result::Ok(())
        };
        if let Ok(result) = tokio::time::timeout(SHIM_MAX, gone).await {
            result.map_err(failed)?;
        } else if let Some(shim) = shim {
            // A stopped shim, if the container itself is dead.
            shim.kill().map_err(failed)?;
            let gone = async {
                for process in self.init(owner).into_iter().chain([shim]) {
                    wait_for_process(process).await?;
                }
                io::Result::Ok(())
            };
            let gone = tokio::time::timeout(SHIM_MAX, gone).await;
            gone.unwrap_or_else(|_| Err(still_there()))
                .map_err(failed)?;
        } else {
            return Err(failed(still_there()));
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
            let delete = tokio::time::timeout(SHIM_MAX, delete).await;
            match delete.unwrap_or_else(|_| Err(late())) {
                Ok(_) => {}
                // Uninstalled meanwhile: its container is dead, and its files go with ours.
                Err(err) if err.kind() == io::ErrorKind::NotFound => {}
                Err(err) => {
                    return Err(RuntimeError::Failed {
                        step: "delete container",
                        reason: format!("{}: {err}", program.display()),
                    });
                }
            }
        }
        let engine = self.config.run.join("engine").join(owner.as_str());
        blocking(move || {
            cgroup::remove(&group).map_err(io::Error::other)?;
            remove_tree(&engine)?;
            remove_tree(&run_dir)
        })
        .await
    }

    /// Kills what is left of a container and removes every trace of it. No other code deletes a container's layer.
    pub(super) async fn erase(&self, owner: &Owner) -> Result<(), RuntimeError> {
        let (dir, run_dir) = (self.dir(owner), self.run_dir(owner));
        if !dir.exists() && !run_dir.exists() {
            return Ok(());
        }
        self.end(owner).await?;
        let failed = |err: io::Error| RuntimeError::Failed {
            step: "remove container's files",
            reason: err.to_string(),
        };
        let doomed = self.store.temporary();
        let (store, target) = (self.store.clone(), doomed.clone());
        blocking(move || {
            if let Ok(shim) = record::load(&dir)
                && let Err(err) = store.used_until_now(&shim.image_config)
            {
                tracing::warn!(%err, "an image may be dropped early");
            }
            // Gone at once under its name, whatever happens during the removal.
            match fs::rename(&dir, &target) {
                Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(Ok(())),
                renamed => Ok(renamed),
            }
        })
        .await?
        .map_err(failed)?;
        deletion::delete(doomed).await.map_err(failed)
    }
}
