//! Restricts a task's access to its host to the privileges that the cluster settings allow.
//!
//! Each such privilege would let any user who can create services become root on the nodes. Anyone
//! with access to a manager's socket can do that anyway, so this check guards against accidents,
//! such as a carelessly copied Compose file. By default no privilege is allowed.

use swarm_proto::metadata::with_field;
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
    check_allowed(cluster, old, new).map_err(|(privilege, message)| {
        let field = match privilege {
            "privileged" => "task.host.privileged",
            "device" | "gpus" => "task.host.devices",
            "security-opt" => "task.host.security_options",
            _ => "task.host",
        };
        with_field(Status::failed_precondition(message), field)
    })
}
