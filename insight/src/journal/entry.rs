//! Turns store changes into journal entries with readable descriptions. Pure.

use std::time::Duration;

use swarm_manager::clock::{since_epoch, timestamp};
use swarm_manager::control::{differences, shown};
use swarm_manager::orchestrator::view::{availability, is_wanted};
use swarm_proto::task_state;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Cluster, Happening, JournalEntry, Meta, Node, NodeAvailability, NodeRole, NodeState, Object,
    ObjectKind, Service, Task, UpdateState, object,
};
use swarm_store::{AnyObject, Change, Event, State};

use super::volumes;
use crate::display;
use crate::why::ending;

/// Internal object kinds, which are not journalled.
const INTERNAL_KINDS: [ObjectKind; 2] = [ObjectKind::StackRevision, ObjectKind::StagedPart];

/// Returns one entry for each object in `change`. `now` is used if the change has no timestamp.
pub fn entries(change: &Change, now: Duration) -> impl Iterator<Item = JournalEntry> + '_ {
    let now = change.at.as_ref().map_or(now, since_epoch);
    let events = change.events.iter();
    events.filter_map(move |event| entry(event, change, now))
}

fn entry(event: &Event, change: &Change, now: Duration) -> Option<JournalEntry> {
    let (state, index) = (&*change.state, change.index);
    if INTERNAL_KINDS.contains(&event.kind()) {
        return None;
    }
    let (before, after) = (event.before(), event.after());
    let (action, detail) = match (event, &before, &after) {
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
        (_, None, _) => ("create".to_owned(), made(event, state)),
        (_, _, None) => ("remove".to_owned(), String::new()),
        (
            Event::Task {
                old: Some(old),
                new: Some(new),
            },
            ..,
        ) => of_task(state, old, new)?,
        (
            Event::Node {
                old: Some(old),
                new: Some(new),
            },
            ..,
        ) => of_node(old, new),
        (
            Event::Service {
                old: Some(old),
                new: Some(new),
            },
            ..,
        ) => ("update".to_owned(), of_service(old, new)),
        (
            Event::Cluster {
                old: Some(old),
                new: Some(new),
            },
            ..,
        ) => ("update".to_owned(), of_cluster(old, new)),
        _ => ("update".to_owned(), String::new()),
    };
    let subject = after.as_ref().or(before.as_ref())?;
    let mut happening = Happening {
        at: Some(time(after.as_ref(), now)),
        kind: event.kind().into(),
        id: event.id().to_owned(),
        name: name(state, subject),
        action,
        detail,
        index,
        author: change.author.as_deref().cloned(),
        ..Happening::default()
    };
    if let AnyObject::Task(task) = subject {
        happening.service_id.clone_from(&task.service_id);
        happening.node_id.clone_from(&task.node_id);
        if !task.node_id.is_empty() {
            display::host(state, &task.node_id).clone_into(&mut happening.node);
        }
    }
    if let AnyObject::ClusterVolume(volume) = subject {
        happening.node_id.clone_from(&volume.node_id);
        happening.node.clone_from(&volume.hostname);
    }
    let mut before = before.as_ref().map(shown);
    // Save space by omitting a task's spec, which never changes, from every journal entry except
    // the one for the task's removal.
    if let (
        Some(Object {
            object: Some(object::Object::Task(task)),
        }),
        Some(_),
    ) = (&mut before, &after)
    {
        task.spec = None;
        task.service_annotations = None;
        task.endpoint = None;
    }
    Some(JournalEntry {
        event: Some(happening),
        before,
    })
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
        Event::Task { new: Some(new), .. } if !new.node_id.is_empty() => {
            format!("for {}", display::host(state, &new.node_id))
        }
        _ => String::new(),
    }
}

fn image(service: &Service) -> &str {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let container = task.and_then(|task| task.container.as_ref());
    container.map_or("", |container| display::image(&container.image))
}

