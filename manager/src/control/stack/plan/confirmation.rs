//! Ties an undo to the plan that its user has confirmed.

use serde_json::{Value, json};
use swarm_proto::confirmation;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{ObjectKind, StackAction, StackStep};
use swarm_store::State;
use tonic::Status;

use super::Plan;
use crate::deployments::records;

impl Plan {
    /// Gives the plan of an undo its fingerprint, and fails unless that is `confirmed` or `confirmed`
    /// is empty. `undoes` is the earliest deployment that the plan reverts.
    ///
    /// The check holds until the commit. The store rejects a deployment whose number another one has
    /// taken, and any change to an object whose version differs from that in `state`.
    pub(in crate::control::stack) fn confirm_undo(
        &mut self,
        state: &State,
        undoes: u64,
        confirmed: &str,
    ) -> Result<(), Status> {
        let latest = records::latest(state, &self.stack).map(|head| &head.id);
        let changes: Value = self
            .steps
            .iter()
            .filter(|step| step.action() != StackAction::Keep)
            .map(|step| facts(state, step))
            .collect();
        self.undoes = undoes;
        self.fingerprint = confirmation::fingerprint(&json!([latest, undoes, changes]));
        let subject = format!("stack {}", self.stack);
        confirmation::check(confirmed, &self.fingerprint, &subject)?;
        if !confirmed.is_empty() {
            self.make_removals_conditional(state);
        }
        Ok(())
    }

    fn make_removals_conditional(&mut self, state: &State) {
        for action in &mut self.actions {
            if let Some(Action::Remove(removal)) = &mut action.action
                && let Some(object) = &removal.r#ref
                && let Some(version) = version(state, object.kind(), &object.id)
            {
                removal.expected_version = version;
            }
        }
    }
}

/// Describes a step, and the present state of its object.
fn facts(state: &State, step: &StackStep) -> Value {
    let id = state.resolve(step.kind(), &step.name).unwrap_or_default();
    let object = match step.kind() {
        // The version of a service also changes with the progress of an update.
        ObjectKind::Service => json!(state.service(&id).map(|it| confirmation::of_service(it))),
        kind => json!([id, version(state, kind, &id)]),
    };
    json!([step.action, step.kind, step.name, step.detail, object])
}

/// Returns the version of a service, secret or config.
fn version(state: &State, kind: ObjectKind, id: &str) -> Option<u64> {
    match kind {
        ObjectKind::Service => state.service(id).map(|it| it.version()),
        ObjectKind::Secret => state.secret(id).map(|it| it.version()),
        ObjectKind::Config => state.config(id).map(|it| it.version()),
        _ => None,
    }
}
