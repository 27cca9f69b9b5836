//! The next state while a transaction is being applied, and the trait [`Kind`] that each kind of object implements.

pub(crate) mod addresses;
pub(crate) mod ports;
mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;

use prost_types::Timestamp;
use swarm_proto::museum::Bug;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Meta, Rejection, Version};

use crate::objects::{Event, Table};
use crate::rejection::{check_id, not_found, refuse};
use crate::state::{Applied, State};

/// What a kind of object has of its own.
pub(crate) trait Kind: Table {
    /// Makes it, or says why not.
    fn create(self, draft: &mut Draft) -> Result<(), Rejection>;

    /// Writes it; its version is that which the caller has seen.
    fn update(self, draft: &mut Draft) -> Result<(), Rejection>;

    /// Removes it; `expected` is the version that the caller has seen, 0 for any.
    fn remove(draft: &mut Draft, id: &str, expected: u64) -> Result<(), Rejection>;

    /// What is derived from it (indexes, addresses) follows a change; `None` is "not there". The state has the new one.
    fn follow(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>);

    /// Puts it back, with what is derived from it, as a snapshot has it; or says what is wrong.
    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String>;

    /// Whether the state keeps its name, which no other of its kind may have.
    fn has_own_name(&self) -> bool;

    /// Identifiers of the objects that people may call so.
    fn named(state: &State, name: &str) -> Vec<String> {
        let id = state.id_of(Self::KIND, name);
        id.map(str::to_owned).into_iter().collect()
    }
}

/// The next state while it is being made. Thrown away when an action is refused.
pub(crate) struct Draft {
    pub(crate) state: State,
    index: u64,
    at: Option<Timestamp>,
    events: Vec<Event>,
    /// Networks that have more free addresses than before.
    pub(crate) freed: BTreeSet<String>,
}

impl Draft {
    /// What the log entry at `index` makes of a state; `at` is its proposer's time.
    pub(crate) fn new(state: State, index: u64, at: Option<Timestamp>) -> Self {
        Self {
            state,
            index,
            at,
            events: Vec::new(),
            freed: BTreeSet::new(),
        }
    }

    /// Gives freed addresses to those who wait, and returns the new state and its events.
    pub(crate) fn finish(mut self) -> Applied {
        self.serve_waiters();
        Applied {
            state: self.state,
            events: self.events,
        }
    }

    /// Index of the log entry that is being applied.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// The proposer's time.
    pub(crate) fn at(&self) -> Option<Timestamp> {
        self.at
    }

    /// Refuses an object that has no proper identifier, or one that is taken.
    pub(crate) fn check_new<K: Kind>(&self, new: &K) -> Result<(), Rejection> {
        let (kind, id) = (K::KIND.word(), new.id());
        check_id(kind, id)?;
        match K::all(&self.state.objects).contains_key(id) {
            true => {
                let message = format!("{kind} {id} already exists");
                Err(refuse(Code::AlreadyExists, message))
            }
            false => Ok(()),
        }
    }

    /// The object as it is, for one who has seen it in the version `seen`. An object that this transaction has
    /// already written is still known to its proposer under the version before.
    pub(crate) fn known<K: Kind>(&self, id: &str, seen: Option<u64>) -> Result<Arc<K>, Rejection> {
        let object = K::all(&self.state.objects).get(id).cloned();
        let object = object.ok_or_else(|| not_found(K::KIND.word(), id))?;
        let Some(seen) = seen.filter(|_| !Bug::VersionUnchecked.is_back()) else {
            return Ok(object);
        };
        let as_seen = || {
            let mut events = self.events.iter();
            let first = events.find(|event| event.kind() == K::KIND && event.id() == id);
            first.and_then(Event::before).map(|before| before.version()) == Some(seen)
        };
        match object.version() == seen || (object.version() == self.index && as_seen()) {
            true => Ok(object),
            false => Err(refuse(Code::OutOfSequence, "update out of sequence")),
        }
    }

    /// Writes an object, new or changed.
    pub(crate) fn put<K: Kind>(&mut self, new: K) {
        let new = Arc::new(new);
        let all = K::all_mut(&mut self.state.objects);
        let old = all.insert(K::Id::from(new.id()), new.clone());
        K::follow(self, old.as_deref(), Some(&new));
        self.events.push(K::event(old, Some(new)));
    }

    /// Takes an object out of the state.
    pub(crate) fn forget<K: Kind>(&mut self, id: &str) {
        if let Some(old) = K::all_mut(&mut self.state.objects).remove(id) {
            K::follow(self, Some(&old), None);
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
