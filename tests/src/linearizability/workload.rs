//! Concurrent Control API clients that record their requests and responses.
//!
//! Each client uses one manager's local socket. The objects are node labels and a small working set
//! of networks and services without tasks. Every write stores a unique number in a label, so each
//! read identifies the write that it observed. Objects are replaced regularly, because short
//! histories with high contention are best at finding bugs.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::host_dir;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::{
    Annotations, ContainerSpec, CreateNetworkRequest, CreateServiceRequest, Filters,
    GetNetworkRequest, GetNodeRequest, GetServiceRequest, ListNetworksRequest, ListServicesRequest,
    Meta, Network, NetworkSpec, Node, NodeSpec, RemoveNetworkRequest, RemoveServiceRequest,
    ReplicatedMode, Service, ServiceMode, ServiceSpec, TaskSpec, UpdateNodeRequest,
    UpdateServiceRequest, service_mode,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::history::{ClientId, History, Observed, Record, Request, Response};

/// Objects in use at a time.
const OBJECTS: usize = 24;
/// Operations after which an object is replaced.
const OPS_PER_OBJECT: u64 = 250;
/// Request timeout. Exceeds a manager's wait for a leader, so that its error arrives first.
const WAIT_TIMEOUT: Duration = Duration::from_secs(25);
/// Delay after a failed request.
const REFUSED_WAIT: Duration = Duration::from_millis(50);
/// The label that holds the number.
const LABEL: &str = "fire";
/// Prefix of object names.
const PREFIX: &str = "fire-";

/// The type of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Network,
    Service,
    Node,
}

/// One object in use.
#[derive(Clone, Debug)]
struct Object {
    kind: Kind,
    /// Name, or the ID of a node.
    name: String,
    ops: u64,
}

/// Operation counts by outcome.
#[derive(Default, Debug)]
pub struct Counts {
    /// Operations that succeeded or were rejected because of the object's state.
    pub answered: AtomicU64,
    /// Operations that were not executed: no leader, no quorum, or not a manager.
    pub refused: AtomicU64,
    /// Outcome unknown.
    pub unknown: AtomicU64,
}

impl Counts {
    /// All operations.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
            + self.refused.load(Ordering::Relaxed)
            + self.unknown.load(Ordering::Relaxed)
    }
}

/// How long no write was acknowledged.
#[derive(Debug)]
pub struct Gaps {
    last: Instant,
    /// The current fault or phase.
    event: String,
    /// Per event, the longest time without an acknowledged write anywhere.
    worst: BTreeMap<String, Duration>,
}

/// State shared by all clients.
pub struct Shared {
    /// All requests and responses.
    pub history: History,
    /// Operation counts by outcome.
    pub counts: Counts,
    gaps: Mutex<Gaps>,
    objects: Mutex<Vec<Object>>,
    /// The last observed state of each object.
    seen: Mutex<HashMap<String, Observed>>,
    specs: Mutex<HashMap<String, NodeSpec>>,
    values: AtomicU64,
    names: AtomicU64,
    stop: AtomicBool,
    image: String,
    /// Reasons of refusals and unknown outcomes, and how often each was given.
    reasons: Mutex<BTreeMap<String, u64>>,
}

impl Shared {
    /// Uses labels of the nodes with these IDs too; `image` is named in the services' specs.
    #[must_use]
    pub fn new(nodes: &[String], image: String) -> Arc<Self> {
        let shared = Self {
            history: History::default(),
            counts: Counts::default(),
            gaps: Mutex::new(Gaps {
                last: Instant::now(),
                event: "nothing".into(),
                worst: BTreeMap::new(),
            }),
            objects: Mutex::default(),
            seen: Mutex::default(),
            specs: Mutex::default(),
            values: AtomicU64::new(1),
            names: AtomicU64::new(1),
            stop: AtomicBool::new(false),
            image,
            reasons: Mutex::default(),
        };
        let mut objects: Vec<Object> = (0..OBJECTS).map(|at| shared.fresh(at)).collect();
        objects.extend(nodes.iter().map(|id| Object {
            kind: Kind::Node,
            name: id.clone(),
            ops: 0,
        }));
        *shared.objects.lock() = objects;
        Arc::new(shared)
    }

    fn fresh(&self, at: usize) -> Object {
        let number = self.names.fetch_add(1, Ordering::Relaxed);
        let (kind, letter) = match at % 3 {
            0 => (Kind::Network, 'n'),
            _ => (Kind::Service, 's'),
        };
        Object {
            kind,
            name: format!("{PREFIX}{letter}{number}"),
            ops: 0,
        }
    }

