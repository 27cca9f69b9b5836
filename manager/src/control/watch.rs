//! Watch streams: a snapshot, then every later change in log order.
//!
//! Starts no background tasks: the connection polls for the next message. If a client stops
//! reading, the store eventually discards changes that the client has not read, which ends the
//! watch. A watch therefore buffers at most one message and one set of object pointers.

use std::collections::{HashSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use swarm_identity::PeerIdentity;
use swarm_identity::admission::{Quota, QuotaPermit};
use swarm_identity::principal::Permission;
use swarm_proto::KINDS;
use swarm_proto::v1::{
    NodeRole, Object, ObjectKind, Task, WatchAction, WatchEvent, WatchMessage, WatchRequest,
};
use swarm_store::{AnyObject, Event, State, Store, Watch, WatchError};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{Control, redact};

/// Maximum size of a message in bytes, unless a single object is larger.
const CHUNK: usize = 256 << 10;
/// Maximum number of values per filter.
const VALUES_MAX: usize = 10_000;
/// Maximum number of watches per non-admin user.
const USER_WATCHES_MAX: usize = 128;

/// Returns the watch quota for non-admin users, which leaves a quarter of a manager's watches for
/// admins.
pub(super) fn user_quota() -> Quota {
    Quota::new(USER_WATCHES_MAX, super::WATCHES_MAX / 4 * 3)
}

/// The response stream of a watch.
pub type MessageStream = Pin<Box<dyn Stream<Item = Result<WatchMessage, Status>> + Send>>;

/// Ends the stream when the peer is no longer a manager, since a watch can outlive a demotion.
pub(super) fn for_manager(
    messages: MessageStream,
    store: Arc<Store>,
    peer: PeerIdentity,
) -> MessageStream {
    Box::pin(messages.map(move |message| {
        let role = store
            .state()
            .effective_role(&peer.node_id, peer.role, peer.as_of);
        if role == Some(NodeRole::Manager) {
            return message;
        }
        let reason = format!("node {} is no longer a manager", peer.node_id);
        Err(Status::permission_denied(reason))
    }))
}

impl Control {
    /// Counts a watch against the limits of this manager and of the caller, until the result is
    /// dropped.
    pub(super) fn admit_watch(
        &self,
    ) -> Result<(OwnedSemaphorePermit, Option<QuotaPermit>), Status> {
        let user = self
            .principal
            .as_ref()
            .filter(|user| !user.has(Permission::Admin));
        let share = user.map(|user| self.user_watches.acquire(&user.author.name));
        let share = share.transpose().map_err(|exceeded| {
            Status::resource_exhausted(format!(
                "too many watches: {exceeded}; close some, or use another manager"
            ))
        })?;
        let permit = self.watches.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(
                "this manager has reached its limit of watches; try another manager",
            )
        })?;
        Ok((permit, share))
    }

    pub(super) async fn watch(&self, request: WatchRequest) -> Result<MessageStream, Status> {
        let filter = Filter::new(&request)?;
        let (permit, share) = self.admit_watch()?;
        // The snapshot has everything that was committed before the call.
        let read = self.state().await?;
        let store = self.consensus.store();
        let (watch, pending, index, done) = if request.resume_from == 0 {
            let (state, watch) = store.watch();
            let pending = filter.snapshot(&state);
            (watch, pending, state.index(), false)
        } else {
            if request.resume_from > read.index() {
                return Err(Status::out_of_range(format!(
                    "cannot resume the watch from index {}: the latest index is {}; start again from a snapshot",
                    request.resume_from,
                    read.index()
                )));
            }
            let watch = store
                .watch_from(request.resume_from)
                .map_err(|error| Status::out_of_range(error.to_string()))?;
            (watch, VecDeque::new(), request.resume_from, true)
        };
        let watcher = Watcher {
            filter,
            watch,
            snapshot: pending,
            snapshot_index: index,
            snapshot_done: done,
            outgoing: VecDeque::new(),
            stopping: self.stopping.clone(),
            _permit: permit,
            _share: share,
        };
        let messages = futures::stream::unfold(Some(watcher), |watcher| async move {
            let mut watcher = watcher?;
            match watcher.next().await {
                Ok(message) => Some((Ok(message), Some(watcher))),
                // Send the error as the last item of the stream.
                Err(status) => Some((Err(status), None)),
            }
        });
        let control = self.clone();
        Ok(Box::pin(messages.map_ok(move |mut message| {
            let viewer = control.viewer();
            for event in &mut message.events {
                viewer.versions(&mut event.object);
            }
            message
        })))
    }
}

