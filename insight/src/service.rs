//! The `Insight` gRPC service. It gathers input from managers and nodes, with timeouts, and passes
//! that input to this crate's pure analysis functions.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use swarm_manager::clock::{Clock, since_epoch};
use swarm_proto::image::ImageRef;
use swarm_proto::v1::insight_server::Insight;
use swarm_proto::v1::{
    CheckNetworksRequest, CheckNetworksResponse, EventsRequest, EventsResponse, ExplainRequest,
    Explanation, ForecastRequest, ForecastResponse, GetChangesRequest, GetChangesResponse,
    GetPastRequest, GetReportRequest, Happening, Object, ObjectChange, ObjectKind, Report,
};
use swarm_store::{Member, State, Watch, WatchError};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::forecast::{self, Change};
use crate::journal::filter::EventFilter;
use crate::journal::{entry, past};
use crate::paths::Plan;
use crate::report::{Facts, HostFacts, Hosts, report};
use crate::why::{self, Explained, View};
use crate::{ClusterAccess, QueryContext, display};

/// Timeout for reaching the leader. On timeout, the response uses this manager's local state.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for querying one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a node's network checks. It is long because on a broken network, each probe packet
/// waits for its own timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of nodes queried concurrently.
const CONCURRENCY_MAX: usize = 64;
/// Number of log lines included in an explanation.
const LINES: u64 = 5;
/// Maximum number of characters per included log line.
const LINE_MAX: usize = 200;
/// Maximum number of events per message.
const EVENTS_MAX: usize = 1000;
/// Maximum number of past events in one response.
const PAST_MAX: usize = 200_000;

/// The `Insight` service of one manager.
pub struct InsightService<P> {
    access: Arc<P>,
    clock: Clock,
}

/// The view of the cluster that a response is based on.
struct Snapshot {
    context: QueryContext,
    state: Arc<State>,
    members: Vec<Member>,
    /// The reason why the managers cannot commit changes; empty if they can.
    outdated: String,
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

    async fn snapshot(&self) -> Result<Snapshot, Status> {
        let context = self.access.context().await?;
        let consensus = &context.consensus;
        if let Ok(Ok(state)) = timeout(LEADER_TIMEOUT, consensus.read()).await
            && let Ok(Ok(members)) = timeout(LEADER_TIMEOUT, consensus.members_from_leader()).await
        {
            return Ok(Snapshot {
                state,
                members,
                outdated: String::new(),
                context,
            });
        }
        let state = consensus.store().state();
        let mut members = consensus.members();
        let queries = members
            .iter()
            .map(|member| self.access.is_reachable(&member.addr));
        let results = futures::future::join_all(queries).await;
        for (member, reachable) in members.iter_mut().zip(results) {
            member.reachable = reachable;
        }
        let outdated = without_leader(&state, &members);
        Ok(Snapshot {
            state,
            members,
            outdated,
            context,
        })
    }

    /// Adds the failed task's last log lines to the explanation.
    async fn add_lines(&self, explained: &mut Explained) {
        let Some(log_source) = &explained.log_source else {
            return;
        };
        let queries = self
            .access
            .last_lines(&log_source.node_id, &log_source.task_id, LINES);
        let lines = match timeout(NODE_TIMEOUT, queries).await {
            Ok(Ok(lines)) => lines,
            // The log is unavailable if the task's node is down. Return the explanation without it.
            Ok(Err(_)) | Err(_) => return,
        };
        if let Some(part) = explained.explanation.parts.get_mut(log_source.part) {
            let cut = |line: String| {
                let line: String = line.trim_end().chars().take(LINE_MAX).collect();
                format!("| {line}")
            };
            part.lines.extend(lines.into_iter().map(cut));
        }
    }

    async fn facts(&self, snapshot: &Snapshot) -> Facts {
        let leadership = snapshot.context.consensus.leadership().borrow().clone();
        Facts {
            members: snapshot.members.clone(),
            leader: leadership.leader.map(|leader| leader.node_id),
            hosts: query_hosts(&*self.access, &snapshot.state, &self.clock).await,
            outdated: snapshot.outdated.clone(),
        }
    }
}

