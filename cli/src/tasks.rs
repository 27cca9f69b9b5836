//! The task table of `service ps`, `node ps` and `stack ps`, with warnings about published ports
//! and volumes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;
use swarm_proto::names::task_short_name;
use swarm_proto::replace::is_up_to_date;
use swarm_proto::task_model::fills_slot;
use swarm_proto::task_state;
use swarm_proto::v1::{
    ListNodesRequest, ListTasksRequest, Node, PortConfig, PublishMode, Service, Task, TaskState,
};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::ParsedFilters;
use crate::output::fit::{self, Cut, Step};
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{self, human, shown_id};
use crate::volume_warnings::TaskWarnings;

/// Number of characters of an error shown in the table.
const ERROR_SHOWN: usize = 30;

/// The flags shared by all task lists.
#[derive(clap::Args, Debug)]
pub struct TaskList {
    #[command(flatten)]
    pub format: Format,
    /// Filter output based on conditions provided
    #[arg(short, long)]
    pub filter: Vec<String>,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Do not map IDs to Names
    #[arg(long)]
    pub no_resolve: bool,
}

/// The filter keys shared by all task lists.
pub const FILTERS: &[&str] = &[
    "id",
    "name",
    "node",
    "desired-state",
    "service",
    "label",
    "_up-to-date",
    "runtime",
];

const COLUMNS: Columns = &[
    ("ID", "ID"),
    ("Name", "NAME"),
    ("Image", "IMAGE"),
    ("Node", "NODE"),
    ("DesiredState", "DESIRED STATE"),
    ("CurrentState", "CURRENT STATE"),
    ("Error", "ERROR"),
    ("Ports", "PORTS"),
];
const NARROWING: &[Step] = &[
    Step::Below("Ports"),
    Step::Below("Error"),
    Step::Rename("DesiredState", "DESIRED"),
    Step::Shorten("Image", 16, Cut::Registry),
    Step::Hide("Image"),
    Step::Below("CurrentState"),
];

/// Builds the list request for the given filters.
pub fn request(given: &ParsedFilters) -> std::result::Result<ListTasksRequest, String> {
    let states = given.choices(
        "desired-state",
        &[
            ("running", TaskState::Running),
            ("complete", TaskState::Complete),
            ("shutdown", TaskState::Shutdown),
            ("accepted", TaskState::Ready),
            ("ready", TaskState::Ready),
        ],
    )?;
    // Tasks whose desired state is Pending are displayed as "Ready", so that filter must match
    // them too.
    let waiting = states.contains(&TaskState::Ready);
    let states = states
        .into_iter()
        .chain(waiting.then_some(TaskState::Pending));
    Ok(ListTasksRequest {
        filters: Some(given.common()),
        services: given.values("service"),
        nodes: given.values("node"),
        desired_states: states.map(i32::from).collect(),
        ..ListTasksRequest::default()
    })
}

/// Fetches the tasks and prints them.
pub async fn show(
    daemon: &Daemon,
    mut request: ListTasksRequest,
    given: &ParsedFilters,
    flags: &TaskList,
    services: &BTreeMap<String, Service>,
) -> Result {
    let own = daemon
        .info()
        .await
        .map(|info| info.node_id)
        .unwrap_or_default();
    for node in &mut request.nodes {
        if node == "self" {
            node.clone_from(&own);
        }
    }
    request.with_one_offs = true;
    let mut tasks = daemon.tasks(request).await?;
    if !given.values("_up-to-date").is_empty() {
        let wanted = given
            .values("_up-to-date")
            .iter()
            .any(|value| value == "true");
        tasks.retain(|task| {
            services
                .get(&task.service_id)
                .is_none_or(|service| is_up_to_date(task, service) == wanted)
        });
    }
    let mut hosts = BTreeMap::new();
    let mut taken = Vec::new();
    if !flags.no_resolve {
        for node in daemon.nodes(ListNodesRequest::default()).await? {
            taken.extend(
                services
                    .values()
                    .flat_map(|service| taken_ports(service, &node)),
            );
            hosts.insert(node.id, node.description.unwrap_or_default().hostname);
        }
    }
    // The table truncates errors, so repeat the warnings about volumes in full below it.
    let truncated = tasks
        .iter()
        .filter(|task| !flags.no_trunc && fills_slot(task));
    let warnings = TaskWarnings::default().unseen(truncated);
    let rows = rows(tasks, &hosts, flags.no_trunc, human::now());
    list::show_fitted(
        &flags.format,
        COLUMNS,
        fit::unless(flags.no_trunc, NARROWING),
        &rows,
    )?;
    // Warn only with the default table; other formats are for scripts.
    if !flags.format.quiet && flags.format.format.is_none() {
        taken
            .iter()
            .chain(&warnings)
            .for_each(|text| output::warn(text));
    }
    Ok(())
}

