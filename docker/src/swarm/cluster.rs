//! `docker swarm`: init, join, leave, inspect, update and unlock.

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

use super::extra::{self, is_unset};
use super::{availability, write};
use crate::Api;
use crate::fields::{Fields, nanos, span};
use crate::request::{ApiRequest, read};
use crate::response::{ApiError, ApiResult, empty, ok};

/// How long a request waits for a new manager to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Lowest cluster feature level (protocol version) at which managers store the cluster spec's
/// `docker_extra` field, which holds Docker settings that have no protobuf field.
const DOCKER_EXTRA_LEVEL: u32 = 5;
const JOIN_TIMEOUT_MESSAGE: &str = "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. Use the \"docker info\" command to see the current swarm status of your node.";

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

/// Converts a gRPC error. Like Docker, uses 503 if the node's swarm membership state forbids the
/// operation.
fn membership_error(status: Status) -> ApiError {
    let misplaced = status.code() == Code::FailedPrecondition;
    let error = ApiError::from(status);
    ApiError {
        status: if misplaced {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            error.status
        },
        ..error
    }
}

/// Converts Docker's swarm spec. Missing and zero values become defaults, and unknown fields are
/// preserved in `docker_extra`. The root CA is returned separately and is not stored in the spec.
fn cluster_spec(mut given: Value) -> Result<(ClusterSpec, RotateRootRequest), ApiError> {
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
    spec.docker_extra = extra::extract(&given, &spec_to_json(&spec));
    Ok((spec, root))
}

