//! Authorization of gRPC methods: the access table, and the tower layer that enforces it before a
//! request reaches any service.
//!
//! Methods that are not in the table are denied.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use swarm_proto::metadata::with_cause;
use swarm_proto::v1::{Cause, NodeRole};
use tonic::Status;
use tonic::metadata::MetadataValue;
use tower::{Layer, Service};

use crate::caller::{Caller, ConnectionInfo, PeerIdentity};
use crate::principal::Permission::{self, Admin, Deploy, Read, ReadAll};

/// The callers that may use a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// Any client, even without a certificate.
    Anyone,
    /// Any node.
    Node,
    /// Any holder of a node certificate, including removed nodes. The method must limit what it
    /// reveals to removed nodes.
    Certified,
    /// Managers.
    Manager,
    /// Any holder of a manager certificate, including former managers. Used for methods that tell
    /// the caller whether it is still a Raft member, and check the latest state themselves.
    Former,
    /// Managers, and users with the given permission.
    ManagerOrLocal(Permission),
    /// Any node and any user.
    NodeOrLocal,
    /// Users with the given permission.
    Local(Permission),
}

/// Every served method, with the callers that may use it.
pub const TABLE: &[(&str, Allowed)] = &[
    ("/swarm.v1.Ca/GetRootCa", Allowed::Anyone),
    ("/swarm.v1.Ca/IssueCertificate", Allowed::Anyone),
    ("/swarm.v1.Ca/IssueServerCertificate", Allowed::Node),
    ("/swarm.v1.Dispatcher/Session", Allowed::Node),
    ("/swarm.v1.Machines/Claim", Allowed::Node),
    ("/swarm.v1.Machines/ReportCopy", Allowed::Node),
    ("/swarm.v1.PortTest/Answer", Allowed::Node),
    ("/swarm.v1.Attachments/ListNetworks", Allowed::Node),
    ("/swarm.v1.Attachments/Attach", Allowed::Node),
    ("/swarm.v1.Attachments/Detach", Allowed::Node),
    ("/swarm.v1.NodeVolumes/ReportVolumes", Allowed::Node),
    ("/swarm.v1.NodeVolumes/BindVolume", Allowed::Node),
    ("/swarm.v1.NodeVolumes/WatchVolumes", Allowed::Node),
    ("/swarm.v1.NodeAssets/WatchAssets", Allowed::Node),
    ("/swarm.v1.NodeAssets/ReportImage", Allowed::Node),
    ("/swarm.v1.BlobRelay/GetBlob", Allowed::Node),
    ("/swarm.v1.Tasks/AwaitSuccessor", Allowed::Node),
    ("/swarm.v1.Tasks/Forgotten", Allowed::Node),
    ("/swarm.v1.Tasks/GetFile", Allowed::Node),
    ("/swarm.v1.Tasks/ReportUsage", Allowed::Node),
    ("/swarm.v1.Tasks/ReportAccess", Allowed::Node),
    ("/swarm.v1.Survivor/GetReplica", Allowed::Certified),
    ("/swarm.v1.Survivor/HandOver", Allowed::Node),
    ("/swarm.v1.VolumeTransfers/UpdateMove", Allowed::Node),
    ("/swarm.v1.VolumeTransfers/Pair", Allowed::Node),
    ("/swarm.v1.VolumeTransfers/ReportStandbys", Allowed::Node),
    ("/swarm.v1.VolumeTransfers/FailPromotion", Allowed::Node),
    ("/swarm.v1.Relay/Open", Allowed::Node),
    ("/swarm.v1.Relay/Find", Allowed::Manager),
    ("/swarm.v1.Relay/Forward", Allowed::Manager),
    ("/swarm.v1.Relay/Invite", Allowed::Manager),
    ("/swarm.v1.Liveness/Report", Allowed::Manager),
    ("/swarm.v1.Raft/AppendEntries", Allowed::Manager),
    ("/swarm.v1.Raft/AppendStream", Allowed::Manager),
    ("/swarm.v1.Raft/Vote", Allowed::Manager),
    ("/swarm.v1.Raft/PreVote", Allowed::Manager),
    ("/swarm.v1.Raft/TransferLeader", Allowed::Manager),
    ("/swarm.v1.Raft/InstallSnapshot", Allowed::Manager),
    ("/swarm.v1.Raft/Join", Allowed::Former),
    ("/swarm.v1.Raft/Leave", Allowed::Manager),
    ("/swarm.v1.Raft/Propose", Allowed::Manager),
    ("/swarm.v1.Raft/ReadIndex", Allowed::Manager),
    ("/swarm.v1.Raft/Members", Allowed::Manager),
    (
        "/swarm.v1.Control/GetCluster",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/UpdateCluster",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/GetJoinTokens",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/RotateJoinToken",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/CreateClientCertificate",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/RevokeClientCertificate",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/GetUnlockKey",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/RotateRoot",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Notifier/GetNotifications",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Notifier/UpdateNotifications",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Notifier/TestWebhooks",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/ScheduleBackups",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/Rebalance",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/GetStateMark",
        Allowed::ManagerOrLocal(Read),
    ),
    ("/swarm.v1.Control/GetNode", Allowed::ManagerOrLocal(Read)),
    ("/swarm.v1.Control/ListNodes", Allowed::ManagerOrLocal(Read)),
    (
        "/swarm.v1.Control/UpdateNode",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/RemoveNode",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/GetService",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/ListServices",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/CreateService",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/UpdateService",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/CreateRun",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/UpdateRun",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/ListCertificates",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/RenewCertificate",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/RollbackService",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/GetServiceHistory",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/RemoveService",
        Allowed::ManagerOrLocal(Deploy),
    ),
    ("/swarm.v1.Control/GetTask", Allowed::ManagerOrLocal(Read)),
    ("/swarm.v1.Control/ListTasks", Allowed::ManagerOrLocal(Read)),
    (
        "/swarm.v1.Control/GetNetwork",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/ListNetworks",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/CreateNetwork",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/UpdateNetwork",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/RemoveNetwork",
        Allowed::ManagerOrLocal(Deploy),
    ),
    ("/swarm.v1.Control/GetSecret", Allowed::ManagerOrLocal(Read)),
    (
        "/swarm.v1.Control/ListSecrets",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/CreateSecret",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/UpdateSecret",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/RemoveSecret",
        Allowed::ManagerOrLocal(Deploy),
    ),
    ("/swarm.v1.Control/GetConfig", Allowed::ManagerOrLocal(Read)),
    (
        "/swarm.v1.Control/ListConfigs",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/CreateConfig",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/UpdateConfig",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/RemoveConfig",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/DeployStack",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/UndoStack",
        Allowed::ManagerOrLocal(Deploy),
    ),
    (
        "/swarm.v1.Control/AssessServices",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/GetStackHistory",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.Control/ListClusterContainers",
        Allowed::ManagerOrLocal(ReadAll),
    ),
    (
        "/swarm.v1.Control/CreateClusterContainer",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/UpdateClusterContainer",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.Control/RemoveClusterContainer",
        Allowed::ManagerOrLocal(Admin),
    ),
    ("/swarm.v1.Control/Watch", Allowed::ManagerOrLocal(Read)),
    (
        "/swarm.v1.VolumeMoves/MoveVolume",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeMoves/EvacuateVolumes",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeMoves/CancelMove",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeMoves/WatchMove",
        Allowed::ManagerOrLocal(ReadAll),
    ),
    (
        "/swarm.v1.VolumeMoves/ListMoves",
        Allowed::ManagerOrLocal(ReadAll),
    ),
    ("/swarm.v1.Insight/Explain", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/GetReport", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/Forecast", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/Events", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/GetChanges", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/CheckNetworks", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/GetPast", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/ListRoutes", Allowed::Local(Read)),
    ("/swarm.v1.Insight/RouteLogs", Allowed::Local(Read)),
    (
        "/swarm.v1.VolumeControl/ListVolumes",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.VolumeControl/GetVolumeWarnings",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.VolumeControl/AdoptVolume",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeControl/PlanRestore",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeControl/StartRestores",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeControl/WatchRestore",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeControl/CancelRestore",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeControl/ForgetVolume",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeControl/RecordBackup",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.VolumeControl/GetBackupCredentials",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.ClusterImages/AdoptImage",
        Allowed::ManagerOrLocal(Admin),
    ),
    (
        "/swarm.v1.ClusterImages/ListImages",
        Allowed::ManagerOrLocal(Read),
    ),
    (
        "/swarm.v1.ClusterImages/RemoveImage",
        Allowed::ManagerOrLocal(Deploy),
    ),
    ("/swarm.v1.ImageTransfer/Push", Allowed::Local(Deploy)),
    ("/swarm.v1.ImageTransfer/ReadBlob", Allowed::Local(Admin)),
    ("/swarm.v1.ImageTransfer/Receive", Allowed::Local(Admin)),
    ("/swarm.v1.ImageTransfer/Export", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Init", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Join", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Leave", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/ShutDown", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Info", Allowed::Local(Read)),
    ("/swarm.v1.NodeLocal/CheckNode", Allowed::Local(Admin)),
    (
        "/swarm.v1.NodeLocal/ListLocalNetworks",
        Allowed::Local(Read),
    ),
    ("/swarm.v1.NodeLocal/ResolveImage", Allowed::Local(Deploy)),
    ("/swarm.v1.NodeLocal/Exec", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/PortForward", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Logs", Allowed::Local(ReadAll)),
    (
        "/swarm.v1.NodeLocal/ListRetainedLogs",
        Allowed::Local(ReadAll),
    ),
    ("/swarm.v1.NodeLocal/ListCalls", Allowed::Local(ReadAll)),
    (
        "/swarm.v1.NodeLocal/GetUsageHistory",
        Allowed::Local(ReadAll),
    ),
    (
        "/swarm.v1.NodeLocal/GetRouteTraffic",
        Allowed::Local(ReadAll),
    ),
    ("/swarm.v1.NodeLocal/RouteLogs", Allowed::Local(ReadAll)),
    ("/swarm.v1.NodeLocal/OpenDashboard", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/CloseDashboard", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Backup", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Restore", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Survey", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Recover", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Gather", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Accept", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Adopt", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/RenewExpired", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/SetAddresses", Allowed::Local(Admin)),
    ("/swarm.v1.Recovery/Unlock", Allowed::Local(Admin)),
    (
        "/swarm.v1.VolumeBackups/BackupVolume",
        Allowed::Local(Admin),
    ),
    (
        "/swarm.v1.VolumeBackups/RestoreVolume",
        Allowed::Local(Admin),
    ),
    ("/swarm.v1.DockerImport/CallDocker", Allowed::Local(Admin)),
    ("/swarm.v1.DockerImport/ImportImage", Allowed::Local(Admin)),
    ("/swarm.v1.DockerImport/ImportVolume", Allowed::Local(Admin)),
    ("/swarm.v1.Upgrade/Stage", Allowed::Local(Admin)),
    ("/swarm.v1.Upgrade/BeginTrial", Allowed::Local(Admin)),
    ("/swarm.v1.Upgrade/EndTrial", Allowed::Local(Admin)),
    ("/swarm.v1.Upgrade/Probe", Allowed::Local(Admin)),
    ("/grpc.health.v1.Health/Check", Allowed::NodeOrLocal),
    ("/grpc.health.v1.Health/Watch", Allowed::NodeOrLocal),
    ("/grpc.health.v1.Health/List", Allowed::NodeOrLocal),
    (
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        Allowed::NodeOrLocal,
    ),
    (
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        Allowed::NodeOrLocal,
    ),
];

/// Admin methods that are left out of the audit log, because clients call them repeatedly.
const POLLED: [&str; 3] = [
    "/swarm.v1.ImageTransfer/ReadBlob",
    "/swarm.v1.NodeLocal/CheckNode",
    "/swarm.v1.Upgrade/Probe",
];

/// The reason why a request is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthError {
    /// The method requires a client certificate.
    Unauthenticated(String),
    /// The caller is authenticated but not authorized.
    Denied(String),
    /// This release has no such method.
    Unknown(String),
    /// The caller's node was permanently removed from the cluster.
    Removed(String),
}

/// gRPC metadata key that marks an error as permanent: the node was removed from the cluster.
const REMOVED: &str = "swarm-node-removed";

/// Builds the non-retryable error for a node that was removed from the cluster.
#[must_use]
pub fn removed(text: impl Into<String>) -> Status {
    let mut status = Status::permission_denied(text);
    let marker = MetadataValue::from_static("true");
    status.metadata_mut().insert(REMOVED, marker);
    status
}

/// Returns whether `status` was built by [`removed`].
#[must_use]
pub fn is_removed(status: &Status) -> bool {
    status.metadata().contains_key(REMOVED)
}

impl fmt::Display for AuthError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unauthenticated(text)
            | Self::Denied(text)
            | Self::Unknown(text)
            | Self::Removed(text) => f.write_str(text),
        }
    }
}