/// The state of one client's watch stream.
struct Watcher {
    filter: Filter,
    watch: Watch,
    /// Objects of the snapshot that are still to be sent.
    snapshot: VecDeque<AnyObject>,
    snapshot_index: u64,
    snapshot_done: bool,
    /// The unsent messages of the current log entry.
    outgoing: VecDeque<WatchMessage>,
    stopping: CancellationToken,
    _permit: OwnedSemaphorePermit,
    _share: Option<QuotaPermit>,
}

impl Watcher {
    async fn next(&mut self) -> Result<WatchMessage, Status> {
        if !self.snapshot_done {
            return Ok(self.next_of_snapshot());
        }
        loop {
            if let Some(message) = self.outgoing.pop_front() {
                return Ok(message);
            }
            let change = tokio::select! {
                () = self.stopping.cancelled() => {
                    return Err(Status::unavailable("the manager is stopping"));
                }
                change = self.watch.next() => change.map_err(ended)?,
            };
            let before = change.index.saturating_sub(1);
            let events = change
                .events
                .iter()
                .filter_map(|event| self.filter.event(event));
            self.outgoing = cut(events, before, change.index);
        }
    }

    /// Returns the next chunk of the snapshot, or after the last chunk the end-of-snapshot marker.
    fn next_of_snapshot(&mut self) -> WatchMessage {
        // Leave the index at 0. Clients resume from the last index that they received, and must not
        // resume from an incomplete snapshot.
        let mut message = WatchMessage::default();
        let mut size = 0;
        while let Some(object) = self.snapshot.front() {
            let event = WatchEvent {
                action: WatchAction::Snapshot.into(),
                object: Some(shown(object)),
            };
            size += event.encoded_len() + 8;
            if size > CHUNK && !message.events.is_empty() {
                break;
            }
            message.events.push(event);
            self.snapshot.pop_front();
        }
        if message.events.is_empty() {
            self.snapshot_done = true;
            message.snapshot_done = true;
            message.index = self.snapshot_index;
        }
        message
    }
}

/// Splits the events of one log entry into messages. Only the last carries the entry's index.
fn cut(
    events: impl Iterator<Item = WatchEvent>,
    before: u64,
    index: u64,
) -> VecDeque<WatchMessage> {
    let mut messages: VecDeque<WatchMessage> = VecDeque::new();
    let mut size = 0;
    for event in events {
        let event_size = event.encoded_len() + 8;
        match messages.back_mut() {
            Some(last) if size + event_size <= CHUNK => {
                last.events.push(event);
                size += event_size;
            }
            _ => {
                messages.push_back(WatchMessage {
                    events: vec![event],
                    index: before,
                    snapshot_done: false,
                });
                size = event_size;
            }
        }
    }
    if let Some(last) = messages.back_mut() {
        last.index = index;
    }
    messages
}

fn ended(error: WatchError) -> Status {
    match error {
        WatchError::Lagged { after } => Status::aborted(format!(
            "the watch was too slow: changes after {after} are no longer available; \
             start again from a snapshot"
        )),
        WatchError::Closed => Status::unavailable("the manager is stopping"),
    }
}

/// Converts an object for admins, without keys, tokens and credentials. For a kind that clients
/// never see, returns an empty object. Other users get it through a [`Viewer`](super::Viewer).
#[must_use]
pub fn shown(object: &AnyObject) -> Object {
    let mut object = object.into();
    redact::object(&mut object);
    object
}

/// The selection of objects that a watch reports.
struct Filter {
    kinds: HashSet<i32>,
    ids: HashSet<String>,
    service_ids: HashSet<String>,
    with_one_offs: bool,
}

