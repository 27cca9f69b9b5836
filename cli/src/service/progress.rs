//! Waits for a service to converge after `service create`, `update` or `scale`, and shows progress.
//!
//! [`wait`] watches the service and its tasks, feeds the events to `tracker`, and draws the
//! resulting lines on a [`Screen`]. The managers judge when the wait is over.

mod tracker;

use std::time::Duration;

use futures::StreamExt as _;
use swarm_proto::paging::PAGE_SIZE;
use swarm_proto::rollout::Awaited;
use swarm_proto::v1::{
    AssessServicesResponse, ObjectKind, RunVerdict, Service, WatchMessage, WatchRequest,
};
use tonic::Streaming;

use self::tracker::Progress;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::judge::{self, Judge};
use crate::output::screen::Screen;
use crate::tasks::closed_ports;
use crate::volume_warnings::TaskWarnings;
use crate::{output, retry};

/// The verdict also depends on nodes and on other services, which the watch leaves out.
const NODE_RECHECK: Duration = Duration::from_secs(5);

/// Shows progress until `service`, as the command has written it, has converged and stayed stable.
/// Fails if another command overrides what is `awaited`. `shown` is the name to print for the
/// service; `quiet` suppresses progress. Ctrl-C stops the wait, not the operation.
pub async fn wait(
    daemon: &Daemon,
    service: &Service,
    awaited: Awaited,
    shown: &str,
    quiet: bool,
) -> Result {
    tokio::select! {
        done = follow(daemon, service, awaited, shown, Screen::new(quiet)) => {
            done?;
            warn_about_tasks(daemon, service).await;
            Ok(())
        }
        _ = tokio::signal::ctrl_c() => {
            output::line("Operation continuing in background.")?;
            output::line(&format!("Use `swarm service ps {shown}` to check progress."))
        }
    }
}

/// Warns about the closed ports and unmounted volumes of a converged service.
pub async fn warn_about_tasks(daemon: &Daemon, service: &Service) {
    let closed = closed_ports(service, daemon).await.unwrap_or_default();
    closed.iter().for_each(|text| output::warn(text));
    if let Some(why) = unmounted_volume(service, daemon).await {
        output::warn_once(&format!("service {}: {why}", service.name()));
    }
}

/// Returns a task's warning that it has written to a `VOLUME` which is not kept, if there is one.
async fn unmounted_volume(service: &Service, daemon: &Daemon) -> Option<String> {
    let request = swarm_proto::v1::ListTasksRequest {
        services: vec![service.id.clone()],
        ..Default::default()
    };
    let tasks = daemon.tasks(request).await.ok()?.into_iter();
    // If the warning is joined with one about a named volume, `follow` has already printed it.
    let statuses = tasks.filter_map(|task| task.status.filter(|it| it.volume_warning().is_none()));
    let mut reasons = statuses.filter_map(|status| status.reason);
    let found = reasons.find(|reason| reason.code == swarm_proto::volumes::UNMOUNTED_VOLUME);
    found.map(|reason| reason.message)
}

async fn follow(
    daemon: &Daemon,
    service: &Service,
    awaited: Awaited,
    shown: &str,
    screen: Screen,
) -> Result {
    let mut display = Display {
        progress: Progress::new(service),
        screen,
        warnings: TaskWarnings::default(),
        is_verifying: false,
    };
    let (judge, subject) = (Judge::of_update(daemon), [judge::whole(&service.id)]);
    let mut changes = display.watch(daemon, service).await?;
    let check = |display: &Display| match display.progress.service() {
        Some(current) => awaited
            .check(service, current)
            .map_err(|why| Failure::Plain(format!("{shown}: {why}"))),
        None => Ok(()),
    };
    let decided = loop {
        check(&display)?;
        let looks_converged = display.draw()?;
        let response = judge.ask(&subject).await?;
        if response.verdict() != RunVerdict::Undecided {
            break response;
        }
        let left = judge::recheck(&response);
        display.verify(left.filter(|_| looks_converged), looks_converged)?;
        let pause = left.map_or(NODE_RECHECK, |it| it.min(Duration::from_secs(1)));
        let mut batches = (&mut changes).ready_chunks(PAGE_SIZE as usize);
        match tokio::time::timeout(pause, batches.next()).await {
            Err(_) => {}
            Ok(Some(batch)) if batch.iter().all(|it| it.is_ok()) => {
                for event in batch.into_iter().flatten().flat_map(|it| it.events) {
                    display.progress.take(event);
                }
            }
            // The manager disconnected or this client fell behind.
            Ok(_) => changes = display.watch(daemon, service).await?,
        }
    };
    // The watch may be behind the verdict.
    display.watch(daemon, service).await?;
    check(&display)?;
    display.draw()?;
    display.finish(&decided, shown)
}

