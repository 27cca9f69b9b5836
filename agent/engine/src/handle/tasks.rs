//! Requests for the container of a task, whose lifecycle belongs to the agent and the managers.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::v1::ContainerPhase;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tokio::time::timeout;

use super::{Containers, Result};
use crate::error::ContainerError;
use crate::events::{Event, EventKind};
use crate::machine::{Request, StopParams};
use crate::request::WaitUntil;
use crate::sandbox::stop_grace;
use crate::shared::Shared;
use crate::steps::runtime_error;
use crate::tasks::view::{TaskView, view_of_task};
use crate::view::{ContainerView, Ended};

/// How long a removal waits for the managers to confirm the end of the task.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the error for a change that would make the container differ from its service.
pub(super) fn refusal(verb: &str, reference: &str) -> ContainerError {
    ContainerError::conflict(format!(
        "cannot {verb} container {reference}: it belongs to a service; update the service instead"
    ))
}

/// Emits "destroy" when the container of an ended task goes.
pub(super) fn announce_removals(shared: &Arc<Shared>) {
    let weak = Arc::downgrade(shared);
    let Some(logs) = &shared.registry.logs else {
        return;
    };
    logs.on_removal(move |ended| {
        // Otherwise the event follows when the agent lets go of the task.
        if let Some(shared) = weak
            .upgrade()
            .filter(|it| !it.registry.has_task(&ended.task.id))
            && let Some(view) = view_of_task(&TaskView::ended(ended.task.clone()))
        {
            shared.emit(&view.container, "destroy", &[]);
        }
    });
}

impl Containers {
    /// Performs a request, with the results that a standalone container in that phase gives.
    pub(super) async fn ask_task(
        &self,
        reference: &str,
        view: ContainerView,
        request: Request,
    ) -> Result<bool> {
        let id = &view.docker_id;
        let refuse = |text: String| Err(ContainerError::conflict(text));
        match (request, view.is_running()) {
            (Request::Start, true) | (Request::Stop(_), false) => return Ok(false),
            (Request::Start | Request::Restart(_), false) => {
                return refuse(format!(
                    "cannot start container {reference}: only its service starts a task; use `docker service update --force` for a new one"
                ));
            }
            (Request::Kill(_) | Request::Pause, false) => {
                return refuse(format!("container {id} is not running"));
            }
            (Request::Unpause, _) => return refuse(format!("container {id} is not paused")),
            (Request::Pause, true) => return Err(refusal("pause", reference)),
            (Request::Change, _) => return Err(refusal("change", reference)),
            (Request::Remove(how), true) if !how.force => {
                return refuse(
                    "container is running: stop the container before removing or force remove"
                        .to_owned(),
                );
            }
            (Request::Remove(_), _) => self.remove_task(&view).await?,
            (Request::Kill(signal), true) => self.signal_task(&view, signal).await?,
            (Request::Stop(how), true) => self.stop_task(&view, how).await?,
            (Request::Restart(_), true) => self.replace_task(reference, &view).await?,
        }
        Ok(true)
    }

    /// Returns a future for the container's exit, as other requests see it.
    fn exit_of(&self, view: &ContainerView) -> impl Future<Output = Ended> + use<> {
        let events = self.events().next;
        let waiting = self.find(&view.docker_id).ok().map(|view| {
            self.clone()
                .wait_for_task(view, WaitUntil::NotRunning, events)
        });
        async {
            futures::future::OptionFuture::from(waiting)
                .await
                .unwrap_or_default()
        }
    }

    async fn signal_task(&self, view: &ContainerView, signal: i32) -> Result<()> {
        let exit = self.exit_of(view);
        self.0
            .emit(&view.container, "kill", &[("signal", signal.to_string())]);
        let sent = self.0.runtime.kill(&view.owner, signal).await;
        sent.map_err(runtime_error)?;
        if signal == libc::SIGKILL {
            exit.await;
        }
        Ok(())
    }

    async fn stop_task(&self, view: &ContainerView, how: StopParams) -> Result<()> {
        let mut grace = how.grace.unwrap_or_else(|| stop_grace(&view.container));
        let exit = self.exit_of(view);
        if let Some(signal) = how.signal {
            let early = self.exit_of(view);
            self.signal_task(view, signal).await?;
            let has_exited = timeout(std::mem::take(&mut grace), early).await.is_ok();
            if !has_exited {
                self.signal_task(view, libc::SIGKILL).await?;
            }
        } else {
            let stopped = self.0.runtime.stop(&view.owner, grace).await;
            stopped.map_err(runtime_error)?;
        }
        exit.await;
        self.0.emit(&view.container, "stop", &[]);
        Ok(())
    }