    /// Attributes subsequent write gaps to the fault or phase `name`.
    pub fn event(&self, name: &str) {
        let mut gaps = self.gaps.lock();
        gaps.note();
        gaps.event = name.to_owned();
    }

    /// The longest time without an acknowledged write, per event.
    #[must_use]
    pub fn worst(&self) -> BTreeMap<String, Duration> {
        self.gaps.lock().worst.clone()
    }

    /// When a write was last acknowledged.
    #[must_use]
    pub fn last_write(&self) -> Instant {
        self.gaps.lock().last
    }

    /// Why operations were refused or lost, and how often.
    #[must_use]
    pub fn reasons(&self) -> BTreeMap<String, u64> {
        self.reasons.lock().clone()
    }

    /// Records the final write gap and stops the clients.
    pub fn stop(&self) {
        self.gaps.lock().note();
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Puts a first value into the label of each node.
    ///
    /// # Errors
    /// Fails if the manager refuses it.
    pub async fn prepare(&self, host: u16) -> Result<()> {
        let mut client = connect(host);
        let objects = self.objects.lock().clone();
        for object in objects.iter().filter(|object| object.kind == Kind::Node) {
            // Other changes of the node may come between reading and writing.
            let mut tries = 0;
            let node = loop {
                let request = GetNodeRequest {
                    r#ref: object.name.clone(),
                };
                let node = client.get_node(request).await?.into_inner();
                let value = self.values.fetch_add(1, Ordering::Relaxed);
                let request = labelled(&node, value)?;
                match client.update_node(request).await {
                    Ok(node) => break node.into_inner(),
                    Err(status) if status.code() == Code::Aborted && tries < 20 => tries += 1,
                    Err(status) => return Err(status.into()),
                }
            };
            let seen = node_seen(&node).context("the label was just written")?;
            self.history.starts_with(&object.name, seen.clone());
            self.seen.lock().insert(object.name.clone(), seen);
            self.specs
                .lock()
                .insert(object.name.clone(), node.spec.unwrap_or_default());
        }
        Ok(())
    }

    /// Reads each named object once from the client's host, retrying failed reads.
    ///
    /// # Errors
    /// Fails if a read keeps failing for longer than a minute.
    pub async fn read_everything(&self, client_id: ClientId, names: &[String]) -> Result<()> {
        let mut client = Client::new(client_id);
        for name in names {
            let kind = match name.strip_prefix(PREFIX) {
                Some(rest) if rest.starts_with('n') => Kind::Network,
                Some(_) => Kind::Service,
                None => Kind::Node,
            };
            let until = Instant::now() + Duration::from_secs(60);
            loop {
                let start = client.begin(self);
                match client.get(kind, name).await {
                    Outcome::Answered(response) => {
                        client.record(self, name, start, Request::Get, response);
                        break;
                    }
                    Outcome::Refused(why) | Outcome::Unknown(why) => {
                        ensure!(Instant::now() < until, "reading {name}: {why}");
                        tokio::time::sleep(REFUSED_WAIT).await;
                    }
                }
            }
        }
        Ok(())
    }

    fn pick(&self, random: &mut StdRng) -> Object {
        let mut objects = self.objects.lock();
        let at = random.random_range(0..objects.len());
        objects[at].ops += 1;
        if objects[at].ops > OPS_PER_OBJECT && objects[at].kind != Kind::Node {
            objects[at] = self.fresh(at);
        }
        objects[at].clone()
    }

    fn note(&self, why: &str) {
        // Group similar messages by removing IDs and digits.
        let words = why.split(' ').map(|word| {
            if swarm_proto::id::is_id(word) {
                "…"
            } else {
                word
            }
        });
        let words = words.collect::<Vec<_>>().join(" ");
        let without_numbers = words.chars().filter(|c| !c.is_ascii_digit());
        let why: String = without_numbers.take(160).collect();
        let mut reasons = self.reasons.lock();
        if reasons.len() < 200 {
            *reasons.entry(why).or_default() += 1;
        }
    }
}

impl Gaps {
    fn note(&mut self) {
        let now = Instant::now();
        let gap = now - self.last;
        let worst = self.worst.entry(self.event.clone()).or_default();
        *worst = gap.max(*worst);
    }
}

/// How a request ended.
enum Outcome {
    Answered(Response),
    /// Certainly not done.
    Refused(String),
    Unknown(String),
}

/// One client.
pub struct Client {
    client_id: ClientId,
    api: ControlClient<Channel>,
}

/// A connection to the local socket of a host's manager, made when it is used.
#[must_use]
pub fn connect(host: u16) -> ControlClient<Channel> {
    let path: PathBuf = host_dir(&format!("h{host}")).join("run/swarm.sock");
    let connector = tower::service_fn(move |_: tonic::codegen::http::Uri| {
        let path = path.clone();
        async move {
            Ok::<_, std::io::Error>(TokioIo::new(tokio::net::UnixStream::connect(path).await?))
        }
    });
    let channel = Endpoint::from_static("http://swarmd").connect_with_connector_lazy(connector);
    ControlClient::new(channel).max_decoding_message_size(swarm_proto::defaults::MESSAGE_MAX)
}

/// When an operation began.
struct Start {
    call: u64,
    at: Duration,
}

impl Client {
    /// A client of a host's manager.
    #[must_use]
    pub fn new(client_id: ClientId) -> Self {
        Self {
            client_id,
            api: connect(client_id.host),
        }
    }