impl From<AuthError> for Status {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::Unauthenticated(text) => Self::unauthenticated(text),
            AuthError::Denied(text) => Self::permission_denied(text),
            AuthError::Unknown(text) => {
                with_cause(Self::permission_denied(text), Cause::UnknownEndpoint)
            }
            AuthError::Removed(text) => removed(text),
        }
    }
}

fn allowed(path: &str) -> Option<Allowed> {
    let (_, allowed) = TABLE.iter().find(|(method, _)| *method == path)?;
    Some(*allowed)
}

/// Checks that `caller` may call the method at `path`, such as "/swarm.v1.Control/ListNodes".
///
/// # Errors
/// Fails if the call is not allowed. The message names the method and the required role.
pub fn authorize(path: &str, caller: &Caller) -> Result<(), AuthError> {
    let Some(allowed) = allowed(path) else {
        let text = format!("{caller} is not allowed to call {path}");
        return Err(match caller {
            Caller::Anonymous => AuthError::Unauthenticated(text),
            Caller::Peer(_) | Caller::Local => AuthError::Unknown(text),
        });
    };
    let manager = |peer: &PeerIdentity| peer.role == NodeRole::Manager;
    let ok = match (allowed, caller) {
        (Allowed::Anyone, _) => true,
        (_, Caller::Anonymous) => {
            return Err(AuthError::Unauthenticated(format!(
                "{path} requires a client certificate issued by this cluster"
            )));
        }
        (Allowed::Node | Allowed::Certified | Allowed::NodeOrLocal, Caller::Peer(_)) => true,
        (Allowed::Manager | Allowed::Former | Allowed::ManagerOrLocal(_), Caller::Peer(peer)) => {
            manager(peer)
        }
        (Allowed::ManagerOrLocal(_) | Allowed::NodeOrLocal | Allowed::Local(_), Caller::Local) => {
            true
        }
        (Allowed::Local(_), Caller::Peer(_))
        | (
            Allowed::Node | Allowed::Certified | Allowed::Manager | Allowed::Former,
            Caller::Local,
        ) => false,
    };
    if ok {
        return Ok(());
    }
    let who = match allowed {
        Allowed::Anyone => "anyone",
        Allowed::Node | Allowed::Certified => "nodes",
        Allowed::Manager | Allowed::Former => "managers",
        Allowed::ManagerOrLocal(_) => "managers and the local socket",
        Allowed::NodeOrLocal => "nodes and the local socket",
        Allowed::Local(_) => "the local socket",
    };
    Err(AuthError::Denied(format!(
        "{path} is restricted to {who}; access denied for {caller}"
    )))
}

