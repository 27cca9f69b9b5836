//! What is done with a container's processes, output and files.

use std::sync::Arc;

use swarm_proto::v1::ContainerPhase;

use super::{Containers, Result};
use crate::containers::steps::runtime_error;
use crate::containers::{ContainerError, ContainerView, ExecView, NewExec};
use crate::owner::Owner;
use crate::runtime::people::Images;
use crate::runtime::personal::{
    ByteStream, Change, ContainerStats, PathStat, ProcessTable, UnpackOptions,
};
use crate::runtime::{ExecSession, LogOptions, LogStream, RuntimeError};

/// An error with the container as the person has named it.
fn as_asked(view: &ContainerView, reference: &str, error: RuntimeError) -> ContainerError {
    let ContainerError { kind, message } = runtime_error(error);
    let message = message.replace(&view.docker_id, reference);
    ContainerError { kind, message }
}

impl Containers {
    /// Makes a process ready to be started; returns its ID.
    ///
    /// # Errors
    /// The container does not run, or is paused.
    pub async fn exec_create(&self, reference: &str, exec: NewExec) -> Result<String> {
        let view = self.running(reference, "exec")?;
        let command = exec.config.command.join(" ");
        if command.is_empty() {
            return Err(ContainerError::invalid("No exec command specified"));
        }
        let id = self
            .0
            .execs
            .add(view.owner.clone(), view.docker_id.clone(), exec);
        let more = [("execID", id.clone())];
        self.0
            .tell(&view.container, format!("exec_create: {command}"), &more);
        Ok(id)
    }