    /// Sends random requests until [`Shared::stop`] is called.
    pub async fn run(mut self, shared: Arc<Shared>, mut random: StdRng) {
        while !shared.stop.load(Ordering::Relaxed) {
            let object = shared.pick(&mut random);
            let outcome = match random.random_range(0..100) {
                0..2 => self.list(&shared).await,
                choice => self.one(&shared, &object, choice, &mut random).await,
            };
            let counter = match &outcome {
                Outcome::Answered(_) => &shared.counts.answered,
                Outcome::Refused(why) => {
                    shared.note(&format!("refused: {why}"));
                    &shared.counts.refused
                }
                Outcome::Unknown(why) => {
                    shared.note(&format!("unknown: {why}"));
                    &shared.counts.unknown
                }
            };
            counter.fetch_add(1, Ordering::Relaxed);
            if !matches!(outcome, Outcome::Answered(_)) {
                tokio::time::sleep(REFUSED_WAIT).await;
            }
        }
    }

    async fn one(
        &mut self,
        shared: &Shared,
        object: &Object,
        choice: u32,
        random: &mut StdRng,
    ) -> Outcome {
        let known = shared.seen.lock().get(&object.name).cloned();
        let value = shared.values.fetch_add(1, Ordering::Relaxed);
        let operation = match (choice, known, object.kind) {
            (..55, ..) => Request::Get,
            (55..80, Some(seen), Kind::Service | Kind::Node) => Request::Update(seen, value),
            (_, _, Kind::Node) => Request::Get,
            // Create more often than remove, so that the object usually exists.
            (55..92, ..) => Request::Create(value),
            _ => Request::Remove,
        };
        let start = self.begin(shared);
        let outcome = match &operation {
            Request::Get => self.get(object.kind, &object.name).await,
            Request::Create(value) => self.create(shared, object, *value).await,
            Request::Update(seen, value) => self.update(shared, object, seen, *value).await,
            Request::Remove => self.remove(object).await,
        };
        let write = operation != Request::Get;
        match &outcome {
            Outcome::Answered(Response::Saw(seen)) if write => {
                // Record two operations: the write, and a read of the state in its response.
                let id = match (&operation, seen) {
                    (Request::Update(before, _), _) => before.id.clone(),
                    (_, Some(seen)) => seen.id.clone(),
                    _ => String::new(),
                };
                let read = Start {
                    call: start.call,
                    at: start.at,
                };
                self.record(shared, &object.name, start, operation, Response::Done(id));
                self.record(
                    shared,
                    &object.name,
                    read,
                    Request::Get,
                    Response::Saw(seen.clone()),
                );
                shared.acknowledged();
            }
            Outcome::Answered(response) => {
                if write && matches!(response, Response::Done(_)) {
                    shared.acknowledged();
                }
                self.record(shared, &object.name, start, operation, response.clone());
            }
            Outcome::Unknown(_) if write => {
                self.record(shared, &object.name, start, operation, Response::Unknown);
            }
            Outcome::Unknown(_) | Outcome::Refused(_) => {}
        }
        if let Outcome::Answered(Response::Saw(Some(seen))) = &outcome {
            // Sometimes keep the older state, to provoke version conflicts.
            if random.random_range(0..10) > 0 {
                shared.seen.lock().insert(object.name.clone(), seen.clone());
            }
        }
        outcome
    }

    fn begin(&self, shared: &Shared) -> Start {
        Start {
            at: shared.history.elapsed(),
            call: shared.history.tick(),
        }
    }

    fn record(
        &self,
        shared: &Shared,
        object: &str,
        start: Start,
        operation: Request,
        response: Response,
    ) {
        let record = Record {
            call: start.call,
            ret: shared.history.tick(),
            operation,
            response,
            client_id: self.client_id,
            at: start.at,
        };
        shared.history.add(object, record);
    }

