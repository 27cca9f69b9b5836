//! The working copy of the state while a transaction is applied, and the [`Kind`] trait that each
//! kind of object implements.

pub(crate) mod addresses;
mod hooks;
pub(crate) mod ports;
mod routes;
mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;

use prost_types::Timestamp;
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Meta, Rejection, Version};

use crate::objects::{Event, Table};
use crate::rejection::{check_id, not_found, reject};
use crate::state::{Applied, State};

/// The store logic specific to one kind of object.
pub(crate) trait Kind: Table {
    /// Validates and creates the object.
    fn create(self, draft: &mut Draft) -> Result<(), Rejection>;

    /// Validates and updates the object. Its version must be the one that the proposer read.
    fn update(self, draft: &mut Draft) -> Result<(), Rejection>;

    /// Removes the object. `expected` is the version that the proposer read, or 0 for any version.
    fn remove(draft: &mut Draft, id: &str, expected: u64) -> Result<(), Rejection> {
        draft.get_checked::<Self>(id, (expected != 0).then_some(expected))?;
        draft.delete::<Self>(id);
        Ok(())
    }

    /// Updates derived data (indexes, addresses) after a change. `old` is `None` for a creation,
    /// and `new` is `None` for a removal. The state already reflects the change.
    fn update_derived(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>) {
        if let Some(name) = old.and_then(Self::unique_name) {
            draft.state.unindex_name(Self::KIND, name);
        }
        if let Some(new) = new
            && let Some(name) = new.unique_name()
        {
            draft.state.index_name(Self::KIND, name, new.id());
        }
    }

    /// Restores the object and its derived data from a snapshot, or describes the inconsistency.
    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        if let Some(name) = self.unique_name() {
            state.index_name(Self::KIND, name, self.id());
        }
        state.insert_restored(self)
    }

    /// Returns the object's key in the name index, where names are unique within a kind.
    fn unique_name(&self) -> Option<&str> {
        None
    }

    /// Returns the IDs of the objects with this name.
    fn named(state: &State, name: &str) -> Vec<String> {
        let id = state.id_of(Self::KIND, name);
        id.map(str::to_owned).into_iter().collect()
    }
}

/// The next state under construction. Discarded if an action is rejected.
pub(crate) struct Draft {
    pub(crate) state: State,
    index: u64,
    at: Option<Timestamp>,
    events: Vec<Event>,
    /// Networks that have gained free addresses in this transaction.
    pub(crate) freed: BTreeSet<String>,
}

impl Draft {
    /// Starts a draft for the log entry at `index`. `at` is the proposer's timestamp.
    pub(crate) fn new(state: State, index: u64, at: Option<Timestamp>) -> Self {
        Self {
            state,
            index,
            at,
            events: Vec::new(),
            freed: BTreeSet::new(),
        }
    }

    /// Assigns freed addresses to waiting tasks and services, then returns the state and events.
    pub(crate) fn finish(mut self) -> Applied {
        self.serve_waiters();
        Applied {
            state: self.state,
            events: self.events,
        }
    }

    /// Returns the index of the log entry that is being applied.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// Returns the proposer's timestamp.
    pub(crate) fn at(&self) -> Option<Timestamp> {
        self.at
    }

    /// Rejects an object whose ID is invalid or already in use.
    pub(crate) fn check_new<K: Kind>(&self, new: &K) -> Result<(), Rejection> {
        let (kind, id) = (K::KIND.word(), new.id());
        check_id(kind, id)?;
        if K::all(&self.state.objects).contains_key(id) {
            let message = format!("{kind} {id} already exists");
            Err(reject(Code::AlreadyExists, message))
        } else {
            Ok(())
        }
    }

    /// Returns an object, and checks its version against `seen` if that is given. If this
    /// transaction has already written the object, its previous version is also accepted.
    pub(crate) fn get_checked<K: Kind>(
        &self,
        id: &str,
        seen: Option<u64>,
    ) -> Result<Arc<K>, Rejection> {
        let object = K::all(&self.state.objects).get(id).cloned();
        let object = object.ok_or_else(|| not_found(K::KIND.word(), id))?;
        let Some(seen) = seen.filter(|_| !Bug::VersionUnchecked.enabled()) else {
            return Ok(object);
        };
        let as_seen = || {
            let mut events = self.events.iter();
            let first = events.find(|event| event.kind() == K::KIND && event.id() == id);
            first.and_then(Event::before).map(|before| before.version()) == Some(seen)
        };
        if object.version() == seen || (object.version() == self.index && as_seen()) {
            Ok(object)
        } else {
            Err(reject(Code::OutOfSequence, "update out of sequence"))
        }
    }

    /// Inserts or replaces an object and records the event.
    pub(crate) fn put<K: Kind>(&mut self, new: K) {
        let new = Arc::new(new);
        let all = K::all_mut(&mut self.state.objects);
        let old = all.insert(K::Id::from(new.id()), new.clone());
        K::update_derived(self, old.as_deref(), Some(&new));
        self.events.push(K::event(old, Some(new)));
    }

    /// Removes an object and records the event.
    pub(crate) fn delete<K: Kind>(&mut self, id: &str) {
        if let Some(old) = K::all_mut(&mut self.state.objects).remove(id) {
            K::update_derived(self, Some(&old), None);
            self.events.push(K::event(Some(old), None));
        }
    }

    pub(crate) fn created_meta(&self) -> Option<Meta> {
        Some(Meta {
            version: self.version(),
            created_at: self.at,
            updated_at: self.at,
        })
    }

    pub(crate) fn updated_meta(&self, old: &Option<Meta>) -> Option<Meta> {
        Some(Meta {
            version: self.version(),
            created_at: old.as_ref().and_then(|meta| meta.created_at),
            updated_at: self.at,
        })
    }

    pub(crate) fn version(&self) -> Option<Version> {
        Some(Version { index: self.index })
    }
}
