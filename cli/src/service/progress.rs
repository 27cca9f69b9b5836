//! The progress of `service create`, `update` and `scale`: follows the cluster's
//! events until the service has converged and stayed so for a while.
//!
//! [`Progress`] is pure: events in, lines out. [`wait`] feeds and draws it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Object, ObjectKind, RestartCondition, RunState, Service, ServiceSpec, Task, TaskState,
    UpdateState, UpdateStatus, WatchAction, WatchEvent, WatchMessage, WatchRequest, object,
};
use swarm_proto::{defaults, task_state};
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use super::common;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;
use crate::tasks::{closed_ports, trouble, up_to_date};

/// Up to so many slots have a bar of their own.
const BARS_MAX: u64 = 20;
const BAR: usize = 50;
/// A watch that was lost (a manager stops, the leader changes) is opened again for so long.
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// States that a task passes on its way, in order.
const WAY: [TaskState; 9] = [
    TaskState::New,
    // Docker's "allocated", which has no counterpart, keeps its place in the bar.
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
];

/// What is known of one service.
#[derive(Debug)]
struct Progress {
    /// Nothing older than this version counts.
    version: u64,
    id: String,
    service: Option<Service>,
    tasks: BTreeMap<String, Task>,
    removed: bool,
    /// Number of the spec that is waited for.
    revision: u64,
    /// Why an update was taken back.
    failure: String,
}

/// What to show, and whether there is anything left to wait for.
#[derive(Debug, Default, PartialEq, Eq)]
struct View {
    /// Lines by name, in order.
    lines: Vec<(String, String)>,
    converged: bool,
}

impl Progress {
    fn new(service: &Service) -> Self {
        Self {
            version: super::version(service),
            id: service.id.clone(),
            service: None,
            tasks: BTreeMap::new(),
            removed: false,
            revision: service.revision,
            failure: String::new(),
        }
    }

    fn take(&mut self, event: WatchEvent) {
        let gone = event.action() == WatchAction::Remove;
        match event.object.and_then(|Object { object }| object) {
            Some(object::Object::Service(service)) if service.id == self.id => {
                self.removed |= gone;
                if super::version(&service) >= self.version {
                    self.service = Some(service);
                }
            }
            Some(object::Object::Task(task)) if task.service_id == self.id => {
                if gone {
                    self.tasks.remove(&task.id);
                } else {
                    self.tasks.insert(task.id.clone(), task);
                }
            }
            _ => {}
        }
    }

    /// How long it must stay converged.
    fn monitor(&self) -> Duration {
        if self.is_job() {
            return Duration::ZERO;
        }
        let update = self
            .service
            .as_ref()
            .and_then(|service| service.spec.as_ref()?.update);
        let monitor = update.and_then(|update| update.monitor);
        monitor.map_or(defaults::UPDATE_MONITOR, |monitor| {
            Duration::try_from(monitor).unwrap_or_default()
        })
    }

    /// A job that has not run yet, and has a schedule.
    fn waits_for_its_time(&self) -> bool {
        let service = self.service.as_ref();
        self.is_job() && service.is_some_and(|service| service.present_run().is_none())
    }

    fn is_job(&self) -> bool {
        let spec = self
            .service
            .as_ref()
            .and_then(|service| service.spec.as_ref());
        spec.is_some_and(ServiceSpec::is_job)
    }

    /// What stops the wait.
    fn end(&self) -> std::result::Result<(), String> {
        if self.removed {
            return Err(format!("service {} was removed", self.id));
        }
        let run = self.service.as_ref().and_then(Service::present_run);
        if let Some(run) = run.filter(|run| run.state() == RunState::Failed) {
            let mut tasks = self.tasks.values().filter(|task| task.run == run.number);
            let why = tasks.find_map(|task| Some(trouble(task)).filter(|why| !why.is_empty()));
            return Err(format!("job failed: {}", why.unwrap_or_default()));
        }
        let update = self
            .service
            .as_ref()
            .and_then(|service| service.update_status.as_ref());
        match update.filter(|update| self.of_this_spec(update)) {
            Some(update) if update.state() == UpdateState::Paused => Err(format!(
                "service update paused: {}",
                self.with_cause(update)
            )),
            Some(update) if update.state() == UpdateState::RollbackPaused => Err(format!(
                "service rollback paused: {}",
                self.with_cause(update)
            )),
            _ => Ok(()),
        }
    }

