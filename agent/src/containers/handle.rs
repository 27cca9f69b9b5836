//! The handle: every request about containers, volumes and networks of this node.

mod inside;
mod resources;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use swarm_disk::{Disk, Threads};
use swarm_proto::ContainerId;
use swarm_proto::v1::{Container, ContainerPhase, ContainerProgress};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::adopt::adopt;
use super::asked::Asked;
use super::create::create;
use super::events::EventLog;
use super::execs::Execs;
use super::kept::Kept;
use super::machine::{Ending, Request};
use super::networks::Networks;
use super::request::Change;
use super::roster::{Roster, Shown};
use super::sandbox::stop_grace;
use super::shared::Shared;
use super::steps::runtime_error;
use super::volumes::Volumes;
use super::{
    ContainerError, ContainerView, Ended, ErrorKind, EventKind, Events, NewContainer, Pruned,
    Remove, StopOptions, UpdateContainer, WaitUntil,
};
use crate::attachments::Attachments;
use crate::network::Dataplane;
use crate::runtime::parse_signal;
use crate::runtime::people::Images;
use crate::runtime::personal::PersonalRuntime;
use crate::tasks::board::TaskView;
use crate::tasks::driver::watch_exit;

/// The longest grace period: for ever, to people.
const GRACE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// What the containers of a node stand on.
#[derive(Clone)]
pub struct ContainersConfig {
    /// `containers` and `volumes` are kept below it.
    pub data_dir: PathBuf,
    /// Containers.
    pub runtime: Arc<dyn PersonalRuntime>,
    /// Images.
    pub images: Arc<dyn Images>,
    /// Networks.
    pub dataplane: Arc<dyn Dataplane>,
    /// The cluster's networks, while the node is in a swarm.
    pub attachments: Attachments,
    /// What `data_dir` is on.
    pub disk: Arc<dyn Disk>,
    /// Where the disk is waited for.
    pub threads: Threads,
}

/// All containers of this node. Clones are one and the same.
///
/// `reference` is a container's name (also with a slash before it), its `docker_id`, a unique prefix of that, or our own ID.
/// Containers of tasks are found, too; what would change them is refused where the managers decide.
#[derive(Clone)]
pub struct Containers(Arc<Shared>);

type Result<T> = std::result::Result<T, ContainerError>;

impl Containers {
    /// Reads what is kept, and goes on with it.
    ///
    /// # Errors
    /// What is on disk cannot be read; the error names the file.
    pub async fn open(config: ContainersConfig) -> Result<Self> {
        let ContainersConfig {
            data_dir,
            runtime,
            images,
            dataplane,
            attachments,
            disk,
            threads,
        } = config;
        let records = data_dir.join("containers");
        let open = |kind: &str| records.join(kind);
        let (kept, containers) = Kept::open(open("containers"), disk.clone(), threads).await?;
        let (kept_volumes, volumes) = Kept::open(open("volumes"), disk.clone(), threads).await?;
        let (kept_networks, networks) = Kept::open(open("networks"), disk, threads).await?;
        let shared = Arc::new(Shared {
            volumes: Volumes::new(data_dir.join("volumes"), kept_volumes, volumes),
            networks: Networks::new(dataplane.clone(), kept_networks, networks),
            runtime,
            images,
            dataplane,
            attachments,
            kept,
            roster: Roster::default(),
            execs: Execs::default(),
            events: EventLog::default(),
            mounted_by_runtime: Default::default(),
            uses: Default::default(),
            cancel: CancellationToken::new(),
            loops: TaskTracker::new(),
        });
        adopt(&shared, containers).await?;
        let attaching = Self(shared.clone()).keep_attached();
        let cancel = shared.cancel.clone();
        shared
            .loops
            .spawn(cancel.run_until_cancelled_owned(attaching));
        Ok(Self(shared))
    }

    // Containers.

    /// All containers, tasks' too, the newest first.
    #[must_use]
    pub fn list(&self) -> Vec<ContainerView> {
        let mut all = self.0.roster.all();
        let age = |view: &ContainerView| {
            let created = view.container.created_at.unwrap_or_default();
            std::cmp::Reverse((created.seconds, created.nanos))
        };
        all.sort_by_key(age);
        all
    }

    /// One of them.
    ///
    /// # Errors
    /// "No such container: x", or several begin like that.
    pub fn find(&self, reference: &str) -> Result<ContainerView> {
        self.0.roster.find(reference)
    }

    /// Makes a container of an image that is on this node; does not start it.
    ///
    /// # Errors
    /// "No such image: x" (NotFound: clients pull it then), the name is taken, or something makes no sense.
    pub async fn create(&self, wanted: NewContainer) -> Result<ContainerView> {
        let shared = self.0.clone();
        whole(async move { create(&shared, wanted).await }).await
    }

    /// Starts it. False: it runs already.
    ///
    /// # Errors
    /// Why it cannot be started: Docker's sentences, with which clients exit with 125 to 127.
    pub async fn start(&self, reference: &str) -> Result<bool> {
        let view = self.own(reference, "start")?;
        self.ask(reference, &view, Request::Start, None).await
    }