/// A callback that runs on each request of a peer. It returns the peer's current role (never higher
/// than its certificate's), or `None` if the node was removed from the cluster.
pub type Check = Arc<dyn Fn(&PeerIdentity) -> Option<NodeRole> + Send + Sync>;

/// The server's [`Check`], for a handler that authorizes each message of a long-lived stream.
#[derive(Clone)]
pub struct Recheck(Check);

impl Recheck {
    /// Whether the cluster still regards `peer` as a manager.
    #[must_use]
    pub fn is_manager(&self, peer: &PeerIdentity) -> bool {
        (self.0)(peer) == Some(NodeRole::Manager)
    }
}

/// A tower layer for tonic's server that rejects requests not allowed by [`TABLE`] or a [`Check`].
#[derive(Clone, Default)]
pub struct AuthorizeLayer {
    check: Option<Check>,
}

impl AuthorizeLayer {
    /// Creates a layer that enforces only [`TABLE`].
    #[must_use]
    pub fn new() -> Self {
        Self { check: None }
    }

    /// Creates a layer that enforces [`TABLE`] and runs `check` on every peer request.
    #[must_use]
    pub fn with_check(check: Check) -> Self {
        Self { check: Some(check) }
    }
}

impl<S> Layer<S> for AuthorizeLayer {
    type Service = Authorize<S>;