    /// The message names a task: with what that has died of.
    fn with_cause(&self, update: &UpdateStatus) -> String {
        let mut tasks = self.tasks.values();
        let cause = tasks
            .find(|task| update.message.contains(&task.id))
            .map(trouble);
        match cause.filter(|cause| !cause.is_empty()) {
            Some(cause) => format!("{}: {cause}", update.message),
            None => update.message.clone(),
        }
    }

    /// The update has failed, and the version before it was put back: why, as far as it was seen.
    fn gone_back(&mut self) -> Option<&str> {
        let service = self.service.as_ref()?;
        if !service.rolled_back || service.revision <= self.revision {
            return None;
        }
        let update = service.update_status.as_ref()?;
        if update.state() == UpdateState::RollbackStarted || self.failure.is_empty() {
            self.failure = self.with_cause(update);
        }
        Some(&self.failure)
    }

    fn of_this_spec(&self, update: &UpdateStatus) -> bool {
        let spec_version = self
            .service
            .as_ref()
            .and_then(|service| service.spec_version);
        update.spec_version.is_none() || update.spec_version == spec_version
    }

    fn view(&self) -> View {
        let Some(service) = &self.service else {
            return View::default();
        };
        if self.is_job() {
            return self.view_of_job(service);
        }
        let wanted = service.spec.as_ref().map_or(Some(1), common::replicas);
        // Each place (slot or node) with its newest wanted task.
        let mut places: BTreeMap<(u64, &str), &Task> = BTreeMap::new();
        let live: Vec<_> = self.tasks.values().filter(|task| is_live(task)).collect();
        for &task in &live {
            let place = place(task);
            let newer = places
                .get(&place)
                .is_none_or(|old| created(task) > created(old));
            if newer {
                places.insert(place, task);
            }
        }
        let total = wanted.unwrap_or(places.len() as u64);
        if wanted.is_none() && total == 0 {
            // It may stay so: nodes that would take it may come later.
            let text = "overall progress: no node takes a task of it now".to_owned();
            return View {
                lines: vec![("overall".to_owned(), text)],
                converged: true,
            };
        }
        let finished = (1..=wanted.unwrap_or(0))
            .filter(|slot| !places.contains_key(&(*slot, "")) && self.has_finished(service, *slot))
            .count() as u64;
        let running = places
            .values()
            .filter(|task| state(task) == TaskState::Running && up_to_date(task, service))
            .count() as u64
            + finished;
        let mut lines = vec![(
            "overall".to_owned(),
            format!("overall progress: {running} out of {total} tasks"),
        )];
        if total <= BARS_MAX {
            match wanted {
                Some(total) => {
                    for slot in 1..=total {
                        let text = self.bar(service, places.get(&(slot, "")).copied(), (slot, ""));
                        lines.push((format!("{slot}"), format!("{slot}/{total}: {text}")));
                    }
                }
                None => {
                    for ((_, node), task) in &places {
                        let text = self.bar(service, Some(task), (0, node));
                        lines.push((
                            (*node).to_owned(),
                            format!("{}: {text}", output::short(node)),
                        ));
                    }
                }
            }
        }
        let updating = service.update_status.as_ref().is_some_and(|update| {
            let goes_on = [UpdateState::Updating, UpdateState::RollbackStarted];
            goes_on.contains(&update.state()) && self.of_this_spec(update)
        });
        View {
            lines,
            converged: running == total && live.len() as u64 + finished == total && !updating,
        }
    }

    /// How far its present run is, in Docker's words.
    fn view_of_job(&self, service: &Service) -> View {
        let spec = service.spec.clone().unwrap_or_default();
        let Some(run) = service.present_run() else {
            let when = spec.schedule.as_ref().map(super::host::show);
            let text = format!("waits for its first run: {}", when.unwrap_or_default());
            return View {
                lines: vec![("job".to_owned(), text)],
                converged: true,
            };
        };
        let of_run = || self.tasks.values().filter(|task| task.run == run.number);
        let in_state = |wanted| of_run().filter(move |task| state(task) == wanted).count() as u64;
        let places: BTreeSet<_> = of_run().map(place).collect();
        let total = common::replicas(&spec).unwrap_or(places.len() as u64);
        let (done, running) = (in_state(TaskState::Complete), in_state(TaskState::Running));
        let at_once = match spec.mode.and_then(|mode| mode.mode) {
            Some(Mode::ReplicatedJob(job)) => job.at_once().min(total - done.min(total)),
            _ => total - done.min(total),
        };
        let mut lines = vec![
            (
                "job".to_owned(),
                format!("job progress: {done} out of {total} complete"),
            ),
            (
                "active".to_owned(),
                format!("active tasks: {running} out of {at_once} tasks"),
            ),
        ];
        for at in places
            .iter()
            .take(if total <= BARS_MAX { usize::MAX } else { 0 })
        {
            let tasks = of_run().filter(|task| place(task) == *at);
            let last = tasks.max_by_key(|task| created(task));
            let text = match last {
                Some(task) if state(task) == TaskState::Complete => "complete".to_owned(),
                task => self.bar(service, task.filter(|task| is_live(task)), *at),
            };
            let name = match at {
                (0, node) => output::short(node).to_owned(),
                (slot, _) => format!("{slot}/{total}"),
            };
            lines.push((name.clone(), format!("{name}: {text}")));
        }
        View {
            lines,
            converged: run.state() == RunState::Complete,
        }
    }