fn converted(spec: Spec) -> Result<ClusterSpec, ApiError> {
    let ca = &spec.ca_config;
    if !ca.external_cas.is_empty() {
        return Err(ApiError::unsupported(
            "external CAs are not supported by this engine",
        ));
    }
    let limit = spec.orchestration.task_history_retention_limit;
    let limit = limit.map(|limit| {
        u64::try_from(limit)
            .map_err(|_| ApiError::bad_request("TaskHistoryRetentionLimit must not be negative"))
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
pub async fn init(mut req: ApiRequest) -> ApiResult {
    let given: Init = req.json().await?;
    let info = req.api.local().info(InfoRequest {}).await?.into_inner();
    if given.force_new_cluster && info.state() != LocalState::Inactive {
        return force_new_cluster(&req.api, given, info.node_id).await;
    }
    let (mut spec, root) = cluster_spec(given.spec)?;
    if root != RotateRootRequest::default() {
        return Err(ApiError::unsupported(
            "a new swarm generates its own root CA: install yours afterwards with `docker swarm ca --rotate`",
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
    let api = req.api.clone();
    let made = api.local().init(request).await.map_err(membership_error)?;
    let node_id = made.into_inner().node_id;
    // Wait until the manager is ready, because clients query the new cluster immediately.
    ready(&api, &node_id).await?;
    api.events().joined();
    let cluster = api.control().get_cluster(GetClusterRequest {}).await?;
    let cluster = cluster.into_inner();
    let update = UpdateClusterRequest {
        version: cluster.version(),
        spec: Some(spec),
    };
    if cluster.spec != update.spec {
        (api.control().update_cluster(update).await).map_err(ApiError::from_write_status)?;
    }
    ok(&Value::from(node_id))
}

/// `swarm init --force-new-cluster`
async fn force_new_cluster(api: &Api, given: Init, node_id: String) -> ApiResult {
    if given.data_path_port != 0 || !given.default_addr_pool.is_empty() {
        return Err(ApiError::bad_request(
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
        .map_err(membership_error)?;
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
            .map_err(ApiError::from_write_status)?;
    }
    ok(&Value::from(node_id))
}

/// Waits until this node is a ready manager and has reported its description. The wait is needed
/// because clients send a node update right after `swarm init`.
async fn ready(api: &Api, node_id: &str) -> Result<(), ApiError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let r#ref = node_id.to_owned();
        match api.control().get_node(GetNodeRequest { r#ref }).await {
            Ok(node) if is_ready(node.get_ref()) => return Ok(()),
            Ok(_) if Instant::now() > deadline => return Ok(()),
            Err(status) if Instant::now() > deadline => return Err(status.into()),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

fn is_ready(node: &Node) -> bool {
    let status = node.status.as_ref();
    status.is_some_and(|status| status.state() == NodeState::Ready)
}

/// `swarm join`
pub async fn join(mut req: ApiRequest) -> ApiResult {
    let given: Join = req.json().await?;
    let request = JoinClusterRequest {
        token: given.join_token,
        remotes: given.remote_addrs,
        advertise_addr: given.advertise_addr,
        listen_addr: given.listen_addr,
        data_path_addr: given.data_path_addr,
        availability: availability(&given.availability)?.into(),
    };
    let joined = req
        .api
        .local()
        .join(request)
        .await
        .map_err(membership_error)?;
    let deadline = Instant::now() + READY_TIMEOUT;
    // Wait until a new manager serves requests, because clients check the node's role immediately.
    while joined.get_ref().role() == NodeRole::Manager {
        let info = req.api.local().info(InfoRequest {}).await?.into_inner();
        if info.control_available {
            break;
        }
        if Instant::now() > deadline {
            return Err(ApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                JOIN_TIMEOUT_MESSAGE,
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    req.api.events().joined();
    Ok(empty(StatusCode::OK))
}

/// `swarm leave`
pub async fn leave(req: ApiRequest) -> ApiResult {
    let force = req.query.flag("force");
    let request = LeaveClusterRequest { force };
    let left = req
        .api
        .local()
        .leave(request)
        .await
        .map_err(membership_error)?;
    let warning = left.into_inner().warning;
    if !warning.is_empty() {
        tracing::warn!("{warning}");
    }
    Ok(empty(StatusCode::OK))
}

/// Converts the cluster to the JSON of `docker info`.
#[must_use]
pub fn to_json(cluster: &Cluster) -> Value {
    fields(cluster).into()
}

/// Converts the spec to Docker's JSON, without `docker_extra`.
fn spec_to_json(spec: &ClusterSpec) -> Value {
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

/// Converts the spec to Docker's JSON, including `docker_extra` and Docker's Raft defaults.
fn full_spec(spec: &ClusterSpec) -> Value {
    let mut full_spec = spec_to_json(spec);
    extra::restore(&mut full_spec, &spec.docker_extra);
    let defaults = json!({"Raft": {
        "KeepOldSnapshots": 0,
        "LogEntriesForSlowFollowers": 500,
        "ElectionTick": 10,
        "HeartbeatTick": 1,
    }});
    extra::restore(&mut full_spec, &defaults.to_string());
    full_spec
}

/// Builds `TLSInfo` from the digests of the issuing root CA and the trusted root CA. Clients use
/// `TLSInfo` to track the progress of a CA rotation.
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
        .put("Spec", full_spec(&cluster.spec.clone().unwrap_or_default()))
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

/// Returns the cluster with its join tokens.
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let mut control = req.api.control();
    let cluster = control.get_cluster(GetClusterRequest {}).await?;
    let tokens = match control.get_join_tokens(GetJoinTokensRequest {}).await {
        // Read-only tools inspect the cluster too, so omit the tokens instead of failing.
        Err(status) if status.code() == Code::PermissionDenied => Default::default(),
        tokens => tokens?.into_inner(),
    };
    let tokens = json!({"Worker": tokens.worker, "Manager": tokens.manager});
    ok(&Value::from(
        fields(cluster.get_ref()).put("JoinTokens", tokens),
    ))
}

/// `swarm update`, and `--rotate` of `swarm ca`, `join-token` and `unlock-key`
pub async fn update(mut req: ApiRequest) -> ApiResult {
    let (mut spec, root) = cluster_spec(req.value().await?)?;
    let version = req.query.object_version("swarm")?;
    let mut control = req.api.control();
    // Preserve settings that Docker clients cannot express, such as the allowed privileges.
    let old = control
        .get_cluster(GetClusterRequest {})
        .await?
        .into_inner();
    let old = old.spec.unwrap_or_default();
    let rotation = |spec: &ClusterSpec| full_spec(spec)["CAConfig"]["ForceRotate"].clone();
    let rotates = root != RotateRootRequest::default()
        || (!is_unset(&rotation(&spec)) && rotation(&spec) != rotation(&old));
    let rotates_key = spec.autolock && req.query.flag("rotateManagerUnlockKey");
    spec.rebalance_per_hour = old.rebalance_per_hour;
    spec.allowed = old.allowed;
    // Older managers cannot store `docker_extra`. Drop it until all are upgraded, so that the rest
    // of the spec can still be updated.
    let info = req.api.local().info(InfoRequest {}).await?.into_inner();
    if info.feature_level < DOCKER_EXTRA_LEVEL {
        spec.docker_extra.clear();
    }
    let update = UpdateClusterRequest {
        version,
        spec: Some(spec),
    };
    (control.update_cluster(update).await).map_err(ApiError::from_write_status)?;
    if rotates {
        control
            .rotate_root(root)
            .await
            .map_err(ApiError::from_write_status)?;
    }
    if rotates_key {
        control
            .get_unlock_key(GetUnlockKeyRequest { rotate: true })
            .await
            .map_err(ApiError::from_write_status)?;
    }
    for (flag, role) in [
        ("rotateWorkerToken", NodeRole::Worker),
        ("rotateManagerToken", NodeRole::Manager),
    ] {
        if req.query.flag(flag) {
            let role = role.into();
            (control
                .rotate_join_token(RotateJoinTokenRequest { role })
                .await)
                .map_err(ApiError::from_write_status)?;
        }
    }
    Ok(empty(StatusCode::OK))
}

/// `swarm unlock-key`
pub async fn unlock_key(req: ApiRequest) -> ApiResult {
    let found = req
        .api
        .control()
        .get_unlock_key(GetUnlockKeyRequest::default())
        .await?;
    ok(&json!({"UnlockKey": found.into_inner().key}))
}

/// `swarm unlock`
pub async fn unlock(mut req: ApiRequest) -> ApiResult {
    let Unlock { unlock_key: key } = req.json().await?;
    match req.api.recovery().unlock(UnlockRequest { key }).await {
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(ApiError::new(StatusCode::CONFLICT, status.message()))
        }
        Err(status) => Err(status.into()),
        Ok(_) => Ok(empty(StatusCode::OK)),
    }
}
