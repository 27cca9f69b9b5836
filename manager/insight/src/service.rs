//! The `Insight` gRPC service, which passes the gathered input to this crate's pure functions.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use swarm_identity::principal_of;
use swarm_manager::clock::Clock;
use swarm_manager::control::{Viewer, stale_read_after};
use swarm_proto::image::ImageRef;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::insight_server::Insight;
use swarm_proto::v1::{
    CheckNetworksRequest, CheckNetworksResponse, EventsRequest, EventsResponse, ExplainRequest,
    Explanation, ForecastRequest, ForecastResponse, GetChangesRequest, GetChangesResponse,
    GetPastRequest, GetReportRequest, Happening, ListRoutesRequest, ListRoutesResponse, Object,
    ObjectChange, ObjectKind, Report, RouteLogsRequest,
};
use swarm_store::{Member, ResolveError, State, Watch, WatchError};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::forecast::{self, Change};
use crate::gather::{CONCURRENCY_MAX, Observation, last_lines, no_response, observe};
use crate::journal::filter::EventFilter;
use crate::journal::{entry, past};
use crate::paths::Plan;
use crate::report::{Facts, Hosts, report};
use crate::why::{self, Explained, View};
use crate::{ClusterAccess, RouteLogs, route_logs, routes};

/// Timeout for reaching the leader before a network check or a forecast.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a node's network checks. It is long because on a broken network, each probe packet
/// waits for its own timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of events per message.
const EVENTS_MAX: usize = 1000;
/// Maximum number of past events in one response.
const PAST_MAX: usize = 200_000;

/// The `Insight` service of one manager.
pub struct InsightService<P> {
    access: Arc<P>,
    clock: Clock,
}

impl<P: ClusterAccess> InsightService<P> {
    /// Creates the service.
    #[must_use]
    pub fn new(access: P, clock: Clock) -> Self {
        Self {
            access: Arc::new(access),
            clock,
        }
    }

    /// Returns the state after a linearizable read, or else the local replica as the error.
    async fn read(&self) -> Result<Result<Arc<State>, Arc<State>>, Status> {
        let consensus = self.access.context().await?.consensus;
        let patience = LEADER_TIMEOUT.max(stale_read_after(&*consensus));
        let read = timeout(patience, consensus.read()).await;
        let current = read.ok().and_then(Result::ok);
        Ok(current.ok_or_else(|| consensus.store().state()))
    }

    /// Adds the failed task's last log lines to the explanation.
    async fn add_lines(&self, explained: &mut Explained, hosts: &Hosts) {
        let Some(source) = &explained.log_source else {
            return;
        };
        let Some(Ok(host)) = hosts.get(&source.node_id) else {
            return;
        };
        let lines = match host.logs.get(&source.task_id) {
            Some(lines) => lines.clone(),
            // Without a quorum, the time for the response is used up.
            None if !explained.explanation.outdated.is_empty() => return,
            None => last_lines(&*self.access, &source.node_id, &source.task_id).await,
        };
        if let Some(part) = explained.explanation.parts.get_mut(source.part) {
            part.lines
                .extend(lines.iter().map(|line| format!("| {line}")));
        }
    }
}

