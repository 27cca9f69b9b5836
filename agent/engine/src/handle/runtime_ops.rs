//! Operations on a container's processes, logs and files: exec, attach, stats, top, cp and export.

use std::path::Path;
use std::sync::Arc;

use futures::StreamExt as _;
use swarm_proto::ContainerId;
use swarm_proto::hidden::program_name;
use swarm_proto::v1::{Container, ContainerPhase, MountType};
use swarm_runtime::image_service::Images;
use swarm_runtime::standalone::{
    ByteStream, Change, ContainerStats, PathStat, ProcessTable, UnpackOptions,
};
use swarm_runtime::{ExecSession, LogOptions, LogStream, RuntimeError};
use swarm_sys::owner::Owner;

use super::{Containers, Result};
use crate::error::ContainerError;
use crate::request::NewExec;
use crate::steps::runtime_error;
use crate::view::{ContainerView, ExecView};
use crate::volumes::is_plain;
use crate::volumes::usage::Lease;

/// Converts a runtime error, replacing the container's ID with the reference that the client used.
fn error_with_reference(
    view: &ContainerView,
    reference: &str,
    error: RuntimeError,
) -> ContainerError {
    runtime_error(error).map_message(|message| message.replace(&view.docker_id, reference))
}

impl Containers {
    /// Creates an exec instance and returns its ID.
    ///
    /// # Errors
    /// Fails if the container is not running or is paused.
    pub async fn exec_create(&self, reference: &str, exec: NewExec) -> Result<String> {
        let view = self.running(reference, "exec")?;
        let action = format!("exec_create: {}", program_name(&exec.config.command));
        if exec.config.command.join(" ").is_empty() {
            return Err(ContainerError::invalid("No exec command specified"));
        }
        let id = self
            .0
            .execs
            .add(view.owner.clone(), view.docker_id.clone(), exec);
        let more = [("execID", id.clone())];
        self.0.emit(&view.container, action, &more);
        Ok(id)
    }

    /// Starts an exec instance. The process keeps running if the session is dropped.
    ///
    /// `size` is the terminal size (rows, columns). `detached` means that no client reads output.
    ///
    /// # Errors
    /// Fails if the instance was already started or its container is not running.
    pub async fn exec_start(
        &self,
        id: &str,
        detached: bool,
        size: Option<(u16, u16)>,
    ) -> Result<ExecSession> {
        let view = self.running(&self.0.execs.get(id)?.view.container, "exec")?;
        let exec = self.0.execs.claim(id)?;
        let mut config = exec.new.config;
        config.detached = detached;
        config.tty = config.tty.map(|known| size.unwrap_or(known));
        let more = [("execID", id.to_owned())];
        let action = format!("exec_start: {}", program_name(&config.command));
        let session = match self.0.runtime.exec(&exec.owner, config).await {
            Ok(session) => session,
            Err(error) => {
                self.0.execs.ended(id, 126);
                return Err(runtime_error(error));
            }
        };
        self.0.emit(&view.container, action, &more);
        let (shared, exec_id) = (self.0.clone(), id.to_owned());
        Ok(self.0.execs.proxy(id, session, move |code| {
            let more = [("execID", exec_id), ("exitCode", code.to_string())];
            shared.emit(&view.container, "exec_die", &more);
        }))
    }

    /// Checks that the container of an exec instance can run it now.
    ///
    /// # Errors
    /// Fails if the container is not running or is paused.
    pub fn check_exec(&self, exec: &ExecView) -> Result<()> {
        self.running(&exec.container, "exec").map(drop)
    }

    /// Resizes the terminal of an exec instance.
    ///
    /// # Errors
    /// Fails if the process is not running.
    pub async fn exec_resize(&self, id: &str, rows: u16, columns: u16) -> Result<()> {
        self.0.execs.resize(id, rows, columns).await
    }

    /// Returns the state of an exec instance.
    ///
    /// # Errors
    /// Fails if the instance does not exist.
    pub fn exec_inspect(&self, id: &str) -> Result<ExecView> {
        self.0.execs.get(id).map(|exec| exec.view)
    }

    /// Returns the IDs of a container's exec instances that have not ended.
    #[must_use]
    pub fn exec_ids(&self, container: &ContainerView) -> Vec<String> {
        self.0.execs.of(&container.docker_id)
    }

