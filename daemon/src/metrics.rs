//! Serves Prometheus metrics and the health and readiness probes over plain HTTP. Disabled unless
//! `metrics-listen` is set.
//!
//! Each scrape reads current values. Counters come from the kernel, Raft and the journal; this
//! module keeps none between scrapes.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::future::join_all;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use swarm_engine::{ContainerView, Containers};
use swarm_identity::admission::{Pool, Ticket};
use swarm_insight::journal::Journal;
use swarm_insight::metrics::{Cluster, cluster};
use swarm_insight::{ClusterAccess, Observation, observe};
use swarm_manager::clock::system_clock;
use swarm_proto::names::task_short_name;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{HopState, LocalState, NodeRole, ProxyMetrics};
use swarm_raft::RaftNode;
use swarm_runtime::standalone::ContainerStats;
use swarm_store::Consensus as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::node::Node;

/// Limit of concurrent scrapes; further ones wait.
const SCRAPES_MAX: usize = 16;
/// Size limit of a request's headers, in bytes.
const HEADERS_MAX: usize = 16 << 10;
/// Timeout for reading a request's headers, and for collecting the metrics.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Content type of the OpenMetrics text format.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Labels = Vec<(&'static str, String)>;
type Gauges = Family<Labels, Gauge<f64, AtomicU64>>;
type Counters = Family<Labels, Counter<f64, AtomicU64>>;

/// The metrics of one scrape.
#[derive(Default)]
struct Scrape(Registry);

impl Scrape {
    fn gauge(&mut self, name: &str, help: &str) -> Gauges {
        let family = Gauges::default();
        self.0.register(name, help, family.clone());
        family
    }

    fn counter(&mut self, name: &str, help: &str) -> Counters {
        let family = Counters::default();
        self.0.register(name, help, family.clone());
        family
    }

    fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &self.0);
        text
    }
}

#[allow(clippy::cast_precision_loss)] // precision above 2^53 does not matter
fn set(gauges: &Gauges, labels: &Labels, value: u64) {
    gauges.get_or_create(labels).set(value as f64);
}

#[allow(clippy::cast_precision_loss)]
fn add(counters: &Counters, labels: &Labels, value: u64) {
    counters.get_or_create(labels).inc_by(value as f64);
}

/// The response body of a scrape. The scrape counts against [`SCRAPES_MAX`] until the body is sent.
struct Exposition {
    text: String,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Exposition {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// The HTTP server for `/metrics`, `/health` and `/ready`.
pub struct MetricsServer {
    node: Arc<Node>,
    containers: Containers,
    access: Box<dyn ClusterAccess>,
    scrapes: Arc<Semaphore>,
}

impl MetricsServer {
    /// Creates a server for this node and its containers. A manager queries the other nodes
    /// through `access`.
    #[must_use]
    pub fn new(node: Arc<Node>, containers: Containers, access: impl ClusterAccess) -> Self {
        Self {
            node,
            containers,
            access: Box::new(access),
            scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)),
        }
    }

    /// Serves requests until it is dropped. Without a listener it waits forever.
    pub async fn serve(self, listener: Option<TcpListener>) {
        let Some(listener) = listener else {
            return std::future::pending().await;
        };
        // Metrics clients never authenticate, so all their connections count against the limit on
        // unauthenticated connections.
        let (server, pool) = (Arc::new(self), Pool::default());
        loop {
            let (stream, _, ticket) = pool.accept(|| listener.accept()).await;
            tokio::spawn(Arc::clone(&server).connected(stream, ticket));
        }
    }

