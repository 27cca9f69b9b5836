//! `docker swarm`: init, join, leave, inspect, update and unlock.

use std::time::Duration;

use http::StatusCode;
use swarm_docker_api::common::is_unset;
use swarm_docker_api::swarm::cluster::{
    Cluster, Init, Join, JoinTokens, UnlockKey, force_rotate, spec_from_request,
};
use swarm_docker_api::swarm::info::SwarmInfo;
use swarm_docker_api::swarm::node::initial_availability;
use swarm_proto::defaults::API_PORT;
use swarm_proto::v1::{
    ClusterSpec, GetJoinTokensRequest, GetNodeRequest, GetUnlockKeyRequest, InfoResponse,
    InitRequest, JoinClusterRequest, LeaveClusterRequest, ListNodesRequest, LocalState,
    NodeAddresses, NodeRole, RecoverRequest, RotateJoinTokenRequest, RotateRootRequest,
    UnlockRequest, UpdateClusterRequest,
};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::api::Api;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, empty, ok};

/// How long a request waits for a new manager to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const JOIN_TIMEOUT_MESSAGE: &str = "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. Use the \"docker info\" command to see the current swarm status of your node.";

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

/// `swarm init`
pub async fn init(mut req: ApiRequest) -> ApiResult {
    let given: Init = req.json().await?;
    let info = req.api.node_info().await?;
    if given.force_new_cluster && info.state() != LocalState::Inactive {
        return force_new_cluster(&req.api, given, info.node_id).await;
    }
    let (mut spec, root) = spec_from_request(given.spec)?;
    if root != RotateRootRequest::default() {
        return Err(ApiError::unsupported(
            "cannot initialize a swarm with a custom root CA: install the CA afterwards with `docker swarm ca --rotate`",
        ));
    }
    spec.autolock |= given.auto_lock_managers;
    let request = InitRequest {
        advertise_addr: given.advertise_addr,
        listen_addr: explicit_listen_addr(given.listen_addr),
        data_path_addr: given.data_path_addr,
        default_addr_pool: given.default_addr_pool,
        default_addr_pool_mask_length: given.subnet_size,
        availability: initial_availability(&given.availability)?.into(),
        node_cert_expiry: spec.node_cert_expiry,
        heartbeat_period: spec.heartbeat_period,
        data_path_port: given.data_path_port,
        autolock: spec.autolock,
        encrypt_overlays: None,
    };
    let api = req.api.clone();
    let made = api.local().init(request).await.map_err(membership_error)?;
    let node_id = made.into_inner().node_id;
    // Wait until the manager is ready, because clients query the new cluster immediately.
    ready(&api, &node_id).await?;
    let cluster = api.cluster().await?;
    let update = UpdateClusterRequest {
        version: cluster.version(),
        spec: Some(spec),
    };
    if cluster.spec != update.spec {
        api.control()
            .update_cluster(update)
            .await
            .map_err(ApiError::from_write_status)?;
    }
    ok(&node_id)
}