impl Filter {
    fn new(request: &WatchRequest) -> Result<Self, Status> {
        for (what, number) in [
            ("kinds", request.kinds.len()),
            ("ids", request.ids.len()),
            ("service_ids", request.service_ids.len()),
        ] {
            if number > VALUES_MAX {
                return Err(Status::invalid_argument(format!(
                    "{what} has {number} values, more than the limit of {VALUES_MAX}"
                )));
            }
        }
        for kind in &request.kinds {
            if ObjectKind::try_from(*kind).is_err() {
                return Err(Status::invalid_argument(format!(
                    "unknown kind of object {kind}"
                )));
            }
        }
        Ok(Self {
            kinds: request.kinds.iter().copied().collect(),
            ids: request.ids.iter().cloned().collect(),
            service_ids: request.service_ids.iter().cloned().collect(),
            with_one_offs: request.with_one_offs,
        })
    }

    fn kind(&self, kind: ObjectKind) -> bool {
        // Never report these internal objects: they may contain secrets.
        !matches!(kind, ObjectKind::StackRevision | ObjectKind::StagedPart)
            && (self.kinds.is_empty() || self.kinds.contains(&i32::from(kind)))
    }

    fn id(&self, id: &str) -> bool {
        self.ids.is_empty() || self.ids.contains(id)
    }

    fn task(&self, task: &Task) -> bool {
        (self.service_ids.is_empty() || self.service_ids.contains(task.service_id.as_str()))
            && (self.with_one_offs || !task.is_one_off())
    }

    /// Returns the matching objects, with kinds ordered so that referenced objects come first.
    fn snapshot(&self, state: &State) -> VecDeque<AnyObject> {
        let kinds = KINDS.iter().filter(|kind| self.kind(**kind));
        let objects = kinds.flat_map(|kind| -> Box<dyn Iterator<Item = AnyObject>> {
            if *kind != ObjectKind::Task || self.service_ids.is_empty() {
                return Box::new(state.objects_of(*kind));
            }
            let services = self.service_ids.iter();
            let tasks = services.flat_map(|id| state.all_tasks_of_service(id));
            Box::new(tasks.cloned().map(AnyObject::Task))
        });
        let is_hidden =
            |object: &AnyObject| matches!(object, AnyObject::Task(task) if !self.task(task));
        objects
            .filter(|object| self.id(object.id()) && !is_hidden(object))
            .collect()
    }