/// Finds and explains the object or stack that a request names.
fn explain(view: &View<'_>, facts: &Facts, request: &ExplainRequest) -> Result<Explained, Status> {
    let (state, name) = (view.state, request.r#ref.as_str());
    let report = report(view, facts);
    let not_found = |error: String| Status::not_found(error + &why::suggestion(state, request));
    let stack = || why::explain_stack(view, &report, name);
    if request.stack {
        return stack().ok_or_else(|| not_found(format!("stack {name} not found")));
    }
    let error = match why::resolve(state, request.kind(), name) {
        Ok((kind, id)) => {
            return why::explain(view, &report, kind, &id).ok_or_else(|| {
                let kinds =
                    "only stacks, services, tasks, nodes, networks and volumes are supported";
                Status::invalid_argument(format!("cannot explain a {}: {kinds}", kind.word()))
            });
        }
        Err(error) => error,
    };
    let explained = match &error {
        ResolveError::Ambiguous { kind, .. } if *kind == ObjectKind::ClusterVolume.word() => {
            why::volumes_named(view, &report, name)
        }
        _ if request.kind() == ObjectKind::Unspecified => stack(),
        _ => None,
    };
    explained.ok_or_else(|| not_found(error.to_string()))
}

/// Checks that quorum would survive the loss of one more manager. Returns the reason as an error if
/// the check fails.
fn check_spare_manager(state: &State, facts: &Facts) -> Result<(), String> {
    if !facts.outdated.is_empty() {
        return Err(facts.outdated.clone());
    }
    let voters = facts.members.iter().filter(|member| member.voter);
    let (here, unreachable): (Vec<&Member>, Vec<&Member>) =
        voters.partition(|member| member.reachable);
    let needed = (here.len() + unreachable.len()) / 2 + 1;
    match unreachable.first() {
        Some(unreachable) if here.len() <= needed => Err(format!(
            "manager {} is already unreachable",
            state.hostname_of(&unreachable.node_id)
        )),
        _ => Ok(()),
    }
}

/// Runs slow `work` on a blocking thread.
async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Status::internal(format!("cannot compute the response: {error}")))
}

fn resolved(state: &State, kind: ObjectKind, reference: &str) -> Result<String, Status> {
    let found = state.resolve(kind, reference);
    found.map_err(|error| Status::not_found(error.to_string()))
}