/// Returns a warning for each published port that a node cannot listen on: another program uses it,
/// or no node has the label that supplies its address.
pub async fn closed_ports(service: &Service, daemon: &Daemon) -> Result<Vec<String>> {
    let nodes = daemon.nodes(ListNodesRequest::default()).await?;
    let mut found: Vec<String> = nodes
        .iter()
        .flat_map(|node| taken_ports(service, node))
        .collect();
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    for port in ports.filter(|port| port.publish_mode() == PublishMode::Ingress) {
        let Some(label) = port.address.strip_prefix("node.labels.") else {
            continue;
        };
        let has = |node: &Node| {
            let value = node.labels().get(label);
            value.is_some_and(|value| value.parse::<IpAddr>().is_ok())
        };
        if !nodes.iter().any(has) {
            found.push(format!(
                "port {}/{} is not open on any node: no node has an IP address in its label {label}; set it with swarm node update --label-add {label}=ADDRESS NODE",
                port.published_port,
                port.protocol().word()
            ));
        }
    }
    Ok(found)
}

/// Returns a warning for each published port that another program already uses on `node`.
fn taken_ports(service: &Service, node: &Node) -> Vec<String> {
    let host = node
        .description
        .as_ref()
        .map_or("", |description| &description.hostname);
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let ports = ports.filter(|port| port.publish_mode() == PublishMode::Ingress);
    let found = ports.filter_map(|port| {
        Some(format!(
            "port {}/{} is not open on node {host}: it is in use by {}",
            port.published_port,
            port.protocol().word(),
            node.program_at(port)?.holder()
        ))
    });
    found.collect()
}

/// Identifies a task's place in its service: its slot, or its node if the service is global.
pub fn slot_key(task: &Task) -> (u64, &str) {
    (task.slot, if task.slot == 0 { &task.node_id } else { "" })
}

/// Returns a key that orders tasks from oldest to newest.
pub fn created(task: &Task) -> (i64, i32, u64) {
    let at = task.meta.unwrap_or_default().created_at.unwrap_or_default();
    (at.seconds, at.nanos, task.version())
}

/// Strips the digest from an image reference, unless `no_trunc` is set.
pub fn shown_image(image: &str, no_trunc: bool) -> String {
    match image.split_once('@') {
        Some((name, _)) if !no_trunc => name.to_owned(),
        _ => image.to_owned(),
    }
}

/// Returns the reason that the task has failed or is waiting; empty if there is none.
pub fn task_error(task: &Task) -> String {
    let Some(status) = &task.status else {
        return String::new();
    };
    if !status.err.is_empty() {
        return status.err.clone();
    }
    let waiting = status.state() < TaskState::Running || task_state::is_terminal(status.state());
    let reason = status.reason.as_ref().filter(|_| waiting);
    task.oom_report()
        .or_else(|| Some(reason?.message.clone()))
        .unwrap_or_default()
}

/// Describes the remaining restart back-off of a task; empty if there is none.
fn starts_later(task: &Task, now: Duration) -> String {
    let at = task
        .not_before
        .as_ref()
        .map_or(Duration::ZERO, human::since_epoch);
    let held = task.desired_state() < TaskState::Running;
    let left = at.saturating_sub(now);
    if held && !left.is_zero() {
        format!(
            "starts in {}s (consecutive restarts: {})",
            left.as_secs() + 1,
            task.restarts
        )
    } else {
        String::new()
    }
}

fn rows(
    mut tasks: Vec<Task>,
    hosts: &BTreeMap<String, String>,
    no_trunc: bool,
    now: Duration,
) -> Vec<Row> {
    fn place(task: &Task) -> (&str, &str, Option<String>, (u64, &str)) {
        let one_off = task.is_one_off().then(|| task_short_name(task));
        (
            task.service_name(),
            &task.service_id,
            one_off,
            slot_key(task),
        )
    }
    tasks.sort_by(|a, b| place(a).cmp(&place(b)).then(created(b).cmp(&created(a))));
    let mut before = None;
    tasks
        .iter()
        .map(|task| {
            let here = place(task);
            let older = before.as_ref() == Some(&here);
            before = Some(here);
            row(task, hosts, no_trunc, older, now)
        })
        .collect()
}

fn row(
    task: &Task,
    hosts: &BTreeMap<String, String>,
    no_trunc: bool,
    older: bool,
    now: Duration,
) -> Row {
    let status = task.status.clone().unwrap_or_default();
    let container = task.container();
    let image = container.map_or("", |container| &container.image);
    let name = task_short_name(task);
    let mut error = task_error(task);
    if task.phase().is_stranded() && task.desired_state() == TaskState::Running {
        "its node is down".clone_into(&mut error);
    }
    if error.is_empty() {
        error = starts_later(task, now);
    }
    if error.is_empty() {
        error = status.volume_warning().unwrap_or_default().to_owned();
    }
    if !no_trunc && error.chars().count() > ERROR_SHOWN {
        error = error.chars().take(ERROR_SHOWN - 1).chain(['…']).collect();
    }
    if !error.is_empty() {
        error = format!("\"{error}\"");
    }
    let id = shown_id(&task.id, no_trunc);
    Row::new([
        (
            "CurrentState",
            match &status.timestamp {
                Some(at) => format!(
                    "{} {}",
                    capitalize(task_state::name(status.state())),
                    human::ago(Some(at), now)
                ),
                None => capitalize(task_state::name(status.state())),
            },
        ),
        (
            "DesiredState",
            capitalize(task_state::name(match task.shown_desired_state() {
                TaskState::Pending => TaskState::Ready,
                other => other,
            })),
        ),
        ("Error", error),
        ("ID", id.to_owned()),
        ("Image", shown_image(image, no_trunc)),
        ("Name", if older { format!(" \\_ {name}") } else { name }),
        (
            "Node",
            hosts.get(&task.node_id).unwrap_or(&task.node_id).clone(),
        ),
        ("Ports", host_ports(task, &status.ports)),
    ])
    .with("Slot", Value::from(task.slot))
}

