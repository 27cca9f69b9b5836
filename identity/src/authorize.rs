//! Who may call what: one table, and the layer that enforces it before any service sees a request.
//!
//! A method that is not in the table is refused.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use swarm_proto::v1::NodeRole;
use tonic::Status;
use tonic::metadata::MetadataValue;
use tower::{Layer, Service};

use crate::caller::{Caller, ConnectionInfo, PeerIdentity};
use crate::person::Need::{self, Admin, Deploy, Read, ReadAll};

/// Who may call a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// Whoever reaches the port, also without a certificate.
    Anyone,
    /// Any node.
    Node,
    /// Any node by its certificate, removed ones too. The method says to those no more than they may know.
    Certified,
    /// Managers.
    Manager,
    /// Managers by their certificate, former ones too: they ask whether they still are, and
    /// the method itself answers by the newest state.
    Former,
    /// Managers, and people who have this.
    ManagerOrLocal(Need),
    /// Any node, and all people.
    NodeOrLocal,
    /// People who have this.
    Local(Need),
}

/// Every method that is served, with who may call it.
pub const TABLE: &[(&str, Allowed)] = &[
    ("/swarm.v1.Ca/GetRootCa", Allowed::Anyone),
    ("/swarm.v1.Ca/IssueCertificate", Allowed::Anyone),
    ("/swarm.v1.Ca/IssueServerCertificate", Allowed::Node),
    ("/swarm.v1.Dispatcher/Session", Allowed::Node),
    ("/swarm.v1.Attachments/ListNetworks", Allowed::Node),
    ("/swarm.v1.Attachments/Attach", Allowed::Node),
    ("/swarm.v1.Attachments/Detach", Allowed::Node),
    ("/swarm.v1.Tasks/Forgotten", Allowed::Node),
    ("/swarm.v1.Tasks/GetFile", Allowed::Node),
    ("/swarm.v1.Tasks/ReportUsage", Allowed::Node),
    ("/swarm.v1.Survivor/GetReplica", Allowed::Certified),
    ("/swarm.v1.Survivor/HandOver", Allowed::Node),
    ("/swarm.v1.Relay/Open", Allowed::Node),
    ("/swarm.v1.Relay/Find", Allowed::Manager),
    ("/swarm.v1.Relay/Forward", Allowed::Manager),
    ("/swarm.v1.Liveness/Report", Allowed::Manager),
    ("/swarm.v1.Raft/AppendEntries", Allowed::Manager),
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
    ("/swarm.v1.Insight/Explain", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/GetReport", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/Forecast", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/Events", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/GetChanges", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/CheckNetworks", Allowed::Local(ReadAll)),
    ("/swarm.v1.Insight/GetPast", Allowed::Local(ReadAll)),
    ("/swarm.v1.NodeLocal/Init", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Join", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Leave", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Info", Allowed::Local(Read)),
    ("/swarm.v1.NodeLocal/CheckNode", Allowed::Local(Admin)),
    (
        "/swarm.v1.NodeLocal/ListLocalNetworks",
        Allowed::Local(Read),
    ),
    ("/swarm.v1.NodeLocal/ResolveImage", Allowed::Local(Deploy)),
    ("/swarm.v1.NodeLocal/Exec", Allowed::Local(Admin)),
    ("/swarm.v1.NodeLocal/Logs", Allowed::Local(ReadAll)),
    ("/swarm.v1.NodeLocal/ListCalls", Allowed::Local(ReadAll)),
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

/// Each call of a method for admins has a line in the node's log, but for these: programs ask them again and again.
const POLLED: [&str; 2] = ["/swarm.v1.NodeLocal/CheckNode", "/swarm.v1.Upgrade/Probe"];

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A certificate is needed.
    Unauthenticated(String),
    /// The caller is known, and may not.
    Denied(String),
    /// The caller's node was removed from the cluster, for good.
    Removed(String),
}

/// Metadata of a refusal that holds for good, since the node was removed from the cluster.
const REMOVED: &str = "swarm-node-removed";

/// Tells a node that it was removed from the cluster, which is nothing to try again about.
#[must_use]
pub fn removed(text: impl Into<String>) -> Status {
    let mut status = Status::permission_denied(text);
    let said = MetadataValue::from_static("true");
    status.metadata_mut().insert(REMOVED, said);
    status
}

/// Whether a manager has said [`removed`].
#[must_use]
pub fn is_removed(status: &Status) -> bool {
    status.metadata().contains_key(REMOVED)
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unauthenticated(text) | Self::Denied(text) | Self::Removed(text) => {
                f.write_str(text)
            }
        }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Unauthenticated(text) => Self::unauthenticated(text),
            Refusal::Denied(text) => Self::permission_denied(text),
            Refusal::Removed(text) => removed(text),
        }
    }
}