/// `swarm init --force-new-cluster`
async fn force_new_cluster(api: &Api, given: Init, node_id: String) -> ApiResult {
    if given.data_path_port != 0 || !given.default_addr_pool.is_empty() {
        return Err(ApiError::bad_request(
            "--force-new-cluster cannot change the data path port or the address pools: omit those options",
        ));
    }
    let addresses = Some(NodeAddresses {
        advertise_addr: given.advertise_addr,
        listen_addr: explicit_listen_addr(given.listen_addr),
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
        let cluster = api.cluster().await?;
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
    ok(&node_id)
}

/// Waits until this node is a ready manager and has reported its description. The wait is needed
/// because clients send a node update right after `swarm init`.
async fn ready(api: &Api, node_id: &str) -> Result<(), ApiError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let r#ref = node_id.to_owned();
        match api.control().get_node(GetNodeRequest { r#ref }).await {
            Ok(node) if node.get_ref().is_ready() => return Ok(()),
            Ok(_) if Instant::now() > deadline => return Ok(()),
            Err(status) if Instant::now() > deadline => return Err(status.into()),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// `swarm join`
pub async fn join(mut req: ApiRequest) -> ApiResult {
    let given: Join = req.json().await?;
    let request = JoinClusterRequest {
        token: given.join_token,
        remotes: given.remote_addrs,
        advertise_addr: given.advertise_addr,
        listen_addr: explicit_listen_addr(given.listen_addr),
        data_path_addr: given.data_path_addr,
        availability: initial_availability(&given.availability)?.into(),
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
        let info = req.api.node_info().await?;
        if info.control_available {
            break;
        }
        if Instant::now() > deadline {
            return Err(ApiError::unavailable(JOIN_TIMEOUT_MESSAGE));
        }
        sleep(POLL_INTERVAL).await;
    }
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

/// Returns the `Swarm` section of `docker info`. If a query to the manager fails, the fields that
/// depend on it are omitted.
pub async fn info(api: &Api, info: &InfoResponse) -> SwarmInfo {
    if !info.control_available {
        return SwarmInfo::new(info, &[], None);
    }
    let nodes = api
        .nodes(ListNodesRequest::default())
        .await
        .unwrap_or_default();
    let cluster = api.cluster().await.ok();
    SwarmInfo::new(info, &nodes, cluster.as_ref())
}

/// Returns the cluster with its join tokens.
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let mut control = req.api.control();
    let cluster = req.api.cluster().await?;
    let tokens = match control.get_join_tokens(GetJoinTokensRequest {}).await {
        // Read-only users may inspect the cluster but not see its join tokens, so omit those.
        Err(status) if status.code() == Code::PermissionDenied => Default::default(),
        tokens => tokens?.into_inner(),
    };
    ok(&Cluster {
        join_tokens: Some(JoinTokens {
            worker: tokens.worker,
            manager: tokens.manager,
        }),
        ..Cluster::from(&cluster)
    })
}

/// `swarm update`, and `--rotate` of `swarm ca`, `join-token` and `unlock-key`
pub async fn update(mut req: ApiRequest) -> ApiResult {
    let (mut spec, root) = spec_from_request(req.value().await?)?;
    let version = req.query.object_version("swarm")?;
    let wants_new_key = req.query.strict_flag("rotateManagerUnlockKey")?;
    let wants_new_token = [
        (
            NodeRole::Worker,
            req.query.strict_flag("rotateWorkerToken")?,
        ),
        (
            NodeRole::Manager,
            req.query.strict_flag("rotateManagerToken")?,
        ),
    ];
    let mut control = req.api.control();
    // Preserve settings that Docker clients cannot express, such as the allowed privileges.
    let old = req.api.cluster().await?.spec.unwrap_or_default();
    let rotates = root != RotateRootRequest::default()
        || (!is_unset(&force_rotate(&spec)) && force_rotate(&spec) != force_rotate(&old));
    let rotates_key = spec.autolock && wants_new_key;
    spec.rebalance_per_hour = old.rebalance_per_hour;
    spec.allowed = old.allowed;
    let update = UpdateClusterRequest {
        version,
        spec: Some(spec),
    };
    control
        .update_cluster(update)
        .await
        .map_err(ApiError::from_write_status)?;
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
    for (role, is_wanted) in wants_new_token {
        if is_wanted {
            let role = role.into();
            control
                .rotate_join_token(RotateJoinTokenRequest { role })
                .await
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
    ok(&UnlockKey {
        unlock_key: found.into_inner().key,
    })
}

/// `swarm unlock`
pub async fn unlock(mut req: ApiRequest) -> ApiResult {
    let UnlockKey { unlock_key: key } = req.json().await?;
    match req.api.recovery().unlock(UnlockRequest { key }).await {
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(ApiError::conflict(status.message()))
        }
        Err(status) => Err(status.into()),
        Ok(_) => Ok(empty(StatusCode::OK)),
    }
}

/// Returns an empty string for the listen address that Docker clients send if the user gives none.
/// The node then listens on the port of its advertised address.
fn explicit_listen_addr(addr: String) -> String {
    if addr == format!("0.0.0.0:{API_PORT}") {
        String::new()
    } else {
        addr
    }
}