    /// Starts it, with a terminal of this size (rows, columns) if it has one. It goes on when the session is dropped.
    /// `detached`: nobody will see its output.
    ///
    /// # Errors
    /// It was started before, or its container does not run.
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
        let action = format!("exec_start: {}", config.command.join(" "));
        let session = match self.0.runtime.exec(&exec.owner, config).await {
            Ok(session) => session,
            Err(error) => {
                self.0.execs.ended(id, 126);
                return Err(runtime_error(error));
            }
        };
        self.0.tell(&view.container, action, &more);
        let (shared, exec_id) = (self.0.clone(), id.to_owned());
        Ok(self.0.execs.carry(id, session, move |code| {
            let more = [("execID", exec_id), ("exitCode", code.to_string())];
            shared.tell(&view.container, "exec_die", &more);
        }))
    }

    /// Changes the size of its terminal.
    ///
    /// # Errors
    /// It does not run.
    pub async fn exec_resize(&self, id: &str, rows: u16, columns: u16) -> Result<()> {
        self.0.execs.resize(id, rows, columns).await
    }

    /// What is known of it.
    ///
    /// # Errors
    /// "No such exec instance: x"
    pub fn exec_inspect(&self, id: &str) -> Result<ExecView> {
        self.0.execs.get(id).map(|exec| exec.view)
    }

    /// IDs of a container's processes of this kind that are not over.
    #[must_use]
    pub fn exec_ids(&self, container: &ContainerView) -> Vec<String> {
        self.0.execs.of(&container.docker_id)
    }

    /// Its output.
    ///
    /// # Errors
    /// There is no such container.
    pub async fn logs(&self, reference: &str, options: LogOptions) -> Result<LogStream> {
        let owner = self.find(reference)?.owner;
        self.0
            .runtime
            .logs(&owner, options)
            .await
            .map_err(runtime_error)
    }

    /// Joins the streams of its first process, with its input if `stdin`. Before the start it waits for that, and misses nothing.
    ///
    /// # Errors
    /// It is paused or restarting.
    pub async fn attach(&self, reference: &str, stdin: bool) -> Result<ExecSession> {
        let view = self.find(reference)?;
        match view.phase() {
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
        self.0.tell(&view.container, "attach", &[]);
        Ok(session)
    }

    /// Tells its terminal its size.
    ///
    /// # Errors
    /// It does not run.
    pub async fn resize(&self, reference: &str, rows: u16, columns: u16) -> Result<()> {
        let view = self.running(reference, "resize")?;
        let resized = self.0.runtime.resize(&view.owner, rows, columns).await;
        resized.map_err(runtime_error)?;
        let more = [("height", rows.to_string()), ("width", columns.to_string())];
        self.0.tell(&view.container, "resize", &more);
        Ok(())
    }

    /// What it uses now; `None` while it does not run.
    ///
    /// # Errors
    /// There is no such container.
    pub async fn stats(&self, reference: &str) -> Result<Option<ContainerStats>> {
        let view = self.find(reference)?;
        if !view.is_running() {
            return Ok(None);
        }
        match self.0.runtime.stats(&view.owner).await {
            Ok(stats) => Ok(Some(stats)),
            // It has ended just now.
            Err(RuntimeError::Conflict(_) | RuntimeError::NotFound(_)) => Ok(None),
            Err(error) => Err(runtime_error(error)),
        }
    }

    /// The same, for one who has the container already.
    pub(crate) async fn stats_of(&self, owner: &Owner) -> Result<ContainerStats> {
        self.0.runtime.stats(owner).await.map_err(runtime_error)
    }

    /// Its processes, as `ps` shows them with these arguments.
    ///
    /// # Errors
    /// It does not run, or `ps` does not understand.
    pub async fn top(&self, reference: &str, arguments: &[String]) -> Result<ProcessTable> {
        let view = self.running(reference, "top")?;
        let table = self
            .0
            .runtime
            .top(&view.owner, arguments)
            .await
            .map_err(runtime_error)?;
        self.0.tell(&view.container, "top", &[]);
        Ok(table)
    }

    /// What it has changed in its file system.
    ///
    /// # Errors
    /// There is no such container.
    pub async fn changes(&self, reference: &str) -> Result<Vec<Change>> {
        let owner = self.find(reference)?.owner;
        self.0.runtime.changes(&owner).await.map_err(runtime_error)
    }

    /// Bytes of what it has changed in its file system, and of that file system as a whole.
    ///
    /// # Errors
    /// There is no such container.
    pub async fn sizes(&self, reference: &str) -> Result<(u64, u64)> {
        let owner = self.find(reference)?.owner;
        self.0.runtime.sizes(&owner).await.map_err(runtime_error)
    }

    /// What is at a path in it.
    ///
    /// # Errors
    /// There is no such container, or nothing there.
    pub async fn stat(&self, reference: &str, path: &str) -> Result<PathStat> {
        let view = self.find(reference)?;
        let found = self.0.runtime.stat(&view.owner, path).await;
        found.map_err(|error| as_asked(&view, reference, error))
    }

    /// The file or directory at a path in it, as a tar archive.
    ///
    /// # Errors
    /// As [`Self::stat`].
    pub async fn read_archive(
        &self,
        reference: &str,
        path: &str,
    ) -> Result<(PathStat, ByteStream)> {
        let view = self.find(reference)?;
        let archive = self.0.runtime.read_archive(&view.owner, path).await;
        let archive = archive.map_err(|error| as_asked(&view, reference, error))?;
        self.0.tell(&view.container, "archive-path", &[]);
        Ok(archive)
    }

    /// Unpacks a tar archive into the directory at a path in it.
    ///
    /// # Errors
    /// As [`Self::stat`], or it cannot be written there.
    pub async fn write_archive(
        &self,
        reference: &str,
        path: &str,
        options: UnpackOptions,
        archive: ByteStream,
    ) -> Result<()> {
        let view = self.find(reference)?;
        let written = self
            .0
            .runtime
            .write_archive(&view.owner, path, options, archive)
            .await;
        written.map_err(|error| as_asked(&view, reference, error))?;
        self.0.tell(&view.container, "extract-to-dir", &[]);
        Ok(())
    }

    /// Its whole file system, as a tar archive.
    ///
    /// # Errors
    /// There is no such container.
    pub async fn export(&self, reference: &str) -> Result<ByteStream> {
        let view = self.find(reference)?;
        let archive = self
            .0
            .runtime
            .export(&view.owner)
            .await
            .map_err(runtime_error)?;
        self.0.tell(&view.container, "export", &[]);
        Ok(archive)
    }

    /// The images of this node. Whoever changes one tells of it with [`Self::tell`].
    #[must_use]
    pub fn images(&self) -> &Arc<dyn Images> {
        &self.0.images
    }
}
