//! Tests of a whole agent against an in-process manager, with a fake runtime and data plane.

mod volumes;

use std::pin::Pin;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use swarm_engine::tasks::spec::container_spec;
use swarm_identity::AddrError;
use swarm_network::failover::Transitions;
use swarm_network::fake::FakeDataplane;
use swarm_proto::v1::agent_message::Message as ToManager;
use swarm_proto::v1::assignment_change::Change;
use swarm_proto::v1::dispatcher_server::{Dispatcher, DispatcherServer};
use swarm_proto::v1::manager_message::Message as FromManager;
use swarm_proto::v1::node_volumes_server::NodeVolumesServer;
use swarm_proto::v1::tasks_server::TasksServer;
use swarm_proto::v1::{
    AgentMessage, Annotations, AssignmentChange, Assignments, AssignmentsType, ContainerSpec,
    EndpointEntry, HealthConfig, HeartbeatAck, ManagerMessage, ManagerPeer, Meta,
    NetworkAttachment, Registered, SessionInfo, SilenceAction, SilencePolicy, StatusAck, TaskSpec,
    TaskState, TaskStatus, Version,
};
use swarm_runtime::ContainerState;
use swarm_runtime::fake::FakeRuntime;
use swarm_sys::fuse::Fuse;
use tonic::{Request as Call, Response, Status, Streaming};

use super::*;
use crate::assignments::state::{AssignmentSet, AssignmentState, apply};

const NODE: &str = "node1";

/// The messages that the manager has received.
#[derive(Clone, Debug, Default)]
struct Received {
    registered: u32,
    heartbeats: u32,
    goodbyes: u32,
    acks: Vec<u64>,
    /// Every status received, by task.
    statuses: BTreeMap<String, Vec<TaskStatus>>,
}

impl Received {
    fn last(&self, task: &str) -> Option<&TaskStatus> {
        self.statuses.get(task)?.last()
    }

    fn is(&self, task: &str, state: TaskState) -> bool {
        self.last(task).is_some_and(|s| s.state == state as i32)
    }
}

#[derive(Default)]
struct Manager {
    addr: Mutex<String>,
    received: watch::Sender<Received>,
    /// Sent to each new session.
    first: Mutex<Option<Assignments>>,
    session: Mutex<Option<mpsc::Sender<Result<ManagerMessage, Status>>>>,
    deaf: Mutex<bool>,
    /// The lease to grant.
    lease_ms: Mutex<u32>,
    records: Arc<volumes::Records>,
}

impl Manager {
    async fn send(&self, message: FromManager) {
        let session = self.session.lock().clone().expect("a session");
        let message = ManagerMessage {
            message: Some(message),
        };
        session.send(Ok(message)).await.unwrap();
    }

    async fn received(&self, fact: impl FnMut(&Received) -> bool) -> Received {
        let mut received = self.received.subscribe();
        tokio::time::timeout(Duration::from_secs(20), received.wait_for(fact))
            .await
            .unwrap_or_else(|_| panic!("received only {:?}", self.received.borrow()))
            .unwrap()
            .clone()
    }

    fn offer(&self, revision: u64, changes: Vec<Change>) {
        *self.first.lock() = Some(set(AssignmentsType::Complete, 0, revision, changes));
    }

    async fn take(&self, message: AgentMessage) {
        let mut reply = None;
        self.received
            .send_modify(|received| match message.message.clone() {
                Some(ToManager::Heartbeat(heartbeat)) => {
                    received.heartbeats += 1;
                    reply = Some(FromManager::HeartbeatAck(HeartbeatAck {
                        sequence: heartbeat.sequence,
                        lease_ms: *self.lease_ms.lock(),
                        cluster_allowance_ms: 0,
                        patience_ms: u32::MAX,
                    }));
                }
                Some(ToManager::Goodbye(_)) => received.goodbyes += 1,
                Some(ToManager::Ack(ack)) => received.acks.push(ack.revision),
                Some(ToManager::Status(report)) if !*self.deaf.lock() => {
                    for update in report.updates {
                        let statuses = received.statuses.entry(update.task_id).or_default();
                        statuses.extend(update.status);
                    }
                    reply = Some(FromManager::StatusAck(StatusAck {
                        sequence: report.sequence,
                    }));
                }
                _ => {}
            });
        if let (Some(reply), Some(session)) = (reply, self.session.lock().clone()) {
            let message = ManagerMessage {
                message: Some(reply),
            };
            // The session may be over.
            let _ = session.try_send(Ok(message));
        }
    }
}

struct Service(Arc<Manager>);