    /// Lists services and networks, and records a read of each one in the working set.
    async fn list(&mut self, shared: &Shared) -> Outcome {
        let objects = shared.objects.lock().clone();
        let filters = Some(Filters {
            names: vec![PREFIX.to_owned()],
            ..Filters::default()
        });
        let start = self.begin(shared);
        let services = ListServicesRequest {
            filters: filters.clone(),
            ..Default::default()
        };
        let services = match within(self.api.list_services(services)).await {
            Ok(listed) => listed.services,
            Err(status) => return failed(&status, false),
        };
        let between = self.begin(shared);
        let networks = ListNetworksRequest {
            filters,
            ..Default::default()
        };
        let networks = match within(self.api.list_networks(networks)).await {
            Ok(listed) => listed.networks,
            Err(status) => return failed(&status, false),
        };
        let found: HashMap<String, Observed> = services
            .iter()
            .filter_map(|service| Some((service_name(service)?, service_seen(service)?)))
            .chain(
                networks
                    .iter()
                    .filter_map(|network| Some((network_name(network)?, network_seen(network)?))),
            )
            .collect();
        for object in objects {
            let begun = match object.kind {
                Kind::Node => continue,
                Kind::Service => &start,
                Kind::Network => &between,
            };
            let begun = Start { ..*begun };
            let seen = found.get(&object.name).cloned();
            self.record(
                shared,
                &object.name,
                begun,
                Request::Get,
                Response::Saw(seen),
            );
        }
        Outcome::Answered(Response::Saw(None))
    }