/// Fetches host information ([`Facts::hosts`]) from every node that is not down.
pub async fn query_hosts(access: &dyn ClusterAccess, state: &State, clock: &Clock) -> Hosts {
    let ready = state
        .nodes()
        .filter(|node| !swarm_manager::orchestrator::view::is_lost(node));
    let ready: Vec<String> = ready.map(|node| node.id.clone()).collect();
    let queries = stream::iter(ready).map(|id| async move {
        let begun = clock();
        let result = match timeout(NODE_TIMEOUT, access.info(&id)).await {
            Ok(Ok(info)) => Ok(HostFacts::of(info, begun, clock())),
            Ok(Err(reason)) => Err(reason),
            Err(_) => Err(format!(
                "no response within {}",
                display::format_duration(NODE_TIMEOUT)
            )),
        };
        (id, result)
    });
    queries.buffer_unordered(CONCURRENCY_MAX).collect().await
}

/// Explains a missing leader: either quorum is lost or an election is in progress.
fn without_leader(state: &State, members: &[Member]) -> String {
    let voters: Vec<&Member> = members.iter().filter(|member| member.voter).collect();
    let names = |reachable: bool| -> Vec<String> {
        let which = voters.iter().filter(|member| member.reachable == reachable);
        which
            .map(|member| display::host(state, &member.node_id).to_owned())
            .collect()
    };
    let (here, unreachable, needed) = (names(true), names(false), voters.len() / 2 + 1);
    match here.len() < needed {
        true => format!(
            "the managers have lost their quorum: {} of {} reachable, {needed} needed; unreachable: {}",
            here.len(),
            voters.len(),
            display::short_list(&unreachable, 5)
        ),
        false => "the managers have no leader: an election is in progress".to_owned(),
    }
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
            display::host(state, &unreachable.node_id)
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

/// Suggests the stack services that `reference` may mean ("shop_web" for "web" or "shop"), or how to
/// choose among several volumes of that name.
fn suggestion(state: &State, reference: &str) -> String {
    if state.volumes_named(reference).nth(1).is_some() {
        return format!(
            "; `swarm volume inspect --all-nodes {reference}` shows the ID of each volume"
        );
    }
    let (stack, service) = (format!("{reference}_"), format!("_{reference}"));
    let mut names: Vec<String> = state
        .services()
        .map(|candidate| candidate.name().to_owned())
        .filter(|name| name.starts_with(&stack) || name.ends_with(&service))
        .collect();
    names.sort();
    match names.is_empty() {
        true => String::new(),
        false => format!("; did you mean {}?", display::short_list(&names, 5)),
    }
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
    match changes.is_empty() {
        true => Err(Status::invalid_argument(
            "nothing to simulate: specify --down, --add, --image or --scale",
        )),
        false => Ok(changes),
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

#[tonic::async_trait]
impl<P: ClusterAccess> Insight for InsightService<P> {
    async fn explain(
        &self,
        request: Request<ExplainRequest>,
    ) -> Result<Response<Explanation>, Status> {
        let request = request.into_inner();
        let snapshot = self.snapshot().await?;
        let (state, now) = (Arc::clone(&snapshot.state), (self.clock)());
        let explained = compute(move || {
            let (view, name) = (View::new(&state, now), &request.r#ref);
            let (kind, id) = match why::resolve(&state, request.kind(), name) {
                Ok(found) => found,
                Err(error) => {
                    return why::explain_ambiguous(&view, &error).ok_or_else(|| {
                        Status::not_found(format!("{error}{}", suggestion(&state, name)))
                    });
                }
            };
            let refused = || {
                let kinds = "only services, tasks, nodes, networks and volumes are supported";
                Status::invalid_argument(format!("cannot explain a {}: {kinds}", kind.word()))
            };
            why::explain(&view, kind, &id).ok_or_else(refused)
        });
        let mut explained = explained.await??;
        self.add_lines(&mut explained).await;
        let explanation = &mut explained.explanation;
        if !snapshot.outdated.is_empty() {
            // Report the missing leader first, because no other problem can be fixed without one.
            explanation.well = false;
            explanation.code = why::QUORUM_LOST.to_owned();
            explanation.summary = format!(
                "{}; last known state: {}",
                snapshot.outdated, explanation.summary
            );
            explanation
                .advice
                .insert(0, why::advice_for(why::QUORUM_LOST, "", ""));
            explanation.outdated = snapshot.outdated;
        }
        Ok(Response::new(explained.explanation))
    }

    async fn get_report(&self, _: Request<GetReportRequest>) -> Result<Response<Report>, Status> {
        let snapshot = self.snapshot().await?;
        let facts = self.facts(&snapshot).await;
        let (state, now) = (snapshot.state, (self.clock)());
        let report = compute(move || {
            let mut report = report(&View::new(&state, now), &facts);
            match check_spare_manager(&state, &facts) {
                Err(because) => report.because = because,
                Ok(()) => match forecast::survives_any_node(&state, now) {
                    Ok(()) => report.survives_any_node = true,
                    Err(because) => report.because = because,
                },
            }
            report
        });
        Ok(Response::new(report.await?))
    }

    async fn check_networks(
        &self,
        request: Request<CheckNetworksRequest>,
    ) -> Result<Response<CheckNetworksResponse>, Status> {
        let state = self.snapshot().await?.state;
        let plan = Plan::new(&state, request.get_ref())?;
        let queries = stream::iter(plan.nodes.clone()).map(|(node, trials)| async move {
            let result = timeout(CHECK_TIMEOUT, self.access.check(&node, trials)).await;
            (
                node,
                result.unwrap_or_else(|_| {
                    Err(format!(
                        "no response within {}",
                        display::format_duration(CHECK_TIMEOUT)
                    ))
                }),
            )
        });
        let results = queries.buffer_unordered(CONCURRENCY_MAX).collect().await;
        Ok(Response::new(plan.conclude(&state, &results)))
    }

    async fn forecast(
        &self,
        request: Request<ForecastRequest>,
    ) -> Result<Response<ForecastResponse>, Status> {
        let snapshot = self.snapshot().await?;
        if !snapshot.outdated.is_empty() {
            return Err(Status::unavailable(snapshot.outdated));
        }
        let changes = changes(&snapshot.state, request.get_ref())?;
        let (state, now) = (snapshot.state, (self.clock)());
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
        let (past, from) = match (&request.since, &context.journal) {
            (Some(_), Some(journal)) => {
                let found: Arc<parking_lot::Mutex<Vec<Happening>>> = Arc::default();
                let (sink, filter) = (Arc::clone(&found), wanted.clone());
                let read = journal.read(wanted.since, move |page| {
                    let mut found = sink.lock();
                    let entries = page.entries.into_iter();
                    found.extend(entries.filter_map(|entry| filter.select(entry)));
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
            .or_else(|_| store.watch_from(store.state().index()));
        let watch = watch.map_err(|error| Status::aborted(error.to_string()))?;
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
        let kinds: Vec<ObjectKind> = match request.kinds.is_empty() {
            true => swarm_proto::KINDS
                .iter()
                .copied()
                .filter(|kind| *kind != ObjectKind::Task)
                .collect(),
            false => request.kinds().collect(),
        };
        let state = context.consensus.store().state();
        let changes = past::changes(journal, &state, from, to, &kinds).await?;
        let one = |change: ObjectChange| {
            Ok(GetChangesResponse {
                changes: vec![change],
            })
        };
        Ok(Response::new(Box::pin(stream::iter(changes).map(one))))
    }

    async fn get_past(&self, request: Request<GetPastRequest>) -> Result<Response<Object>, Status> {
        let request = request.into_inner();
        let context = self.access.context().await?;
        let journal = context.journal.as_ref().ok_or_else(no_journal)?;
        let at = request.at.as_ref().map(since_epoch);
        let at = at.ok_or_else(|| {
            Status::invalid_argument("a point in time is required to look up a past object")
        })?;
        let state = context.consensus.store().state();
        let object = past::object_at(journal, &state, request.kind(), &request.r#ref, at).await?;
        Ok(Response::new(object))
    }
}

fn no_journal() -> Status {
    Status::unavailable("the event journal is unavailable on this manager")
}