fn allowed(path: &str) -> Option<Allowed> {
    let (_, allowed) = TABLE.iter().find(|(method, _)| *method == path)?;
    Some(*allowed)
}

/// Whether `caller` may call the method at `path` ("/swarm.v1.Control/ListNodes").
///
/// # Errors
/// It may not; the sentence names the method and the role.
pub fn authorize(path: &str, caller: &Caller) -> Result<(), Refusal> {
    let Some(allowed) = allowed(path) else {
        let text = format!("{path} is not a method that {caller} may call");
        return Err(match caller {
            Caller::Anonymous => Refusal::Unauthenticated(text),
            Caller::Peer(_) | Caller::Local => Refusal::Denied(text),
        });
    };
    let manager = |peer: &PeerIdentity| peer.role == NodeRole::Manager;
    let ok = match (allowed, caller) {
        (Allowed::Anyone, _) => true,
        (_, Caller::Anonymous) => {
            return Err(Refusal::Unauthenticated(format!(
                "{path} needs a client certificate of this cluster"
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
    Err(Refusal::Denied(format!(
        "{path} is only for {who}, not for {caller}"
    )))
}

/// Looks at a peer at each of its requests: which role the cluster grants it
/// now (never more than its certificate's), or the sentence that it was removed from the cluster.
pub type Check = Arc<dyn Fn(&PeerIdentity) -> Result<NodeRole, String> + Send + Sync>;

/// A tower layer for tonic's server: refuses what the table or the check does not allow.
#[derive(Clone)]
pub struct AuthorizeLayer {
    check: Option<Check>,
}

impl AuthorizeLayer {
    /// With the table alone.
    #[must_use]
    pub fn new() -> Self {
        Self { check: None }
    }

    /// With the table and a look at every peer.
    #[must_use]
    pub fn with_check(check: Check) -> Self {
        Self { check: Some(check) }
    }
}

impl Default for AuthorizeLayer {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for AuthorizeLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorizeLayer")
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

/// See [`AuthorizeLayer`].
#[derive(Clone)]
pub struct Authorize<S> {
    inner: S,
    check: Option<Check>,
}

impl<S> fmt::Debug for Authorize<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authorize")
    }
}

impl<S> Authorize<S> {
    /// The caller with the role it has now, if it may call `path`.
    fn admit(&self, path: &str, info: Option<&ConnectionInfo>) -> Result<Caller, Refusal> {
        let mut caller = info.map_or(Caller::Anonymous, |info| info.caller.clone());
        if let (Caller::Peer(peer), Some(check)) = (&mut caller, &self.check)
            && allowed(path) != Some(Allowed::Certified)
        {
            let granted = check(peer)
                .map_err(|reason| Refusal::Removed(format!("{path} is refused: {reason}")))?;
            if granted == NodeRole::Worker && allowed(path) != Some(Allowed::Former) {
                peer.role = NodeRole::Worker;
            }
        }
        if let Some(person) = info.and_then(|info| info.person.as_ref())
            && let Some(Allowed::ManagerOrLocal(need) | Allowed::Local(need)) = allowed(path)
        {
            let method = path.rsplit('/').next().unwrap_or(path);
            person.check(need, method).map_err(Refusal::Denied)?;
            if need == Admin && !POLLED.contains(&path) {
                person.log(path);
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
                request.extensions_mut().insert(caller);
                Box::pin(self.inner.call(request))
            }
            Err(refusal) => {
                let from = info.and_then(|info| info.remote_addr);
                let person = info.and_then(|info| Some(info.person.as_ref()?.author.from.clone()));
                let from = from
                    .map(|addr| addr.to_string())
                    .or(person)
                    .unwrap_or_default();
                tracing::warn!(from, reason = %refusal, "request refused");
                let response = Status::from(refusal).into_http();
                Box::pin(std::future::ready(Ok(response)))
            }
        }
    }
}

#[cfg(test)]
mod tests;
