//! Describes updates of services for the journal. Pure.

use swarm_proto::difference::{Difference, REPLACES_TASKS};
use swarm_proto::settings::FORCED_UPDATES;
use swarm_proto::v1::{
    FileReference, FileSpec, JobRun, RunState, Service, ServiceSpec, UpdateState, UpdateStatus,
};
use swarm_store::{Change, Event};

/// Lists what differs between two versions of a service, which is part of `change`.
pub(super) fn changes(old: &Service, new: &Service, change: &Change) -> Vec<String> {
    let mut parts = Vec::new();
    if let (Some(before), Some(after)) = (&old.spec, &new.spec) {
        let is_rollback = new.rolled_back && old.revision != new.revision;
        parts.extend(is_rollback.then(|| "rollback".to_owned()));
        let Difference {
            mut changes,
            replaces_tasks,
        } = Difference::between(before, after, &*change.state);
        // The counter's value means nothing. The entry says why it was raised instead.
        changes.retain(|one| one.label != FORCED_UPDATES);
        parts.extend(changes.iter().map(|one| one.redacted()));
        if !is_rollback && !after.is_job() && force_update(after) > force_update(before) {
            parts.push(restart_cause(after, change));
        } else if replaces_tasks && !after.is_job() {
            // A job's entry names the new run instead.
            parts.push(REPLACES_TASKS.to_owned());
        }
    }
    let state = |service: &Service| service.update_status.as_ref().map(UpdateStatus::state);
    if state(old) != state(new) {
        parts.extend(new.update_status.as_ref().and_then(update_progress));
    }
    let runs = new.runs.iter().filter(|run| !old.runs.contains(run));
    parts.extend(runs.filter_map(run_progress));
    let problem = |service: &Service| service.reason.as_ref().map(|why| why.message.clone());
    parts.extend(problem(new).filter(|_| problem(old) != problem(new)));
    parts
}

fn force_update(spec: &ServiceSpec) -> u64 {
    spec.task.as_ref().map_or(0, |task| task.force_update)
}

/// Says why all tasks are replaced. New data of a secret or config is in the same transaction.
fn restart_cause(spec: &ServiceSpec, change: &Change) -> String {
    let container = spec.container();
    let renewed = change.events.iter().filter_map(|event| {
        let (files, old, new) = match event {
            Event::Secret { old, new } => (
                &container?.secrets,
                &old.as_ref()?.spec,
                &new.as_ref()?.spec,
            ),
            Event::Config { old, new } => (
                &container?.configs,
                &old.as_ref()?.spec,
                &new.as_ref()?.spec,
            ),
            _ => return None,
        };
        let FileReference { name, .. } = files.iter().find(|file| file.id == event.id())?;
        let is_renewed = content(old.as_ref()?) != content(new.as_ref()?);
        is_renewed.then(|| format!("{} {name}", event.kind().word()))
    });
    let renewed: Vec<String> = renewed.collect();
    if renewed.is_empty() {
        "forced restart".to_owned()
    } else {
        format!("restart for the new data of {}", renewed.join(" and "))
    }
}

fn content(spec: &FileSpec) -> (&[u8], &str) {
    (&spec.data, &spec.template_driver)
}

fn update_progress(status: &UpdateStatus) -> Option<String> {
    let (progress, has_cause) = match status.state() {
        UpdateState::Unspecified => return None,
        UpdateState::Updating => ("update started", false),
        UpdateState::Paused => ("update paused", true),
        UpdateState::Completed => ("update completed", false),
        UpdateState::RollbackStarted => ("rollback started", true),
        UpdateState::RollbackPaused => ("rollback paused", true),
        UpdateState::RollbackCompleted => ("rollback completed", false),
    };
    let message = &status.message;
    Some(if has_cause && !message.is_empty() {
        if message.starts_with(progress) {
            message.clone()
        } else {
            format!("{progress} ({message})")
        }
    } else {
        progress.to_owned()
    })
}

/// Describes a run that has begun or ended. A scheduled start and a success need no text, because
/// the run's tasks have their own events.
fn run_progress(run: &JobRun) -> Option<String> {
    let number = run.number;
    match run.state() {
        RunState::Running if run.due_at.is_none() => Some(format!("run {number} started")),
        RunState::Running | RunState::Complete => None,
        RunState::Failed => Some(format!("run {number} failed")),
        RunState::Replaced => Some(format!("run {number} replaced")),
        RunState::Skipped => {
            Some("run skipped because the previous run is still active".to_owned())
        }
    }
}