    /// Returns when it has ended. False: it did not run.
    ///
    /// # Errors
    /// There is none, or it does not end.
    pub async fn stop(&self, reference: &str, how: StopOptions) -> Result<bool> {
        let view = self.find(reference)?;
        let how = ending(how)?;
        if view.task.is_some() {
            if !view.is_running() {
                return Ok(false);
            }
            let grace = how.grace.unwrap_or_else(|| stop_grace(&view.container));
            let stopped = self.0.runtime.stop(&view.owner, grace).await;
            return stopped.map(|_| true).map_err(runtime_error);
        }
        self.ask(reference, &view, Request::Stop(how), None).await
    }

    /// Stops it if it runs, and starts it.
    ///
    /// # Errors
    /// As [`Self::stop`] and [`Self::start`].
    pub async fn restart(&self, reference: &str, how: StopOptions) -> Result<()> {
        let view = self.own(reference, "restart")?;
        let how = ending(how)?;
        self.ask(reference, &view, Request::Restart(how), None)
            .await
            .map(drop)
    }

    /// Sends a signal ("KILL", "SIGHUP", "9"; empty = SIGKILL). After SIGKILL, returns when it has ended.
    ///
    /// # Errors
    /// It does not run, or there is no such signal.
    pub async fn kill(&self, reference: &str, signal: &str) -> Result<()> {
        let view = self.find(reference);
        let view = view.map_err(|error| about("cannot kill container:", reference, ": ", error))?;
        let signal = match signal {
            "" => libc::SIGKILL,
            signal => number_of(signal)?,
        };
        let killed = match view.task {
            Some(_) => self
                .0
                .runtime
                .kill(&view.owner, signal)
                .await
                .map_err(runtime_error),
            None => self
                .ask(reference, &view, Request::Kill(signal), None)
                .await
                .map(drop),
        };
        killed.map_err(|error| about("cannot kill container:", reference, ": ", error))
    }

    /// Freezes all of its processes.
    ///
    /// # Errors
    /// It does not run, or is paused already.
    pub async fn pause(&self, reference: &str) -> Result<()> {
        let view = self.own(reference, "pause")?;
        self.ask(reference, &view, Request::Pause, None)
            .await
            .map(drop)
    }

    /// Lets them go on.
    ///
    /// # Errors
    /// It is not paused.
    pub async fn unpause(&self, reference: &str) -> Result<()> {
        let view = self.own(reference, "unpause")?;
        self.ask(reference, &view, Request::Unpause, None)
            .await
            .map(drop)
    }

    /// Gives it another name.
    ///
    /// # Errors
    /// The name is taken, or no name.
    pub async fn rename(&self, reference: &str, name: &str) -> Result<()> {
        let view = self.own(reference, "rename")?;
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
        let name = self.0.roster.reserve(name, &id);
        let name =
            name.map_err(|error| about("Error when allocating new name", "", ": ", error))?;
        let change = Change::Rename(name.clone());
        let renamed = self.change(reference, &view, change).await;
        if renamed.is_err() {
            self.0.roster.free(&name);
        }
        renamed
    }

    /// Changes its limits and its restart rule, also while it runs.
    ///
    /// # Errors
    /// A value makes no sense: nothing is changed.
    pub async fn update(&self, reference: &str, change: UpdateContainer) -> Result<()> {
        let view = self.own(reference, "update")?;
        self.change(reference, &view, Change::Update(change)).await
    }

    /// Removes it; returns when nothing is left.
    ///
    /// # Errors
    /// It runs, and `force` is not given.
    pub async fn remove(&self, reference: &str, how: Remove) -> Result<()> {
        let view = self.find(reference)?;
        let removed = match &view.task {
            Some(_) if !how.force => Err(ContainerError::conflict(
                "it belongs to a service: remove or scale the service, or force remove to have the task replaced",
            )),
            // Its manager replaces it, and this node removes what is left.
            Some(_) => self
                .0
                .runtime
                .kill(&view.owner, libc::SIGKILL)
                .await
                .map_err(runtime_error),
            None => self
                .ask(reference, &view, Request::Remove(how), None)
                .await
                .map(drop),
        };
        removed.map_err(|error| match error.kind {
            ErrorKind::Conflict if !error.message.starts_with("removal of") => about(
                "cannot remove container",
                &format!("{reference:?}"),
                ": ",
                error,
            ),
            _ => error,
        })
    }

