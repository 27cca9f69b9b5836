//! Starts a container's shim and waits until it has created the container.

use std::path::Path;
use std::process::Stdio;

use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::OciRuntime;
use super::staging::binds;
use crate::error::failed_to_create;
use crate::shim::{container, files};
use crate::{ContainerConfig, ContainerFile, Runtime as _, RuntimeError};

impl OciRuntime {
    /// Starts a shim and waits, with a timeout, until it has created the container.
    pub(super) async fn spawn_shim(
        &self,
        config: &ContainerConfig,
        dir: &Path,
    ) -> Result<(), RuntimeError> {
        let creating = self.spawn_shim_and_wait(dir, &config.files);
        if let Ok(made) = tokio::time::timeout(self.config.create_timeout, creating).await {
            // The first container creates the parent cgroup.
            self.keep_headroom().await;
            return made;
        }
        let seconds = self.config.create_timeout.as_secs_f32();
        let reason = format!("timed out after {seconds} s");
        Err(failed_to_create(match binds(&config.spec).as_slice() {
            [] => reason,
            binds => format!(
                "{reason}; a bind mount source may be on an unresponsive file system: {}",
                binds.join(", ")
            ),
        }))
    }

    pub(super) async fn spawn_shim_and_wait(
        &self,
        dir: &Path,
        files: &[ContainerFile],
    ) -> Result<(), RuntimeError> {
        let failed = failed_to_create;
        let mut child = Command::from(self.shims.command())
            .arg(container::COMMAND)
            .arg(dir)
            .stdin(match files {
                [] => Stdio::null(),
                _ => Stdio::piped(),
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Kill the shim if the caller gives up before the shim has daemonised.
            .kill_on_drop(true)
            .spawn()
            .map_err(|err| failed(format!("cannot start the shim: {err}")))?;
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore a write error, because a shim that stops reading reports the reason on stdout.
            let _ = files::send(files, &mut stdin).await;
        }
        let mut stdout = child.stdout.take().expect("piped");
        let stderr = child.stderr.take().expect("piped");
        let mut response = Vec::new();
        let read_response = async {
            let mut buffer = [0; 1024];
            while !response.ends_with(b"\n") && response.len() < 64 << 10 {
                match stdout.read(&mut buffer).await? {
                    0 => break,
                    n => response.extend_from_slice(&buffer[..n]),
                }
            }
            child.wait().await.map(drop)
        };
        read_response.await.map_err(|err| failed(err.to_string()))?;
        let response = String::from_utf8_lossy(&response);
        match response.trim().split_once(' ') {
            Some(("ok", _)) => Ok(()),
            Some(("invalid", reason)) => Err(RuntimeError::InvalidConfig(reason.to_owned())),
            Some((_, reason)) => Err(failed(reason.to_owned())),
            None => {
                let mut reason = Vec::new();
                let _ = stderr.take(4096).read_to_end(&mut reason).await;
                Err(failed(format!(
                    "shim: {}",
                    String::from_utf8_lossy(&reason).trim()
                )))
            }
        }
    }
}
