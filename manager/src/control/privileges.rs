//! Restricts a task's access to its host to the privileges that the cluster settings allow.
//!
//! Each privilege gives root on the nodes to any user who can create services. Access to a
//! manager's socket already amounts to that, so this check guards against accidents and carelessly
//! copied files. By default no privilege is allowed.

pub(crate) use swarm_proto::privileges::NAMES;
use swarm_proto::privileges::check_allowed;
use swarm_proto::v1::ServiceSpec;
use swarm_store::State;
use tonic::Status;

/// Rejects privileges that the cluster does not allow, unless the service already had them.
pub(crate) fn check(
    state: &State,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), Status> {
    let cluster = state.cluster().map(|cluster| &**cluster);
    check_allowed(cluster, old, new).map_err(Status::failed_precondition)
}
