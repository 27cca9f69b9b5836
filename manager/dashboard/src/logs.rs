//! The logs of tasks, read from their nodes.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use futures::{Stream, StreamExt as _};
use serde_json::{Value, json};
use swarm_manager::orchestrator::view::{created_at, has_ended};
use swarm_node_client::retained_logs::{Found, request_for_task, search, searchable};
use swarm_node_client::{Nodes, local};
use swarm_proto::defaults::RETAINED_LOGS_MAX;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::{ListRetainedLogsRequest, LogsRequest, Task, TaskState};
use swarm_store::{State, Store, WatchError};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::model::task_name;

/// Number of past lines in a plain-text log.
const LINES: u64 = 500;
/// Maximum number of tasks whose logs one request reads at a time.
const TASKS_MAX: usize = 100;
/// Number of logs from beyond the task history that one request reads at a time.
const EARLIER_AT_ONCE: usize = 16;
/// Maximum number of batches of lines queued for a slow browser.
const QUEUE_MAX: usize = 8;
/// Timeout for a node to open a log.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The lines that a browser requests.
pub struct Selection {
    /// ID of the service.
    pub service: String,
    /// ID of one of its tasks; empty for all of them. A task that has not started, such as the
    /// next attempt in a crash loop, also selects the earlier tasks of its slot.
    pub task: String,
    /// Whether to wait for new lines and new tasks.
    pub follow: bool,
    /// Number of past lines per task; `None` for all.
    pub tail: Option<u64>,
    /// Text that each line must contain, in lower case.
    pub search: String,
}

/// A client for one node that connects on first use.
type Connection = Arc<OnceCell<NodeLocalClient<Channel>>>;

/// Reads the logs for one request.
struct Reader {
    nodes: Arc<dyn Nodes>,
    selection: Selection,
    output: mpsc::Sender<Bytes>,
}

/// Streams the logs of a service's current and earlier tasks, as one JSON value per line: either
/// `{"task", "name", "lines": [[milliseconds, is stderr, text]]}` or `{"notice"}`. Lines of
/// different tasks are not ordered. Reading stops when the stream is dropped.
pub fn of_service(
    store: Arc<Store>,
    nodes: Arc<dyn Nodes>,
    selection: Selection,
) -> impl Stream<Item = Bytes> + Send {
    let (output, batches) = mpsc::channel(QUEUE_MAX);
    let reader = Arc::new(Reader {
        nodes,
        selection,
        output,
    });
    tokio::spawn(async move {
        let state = store.state();
        let reading = join(reader.read_tasks(&store), reader.read_earlier_tasks(state));
        tokio::select! {
            _ = reading => {}
            () = reader.output.closed() => {}
        }
    });
    ReceiverStream::new(batches)
}

impl Reader {
    async fn send(&self, value: Value) {
        // Fails only if the browser has disconnected, which also ends the reader.
        let _ = self.output.send(format!("{value}\n").into()).await;
    }

    /// Returns the selected tasks that have started: running ones first, then the newest.
    fn started(&self, state: &State) -> Vec<Arc<Task>> {
        let Selection {
            service,
            task: only,
            ..
        } = &self.selection;
        let waiting = state.task(only);
        let waiting = waiting.filter(|next| next.state() < TaskState::Running);
        let precedes = |task: &Task| {
            waiting.is_some_and(|next| {
                next.slot == task.slot && (next.slot != 0 || next.node_id == task.node_id)
            })
        };
        let tasks = state.all_tasks_of_service(service).filter(|task| {
            task.state() >= TaskState::Running
                && !task.node_id.is_empty()
                && (only.is_empty() || task.id == *only || precedes(task))
        });
        let mut tasks: Vec<_> = tasks.cloned().collect();
        tasks.sort_by_key(|task| (has_ended(task), Reverse(created_at(task))));
        tasks
    }

    async fn read_tasks(self: &Arc<Self>, store: &Store) {
        let (_, mut watch) = store.watch();
        let mut readers = JoinSet::new();
        let mut connections = HashMap::<String, Connection>::new();
        let mut seen = HashSet::new();
        loop {
            while readers.try_join_next().is_some() {}
            // Reconnect once no reader uses a connection, since its node may have restarted.
            connections.retain(|_, connection| Arc::strong_count(connection) > 1);
            let state = store.state();
            let tasks = self.started(&state);
            let mut skipped = 0;
            for task in tasks.iter().filter(|task| !seen.contains(&task.id)) {
                if readers.len() >= TASKS_MAX {
                    skipped += 1;
                    continue;
                }
                let connection = Arc::clone(connections.entry(task.node_id.clone()).or_default());
                let (reader, task, name) =
                    (Arc::clone(self), Arc::clone(task), task_name(&state, task));
                readers.spawn(async move { reader.show(&connection, &task, &name).await });
            }
            seen = tasks.iter().map(|task| task.id.clone()).collect();
            drop(state);
            if skipped > 0 {
                let notice = format!(
                    "only {TASKS_MAX} tasks are shown, and {skipped} left out; select a task, or use `swarm service logs`"
                );
                self.send(json!({"notice": notice})).await;
            }
            if !self.selection.follow {
                break;
            }
            match watch.next().await {
                Ok(first) => drop(watch.drain(first, usize::MAX)),
                Err(WatchError::Lagged { .. }) => watch = store.watch().1,
                Err(WatchError::Closed) => return,
            }
        }
        while readers.join_next().await.is_some() {}
    }