/// Returns the action and detail text for a task update, or `None` if the update changes nothing
/// that users need to see.
fn of_task(state: &State, old: &Task, new: &Task) -> Option<(String, String)> {
    if old.state() != new.state() {
        let word = task_state::name(new.state()).to_owned();
        let detail = match task_state::is_terminal(new.state()) {
            true if new.state() != swarm_proto::v1::TaskState::Shutdown => ending(new).1,
            _ if old.node_id.is_empty() && !new.node_id.is_empty() => {
                format!("on {}", display::host(state, &new.node_id))
            }
            _ => new_volume_warning(old, new).unwrap_or_default(),
        };
        return Some((word, detail));
    }
    let err = |task: &Task| {
        task.status
            .as_ref()
            .map_or_else(String::new, |status| status.err.clone())
    };
    let health = |task: &Task| task.status.as_ref().is_some_and(|status| status.healthy);
    if err(old) != err(new) {
        return Some(("update".to_owned(), err(new)));
    }
    if let Some(warning) = new_volume_warning(old, new) {
        return Some(("update".to_owned(), warning));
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

fn of_node(old: &Node, new: &Node) -> (String, String) {
    let state = |node: &Node| node.status.as_ref().map(|status| status.state());
    if state(old) != state(new) {
        let word = match state(new) {
            Some(NodeState::Ready) => "ready",
            Some(NodeState::Down) => "down",
            Some(NodeState::Disconnected) => "disconnected",
            _ => "unknown",
        };
        let why = new
            .status
            .as_ref()
            .map_or("", |status| status.message.as_str());
        return (word.to_owned(), why.to_owned());
    }
    let mut parts = Vec::new();
    if availability(old) != availability(new) {
        parts.push(match availability(new) {
            NodeAvailability::Active => "availability active",
            NodeAvailability::Pause => "availability pause",
            NodeAvailability::Drain => "availability drain",
        });
    }
    if old.role() != new.role() {
        parts.push(match new.role() {
            NodeRole::Manager => "is now a manager",
            NodeRole::Worker => "is now a worker",
        });
    }
    let spec = |node: &Node| node.spec.clone().unwrap_or_default();
    if spec(old).desired_role != spec(new).desired_role {
        parts.push(if spec(new).desired_role() == NodeRole::Manager {
            "promoted"
        } else {
            "demoted"
        });
    }
    if spec(old).excused_until != spec(new).excused_until {
        parts.push(if spec(new).excused_until.is_some() {
            "swarmd upgrade started"
        } else {
            "swarmd upgrade ended"
        });
    }
    let labels = |node: &Node| node.spec.as_ref().and_then(|spec| spec.annotations.clone());
    if labels(old) != labels(new) {
        parts.push("labels");
    }
    if old.ingress != new.ingress {
        parts.push("ingress address");
    }
    if parts.is_empty() && old.description != new.description {
        parts.extend(changed_description_fields(old, new));
    }
    ("update".to_owned(), parts.join(", "))
}

/// Returns the names of the `NodeDescription` fields that differ between `old` and `new`.
fn changed_description_fields(old: &Node, new: &Node) -> Vec<&'static str> {
    let [old, new] = [old, new].map(|node| node.description.clone().unwrap_or_default());
    let fields = [
        (old.hostname != new.hostname, "hostname"),
        (old.resources != new.resources, "resources"),
        (old.engine_labels != new.engine_labels, "engine labels"),
        (old.engine_version != new.engine_version, "swarmd version"),
        (old.routes != new.routes, "routes"),
        (old.problems != new.problems, "problems"),
        (old.taken_ports != new.taken_ports, "ports in use"),
    ];
    let changed = fields.into_iter().filter(|(differs, _)| *differs);
    let mut names: Vec<&'static str> = changed.map(|(_, name)| name).collect();
    if names.is_empty() {
        names.push("description");
    }
    names
}

fn of_cluster(old: &Cluster, new: &Cluster) -> String {
    let [before, after] = [old, new].map(|cluster| cluster.root_ca.clone().unwrap_or_default());
    let changed = [
        (old.spec != new.spec, "settings"),
        (
            old.unlock_key != new.unlock_key,
            match (old.unlock_key.is_empty(), new.unlock_key.is_empty()) {
                (true, _) => "autolock on",
                (_, true) => "autolock off",
                _ => "new unlock key",
            },
        ),
        (
            old.backup_schedule != new.backup_schedule,
            if new.backup_schedule.is_some() {
                "scheduled backups on"
            } else {
                "scheduled backups off"
            },
        ),
        (
            after.next.is_some() && before.next != after.next,
            "root CA rotation started",
        ),
        (before.digest != after.digest, "new root CA"),
        (before.join_tokens != after.join_tokens, "join tokens"),
    ];
    let mut parts: Vec<String> = changed
        .iter()
        .filter(|(is, _)| *is)
        .map(|(_, what)| (*what).to_owned())
        .collect();
    for (has, has_not, word) in [(new, old, "issued"), (old, new, "revoked")] {
        for one in has
            .client_certificates
            .iter()
            .filter(|one| !has_not.client_certificates.contains(one))
        {
            parts.push(format!(
                "certificate of {} ({}) {word}",
                one.name,
                one.rights.clone().unwrap_or_default()
            ));
        }
    }
    parts.join(", ")
}

fn of_service(old: &Service, new: &Service) -> String {
    let mut parts = Vec::new();
    if image(old) != image(new) {
        parts.push(format!("image {} → {}", image(old), image(new)));
    }
    let replicas = |service: &Service| match service.spec.as_ref()?.mode?.mode? {
        Mode::Replicated(mode) => Some(mode.replicas.unwrap_or(1)),
        _ => None,
    };
    if let (Some(before), Some(after)) = (replicas(old), replicas(new))
        && before != after
    {
        parts.push(format!("replicas {before} → {after}"));
    }
    if let (Some(before), Some(after)) = (&old.spec, &new.spec)
        && before != after
    {
        if before.autoscale() != after.autoscale() {
            parts.push(after.autoscale().map_or_else(
                || "autoscaling off".to_owned(),
                |range| format!("autoscaling {}..{}", range.min, range.max),
            ));
        }
        let subject = differences(before, after);
        let rest = subject
            .split(", ")
            .filter(|part| !["image", "replicas", "other settings"].contains(part));
        parts.extend(rest.map(str::to_owned));
    }
    let update = |service: &Service| service.update_status.as_ref().map(|status| status.state());
    if update(old) != update(new) {
        parts.push(match update(new) {
            Some(UpdateState::Updating) => "update started".to_owned(),
            Some(UpdateState::Paused | UpdateState::RollbackPaused) => "update paused".to_owned(),
            Some(UpdateState::Completed) => "update completed".to_owned(),
            Some(UpdateState::RollbackStarted) => "rollback started".to_owned(),
            Some(UpdateState::RollbackCompleted) => "rollback completed".to_owned(),
            Some(UpdateState::Unspecified) | None => String::new(),
        });
    }
    parts.retain(|part| !part.is_empty());
    parts.join(", ")
}

/// Returns whether `event` matches one of the names or IDs in `refs`. An empty list matches all.
pub(crate) fn is_about(event: &Happening, refs: &[String]) -> bool {
    let mut refs = refs.iter();
    refs.len() == 0
        || refs.any(|wanted| {
            event.id.starts_with(wanted.as_str())
                // A move is named after all its volumes.
                || event.name.split(", ").any(|name| name == wanted)
                || event.node == *wanted
                || event.service_id == *wanted
                || event.node_id == *wanted
                || event
                    .name
                    .strip_prefix(wanted.as_str())
                    .is_some_and(|rest| rest.starts_with('.'))
        })
}

/// Returns an object's creation time since the Unix epoch.
pub(crate) fn created_at(subject: &AnyObject) -> Duration {
    let at = meta(subject).and_then(|meta| meta.created_at.as_ref());
    at.map_or(Duration::ZERO, since_epoch)
}
