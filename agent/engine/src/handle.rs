//! [`Containers`], the API for this node's containers, volumes and networks.

mod backups;
mod copies;
mod imports;
mod resources;
mod runtime_ops;
mod standbys;
mod tasks;
mod volume_owners;
mod volumes;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use swarm_disk::{Disk, SystemDisk, Threads};
use swarm_network::Dataplane;
use swarm_proto::ContainerId;
use swarm_proto::v1::{Cause, Container, ContainerPhase, ContainerProgress};
use swarm_runtime::image_service::Images;
use swarm_runtime::standalone::StandaloneRuntime;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::adopt::adopt;
use crate::attachments::Attachments;
use crate::create::create;
use crate::error::{ContainerError, ErrorKind};
use crate::events::{EventKind, EventLog, Events};
use crate::execs::Execs;
use crate::machine::{Request, StopParams};
use crate::migrations;
use crate::networks::Networks;
use crate::pending_request::PendingRequest;
use crate::registry::{Registry, Snapshot};
use crate::request::{Change, NewContainer, Remove, StopOptions, UpdateContainer, WaitUntil};
use crate::shared::Shared;
use crate::store::RecordStore;
use crate::tasks::view::TaskView;
use crate::view::{ContainerView, Ended, Pruned};
use crate::volumes::Volumes;

/// Maximum stop grace period. Also used when a client asks to wait forever.
const GRACE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Configuration and dependencies of [`Containers`].
#[derive(Clone)]
pub struct ContainersConfig {
    /// Data directory, which holds the `containers` and `volumes` subdirectories.
    pub data_dir: PathBuf,
    /// Directory with the sockets of volume plugins.
    pub plugin_dir: PathBuf,
    /// Container runtime.
    pub runtime: Arc<dyn StandaloneRuntime>,
    /// Image service.
    pub images: Arc<dyn Images>,
    /// Network data plane.
    pub dataplane: Arc<dyn Dataplane>,
    /// Attachments to cluster networks, available while the node is in a swarm.
    pub attachments: Attachments,
    /// The file system that holds `data_dir`.
    pub disk: Arc<dyn Disk>,
    /// Threads for blocking disk I/O.
    pub threads: Threads,
}

impl ContainersConfig {
    /// Returns a configuration that uses the host's disk and has no attachments to cluster networks.
    /// `runtime` is also the image service.
    pub fn new(
        data_dir: PathBuf,
        plugin_dir: PathBuf,
        runtime: Arc<impl StandaloneRuntime + Images + 'static>,
        dataplane: Arc<dyn Dataplane>,
    ) -> Self {
        Self {
            data_dir,
            plugin_dir,
            runtime: runtime.clone(),
            images: runtime,
            dataplane,
            attachments: Attachments::default(),
            disk: SystemDisk::shared(),
            threads: Threads::Dedicated,
        }
    }
}

/// All containers of this node. Clones share state.
///
/// A `reference` is a container's name (optionally with a leading slash), its `docker_id`, a unique
/// prefix of the `docker_id`, its default hostname or its internal ID. A reference can also match the
/// container of a service's task.
#[derive(Clone)]
pub struct Containers(Arc<Shared>);

type Result<T> = std::result::Result<T, ContainerError>;

impl Containers {
    /// Loads the stored records and adopts their containers.
    ///
    /// # Errors
    /// Fails if a record cannot be read; the error names the file.
    pub async fn open(config: ContainersConfig) -> Result<Self> {
        let ContainersConfig {
            data_dir,
            plugin_dir,
            runtime,
            images,
            dataplane,
            attachments,
            disk,
            threads,
        } = config;
        let records = data_dir.join("containers");
        let open = |kind: &str| records.join(kind);
        let (store, mut containers) =
            RecordStore::open(open("containers"), disk.clone(), threads).await?;
        migrations::containers(&mut containers);
        let index = RecordStore::open(open("volumes"), disk.clone(), threads).await?;
        let removed = RecordStore::open(open("removed-volumes"), disk.clone(), threads).await?;
        let (network_store, networks) = RecordStore::open(open("networks"), disk, threads).await?;
        let shared = Arc::new(Shared {
            volumes: Volumes::open(data_dir.join("volumes"), plugin_dir, index, removed).await?,
            networks: Networks::new(dataplane.clone(), network_store, networks),
            registry: Registry::new(runtime.retained_logs().cloned()),
            task_released: tokio::sync::Notify::new(),
            data_dir,
            runtime,
            images,
            dataplane,
            attachments,
            store,
            execs: Execs::default(),
            events: EventLog::default(),
            mounted_by_runtime: Default::default(),
            host_resolver_used: tokio::sync::Notify::new(),
            cancel: CancellationToken::new(),
            loops: TaskTracker::new(),
        });
        adopt(&shared, containers).await?;
        tasks::announce_removals(&shared);
        let attaching = Self(shared.clone()).keep_attached();
        let cancel = shared.cancel.clone();
        shared
            .loops
            .spawn(cancel.run_until_cancelled_owned(attaching));
        let measuring = shared.volumes.clone().keep_measuring();
        let cancel = shared.cancel.clone();
        shared
            .loops
            .spawn(cancel.run_until_cancelled_owned(measuring));
        let following = crate::host_resolver::follow(shared.clone());
        let cancel = shared.cancel.clone();
        shared
            .loops
            .spawn(cancel.run_until_cancelled_owned(following));
        Ok(Self(shared))
    }

