//! `swarm service logs`: prints the logs of a service's tasks from all nodes.

use std::collections::HashMap;

use serde_json::Value;

use crate::daemon::Daemon;
use crate::engine::{ApiRequest, Engine};
use crate::failure::{Failure, Result};
use crate::locate::{self, Location};
use crate::logs::json::{self, first_word};
use crate::logs::{Log, in_seconds, show, tail, time_flag};
use crate::output::{self, JsonFlag};

/// Length of a truncated ID, in characters.
const SHORT_ID: usize = 12;
const NO_TASK: &str = "There is no such task either. A task and its log are gone once it has left the history of its service, or its node has left the cluster.";

/// Fetch the logs of a service or task, from all nodes
#[derive(clap::Args, Debug)]
pub struct Logs {
    /// Show extra details provided to logs
    #[arg(long)]
    details: bool,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Do not map IDs to Names in output
    #[arg(long)]
    no_resolve: bool,
    /// Do not include task IDs in output
    #[arg(long)]
    no_task_ids: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Do not neatly format logs
    #[arg(long)]
    raw: bool,
    /// Show logs since timestamp (e.g. "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42
    /// minutes)
    #[arg(long)]
    since: Option<String>,
    /// Show logs before a timestamp (e.g. "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42
    /// minutes)
    #[arg(long)]
    until: Option<String>,
    /// Number of lines to show from the end of the logs of each task, or "all"
    #[arg(short = 'n', long, default_value = "all", allow_hyphen_values = true)]
    tail: String,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// Service or task (name or ID)
    #[arg(value_name = "SERVICE|TASK")]
    service: String,
}

/// Prints each log line, prefixed with the name of its task.
pub async fn run(flags: Logs, daemon: &Daemon) -> Result {
    let engine = daemon.engine();
    let since = time_flag("since", flags.since.as_deref())?;
    let until = time_flag("until", flags.until.as_deref())?;
    let tail = tail(&flags.tail)?.map(|lines| lines.to_string());
    let (kind, found) = match engine
        .call(ApiRequest::get(&["services", &flags.service]))
        .await
    {
        Err(failure) if failure.is_missing() => {
            let task = task(&flags.service, &engine).await;
            let explain = |other: Failure| {
                if other.is_missing() {
                    Failure::Several(vec![failure, NO_TASK.into()])
                } else {
                    other
                }
            };
            ("tasks", task.map_err(explain)?)
        }
        service => ("services", service?),
    };
    let task = match kind {
        "tasks" => &found["Spec"],
        _ => &found["Spec"]["TaskTemplate"],
    };
    let tty = task["ContainerSpec"]["TTY"] == true;
    let id = found["ID"].as_str().unwrap_or(&flags.service);
    let call = ApiRequest::get(&[kind, id, "logs"])
        .with("stdout", "1")
        .with("stderr", "1")
        .with("details", "1")
        .flag("slots", !tty || flags.json.is_set())
        .flag("follow", flags.follow)
        .flag("timestamps", flags.timestamps || flags.json.is_set())
        .some("tail", tail.as_deref())
        .some("since", since.as_ref().map(in_seconds).as_deref())
        .some("until", until.as_ref().map(in_seconds).as_deref());
    let mut names = Names::new(engine.clone(), &flags);
    let has_prefixes = flags.json.is_set() || !(tty || flags.raw);
    let preload = async {
        if kind == "services" && has_prefixes && !flags.no_resolve {
            names.preload(&found).await;
        }
    };
    let (log, ()) = tokio::join!(Log::open(&engine, call, flags.follow, tty), preload);
    let mut log = log?;
    if tty && !flags.json.is_set() {
        while let Some(chunk) = log.next().await? {
            show(chunk.stderr, &chunk.data)?;
        }
        return Ok(());
    }
    while let Some(entry) = log.next_entry().await? {
        if flags.json.is_set() {
            output::json(&names.as_json(&entry.data, entry.stderr).await)?
        } else {
            show(entry.stderr, &names.shown(&entry.data).await)?
        }
    }
    Ok(())
}

/// Inspects a task. The managers know a slot's name only while it is wanted, so this falls back on
/// the names that `swarm logs` accepts.
async fn task(reference: &str, engine: &Engine) -> Result<Value> {
    let failure = match engine.call(ApiRequest::get(&["tasks", reference])).await {
        Err(failure) if failure.is_missing() => failure,
        found => return found,
    };
    match locate::one(reference, engine.target()).await? {
        Location::Local(task) | Location::Remote(task) => {
            engine.call(ApiRequest::get(&["tasks", &task.id])).await
        }
        Location::Standalone(_) | Location::Unknown(_) => Err(failure),
    }
}

/// Splits a line's details into Docker's, and the slot that the query parameter `slots` appends.
fn split_slot(details: &str) -> (&str, Option<&str>) {
    let parts = details.split_once(",slot=");
    parts.map_or((details, None), |(ids, slot)| (ids, Some(slot)))
}

