//! The tree of YAML values.

use std::collections::BTreeMap;

use crate::context::{Location, TEXT_UNIT};

pub type Map = BTreeMap<String, Node>;

/// A YAML value and its location.
#[derive(Clone, Debug)]
pub struct Node {
    pub location: Location,
    pub value: Value,
    pub mark: Mark,
}

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Text {
        text: String,
        /// Whether the value is a string whatever it looks like, as a quoted scalar is.
        is_quoted: bool,
    },
    List(Vec<Node>),
    Map(Map),
    /// A value whose error was already reported; further errors about it are suppressed.
    Invalid,
}

/// The `!reset` or `!override` tag, which controls merging with earlier files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mark {
    #[default]
    None,
    Reset,
    Override,
}

impl Value {
    pub fn string(text: String) -> Self {
        Self::Text {
            text,
            is_quoted: true,
        }
    }
}

impl Node {
    pub fn new(location: Location, value: Value) -> Self {
        Self {
            location,
            value,
            mark: Mark::None,
        }
    }

    pub fn of_text(location: Location, text: &str) -> Self {
        Self::new(location, Value::string(text.to_owned()))
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text { text, .. } => Some(text),
            _ => None,
        }
    }

    pub fn map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    /// Returns the value of a key, if this is a map.
    pub fn get(&self, key: &str) -> Option<&Self> {
        self.map()?.get(key)
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        self.map_mut()?.get_mut(key)
    }

    /// Returns the items of a list; none for any other value.
    pub fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            _ => &[],
        }
    }

    pub fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    /// Returns the size of this node, with its descendants, in the units of `VALUES_MAX`.
    pub fn weight(&self) -> usize {
        1 + match &self.value {
            Value::Null | Value::Invalid => 0,
            Value::Text { text, .. } => text.len() / TEXT_UNIT,
            Value::List(items) => items.iter().map(Node::weight).sum(),
            Value::Map(map) => {
                let keys = map
                    .iter()
                    .map(|(key, node)| key.len() / TEXT_UNIT + node.weight());
                keys.sum()
            }
        }
    }
}
