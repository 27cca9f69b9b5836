//! Tells a program that is broken from one that exits until another service of its stack listens.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::model::{created_at, has_failed};
use super::objects::Objects;
use crate::defaults::{NO_SUITABLE_NODE, STACK_LABEL};
use crate::task_model::is_counted;
use crate::time::since_epoch;
use crate::v1::{Listening, Service, Task, TaskState};

impl Listening {
    /// Whether the node still waits for the task's ports.
    #[must_use]
    pub fn is_awaited(self) -> bool {
        matches!(self, Self::NotYet | Self::Expected)
    }
}

/// How long a service without a health check may still refuse requests after it has opened its ports,
/// as PostgreSQL does while it recovers.
const WARM_UP: Duration = Duration::from_secs(10);

/// The same for any other. A start is recorded late, and other nodes learn of a new backend late.
const LAG: Duration = Duration::from_secs(2);

/// A needed service that did not accept connections when a task began.
#[derive(Clone, Copy, Debug)]
pub struct Excuse<'a> {
    /// That service.
    pub service: &'a Service,
    /// Whether it is still starting.
    pub lasts: bool,
}

impl fmt::Display for Excuse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.service.name();
        if self.lasts {
            write!(f, "{name} may not accept connections yet")
        } else {
            write!(f, "{name} was still starting then")
        }
    }
}

/// Returns why the exit of `ended`, a task of `service`, says nothing about its program.
pub fn excuse<'a>(
    objects: &'a dyn Objects,
    service: &'a Service,
    ended: &Task,
) -> Option<Excuse<'a>> {
    Search::of(objects, service, WARM_UP).excuse(service, began(ended)?, &|_| true)
}

/// Like [`excuse`], for a hook. Its failure is final unless the other service was starting at that time,
/// so that no later restart of a database runs a migration again.
pub fn excuse_of_hook<'a>(
    objects: &'a dyn Objects,
    service: &'a Service,
    failed: &Task,
) -> Option<Excuse<'a>> {
    let was_there = |it: &&Task| is_counted(it) && Some(created_at(it)) <= began(failed);
    Search::of(objects, service, Duration::ZERO).excuse(service, began(failed)?, &|tasks| {
        tasks.iter().any(was_there)
    })
}

/// Describes the needed service that is probably at fault, and returns the task that shows it.
pub(super) fn suspect<'a>(
    objects: &'a dyn Objects,
    service: &Service,
) -> Option<(String, &'a Task)> {
    needed(objects, service).into_iter().find_map(|other| {
        let tasks = objects.tasks_of(&other.id);
        let wanted = || tasks.iter().copied().filter(|it| is_counted(it));
        let name = other.name();
        if wanted().all(|it| it.state() == TaskState::Pending)
            && let Some(task) = wanted().next()
            && let Some(reason) = task.reason().filter(|it| it.code == NO_SUITABLE_NODE)
        {
            return Some((
                format!("it needs {name}, which cannot start: {}", reason.message),
                task,
            ));
        }
        let fails =
            wanted().all(|it| ready_at(it).is_none() && (is_retry(it, &tasks) || has_failed(it)));
        let failed = last_ended(&tasks).filter(|it| fails && has_failed(it))?;
        let error = &failed.status.as_ref()?.err;
        Some((format!("it needs {name}, which fails: {error}"), failed))
    })
}

/// Follows the needs of services.
struct Search<'a> {
    objects: &'a dyn Objects,
    /// As in [`WARM_UP`].
    warm_up: Duration,
    /// Whether each service is starting. That is false while the search is within it, so that two cannot
    /// excuse each other.
    starting: BTreeMap<&'a str, bool>,
}

impl<'a> Search<'a> {
    fn of(objects: &'a dyn Objects, service: &'a Service, warm_up: Duration) -> Self {
        Self {
            objects,
            warm_up,
            starting: BTreeMap::from([(service.id.as_str(), false)]),
        }
    }