    fn layer(&self, inner: S) -> Authorize<S> {
        Authorize {
            inner,
            check: self.check.clone(),
        }
    }
}

/// The tower service that [`AuthorizeLayer`] creates, which authorizes each request.
#[derive(Clone)]
pub struct Authorize<S> {
    inner: S,
    check: Option<Check>,
}

impl<S> Authorize<S> {
    /// Authorizes a call of `path`, and returns the caller with its current role.
    fn admit(&self, path: &str, info: Option<&ConnectionInfo>) -> Result<Caller, AuthError> {
        let mut caller = info.map_or(Caller::Anonymous, |info| info.caller.clone());
        if let (Caller::Peer(peer), Some(check)) = (&mut caller, &self.check)
            && allowed(path) != Some(Allowed::Certified)
        {
            let granted = check(peer).ok_or_else(|| {
                AuthError::Removed(format!(
                    "access to {path} denied: node {} was removed from the cluster",
                    peer.node_id
                ))
            })?;
            if granted == NodeRole::Worker && allowed(path) != Some(Allowed::Former) {
                peer.role = NodeRole::Worker;
            }
        }
        if let Some(principal) = info.and_then(|info| info.principal.as_ref())
            && let Some(Allowed::ManagerOrLocal(permission) | Allowed::Local(permission)) =
                allowed(path)
        {
            let method = path.rsplit('/').next().unwrap_or(path);
            principal
                .check(permission, method)
                .map_err(|denied| AuthError::Denied(denied.to_string()))?;
            if permission == Admin && !POLLED.contains(&path) {
                principal.log(path);
            }
        }
        authorize(path, &caller).map(|()| caller)
    }
}

impl<S, B, R> Service<http::Request<B>> for Authorize<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
    R: Default + Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<R>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        let info = request.extensions().get::<ConnectionInfo>();
        match self.admit(request.uri().path(), info) {
            Ok(caller) => {
                if let Some(check) = &self.check
                    && request.uri().path() == "/swarm.v1.Raft/AppendStream"
                {
                    request.extensions_mut().insert(Recheck(check.clone()));
                }
                request.extensions_mut().insert(caller);
                Box::pin(self.inner.call(request))
            }
            Err(error) => {
                let from = info.and_then(|info| info.remote_addr);
                let principal =
                    info.and_then(|info| Some(info.principal.as_ref()?.author.from.clone()));
                let from = from
                    .map(|addr| addr.to_string())
                    .or(principal)
                    .unwrap_or_default();
                tracing::warn!(from, reason = %error, "gRPC request refused");
                let response = Status::from(error).into_http();
                Box::pin(std::future::ready(Ok(response)))
            }
        }
    }
}

#[cfg(test)]
mod tests;
