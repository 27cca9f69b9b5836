//! Implements [`Kind`] for each kind of object, and dispatches each store action to the matching
//! implementation. The list of kinds is in `proto/src/kinds.rs`.

mod certificate;
mod cluster;
mod cluster_container;
mod cluster_image;
mod data_copy;
mod files;
mod network;
mod node;
mod service;
mod stack;
mod task;
mod volume;
mod volume_move;
mod volume_restore;

use std::borrow::Borrow;
use std::ops::Bound;

pub use files::{files_of, uses};
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    Certificate, Cluster, ClusterContainer, ClusterImage, ClusterVolume, Config, DataCopy, Network,
    Node, Object, ObjectKind, Rejection, Secret, Service, StackRevision, StagedPart, Task,
    VolumeMove, VolumeRestore, object,
};
#[cfg(test)]
pub(crate) use task::holds_addresses;

use crate::draft::{Draft, Kind};
use crate::objects::{AnyObject, Table as _};
use crate::rejection::reject;
use crate::state::State;

macro_rules! rules {
    ($($Kind:ident($Id:ident) $one:ident $many:ident,)*) => {
        impl AnyObject {
            /// Restores the object into `state` from a snapshot, or describes the inconsistency.
            pub(crate) fn restore(self, state: &mut State) -> Result<(), String> {
                match self {
                    $(Self::$Kind(object) => object.restore(state),)*
                }
            }
        }

        /// Counts the objects that belong in the name index.
        pub(crate) fn names(state: &State) -> usize {
            let objects = &state.objects;
            0 $(+ $Kind::all(objects).values().filter_map(|object| object.unique_name()).count())*
        }

        pub(crate) fn create(draft: &mut Draft, object: &Object) -> Result<(), Rejection> {
            match &object.object {
                $(Some(object::Object::$Kind(new)) => new.clone().create(draft),)*
                None => Err(reject(Code::Invalid, "the object to create is missing")),
            }
        }

        pub(crate) fn update(draft: &mut Draft, object: &Object) -> Result<(), Rejection> {
            match &object.object {
                $(Some(object::Object::$Kind(new)) => new.clone().update(draft),)*
                None => Err(reject(Code::Invalid, "the object to update is missing")),
            }
        }

        pub(crate) fn remove(
            draft: &mut Draft,
            kind: ObjectKind,
            id: &str,
            expected: u64,
        ) -> Result<(), Rejection> {
            match kind {
                $(ObjectKind::$Kind => $Kind::remove(draft, id, expected),)*
                ObjectKind::Unspecified => {
                    Err(reject(Code::Invalid, "the kind of the object to remove is missing"))
                }
            }
        }

        /// Returns the IDs of the objects of a kind that match `reference` as a full ID, a name or
        /// an ID prefix, in that order of precedence.
        pub(crate) fn matching(state: &State, kind: ObjectKind, reference: &str) -> Vec<String> {
            match kind {
                $(ObjectKind::$Kind => matching_of::<$Kind>(state, reference),)*
                ObjectKind::Unspecified => Vec::new(),
            }
        }
    };
}

swarm_proto::kinds!(rules);

impl State {
    /// Resolves `reference` to the full ID of an object of the given kind. Tries a full ID, a full
    /// name and a unique ID prefix, in that order. A node's name is its hostname. A task's name is
    /// "service.slot.id", or "service.slot" for the task that should be running.
    ///
    /// # Errors
    /// Fails if no object or more than one object matches.
    pub fn resolve(&self, kind: ObjectKind, reference: &str) -> Result<String, ResolveError> {
        let mut found = matching(self, kind, reference);
        let (kind, reference) = (kind.word(), reference.to_owned());
        match (found.len(), found.pop()) {
            (1, Some(id)) => Ok(id),
            (0, _) | (_, None) => Err(ResolveError::NotFound { kind, reference }),
            (matches, _) => Err(ResolveError::Ambiguous {
                kind,
                reference,
                matches,
            }),
        }
    }
}

/// The error for a reference that does not match exactly one object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// No object has this ID, name or prefix.
    #[error("{kind} {reference} not found")]
    NotFound {
        /// The kind of object, such as "service" or "node".
        kind: &'static str,
        /// The reference as given.
        reference: String,
    },
    /// Several objects match.
    #[error("{kind} {reference} is ambiguous ({matches} matches found)")]
    Ambiguous {
        /// The kind of object, such as "service" or "node".
        kind: &'static str,
        /// The reference as given.
        reference: String,
        /// The number of matching objects.
        matches: usize,
    },
}

fn matching_of<K: Kind>(state: &State, reference: &str) -> Vec<String> {
    let all = K::all(&state.objects);
    if all.contains_key(reference) {
        return vec![reference.into()];
    }
    let mut found = K::named(state, reference);
    // A view from `State::only` keeps the names of the objects that it hides.
    found.retain(|id| all.contains_key(id.as_str()));
    if !found.is_empty() || reference.is_empty() {
        return found;
    }
    let from = (Bound::Included(reference), Bound::Unbounded);
    let ids = all.range::<_, str>(from).map(|(id, _)| id.borrow());
    ids.take_while(|id| id.starts_with(reference))
        .map(str::to_owned)
        .collect()
}
