//! Secondary indexes derived from the objects: IDs by name, and sets of IDs by owner.

use std::borrow::Borrow;

use imbl::{OrdMap, OrdSet};
use swarm_proto::v1::ObjectKind;

use crate::state::State;

impl State {
    /// Returns the ID of the object with this name. Works only for kinds with unique names.
    pub(crate) fn id_of(&self, kind: ObjectKind, name: &str) -> Option<&str> {
        self.names.get(&kind)?.get(name).map(String::as_str)
    }

    pub(crate) fn index_name(&mut self, kind: ObjectKind, name: &str, id: &str) {
        let names = self.names.entry(kind).or_default();
        names.insert(name.to_owned(), id.to_owned());
    }

    pub(crate) fn unindex_name(&mut self, kind: ObjectKind, name: &str) {
        if let Some(names) = self.names.get_mut(&kind) {
            names.remove(name);
            if names.is_empty() {
                self.names.remove(&kind);
            }
        }
    }
}

/// Adds `value` to the set at `key`.
pub(crate) fn add_to_index<K, V>(index: &mut OrdMap<K, OrdSet<V>>, key: &str, value: V)
where
    K: Ord + Clone + Borrow<str> + for<'a> From<&'a str>,
    V: Ord + Clone,
{
    match index.get_mut(key) {
        Some(values) => {
            values.insert(value);
        }
        None => {
            index.insert(K::from(key), OrdSet::unit(value));
        }
    }
}

/// Removes `value` from the set at `key`, and drops the set if it becomes empty.
pub(crate) fn remove_from_index<K, V>(index: &mut OrdMap<K, OrdSet<V>>, key: &str, value: &str)
where
    K: Ord + Clone + Borrow<str>,
    V: Ord + Clone + Borrow<str>,
{
    if let Some(values) = index.get_mut(key) {
        values.remove(value);
        if values.is_empty() {
            index.remove(key);
        }
    }
}