struct Display {
    progress: Progress,
    screen: Screen,
    warnings: TaskWarnings,
    is_verifying: bool,
}

impl Display {
    /// Opens a watch, and replaces the known tasks with its snapshot.
    async fn watch(
        &mut self,
        daemon: &Daemon,
        service: &Service,
    ) -> Result<Streaming<WatchMessage>> {
        retry::across_failover(async || {
            let mut stream = open(daemon, vec![service.id.clone()]).await?;
            self.progress.forget_tasks();
            loop {
                let message = stream.message().await?.ok_or(Failure::ConnectionLost)?;
                message
                    .events
                    .into_iter()
                    .for_each(|event| self.progress.take(event));
                if message.snapshot_done {
                    return Ok(stream);
                }
            }
        })
        .await
    }

    /// Draws the tasks, and returns whether all of them run. Fails if the managers have given up.
    fn draw(&mut self) -> Result<bool> {
        for text in self.warnings.unseen(self.progress.current_tasks()) {
            self.screen.warn(&text);
        }
        self.progress.end().map_err(Failure::Plain)?;
        if let Some(why) = self.progress.rollback_reason() {
            self.screen.draw("rollback", &format!("rollback: {why}"))?;
        }
        let view = self.progress.view();
        for (name, text) in &view.lines {
            self.screen.draw(name, text)?;
        }
        Ok(view.converged)
    }

    /// Shows the time that is `left` of the monitor period. Counts down only on a terminal.
    fn verify(&mut self, left: Option<Duration>, looks_converged: bool) -> Result {
        let was_verifying = self.is_verifying;
        self.is_verifying = looks_converged && (was_verifying || left.is_some());
        match left.map(|it| it.as_secs_f64().ceil()) {
            Some(seconds) if !was_verifying || self.screen.terminal.is_some() => self.screen.draw(
                "verify",
                &format!("verify: Waiting {seconds} seconds to verify that tasks are stable..."),
            ),
            None if was_verifying && !looks_converged => {
                self.screen.draw("verify", "verify: Detected task failure")
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self, decided: &AssessServicesResponse, shown: &str) -> Result {
        if decided.services.is_empty() {
            return Err(format!("service {shown} was removed").into());
        }
        if decided.verdict() == RunVerdict::Fails {
            let why = || {
                format!(
                    "service {}; `swarm why {shown}` has details",
                    decided.failure
                )
            };
            return Err(self.progress.hook_failure().unwrap_or_else(why).into());
        }
        let text = if self.progress.is_job() {
            "job complete".to_owned()
        } else {
            format!("verify: Service {shown} converged")
        };
        if !self.progress.awaits_first_run() {
            self.screen.draw("verify", &text)?;
        }
        match self.progress.rollback_reason() {
            Some(why) => Err(format!("service rolled back: {why}").into()),
            None => Ok(()),
        }
    }
}

/// Watches all services, and the tasks and hooks of these.
pub async fn open(daemon: &Daemon, service_ids: Vec<String>) -> Result<Streaming<WatchMessage>> {
    let request = WatchRequest {
        kinds: vec![ObjectKind::Service.into(), ObjectKind::Task.into()],
        ids: Vec::new(),
        service_ids,
        with_one_offs: true,
        ..WatchRequest::default()
    };
    let watch = async || Ok(daemon.control().watch(request.clone()).await?.into_inner());
    retry::across_failover(watch).await
}