    /// Its work is done, and the service wants no other task in its place.
    fn has_finished(&self, service: &Service, slot: u64) -> bool {
        let spec = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        let restart = spec.and_then(|task| task.restart.as_ref());
        let again = restart.map_or(RestartCondition::Any, |restart| restart.condition());
        let here = self.tasks.values().filter(|task| task.slot == slot);
        let last = here.max_by_key(|task| created(task));
        again != RestartCondition::Any
            && last.is_some_and(|task| {
                let ended = state(task);
                let done = ended == TaskState::Complete
                    || (ended == TaskState::Failed && again == RestartCondition::None);
                done && up_to_date(task, service)
            })
    }

    fn bar(&self, service: &Service, task: Option<&Task>, at: (u64, &str)) -> String {
        let error = match task {
            Some(task) if state(task) == TaskState::Running => String::new(),
            Some(task) if !trouble(task).is_empty() => trouble(task),
            // It waits for its turn after one that has failed.
            _ => self
                .tasks
                .values()
                .filter(|old| place(old) == at && !is_live(old) && up_to_date(old, service))
                .max_by_key(|old| created(old))
                .map(trouble)
                .unwrap_or_default(),
        };
        if !error.is_empty() {
            // When it is tried again changes all the time; `service ps` says it.
            let what = error.split(" (tried again after").next();
            return what.unwrap_or_default().to_owned();
        }
        let Some(task) = task else {
            return String::new();
        };
        let state = state(task);
        let rank = WAY
            .iter()
            .rposition(|step| *step == state)
            .map_or(WAY.len(), |place| {
                if state == TaskState::New {
                    1
                } else {
                    place + 1
                }
            });
        let done = BAR * rank / WAY.len();
        format!(
            "{:<9} [{}>{}]",
            task_state::name(state),
            "=".repeat(done),
            " ".repeat(BAR - done)
        )
    }
}

fn state(task: &Task) -> TaskState {
    task.status
        .as_ref()
        .map_or(TaskState::New, |status| status.state())
}

/// The cluster wants it, and it has not ended.
fn is_live(task: &Task) -> bool {
    task.desired_state() <= TaskState::Running && !task_state::is_terminal(state(task))
}

fn place(task: &Task) -> (u64, &str) {
    (task.slot, if task.slot == 0 { &task.node_id } else { "" })
}

fn created(task: &Task) -> (i64, i32, u64) {
    let meta = task.meta.unwrap_or_default();
    let at = meta.created_at.unwrap_or_default();
    (at.seconds, at.nanos, meta.version.unwrap_or_default().index)
}

/// Lines that are drawn again in place on a terminal, and one after the other elsewhere.
struct Screen {
    terminal: Option<usize>,
    quiet: bool,
    drawn: Vec<(String, String)>,
}

impl Screen {
    fn new(quiet: bool) -> Self {
        let width = terminal_size::terminal_size().map(|(width, _)| usize::from(width.0));
        Self {
            terminal: std::io::stdout().is_terminal().then(|| width.unwrap_or(80)),
            quiet,
            drawn: Vec::new(),
        }
    }

    fn draw(&mut self, name: &str, text: &str) -> Result {
        if self.quiet {
            return Ok(());
        }
        // Before it is cut to the width of the terminal.
        let text = &*swarm_text::escape(text);
        let place = self.drawn.iter().position(|(known, _)| known == name);
        if let Some(place) = place
            && self.drawn[place].1 == text
        {
            return Ok(());
        }
        match (self.terminal, place) {
            (None, _) => {
                if !text.is_empty() {
                    output::line(text)?;
                }
            }
            (Some(width), None) => output::line(&cut(text, width))?,
            (Some(width), Some(place)) => {
                let up = self.drawn.len() - place;
                output::print(&output::Text::overwrite(up, &cut(text, width)))?;
            }
        }
        match place {
            Some(place) => text.clone_into(&mut self.drawn[place].1),
            None => self.drawn.push((name.to_owned(), text.to_owned())),
        }
        Ok(())
    }
}