    /// Drains and stops the task as an update does, and waits until another serves in its slot.
    async fn replace_task(&self, reference: &str, view: &ContainerView) -> Result<()> {
        let task = view.task.clone().unwrap_or_default();
        if task.is_one_off() {
            return Err(ContainerError::conflict(format!(
                "cannot restart container {reference}: its task runs only once; stop it, and run it again"
            )));
        }
        let tasks = self.0.registry.tasks().into_iter();
        let mut own = tasks.filter(|it| it.task.id == view.container.id);
        let replace = own.find_map(|it| it.replace);
        let Some(replace) = replace.filter(|_| self.0.attachments.check_leader().is_ok()) else {
            return Err(ContainerError::unavailable(format!(
                "cannot restart container {reference}: this node reaches no manager that could replace its task; try again when `swarm status` shows a quorum"
            )));
        };
        let exit = self.exit_of(view);
        replace.stop();
        exit.await;
        self.0.emit(&view.container, "restart", &[]);
        replace.await_successor(&task).await.map_err(|status| {
            ContainerError::failed(format!(
                "container {reference} has stopped, but {}; see `swarm why {}`",
                status.message(),
                task.service_name()
            ))
        })
    }

    /// Ends the task if it runs, and deletes the record of its container. Its volumes and log stay.
    async fn remove_task(&self, view: &ContainerView) -> Result<()> {
        let id = &view.container.id;
        if view.phase() == ContainerPhase::Created {
            return Err(ContainerError::conflict(
                "its task is about to start: remove or scale down the service",
            ));
        } else if self.0.registry.has_task(id) && self.0.attachments.check_leader().is_err() {
            return Err(ContainerError::unavailable(format!(
                "cannot remove container {}: this node reaches no manager that could end its task; try again when `swarm status` shows a quorum",
                view.container.name
            )));
        } else if view.is_running() {
            self.signal_task(view, libc::SIGKILL).await?;
        }
        let released = async {
            loop {
                let changed = self.0.task_released.notified();
                if !self.0.registry.has_task(id) {
                    return;
                }
                changed.await;
            }
        };
        timeout(RELEASE_TIMEOUT, released).await.map_err(|_| {
            ContainerError::unavailable(
                "no manager has confirmed the end of the task, so the node keeps its container and may restart it; try again when `swarm status` shows a quorum",
            )
        })?;
        match &self.0.registry.logs {
            Some(logs) => logs
                .remove_containers(vec![id.clone()])
                .await
                .map_err(runtime_error),
            None => Ok(()),
        }
    }

    /// Waits until the container meets a condition. `events` must be older than `view`.
    pub(super) async fn wait_for_task(
        self,
        view: ContainerView,
        until: WaitUntil,
        mut events: Receiver<Arc<Event>>,
    ) -> Ended {
        let code_of =
            |view: &ContainerView| view.container.progress.iter().map(|it| it.exit_code).sum();
        let mut code: i32 = code_of(&view);
        let mut is_met = until == WaitUntil::NotRunning && !view.is_running();
        while !is_met {
            match self.0.cancel.run_until_cancelled(events.recv()).await {
                Some(Ok(event))
                    if event.kind != EventKind::Container || event.actor != view.docker_id => {}
                Some(Ok(event)) if event.action == "die" => {
                    let given = event.attributes.get("exitCode");
                    code = given.and_then(|it| it.parse().ok()).unwrap_or(code);
                    is_met = until != WaitUntil::Removed;
                }
                Some(Ok(event)) => is_met = event.action == "destroy",
                Some(Err(RecvError::Lagged(_))) => match self.find(&view.docker_id) {
                    Ok(now) => {
                        code = code_of(&now);
                        is_met =
                            until != WaitUntil::Removed && now.phase() == ContainerPhase::Exited;
                    }
                    Err(_) => is_met = true,
                },
                Some(Err(RecvError::Closed)) | None => {
                    let error = "swarmd is stopping".to_owned();
                    return Ended { code: -1, error };
                }
            }
        }
        let error = String::new();
        Ended { code, error }
    }

    /// Finds a container that has a file system, as that of an ended task has not.
    pub(super) fn with_files(&self, reference: &str) -> Result<ContainerView> {
        let view = self.find(reference)?;
        if self.0.registry.has_ended(&view) {
            Err(ContainerError::conflict(format!(
                "container {reference} has no file system, because its task has ended: only its log and its volumes are kept"
            )))
        } else {
            Ok(view)
        }
    }
}
