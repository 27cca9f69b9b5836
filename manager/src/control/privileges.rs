//! What a task may have of its node beyond a container's own: only what the cluster's settings allow.
//!
//! Each of it makes whoever may create services root of the nodes, which a manager's socket already means. So it is a
//! protection against accidents and copied files, and off at first.

pub(crate) use swarm_proto::privileges::NAMES;
use swarm_proto::privileges::check_allowed;
use swarm_proto::v1::ServiceSpec;
use swarm_store::State;
use tonic::Status;

/// Refuses what the cluster does not allow, unless the service had it before.
pub(crate) fn check(
    state: &State,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), Status> {
    let cluster = state.cluster().map(|cluster| &**cluster);
    check_allowed(cluster, old, new).map_err(Status::failed_precondition)
}