/// Builds the line prefix for each task, and caches it by task ID.
struct Names<'a> {
    engine: Engine,
    flags: &'a Logs,
    known: HashMap<String, String>,
    /// The services and nodes that were inspected, by ID.
    objects: HashMap<String, Value>,
}

impl<'a> Names<'a> {
    fn new(engine: Engine, flags: &'a Logs) -> Self {
        let known = HashMap::new();
        Self {
            engine,
            flags,
            known,
            objects: HashMap::new(),
        }
    }

    /// Caches `service` and all nodes, so that the output does not wait for a request per node. If
    /// the list fails, the nodes are inspected as they appear.
    async fn preload(&mut self, service: &Value) {
        let nodes: Result<Vec<Value>> = self.engine.fetch(ApiRequest::get(&["nodes"])).await;
        for object in nodes
            .unwrap_or_default()
            .into_iter()
            .chain([service.clone()])
        {
            let id = object["ID"].as_str().unwrap_or_default().to_owned();
            self.objects.insert(id, object);
        }
    }

    /// Formats a log line for display. In `line`, the daemon has put the timestamp (if requested)
    /// and the task details before the message.
    async fn shown(&mut self, line: &[u8]) -> Vec<u8> {
        let (time, rest) = if self.flags.timestamps {
            first_word(line)
        } else {
            (String::new(), line)
        };
        let (details, text) = first_word(rest);
        let mut shown = Vec::with_capacity(line.len() + 64);
        if !time.is_empty() {
            shown.extend_from_slice(time.as_bytes());
            shown.push(b' ');
        }
        if !self.flags.raw {
            let name = self.task(&details).await;
            shown.extend_from_slice(format!("{}    | ", swarm_text::escape(&name)).as_bytes());
        }
        if self.flags.details {
            let (details, _) = split_slot(&details);
            shown.extend_from_slice(format!("{} ", swarm_text::escape(details)).as_bytes());
        }
        shown.extend_from_slice(text);
        shown
    }

    /// Describes a log line that has a timestamp and details.
    async fn as_json(&mut self, line: &[u8], stderr: bool) -> Value {
        let (time, rest) = first_word(line);
        let (details, text) = first_word(rest);
        let mut entry = json::entry(&time, stderr, text);
        entry["Task"] = self.task(&details).await.into();
        entry
    }

    /// Inspects a service or node once. Returns null if that fails.
    async fn object(&mut self, kind: &str, id: &str) -> &Value {
        if !self.objects.contains_key(id) {
            let found = self.engine.call(ApiRequest::get(&[kind, id])).await;
            self.objects
                .insert(id.to_owned(), found.unwrap_or_default());
        }
        &self.objects[id]
    }

    /// Looks up a task's slot, which older daemons do not send with its log. Returns 0 for none.
    async fn slot(&mut self, task: &str, service: &str) -> u64 {
        let found = self.engine.call(ApiRequest::get(&["tasks", task])).await;
        let found: Value = found.unwrap_or_default();
        // The Docker API numbers a replicated job's slots from 0, but task names count from 1.
        let of_job = !found["JobIteration"].is_null()
            && !self.object("services", service).await["Spec"]["Mode"]["ReplicatedJob"].is_null();
        found["Slot"].as_u64().unwrap_or(0) + u64::from(of_job)
    }

    /// Returns the prefix for the task in `details`, e.g. "web.1.ljtaig2nvh8v@h1".
    async fn task(&mut self, details: &str) -> String {
        let (details, slot) = split_slot(details);
        let of = |name: &str| {
            let mut pairs = details.split(',').filter_map(|pair| pair.split_once('='));
            let key = format!("com.docker.swarm.{name}.id");
            let found = pairs.find(|(known, _)| *known == key);
            found.map_or("", |(_, value)| value).to_owned()
        };
        let (task, node, service) = (of("task"), of("node"), of("service"));
        // The daemon's remark about a service without tasks.
        if task.is_empty() {
            return self.flags.service.clone();
        }
        if let Some(name) = self.known.get(&task) {
            return name.clone();
        }
        let no_trunc = self.flags.no_trunc;
        let short = |id: &str| {
            if no_trunc {
                id.to_owned()
            } else {
                id.chars().take(SHORT_ID).collect()
            }
        };
        let mut name = service.clone();
        let mut host = short(&node);
        if !self.flags.no_resolve {
            let found = self.object("services", &service).await;
            if let Some(called) = found["Spec"]["Name"].as_str() {
                called.clone_into(&mut name);
            }
            let found = self.object("nodes", &node).await;
            if let Some(called) = found["Description"]["Hostname"].as_str() {
                called.clone_into(&mut host);
            }
        }
        let slot = match slot {
            Some(slot) => slot.to_owned(),
            None => self.slot(&task, &service).await.to_string(),
        };
        let position = if slot == "0" { node } else { slot };
        name = format!("{name}.{position}");
        if !self.flags.no_task_ids {
            name = format!("{name}.{}", short(&task));
        }
        name = format!("{name}@{host}");
        self.known.insert(task, name.clone());
        name
    }
}
