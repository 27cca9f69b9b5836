//! The `Insight` API: asks for what the pure parts need, within a bound, and tells what they say.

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
use crate::journal::{entry, past};
use crate::paths::Plan;
use crate::report::{Facts, HostFacts, Hosts, report};
use crate::why::{self, Explained, View};
use crate::{Ground, Place, words};

/// For the leader. After that the answer goes by what this manager knows.
const LEADER_MAX: Duration = Duration::from_secs(2);
/// For one node or manager.
const NODE_MAX: Duration = Duration::from_secs(2);
/// For a node to check its networks: each probe that is lost is waited for.
const CHECK_MAX: Duration = Duration::from_secs(20);
/// Nodes that are asked at the same time.
const NODES_AT_ONCE: usize = 64;
/// Lines of a program's output that are told.
const LINES: u64 = 5;
/// Characters of such a line.
const LINE_MAX: usize = 200;
/// Events of one message.
const EVENTS_MAX: usize = 1000;
/// Events of the past in one answer.
const PAST_MAX: usize = 200_000;

/// Answers for the manager of one node.
pub struct InsightService<P> {
    place: Arc<P>,
    clock: Clock,
}

/// What an answer goes by.
struct Seen {
    ground: Ground,
    state: Arc<State>,
    members: Vec<Member>,
    /// Why the managers cannot decide anything; empty if they can.
    outdated: String,
}

impl<P: Place> InsightService<P> {
    /// By this clock.
    #[must_use]
    pub fn new(place: P, clock: Clock) -> Self {
        Self {
            place: Arc::new(place),
            clock,
        }
    }

    async fn look(&self) -> Result<Seen, Status> {
        let ground = self.place.ground().await?;
        let consensus = &ground.consensus;
        if let Ok(Ok(state)) = timeout(LEADER_MAX, consensus.read()).await
            && let Ok(Ok(members)) = timeout(LEADER_MAX, consensus.members_heard()).await
        {
            return Ok(Seen {
                state,
                members,
                outdated: String::new(),
                ground,
            });
        }
        let state = consensus.store().state();
        let mut members = consensus.members();
        let asked = members
            .iter()
            .map(|member| self.place.answers(&member.addr));
        let answers = futures::future::join_all(asked).await;
        for (member, answers) in members.iter_mut().zip(answers) {
            member.reachable = answers;
        }
        let outdated = without_leader(&state, &members);
        Ok(Seen {
            state,
            members,
            outdated,
            ground,
        })
    }

    /// Puts the last lines of the program that has failed into the explanation.
    async fn add_lines(&self, explained: &mut Explained) {
        let Some(said) = &explained.said else { return };
        let asked = self.place.last_lines(&said.node_id, &said.task_id, LINES);
        let lines = match timeout(NODE_MAX, asked).await {
            Ok(Ok(lines)) => lines,
            // It may be gone with its node: the rest is told all the same.
            Ok(Err(_)) | Err(_) => return,
        };
        if let Some(part) = explained.explanation.parts.get_mut(said.part) {
            let cut = |line: String| {
                let line: String = line.trim_end().chars().take(LINE_MAX).collect();
                format!("| {line}")
            };
            part.lines.extend(lines.into_iter().map(cut));
        }
    }

    async fn facts(&self, seen: &Seen) -> Facts {
        let leadership = seen.ground.consensus.leadership().borrow().clone();
        Facts {
            members: seen.members.clone(),
            leader: leadership.leader.map(|leader| leader.node_id),
            hosts: ask_hosts(&*self.place, &seen.state, &self.clock).await,
            outdated: seen.outdated.clone(),
        }
    }
}

/// What each node that is not down says of itself, for [`Facts::hosts`].
pub async fn ask_hosts(place: &dyn Place, state: &State, clock: &Clock) -> Hosts {
    let ready = state
        .nodes()
        .filter(|node| !swarm_manager::orchestrator::view::is_lost(node));
    let ready: Vec<String> = ready.map(|node| node.id.clone()).collect();
    let asked = stream::iter(ready).map(|id| async move {
        let begun = clock();
        let answer = match timeout(NODE_MAX, place.info(&id)).await {
            Ok(Ok(info)) => Ok(HostFacts::of(info, begun, clock())),
            Ok(Err(reason)) => Err(reason),
            Err(_) => Err(format!("no answer within {}", words::span(NODE_MAX))),
        };
        (id, answer)
    });
    asked.buffer_unordered(NODES_AT_ONCE).collect().await
}