    async fn connected(self: Arc<Self>, stream: TcpStream, ticket: Ticket) {
        // Set `TCP_USER_TIMEOUT`, which disconnects a client that stops reading.
        if let Err(error) = swarm_identity::net::prepare(&stream) {
            return tracing::debug!(%error, "a metrics client has disconnected");
        }
        let (evicted, ticket) = (ticket.evicted(), Arc::new(ticket));
        let service = service_fn(move |request| {
            let (server, ticket) = (Arc::clone(&self), Arc::clone(&ticket));
            async move { Ok::<_, !>(server.respond(&request, &ticket).await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(REQUEST_TIMEOUT)
            .max_buf_size(HEADERS_MAX)
            .serve_connection(TokioIo::new(stream), service);
        tokio::select! {
            served = connection => if let Err(error) = served {
                tracing::debug!(%error, "a metrics client has disconnected");
            },
            () = evicted => {}
        }
    }

    async fn respond(&self, request: &Request<Incoming>, ticket: &Ticket) -> Response<Full<Bytes>> {
        let scrape = async {
            let _permit = Arc::clone(&self.scrapes).acquire_owned().await.ok();
            let text = ticket.protect(self.text()).await;
            Bytes::from_owner(Exposition { text, _permit })
        };
        let (status, kind, text) = match request.uri().path() {
            "/metrics" => match tokio::time::timeout(REQUEST_TIMEOUT, scrape).await {
                Ok(text) => (StatusCode::OK, OPEN_METRICS, text),
                Err(_) => {
                    let text = format!("collecting metrics timed out after {REQUEST_TIMEOUT:?}\n");
                    (StatusCode::SERVICE_UNAVAILABLE, "text/plain", text.into())
                }
            },
            "/health" => (StatusCode::OK, "text/plain", "swarmd is running\n".into()),
            "/ready" => match ticket.protect(self.not_ready_reason()).await {
                None => (StatusCode::OK, "text/plain", "ready\n".into()),
                Some(reason) => (
                    StatusCode::SERVICE_UNAVAILABLE,
                    "text/plain",
                    format!("{reason}\n").into(),
                ),
            },
            _ => {
                let text = "not found; use /metrics, /health or /ready\n".to_owned();
                (StatusCode::NOT_FOUND, "text/plain", text.into())
            }
        };
        let mut response = Response::new(Full::new(text));
        *response.status_mut() = status;
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }

    /// Returns why this node is not ready, or `None` if it is.
    async fn not_ready_reason(&self) -> Option<String> {
        let info = self.node.info();
        let has_leader = self
            .node
            .query_manager(|manager| manager.raft().has_leader());
        let serves = info.control_available && has_leader.await == Some(true);
        match info.state() {
            _ if !info.error.is_empty() => Some(info.error),
            LocalState::Active if info.role() == NodeRole::Manager && !serves => {
                Some("the manager is starting or cannot reach a leader".to_owned())
            }
            LocalState::Active => None,
            LocalState::Pending => Some("the node is joining or leaving a swarm".to_owned()),
            _ => Some("the node is not part of a swarm".to_owned()),
        }
    }

    async fn text(&self) -> String {
        let mut scrape = Scrape::default();
        self.collect_node(&mut scrape).await;
        self.collect_containers(&mut scrape).await;
        self.collect_networks(&mut scrape).await;
        if let Some(proxy) = self.node.dataplane().https_metrics().await {
            collect_https(&mut scrape, &proxy);
        }
        self.collect_manager(&mut scrape).await;
        if let Some(cluster) = self.cluster().await {
            collect_cluster(&mut scrape, &cluster);
        }
        scrape.text()
    }

    async fn collect_node(&self, scrape: &mut Scrape) {
        let info = self.node.info();
        let role = match info.role() {
            _ if info.node_id.is_empty() => "none",
            role => role.word(),
        };
        let labels = vec![
            ("node", info.hostname.clone()),
            ("node_id", info.node_id.clone()),
            ("version", info.version.clone()),
            ("role", role.to_owned()),
        ];
        set(
            &scrape.gauge("swarm_node_info", "Node name, ID, version and role"),
            &labels,
            1,
        );
        let is_ready = self.not_ready_reason().await.is_none();
        let ready = scrape.gauge(
            "swarm_node_ready",
            "Whether this node is ready, as reported by /ready",
        );
        set(&ready, &Vec::new(), u64::from(is_ready));
        let size = scrape.gauge(
            "swarm_disk_bytes",
            "Size of the data directory's file system",
        );
        let free = scrape.gauge(
            "swarm_disk_free_bytes",
            "Free space on the data directory's file system",
        );
        for disk in info.disks {
            let labels = vec![("path", disk.path)];
            set(&size, &labels, disk.total_bytes);
            set(&free, &labels, disk.free_bytes);
        }
        let ends = scrape.gauge(
            "swarm_certificate_expiry_timestamp_seconds",
            "Expiry time of this node's certificate",
        );
        if let Some(at) = &info.certificate_expires {
            set(&ends, &Vec::new(), since_epoch(at).as_secs());
        }
    }

    async fn collect_networks(&self, scrape: &mut Scrape) {
        let dataplane = self.node.dataplane();
        let broken = dataplane
            .faults()
            .iter()
            .filter(|hop| hop.state() == HopState::Broken)
            .count();
        set(
            &scrape.gauge(
                "swarm_network_faults",
                "Network faults detected by this node",
            ),
            &Vec::new(),
            broken as u64,
        );
        let denied = scrape.counter(
            "swarm_network_denied",
            "Connection attempts denied by a network policy",
        );
        for denial in dataplane.denials().await.unwrap_or_default() {
            add(
                &denied,
                &vec![
                    ("network", denial.network),
                    ("from", denial.from),
                    ("to", denial.to),
                ],
                denial.count,
            );
        }
    }

    async fn collect_containers(&self, scrape: &mut Scrape) {
        let running = self
            .containers
            .list()
            .into_iter()
            .filter(ContainerView::is_running);
        let read = running.map(|view| async {
            let stats = self.containers.stats(&view.docker_id).await;
            Some((view, stats.ok()??))
        });
        let read: Vec<(ContainerView, ContainerStats)> =
            join_all(read).await.into_iter().flatten().collect();
        let networks = self.node.networks_by_id().await.unwrap_or_default();
        let cpu = scrape.counter("swarm_container_cpu_seconds", "CPU time used");
        let memory = scrape.gauge("swarm_container_memory_bytes", "Memory in use");
        let limit = scrape.gauge("swarm_container_memory_limit_bytes", "Memory limit");
        let processes = scrape.gauge("swarm_container_processes", "Processes and threads");
        let connections = scrape.gauge(
            "swarm_container_tcp_connections",
            "Established TCP connections",
        );
        let restarts = scrape.gauge(
            "swarm_task_restarts",
            "Consecutive restarts that preceded this task",
        );
        let received = scrape.counter("swarm_container_network_receive_bytes", "Bytes received");
        let sent = scrape.counter("swarm_container_network_transmit_bytes", "Bytes sent");
        let errors = scrape.counter("swarm_container_network_errors", "Packet errors and drops");
        for (view, stats) in &read {
            let (service, name) = match &view.task {
                Some(task) => {
                    let service = task.service_annotations.as_ref();
                    let service = service.map_or_else(String::new, |known| known.name.clone());
                    (service, task_short_name(task))
                }
                None => (String::new(), view.container.name.clone()),
            };
            let labels = vec![("service", service), ("container", name)];
            #[allow(clippy::cast_precision_loss)]
            cpu.get_or_create(&labels)
                .inc_by(stats.cpu.total as f64 / 1e9);
            set(&memory, &labels, stats.memory.usage);
            set(&limit, &labels, stats.memory.limit);
            set(&processes, &labels, stats.pids);
            set(&connections, &labels, stats.connections);
            if let Some(task) = &view.task {
                set(&restarts, &labels, task.restarts.into());
            }
            for (link, numbers) in &stats.links {
                // Label ethN with the name of the task's Nth network. The last interface leads to
                // the gateway bridge, and is labelled with its interface name.
                let at = link
                    .strip_prefix("eth")
                    .and_then(|at| at.parse::<usize>().ok());
                let network = at.and_then(|at| view.task.as_ref()?.networks.get(at));
                let network = match network {
                    Some(network) => {
                        let id = &network.network_id;
                        networks
                            .get(id.as_str())
                            .cloned()
                            .unwrap_or_else(|| id.clone())
                    }
                    None => link.clone(),
                };
                let mut labels = labels.clone();
                labels.push(("network", network));
                let [received_bytes, _, bad, dropped] = numbers.received;
                let [sent_bytes, _, bad_sent, dropped_sent] = numbers.sent;
                add(&received, &labels, received_bytes);
                add(&sent, &labels, sent_bytes);
                add(&errors, &labels, bad + dropped + bad_sent + dropped_sent);
            }
        }
    }

    async fn collect_manager(&self, scrape: &mut Scrape) {
        let manager = self.node.query_manager(|manager| {
            let failures = manager.journal().map(Journal::failures);
            let sessions = manager.relay().sessions();
            (
                Arc::clone(manager.raft()),
                failures.unwrap_or_default(),
                sessions,
            )
        });
        let Some((raft, failures, sessions)) = manager.await else {
            return;
        };
        let none = Vec::new();
        collect_raft(&raft, scrape);
        collect_raft_members(&raft, scrape);
        add(
            &scrape.counter(
                "swarm_store_changes",
                "Object changes since this manager started",
            ),
            &none,
            raft.store().changes(),
        );
        set(
            &scrape.gauge(
                "swarm_dispatcher_sessions",
                "Agents that are connected to this manager",
            ),
            &none,
            sessions as u64,
        );
        let failed = scrape.counter(
            "swarm_service_failures",
            "Tasks that failed since this manager started",
        );
        for (service, count) in failures {
            add(&failed, &vec![("service", service)], count);
        }
    }

    /// Computes the cluster-wide metrics. Returns `None` unless this node is a manager.
    async fn cluster(&self) -> Option<Cluster> {
        let clock = system_clock();
        let Observation { state, facts } = observe(&*self.access, &clock).await.ok()?;
        let counted = tokio::task::spawn_blocking(move || cluster(&state, clock(), &facts));
        counted.await.ok()
    }
}

/// Collects this manager's role and its position in the Raft log.
fn collect_raft(raft: &RaftNode, scrape: &mut Scrape) {
    let none = Vec::new();
    let leadership = raft.leadership().borrow().clone();
    let leads = scrape.gauge("swarm_manager_leader", "Whether this manager is the leader");
    set(&leads, &none, u64::from(leadership.is_leader));
    let knows = scrape.gauge(
        "swarm_raft_has_leader",
        "Whether this manager can reach a leader",
    );
    set(&knows, &none, u64::from(raft.has_leader()));
    set(
        &scrape.gauge("swarm_raft_term", "Current Raft term"),
        &none,
        leadership.term,
    );
    let progress = raft.progress();
    let last = scrape.gauge("swarm_raft_log_index", "Index of the last Raft log entry");
    set(&last, &none, progress.last_index);
    let committed = scrape.gauge(
        "swarm_raft_committed_index",
        "Index of the last entry known to be committed",
    );
    set(&committed, &none, progress.committed);
    let applied = scrape.gauge(
        "swarm_raft_applied_index",
        "Index of the last applied entry",
    );
    set(&applied, &none, raft.store().state().index());
}

/// Collects what this manager knows of its paths to the other managers.
fn collect_raft_members(raft: &RaftNode, scrape: &mut Scrape) {
    let round_trips = scrape.gauge(
        "swarm_raft_round_trip_seconds",
        "Median round trip from this manager to another",
    );
    for member in raft.members() {
        if let Some(round_trip) = member.round_trip {
            let labels = vec![("peer", member.node_id.to_string())];
            round_trips
                .get_or_create(&labels)
                .set(round_trip.as_secs_f64());
        }
    }
    let members = scrape.gauge(
        "swarm_raft_members",
        "Voting managers, by reachability from this manager",
    );
    let voters = raft.members().into_iter().filter(|member| member.voter);
    let (reachable, unreachable): (Vec<_>, Vec<_>) = voters.partition(|member| member.reachable);
    set(
        &members,
        &vec![("reachable", "true".to_owned())],
        reachable.len() as u64,
    );
    set(
        &members,
        &vec![("reachable", "false".to_owned())],
        unreachable.len() as u64,
    );
}

fn collect_https(scrape: &mut Scrape, proxy: &ProxyMetrics) {
    let requests = scrape.counter(
        "swarm_https_requests",
        "Requests to this node's HTTPS proxy by service and status class",
    );
    let seconds = scrape.counter(
        "swarm_https_request_seconds",
        "Total duration of those requests",
    );
    for row in &proxy.requests {
        let status = format!("{}xx", row.status_class);
        let labels = vec![("service", row.service.clone()), ("status", status)];
        add(&requests, &labels, row.count);
        let spent = Duration::from_micros(row.micros).as_secs_f64();
        seconds.get_or_create(&labels).inc_by(spent);
    }
    let connections = scrape.gauge("swarm_https_connections", "Open client connections");
    set(&connections, &Vec::new(), proxy.connections);
    let retries = scrape.counter(
        "swarm_https_retries",
        "Requests that were sent again after a backend failed",
    );
    add(&retries, &Vec::new(), proxy.retries);
    let dropped = scrape.counter(
        "swarm_https_dropped_log_lines",
        "Access log lines that could not be written",
    );
    add(&dropped, &Vec::new(), proxy.dropped_log_lines);
}

/// Adds the cluster-wide metrics, which are the same on every manager.
fn collect_cluster(scrape: &mut Scrape, cluster: &Cluster) {
    let by = |name: &'static str, key: &str| vec![(name, key.to_owned())];
    let nodes = scrape.gauge("swarm_manager_nodes", "Nodes by state");
    for (state, count) in &cluster.nodes {
        set(&nodes, &by("state", state), *count);
    }
    let tasks = scrape.gauge("swarm_manager_tasks", "Tasks by state");
    for (state, count) in &cluster.tasks {
        set(&tasks, &by("state", state), *count);
    }
    let objects = scrape.gauge("swarm_manager_objects", "Objects by kind");
    for (kind, count) in &cluster.objects {
        set(&objects, &by("kind", kind), *count);
    }
    let waiting = scrape.gauge(
        "swarm_scheduler_waiting_tasks",
        "Tasks waiting for a suitable node",
    );
    set(&waiting, &Vec::new(), cluster.waiting);
    let wanted = scrape.gauge("swarm_service_tasks_desired", "Desired number of tasks");
    let running = scrape.gauge("swarm_service_tasks_running", "Running tasks");
    for (service, [is_wanted, runs]) in &cluster.services {
        set(&wanted, &by("service", service), *is_wanted);
        set(&running, &by("service", service), *runs);
    }
    let addresses = scrape.gauge(
        "swarm_network_addresses",
        "Size of the network's address pool",
    );
    let used = scrape.gauge("swarm_network_addresses_used", "Allocated addresses");
    for (network, [in_use, all]) in &cluster.networks {
        set(&addresses, &by("network", network), *all);
        set(&used, &by("network", network), *in_use);
    }
    let volumes = scrape.gauge("swarm_volumes", "Copies of volumes by scope and state");
    let bytes = scrape.gauge(
        "swarm_volume_bytes",
        "Measured size of volumes by scope and state",
    );
    for ([scope, state], [count, size]) in &cluster.volumes {
        let labels = [by("scope", scope), by("state", &state.replace(' ', "_"))].concat();
        set(&volumes, &labels, *count);
        set(&bytes, &labels, *size);
    }
    let ages = scrape.gauge(
        "swarm_volume_standby_age_seconds",
        "Age of the standby that a restore could promote, by volume and its node",
    );
    for ([volume, node], age) in &cluster.standbys {
        set(
            &ages,
            &[by("volume", volume), by("node", node)].concat(),
            *age,
        );
    }
    let moves = scrape.gauge("swarm_volume_moves", "Moves of volumes in progress");
    set(&moves, &Vec::new(), cluster.volume_moves);
    let expiries = scrape.gauge(
        "swarm_route_certificate_expiry_seconds",
        "When the ACME certificate of a host name expires, as a Unix time",
    );
    for (host, end) in &cluster.certificates {
        set(&expiries, &by("host", host), *end);
    }
    let backups = scrape.gauge(
        "swarm_last_backup_seconds",
        "When the last good backup began, as a Unix time; for volumes, the oldest of those in use",
    );
    for (kind, time) in &cluster.backups {
        set(&backups, &by("kind", kind), *time);
    }
    let findings = scrape.gauge(
        "swarm_health_findings",
        "Findings of swarm status by code and severity",
    );
    for ([code, severity], count) in &cluster.findings {
        set(
            &findings,
            &[by("code", code), by("severity", severity)].concat(),
            *count,
        );
    }
}
