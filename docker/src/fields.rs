//! Helpers for Docker's JSON: objects with ordered keys, timestamps and durations. Pure.

use serde_json::{Map, Value};
pub use swarm_docker_api::time::{nanos, parse_time, span, time};

/// A builder of JSON objects that preserves key order.
#[derive(Default)]
pub struct Fields(Map<String, Value>);

impl Fields {
    /// Creates an empty object.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a field.
    #[must_use]
    pub fn put(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.0.insert(key.to_owned(), value.into());
        self
    }

    /// Adds a field unless it is empty, zero, false or null, like Go's `omitempty`.
    #[must_use]
    pub fn some(self, key: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        if is_empty(&value) {
            self
        } else {
            self.put(key, value)
        }
    }

    /// Adds a field unless it is `None`. Empty values are included.
    #[must_use]
    pub fn maybe(self, key: &str, value: Option<impl Into<Value>>) -> Self {
        match value {
            Some(value) => self.put(key, value),
            None => self,
        }
    }
}

impl From<Fields> for Value {
    fn from(fields: Fields) -> Self {
        Self::Object(fields.0)
    }
}

/// Returns whether Docker would omit the value as empty.
#[must_use]
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}