    /// Considers only the services whose tasks pass `counts`.
    fn excuse(
        &mut self,
        service: &'a Service,
        began: Duration,
        counts: &dyn Fn(&[&Task]) -> bool,
    ) -> Option<Excuse<'a>> {
        let late = needed(self.objects, service)
            .into_iter()
            .filter_map(|other| {
                let tasks = Some(self.objects.tasks_of(&other.id)).filter(|it| counts(it))?;
                let serves_at = |it: &&Task| {
                    Some(
                        ready_at(it)?
                            + it.listening_since
                                .map_or(LAG.min(self.warm_up), |_| self.warm_up),
                    )
                };
                let lasts = match tasks.iter().filter_map(serves_at).min() {
                    Some(at) if at > began => false,
                    None if self.is_starting(other, &tasks) => true,
                    _ => return None,
                };
                Some(Excuse {
                    service: other,
                    lasts,
                })
            });
        late.max_by_key(|it| it.lasts)
    }

    /// Whether a service that accepts no connections is on its first attempt, or lacks a third one.
    fn is_starting(&mut self, service: &'a Service, tasks: &[&Task]) -> bool {
        if let Some(&known) = self.starting.get(service.id.as_str()) {
            return known;
        }
        self.starting.insert(&service.id, false);
        let wanted = || tasks.iter().filter(|it| is_counted(it) && !it.is_one_off());
        let is_first = |it: &&Task| {
            !is_retry(it, tasks) && (TaskState::Assigned..=TaskState::Running).contains(&it.state())
        };
        let tried = last_ended(tasks).and_then(began).unwrap_or(Duration::MAX);
        let is_starting = wanted().any(is_first)
            || (wanted().next().is_some() && self.excuse(service, tried, &|_| true).is_some());
        self.starting.insert(&service.id, is_starting);
        is_starting
    }
}

/// Whether the task follows a failure that may repeat. A move passes `restarts` on too.
fn is_retry(task: &Task, tasks: &[&Task]) -> bool {
    task.restarts > 0
        && last_ended(tasks).is_none_or(|last| match last.state() {
            TaskState::Rejected => task.state() < TaskState::Starting,
            _ => began(last).is_some() && !last.status.iter().any(|it| it.is_ended_by_host()),
        })
}

fn last_ended<'a>(tasks: &[&'a Task]) -> Option<&'a Task> {
    let ended = tasks
        .iter()
        .filter(|it| it.state() > TaskState::Running && !it.is_one_off());
    ended.max_by_key(|it| created_at(it)).copied()
}

/// Returns when a program that has exited began, or else when it ended.
fn began(task: &Task) -> Option<Duration> {
    let at = task.running_since.or(task.meta?.updated_at)?;
    matches!(task.state(), TaskState::Failed | TaskState::Complete).then(|| since_epoch(&at))
}

/// Returns since when the task accepts connections, as far as its node can tell.
fn ready_at(task: &Task) -> Option<Duration> {
    let status = task
        .status
        .as_ref()
        .filter(|_| is_counted(task) && !task.is_one_off())?;
    let is_ready = status.state() == TaskState::Running && !status.listening().is_awaited();
    task.listening_since
        .or(task.running_since)
        .filter(|_| is_ready)
        .as_ref()
        .map(since_epoch)
}

/// Returns the services of the same stack that `service` may connect to. Files for Docker Swarm have
/// no `depends_on`, so a mention counts too, and so does a server on a common network.
fn needed<'a>(objects: &'a dyn Objects, service: &Service) -> Vec<&'a Service> {
    let Some(stack) = service.labels().get(STACK_LABEL) else {
        return Vec::new();
    };
    let mut others = objects.all_services();
    others.retain(|other| {
        other.labels().get(STACK_LABEL) == Some(stack)
            && !depends_on(other, service)
            && may_call(service, other, || is_server(objects, other))
    });
    others
}

/// Returns the services that `service` declares or names as a host, directly or through others, in any
/// stack.
#[must_use]
pub fn reached<'a>(objects: &'a dyn Objects, service: &'a Service) -> Vec<&'a Service> {
    let (mut found, mut unread) = (BTreeMap::new(), vec![service]);
    while let Some(client) = unread.pop() {
        for other in objects.all_services() {
            let is_reached = other.id != service.id && may_call(client, other, || false);
            if is_reached && found.insert(&other.id, other).is_none() {
                unread.push(other);
            }
        }
    }
    found.into_values().collect()
}