    /// Returns as soon as nothing that happens from now on is missed (a client is told then that it may start the container);
    /// the future ends when it has happened.
    ///
    /// # Errors
    /// There is no such container.
    pub fn wait(&self, reference: &str, until: WaitUntil) -> Result<BoxFuture<'static, Ended>> {
        let view = self.find(reference)?;
        let code = |container: &Container| {
            container
                .progress
                .as_ref()
                .map_or(0, |progress| progress.exit_code)
        };
        let Some(entry) = self.0.roster.entry(&ContainerId::from(&view.container.id)) else {
            if view.task.is_none() {
                return Err(missing(reference));
            }
            let (runtime, owner) = (self.0.runtime.clone(), view.owner.clone());
            return Ok(Box::pin(async move {
                let exit = watch_exit(&*runtime, &owner).await;
                Ended {
                    code: exit.code,
                    error: String::new(),
                }
            }));
        };
        let mut shown = entry.shown;
        let ends = shown.borrow().ends;
        Ok(Box::pin(async move {
            let runs = |shown: &Shown| {
                let progress = shown.container.progress.as_ref();
                let phase = progress.map_or(ContainerPhase::Created, ContainerProgress::phase);
                !matches!(
                    phase,
                    ContainerPhase::Created | ContainerPhase::Exited | ContainerPhase::Dead
                )
            };
            let happened = |shown: &Shown| {
                shown.gone
                    || match until {
                        WaitUntil::NotRunning => shown.ends > ends || !runs(shown),
                        WaitUntil::NextExit => shown.ends > ends,
                        WaitUntil::Removed => false,
                    }
            };
            match shown.wait_for(happened).await {
                Ok(shown) => Ended {
                    code: code(&shown.container),
                    error: String::new(),
                },
                Err(_) => Ended {
                    code: -1,
                    error: "swarmd is stopping".to_owned(),
                },
            }
        }))
    }

    /// Removes containers that do not run and that `chosen` says yes to.
    ///
    /// # Errors
    /// One cannot be removed.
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
            if view.task.is_some() || !idle || !chosen(&view) {
                continue;
            }
            let size = self
                .0
                .runtime
                .sizes(&view.owner)
                .await
                .map_or(0, |(own, _)| own);
            match self
                .ask(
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
                // Somebody has started or removed it meanwhile.
                Err(error) if matches!(error.kind, ErrorKind::Conflict | ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(pruned)
    }

    // Events.

    /// What has happened lately, and what happens from now on.
    #[must_use]
    pub fn events(&self) -> Events {
        self.0.events.listen()
    }

    /// Tells all who listen of something that was not done through this handle: "pull" of an image.
    pub fn tell(
        &self,
        kind: EventKind,
        action: &str,
        actor: &str,
        attributes: BTreeMap<String, String>,
    ) {
        self.0.events.tell(kind, action, actor, attributes);
    }

    // The node.

    /// Tasks' containers are listed and found, too, from now on.
    pub fn show_tasks(&self, tasks: impl Fn() -> Vec<TaskView> + Send + Sync + 'static) {
        self.0.roster.show_tasks(Arc::new(tasks));
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.0
    }

    /// Ends all loops. Containers go on, and the next process finds them.
    pub async fn close(&self) {
        self.0.cancel.cancel();
        self.0.loops.close();
        self.0.loops.wait().await;
    }

    /// A person's own container; what cannot be done with one of a task is refused.
    fn own(&self, reference: &str, verb: &str) -> Result<ContainerView> {
        let view = self.find(reference)?;
        match view.task {
            None => Ok(view),
            Some(_) => Err(ContainerError::conflict(format!(
                "cannot {verb} container {reference}: it belongs to a service, whose managers decide on it"
            ))),
        }
    }

    /// One in which something can be done now.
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
        self.ask(reference, view, Request::Change, Some(change))
            .await
            .map(drop)
    }

    /// Has the container's loop do something; it is done also if nobody waits any more.
    async fn ask(
        &self,
        reference: &str,
        view: &ContainerView,
        request: Request,
        change: Option<Change>,
    ) -> Result<bool> {
        let entry = self.0.roster.entry(&ContainerId::from(&view.container.id));
        let entry = entry.ok_or_else(|| missing(reference))?;
        let (answer, answered) = oneshot::channel();
        let asked = Asked {
            request,
            change,
            answer,
        };
        let lost = || match self.0.cancel.is_cancelled() {
            true => ContainerError::unavailable("swarmd is stopping"),
            false => missing(reference),
        };
        entry.requests.send(asked).await.map_err(|_| lost())?;
        answered.await.map_err(|_| lost())?
    }
}

/// Runs to the end whatever becomes of the caller.
async fn whole<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let done = tokio::spawn(work).await;
    done.unwrap_or_else(|error| Err(ContainerError::failed(format!("ended abnormally: {error}"))))
}

fn missing(reference: &str) -> ContainerError {
    ContainerError::not_found(format!("No such container: {reference}"))
}

fn about(what: &str, whom: &str, between: &str, error: ContainerError) -> ContainerError {
    let ContainerError { kind, message } = error;
    let space = if whom.is_empty() { "" } else { " " };
    let message = format!("{what}{space}{whom}{between}{message}");
    ContainerError { kind, message }
}

fn number_of(signal: &str) -> Result<i32> {
    let number = parse_signal(signal);
    number.ok_or_else(|| ContainerError::invalid(format!("Invalid signal: {signal}")))
}

fn ending(how: StopOptions) -> Result<Ending> {
    let signal = how.signal.filter(|signal| !signal.is_empty());
    Ok(Ending {
        signal: signal.map(|signal| number_of(&signal)).transpose()?,
        grace: how.grace.map(|grace| grace.min(GRACE_MAX)),
    })
}
