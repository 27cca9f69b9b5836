//! `docker swarm`: the cluster itself, and this node's way in and out.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use swarm_identity::RootDigest;
use swarm_identity::cert::subject_and_key;
use swarm_proto::defaults;
use swarm_proto::v1::{
    Cluster, ClusterSpec, GetClusterRequest, GetJoinTokensRequest, GetNodeRequest,
    GetUnlockKeyRequest, InfoRequest, InitRequest, JoinClusterRequest, LeaveClusterRequest,
    LocalState, Node, NodeAddresses, NodeRole, NodeState, RecoverRequest, RootCa,
    RotateJoinTokenRequest, RotateRootRequest, UnlockRequest, UpdateClusterRequest,
};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::extra::{self, asks_nothing};
use super::{availability, write};
use crate::Api;
use crate::answer::{Refusal, Reply, empty, ok};
use crate::call::{Call, read};
use crate::fields::{Fields, nanos, span};

/// How long a client waits until a new manager answers.
const READY_WITHIN: Duration = Duration::from_secs(20);
/// Between two looks at it.
const LOOK: Duration = Duration::from_millis(50);
/// The feature level since which managers store what only Docker's clients say of the cluster.
const KEEPS_EXTRA: u32 = 5;
const NOT_YET: &str = "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. Use the \"docker info\" command to see the current swarm status of your node.";

macro_rules! inputs {
    ($($name:ident { $($field:ident: $kind:ty,)* })*) => {$(
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        struct $name { $($field: $kind,)* }
    )*};
}

inputs! {
    Init {
        listen_addr: String,
        advertise_addr: String,
        data_path_addr: String,
        data_path_port: u32,
        force_new_cluster: bool,
        spec: Value,
        auto_lock_managers: bool,
        availability: String,
        default_addr_pool: Vec<String>,
        subnet_size: u32,
    }
    Join {
        listen_addr: String,
        advertise_addr: String,
        data_path_addr: String,
        remote_addrs: Vec<String>,
        join_token: String,
        availability: String,
    }
    Spec {
        name: String,
        labels: BTreeMap<String, String>,
        orchestration: Orchestration,
        raft: Raft,
        dispatcher: Dispatcher,
        ca_config: CaConfig,
        encryption_config: Encryption,
    }
    Orchestration { task_history_retention_limit: Option<i64>, }
    Raft { snapshot_interval: u64, }
    Dispatcher { heartbeat_period: i64, }
    CaConfig {
        node_cert_expiry: i64,
        external_cas: Vec<Value>,
        signing_ca_cert: String,
        signing_ca_key: String,
    }
    Encryption { auto_lock_managers: bool, }
    Unlock { unlock_key: String, }
}

/// Docker answers so when a node is where it should not be to do this.
fn of_place(status: Status) -> Refusal {
    let misplaced = status.code() == Code::FailedPrecondition;
    let refusal = Refusal::from(status);
    Refusal {
        status: if misplaced {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            refusal.status
        },
        ..refusal
    }
}

/// The spec in our form. What it leaves out, or has as 0, becomes the default. What it says beyond is kept, and told back.
/// Also returns the root that it brings, which is kept nowhere here.
fn cluster_spec(mut given: Value) -> Result<(ClusterSpec, RotateRootRequest), Refusal> {
    let read: Spec = read(given.clone())?;
    let root = RotateRootRequest {
        cert_pem: read.ca_config.signing_ca_cert.clone().into(),
        key_pem: read.ca_config.signing_ca_key.clone().into(),
    };
    let mut spec = converted(read)?;
    if let Some(given) = given.as_object_mut() {
        given.retain(|key, _| !key.eq_ignore_ascii_case("EncryptionConfig"));
        for (_, part) in given
            .iter_mut()
            .filter(|(key, _)| key.eq_ignore_ascii_case("CAConfig"))
        {
            if let Some(part) = part.as_object_mut() {
                part.retain(|key, _| !key.to_ascii_lowercase().starts_with("signingca"));
            }
        }
    }
    spec.docker_extra = extra::beyond(&given, &told(&spec));
    Ok((spec, root))
}

