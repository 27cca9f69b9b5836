//! Turns store changes into journal entries with readable descriptions. Pure.

use std::time::Duration;

use swarm_manager::control::shown;
use swarm_manager::orchestrator::view::is_wanted;
use swarm_proto::difference::REPLACES_TASKS;
use swarm_proto::task_restart::KILLED_AFTER_GRACE;
use swarm_proto::task_state;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{
    Happening, JournalEntry, Meta, Object, ObjectKind, Service, Task, TaskAccess, object,
    task_access,
};
use swarm_store::{AnyObject, Change, Event, State};

use super::{assets, nodes, objects, services, volumes};
use crate::display;
use crate::why::ending;

/// Internal object kinds, which are not journalled.
const INTERNAL_KINDS: [ObjectKind; 3] = [
    ObjectKind::StackRevision,
    ObjectKind::StagedPart,
    ObjectKind::DataCopy,
];
/// Maximum number of changed settings that one entry lists.
const CHANGES_SHOWN: usize = 50;

/// Returns one entry for each object in `change`, or for its access. `now` is used if the change has no timestamp.
pub fn entries(change: &Change, now: Duration) -> impl Iterator<Item = JournalEntry> + '_ {
    let now = change.at.as_ref().map_or(now, since_epoch);
    let events = change.events.iter();
    let access = change.access.as_ref().map(|it| of_access(it, change, now));
    events
        .filter_map(move |event| entry(event, change, now))
        .chain(access)
}

fn of_access(access: &TaskAccess, change: &Change, now: Duration) -> JournalEntry {
    let (action, subject) = match access.kind() {
        task_access::Kind::Exec => ("exec", access.program.as_str()),
        task_access::Kind::Attach => ("attach", "the main process"),
    };
    let mut detail = subject.to_owned();
    if access.terminal {
        detail += " in a terminal";
    }
    if access.delay_seconds > 0 {
        let seconds = access.delay_seconds;
        detail += &format!(" ({seconds}s earlier, while no manager was reachable)");
    }
    let happening = Happening {
        at: Some(timestamp(now)),
        kind: ObjectKind::Task.into(),
        id: access.task_id.clone(),
        name: access.task_name.clone(),
        action: action.to_owned(),
        detail,
        node: change.state.hostname_of(&access.node_id).to_owned(),
        service_id: access.service_id.clone(),
        node_id: access.node_id.clone(),
        index: change.index,
        author: change.author.as_deref().cloned(),
    };
    JournalEntry {
        event: Some(happening),
        before: None,
    }
}

fn entry(event: &Event, change: &Change, now: Duration) -> Option<JournalEntry> {
    let (state, index) = (&*change.state, change.index);
    if INTERNAL_KINDS.contains(&event.kind()) {
        return None;
    }
    let (before, after) = (event.before(), event.after());
    let author = change.author.as_deref().filter(|_| !is_side_effect(event));
    let (action, detail) = describe(event, change)?;
    let subject = after.as_ref().or(before.as_ref())?;
    let mut happening = Happening {
        at: Some(time(after.as_ref(), now)),
        kind: event.kind().into(),
        id: event.id().to_owned(),
        name: name(state, subject),
        action,
        detail: swarm_text::secrets::mask(&detail).into_owned(),
        index,
        author: author.cloned(),
        ..Happening::default()
    };
    if let AnyObject::Task(task) = subject {
        happening.service_id.clone_from(&task.service_id);
        happening.node_id.clone_from(&task.node_id);
        if !task.node_id.is_empty() {
            state
                .hostname_of(&task.node_id)
                .clone_into(&mut happening.node);
        }
    }
    if let AnyObject::ClusterVolume(volume) = subject {
        happening.node_id.clone_from(&volume.node_id);
        happening.node.clone_from(&volume.hostname);
    }
    let before = before.as_ref().map(|it| stored_form(it, after.is_none()));
    Some(JournalEntry {
        event: Some(happening),
        before,
    })
}

/// Returns the action and the detail text of an event, or `None` if users need not see it.
fn describe(event: &Event, change: &Change) -> Option<(String, String)> {
    let state = &*change.state;
    Some(match (event, event.before(), event.after()) {
        (Event::ClusterVolume { old, new }, ..) => {
            let by_user = change.author.is_some();
            let (action, detail) =
                volumes::of_volume(state, old.as_deref(), new.as_deref(), by_user)?;
            (action.to_owned(), detail)
        }
        (Event::VolumeMove { old, new }, ..) => {
            let (action, detail) = volumes::of_move(state, old.as_deref(), new.as_deref())?;
            (action.to_owned(), detail)
        }
        (Event::VolumeRestore { old, new }, ..) => {
            let (action, detail) = volumes::of_restore(old.as_deref(), new.as_deref())?;
            (action.to_owned(), detail)
        }
        (
            Event::Certificate {
                old,
                new: Some(new),
            },
            ..,
        ) => assets::of_certificate(old.as_deref(), new)?,
        (
            Event::ClusterImage {
                old,
                new: Some(new),
            },
            ..,
        ) => assets::of_image(state, old.as_deref(), new)?,
        (_, None, _) => ("create".to_owned(), made(event, state)),
        (_, _, None) => ("remove".to_owned(), String::new()),
        (
            Event::Task {
                old: Some(old),
                new: Some(new),
            },
            ..,
        ) => of_task(state, old, new)?,
        _ => of_update(event, change)?,
    })
}