    /// Reads the logs of the selected tasks that have left the task history, newest first.
    async fn read_earlier_tasks(&self, state: Arc<State>) {
        let Selection {
            service,
            task,
            tail,
            ..
        } = &self.selection;
        if state.service(service).is_none() || state.task(task).is_some() {
            return;
        }
        let limit = tail.map_or(RETAINED_LOGS_MAX, |_| TASKS_MAX as u32);
        let request = ListRetainedLogsRequest {
            service_id: service.clone(),
            task_prefix: task.clone(),
            limit,
            ..ListRetainedLogsRequest::default()
        };
        let found = search_nodes(&state, &*self.nodes, &request).await;
        let mut notices = found.failures;
        if found.truncated {
            notices.push(format!("only the newest {limit} ended tasks are shown; for earlier ones, use `swarm service logs --until`"));
        }
        let mut connections = HashMap::<String, Connection>::new();
        let mut logs = Vec::new();
        for (_, task) in found.tasks {
            if state.task(&task.id).is_none() {
                let connection = Arc::clone(connections.entry(task.node_id.clone()).or_default());
                logs.push((connection, task_name(&state, &task), task));
            }
        }
        drop(state);
        for notice in notices {
            self.send(json!({"notice": notice})).await;
        }
        for batch in logs.chunks(EARLIER_AT_ONCE) {
            let reads: Vec<_> = batch
                .iter()
                .map(|(connection, name, task)| self.show(connection, task, name))
                .collect();
            join_all(reads).await;
        }
    }

    /// Sends a task's log, or a notice if it cannot be read.
    async fn show(&self, connection: &Connection, task: &Task, name: &str) {
        if let Err(status) = self.read(connection, task, name).await {
            let notice = format!("cannot read the log of {name}: {}", status.message());
            self.send(json!({"notice": notice})).await;
        }
    }

    async fn read(&self, connection: &Connection, task: &Task, name: &str) -> Result<(), Status> {
        let request = LogsRequest {
            task: task.id.clone(),
            follow: self.selection.follow,
            tail: self.selection.tail,
            ..LogsRequest::default()
        };
        let opening = async {
            let node = connection.get_or_try_init(|| local(&*self.nodes, &task.node_id));
            node.await?.clone().logs(request).await
        };
        let limit = self.nodes.timeout(OPEN_TIMEOUT);
        let mut batches = match tokio::time::timeout(limit, opening).await {
            Ok(Ok(batches)) => batches.into_inner(),
            // The task never had a container, or its node has deleted the log.
            Ok(Err(status)) if status.code() == Code::NotFound => return Ok(()),
            Ok(Err(status))
                if status.code() == Code::FailedPrecondition && task.running_since.is_none() =>
            {
                return Ok(());
            }
            Ok(Err(status)) => return Err(status),
            Err(_) => return Err(Status::unavailable("its node did not respond in time")),
        };
        let search = &self.selection.search;
        while let Some(batch) = batches.message().await? {
            let lines = batch.lines.iter().filter_map(|line| {
                let text = String::from_utf8_lossy(&line.data);
                let at = line.timestamp.map_or(0.0, |at| {
                    at.seconds as f64 * 1e3 + f64::from(at.nanos) / 1e6
                });
                (search.is_empty() || text.to_lowercase().contains(search))
                    .then(|| json!([at, line.stderr, text.trim_end_matches(['\r', '\n'])]))
            });
            let lines: Vec<Value> = lines.collect();
            if !lines.is_empty() {
                self.send(json!({"task": task.id, "name": name, "lines": lines}))
                    .await;
            }
        }
        Ok(())
    }
}

async fn search_nodes(
    state: &State,
    nodes: &dyn Nodes,
    request: &ListRetainedLogsRequest,
) -> Found {
    let targets = searchable(state.nodes().map(|node| &**node));
    search(nodes, targets, request).await
}

/// Returns a task from the cluster state, or else the record that its node keeps with its log.
pub async fn find_task(state: &State, nodes: &dyn Nodes, id: &str) -> Option<Arc<Task>> {
    if let Some(task) = state.task(id) {
        return Some(Arc::clone(task));
    }
    let request = request_for_task(id)?;
    let (_, task) = search_nodes(state, nodes, &request).await.tasks.pop()?;
    state.service(&task.service_id)?;
    Some(Arc::new(task))
}

/// Streams the last lines of a task's log as plain text, then follows it.
pub async fn plain(
    nodes: &dyn Nodes,
    node: &str,
    task: &str,
) -> Result<impl Stream<Item = Bytes> + Send + use<>, Status> {
    let request = LogsRequest {
        task: task.to_owned(),
        follow: true,
        tail: Some(LINES),
        ..LogsRequest::default()
    };
    let mut node = local(nodes, node).await?;
    let pieces = node.logs(request).await?.into_inner();
    Ok(pieces.map(|piece| match piece {
        Ok(piece) => piece
            .lines
            .iter()
            .flat_map(|line| line.data.iter().copied())
            .collect(),
        Err(status) => format!("[{}]\n", status.message()).into(),
    }))
}