impl Dispatcher for Service {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<ManagerMessage, Status>> + Send>>;

    async fn session(
        &self,
        call: Call<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let manager = self.0.clone();
        let mut inbox = call.into_inner();
        let first = inbox.message().await?.and_then(|m| m.message);
        assert!(matches!(first, Some(ToManager::Register(_))));
        let (sender, receiver) = mpsc::channel(64);
        let registered = FromManager::Registered(Registered {
            session_id: "s".to_owned(),
            acknowledges_heartbeats: true,
            heartbeat_period: Some(prost_types::Duration {
                seconds: 0,
                nanos: 100_000_000,
            }),
            info: Some(SessionInfo {
                managers: vec![ManagerPeer {
                    node_id: "m".to_owned(),
                    addr: manager.addr.lock().clone(),
                }],
                data_path_port: 4790,
                ..Default::default()
            }),
        });
        *manager.session.lock() = Some(sender);
        manager.send(registered).await;
        let first = manager.first.lock().clone();
        if let Some(first) = first {
            manager.send(FromManager::Assignments(first)).await;
        }
        manager
            .received
            .send_modify(|received| received.registered += 1);
        let weak = Arc::downgrade(&manager);
        tokio::spawn(async move {
            while let Some(Ok(message)) = inbox.next().await {
                if let Some(manager) = weak.upgrade() {
                    manager.take(message).await;
                }
            }
            // The agent has closed its half of the stream, so close ours.
            if let Some(manager) = weak.upgrade() {
                manager.session.lock().take();
            }
        });
        let replies = tokio_stream::wrappers::ReceiverStream::new(receiver);
        Ok(Response::new(Box::pin(replies)))
    }
}

struct Plain;

impl Connector for Plain {
    fn channel(&self, addr: &str) -> Result<tonic::transport::Channel, AddrError> {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
        Ok(endpoint.connect_lazy())
    }
}