fn host_ports(task: &Task, reported: &[PortConfig]) -> String {
    let spec = task
        .endpoint
        .as_ref()
        .and_then(|endpoint| endpoint.spec.as_ref());
    let ports = if reported.is_empty() {
        spec.map_or(&[][..], |spec| &spec.ports)
    } else {
        reported
    };
    let live = task.state() == TaskState::Running;
    let shown: Vec<_> = ports
        .iter()
        .filter(|port| live && port.publish_mode() == PublishMode::Host && port.published_port != 0)
        .map(|port| {
            format!(
                "*:{}->{}/{}",
                port.published_port,
                port.target_port,
                port.protocol().word()
            )
        })
        .collect();
    shown.join(",")
}

/// Capitalises the first letter.
pub fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars
        .next()
        .map(|first| first.to_uppercase().chain(chars).collect())
        .unwrap_or_default()
}

#[cfg(test)]
pub mod tests {
    use prost_types::Timestamp;
    use swarm_proto::v1::{Annotations, Meta, Reason, TaskStatus};

    use super::*;

    /// Builds a task of the service "web" that should run.
    pub fn task(id: &str, slot: u64, created: i64, state: TaskState, err: &str) -> Task {
        Task {
            id: id.to_owned(),
            slot,
            service_id: "s".to_owned(),
            service_annotations: Some(
                Annotations {
                    name: "web".to_owned(),
                    ..Annotations::default()
                }
                .into(),
            ),
            meta: Some(Meta {
                created_at: Some(Timestamp {
                    seconds: created,
                    nanos: 0,
                }),
                ..Meta::default()
            }),
            status: Some(TaskStatus {
                timestamp: Some(Timestamp {
                    seconds: 88,
                    nanos: 0,
                }),
                state: state.into(),
                err: err.to_owned(),
                ..TaskStatus::default()
            }),
            desired_state: TaskState::Running.into(),
            ..Task::default()
        }
    }

    #[test]
    fn older_tasks_of_a_slot_are_listed_below_the_newest() {
        let long = "e".repeat(40);
        let all = vec![
            task("b", 2, 1, TaskState::Running, ""),
            task("old", 1, 1, TaskState::Failed, &long),
            task("a", 1, 5, TaskState::Running, ""),
        ];
        let rows = rows(all, &BTreeMap::new(), false, Duration::from_secs(100));
        let format = Format {
            format: Some("{{.ID}}|{{.Name}}|{{.CurrentState}}|{{.Error}}".to_owned()),
            quiet: false,
        };
        let text = list::render(&format, COLUMNS, &rows).unwrap();
        let cut = format!("\"{}…\"", "e".repeat(29));
        assert_eq!(
            text,
            format!(
                "a|web.1|Running 12 seconds ago|\nold| \\_ web.1|Failed 12 seconds ago|{cut}\nb|web.2|Running 12 seconds ago|\n"
            )
        );
    }

    #[test]
    fn a_pending_task_shows_its_reason() {
        let mut waiting = task("a", 1, 1, TaskState::Pending, "");
        waiting.status.as_mut().unwrap().reason = Some(Reason {
            message: "no suitable node".to_owned(),
            ..Reason::default()
        });
        assert_eq!(task_error(&waiting), "no suitable node");
        waiting.status.as_mut().unwrap().state = TaskState::Running.into();
        assert_eq!(task_error(&waiting), "");
    }

    #[test]
    fn a_running_task_shows_a_warning_about_its_volume() {
        let mut running = task("a", 1, 1, TaskState::Running, "");
        running.status.as_mut().unwrap().reason = Some(Reason {
            code: swarm_proto::volume_record::EMPTY_COPY.to_owned(),
            message: "an empty copy".to_owned(),
            ..Reason::default()
        });
        let rows = rows(vec![running], &BTreeMap::new(), false, Duration::ZERO);
        let shown = list::rendered("{{.Error}}", COLUMNS, &rows);
        assert_eq!(shown, "\"an empty copy\"\n");
    }

    #[test]
    fn a_digest_is_left_out_of_the_table() {
        assert_eq!(shown_image("nginx:1@sha256:abc", false), "nginx:1");
        assert_eq!(
            shown_image("nginx:1@sha256:abc", true),
            "nginx:1@sha256:abc"
        );
    }
}
