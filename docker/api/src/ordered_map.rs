//! A JSON object with arbitrary keys that keeps their order.

use std::collections::BTreeMap;

use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::decode::decode;

/// A map that keeps its entries in the order of insertion.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OrderedMap<V>(Vec<(String, V)>);

impl<V> OrderedMap<V> {
    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&V> {
        let entry = self.iter().find(|(known, _)| *known == key);
        entry.map(|(_, value)| value)
    }

    /// Iterates over the entries.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &V)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value))
    }

    /// Iterates over the entries, with mutable values.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&str, &mut V)> {
        self.0.iter_mut().map(|(key, value)| (key.as_str(), value))
    }

    /// Adds the entries of `other`, replacing the values of keys that both maps have.
    pub fn append(&mut self, other: Self) {
        *self = self.0.drain(..).chain(other.0).collect();
    }

    /// Iterates over the values.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }
}

impl<V> FromIterator<(String, V)> for OrderedMap<V> {
    /// Collects entries. A repeated key keeps its first position and its last value.
    fn from_iter<I: IntoIterator<Item = (String, V)>>(entries: I) -> Self {
        let mut positions = BTreeMap::new();
        let mut all: Vec<(String, V)> = Vec::new();
        for (key, value) in entries {
            let position = *positions.entry(key.clone()).or_insert(all.len());
            match all.get_mut(position) {
                Some((_, known)) => *known = value,
                None => all.push((key, value)),
            }
        }
        Self(all)
    }
}

impl<V: Serialize> Serialize for OrderedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, V: DeserializeOwned> Deserialize<'de> for OrderedMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = Map::<String, Value>::deserialize(deserializer)?.into_iter();
        let entries = entries.map(|(key, value)| match decode(value) {
            Ok(read) => Ok((key, read.value)),
            Err(error) => Err(de::Error::custom(format!("{key}: {error}"))),
        });
        entries.collect::<Result<_, _>>().map(Self)
    }
}