    async fn get(&mut self, kind: Kind, name: &str) -> Outcome {
        let r#ref = name.to_owned();
        let seen = match kind {
            Kind::Network => {
                let request = GetNetworkRequest {
                    r#ref,
                    verbose: false,
                };
                within(self.api.get_network(request))
                    .await
                    .map(|detail| detail.network.as_ref().and_then(network_seen))
            }
            Kind::Service => within(self.api.get_service(GetServiceRequest { r#ref }))
                .await
                .map(|service| service_seen(&service)),
            Kind::Node => within(self.api.get_node(GetNodeRequest { r#ref }))
                .await
                .map(|node| node_seen(&node)),
        };
        match seen {
            Ok(Some(seen)) => Outcome::Answered(Response::Saw(Some(seen))),
            Ok(None) => Outcome::Unknown("an object without its label".into()),
            Err(status) if status.code() == Code::NotFound => {
                Outcome::Answered(Response::Saw(None))
            }
            Err(status) => failed(&status, false),
        }
    }

    async fn create(&mut self, shared: &Shared, object: &Object, value: u64) -> Outcome {
        let annotations = Some(Annotations {
            name: object.name.clone(),
            labels: BTreeMap::from([(LABEL.to_owned(), value.to_string())]),
        });
        let seen = if object.kind == Kind::Network {
            let spec = NetworkSpec {
                annotations,
                driver: "overlay".into(),
                ..Default::default()
            };
            let request = CreateNetworkRequest { spec: Some(spec) };
            within(self.api.create_network(request))
                .await
                .map(|network| network_seen(&network))
        } else {
            let spec = service_spec(annotations, &shared.image);
            let request = CreateServiceRequest { spec: Some(spec) };
            within(self.api.create_service(request))
                .await
                .map(|created| created.service.as_ref().and_then(service_seen))
        };
        match seen {
            Ok(Some(seen)) => Outcome::Answered(Response::Saw(Some(seen))),
            Ok(None) => Outcome::Unknown("an object without its label".into()),
            Err(status) if status.code() == Code::AlreadyExists => {
                Outcome::Answered(Response::Exists)
            }
            Err(status) => failed(&status, true),
        }
    }

    async fn update(
        &mut self,
        shared: &Shared,
        object: &Object,
        seen: &Observed,
        value: u64,
    ) -> Outcome {
        let labels = BTreeMap::from([(LABEL.to_owned(), value.to_string())]);
        let answered = if object.kind == Kind::Node {
            let Some(spec) = shared.specs.lock().get(&object.name).cloned() else {
                return Outcome::Refused("the node is not known yet".into());
            };
            let meta = Meta {
                version: Some(swarm_proto::v1::Version {
                    index: seen.version,
                }),
                ..Meta::default()
            };
            let node = Node {
                id: object.name.clone(),
                meta: Some(meta),
                spec: Some(spec),
                ..Node::default()
            };
            match labelled(&node, value) {
                Ok(request) => within(self.api.update_node(request))
                    .await
                    .map(|node| node_seen(&node)),
                Err(error) => return Outcome::Refused(error.to_string()),
            }
        } else {
            let annotations = Some(Annotations {
                name: object.name.clone(),
                labels,
            });
            let request = UpdateServiceRequest {
                replace_route_options: true,
                service_id: seen.id.clone(),
                version: seen.version,
                spec: Some(service_spec(annotations, &shared.image)),
            };
            within(self.api.update_service(request))
                .await
                .map(|service| service_seen(&service))
        };
        match answered {
            Ok(Some(seen)) => Outcome::Answered(Response::Saw(Some(seen))),
            Ok(None) => Outcome::Unknown("an object without its label".into()),
            Err(status) if status.code() == Code::Aborted => Outcome::Answered(Response::Stale),
            Err(status) if status.code() == Code::NotFound => Outcome::Answered(Response::Gone),
            Err(status) => failed(&status, true),
        }
    }

    async fn remove(&mut self, object: &Object) -> Outcome {
        let r#ref = object.name.clone();
        let removed = if object.kind == Kind::Network {
            within(self.api.remove_network(RemoveNetworkRequest { r#ref }))
                .await
                .map(|removed| removed.id)
        } else {
            within(
                self.api
                    .remove_service(RemoveServiceRequest { r#ref, version: 0 }),
            )
            .await
            .map(|removed| removed.id)
        };
        match removed {
            Ok(id) => Outcome::Answered(Response::Done(id)),
            Err(status) if status.code() == Code::NotFound => Outcome::Answered(Response::Gone),
            Err(status) => failed(&status, true),
        }
    }
}

impl Shared {
    fn acknowledged(&self) {
        let mut gaps = self.gaps.lock();
        gaps.note();
        gaps.last = Instant::now();
    }
}

async fn within<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(WAIT_TIMEOUT, call).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(
            "the request timed out in the client",
        )),
    }
}

/// Classifies an error as certainly not executed or of unknown outcome.
fn failed(status: &Status, write: bool) -> Outcome {
    let why = format!("{:?}: {}", status.code(), status.message());
    // A status without a source came from the manager; a transport error proves nothing.
    let from_server = std::error::Error::source(status).is_none();
    let rejected = matches!(
        status.code(),
        Code::Unavailable
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unimplemented
            | Code::ResourceExhausted
            | Code::InvalidArgument
    );
    if !write || (from_server && rejected) || never_sent(status) {
        Outcome::Refused(why)
    } else {
        Outcome::Unknown(why)
    }
}

fn never_sent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

fn service_spec(annotations: Option<Annotations>, image: &str) -> ServiceSpec {
    ServiceSpec {
        annotations,
        task: Some(
            TaskSpec {
                container: Some(ContainerSpec {
                    image: image.to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            }
            .into(),
        ),
        mode: Some(ServiceMode {
            mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
                replicas: Some(0),
                autoscale: None,
            })),
        }),
        ..Default::default()
    }
}

/// The node with another number in its label.
fn labelled(node: &Node, value: u64) -> Result<UpdateNodeRequest> {
    let mut spec = node.spec.clone().context("a node has a spec")?;
    spec.annotations
        .get_or_insert_default()
        .labels
        .insert(LABEL.to_owned(), value.to_string());
    Ok(UpdateNodeRequest {
        node_id: node.id.clone(),
        version: version(node.meta.as_ref()),
        spec: Some(spec),
    })
}

fn version(meta: Option<&Meta>) -> u64 {
    meta.and_then(|meta| meta.version)
        .map_or(0, |version| version.index)
}

fn seen(id: &str, meta: Option<&Meta>, annotations: Option<&Annotations>) -> Option<Observed> {
    Some(Observed {
        value: annotations?.labels.get(LABEL)?.parse().ok()?,
        id: id.to_owned(),
        version: version(meta),
    })
}

fn network_seen(network: &Network) -> Option<Observed> {
    let spec = network.spec.as_ref()?;
    seen(
        &network.id,
        network.meta.as_ref(),
        spec.annotations.as_ref(),
    )
}

fn service_seen(service: &Service) -> Option<Observed> {
    let spec = service.spec.as_ref()?;
    seen(
        &service.id,
        service.meta.as_ref(),
        spec.annotations.as_ref(),
    )
}

fn node_seen(node: &Node) -> Option<Observed> {
    let spec = node.spec.as_ref()?;
    seen(&node.id, node.meta.as_ref(), spec.annotations.as_ref())
}

fn network_name(network: &Network) -> Option<String> {
    Some(network.spec.as_ref()?.annotations.as_ref()?.name.clone())
}

fn service_name(service: &Service) -> Option<String> {
    Some(service.spec.as_ref()?.annotations.as_ref()?.name.clone())
}
