//! Reconstructs past versions of objects from the journal, in which each entry holds the changed
//! object's previous version.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_manager::control::shown;
use swarm_proto::v1::{Object, ObjectChange, ObjectKind, Task, TaskState, object};
use swarm_store::{AnyObject, State};
use tonic::Status;

use super::entry::created_at;
use super::{Journal, time_of};

/// Maximum number of changed objects in one response.
const CHANGES_MAX: usize = 10_000;

fn read_error(error: &std::io::Error) -> Status {
    Status::internal(format!("cannot read the event journal: {error}"))
}

/// Fills in the fields that the journal omits from a task, using a later version of the task.
fn with_omitted_fields(old: Object, later: Option<&Object>) -> Object {
    let (
        Some(object::Object::Task(task)),
        Some(Object {
            object: Some(object::Object::Task(later)),
        }),
    ) = (&old.object, later)
    else {
        return old;
    };
    Object::from(Task {
        spec: task.spec.clone().or_else(|| later.spec.clone()),
        service_annotations: task
            .service_annotations
            .clone()
            .or_else(|| later.service_annotations.clone()),
        endpoint: task.endpoint.clone().or_else(|| later.endpoint.clone()),
        ..task.clone()
    })
}

fn current(state: &State, kind: ObjectKind, id: &str) -> Option<AnyObject> {
    state.objects_of(kind).find(|object| object.id() == id)
}

/// Returns an object as it was at time `at`.
///
/// # Errors
/// Fails if no such object existed then, or if the journal does not reach back that far.
pub async fn object_at(
    journal: &Journal,
    state: &State,
    kind: ObjectKind,
    reference: &str,
    at: Duration,
) -> Result<Object, Status> {
    /// One item per change to the object: its ID and its version before that change.
    type Seen = Vec<(String, Option<Object>)>;
    let missing = || {
        Status::not_found(format!(
            "there was no {} {reference} at that time, according to this manager's event journal",
            kind.word()
        ))
    };
    // The journal entry of the first change after `at` holds the object as it was at `at`. Later
    // entries supply the task fields that the journal omits, such as the spec.
    let found: Arc<Mutex<Seen>> = Arc::default();
    let (sink, wanted) = (Arc::clone(&found), reference.to_owned());
    // IDs of objects to skip: they have the wanted name, but were created after `at` or had already
    // ended by then.
    let mut others = HashSet::new();
    let reading = journal.read(at, move |entry| {
        if time_of(&entry) > at
            && let Some(event) = entry.event.filter(|event| !event.is_access())
        {
            let mut found = sink.lock();
            let known = found.first().map(|(id, _)| id.clone());
            let is_it = match known {
                Some(id) => event.id == id,
                None if event.kind() != kind => false,
                None if event.name == wanted => {
                    if entry.before.as_ref().is_none_or(is_ended_task) {
                        others.insert(event.id.clone());
                    }
                    !others.contains(&event.id)
                }
                None => event.id.starts_with(&wanted),
            };
            if is_it {
                found.push((event.id, entry.before));
            }
        }
        true
    });
    reading.await.map_err(|error| read_error(&error))?;
    let found = std::mem::take(&mut *found.lock());
    let Some((id, first)) = found.first().cloned() else {
        let id = state.resolve(kind, reference).map_err(|_| missing())?;
        let object = current(state, kind, &id).filter(|object| created_at(object) <= at);
        return object.as_ref().map(shown).ok_or_else(missing);
    };
    let first = first.ok_or_else(missing)?;
    let now = current(state, kind, &id).as_ref().map(shown);
    let later = found
        .into_iter()
        .rev()
        .find_map(|(_, object)| object.filter(has_spec));
    Ok(with_omitted_fields(first, now.as_ref().or(later.as_ref())))
}

fn is_ended_task(object: &Object) -> bool {
    matches!(&object.object, Some(object::Object::Task(task)) if task.state() > TaskState::Running)
}

fn has_spec(object: &Object) -> bool {
    !matches!(&object.object, Some(object::Object::Task(task)) if task.spec.is_none())
}

/// Returns the objects that differ between `from` and `to`, with both versions.
///
/// # Errors
/// Fails if the journal cannot be read or too many objects have changed.
pub async fn changes(
    journal: &Journal,
    state: &State,
    from: Duration,
    to: Duration,
    kinds: &[ObjectKind],
) -> Result<Vec<ObjectChange>, Status> {
    /// An object's versions at `from` and at `to`. The second is recorded only if the object
    /// changed again after `to`; otherwise its current version applies.
    type Both = (Option<Object>, Option<Option<Object>>);
    let seen: Arc<Mutex<BTreeMap<(i32, String), Both>>> = Arc::default();
    let sink = Arc::clone(&seen);
    let wanted: Vec<i32> = kinds.iter().map(|kind| (*kind).into()).collect();
    let reading = journal.read(from, move |entry| {
        let mut seen = sink.lock();
        let at = time_of(&entry);
        let event = entry.event.filter(|event| !event.is_access());
        if let Some(event) = event.filter(|event| wanted.contains(&event.kind)) {
            let key = (event.kind, event.id);
            if at > to {
                if let Some((_, later)) = seen.get_mut(&key) {
                    later.get_or_insert(entry.before);
                }
            } else if at > from {
                seen.entry(key).or_insert((entry.before, None));
            }
        }
        seen.len() <= CHANGES_MAX
    });
    reading.await.map_err(|error| read_error(&error))?;
    let seen = std::mem::take(&mut *seen.lock());
    if seen.len() > CHANGES_MAX {
        return Err(Status::resource_exhausted(format!(
            "more than {CHANGES_MAX} objects have changed: use a shorter time range"
        )));
    }
    let mut now: BTreeMap<(i32, String), AnyObject> = BTreeMap::new();
    for kind in kinds {
        let objects = state.objects_of(*kind);
        let changed =
            objects.filter(|object| seen.contains_key(&((*kind).into(), object.id().to_owned())));
        now.extend(changed.map(|object| (((*kind).into(), object.id().to_owned()), object)));
    }
    let changes = seen.into_iter().map(|(key, (before, later))| {
        let after = match later {
            Some(then) => then,
            None => now.get(&key).map(shown),
        };
        ObjectChange {
            before: before.map(|before| with_omitted_fields(before, after.as_ref())),
            after,
        }
    });
    Ok(changes
        .filter(|change| change.before != change.after)
        .collect())
}
