//! Constructors of the actions that make up a store transaction.

use std::time::Duration;

use crate::time::timestamp;
use crate::v1::store_action::Action;
use crate::v1::{Object, ObjectKind, ObjectRef, RemoveObject, StoreAction, Transaction, object};

/// Returns the action that creates an object.
#[must_use]
pub fn create(new: impl Into<Object>) -> StoreAction {
    Action::Create(new.into()).into()
}

/// Returns the action that replaces an object, conditional on the version that it carries.
#[must_use]
pub fn update(changed: impl Into<Object>) -> StoreAction {
    Action::Update(changed.into()).into()
}

/// Returns the action that removes an object; an `expected_version` of 0 matches any.
#[must_use]
pub fn remove(kind: ObjectKind, id: &str, expected_version: u64) -> StoreAction {
    StoreAction::from(Action::Remove(RemoveObject {
        r#ref: Some(ObjectRef {
            kind: kind.into(),
            id: id.to_owned(),
        }),
        expected_version,
    }))
}

impl Transaction {
    /// Returns the transaction that the node `proposer` proposes at the time `now`.
    #[must_use]
    pub fn new(actions: Vec<StoreAction>, proposer: &str, now: Duration) -> Self {
        Self {
            actions,
            proposed_at: Some(timestamp(now)),
            proposer: proposer.to_owned(),
            ..Self::default()
        }
    }
}

impl From<Action> for StoreAction {
    fn from(action: Action) -> Self {
        Self {
            action: Some(action),
        }
    }
}

impl From<object::Object> for Object {
    fn from(kind: object::Object) -> Self {
        Self { object: Some(kind) }
    }
}