/// Returns the services with data that `client` can connect to. Its spec need not name them, because a
/// program may read an address from a file.
#[must_use]
pub fn stores<'a>(objects: &'a dyn Objects, client: &Service) -> Vec<&'a Service> {
    let mut others = objects.all_services();
    others.retain(|other| {
        let mut mounts = other.container().into_iter().flat_map(|it| &it.mounts);
        let has_data = mounts.any(|it| it.may_be_data());
        let is_reachable = other.id != client.id && names(other, client).next().is_some();
        has_data && is_reachable && !other.is_job() && !depends_on(other, client)
    });
    others
}

fn may_call(client: &Service, other: &Service, is_server: impl FnOnce() -> bool) -> bool {
    other.id != client.id
        && !other.is_job()
        && (depends_on(client, other)
            || calls(client, other)
            || (names(other, client).next().is_some() && !calls(other, client) && is_server()))
}

pub(super) fn has_health_check(service: &Service) -> bool {
    let check = service.container().and_then(|it| it.healthcheck.as_ref());
    check.is_some_and(|it| it.test.first().is_none_or(|it| it != "NONE"))
}

fn is_server(objects: &dyn Objects, service: &Service) -> bool {
    has_health_check(service)
        || objects
            .tasks_of(&service.id)
            .iter()
            .flat_map(|it| &it.status)
            .any(|it| matches!(it.listening(), Listening::Expected | Listening::AsExpected))
}

fn depends_on(service: &Service, other: &Service) -> bool {
    service
        .spec
        .iter()
        .flat_map(|it| &it.depends_on)
        .any(|it| it.service == other.name())
}

fn calls(client: &Service, service: &Service) -> bool {
    names(service, client)
        .any(|it| mentions(client, it) || mentions(client, &format!("tasks.{it}")))
}

/// Returns the names under which `client` resolves `service`.
fn names<'a>(service: &'a Service, client: &'a Service) -> impl Iterator<Item = &'a str> {
    let networks = |it: &'a Service| it.task_spec().into_iter().flat_map(|it| &it.networks);
    let common =
        networks(service).filter(move |it| networks(client).any(|own| own.target == it.target));
    common.flat_map(|it| {
        it.aliases
            .iter()
            .map(String::as_str)
            .chain([service.name()])
    })
}

fn mentions(service: &Service, host: &str) -> bool {
    service.container().is_some_and(|it| {
        let line = [&*it.command, &it.args].concat().join(" ");
        it.env
            .iter()
            .chain([&line])
            .any(|text| has_host(text, host))
    })
}

/// Whether `text` has `host` where a host name stands: as a value, in a URL, or before a port.
fn has_host(text: &str, host: &str) -> bool {
    let is_word = |it: char| it.is_alphanumeric() || "-_.".contains(it);
    text.match_indices(host).any(|(at, _)| {
        let (before, after) = (&text[..at], &text[at + host.len()..]);
        let has_port = after
            .strip_prefix([':', ' '])
            .is_some_and(|it| it.starts_with(|it: char| it.is_ascii_digit()));
        !before.ends_with(is_word)
            && !after.starts_with(is_word)
            && (has_port
                || ["=", "//", "@", "-h ", "host "]
                    .iter()
                    .any(|it| before.ends_with(it)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_counts_only_where_a_host_stands() {
        for text in [
            "HOST=db",
            "URL=mysql://u:p@db/shop",
            "nc -z db 3306",
            "wget db:80",
            "psql -h db",
        ] {
            assert!(has_host(text, "db"), "{text}");
        }
        for text in [
            "rake db:migrate",
            "DIR=/db",
            "HOST=db.example.com",
            "HOST=mongodb:27017",
        ] {
            assert!(!has_host(text, "db"), "{text}");
        }
    }
}
