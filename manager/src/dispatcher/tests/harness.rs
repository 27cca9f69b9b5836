//! A dispatcher and its agents on real gRPC connections, without TLS: the caller's identity is
//! injected.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use swarm_identity::{Caller, PeerIdentity};
use swarm_proto::v1::dispatcher_client::DispatcherClient;
use swarm_proto::v1::{
    AgentMessage, AllocateRaftId, Assignments, ClusterSpec, ManagerMessage, NodeDescription,
    NodeRole, Register, SessionInfo, StatusReport, StoreAction, TaskState, TaskStatus,
    TaskStatusUpdate, agent_message, manager_message, store_action,
};
use swarm_proto::{ClusterId, NodeId};
use swarm_store::Consensus as _;
use swarm_store::testing::{LocalConsensus, cluster, create, node};
use swarm_store::{Leadership, Member, State};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::service::Interceptor;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Status, Streaming};

use crate::clock::system_clock;
use crate::dispatcher::{Connect, Dispatcher};
use crate::leader::Leader;

/// Timeout for every wait in these tests; far longer than any of them needs.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// Takes the caller's identity from the request metadata, or from the user agent for managers.
#[derive(Clone)]
struct AsNamed;

impl Interceptor for AsNamed {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata();
        let text = |key| metadata.get(key).and_then(|value| value.to_str().ok());
        let manager = text("user-agent").is_some_and(|agent| agent.starts_with("manager"));
        let named = text("node").or(manager.then_some("m1")).map(NodeId::from);
        if let Some(node_id) = named {
            let role = if node_id.starts_with('m') {
                NodeRole::Manager
            } else {
                NodeRole::Worker
            };
            request.extensions_mut().insert(Caller::Peer(PeerIdentity {
                node_id,
                role,
                cluster_id: ClusterId::from("c"),
                as_of: 0,
            }));
        }
        Ok(request)
    }
}

/// A manager's dispatcher behind a gRPC server.
pub(super) struct Served {
    pub(super) consensus: Arc<LocalConsensus>,
    pub(super) dispatcher: Dispatcher,
    pub(super) leader: Leader,
    addr: SocketAddr,
    stop: CancellationToken,
}

impl Served {
    pub(super) async fn start(period: Duration, nodes: &[&str]) -> Self {
        let consensus = LocalConsensus::new();
        let mut made = cluster("c");
        made.spec = Some(ClusterSpec {
            heartbeat_period: prost_types::Duration::try_from(period).ok(),
            ..ClusterSpec::default()
        });
        let nodes = nodes.iter().map(|id| create(node(id, "192.0.2.1")));
        consensus
            .write([create(made)].into_iter().chain(nodes))
            .expect("valid");
        Self::with(consensus, "m1").await
    }