fn converted(spec: Spec) -> Result<ClusterSpec, Refusal> {
    let ca = &spec.ca_config;
    if !ca.external_cas.is_empty() {
        return Err(Refusal::unsupported(
            "certificates of another CA are not supported by this engine",
        ));
    }
    let limit = spec.orchestration.task_history_retention_limit;
    let limit = limit.map(|limit| {
        u64::try_from(limit)
            .map_err(|_| Refusal::bad("TaskHistoryRetentionLimit must not be negative"))
    });
    let given = |nanos: i64| (nanos != 0).then(|| span(nanos));
    Ok(ClusterSpec {
        annotations: Some(swarm_proto::v1::Annotations {
            name: match spec.name.as_str() {
                "" => "default".to_owned(),
                _ => spec.name,
            },
            labels: spec.labels,
        }),
        task_history_limit: limit.transpose()?,
        heartbeat_period: given(spec.dispatcher.heartbeat_period),
        node_cert_expiry: given(ca.node_cert_expiry),
        snapshot_interval: (spec.raft.snapshot_interval != 0)
            .then_some(spec.raft.snapshot_interval),
        autolock: spec.encryption_config.auto_lock_managers,
        ..ClusterSpec::default()
    })
}

/// `swarm init`
pub async fn init(mut call: Call) -> Reply {
    let given: Init = call.json().await?;
    let info = call.api.local().info(InfoRequest {}).await?.into_inner();
    if given.force_new_cluster && info.state() != LocalState::Inactive {
        return force_new_cluster(&call.api, given, info.node_id).await;
    }
    let (mut spec, root) = cluster_spec(given.spec)?;
    if root != RotateRootRequest::default() {
        return Err(Refusal::unsupported(
            "a new swarm has a root of its own: `docker swarm ca --rotate` gives it yours",
        ));
    }
    spec.autolock |= given.auto_lock_managers;
    let request = InitRequest {
        advertise_addr: given.advertise_addr,
        listen_addr: given.listen_addr,
        data_path_addr: given.data_path_addr,
        default_addr_pool: given.default_addr_pool,
        default_addr_pool_mask_length: given.subnet_size,
        availability: availability(&given.availability)?.into(),
        node_cert_expiry: spec.node_cert_expiry,
        heartbeat_period: spec.heartbeat_period,
        data_path_port: given.data_path_port,
        autolock: spec.autolock,
    };
    let api = call.api.clone();
    let made = api.local().init(request).await.map_err(of_place)?;
    let node_id = made.into_inner().node_id;
    // Clients ask about the new cluster at once.
    ready(&api, &node_id).await?;
    api.events().joined();
    let cluster = api.control().get_cluster(GetClusterRequest {}).await?;
    let cluster = cluster.into_inner();
    let update = UpdateClusterRequest {
        version: cluster.version(),
        spec: Some(spec),
    };
    if cluster.spec != update.spec {
        (api.control().update_cluster(update).await).map_err(Refusal::of_write)?;
    }
    ok(&Value::from(node_id))
}

/// `swarm init --force-new-cluster`
async fn force_new_cluster(api: &Api, given: Init, node_id: String) -> Reply {
    if given.data_path_port != 0 || !given.default_addr_pool.is_empty() {
        return Err(Refusal::bad(
            "a recovered swarm keeps its data path port and its address pools: leave them out",
        ));
    }
    let addresses = Some(NodeAddresses {
        advertise_addr: given.advertise_addr,
        listen_addr: given.listen_addr,
        data_path_addr: given.data_path_addr,
    });
    api.recovery()
        .recover(RecoverRequest {
            addresses,
            force: true,
        })
        .await
        .map_err(of_place)?;
    ready(api, &node_id).await?;
    if given.auto_lock_managers {
        let cluster = api
            .control()
            .get_cluster(GetClusterRequest {})
            .await?
            .into_inner();
        let update = UpdateClusterRequest {
            version: cluster.version(),
            spec: cluster.spec.map(|spec| ClusterSpec {
                autolock: true,
                ..spec
            }),
        };
        api.control()
            .update_cluster(update)
            .await
            .map_err(Refusal::of_write)?;
    }
    ok(&Value::from(node_id))
}