/// Returns the former state of an object as the journal keeps it.
fn stored_form(before: &AnyObject, is_removed: bool) -> Object {
    let mut before = shown(before);
    // Save space by omitting a task's spec, which never changes, from every journal entry except
    // the one for the task's removal.
    if !is_removed && let Some(object::Object::Task(task)) = &mut before.object {
        task.spec = None;
        task.service_annotations = None;
        task.endpoint = None;
    }
    before
}

/// Returns the action and detail text for the update of an object with settings. The text is empty
/// if the cluster has changed only its own bookkeeping.
fn of_update(event: &Event, change: &Change) -> Option<(String, String)> {
    let mut action = "update";
    let parts = match event {
        Event::Node { old, new } => {
            let parts;
            (action, parts) = nodes::update(old.as_ref()?, new.as_ref()?);
            parts
        }
        Event::Service { old, new } => services::changes(old.as_ref()?, new.as_ref()?, change),
        Event::Cluster { old, new } => {
            let (old, new) = (old.as_ref()?, new.as_ref()?);
            let parts = objects::cluster(old, new);
            // The records of backups and notifications are no events.
            let is_record =
                old.last_backup != new.last_backup || old.notifications != new.notifications;
            (!parts.is_empty() || !is_record).then_some(parts)?
        }
        Event::Network { old, new } => objects::network(old.as_ref()?, new.as_ref()?),
        Event::ClusterContainer { old, new } => objects::container(old.as_ref()?, new.as_ref()?),
        Event::Secret { old, new } => {
            objects::file(old.as_ref()?.spec.as_ref(), new.as_ref()?.spec.as_ref())
        }
        Event::Config { old, new } => {
            objects::file(old.as_ref()?.spec.as_ref(), new.as_ref()?.spec.as_ref())
        }
        _ => Vec::new(),
    };
    let by_user = change.author.is_some() && !is_side_effect(event);
    let detail = if parts.is_empty() && action == "update" && by_user {
        "no settings changed".to_owned()
    } else {
        listed(parts)
    };
    Some((action.to_owned(), detail))
}

/// Joins the first changes. The mark of replaced tasks comes last, and is never cut off.
fn listed(parts: Vec<String>) -> String {
    let (mut marks, changes): (Vec<_>, Vec<_>) =
        parts.into_iter().partition(|part| part == REPLACES_TASKS);
    if !changes.is_empty() {
        marks.insert(0, display::short_list(&changes, CHANGES_SHOWN));
    }
    marks.join(", ")
}

/// Whether the event only gives a node its address on the ingress network, or takes it away. That
/// happens within a user's change to published ports.
fn is_side_effect(event: &Event) -> bool {
    matches!(event, Event::Node { old: Some(old), new: Some(new) }
        if old.ingress != new.ingress && old.spec == new.spec)
}

/// Returns an object's display name.
pub(crate) fn name(state: &State, subject: &AnyObject) -> String {
    match subject {
        AnyObject::Task(task) => display::task(state, task),
        AnyObject::Node(node) => node.hostname().to_owned(),
        AnyObject::Service(service) => service.name().to_owned(),
        AnyObject::Network(network) => network.name().to_owned(),
        AnyObject::Secret(secret) => secret.name().to_owned(),
        AnyObject::Config(config) => config.name().to_owned(),
        AnyObject::ClusterContainer(container) => container.name.clone(),
        AnyObject::ClusterVolume(volume) => volume.name().to_owned(),
        AnyObject::VolumeMove(moving) => moving.names(),
        AnyObject::DataCopy(copy) => copy.volume_name.clone(),
        AnyObject::VolumeRestore(restore) => restore.names(),
        AnyObject::Certificate(certificate) => certificate.host.clone(),
        AnyObject::ClusterImage(image) => image.short_name().to_owned(),
        AnyObject::Cluster(_) => "the cluster".to_owned(),
        AnyObject::StackRevision(_) | AnyObject::StagedPart(_) => String::new(),
    }
}