    pub(super) async fn with(consensus: Arc<LocalConsensus>, node_id: &str) -> Self {
        let connect: Connect = Arc::new(|addr| {
            let endpoint = Endpoint::from_shared(format!("http://{addr}"));
            let endpoint = endpoint.and_then(|endpoint| endpoint.user_agent("manager"));
            Ok(endpoint.map_err(|error| error.to_string())?.connect_lazy())
        });
        let dispatcher = Dispatcher::start(
            consensus.clone(),
            node_id.into(),
            system_clock(),
            connect.clone(),
            connect,
        );
        let leader = Leader::start(
            consensus.clone(),
            node_id.into(),
            system_clock(),
            dispatcher.leader_loops(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound");
        let stop = CancellationToken::new();
        let server = Server::builder()
            .layer(tonic::service::InterceptorLayer::new(AsNamed))
            .add_service(dispatcher.service())
            .add_service(dispatcher.liveness_service())
            .add_service(dispatcher.relay_service())
            .serve_with_incoming_shutdown(
                TcpListenerStream::new(listener),
                stop.clone().cancelled_owned(),
            );
        tokio::spawn(server);
        Self {
            consensus,
            dispatcher,
            leader,
            addr,
            stop,
        }
    }

    pub(super) async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr)).expect("an address");
        endpoint.connect().await.expect("it listens")
    }

    /// Connects and registers an agent.
    pub(super) async fn agent(&self, node: &str) -> Agent {
        let mut agent = self.caller(node).await;
        agent.register().await;
        match agent.next().await {
            manager_message::Message::Registered(_) => agent,
            other => panic!("{other:?}"),
        }
    }

    pub(super) async fn caller(&self, node: &str) -> Agent {
        let (send, sent) = mpsc::channel(16);
        let mut request = Request::new(ReceiverStream::new(sent));
        request
            .metadata_mut()
            .insert("node", node.parse().expect("ASCII"));
        let mut client = DispatcherClient::new(self.channel().await);
        let inbound = client.session(request).await.expect("taken").into_inner();
        Agent { send, inbound }
    }

    pub(super) async fn until(&self, what: impl Fn(&State) -> bool) -> Arc<State> {
        let (mut state, mut watch) = self.consensus.store().watch();
        let waiting = async {
            while !what(&state) {
                state = watch.next().await.expect("watched").state;
            }
            state
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .expect("in time")
    }

    /// Adds the manager to the Raft group.
    pub(super) fn admit_itself(&self) {
        let allocation = store_action::Action::AllocateRaftId(AllocateRaftId {
            node_id: "m1".into(),
            addr: self.addr.to_string(),
        });
        self.consensus
            .write([StoreAction {
                action: Some(allocation),
            }])
            .expect("valid");
    }

    /// Starts a follower m2 with its own replica and this manager as its leader.
    pub(super) async fn follower(&self) -> Self {
        let state = State::clone(&self.consensus.store().state());
        let replica = LocalConsensus::with_state(state);
        replica.set_leadership(Leadership {
            term: 1,
            is_leader: false,
            leader: Some(Member {
                raft_id: 1,
                node_id: "m1".into(),
                addr: self.addr.to_string(),
                voter: true,
                reachable: true,
                round_trip: None,
            }),
        });
        Self::with(replica, "m2").await
    }

    pub(super) async fn stop(self) {
        self.stop.cancel();
        self.leader.stop().await;
        self.dispatcher.stop().await;
    }
}

pub(super) struct Agent {
    pub(super) send: mpsc::Sender<AgentMessage>,
    inbound: Streaming<ManagerMessage>,
}

impl Agent {
    pub(super) async fn send_message(&self, message: agent_message::Message) {
        let message = AgentMessage {
            message: Some(message),
        };
        self.send.send(message).await.expect("the session is there");
    }

    pub(super) async fn register(&self) {
        self.send_message(agent_message::Message::Register(Register {
            description: Some(NodeDescription {
                hostname: "host".into(),
                data_path_addr: "192.0.2.7".into(),
                ..NodeDescription::default()
            }),
        }))
        .await;
    }

    pub(super) async fn report(&self, sequence: u64, task: &str, state: TaskState) {
        self.send_message(agent_message::Message::Status(StatusReport {
            sequence,
            updates: vec![TaskStatusUpdate {
                task_id: task.into(),
                status: Some(TaskStatus {
                    state: state.into(),
                    healthy: true,
                    ..TaskStatus::default()
                }),
            }],
        }))
        .await;
    }

    pub(super) async fn receive(&mut self) -> Result<Option<manager_message::Message>, Status> {
        let received = tokio::time::timeout(TIMEOUT, self.inbound.message());
        let received = received.await.expect("in time")?;
        Ok(received.map(|message| message.message.expect("not empty")))
    }

    pub(super) async fn next(&mut self) -> manager_message::Message {
        self.receive().await.expect("no error").expect("not over")
    }

    pub(super) async fn assignments(&mut self) -> Assignments {
        loop {
            if let manager_message::Message::Assignments(assignments) = self.next().await {
                return assignments;
            }
        }
    }

    /// Waits for the first session information that satisfies `what`.
    pub(super) async fn wait_for_info(
        &mut self,
        what: impl Fn(&SessionInfo) -> bool,
    ) -> SessionInfo {
        loop {
            if let manager_message::Message::Info(info) = self.next().await
                && what(&info)
            {
                return info;
            }
        }
    }

    pub(super) async fn acknowledged(&mut self) -> u64 {
        loop {
            if let manager_message::Message::StatusAck(ack) = self.next().await {
                return ack.sequence;
            }
        }
    }

    /// Waits for the session to end, and returns its status.
    pub(super) async fn end(&mut self) -> Status {
        loop {
            match self.receive().await {
                Ok(Some(_)) => {}
                Ok(None) => return Status::ok(""),
                Err(status) => return status,
            }
        }
    }
}