    // Containers.

    /// Lists all containers, including those of tasks, newest first.
    #[must_use]
    pub fn list(&self) -> Vec<ContainerView> {
        let mut all = self.0.registry.with_ended();
        let age = |view: &ContainerView| {
            let created = view.container.created_at.unwrap_or_default();
            std::cmp::Reverse((created.seconds, created.nanos))
        };
        all.sort_by_key(age);
        all
    }

    /// Finds a container.
    ///
    /// # Errors
    /// Fails if the reference matches no container or is an ambiguous prefix.
    pub fn find(&self, reference: &str) -> Result<ContainerView> {
        self.0.registry.find(reference)
    }

    /// Creates a container from a local image, without starting it.
    ///
    /// # Errors
    /// Fails if the image is missing (`NotFound`, which makes clients pull it), the name is taken,
    /// or the configuration is invalid.
    pub async fn create(&self, wanted: NewContainer) -> Result<ContainerView> {
        let shared = self.0.clone();
        uncancellable(async move { create(&shared, wanted).await }).await
    }

    /// Starts a container. Returns false if it was already running.
    ///
    /// # Errors
    /// Fails with Docker's messages, from which clients derive exit codes 125 to 127.
    pub async fn start(&self, reference: &str) -> Result<bool> {
        let view = self.find(reference)?;
        self.send_request(reference, &view, Request::Start, None)
            .await
    }

    /// Stops a container and waits for its exit. Returns false if it was not running.
    ///
    /// # Errors
    /// Fails if the container does not exist or does not exit.
    pub async fn stop(&self, reference: &str, how: StopOptions) -> Result<bool> {
        let view = self.find(reference)?;
        let how = ending(how)?;
        self.send_request(reference, &view, Request::Stop(how), None)
            .await
    }

    /// Stops a container if it is running, then starts it.
    ///
    /// # Errors
    /// Fails like [`Self::stop`] and [`Self::start`].
    pub async fn restart(&self, reference: &str, how: StopOptions) -> Result<()> {
        let view = self.find(reference)?;
        let how = ending(how)?;
        self.send_request(reference, &view, Request::Restart(how), None)
            .await
            .map(drop)
    }

    /// Sends a signal ("KILL", "SIGHUP", "9"; empty = SIGKILL). After SIGKILL, waits for the exit.
    ///
    /// # Errors
    /// Fails if the container is not running or the signal is unknown.
    pub async fn kill(&self, reference: &str, signal: &str) -> Result<()> {
        let view = self.find(reference);
        let view =
            view.map_err(|error| with_context("cannot kill container:", reference, ": ", error))?;
        let signal = match signal {
            "" => libc::SIGKILL,
            signal => number_of(signal)?,
        };
        let killed = self.send_request(reference, &view, Request::Kill(signal), None);
        let killed = killed.await.map(drop);
        killed.map_err(|error| with_context("cannot kill container:", reference, ": ", error))
    }

    /// Freezes all processes of a container.
    ///
    /// # Errors
    /// Fails if the container is not running or is already paused.
    pub async fn pause(&self, reference: &str) -> Result<()> {
        let view = self.find(reference)?;
        self.send_request(reference, &view, Request::Pause, None)
            .await
            .map(drop)
    }

    /// Resumes a paused container.
    ///
    /// # Errors
    /// Fails if the container is not paused.
    pub async fn unpause(&self, reference: &str) -> Result<()> {
        let view = self.find(reference)?;
        self.send_request(reference, &view, Request::Unpause, None)
            .await
            .map(drop)
    }