    /// Streams a container's logs.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn logs(&self, reference: &str, options: LogOptions) -> Result<LogStream> {
        let owner = self.find(reference)?.owner;
        self.0
            .runtime
            .logs(&owner, options)
            .await
            .map_err(runtime_error)
    }

    /// Attaches to the output of a container's main process, and to its input if `stdin` is set.
    /// If the container has not started, the session waits for the start and misses no output.
    ///
    /// # Errors
    /// Fails if the container is paused or restarting.
    pub async fn attach(&self, reference: &str, stdin: bool) -> Result<ExecSession> {
        let view = self.find(reference)?;
        match view.phase() {
            ContainerPhase::Exited if view.task.is_some() => {
                let text = format!("container {} is not running", view.docker_id);
                return Err(ContainerError::conflict(text));
            }
            ContainerPhase::Paused => {
                let text =
                    format!("container {reference} is paused, unpause the container before attach");
                return Err(ContainerError::conflict(text));
            }
            ContainerPhase::Restarting => {
                let text = format!(
                    "container {reference} is restarting, wait until the container is running"
                );
                return Err(ContainerError::conflict(text));
            }
            _ => {}
        }
        let session = self
            .0
            .runtime
            .attach(&view.owner, stdin)
            .await
            .map_err(runtime_error)?;
        self.0.emit(&view.container, "attach", &[]);
        Ok(session)
    }

    /// Resizes a container's terminal.
    ///
    /// # Errors
    /// Fails if the container is not running.
    pub async fn resize(&self, reference: &str, rows: u16, columns: u16) -> Result<()> {
        let view = self.running(reference, "resize")?;
        let resized = self.0.runtime.resize(&view.owner, rows, columns).await;
        resized.map_err(runtime_error)?;
        let more = [("height", rows.to_string()), ("width", columns.to_string())];
        self.0.emit(&view.container, "resize", &more);
        Ok(())
    }

    /// Returns a container's resource usage, or `None` if it is not running.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn stats(&self, reference: &str) -> Result<Option<ContainerStats>> {
        let view = self.find(reference)?;
        if !view.is_running() {
            return Ok(None);
        }
        match self.0.runtime.stats(&view.owner).await {
            Ok(stats) => Ok(Some(stats)),
            // The container has just exited.
            Err(RuntimeError::Conflict(_) | RuntimeError::NotFound(_)) => Ok(None),
            Err(error) => Err(runtime_error(error)),
        }
    }

    /// Like [`Self::stats`], with only the values that are read periodically, for a container that the
    /// caller has already looked up.
    pub async fn usage_of(&self, owner: &Owner) -> Result<ContainerStats> {
        self.0.runtime.usage(owner).await.map_err(runtime_error)
    }

    /// Lists a container's processes by running `ps` with these arguments.
    ///
    /// # Errors
    /// Fails if the container is not running or `ps` rejects the arguments.
    pub async fn top(&self, reference: &str, arguments: &[String]) -> Result<ProcessTable> {
        let view = self.running(reference, "top")?;
        let table = self
            .0
            .runtime
            .top(&view.owner, arguments)
            .await
            .map_err(runtime_error)?;
        self.0.emit(&view.container, "top", &[]);
        Ok(table)
    }

    /// Lists the changes to a container's file system, for `docker diff`.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn changes(&self, reference: &str) -> Result<Vec<Change>> {
        let owner = self.with_files(reference)?.owner;
        self.0.runtime.changes(&owner).await.map_err(runtime_error)
    }

    /// Returns the sizes in bytes of a container's writable layer and of its whole file system.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn sizes(&self, reference: &str) -> Result<(u64, u64)> {
        let view = self.find(reference)?;
        match self.0.runtime.sizes(&view.owner).await {
            Err(RuntimeError::NotFound(_)) if view.task.is_some() => Ok((0, 0)),
            sizes => sizes.map_err(runtime_error),
        }
    }

    /// Returns the metadata of a path in a container.
    ///
    /// # Errors
    /// Fails if the container or the path does not exist.
    pub async fn stat(&self, reference: &str, path: &str) -> Result<PathStat> {
        let view = self.with_files(reference)?;
        let _lease = self.lease_volumes(&view, false).await?;
        let found = self.0.runtime.stat(&view.owner, path).await;
        if matches!(found, Err(RuntimeError::NoSuchPath(_))) {
            self.reject_file_as_directory(&view, path).await?;
        }
        found.map_err(|error| error_with_reference(&view, reference, error))
    }

    /// Streams a file or directory of a container as a tar archive.
    ///
    /// # Errors
    /// Fails like [`Self::stat`].
    pub async fn read_archive(
        &self,
        reference: &str,
        path: &str,
    ) -> Result<(PathStat, ByteStream)> {
        let view = self.with_files(reference)?;
        let lease = self.lease_volumes(&view, false).await?;
        let archive = self.0.runtime.read_archive(&view.owner, path).await;
        if matches!(archive, Err(RuntimeError::NoSuchPath(_))) {
            self.reject_file_as_directory(&view, path).await?;
        }
        let (stat, archive) =
            archive.map_err(|error| error_with_reference(&view, reference, error))?;
        self.0.emit(&view.container, "archive-path", &[]);
        // The stream owns the lease, so the volumes stay mounted while the client reads.
        let archive = archive.inspect(move |_| {
            let _lease = &lease;
        });
        Ok((stat, Box::pin(archive)))
    }

    /// Unpacks a tar archive into a directory of a container.
    ///
    /// # Errors
    /// Fails like [`Self::stat`], or if the directory is not writable.
    pub async fn write_archive(
        &self,
        reference: &str,
        path: &str,
        options: UnpackOptions,
        archive: ByteStream,
    ) -> Result<()> {
        let view = self.with_files(reference)?;
        let _lease = self.lease_volumes(&view, true).await?;
        let written = self
            .0
            .runtime
            .write_archive(&view.owner, path, options, archive)
            .await;
        match written {
            Err(RuntimeError::NoSuchPath(_)) => self.reject_file_as_directory(&view, path).await?,
            Err(RuntimeError::Failed { .. }) if is_in_read_only_mount(&view.container, path) => {
                return Err(ContainerError::invalid(
                    "mounted volume is marked read-only",
                ));
            }
            _ => {}
        }
        written.map_err(|error| error_with_reference(&view, reference, error))?;
        self.0.emit(&view.container, "extract-to-dir", &[]);
        Ok(())
    }

    /// Fails if `path` uses a file as a directory, as "file/" and "file/name" do. The runtime reports
    /// such a path as missing.
    async fn reject_file_as_directory(&self, view: &ContainerView, path: &str) -> Result<()> {
        let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        let parent = parent.trim_end_matches('/');
        if parent.is_empty() {
            return Ok(());
        }
        let found = self.0.runtime.stat(&view.owner, parent).await;
        match found.map(|stat| stat.mode & libc::S_IFMT) {
            Ok(libc::S_IFDIR | libc::S_IFLNK) | Err(_) => Ok(()),
            Ok(_) => Err(ContainerError::invalid(format!("{path}: not a directory"))),
        }
    }

    /// Mounts the volumes of a stopped container for `docker cp`. For `writing`, also checks that
    /// no move forbids it, and keeps the volumes from being frozen.
    async fn lease_volumes(&self, view: &ContainerView, writing: bool) -> Result<Lease> {
        let volumes = &self.0.volumes;
        let lease = volumes.lease();
        if view.is_running() || view.task.is_some() {
            if writing {
                for name in self.writable_plain_volumes(view) {
                    volumes.acquire(&name, &lease.user).await?;
                }
            }
            return Ok(lease);
        }
        let mounts = view.container.spec.iter().flat_map(|spec| &spec.mounts);
        for mount in mounts.filter(|mount| mount.r#type() == MountType::Volume) {
            let is_mount = volumes
                .get(&mount.source)
                .is_ok_and(|volume| !is_plain(&volume));
            if is_mount || (writing && !mount.read_only) {
                volumes.acquire_standalone(mount, &lease.user).await?;
            }
        }
        Ok(lease)
    }

    /// Returns the volumes that a container has acquired, may write to, and that can be moved.
    fn writable_plain_volumes(&self, view: &ContainerView) -> Vec<String> {
        let volumes = &self.0.volumes;
        let is_read_only = |name: &str| {
            let mounts = view.container.spec.iter().flat_map(|spec| &spec.mounts);
            let mut own = mounts.filter(|mount| mount.source == name).peekable();
            own.peek().is_some() && own.all(|mount| mount.read_only)
        };
        let mut taken = volumes.taken();
        taken.retain(|name, users| {
            users.contains(&ContainerId::from(view.owner.as_str()))
                && !is_read_only(name)
                && volumes.get(name).is_ok_and(|volume| is_plain(&volume))
        });
        taken.into_keys().collect()
    }

    /// Streams a container's whole file system as a tar archive.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn export(&self, reference: &str) -> Result<ByteStream> {
        let view = self.with_files(reference)?;
        let archive = self
            .0
            .runtime
            .export(&view.owner)
            .await
            .map_err(runtime_error)?;
        self.0.emit(&view.container, "export", &[]);
        Ok(archive)
    }

    /// Returns the image service. After changing an image, report the event with [`Self::emit`].
    #[must_use]
    pub fn images(&self) -> &Arc<dyn Images> {
        &self.0.images
    }
}

/// Whether the innermost mount that contains `path` is read-only.
fn is_in_read_only_mount(container: &Container, path: &str) -> bool {
    let path = Path::new("/").join(path);
    let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
    mounts
        .filter(|mount| path.starts_with(&mount.target))
        .max_by_key(|mount| mount.target.len())
        .is_some_and(|mount| mount.read_only)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Mount;

    use super::*;

    #[test]
    fn the_innermost_mount_decides_whether_a_path_is_read_only() {
        let mounts = [("/a", true), ("/a/b", false)].map(|(target, read_only)| Mount {
            target: target.to_owned(),
            read_only,
            ..Mount::default()
        });
        let mut container = Container::default();
        container.spec.get_or_insert_default().mounts = mounts.into();
        for (path, expected) in [
            ("/a", true),
            ("a/x/", true),
            ("/a/b/c", false),
            ("/ab", false),
        ] {
            assert_eq!(is_in_read_only_mount(&container, path), expected, "{path}");
        }
    }
}