    /// Converts a store event for the client; `None` if the filter excludes it.
    fn event(&self, event: &Event) -> Option<WatchEvent> {
        if !self.kind(event.kind()) || !self.id(event.id()) {
            return None;
        }
        if let Event::Task { old, new } = event {
            let task = new.as_ref().or(old.as_ref())?;
            if !self.task(task) {
                return None;
            }
        }
        let (action, object) = match (event.before(), event.after()) {
            (None, Some(new)) => (WatchAction::Create, new),
            (Some(_), Some(new)) => (WatchAction::Update, new),
            (Some(old), None) => (WatchAction::Remove, old),
            (None, None) => return None,
        };
        Some(WatchEvent {
            action: action.into(),
            object: Some(shown(&object)),
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use swarm_proto::v1::{Node, RegistryAuth, TaskState};
    use swarm_store::Consensus as _;
    use swarm_store::testing::{create, network, node, remove, report, task};
    use tonic::Code;

    use super::super::testing::{Fixture, service_spec};
    use super::*;

    fn names(message: &WatchMessage) -> Vec<(WatchAction, String)> {
        message
            .events
            .iter()
            .map(|event| {
                let object = event.object.as_ref().unwrap();
                (event.action(), object.id().to_owned())
            })
            .collect()
    }

    /// Reads all messages up to and including the end-of-snapshot marker.
    async fn snapshot(stream: &mut MessageStream) -> Vec<WatchMessage> {
        let mut messages = Vec::new();
        loop {
            let message = stream.next().await.unwrap().unwrap();
            let done = message.snapshot_done;
            messages.push(message);
            if done {
                return messages;
            }
        }
    }

    async fn next(stream: &mut MessageStream) -> WatchMessage {
        stream.next().await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn a_watch_is_a_snapshot_then_every_change_in_order() {
        let fixture = Fixture::new();
        fixture.write([create(node("w1", "10.9.0.1"))]);
        let request = WatchRequest {
            kinds: vec![ObjectKind::Node.into()],
            ..Default::default()
        };
        let mut stream = fixture.control.watch(request).await.unwrap();
        let snapshot = snapshot(&mut stream).await;
        assert_eq!(
            names(&snapshot[0]),
            [(WatchAction::Snapshot, "w1".to_owned())]
        );
        let start = snapshot.last().unwrap().index;
        assert_eq!(start, fixture.consensus.store().state().index());

        fixture.write([
            create(node("w2", "10.9.0.2")),
            create(network("n1", "net", "")),
        ]);
        fixture.write([remove(ObjectKind::Node, "w1")]);
        let first = next(&mut stream).await;
        assert_eq!(names(&first), [(WatchAction::Create, "w2".to_owned())]);
        assert_eq!(first.index, start + 1);
        let second = next(&mut stream).await;
        assert_eq!(names(&second), [(WatchAction::Remove, "w1".to_owned())]);
        assert!(stream.next().now_or_never().is_none());

        // A watch resumed after the first change receives only the second.
        let request = WatchRequest {
            kinds: vec![ObjectKind::Node.into()],
            resume_from: first.index,
            ..Default::default()
        };
        let mut resumed = fixture.control.watch(request).await.unwrap();
        assert_eq!(next(&mut resumed).await, second);
        assert!(resumed.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_large_snapshot_comes_in_pieces() {
        let fixture = Fixture::new();
        for at in 0..10 {
            let mut spec = service_spec(&format!("s{at}"));
            let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
            container.args = vec!["x".repeat(100 << 10)];
            fixture.create_service(spec).await.unwrap();
        }
        let mut stream = fixture
            .control
            .watch(WatchRequest::default())
            .await
            .unwrap();
        let pieces = snapshot(&mut stream).await;
        assert!(pieces.len() > 5);
        assert!(pieces.iter().all(|piece| piece.encoded_len() <= CHUNK + 64));
        let total: usize = pieces.iter().map(|piece| piece.events.len()).sum();
        assert_eq!(total, 11);
    }

    #[tokio::test]
    async fn tasks_of_other_services_are_left_out() {
        let fixture = Fixture::new();
        let web = fixture.create_service(service_spec("web")).await.unwrap();
        let api = fixture.create_service(service_spec("api")).await.unwrap();
        fixture.write([
            create(task("t1", &web.id, &[])),
            create(task("t2", &api.id, &[])),
        ]);
        let request = WatchRequest {
            kinds: vec![ObjectKind::Task.into()],
            service_ids: vec![web.id.clone()],
            ..Default::default()
        };
        let mut stream = fixture.control.watch(request).await.unwrap();
        let found = snapshot(&mut stream).await;
        assert_eq!(names(&found[0]), [(WatchAction::Snapshot, "t1".to_owned())]);
        fixture.write([report("t2", TaskState::Running, 1)]);
        fixture.write([report("t1", TaskState::Running, 1)]);
        assert_eq!(
            names(&next(&mut stream).await),
            [(WatchAction::Update, "t1".to_owned())]
        );
    }

    #[tokio::test]
    async fn no_secret_is_in_any_message() {
        let fixture = Fixture::new();
        let mut spec = service_spec("web");
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.pull_auth = Some(RegistryAuth {
            password: "hunter2".to_owned(),
            ..Default::default()
        });
        let mut stream = fixture
            .control
            .watch(WatchRequest::default())
            .await
            .unwrap();
        let mut messages = snapshot(&mut stream).await;
        let web = fixture.create_service(spec.clone()).await.unwrap();
        let mut made = task("t1", &web.id, &[]);
        made.spec = spec.task;
        fixture.write([create(made)]);
        fixture.write([remove(ObjectKind::Service, &web.id)]);
        for _ in 0..3 {
            messages.push(next(&mut stream).await);
        }
        messages.extend(
            snapshot(
                &mut fixture
                    .control
                    .watch(WatchRequest::default())
                    .await
                    .unwrap(),
            )
            .await,
        );
        let text = format!("{messages:?}");
        assert!(!text.contains("hunter2") && !text.contains("PRIVATE KEY"));
        assert!(!text.contains("SWMTKN"));
    }

    #[tokio::test]
    async fn an_index_that_is_not_known_is_out_of_range() {
        let fixture = Fixture::new();
        let error = fixture
            .control
            .watch(WatchRequest {
                resume_from: 1 << 40,
                ..Default::default()
            })
            .await
            .err()
            .unwrap();
        assert_eq!(error.code(), Code::OutOfRange);
    }

    #[tokio::test]
    async fn a_watch_that_missed_changes_is_aborted() {
        let fixture = Fixture::new();
        let mut stream = fixture
            .control
            .watch(WatchRequest::default())
            .await
            .unwrap();
        snapshot(&mut stream).await;
        let state = fixture.consensus.store().state();
        // Simulate the installation of a snapshot from the leader.
        fixture
            .consensus
            .store()
            .replace(state.at_index(state.index() + 10));
        let error = stream.next().await.unwrap().unwrap_err();
        assert_eq!(error.code(), Code::Aborted);
        assert!(error.message().contains("start again from a snapshot"));
        assert!(stream.next().await.is_none());
    }

    #[tokio::test]
    async fn a_watch_ends_when_its_caller_is_demoted() {
        let fixture = Fixture::new();
        let with_role = |role: NodeRole| Node {
            role: role.into(),
            ..node("m2", "10.0.0.2")
        };
        fixture.write([create(with_role(NodeRole::Manager))]);
        let messages = fixture
            .control
            .watch(WatchRequest::default())
            .await
            .unwrap();
        let store = fixture.consensus.store().clone();
        let peer = PeerIdentity {
            node_id: "m2".into(),
            role: NodeRole::Manager,
            cluster_id: "any".into(),
            as_of: store.state().index(),
        };
        let mut stream = for_manager(messages, store.clone(), peer);
        snapshot(&mut stream).await;
        let demoted = Node {
            role: NodeRole::Worker.into(),
            ..(**store.state().node("m2").unwrap()).clone()
        };
        fixture.write([swarm_store::testing::update(demoted)]);
        let error = stream.next().await.unwrap().unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied);
    }

    #[tokio::test]
    async fn watches_end_when_the_manager_stops_and_are_bounded() {
        let fixture = Fixture::new();
        let mut stream = fixture
            .control
            .watch(WatchRequest::default())
            .await
            .unwrap();
        snapshot(&mut stream).await;
        let others: Vec<_> = futures::future::join_all(
            (1..super::super::WATCHES_MAX).map(|_| fixture.control.watch(WatchRequest::default())),
        )
        .await;
        assert!(others.iter().all(Result::is_ok));
        let refused = fixture.control.watch(WatchRequest::default()).await;
        assert_eq!(refused.err().unwrap().code(), Code::ResourceExhausted);
        fixture.control.stopping.cancel();
        let error = stream.next().await.unwrap().unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
    }

    #[tokio::test]
    async fn one_user_cannot_take_all_watches() {
        use swarm_proto::v1::{PersonRole, control_server};
        let fixture = Fixture::new();
        let watch = async |name: &str, role: PersonRole| {
            let mut user = swarm_identity::Principal::admin(name);
            user.rights.set_role(role);
            let mut request = tonic::Request::new(WatchRequest::default());
            let info = swarm_identity::ConnectionInfo::local(Arc::new(user));
            request.extensions_mut().insert(info);
            control_server::Control::watch(&fixture.control, request).await
        };
        let mut held = Vec::new();
        for name in ["a", "b", "c", "d", "e", "f"] {
            for _ in 0..USER_WATCHES_MAX {
                held.push(watch(name, PersonRole::Read).await.unwrap());
            }
            let refused = watch(name, PersonRole::Read).await.err().unwrap();
            assert!(refused.message().contains("128 per client"), "{refused}");
        }
        assert!(watch("g", PersonRole::Read).await.is_err());
        assert!(watch("root", PersonRole::Admin).await.is_ok());
        held.pop();
        assert!(watch("f", PersonRole::Read).await.is_ok());
    }
}