/// Who answers, and how many are needed.
fn without_leader(state: &State, members: &[Member]) -> String {
    let voters: Vec<&Member> = members.iter().filter(|member| member.voter).collect();
    let names = |reachable: bool| -> Vec<String> {
        let which = voters.iter().filter(|member| member.reachable == reachable);
        which
            .map(|member| words::host(state, &member.node_id).to_owned())
            .collect()
    };
    let (here, silent, needed) = (names(true), names(false), voters.len() / 2 + 1);
    match here.len() < needed {
        true => format!(
            "the managers have lost their quorum: {} of {} answer, and {needed} are needed; silent: {}",
            here.len(),
            voters.len(),
            words::few(&silent, 5)
        ),
        false => "the managers have no leader at the moment: they are electing one".to_owned(),
    }
}

/// Whether the managers may lose one more of those that answer; or why not.
fn spare(state: &State, facts: &Facts) -> Result<(), String> {
    if !facts.outdated.is_empty() {
        return Err(facts.outdated.clone());
    }
    let voters = facts.members.iter().filter(|member| member.voter);
    let (here, silent): (Vec<&Member>, Vec<&Member>) = voters.partition(|member| member.reachable);
    let needed = (here.len() + silent.len()) / 2 + 1;
    match silent.first() {
        Some(silent) if here.len() <= needed => Err(format!(
            "manager {} is silent already",
            words::host(state, &silent.node_id)
        )),
        _ => Ok(()),
    }
}

/// Computes on a thread of its own: it may take a while.
async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Status::internal(format!("the answer could not be computed: {error}")))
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
            return Err(Status::invalid_argument("more than 100 new nodes"));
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
            "nothing is to be different: name a node, new nodes, or a service",
        )),
        false => Ok(changes),
    }
}

/// The events of an answer, as long as somebody reads them.
type Events = Pin<Box<dyn Stream<Item = Result<EventsResponse, Status>> + Send>>;

/// Which events somebody wants.
#[derive(Clone)]
struct Wanted {
    since: Duration,
    until: Option<Duration>,
    kinds: Vec<i32>,
    refs: Vec<String>,
    actions: Vec<String>,
    by_people: bool,
}

impl Wanted {
    fn has(&self, event: &Happening) -> bool {
        let at = event.at.as_ref().map_or(Duration::ZERO, since_epoch);
        at >= self.since
            && self.until.is_none_or(|until| at <= until)
            && (self.kinds.is_empty() || self.kinds.contains(&event.kind))
            && (self.actions.is_empty() || self.actions.contains(&event.action))
            && (!self.by_people || event.author.is_some())
            && entry::is_about(event, &self.refs)
    }
}

fn in_messages(events: Vec<Happening>) -> impl Iterator<Item = Result<EventsResponse, Status>> {
    let mut events = events.into_iter();
    std::iter::from_fn(move || {
        let events: Vec<Happening> = events.by_ref().take(EVENTS_MAX).collect();
        (!events.is_empty()).then_some(Ok(EventsResponse { events }))
    })
}

/// What happens from now on.
fn live(
    watch: Watch,
    wanted: Wanted,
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
                        let text = format!("events were missed: {error}; ask again with --since");
                        return Some((Err(Status::aborted(text)), None));
                    }
                    Err(WatchError::Closed) => return None,
                };
                let entries = entry::entries(&change, clock());
                let events = entries.filter_map(|entry| entry.event);
                let events: Vec<Happening> = events.filter(|event| wanted.has(event)).collect();
                if !events.is_empty() {
                    return Some((Ok(EventsResponse { events }), Some(watch)));
                }
            }
        }
    })
}

