//! Test helpers: an in-memory, single-member [`Consensus`], and builders for objects and
//! transactions.

mod fields;

use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use prost_types::Timestamp;
use swarm_proto::NodeId;
pub use swarm_proto::actions::{create, update};
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::v1::{
    Annotations, Cluster, ClusterVolume, IpamOptions, IpamPool, MovedVolume, Network,
    NetworkAttachmentConfig, NetworkSpec, Node, NodeDescription, NodeObservation, NodeSpec,
    NodeState, NodeStatus, ReplicatedMode, Service, ServiceMode, ServiceSpec, StoreAction, Task,
    TaskSpec, TaskState, TaskStatus, TaskStatusUpdate, Transaction, VolumeBinding, VolumeDetails,
    VolumeMove, service_mode, store_action,
};
use tokio::sync::watch;

pub use self::fields::{FieldChange, field_changes};
use crate::{
    Consensus, Leadership, Member, MembershipError, ObjectKind, ProposeError, ReadError, State,
    Store,
};

/// A single-member group that applies proposals at once. It starts as the leader of term 1.
#[derive(Debug)]
pub struct LocalConsensus {
    store: Arc<Store>,
    /// Held while an entry gets its index and is applied.
    log: Mutex<()>,
    leadership: watch::Sender<Leadership>,
    members: Mutex<Vec<Member>>,
    held: watch::Sender<bool>,
}

impl LocalConsensus {
    /// Creates a leader (node "local", Raft ID 1) with an empty store.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Self::with_state(State::default())
    }

    /// Creates a leader that starts from `state`.
    #[must_use]
    pub fn with_state(state: State) -> Arc<Self> {
        let member = Member {
            raft_id: 1,
            node_id: NodeId::from("local"),
            addr: "127.0.0.1:2377".into(),
            voter: true,
            reachable: true,
            round_trip: None,
        };
        Arc::new(Self {
            store: Store::new(state),
            log: Mutex::new(()),
            leadership: watch::Sender::new(Leadership {
                term: 1,
                is_leader: true,
                leader: Some(member.clone()),
            }),
            members: Mutex::new(vec![member]),
            held: watch::Sender::new(false),
        })
    }

    /// Sets the leadership. While `leader` is `None`, writes and reads fail with `NoLeader`.
    pub fn set_leadership(&self, leadership: Leadership) {
        self.leadership.send_replace(leadership);
    }

    /// Blocks proposals while `hold` is true, to simulate a slow group.
    pub fn hold(&self, hold: bool) {
        self.held.send_replace(hold);
    }

    /// Sets the members of the group.
    pub fn set_members(&self, members: Vec<Member>) {
        *self.members.lock() = members;
    }

    /// Commits and applies `actions` as one transaction. Returns the index.
    ///
    /// # Errors
    /// Fails if the transaction is rejected.
    pub fn write(
        &self,
        actions: impl IntoIterator<Item = StoreAction>,
    ) -> Result<u64, crate::Rejection> {
        self.commit(&transaction(actions))
    }

    fn commit(&self, transaction: &Transaction) -> Result<u64, crate::Rejection> {
        let _turn = self.log.lock();
        let index = self.store.state().index() + 1;
        self.store.commit(index, transaction)?;
        Ok(index)
    }

    fn has_leader(&self) -> bool {
        self.leadership.borrow().leader.is_some()
    }
}

#[async_trait::async_trait]
impl Consensus for LocalConsensus {
    fn store(&self) -> &Arc<Store> {
        &self.store
    }

    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError> {
        // The channel cannot close while `self` exists.
        let _ = self.held.subscribe().wait_for(|held| !held).await;
        if !self.has_leader() {
            return Err(ProposeError::NoLeader("none is set".into()));
        }
        let size = transaction.encoded_len();
        if size > TRANSACTION_MAX {
            return Err(ProposeError::TooLarge {
                size,
                limit: TRANSACTION_MAX,
            });
        }
        self.commit(&transaction).map_err(ProposeError::Rejected)
    }

