//! Keeps the last space of a manager's full disk for the changes that free it.

use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{ObjectKind, StoreAction, object};
use tonic::Status;

/// Rejects a write that adds to the state while this manager's spare space is running out.
pub(super) fn check(actions: &[StoreAction]) -> Result<(), Status> {
    if actions.iter().any(adds) && swarm_space::spare::is_running_out() {
        Err(Status::resource_exhausted(
            "this manager's disk is full, so it accepts no new objects: free some space; `swarm status` shows what uses it",
        ))
    } else {
        Ok(())
    }
}

fn adds(action: &StoreAction) -> bool {
    use ObjectKind::{Config, Network, Secret, Service};
    match &action.action {
        Some(Action::Create(new)) => match &new.object {
            Some(object::Object::StagedPart(part)) => part.actions.iter().any(adds),
            _ => matches!(new.kind(), Config | Network | Secret | Service),
        },
        Some(Action::Update(new)) => matches!(new.kind(), Config | Secret),
        _ => false,
    }
}