fn changes(state: &State, request: &ForecastRequest) -> Result<Vec<Change>, Status> {
    let mut changes = Vec::new();
    for node in &request.down {
        changes.push(Change::Down(resolved(state, ObjectKind::Node, node)?));
    }
    for new in &request.add {
        if new.count > 100 {
            return Err(Status::invalid_argument(
                "whatif simulates at most 100 new nodes",
            ));
        }
        let resources = new.resources.unwrap_or_default();
        changes.extend((0..new.count).map(|_| Change::Add(resources)));
    }
    for service in &request.services {
        if let (false, Err(error)) = (service.image.is_empty(), ImageRef::parse(&service.image)) {
            return Err(Status::invalid_argument(error.to_string()));
        }
        changes.push(Change::Service {
            id: resolved(state, ObjectKind::Service, &service.r#ref)?,
            image: service.image.clone(),
            replicas: service.replicas,
        });
    }
    if changes.is_empty() {
        Err(Status::invalid_argument(
            "nothing to simulate: specify --down, --add, --image or --scale",
        ))
    } else {
        Ok(changes)
    }
}

/// The response stream of the `Events` method.
type Events = Pin<Box<dyn Stream<Item = Result<EventsResponse, Status>> + Send>>;

fn in_messages(events: Vec<Happening>) -> impl Iterator<Item = Result<EventsResponse, Status>> {
    let mut events = events.into_iter();
    std::iter::from_fn(move || {
        let events: Vec<Happening> = events.by_ref().take(EVENTS_MAX).collect();
        (!events.is_empty()).then_some(Ok(EventsResponse { events }))
    })
}

/// Streams the matching events from `watch`.
fn live(
    watch: Watch,
    wanted: EventFilter,
    clock: Clock,
) -> impl Stream<Item = Result<EventsResponse, Status>> + Send {
    stream::unfold(Some(watch), move |watch| {
        let (wanted, clock) = (wanted.clone(), Arc::clone(&clock));
        async move {
            let mut watch = watch?;
            loop {
                let change = match watch.next().await {
                    Ok(change) => change,
                    Err(error @ WatchError::Lagged { .. }) => {
                        let text = format!(
                            "the event stream ended because events were missed: {error}; retry with --since"
                        );
                        return Some((Err(Status::aborted(text)), None));
                    }
                    Err(WatchError::Closed) => return None,
                };
                let entries = entry::entries(&change, clock());
                let events: Vec<Happening> =
                    entries.filter_map(|entry| wanted.select(entry)).collect();
                if !events.is_empty() {
                    return Some((Ok(EventsResponse { events }), Some(watch)));
                }
            }
        }
    })
}

impl<P: ClusterAccess> Insight for InsightService<P> {
    async fn explain(
        &self,
        request: Request<ExplainRequest>,
    ) -> Result<Response<Explanation>, Status> {
        let request = request.into_inner();
        let Observation { state, facts } = observe(&*self.access, &self.clock).await?;
        let now = (self.clock)();
        let work = move || {
            (
                explain(&View::new(&state, now), &facts, &request),
                facts.hosts,
            )
        };
        let (explained, hosts) = compute(work).await?;
        let mut explained = explained?;
        self.add_lines(&mut explained, &hosts).await;
        Ok(Response::new(explained.explanation))
    }

    async fn get_report(
        &self,
        request: Request<GetReportRequest>,
    ) -> Result<Response<Report>, Status> {
        let findings_only = request.get_ref().findings_only;
        let Observation { state, facts } = observe(&*self.access, &self.clock).await?;
        let now = (self.clock)();
        let report = compute(move || {
            let mut report = report(&View::new(&state, now), &facts);
            if findings_only {
                return report;
            }
            match check_spare_manager(&state, &facts) {
                Err(because) => report.because = because,
                Ok(()) => match forecast::survives_any_node(&state, now) {
                    Ok(()) => report.survives_any_node = true,
                    Err(weakness) => {
                        report.because = weakness.because;
                        report.single_points_of_failure = weakness.points;
                    }
                },
            }
            report
        });
        Ok(Response::new(report.await?))
    }

    async fn list_routes(
        &self,
        request: Request<ListRoutesRequest>,
    ) -> Result<Response<ListRoutesResponse>, Status> {
        let caller = principal_of(&request);
        let Observation { state, facts } = observe(&*self.access, &self.clock).await?;
        let now = (self.clock)();
        let list = move || routes::list(&View::new(&state, now), &facts, &caller.rights);
        Ok(Response::new(compute(list).await?))
    }

    type RouteLogsStream = RouteLogs;

    async fn route_logs(
        &self,
        request: Request<RouteLogsRequest>,
    ) -> Result<Response<RouteLogs>, Status> {
        let caller = principal_of(&request);
        let (Ok(state) | Err(state)) = self.read().await?;
        let (access, now) = (self.access.clone(), (self.clock)());
        let logs = route_logs::open(access, &state, now, &caller.rights, request.into_inner());
        let (logs, consensus) = (logs.await?, self.access.context().await?.consensus);
        let checked = logs.map_ok(move |mut message| {
            // While the user follows, a service may leave their scope, or its name go to another.
            if caller.rights.are_limited() {
                let state = consensus.store().state();
                message.lines.retain(|line| {
                    let service = state.service_by_name(&line.service);
                    service.is_some_and(|it| caller.rights.cover(it.labels()))
                });
            }
            message
        });
        Ok(Response::new(Box::pin(checked)))
    }

    async fn check_networks(
        &self,
        request: Request<CheckNetworksRequest>,
    ) -> Result<Response<CheckNetworksResponse>, Status> {
        // The nodes test the network themselves, which needs no leader.
        let (Ok(state) | Err(state)) = self.read().await?;
        let plan = Plan::new(&state, request.get_ref())?;
        let queries = stream::iter(plan.nodes.clone()).map(|(node, trials)| async move {
            let limit = self.access.node_timeout(CHECK_TIMEOUT);
            let result = timeout(limit, self.access.check(&node, trials)).await;
            (node, result.unwrap_or_else(|_| Err(no_response(limit))))
        });
        let results = queries.buffer_unordered(CONCURRENCY_MAX).collect().await;
        Ok(Response::new(plan.conclude(&state, &results)))
    }

    async fn forecast(
        &self,
        request: Request<ForecastRequest>,
    ) -> Result<Response<ForecastResponse>, Status> {
        let state = self.read().await?.map_err(|_| {
            Status::unavailable(
                "the managers have no leader or have lost their quorum: see `swarm status`",
            )
        })?;
        let changes = changes(&state, request.get_ref())?;
        let now = (self.clock)();
        let result = compute(move || forecast::forecast(&state, now, &changes)).await?;
        result
            .map(Response::new)
            .map_err(Status::failed_precondition)
    }

    type EventsStream = Events;

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<Events>, Status> {
        let request = request.into_inner();
        let context = self.access.context().await?;
        let now = (self.clock)();
        let wanted = EventFilter::new(&request);
        let store = context.consensus.store();
        let _hold = store.hold_changes();
        let (past, from) = match (&request.since, &context.journal) {
            (Some(_), Some(journal)) => {
                let found: Arc<parking_lot::Mutex<Vec<Happening>>> = Arc::default();
                let (sink, filter) = (Arc::clone(&found), wanted.clone());
                let read = journal.read(wanted.since, move |entry| {
                    let mut found = sink.lock();
                    found.extend(filter.select(entry));
                    found.len() <= PAST_MAX
                });
                let from = read.await.map_err(|error| {
                    Status::internal(format!("cannot read the event journal: {error}"))
                })?;
                let found = std::mem::take(&mut *found.lock());
                if found.len() > PAST_MAX {
                    return Err(Status::resource_exhausted(format!(
                        "more than {PAST_MAX} events match: use a shorter time range or a filter"
                    )));
                }
                (found, from.max(1))
            }
            _ => (Vec::new(), store.state().index()),
        };
        let past = stream::iter(in_messages(past));
        if wanted.until.is_some_and(|until| until <= now) {
            return Ok(Response::new(Box::pin(past)));
        }
        let watch = store
            .watch_from(from)
            .unwrap_or_else(|_| store.watch_retained());
        let end = wanted.until.map(|until| until.saturating_sub(now));
        let live = live(watch, wanted, Arc::clone(&self.clock)).take_until(async move {
            match end {
                Some(left) => tokio::time::sleep(left).await,
                None => std::future::pending().await,
            }
        });
        Ok(Response::new(Box::pin(past.chain(live))))
    }

    type GetChangesStream = Pin<Box<dyn Stream<Item = Result<GetChangesResponse, Status>> + Send>>;

    async fn get_changes(
        &self,
        request: Request<GetChangesRequest>,
    ) -> Result<Response<Self::GetChangesStream>, Status> {
        let rights = principal_of(&request).rights.clone();
        let request = request.into_inner();
        let context = self.access.context().await?;
        let journal = context.journal.as_ref().ok_or_else(no_journal)?;
        let from = request.from.as_ref().map(since_epoch);
        let from = from.ok_or_else(|| Status::invalid_argument("a start time is required"))?;
        let to = request
            .to
            .as_ref()
            .map_or_else(|| (self.clock)(), since_epoch);
        if to < from {
            return Err(Status::invalid_argument(
                "the end time is before the start time",
            ));
        }
        let kinds: Vec<ObjectKind> = if request.kinds.is_empty() {
            swarm_proto::KINDS
                .iter()
                .copied()
                .filter(|kind| ![ObjectKind::Task, ObjectKind::DataCopy].contains(kind))
                .collect()
        } else {
            request.kinds().collect()
        };
        let state = context.consensus.store().state();
        let changes = past::changes(journal, &state, from, to, &kinds).await?;
        let viewer = Viewer::new(state, rights);
        let one = move |mut change: ObjectChange| {
            viewer.versions(change.after.iter_mut().chain(&mut change.before));
            Ok(GetChangesResponse {
                changes: vec![change],
            })
        };
        Ok(Response::new(Box::pin(stream::iter(changes).map(one))))
    }

    async fn get_past(&self, request: Request<GetPastRequest>) -> Result<Response<Object>, Status> {
        let rights = principal_of(&request).rights.clone();
        let request = request.into_inner();
        let context = self.access.context().await?;
        let journal = context.journal.as_ref().ok_or_else(no_journal)?;
        let at = request.at.as_ref().map(since_epoch);
        let at = at.ok_or_else(|| {
            Status::invalid_argument("a point in time is required to look up a past object")
        })?;
        let state = context.consensus.store().state();
        let mut object =
            past::object_at(journal, &state, request.kind(), &request.r#ref, at).await?;
        Viewer::new(state, rights).versions([&mut object]);
        Ok(Response::new(object))
    }
}

fn no_journal() -> Status {
    Status::unavailable("the event journal is unavailable on this manager")
}
