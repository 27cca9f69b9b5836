//! Waits for a service to converge after `service create`, `update` or `scale`, and shows progress.
//!
//! [`wait`] watches the service and its tasks, feeds the events to `tracker`, and draws the
//! resulting lines on a [`Screen`].

mod tracker;

use std::time::Duration;

use swarm_proto::v1::{ObjectKind, Service, WatchMessage, WatchRequest};
use tokio::time::Instant;
use tonic::Streaming;

use self::tracker::Progress;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::screen::Screen;
use crate::tasks::closed_ports;
use crate::volume_warnings::TaskWarnings;
use crate::{output, retry};

/// Shows progress until the service has converged and stayed stable. `shown` is the name to print
/// for the service; `quiet` suppresses progress. Ctrl-C stops the wait, not the operation.
pub async fn wait(daemon: &Daemon, service: &Service, shown: &str, quiet: bool) -> Result {
    tokio::select! {
        done = follow(daemon, service, shown, Screen::new(quiet)) => {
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

/// Returns a task's warning that a `VOLUME` declared by the image has no mount, if there is one.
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

async fn follow(daemon: &Daemon, service: &Service, shown: &str, mut screen: Screen) -> Result {
    let mut since: Option<Instant> = None;
    let mut warnings = TaskWarnings::default();
    loop {
        let mut progress = Progress::new(service);
        let mut stream = open(daemon, vec![service.id.clone()]).await?;
        // The state is incomplete until the watch's initial snapshot has arrived.
        let mut complete = false;
        loop {
            if complete {
                for text in warnings.unseen(progress.current_tasks()) {
                    screen.warn(&text);
                }
                progress.end().map_err(Failure::Plain)?;
                let rollback_reason = progress.rollback_reason().map(str::to_owned);
                if let Some(why) = &rollback_reason {
                    screen.draw("rollback", &format!("rollback: {why}"))?;
                }
                let view = progress.view();
                for (name, text) in &view.lines {
                    screen.draw(name, text)?;
                }
                let monitor = progress.monitor();
                match (view.converged, since) {
                    (true, since)
                        if monitor.is_zero()
                            || since.is_some_and(|since| since.elapsed() >= monitor) =>
                    {
                        let text = match progress.is_job() {
                            true => "job complete".to_owned(),
                            false => format!("verify: Service {shown} converged"),
                        };
                        if !progress.awaits_first_run() {
                            screen.draw("verify", &text)?;
                        }
                        return match rollback_reason {
                            Some(why) => Err(format!("service rolled back: {why}").into()),
                            None => Ok(()),
                        };
                    }
                    (true, _) => {
                        let began = *since.get_or_insert_with(Instant::now);
                        let left = monitor.saturating_sub(began.elapsed()).as_secs_f64().ceil();
                        // Count down only on a terminal; elsewhere, each second would add a line.
                        let seconds = if screen.terminal.is_some() {
                            left
                        } else {
                            monitor.as_secs_f64()
                        };
                        let text = format!(
                            "verify: Waiting {seconds} seconds to verify that tasks are stable..."
                        );
                        screen.draw("verify", &text)?;
                    }
                    (false, Some(_)) => {
                        since = None;
                        screen.draw("verify", "verify: Detected task failure")?;
                    }
                    (false, None) => {}
                }
            }
            // During the stability check, wake up every full second to update the countdown.
            let tick =
                since.map(|since| since + Duration::from_secs(since.elapsed().as_secs() + 1));
            let message = tokio::select! {
                message = stream.message() => message,
                () = tokio::time::sleep_until(tick.unwrap_or_else(Instant::now)), if tick.is_some() => continue,
            };
            match message.map_err(Failure::from) {
                Ok(Some(WatchMessage {
                    events,
                    snapshot_done,
                    ..
                })) => {
                    complete |= snapshot_done;
                    events.into_iter().for_each(|event| progress.take(event));
                }
                // The manager disconnected or this client fell behind, so open a new watch.
                Ok(None) => break,
                Err(failure) if failure.is_transient() => break,
                Err(failure) => return Err(failure),
            }
        }
        tokio::time::sleep(retry::PAUSE).await;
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