#[tonic::async_trait]
impl<P: Place> Insight for InsightService<P> {
    async fn explain(
        &self,
        request: Request<ExplainRequest>,
    ) -> Result<Response<Explanation>, Status> {
        let request = request.into_inner();
        let seen = self.look().await?;
        let (state, now) = (Arc::clone(&seen.state), (self.clock)());
        let explained = compute(move || {
            let (kind, id) = why::resolve(&state, request.kind(), &request.r#ref)
                .map_err(|error| Status::not_found(error.to_string()))?;
            let refused = || {
                let kinds = "services, tasks, nodes and networks are explained";
                Status::invalid_argument(format!(
                    "a {} has nothing to explain: {kinds}",
                    kind.word()
                ))
            };
            why::explain(&View::new(&state, now), kind, &id).ok_or_else(refused)
        });
        let mut explained = explained.await??;
        self.add_lines(&mut explained).await;
        let told = &mut explained.explanation;
        if !seen.outdated.is_empty() {
            // Whatever else is wrong waits for this.
            told.well = false;
            told.code = why::QUORUM_LOST.to_owned();
            told.summary = format!("{}; as last known: {}", seen.outdated, told.summary);
            told.advice
                .insert(0, why::advice_for(why::QUORUM_LOST, "", ""));
            told.outdated = seen.outdated;
        }
        Ok(Response::new(explained.explanation))
    }

    async fn get_report(&self, _: Request<GetReportRequest>) -> Result<Response<Report>, Status> {
        let seen = self.look().await?;
        let facts = self.facts(&seen).await;
        let (state, now) = (seen.state, (self.clock)());
        let report = compute(move || {
            let mut report = report(&View::new(&state, now), &facts);
            match spare(&state, &facts) {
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
        let state = self.look().await?.state;
        let plan = Plan::new(&state, request.get_ref())?;
        let asked = stream::iter(plan.nodes.clone()).map(|(node, trials)| async move {
            let answer = timeout(CHECK_MAX, self.place.check(&node, trials)).await;
            (
                node,
                answer.unwrap_or_else(|_| {
                    Err(format!("no answer within {}", words::span(CHECK_MAX)))
                }),
            )
        });
        let answers = asked.buffer_unordered(NODES_AT_ONCE).collect().await;
        Ok(Response::new(plan.conclude(&state, &answers)))
    }

    async fn forecast(
        &self,
        request: Request<ForecastRequest>,
    ) -> Result<Response<ForecastResponse>, Status> {
        let seen = self.look().await?;
        if !seen.outdated.is_empty() {
            return Err(Status::unavailable(seen.outdated));
        }
        let changes = changes(&seen.state, request.get_ref())?;
        let (state, now) = (seen.state, (self.clock)());
        let answer = compute(move || forecast::forecast(&state, now, &changes)).await?;
        answer
            .map(Response::new)
            .map_err(Status::failed_precondition)
    }

    type EventsStream = Events;

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<Events>, Status> {
        let request = request.into_inner();
        let ground = self.place.ground().await?;
        let now = (self.clock)();
        let time = |at: &Option<prost_types::Timestamp>| at.as_ref().map(since_epoch);
        let wanted = Wanted {
            since: time(&request.since).unwrap_or(Duration::ZERO),
            until: time(&request.until),
            kinds: request.kinds,
            refs: request.refs,
            actions: request.actions,
            by_people: request.by_people,
        };
        let store = ground.consensus.store();
        let (past, from) = match (&request.since, &ground.journal) {
            (Some(_), Some(journal)) => {
                let found: Arc<parking_lot::Mutex<Vec<Happening>>> = Arc::default();
                let (sink, filter) = (Arc::clone(&found), wanted.clone());
                let read = journal.read(wanted.since, move |page| {
                    let mut found = sink.lock();
                    let events = page.entries.into_iter().filter_map(|entry| entry.event);
                    found.extend(events.filter(|event| filter.has(event)));
                    found.len() <= PAST_MAX
                });
                let from = read.await.map_err(|error| {
                    Status::internal(format!("the journal cannot be read: {error}"))
                })?;
                let found = std::mem::take(&mut *found.lock());
                if found.len() > PAST_MAX {
                    return Err(Status::resource_exhausted(format!(
                        "more than {PAST_MAX} events: ask for a shorter time, or filter them"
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
        let ground = self.place.ground().await?;
        let journal = ground.journal.as_ref().ok_or_else(no_journal)?;
        let from = request.from.as_ref().map(since_epoch);
        let from = from.ok_or_else(|| Status::invalid_argument("say from when on"))?;
        let to = request
            .to
            .as_ref()
            .map_or_else(|| (self.clock)(), since_epoch);
        if to < from {
            return Err(Status::invalid_argument("the end is before the beginning"));
        }
        let kinds: Vec<ObjectKind> = match request.kinds.is_empty() {
            true => swarm_proto::KINDS
                .iter()
                .copied()
                .filter(|kind| *kind != ObjectKind::Task)
                .collect(),
            false => request.kinds().collect(),
        };
        let state = ground.consensus.store().state();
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
        let ground = self.place.ground().await?;
        let journal = ground.journal.as_ref().ok_or_else(no_journal)?;
        let at = request.at.as_ref().map(since_epoch);
        let at = at.ok_or_else(|| Status::invalid_argument("say when"))?;
        let state = ground.consensus.store().state();
        let object = past::object_at(journal, &state, request.kind(), &request.r#ref, at).await?;
        Ok(Response::new(object))
    }
}

fn no_journal() -> Status {
    Status::unavailable("this manager keeps no journal")
}