fn meta(subject: &AnyObject) -> Option<&Meta> {
    match subject {
        AnyObject::Task(task) => task.meta.as_ref(),
        AnyObject::Node(node) => node.meta.as_ref(),
        AnyObject::Service(service) => service.meta.as_ref(),
        AnyObject::Network(network) => network.meta.as_ref(),
        AnyObject::Secret(secret) => secret.meta.as_ref(),
        AnyObject::Config(config) => config.meta.as_ref(),
        AnyObject::ClusterContainer(container) => container.meta.as_ref(),
        AnyObject::ClusterVolume(volume) => volume.meta.as_ref(),
        AnyObject::VolumeMove(moving) => moving.meta.as_ref(),
        AnyObject::DataCopy(copy) => copy.meta.as_ref(),
        AnyObject::VolumeRestore(restore) => restore.meta.as_ref(),
        AnyObject::Certificate(certificate) => certificate.meta.as_ref(),
        AnyObject::ClusterImage(image) => image.meta.as_ref(),
        AnyObject::Cluster(cluster) => cluster.meta.as_ref(),
        AnyObject::StackRevision(_) | AnyObject::StagedPart(_) => None,
    }
}

fn time(after: Option<&AnyObject>, now: Duration) -> prost_types::Timestamp {
    let at = after
        .and_then(meta)
        .and_then(|meta| meta.updated_at.or(meta.created_at));
    at.unwrap_or_else(|| timestamp(now))
}

fn made(event: &Event, state: &State) -> String {
    match event {
        Event::Service { new: Some(new), .. } => image(new).to_owned(),
        Event::Network { new: Some(new), .. } => {
            let policy = new.policy();
            let rules = policy.iter().flat_map(|policy| &policy.allow);
            let rules: Vec<String> = rules.map(|rule| format!("rule {rule}")).collect();
            display::short_list(&rules, CHANGES_SHOWN)
        }
        Event::Task { new: Some(new), .. } if !new.node_id.is_empty() => {
            format!("for {}", state.hostname_of(&new.node_id))
        }
        _ => String::new(),
    }
}

fn image(service: &Service) -> &str {
    let container = service.container();
    container.map_or("", |container| display::image(&container.image))
}

/// Returns the action and detail text for a task update, or `None` if the update changes nothing
/// that users need to see.
fn of_task(state: &State, old: &Task, new: &Task) -> Option<(String, String)> {
    let err = |task: &Task| {
        task.status
            .as_ref()
            .map_or_else(String::new, |status| status.err.clone())
    };
    if old.state() != new.state() {
        let word = task_state::name(new.state()).to_owned();
        let detail = if task_state::is_terminal(new.state()) {
            if new.state() != swarm_proto::v1::TaskState::Shutdown {
                new.oom_report().unwrap_or_else(|| ending(new).1)
            } else {
                new.reason()
                    .filter(|it| it.code == KILLED_AFTER_GRACE)
                    .map(|it| it.message.clone())
                    .unwrap_or_default()
            }
        } else if err(old) != err(new) && !err(new).is_empty() {
            err(new)
        } else if old.node_id.is_empty() && !new.node_id.is_empty() {
            format!("on {}", state.hostname_of(&new.node_id))
        } else {
            new_volume_warning(old, new).unwrap_or_default()
        };
        return Some((word, detail));
    }
    let health = |task: &Task| task.status.as_ref().is_some_and(|status| status.healthy);
    if err(old) != err(new) {
        return Some(("update".to_owned(), err(new)));
    }
    if let Some(warning) = new_volume_warning(old, new) {
        return Some(("update".to_owned(), warning));
    }
    if let Some(kills) = new
        .oom_report()
        .filter(|it| Some(it) != old.oom_report().as_ref())
    {
        return Some(("oom".to_owned(), kills));
    }
    if health(old) != health(new) {
        let word = if health(new) { "healthy" } else { "unhealthy" };
        return Some((word.to_owned(), String::new()));
    }
    if new.moving && !old.moving {
        return Some(("moving".to_owned(), "to rebalance the nodes".to_owned()));
    }
    // Report only a request to stop. Any other change of the desired state is followed immediately
    // by a change of the actual state, which gets its own entry.
    let ends = is_wanted(old) && !is_wanted(new) && !task_state::is_terminal(new.state());
    ends.then(|| ("stopping".to_owned(), String::new()))
}

/// Returns the warning about a volume that the task's status has gained.
fn new_volume_warning(old: &Task, new: &Task) -> Option<String> {
    let [old, new] = [old, new].map(|task| task.status.as_ref()?.volume_warning());
    new.filter(|_| old != new).map(str::to_owned)
}

/// Returns an object's creation time since the Unix epoch.
pub(crate) fn created_at(subject: &AnyObject) -> Duration {
    let at = meta(subject).and_then(|meta| meta.created_at.as_ref());
    at.map_or(Duration::ZERO, since_epoch)
}

#[cfg(test)]
mod tests;