    /// Renames a container.
    ///
    /// # Errors
    /// Fails if the name is taken or invalid.
    pub async fn rename(&self, reference: &str, name: &str) -> Result<()> {
        let view = self.standalone(reference, "rename")?;
        let name = name.strip_prefix('/').unwrap_or(name);
        if name.is_empty() {
            let text = "Neither old nor new names may be empty";
            return Err(ContainerError::invalid(text));
        }
        if name == view.container.name {
            let text = "Renaming a container with the same name as its current name";
            return Err(ContainerError::invalid(text));
        }
        let id = ContainerId::from(&view.container.id);
        let name = self.0.registry.reserve(name, &id);
        let name =
            name.map_err(|error| with_context("Error when allocating new name", "", ": ", error))?;
        let change = Change::Rename(name.clone());
        let renamed = self.change(reference, &view, change).await;
        if renamed.is_err() {
            self.0.registry.free(&name);
        }
        renamed
    }

    /// Updates a container's limits and restart policy, even while it is running.
    ///
    /// # Errors
    /// Fails without changing anything if a value is invalid.
    pub async fn update(&self, reference: &str, change: UpdateContainer) -> Result<()> {
        let view = self.standalone(reference, "update")?;
        self.change(reference, &view, Change::Update(change)).await
    }

    /// Removes a container and waits for the removal to finish.
    ///
    /// # Errors
    /// Fails if the container is running and `force` is not set.
    pub async fn remove(&self, reference: &str, how: Remove) -> Result<()> {
        let view = self.find(reference)?;
        let removed = self.send_request(reference, &view, Request::Remove(how), None);
        let removed = removed.await.map(drop);
        removed.map_err(|error| match error.kind {
            ErrorKind::Conflict if error.cause != Cause::RemovalInProgress => with_context(
                "cannot remove container",
                &format!("{reference:?}"),
                ": ",
                error,
            ),
            _ => error,
        })
    }