struct Rig {
    dir: tempfile::TempDir,
    fuse: Arc<Fuse>,
    runtime: Arc<FakeRuntime>,
    dataplane: Arc<FakeDataplane>,
    manager: Arc<Manager>,
    server: JoinHandle<()>,
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Rig {
    async fn new() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let manager = Arc::new(Manager {
            lease_ms: Mutex::new(6000),
            ..Manager::default()
        });
        *manager.addr.lock() = listener.local_addr().unwrap().to_string();
        let service = DispatcherServer::new(Service(manager.clone()));
        let history = TasksServer::from_arc(manager.records.clone());
        let records = NodeVolumesServer::from_arc(manager.records.clone());
        let server = tokio::spawn(async move {
            let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(records)
                .add_service(history)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        let fuse = Arc::new(Fuse::default());
        Self {
            dir: tempfile::tempdir().unwrap(),
            runtime: FakeRuntime::new(fuse.clone()),
            dataplane: FakeDataplane::new(fuse.clone()),
            fuse,
            manager,
            server,
        }
    }

    fn config(&self, remotes: Vec<String>) -> AgentConfig {
        let (_, description) = watch::channel(NodeDescription::default());
        AgentConfig {
            disk: swarm_disk::SystemDisk::shared(),
            threads: swarm_disk::Threads::Dedicated,
            data_dir: self.dir.path().to_owned(),
            node_id: NodeId::from(NODE),
            remotes,
            given: None,
            data_path_addr: IpAddr::from([127, 0, 0, 1]),
            description,
            connector: Arc::new(Plain),
            runtime: self.runtime.clone(),
            dataplane: self.dataplane.clone(),
            volumes: Arc::new(swarm_engine::tasks::volumes::NoVolumes),
            attachments: Default::default(),
            relay: Default::default(),
            moves: None,
        }
    }

    async fn agent(&self) -> Agent {
        let addr = self.manager.addr.lock().clone();
        Agent::start(self.config(vec![addr])).await.unwrap()
    }
}

fn set(kind: AssignmentsType, from: u64, to: u64, changes: Vec<Change>) -> Assignments {
    Assignments {
        r#type: kind as i32,
        applies_to: from,
        results_in: to,
        changes: changes
            .into_iter()
            .map(|change| AssignmentChange {
                change: Some(change),
            })
            .collect(),
        ..Assignments::default()
    }
}

fn network() -> Change {
    Change::Network(Network {
        id: "net".to_owned(),
        ..Default::default()
    })
}

fn row(task: &str) -> Change {
    Change::Endpoint(EndpointEntry {
        network_id: "net".to_owned(),
        task_id: task.to_owned(),
        ..Default::default()
    })
}

fn task(id: &str, slot: u64, desired: TaskState) -> Task {
    Task {
        id: id.to_owned(),
        node_id: NODE.to_owned(),
        slot,
        service_annotations: Some(
            Annotations {
                name: "web".to_owned(),
                ..Default::default()
            }
            .into(),
        ),
        spec: Some(
            TaskSpec {
                container: Some(ContainerSpec {
                    image: "nginx".to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            }
            .into(),
        ),
        networks: vec![NetworkAttachment {
            network_id: "net".to_owned(),
            addresses: vec![format!("10.0.1.{}/24", slot + 2)],
            ..Default::default()
        }],
        desired_state: desired as i32,
        ..Default::default()
    }
}

fn one(id: &str, slot: u64) -> Change {
    Change::Task(task(id, slot, TaskState::Running))
}

fn shut(id: &str, slot: u64) -> Change {
    let mut task = task(id, slot, TaskState::Shutdown);
    // Withdrawn immediately: these tests have no load balancing.
    task.withdrawn = true;
    Change::Task(task)
}

#[tokio::test]
async fn an_assigned_task_runs_and_its_revision_is_acknowledged() {
    let rig = Rig::new().await;
    rig.manager.offer(7, vec![network(), row("a"), one("a", 1)]);
    let agent = rig.agent().await;
    let received = rig
        .manager
        .received(|h| h.is("a", TaskState::Running) && h.acks == [7])
        .await;
    let running = received.last("a").unwrap();
    assert!(running.healthy);
    assert_eq!(running.container.as_ref().unwrap().pid, 42);
    rig.manager.received(|h| h.heartbeats > 2).await;
    let kernel = rig.dataplane.state();
    assert_eq!(kernel.underlay.unwrap().1, 4790);
    assert_eq!(kernel.networks["net"].endpoints.len(), 1);
    assert_eq!(agent.containers_running(), 1);
    assert_eq!(agent.find_task("web.1").unwrap().task.id, "a");
    assert!(matches!(
        agent.find_task("web.2"),
        Err(AgentError::NoSuchTask(_))
    ));
    let config = &rig.runtime.state().containers["a"].config;
    assert_eq!(config.name, "web.1.a");
    agent.stop().await;
}

#[tokio::test]
async fn a_task_that_stops_on_silence_starts_only_under_a_lease() {
    let rig = Rig::new().await;
    *rig.manager.lease_ms.lock() = 0;
    let mut single = task("a", 1, TaskState::Running);
    single.spec.as_mut().unwrap().silence = Some(SilencePolicy {
        action: SilenceAction::Stop.into(),
        after: Some(prost_types::Duration {
            seconds: 60,
            nanos: 0,
        }),
    });
    rig.manager
        .offer(1, vec![network(), Change::Task(single), one("b", 2)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("b", TaskState::Running) && h.heartbeats > 2)
        .await;
    assert_eq!(agent.containers_running(), 1);
    *rig.manager.lease_ms.lock() = 6000;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    agent.stop().await;
}

#[tokio::test]
async fn only_the_container_gets_the_expanded_environment() {
    let rig = Rig::new().await;
    let env = ["A={{.Service.Name}}", "B=plain"];
    let mut templated = task("a", 1, TaskState::Running);
    let spec = templated.spec.as_mut().unwrap().container.as_mut().unwrap();
    spec.env = env.map(str::to_owned).to_vec();
    spec.hostname = "web-{{.Task.Slot}}".to_owned();
    rig.manager
        .offer(1, vec![network(), Change::Task(templated)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    let created = rig.runtime.state().containers["a"].config.spec.env.clone();
    assert_eq!(created, ["A=web", "B=plain"]);
    let view = agent.find_task("a").unwrap();
    let kept = container_spec(&view.task).unwrap();
    assert_eq!(kept.env, env);
    assert_eq!(kept.hostname, "web-1");
    assert_eq!(view.env_template.unwrap().expand().unwrap(), created);
    agent.stop().await;
}

#[tokio::test]
async fn removing_the_last_task_removes_its_container_and_network() {
    let rig = Rig::new().await;
    rig.manager.offer(1, vec![network(), one("a", 1)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    assert_eq!(agent.held_networks().await.len(), 1);
    let stop = set(AssignmentsType::Incremental, 1, 2, vec![shut("a", 1)]);
    rig.manager.send(FromManager::Assignments(stop)).await;
    rig.manager
        .received(|h| h.is("a", TaskState::Shutdown))
        .await;
    // The address is already free when the managers get the terminal status.
    assert!(rig.dataplane.state().sandboxes.is_empty());
    // The log is kept until the task is gone.
    assert!(agent.logs("web.1", LogOptions::default()).await.is_ok());
    let gone = vec![
        Change::RemoveTask("a".to_owned()),
        Change::RemoveNetwork("net".to_owned()),
    ];
    let gone = set(AssignmentsType::Incremental, 2, 3, gone);
    rig.manager.send(FromManager::Assignments(gone)).await;
    rig.runtime.wait_for(|s| s.containers.is_empty()).await;
    rig.dataplane.wait_for(|s| s.networks.is_empty()).await;
    rig.runtime.wait_for(|s| s.images.is_empty()).await;
    rig.manager.received(|h| h.acks.last() == Some(&3)).await;
    assert!(agent.held_networks().await.is_empty());
    assert!(agent.tasks().is_empty());
    agent.stop().await;
}

#[tokio::test]
async fn a_task_waiting_for_its_network_does_not_block_image_collection() {
    let rig = Rig::new().await;
    let mut waiting = task("w", 2, TaskState::Running);
    waiting.networks[0].network_id = "late".to_owned();
    let mut spec = TaskSpec::clone(waiting.spec.as_ref().unwrap());
    spec.container.as_mut().unwrap().image = "needed".to_owned();
    waiting.spec = Some(spec.into());
    let tasks = vec![network(), one("a", 1), Change::Task(waiting)];
    rig.manager.offer(1, tasks);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    rig.runtime.wait_for(|s| s.images.len() == 2).await;
    let gone = vec![Change::RemoveTask("a".to_owned())];
    let gone = set(AssignmentsType::Incremental, 1, 2, gone);
    rig.manager.send(FromManager::Assignments(gone)).await;
    rig.runtime.wait_for(|s| s.images.len() == 1).await;
    // The waiting task's image is not collected.
    assert!(rig.runtime.state().images.contains("needed"));
    agent.stop().await;
}

#[tokio::test]
async fn a_task_is_found_by_id_name_or_service() {
    let rig = Rig::new().await;
    rig.manager.offer(1, vec![network(), one("a", 1)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    for name in ["web", "web.1", "web.1.a", "a"] {
        assert_eq!(agent.find_task(name).unwrap().task.id, "a", "{name}");
    }
    let more = vec![one("b", 2), shut("a", 1)];
    let more = set(AssignmentsType::Incremental, 1, 2, more);
    rig.manager.send(FromManager::Assignments(more)).await;
    rig.manager
        .received(|h| h.is("b", TaskState::Running) && h.is("a", TaskState::Shutdown))
        .await;
    // The service name resolves to the running task. The ended task has logs but refuses exec.
    assert_eq!(agent.find_task("web").unwrap().task.id, "b");
    assert!(agent.logs("a", LogOptions::default()).await.is_ok());
    let refused = agent.exec("a", ExecConfig::default()).await.err().unwrap();
    assert_eq!(refused.to_string(), "task web.1 is not running: shutdown");
    let third = set(AssignmentsType::Incremental, 2, 3, vec![one("c", 3)]);
    rig.manager.send(FromManager::Assignments(third)).await;
    rig.manager
        .received(|h| h.is("c", TaskState::Running))
        .await;
    let several = agent.find_task("web").unwrap_err().to_string();
    assert!(
        several.ends_with("specify one of them: web.2, web.3"),
        "{several}"
    );
    agent.stop().await;
}

#[test]
fn a_crash_looping_service_resolves_to_the_last_task_that_ran() {
    let view = |id: &str, state: TaskState, index: u64| {
        let mut task = task(id, 1, TaskState::Running);
        task.meta = Some(Meta {
            version: Some(Version { index }),
            ..Meta::default()
        });
        let status = TaskStatus {
            state: state.into(),
            ..TaskStatus::default()
        };
        TaskView {
            task: Arc::new(task),
            env_template: None,
            image_volumes: Vec::new(),
            status,
            running: state == TaskState::Running,
            started_at: None,
            replace: None,
        }
    };
    let mut tasks = vec![
        view("a", TaskState::Failed, 1),
        view("b", TaskState::Failed, 2),
        view("c", TaskState::Ready, 3),
    ];
    assert_eq!(find(tasks.clone(), "web.1").unwrap().task.id, "b");
    assert_eq!(find(tasks.clone(), "web").unwrap().task.id, "b");
    tasks.push(view("d", TaskState::Running, 0));
    assert_eq!(find(tasks, "web.1").unwrap().task.id, "d");
}

#[tokio::test]
async fn a_panic_fails_its_task_with_the_reason_and_no_other() {
    let rig = Rig::new().await;
    // Panic during create, start, stop (including the agent's retry) and removal.
    let panics = [
        ("create a", u32::MAX),
        ("start b", u32::MAX),
        ("stop c", 2),
        ("remove c", 1),
    ];
    let panics = panics.map(|(call, times)| (call.to_owned(), times));
    rig.runtime.change(|state| state.panics.extend(panics));
    let tasks = vec![
        network(),
        one("a", 1),
        one("b", 2),
        one("c", 3),
        one("d", 4),
    ];
    rig.manager.offer(1, tasks);
    let agent = rig.agent().await;
    let running = |h: &Received| h.is("c", TaskState::Running) && h.is("d", TaskState::Running);
    rig.manager.received(running).await;
    let stop = set(AssignmentsType::Incremental, 1, 2, vec![shut("c", 3)]);
    rig.manager.send(FromManager::Assignments(stop)).await;
    for id in ["a", "b", "c"] {
        let received = rig.manager.received(|h| h.is(id, TaskState::Failed)).await;
        let status = received.last(id).unwrap();
        assert!(status.err.contains("a bug, on purpose"), "{status:?}");
        assert_eq!(status.reason.as_ref().unwrap().code, "internal-error");
        assert!(!rig.dataplane.state().sandboxes.contains_key(id));
    }
    let state = |id: &str| rig.runtime.state().containers[id].state.clone();
    assert!(matches!(state("c"), ContainerState::Exited(_)));

    let gone = ["a", "b", "c"].map(|id| Change::RemoveTask(id.to_owned()));
    let gone = set(AssignmentsType::Incremental, 2, 3, gone.into());
    rig.manager.send(FromManager::Assignments(gone)).await;
    rig.runtime.wait_for(|s| s.containers.len() == 1).await;
    assert!(matches!(state("d"), ContainerState::Running { .. }));
    assert_eq!(rig.runtime.state().starts["d"], 1);
    let received = rig
        .manager
        .received(|h| h.is("d", TaskState::Running))
        .await;
    assert!(received.last("d").unwrap().healthy);

    let gone = vec![
        Change::RemoveTask("d".to_owned()),
        Change::RemoveNetwork("net".to_owned()),
    ];
    let gone = set(AssignmentsType::Incremental, 3, 4, gone);
    rig.manager.send(FromManager::Assignments(gone)).await;
    rig.dataplane.wait_for(|s| s.networks.is_empty()).await;
    // No task uses the image any more.
    rig.runtime.wait_for(|s| s.images.is_empty()).await;
    agent.stop().await;
}

#[tokio::test]
async fn a_complete_set_removes_absent_tasks() {
    let rig = Rig::new().await;
    rig.manager
        .offer(1, vec![network(), one("a", 1), one("b", 2)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running) && h.is("b", TaskState::Running))
        .await;
    rig.manager.offer(5, vec![network(), one("b", 2)]);
    rig.manager.session.lock().take();
    rig.runtime
        .wait_for(|s| !s.containers.contains_key("a"))
        .await;
    let kernel = rig.dataplane.state();
    assert!(kernel.sandboxes.contains_key("b") && !kernel.sandboxes.contains_key("a"));
    assert_eq!(rig.runtime.state().starts["b"], 1);
    agent.stop().await;
}

#[tokio::test]
async fn a_revision_gap_makes_the_agent_reconnect_for_a_complete_set() {
    let rig = Rig::new().await;
    rig.manager.offer(4, vec![network(), one("a", 1)]);
    let agent = rig.agent().await;
    rig.manager.received(|h| h.acks == [4]).await;
    let gap = set(AssignmentsType::Incremental, 9, 10, vec![one("b", 2)]);
    rig.manager.send(FromManager::Assignments(gap)).await;
    rig.manager
        .received(|h| h.registered == 2 && h.acks.len() == 2)
        .await;
    assert!(!rig.runtime.state().containers.contains_key("b"));
    // A stale set from a lagging manager stops no task.
    rig.manager.offer(3, vec![]);
    rig.manager.session.lock().take();
    rig.manager.received(|h| h.registered >= 4).await;
    assert!(rig.runtime.state().containers.contains_key("a"));
    assert!(!rig.runtime.state().calls.contains(&"stop a".to_owned()));
    agent.stop().await;
}

#[tokio::test]
async fn a_restart_adopts_running_tasks_without_a_manager() {
    let rig = Rig::new().await;
    // The node does not restart the tasks of a job.
    let job = |id, slot| {
        Change::Task(Task {
            run: 1,
            ..task(id, slot, TaskState::Running)
        })
    };
    rig.manager
        .offer(1, vec![network(), row("a"), job("a", 1), job("b", 2)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running) && h.is("b", TaskState::Running))
        .await;
    agent.stop().await;
    rig.server.abort();
    // The container exits while the agent is down.
    rig.runtime.exit("b", 3);
    let agent = Agent::start(rig.config(vec![])).await.unwrap();
    // Known immediately, so that `exec` works right after a restart.
    assert_eq!(agent.containers_running(), 1);
    rig.dataplane
        .wait_for(|s| s.networks.contains_key("net"))
        .await;
    rig.dataplane
        .wait_for(|s| !s.sandboxes.contains_key("b"))
        .await;
    let state = rig.runtime.state();
    assert_eq!(state.starts["a"], 1);
    assert!(!state.calls.contains(&"stop a".to_owned()));
    assert!(matches!(
        state.containers["a"].state,
        ContainerState::Running { .. }
    ));
    // The list of managers was persisted.
    let info = agent.session().borrow().info.clone().unwrap();
    assert_eq!(info.managers.len(), 1);
    // The data plane learns of both exits without a manager.
    rig.dataplane
        .wait_for(|s| s.failed_endpoints == [("b".into(), Transitions::ENDED)].into())
        .await;
    // The adopted container is still watched.
    rig.runtime.exit("a", 0);
    rig.dataplane
        .wait_for(|s| s.failed_endpoints.len() == 2)
        .await;
    rig.dataplane.wait_for(|s| s.sandboxes.is_empty()).await;
    agent.stop().await;
}

#[tokio::test]
async fn a_stored_task_waits_for_its_login_only_if_its_image_needs_one() {
    let rig = Rig::new().await;
    let tasks = [("a", 1, "private"), ("b", 2, "present")].map(|(id, slot, image)| {
        let mut task = task(id, slot, TaskState::Running);
        let container = task.spec.as_mut().unwrap().container.as_mut().unwrap();
        container.image = image.to_owned();
        container.pull_auth.get_or_insert_default().password = "hunter2".to_owned();
        Change::Task(task)
    });
    let changes = [&[network()][..], &tasks].concat();
    let assigned = AssignmentSet {
        complete: true,
        applies_to: 0,
        results_in: 1,
        messages: vec![set(AssignmentsType::Complete, 0, 1, changes.clone())],
    };
    let none = AssignmentState::default();
    let mut batch = WriteBatch::default();
    batch.assignments(&none, &apply(&none, &assigned, &NODE.into()).unwrap());
    let opened = LocalStore::open(&swarm_disk::SystemDisk, Threads::Dedicated, rig.dir.path());
    opened.await.unwrap().0.commit(batch).await.unwrap();
    rig.runtime.change(|state| {
        state.private_images = [("private".to_owned(), "hunter2".to_owned())].into();
    });

    // The manager sends no assignments yet.
    let agent = rig.agent().await;
    let received = rig.manager.received(|h| h.is("b", TaskState::Running));
    assert!(received.await.is("a", TaskState::Preparing));
    let is_refused = |calls: &[String]| calls.contains(&"pull private".to_owned());
    rig.runtime.wait_for(|state| is_refused(&state.calls)).await;
    let again = set(AssignmentsType::Complete, 0, 1, changes);
    rig.manager.send(FromManager::Assignments(again)).await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    agent.stop().await;
}

#[tokio::test]
async fn unacknowledged_statuses_are_resent() {
    let rig = Rig::new().await;
    *rig.manager.deaf.lock() = true;
    rig.manager.offer(1, vec![network(), one("a", 1)]);
    let agent = rig.agent().await;
    rig.runtime.wait_for(|s| s.starts.contains_key("a")).await;
    rig.manager.received(|h| h.acks == [1]).await;
    assert!(rig.manager.received.borrow().statuses.is_empty());
    *rig.manager.deaf.lock() = false;
    rig.manager.session.lock().take();
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    agent.stop().await;
}

#[tokio::test]
async fn complete_failed_and_rejected_tasks_are_distinguished() {
    let rig = Rig::new().await;
    let mut missing = task("missing", 3, TaskState::Running);
    let spec = missing.spec.as_mut().unwrap().container.as_mut().unwrap();
    spec.image = "nosuch:1".to_owned();
    rig.runtime.change(|s| {
        s.missing_images.insert("nosuch:1".to_owned());
    });
    rig.manager.offer(
        1,
        vec![
            network(),
            one("ok", 1),
            one("bad", 2),
            Change::Task(missing),
        ],
    );
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("ok", TaskState::Running) && h.is("bad", TaskState::Running))
        .await;
    rig.runtime.exit("ok", 0);
    rig.runtime.exit("bad", 3);
    let received = rig
        .manager
        .received(|h| {
            h.is("ok", TaskState::Complete)
                && h.is("bad", TaskState::Failed)
                && h.is("missing", TaskState::Rejected)
        })
        .await;
    let bad = received.last("bad").unwrap();
    assert_eq!(bad.err, "task: non-zero exit (3)");
    assert_eq!(bad.container.as_ref().unwrap().exit_code, 3);
    assert_eq!(
        received.last("missing").unwrap().err,
        "No such image: nosuch:1"
    );
    assert!(rig.dataplane.state().sandboxes.is_empty());
    agent.stop().await;
}

#[tokio::test]
async fn a_task_runs_only_once_it_is_healthy_and_fails_when_it_no_longer_is() {
    let rig = Rig::new().await;
    let short = |nanos| Some(prost_types::Duration { seconds: 0, nanos });
    rig.runtime.change(|s| {
        s.exec_exit = 1;
        s.health = Some(HealthConfig {
            test: vec!["CMD".to_owned(), "check".to_owned()],
            interval: short(20_000_000),
            start_interval: None,
            timeout: short(900_000_000),
            start_period: Some(prost_types::Duration {
                seconds: 60,
                nanos: 0,
            }),
            retries: 2,
        });
    });
    rig.manager.offer(1, vec![network(), one("a", 1)]);
    let agent = rig.agent().await;
    let probes = |s: &swarm_runtime::fake::FakeRuntimeState| {
        s.calls.iter().filter(|c| c.starts_with("exec a")).count()
    };
    rig.runtime.wait_for(|s| probes(s) >= 3).await;
    assert!(!rig.manager.received.borrow().is("a", TaskState::Running));
    let received = rig
        .manager
        .received(|h| h.last("a").is_some_and(|status| !status.err.is_empty()));
    let why = "the container is not healthy yet: the health check exited with code 1: check";
    assert_eq!(received.await.last("a").unwrap().err, why);
    rig.runtime.change(|s| s.exec_exit = 0);
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    rig.runtime.change(|s| s.exec_exit = 1);
    let received = rig.manager.received(|h| h.is("a", TaskState::Failed)).await;
    let last = received.last("a").unwrap();
    let why = "task: unhealthy container: the health check exited with code 1: check";
    assert_eq!((last.err.as_str(), last.health_results.len()), (why, 2));
    assert!(rig.runtime.state().calls.contains(&"stop a".to_owned()));
    agent.stop().await;
}

#[tokio::test]
async fn a_task_starts_only_when_its_desired_state_is_running() {
    let rig = Rig::new().await;
    let ready = Change::Task(task("a", 1, TaskState::Ready));
    rig.manager.offer(1, vec![network(), ready]);
    let agent = rig.agent().await;
    rig.manager.received(|h| h.is("a", TaskState::Ready)).await;
    assert!(rig.runtime.state().starts.is_empty());
    let go = set(AssignmentsType::Incremental, 1, 2, vec![one("a", 1)]);
    rig.manager.send(FromManager::Assignments(go)).await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    agent.stop().await;
}

#[tokio::test]
async fn a_network_that_cannot_be_programmed_holds_back_only_the_acknowledgement() {
    let rig = Rig::new().await;
    rig.dataplane.change(|s| {
        s.broken_networks.insert(NetworkId::from("bad"));
    });
    let bad = Change::Network(Network {
        id: "bad".to_owned(),
        ..Default::default()
    });
    rig.manager.offer(1, vec![bad, network(), one("a", 1)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    assert!(rig.manager.received.borrow().acks.is_empty());
    rig.dataplane.change(|s| s.broken_networks.clear());
    rig.manager.received(|h| h.acks == [1]).await;
    agent.stop().await;
}

#[tokio::test]
async fn a_leaving_node_stops_its_tasks_and_sends_goodbye() {
    let rig = Rig::new().await;
    rig.manager
        .offer(1, vec![network(), one("a", 1), one("b", 2)]);
    let mut agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running) && h.is("b", TaskState::Running))
        .await;
    agent.leave().await.unwrap();
    rig.manager
        .received(|h| h.goodbyes == 1 && h.is("a", TaskState::Shutdown))
        .await;
    assert!(rig.runtime.state().containers.is_empty());
    assert!(rig.dataplane.state().sandboxes.is_empty());
}

#[tokio::test]
async fn a_node_that_was_removed_stops_its_tasks_and_can_still_leave() {
    let rig = Rig::new().await;
    rig.manager.offer(1, vec![network(), one("a", 1)]);
    let mut agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    let session = rig.manager.session.lock().take().unwrap();
    let removed = swarm_identity::removed("node n has been removed from the cluster");
    session.send(Err(removed)).await.unwrap();
    rig.runtime.wait_for(|s| s.containers.is_empty()).await;
    rig.dataplane.wait_for(|s| s.networks.is_empty()).await;
    let ended = [("a".into(), Transitions::ENDED)].into();
    assert_eq!(rig.dataplane.state().failed_endpoints, ended);
    agent.leave().await.unwrap();
    assert!(rig.runtime.state().containers.is_empty());
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "a test")]
async fn startup_removes_containers_of_unknown_tasks_but_not_standalone_ones() {
    let rig = Rig::new().await;
    rig.manager.offer(1, vec![network(), one("a", 1)]);
    let agent = rig.agent().await;
    rig.manager
        .received(|h| h.is("a", TaskState::Running))
        .await;
    agent.stop().await;
    rig.runtime.change(|state| {
        let mut own = state.containers["a"].clone();
        own.config.owner = Owner::Container("own".into());
        state.containers.insert("own".to_owned(), own);
    });
    std::fs::remove_dir_all(rig.dir.path().join("agent")).unwrap();
    rig.manager.offer(2, vec![]);
    let agent = rig.agent().await;
    rig.manager.received(|h| h.acks.last() == Some(&2)).await;
    assert!(rig.runtime.state().containers.keys().eq(["own"]));
    assert!(rig.dataplane.state().sandboxes.is_empty());
    agent.stop().await;
}

/// Kills the agent at each point of a task's lifecycle in turn, restarts it and lets it finish.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_at_any_point_every_task_starts_once_and_nothing_is_left_behind() {
    let mut point = 1;
    loop {
        let rig = Rig::new().await;
        rig.manager.offer(1, vec![network(), one("a", 1)]);
        rig.fuse.arm(point);
        let life = async {
            let agent = rig.agent().await;
            rig.manager
                .received(|h| h.is("a", TaskState::Running))
                .await;
            rig.manager.offer(2, vec![network(), shut("a", 1)]);
            rig.manager.session.lock().take();
            rig.manager
                .received(|h| h.is("a", TaskState::Shutdown))
                .await;
            rig.manager.offer(3, vec![]);
            rig.manager.session.lock().take();
            rig.runtime.wait_for(|s| s.containers.is_empty()).await;
            rig.dataplane.wait_for(|s| s.networks.is_empty()).await;
            agent.stop().await;
        };
        let finished = tokio::select! {
            () = life => true,
            () = rig.fuse.burnt() => false,
        };
        let starts = |rig: &Rig| rig.runtime.state().starts.get("a").copied().unwrap_or(0);
        if !finished {
            rig.fuse.disarm();
            let agent = rig.agent().await;
            rig.manager.offer(2, vec![network(), shut("a", 1)]);
            rig.manager.session.lock().take();
            rig.manager
                .received(|h| {
                    h.statuses
                        .get("a")
                        .is_some_and(|all| all.iter().any(|s| s.state > TaskState::Running as i32))
                        || h.acks.last() == Some(&3)
                })
                .await;
            rig.manager.offer(3, vec![]);
            rig.manager.session.lock().take();
            rig.manager.received(|h| h.acks.last() == Some(&3)).await;
            rig.runtime.wait_for(|s| s.containers.is_empty()).await;
            rig.dataplane.wait_for(|s| s.networks.is_empty()).await;
            agent.stop().await;
        }
        let kernel = rig.dataplane.state();
        assert!(kernel.sandboxes.is_empty(), "point {point}");
        assert!(kernel.conflicts.is_empty(), "point {point}");
        assert!(starts(&rig) <= 1, "point {point}");
        if finished {
            assert!(point > 15, "only {point} points were passed");
            return;
        }
        point += 1;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_given_manager_is_tried_before_those_that_hang() {
    let rig = Rig::new().await;
    let given = rig.manager.addr.lock().clone();
    let hung = [(); 9].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let hung_addrs = hung.iter().map(|one| one.local_addr().unwrap().to_string());
    let config = AgentConfig {
        given: Some(given.clone()),
        ..rig.config(hung_addrs.chain([given]).collect())
    };
    let agent = Agent::start(config).await.unwrap();
    rig.manager
        .received(|received| received.registered > 0)
        .await;
    for listener in hung {
        listener.set_nonblocking(true).unwrap();
        assert!(listener.accept().is_err());
    }
    agent.stop().await;
}
