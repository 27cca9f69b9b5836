//! Records users' access to tasks, which their nodes report, for the audit.

use swarm_proto::level::Gate;
use swarm_proto::v1::{Author, ReportAccessRequest, TaskAccess, Transaction};
use tonic::Status;

use super::{Control, error};

/// Maximum number of characters of a name in a record.
const NAME_MAX: usize = 256;

impl Control {
    /// Commits a transaction that changes no object. Each manager's journal takes the access from it.
    pub(super) async fn record_access(
        &self,
        node_id: &str,
        request: ReportAccessRequest,
    ) -> Result<(), Status> {
        let (Some(user), Some(access)) = (request.user, request.access) else {
            return Err(Status::invalid_argument(
                "the user or the access is missing",
            ));
        };
        let state = self.consensus.store().state();
        // An older leader would drop the record. The node repeats its report until the upgrade ends.
        state.allows(Gate::Audit)?;
        let task = state.task(&access.task_id);
        if task.is_some_and(|task| task.node_id != node_id) {
            return Err(Status::invalid_argument(
                "the task is not assigned to this node",
            ));
        }
        let cut = |text: &str| format!("{text:.NAME_MAX$}");
        let from = match user.from.as_str() {
            "" => state.hostname_of(node_id),
            from => from,
        };
        let transaction = Transaction {
            author: Some(Author {
                name: cut(&user.name),
                from: cut(from),
            }),
            access: Some(TaskAccess {
                task_id: cut(&access.task_id),
                task_name: cut(&access.task_name),
                service_id: cut(&access.service_id),
                node_id: node_id.to_owned(),
                program: cut(&access.program),
                ..access
            }),
            ..Transaction::new(Vec::new(), self.node_id.as_str(), (self.clock)())
        };
        let proposed = self.consensus.propose(transaction).await;
        proposed.map(drop).map_err(error::propose)
    }
}