/// Waits until this node answers as a manager, and has told all that is known of it: clients change it at once.
async fn ready(api: &Api, node_id: &str) -> Result<(), Refusal> {
    let deadline = Instant::now() + READY_WITHIN;
    loop {
        let r#ref = node_id.to_owned();
        match api.control().get_node(GetNodeRequest { r#ref }).await {
            Ok(node) if is_ready(node.get_ref()) => return Ok(()),
            Ok(_) if Instant::now() > deadline => return Ok(()),
            Err(status) if Instant::now() > deadline => return Err(status.into()),
            _ => sleep(LOOK).await,
        }
    }
}

fn is_ready(node: &Node) -> bool {
    let status = node.status.as_ref();
    status.is_some_and(|status| status.state() == NodeState::Ready)
}

/// `swarm join`
pub async fn join(mut call: Call) -> Reply {
    let given: Join = call.json().await?;
    let request = JoinClusterRequest {
        token: given.join_token,
        remotes: given.remote_addrs,
        advertise_addr: given.advertise_addr,
        listen_addr: given.listen_addr,
        data_path_addr: given.data_path_addr,
        availability: availability(&given.availability)?.into(),
    };
    let joined = call.api.local().join(request).await.map_err(of_place)?;
    let deadline = Instant::now() + READY_WITHIN;
    // Clients ask at once as what it has joined.
    while joined.get_ref().role() == NodeRole::Manager {
        let info = call.api.local().info(InfoRequest {}).await?.into_inner();
        if info.control_available {
            break;
        }
        if Instant::now() > deadline {
            return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, NOT_YET));
        }
        sleep(LOOK).await;
    }
    call.api.events().joined();
    Ok(empty(StatusCode::OK))
}

/// `swarm leave`
pub async fn leave(call: Call) -> Reply {
    let force = call.query.flag("force");
    let request = LeaveClusterRequest { force };
    let left = call.api.local().leave(request).await.map_err(of_place)?;
    let warning = left.into_inner().warning;
    if !warning.is_empty() {
        tracing::warn!("{warning}");
    }
    Ok(empty(StatusCode::OK))
}

/// The cluster as `docker info` shows it.
#[must_use]
pub fn shown(cluster: &Cluster) -> Value {
    fields(cluster).into()
}

/// The spec without what only Docker's clients have said.
fn told(spec: &ClusterSpec) -> Value {
    let annotations = spec.annotations.clone().unwrap_or_default();
    let or_default = |span: Option<prost_types::Duration>, default: Duration| match span {
        Some(span) => nanos(&span),
        None => i64::try_from(default.as_nanos()).unwrap_or(i64::MAX),
    };
    json!({
        "Name": if annotations.name.is_empty() { "default" } else { &annotations.name },
        "Labels": annotations.labels,
        "Orchestration": {"TaskHistoryRetentionLimit":
            spec.task_history_limit.unwrap_or(defaults::TASK_HISTORY)},
        "Raft": {
            "SnapshotInterval": spec.snapshot_interval.unwrap_or(defaults::SNAPSHOT_INTERVAL),
        },
        "Dispatcher": {"HeartbeatPeriod": or_default(spec.heartbeat_period, defaults::HEARTBEAT)},
        "CAConfig": {"NodeCertExpiry": or_default(spec.node_cert_expiry, defaults::NODE_CERT_LIFE)},
        "TaskDefaults": {},
        "EncryptionConfig": {"AutoLockManagers": spec.autolock},
    })
}

/// The same with that, and what Docker has where nobody has said anything.
fn whole(spec: &ClusterSpec) -> Value {
    let mut whole = told(spec);
    extra::put_back(&mut whole, &spec.docker_extra);
    let defaults = json!({"Raft": {
        "KeepOldSnapshots": 0,
        "LogEntriesForSlowFollowers": 500,
        "ElectionTick": 10,
        "HeartbeatTick": 1,
    }});
    extra::put_back(&mut whole, &defaults.to_string());
    whole
}

/// Who has issued a certificate and whom its holder trusts, by their digests. Clients follow a rotation by it.
pub(super) fn tls_info(root: &RootCa, [issuer, trusted]: [&str; 2]) -> Value {
    let find = |digest: &str| {
        let others = root
            .next
            .iter()
            .map(|next| &next.cert_pem)
            .chain(root.former.iter().map(|former| &former.cert_pem));
        [&root.cert_pem]
            .into_iter()
            .chain(others)
            .find(|pem| RootDigest::of_pem(pem).is_ok_and(|own| own.to_string() == digest))
    };
    let [subject, key] = find(issuer)
        .and_then(|pem| subject_and_key(pem).ok())
        .unwrap_or_default();
    Fields::new()
        .some(
            "TrustRoot",
            find(trusted)
                .map(|pem| String::from_utf8_lossy(pem).into_owned())
                .unwrap_or_default(),
        )
        .some("CertIssuerSubject", STANDARD.encode(subject))
        .some("CertIssuerPublicKey", STANDARD.encode(key))
        .into()
}