    /// Returns a future that resolves when the container meets the condition given in `until`.
    ///
    /// The future subscribes during this call, so it cannot miss the exit of a container that the
    /// client starts afterwards.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub fn wait(&self, reference: &str, until: WaitUntil) -> Result<BoxFuture<'static, Ended>> {
        let events = self.events().next;
        let view = self.find(reference)?;
        if view.task.is_some() {
            return Ok(Box::pin(self.clone().wait_for_task(view, until, events)));
        }
        let code = |container: &Container| {
            container
                .progress
                .as_ref()
                .map_or(0, |progress| progress.exit_code)
        };
        let entry = self
            .0
            .registry
            .entry(&ContainerId::from(&view.container.id));
        let entry = entry.ok_or_else(|| missing(reference))?;
        let mut snapshot = entry.snapshot;
        let ends = snapshot.borrow().ends;
        Ok(Box::pin(async move {
            let runs = |snapshot: &Snapshot| {
                let progress = snapshot.container.progress.as_ref();
                let phase = progress.map_or(ContainerPhase::Created, ContainerProgress::phase);
                !matches!(
                    phase,
                    ContainerPhase::Created | ContainerPhase::Exited | ContainerPhase::Dead
                )
            };
            let happened = |snapshot: &Snapshot| {
                snapshot.gone
                    || match until {
                        WaitUntil::NotRunning => snapshot.ends > ends || !runs(snapshot),
                        WaitUntil::NextExit => snapshot.ends > ends,
                        WaitUntil::Removed => false,
                    }
            };
            match snapshot.wait_for(happened).await {
                Ok(snapshot) => Ended {
                    code: code(&snapshot.container),
                    error: String::new(),
                },
                Err(_) => Ended {
                    code: -1,
                    error: "swarmd is stopping".to_owned(),
                },
            }
        }))
    }

    /// Removes the stopped containers for which `chosen` returns true.
    ///
    /// # Errors
    /// Fails if a container cannot be removed.
    pub async fn prune(
        &self,
        chosen: impl Fn(&ContainerView) -> bool + Send + Sync,
    ) -> Result<Pruned> {
        let mut pruned = Pruned::default();
        for view in self.list() {
            let idle = matches!(
                view.phase(),
                ContainerPhase::Created | ContainerPhase::Exited | ContainerPhase::Dead
            );
            if !idle || !chosen(&view) || (view.task.is_some() && !self.0.registry.has_ended(&view))
            {
                continue;
            }
            let size = self
                .0
                .runtime
                .sizes(&view.owner)
                .await
                .map_or(0, |(own, _)| own);
            match self
                .send_request(
                    &view.docker_id,
                    &view,
                    Request::Remove(Remove::default()),
                    None,
                )
                .await
            {
                Ok(_) => {
                    pruned.removed.push(view.docker_id);
                    pruned.reclaimed += size;
                }
                // Another request has started or removed the container meanwhile.
                Err(error) if matches!(error.kind, ErrorKind::Conflict | ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(pruned)
    }

    // Events.

    /// Subscribes to recent and future events.
    #[must_use]
    pub fn events(&self) -> Events {
        self.0.events.listen()
    }

    /// Emits an event for an operation performed elsewhere, such as an image pull.
    pub fn emit(
        &self,
        kind: EventKind,
        action: &str,
        actor: &str,
        attributes: BTreeMap<String, String>,
    ) {
        self.0.events.emit(kind, action, actor, attributes);
    }

    // Integration with the daemon.

    /// Sets the source of tasks, so that listings and lookups include their containers.
    pub fn show_tasks(&self, tasks: impl Fn() -> Vec<TaskView> + Send + Sync + 'static) {
        self.0.registry.show_tasks(Arc::new(tasks));
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.0
    }

    /// Stops all lifecycle loops. Containers keep running, and the next swarmd process adopts them.
    pub async fn close(&self) {
        self.0.cancel.cancel();
        self.0.loops.close();
        self.0.loops.wait().await;
    }

    /// Finds a standalone container. For a task's container, fails with "cannot `verb` container".
    fn standalone(&self, reference: &str, verb: &str) -> Result<ContainerView> {
        let view = self.find(reference)?;
        match view.task {
            None => Ok(view),
            Some(_) => Err(tasks::refusal(verb, reference)),
        }
    }

    /// Finds a running container. A paused container counts as running, except for exec.
    fn running(&self, reference: &str, verb: &str) -> Result<ContainerView> {
        let view = self.find(reference)?;
        let id = &view.docker_id;
        let text = match view.phase() {
            ContainerPhase::Running => return Ok(view),
            ContainerPhase::Paused if verb != "exec" => return Ok(view),
            ContainerPhase::Paused => {
                format!("Container {reference} is paused, unpause the container before exec")
            }
            ContainerPhase::Restarting => {
                format!("Container {id} is restarting, wait until the container is running")
            }
            _ => format!("container {id} is not running"),
        };
        Err(ContainerError::conflict(text))
    }

    async fn change(&self, reference: &str, view: &ContainerView, change: Change) -> Result<()> {
        self.send_request(reference, view, Request::Change, Some(change))
            .await
            .map(drop)
    }

    /// Sends a request to the container's loop or task. Once queued, it runs even if the caller is
    /// cancelled.
    async fn send_request(
        &self,
        reference: &str,
        view: &ContainerView,
        request: Request,
        change: Option<Change>,
    ) -> Result<bool> {
        if view.task.is_some() {
            let (handle, view, reference) = (self.clone(), view.clone(), reference.to_owned());
            return uncancellable(async move { handle.ask_task(&reference, view, request).await })
                .await;
        }
        let entry = self
            .0
            .registry
            .entry(&ContainerId::from(&view.container.id));
        let entry = entry.ok_or_else(|| missing(reference))?;
        let (response, receiver) = oneshot::channel();
        let pending = PendingRequest {
            request,
            change,
            response,
        };
        let lost = || {
            if self.0.cancel.is_cancelled() {
                ContainerError::unavailable("swarmd is stopping")
            } else {
                missing(reference)
            }
        };
        entry.requests.send(pending).await.map_err(|_| lost())?;
        receiver.await.map_err(|_| lost())?
    }
}

/// Runs `work` to completion even if the caller is cancelled.
async fn uncancellable<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let done = tokio::spawn(work).await;
    done.unwrap_or_else(|error| {
        Err(ContainerError::failed(format!(
            "the operation was aborted by an internal error: {error}"
        )))
    })
}

fn missing(reference: &str) -> ContainerError {
    ContainerError::not_found(format!("No such container: {reference}"))
}

fn with_context(what: &str, subject: &str, between: &str, error: ContainerError) -> ContainerError {
    let space = if subject.is_empty() { "" } else { " " };
    error.map_message(|message| format!("{what}{space}{subject}{between}{message}"))
}

fn number_of(signal: &str) -> Result<i32> {
    let number = swarm_proto::signal::parse(signal);
    number.ok_or_else(|| ContainerError::invalid(format!("Invalid signal: {signal}")))
}

fn ending(how: StopOptions) -> Result<StopParams> {
    let signal = how.signal.filter(|signal| !signal.is_empty());
    Ok(StopParams {
        signal: signal.map(|signal| number_of(&signal)).transpose()?,
        grace: how.grace.map(|grace| grace.min(GRACE_MAX)),
    })
}
