//! `swarm service logs`: prints the logs of a service's tasks from all nodes.

use std::collections::HashMap;

use prost_types::Timestamp;
use serde_json::Value;

use crate::daemon::Daemon;
use crate::engine::{ApiRequest, Engine};
use crate::failure::{Failure, Result};
use crate::locate::{self, Location, Overview};
use crate::logs::json::{self, first_word};
use crate::logs::{Log, in_seconds, show, tail, time_flag};
use crate::output::{self, JsonFlag};
use crate::terminal::Chunk;

/// Length of a truncated ID, in characters.
const SHORT_ID: usize = 12;
const NO_TASK: &str = "There is no such task either. A task and its log are gone once it has left the history of its service, or its node has left the cluster.";

/// Fetch the logs of a service or task, from all nodes
#[derive(clap::Args, Debug)]
pub struct Logs {
    #[command(flatten)]
    options: Options,
    /// Service or task (name or ID)
    #[arg(value_name = "SERVICE|TASK")]
    service: String,
}

/// The flags that `service logs` and `stack logs` share.
#[derive(clap::Args, Debug)]
pub struct Options {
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
}

/// The part of a log that is requested.
#[derive(Clone, Copy, Debug)]
pub struct Range {
    pub follow: bool,
    /// Number of lines from the end of each task's log; `None` for all.
    pub tail: Option<u64>,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
}

impl Options {
    /// Parses the flags that select the lines.
    pub fn range(&self) -> Result<Range> {
        Ok(Range {
            follow: self.follow,
            since: time_flag("since", self.since.as_deref())?,
            until: time_flag("until", self.until.as_deref())?,
            tail: tail(&self.tail)?,
        })
    }

    /// Returns whether each line is printed with the name of its task.
    fn has_prefixes(&self) -> bool {
        self.json.is_set() || !self.raw
    }
}

impl Range {
    /// Returns the request for this part of the log of a service or task, with the task of each line.
    pub fn request(&self, kind: &str, id: &str) -> ApiRequest {
        ApiRequest::get(&[kind, id, "logs"])
            .with("stdout", "1")
            .with("stderr", "1")
            .with("details", "1")
            .flag("follow", self.follow)
            .some("tail", self.tail.map(|lines| lines.to_string()).as_deref())
            .some("since", self.since.as_ref().map(in_seconds).as_deref())
            .some("until", self.until.as_ref().map(in_seconds).as_deref())
    }
}

/// Opens a log for [`Printer::print`]: each entry names its task.
pub async fn open(engine: &Engine, call: ApiRequest, follow: bool, tty: bool) -> Result<Log> {
    let call = call.flag("slots", true).flag("frames", tty);
    Log::open(engine, call, follow, tty).await
}

/// Prints each log line, prefixed with the name of its task.
pub async fn run(flags: Logs, daemon: &Daemon) -> Result {
    let engine = daemon.engine();
    let options = &flags.options;
    let range = options.range()?;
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
    let has_times = options.timestamps || options.json.is_set();
    let call = range.request(kind, id).flag("timestamps", has_times);
    if tty && !options.json.is_set() {
        let mut log = Log::open(&engine, call, range.follow, tty).await?;
        while let Some(chunk) = log.next().await? {
            show(chunk.stderr, &chunk.data)?;
        }
        return Ok(());
    }
    let mut printer = Printer::new(engine.clone(), options, has_times);
    let preload = async {
        if kind == "services" {
            printer.preload(Some(&found)).await;
        }
    };
    let (log, ()) = tokio::join!(open(&engine, call, range.follow, tty), preload);
    let mut log = log?;
    while let Some(entry) = log.next_entry().await? {
        printer.print(&entry, &flags.service).await?;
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
    match locate::one(reference, engine.target(), Overview::Logs).await? {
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

/// Prints log entries. Builds the line prefix for each task, and caches it by task ID.
pub struct Printer<'a> {
    engine: Engine,
    flags: &'a Options,
    /// Whether the entries start with their time.
    has_times: bool,
    /// The prefixes, by task ID.
    known: HashMap<String, String>,
    /// The services and nodes that were inspected, by ID.
    objects: HashMap<String, Value>,
}

impl<'a> Printer<'a> {
    pub fn new(engine: Engine, flags: &'a Options, has_times: bool) -> Self {
        let known = HashMap::new();
        Self {
            engine,
            flags,
            has_times,
            known,
            objects: HashMap::new(),
        }
    }

    /// Caches `service` and all nodes, so that the output does not wait for a request per node. If
    /// the list fails, the nodes are inspected as they appear.
    pub async fn preload(&mut self, service: Option<&Value>) {
        if !self.flags.has_prefixes() || self.flags.no_resolve {
            return;
        }
        let nodes: Result<Vec<Value>> = self.engine.fetch(ApiRequest::get(&["nodes"])).await;
        for object in nodes
            .unwrap_or_default()
            .into_iter()
            .chain(service.cloned())
        {
            let id = object["ID"].as_str().unwrap_or_default().to_owned();
            self.objects.insert(id, object);
        }
    }

    /// Prints an entry of a log from [`open`]. `service` is the prefix if the entry has no task.
    pub async fn print(&mut self, entry: &Chunk, service: &str) -> Result {
        if self.flags.json.is_set() {
            output::json(&self.as_json(&entry.data, entry.stderr, service).await)
        } else {
            show(entry.stderr, &self.shown(&entry.data, service).await)
        }
    }

    /// Like [`Self::print`], but ends an unfinished line, so that the next prefix starts its own.
    pub async fn print_line(&mut self, entry: &Chunk, service: &str) -> Result {
        self.print(entry, service).await?;
        if entry.data.ends_with(b"\n") || self.flags.raw || self.flags.json.is_set() {
            return Ok(());
        }
        show(entry.stderr, b"\n")
    }

    /// Formats a log line for display. In `line`, the daemon has put the timestamp (if requested)
    /// and the task details before the message.
    async fn shown(&mut self, line: &[u8], service: &str) -> Vec<u8> {
        let (time, rest) = if self.has_times {
            first_word(line)
        } else {
            (String::new(), line)
        };
        let (details, text) = first_word(rest);
        let mut shown = Vec::with_capacity(line.len() + 64);
        if self.flags.timestamps {
            shown.extend_from_slice(time.as_bytes());
            shown.push(b' ');
        }
        if !self.flags.raw {
            let name = self.task(&details, service).await;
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
    async fn as_json(&mut self, line: &[u8], stderr: bool, service: &str) -> Value {
        let (time, rest) = first_word(line);
        let (details, text) = first_word(rest);
        let mut entry = json::entry(&time, stderr, text);
        entry["Task"] = self.task(&details, service).await.into();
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

    /// Returns the prefix for the task in `details`, e.g. "web.1.ljtaig2nvh8v@h1".
    async fn task(&mut self, details: &str, fallback: &str) -> String {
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
            return fallback.to_owned();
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
        let position = slot.filter(|slot| *slot != "0").unwrap_or(&node);
        name = format!("{name}.{position}");
        if !self.flags.no_task_ids {
            name = format!("{name}.{}", short(&task));
        }
        name = format!("{name}@{host}");
        self.known.insert(task, name.clone());
        name
    }
}