fn cut(text: &str, width: usize) -> String {
    if text.chars().count() < width {
        return text.to_owned();
    }
    let begin: String = text.chars().take(width.saturating_sub(2)).collect();
    begin + "…"
}

/// Shows the service's progress until it has converged and stayed so. `shown` is what
/// the user calls it; `quiet` waits without a word. Ctrl-C ends the wait, not the work.
pub async fn wait(daemon: &Daemon, service: &Service, shown: &str, quiet: bool) -> Result {
    tokio::select! {
        done = follow(daemon, service, shown, Screen::new(quiet)) => {
            done?;
            let closed = closed_ports(service, daemon).await.unwrap_or_default();
            closed.iter().for_each(|text| output::warn(text));
            if let Some(why) = unmounted_volume(service, daemon).await {
                output::warn(&format!("service {}: {why}", service.name()));
            }
            Ok(())
        }
        _ = tokio::signal::ctrl_c() => {
            output::line("Operation continuing in background.")?;
            output::line(&format!("Use `swarm service ps {shown}` to check progress."))
        }
    }
}

/// Returns what a running task reports of a `VOLUME` of its image that has no mount.
async fn unmounted_volume(service: &Service, daemon: &Daemon) -> Option<String> {
    let request = swarm_proto::v1::ListTasksRequest {
        services: vec![service.id.clone()],
        ..Default::default()
    };
    let tasks = daemon.tasks(request).await.ok()?.into_iter();
    let mut reasons = tasks.filter_map(|task| task.status?.reason);
    let found = reasons.find(|reason| reason.code == swarm_proto::volumes::UNMOUNTED_VOLUME);
    found.map(|reason| reason.message)
}

async fn follow(daemon: &Daemon, service: &Service, shown: &str, mut screen: Screen) -> Result {
    let mut since: Option<Instant> = None;
    loop {
        let mut progress = Progress::new(service);
        let mut stream = open(daemon, &service.id).await?;
        // Nothing is known before the snapshot is complete.
        let mut complete = false;
        loop {
            if complete {
                progress.end().map_err(Failure::Plain)?;
                let gone_back = progress.gone_back().map(str::to_owned);
                if let Some(why) = &gone_back {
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
                        if !progress.waits_for_its_time() {
                            screen.draw("verify", &text)?;
                        }
                        return match gone_back {
                            Some(why) => Err(format!("service rolled back: {why}").into()),
                            None => Ok(()),
                        };
                    }
                    (true, _) => {
                        let began = *since.get_or_insert_with(Instant::now);
                        let left = monitor.saturating_sub(began.elapsed()).as_secs_f64().ceil();
                        // Elsewhere than on a terminal the seconds are not counted down.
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
            // While it is to stay converged: at the next full second, for the countdown.
            let tick =
                since.map(|since| since + Duration::from_secs(since.elapsed().as_secs() + 1));
            let message = tokio::select! {
                message = stream.message() => message,
                () = tokio::time::sleep_until(tick.unwrap_or_else(Instant::now)), if tick.is_some() => continue,
            };
            match message {
                Ok(Some(WatchMessage {
                    events,
                    snapshot_done,
                    ..
                })) => {
                    complete |= snapshot_done;
                    events.into_iter().for_each(|event| progress.take(event));
                }
                // The manager has gone, or we were too slow: from the start.
                Ok(None) => break,
                Err(status) if retryable(&status) => break,
                Err(status) => return Err(status.into()),
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn open(daemon: &Daemon, id: &str) -> Result<Streaming<WatchMessage>> {
    let request = WatchRequest {
        kinds: vec![ObjectKind::Service.into(), ObjectKind::Task.into()],
        ids: Vec::new(),
        service_ids: vec![id.to_owned()],
        resume_from: 0,
    };
    let began = Instant::now();
    loop {
        match daemon.control().watch(request.clone()).await {
            Ok(stream) => return Ok(stream.into_inner()),
            Err(status) if retryable(&status) && began.elapsed() < RETRY_FOR => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Err(status) => return Err(status.into()),
        }
    }
}

fn retryable(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::OutOfRange | Code::Unknown | Code::Aborted
    )
}

// The heartbeat says how long a manager may be gone before anybody minds; the wait for one is longer.
const _: () = assert!(
    RETRY_FOR.as_secs() > defaults::HEARTBEAT.as_secs() * defaults::HEARTBEATS_MISSED as u64
);

#[cfg(test)]
mod tests;