    async fn read(&self) -> Result<Arc<State>, ReadError> {
        if !self.has_leader() {
            return Err(ReadError::NoLeader("none is set".into()));
        }
        Ok(self.store.state())
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn members(&self) -> Vec<Member> {
        self.members.lock().clone()
    }

    async fn members_from_leader(&self) -> Result<Vec<Member>, ReadError> {
        if !self.has_leader() {
            return Err(ReadError::NoLeader("none is set".into()));
        }
        Ok(self.members())
    }

    async fn add_member(&self, member: Member) -> Result<(), MembershipError> {
        let mut members = self.members.lock();
        members.retain(|known| known.raft_id != member.raft_id);
        members.push(member);
        Ok(())
    }

    async fn remove_member(&self, raft_id: u64) -> Result<(), MembershipError> {
        let mut members = self.members.lock();
        if members.len() == 1 {
            return Err(MembershipError::QuorumLoss {
                reason: "it is the last manager".into(),
            });
        }
        members.retain(|known| known.raft_id != raft_id);
        Ok(())
    }
}

/// Builds a transaction with a timestamp of 1 s after the Unix epoch and no Raft term.
#[must_use]
pub fn transaction(actions: impl IntoIterator<Item = StoreAction>) -> Transaction {
    Transaction {
        actions: actions.into_iter().collect(),
        proposed_at: Some(Timestamp {
            seconds: 1,
            nanos: 0,
        }),
        proposer: "test".into(),
        level: swarm_proto::level::LEVEL,
        ..Transaction::default()
    }
}

/// Builds an action that removes the object, whatever its version.
#[must_use]
pub fn remove(kind: ObjectKind, id: &str) -> StoreAction {
    swarm_proto::actions::remove(kind, id, 0)
}

/// Builds a task status report with `at` as both timestamp (seconds) and order. A RUNNING task is
/// reported as healthy.
#[must_use]
pub fn report(task_id: &str, state: TaskState, at: i64) -> StoreAction {
    StoreAction::from(store_action::Action::TaskStatus(TaskStatusUpdate {
        task_id: task_id.into(),
        status: Some(TaskStatus {
            timestamp: Some(Timestamp {
                seconds: at,
                nanos: 0,
            }),
            state: state.into(),
            order: u64::try_from(at).unwrap_or_default(),
            healthy: state == TaskState::Running,
            ..TaskStatus::default()
        }),
    }))
}

/// Builds an observation of a node's state.
#[must_use]
pub fn observe(node_id: &str, state: NodeState) -> StoreAction {
    StoreAction::from(store_action::Action::NodeObservation(NodeObservation {
        node_id: node_id.into(),
        status: Some(NodeStatus {
            state: state.into(),
            ..NodeStatus::default()
        }),
        description: None,
    }))
}

fn named(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.into(),
        ..Annotations::default()
    })
}

/// Builds a cluster with default settings.
#[must_use]
pub fn cluster(id: &str) -> Cluster {
    Cluster {
        id: id.into(),
        ..Cluster::default()
    }
}

/// Builds a READY worker whose hostname is its ID and whose data-path address is `vtep`.
#[must_use]
pub fn node(id: &str, vtep: &str) -> Node {
    Node {
        id: id.into(),
        spec: Some(NodeSpec::default()),
        description: Some(NodeDescription {
            hostname: id.into(),
            data_path_addr: vtep.into(),
            ..NodeDescription::default()
        }),
        status: Some(NodeStatus {
            state: NodeState::Ready.into(),
            ..NodeStatus::default()
        }),
        ..Node::default()
    }
}

/// Builds an overlay network. If `subnet` is empty, the allocator chooses one.
#[must_use]
pub fn network(id: &str, name: &str, subnet: &str) -> Network {
    let ipam = (!subnet.is_empty()).then(|| IpamOptions {
        configs: vec![IpamPool {
            subnet: subnet.into(),
            ..IpamPool::default()
        }],
        ..IpamOptions::default()
    });
    Network {
        id: id.into(),
        spec: Some(NetworkSpec {
            annotations: named(name),
            driver: "overlay".into(),
            ipam,
            ..NetworkSpec::default()
        }),
        ..Network::default()
    }
}

/// Builds a replicated service in VIP mode on `networks` (IDs).
#[must_use]
pub fn service(id: &str, name: &str, networks: &[&str]) -> Service {
    Service {
        id: id.into(),
        spec: Some(ServiceSpec {
            annotations: named(name),
            task: Some(task_spec(networks).into()),
            mode: Some(ServiceMode {
                mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
                    replicas: Some(1),
                    autoscale: None,
                })),
            }),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Builds a task in slot 1 of a service on `networks` (IDs), with desired state RUNNING.
#[must_use]
pub fn task(id: &str, service_id: &str, networks: &[&str]) -> Task {
    Task {
        id: id.into(),
        service_id: service_id.into(),
        slot: 1,
        spec: Some(task_spec(networks).into()),
        desired_state: TaskState::Running.into(),
        ..Task::default()
    }
}

/// Builds the record of a local volume with bindings, each as (service name, slot).
#[must_use]
pub fn volume(id: &str, name: &str, node_id: &str, slots: &[(&str, u64)]) -> ClusterVolume {
    let bindings = slots.iter().map(|(service, slot)| VolumeBinding {
        service_name: (*service).into(),
        slot: *slot,
        ..VolumeBinding::default()
    });
    ClusterVolume {
        id: id.into(),
        details: Some(VolumeDetails {
            name: name.into(),
            ..VolumeDetails::default()
        }),
        node_id: node_id.into(),
        bindings: bindings.collect(),
        ..ClusterVolume::default()
    }
}

/// Builds a move of one volume, in its first phase.
#[must_use]
pub fn volume_move(id: &str, volume_id: &str, source: &str, target: &str) -> VolumeMove {
    VolumeMove {
        id: id.into(),
        volumes: vec![MovedVolume {
            id: volume_id.into(),
            ..MovedVolume::default()
        }],
        source: source.into(),
        target: target.into(),
        ..VolumeMove::default()
    }
}

fn task_spec(networks: &[&str]) -> TaskSpec {
    TaskSpec {
        networks: networks
            .iter()
            .map(|id| NetworkAttachmentConfig {
                target: (*id).into(),
                ..NetworkAttachmentConfig::default()
            })
            .collect(),
        ..TaskSpec::default()
    }
}
