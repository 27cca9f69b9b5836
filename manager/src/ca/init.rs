//! The first transaction of a cluster, which `swarm init` writes to an empty log.
//!
//! Pure, except that it generates keys.

use std::fmt;
use std::time::{Duration, SystemTime};

use swarm_identity::{CaError, KeyMaterial, NewKey, PeerIdentity, RootCa, UnlockKey};
use swarm_proto::defaults::NODE_CERT_LIFE;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{
    AllocateRaftId, Annotations, Cluster, ClusterSpec, EncryptionStage, JoinTokens, Node,
    NodeAvailability, NodeDescription, NodeRole, NodeSpec, NodeStatus, OverlayEncryption,
    StoreAction, Transaction, store_action::Action,
};
use swarm_proto::{ClusterId, NodeId};

use super::roots::new_tokens;

/// The parameters of `swarm init`. Addresses and pools are already validated.
#[derive(Clone, Debug)]
pub struct InitParams {
    /// The ID of the new cluster.
    pub cluster_id: ClusterId,
    /// The ID of the node that becomes the first manager.
    pub node_id: NodeId,
    /// The node's hostname.
    pub hostname: String,
    /// The node's API address, as host:port.
    pub advertise_addr: String,
    /// The node's availability.
    pub availability: NodeAvailability,
    /// CIDRs from which overlay subnets are allocated.
    pub default_addr_pool: Vec<String>,
    /// Prefix length of a subnet allocated from the pool.
    pub subnet_size: u32,
    /// UDP port of the VXLAN traffic.
    pub data_path_port: u32,
    /// Lifetime of node certificates; `None` selects the default.
    pub node_cert_expiry: Option<Duration>,
    /// Interval between agent heartbeats; `None` selects the default.
    pub heartbeat_period: Option<Duration>,
    /// The unlock key, if autolock is enabled.
    pub unlock_key: Option<UnlockKey>,
    /// Whether this cluster replaces one that lost all managers, and so waits for the surviving
    /// nodes to submit their copies of the state.
    pub gathering: bool,
    /// Whether all overlays are encrypted; `None` means that they are.
    pub encrypt_overlays: Option<bool>,
}

/// The initial transaction and credentials of a new cluster.
pub struct Bootstrap {
    /// The first transaction to commit. Creates the cluster and its first node, with Raft ID 1.
    pub transaction: Transaction,
    /// The first node's key, certificate and root.
    pub material: KeyMaterial,
    /// The join tokens.
    pub tokens: JoinTokens,
    /// The ID of the first node.
    pub node_id: NodeId,
}

impl fmt::Debug for Bootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bootstrap({})", self.node_id)
    }
}

/// Creates a root CA, join tokens, cluster and first node. `now` is the time since the Unix epoch.
///
/// # Errors
/// Fails if a key or certificate cannot be generated.
pub fn initial_transaction(params: &InitParams, now: Duration) -> Result<Bootstrap, CaError> {
    let clock = SystemTime::UNIX_EPOCH + now;
    let root = RootCa::create(clock)?;
    let tokens = new_tokens(&root.digest());
    let key = NewKey::generate()?;
    let subject = PeerIdentity {
        node_id: params.node_id.clone(),
        role: NodeRole::Manager,
        cluster_id: params.cluster_id.clone(),
        // The Raft index at which the role was read: 0, because the log is still empty.
        as_of: 0,
    };
    let life = params.node_cert_expiry.unwrap_or(NODE_CERT_LIFE);
    let chain_pem = root.sign(key.csr_pem.as_bytes(), &subject, life, clock)?;
    let actions = [
        Action::Create(cluster(params, &root, &tokens).into()),
        Action::Create(first_node(params).into()),
        Action::AllocateRaftId(AllocateRaftId {
            node_id: params.node_id.to_string(),
            addr: params.advertise_addr.clone(),
        }),
    ];
    Ok(Bootstrap {
        transaction: Transaction {
            actions: actions.into_iter().map(StoreAction::from).collect(),
            proposed_at: Some(timestamp(now)),
            proposer: params.node_id.to_string(),
            level: swarm_proto::level::LEVEL,
            ..Transaction::default()
        },
        material: KeyMaterial {
            chain_pem,
            key_pem: key.key_pem.into(),
            root_pem: root.cert_pem().to_owned(),
        },
        tokens,
        node_id: params.node_id.clone(),
    })
}

/// Creates a root CA and its join tokens. `now` is the time since the Unix epoch.
///
/// # Errors
/// Fails if a key or certificate cannot be generated.
pub fn new_root(now: Duration) -> Result<swarm_proto::v1::RootCa, CaError> {
    let root = RootCa::create(SystemTime::UNIX_EPOCH + now)?;
    Ok(stored_root(&root, new_tokens(&root.digest())))
}

fn stored_root(root: &RootCa, tokens: JoinTokens) -> swarm_proto::v1::RootCa {
    swarm_proto::v1::RootCa {
        cert_pem: root.cert_pem().to_owned().into(),
        key_pem: root.key_pem().to_owned().into(),
        digest: root.digest().to_string(),
        join_tokens: Some(tokens),
        ..Default::default()
    }
}

fn cluster(params: &InitParams, root: &RootCa, tokens: &JoinTokens) -> Cluster {
    let span = |given: Option<Duration>| given.and_then(|span| span.try_into().ok());
    // A recovery takes the setting from the surviving nodes.
    let default = (!params.gathering).then_some(true);
    let encrypt_overlays = params.encrypt_overlays.or(default);
    Cluster {
        id: params.cluster_id.to_string(),
        spec: Some(ClusterSpec {
            annotations: Some(Annotations {
                name: "default".to_owned(),
                ..Annotations::default()
            }),
            node_cert_expiry: span(params.node_cert_expiry),
            heartbeat_period: span(params.heartbeat_period),
            autolock: params.unlock_key.is_some(),
            encrypt_overlays,
            ..ClusterSpec::default()
        }),
        root_ca: Some(stored_root(root, tokens.clone())),
        default_addr_pool: params.default_addr_pool.clone(),
        subnet_size: params.subnet_size,
        data_path_port: params.data_path_port,
        next_raft_id: 1,
        gathering: params.gathering,
        encryption: (encrypt_overlays == Some(true)).then_some(OverlayEncryption {
            stage: EncryptionStage::On.into(),
            step: 0,
        }),
        unlock_key: params
            .unlock_key
            .as_ref()
            .map(UnlockKey::text)
            .unwrap_or_default(),
        ..Cluster::default()
    }
}

/// Builds the node object of the first manager.
#[must_use]
pub fn first_node(params: &InitParams) -> Node {
    Node {
        id: params.node_id.to_string(),
        spec: Some(NodeSpec {
            desired_role: NodeRole::Manager.into(),
            availability: params.availability.into(),
            ..NodeSpec::default()
        }),
        description: Some(NodeDescription {
            hostname: params.hostname.clone(),
            ..NodeDescription::default()
        }),
        status: Some(NodeStatus::default()),
        role: NodeRole::Manager.into(),
        ..Node::default()
    }
}