fn fields(cluster: &Cluster) -> Fields {
    let root = cluster.root_ca.clone().unwrap_or_default();
    write::head(&cluster.id, cluster.meta.as_ref())
        .put("Spec", whole(&cluster.spec.clone().unwrap_or_default()))
        .put(
            "TLSInfo",
            tls_info(
                &root,
                [
                    root.next.as_ref().map_or(&root.digest, |next| &next.digest),
                    &root.digest,
                ],
            ),
        )
        .put("RootRotationInProgress", root.next.is_some())
        .put("DefaultAddrPool", json!(cluster.default_addr_pool))
        .put("SubnetSize", cluster.subnet_size)
        .put("DataPathPort", cluster.data_path_port)
}

/// The cluster with its join tokens.
pub async fn inspect(call: Call) -> Reply {
    let mut control = call.api.control();
    let cluster = control.get_cluster(GetClusterRequest {}).await?;
    let tokens = match control.get_join_tokens(GetJoinTokensRequest {}).await {
        // Tools that only look ask for the cluster too.
        Err(status) if status.code() == Code::PermissionDenied => Default::default(),
        tokens => tokens?.into_inner(),
    };
    let tokens = json!({"Worker": tokens.worker, "Manager": tokens.manager});
    ok(&fields(cluster.get_ref()).put("JoinTokens", tokens).into())
}

/// `swarm update`, and `--rotate` of `swarm ca`, `join-token` and `unlock-key`
pub async fn update(mut call: Call) -> Reply {
    let (mut spec, root) = cluster_spec(call.value().await?)?;
    let version = call.query.object_version("swarm")?;
    let mut control = call.api.control();
    // Docker's clients do not know what services are allowed.
    let old = control
        .get_cluster(GetClusterRequest {})
        .await?
        .into_inner();
    let old = old.spec.unwrap_or_default();
    let rotation = |spec: &ClusterSpec| whole(spec)["CAConfig"]["ForceRotate"].clone();
    let rotates = root != RotateRootRequest::default()
        || (!asks_nothing(&rotation(&spec)) && rotation(&spec) != rotation(&old));
    let rotates_key = spec.autolock && call.query.flag("rotateManagerUnlockKey");
    spec.rebalance_per_hour = old.rebalance_per_hour;
    spec.allowed = old.allowed;
    // While managers are upgraded one by one, it must still be possible to change the rest.
    let info = call.api.local().info(InfoRequest {}).await?.into_inner();
    if info.feature_level < KEEPS_EXTRA {
        spec.docker_extra.clear();
    }
    let update = UpdateClusterRequest {
        version,
        spec: Some(spec),
    };
    (control.update_cluster(update).await).map_err(Refusal::of_write)?;
    if rotates {
        control.rotate_root(root).await.map_err(Refusal::of_write)?;
    }
    if rotates_key {
        control
            .get_unlock_key(GetUnlockKeyRequest { rotate: true })
            .await
            .map_err(Refusal::of_write)?;
    }
    for (flag, role) in [
        ("rotateWorkerToken", NodeRole::Worker),
        ("rotateManagerToken", NodeRole::Manager),
    ] {
        if call.query.flag(flag) {
            let role = role.into();
            (control
                .rotate_join_token(RotateJoinTokenRequest { role })
                .await)
                .map_err(Refusal::of_write)?;
        }
    }
    Ok(empty(StatusCode::OK))
}

/// `swarm unlock-key`
pub async fn unlock_key(call: Call) -> Reply {
    let found = call
        .api
        .control()
        .get_unlock_key(GetUnlockKeyRequest::default())
        .await?;
    ok(&json!({"UnlockKey": found.into_inner().key}))
}

/// `swarm unlock`
pub async fn unlock(mut call: Call) -> Reply {
    let Unlock { unlock_key: key } = call.json().await?;
    match call.api.recovery().unlock(UnlockRequest { key }).await {
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(Refusal::new(StatusCode::CONFLICT, status.message()))
        }
        Err(status) => Err(status.into()),
        Ok(_) => Ok(empty(StatusCode::OK)),
    }
}
