//! A typed view of JSON that keeps the original JSON, so that serialising it loses nothing.

use std::ops::Deref;

use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::decode::decode;
use crate::serialize::to_json;

/// A `T` together with the JSON that it was read from.
///
/// Serialising writes that JSON, so its key order, its nulls and the fields that `T` lacks survive.
/// Use it to pass on JSON from a client, or from a node that may run another release.
#[derive(Clone, Debug, PartialEq)]
pub struct Lossless<T> {
    typed: T,
    json: Value,
}

impl<T> Lossless<T> {
    /// Returns the JSON.
    #[must_use]
    pub fn json(&self) -> &Value {
        &self.json
    }
}

impl<T: DeserializeOwned + Default> Lossless<T> {
    /// Wraps JSON that must be passed on even if it is not a valid `T`. Fields of the wrong type
    /// stay in the JSON but are left out of the decoded `T`.
    #[must_use]
    pub fn or_default(json: Value) -> Self {
        let read = |json| decode::<T>(json).ok().map(|read| read.value);
        let typed = read(json.clone()).or_else(|| {
            let mut fields = json.as_object()?.clone();
            fields.retain(|key, value| {
                read(Value::from_iter([(key.clone(), value.clone())])).is_some()
            });
            read(fields.into())
        });
        let typed = typed.unwrap_or_default();
        Self { typed, json }
    }

    /// Deserialises with [`Self::or_default`]. Use it for client JSON that a node stored without
    /// validation and now returns.
    pub(crate) fn lenient<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(Self::or_default)
    }
}

impl<T: Serialize> Lossless<T> {
    /// Applies `change` to the decoded `T`, and copies only the changed fields into the JSON. The
    /// JSON's keys must have Docker's capitalisation, as they do in every response.
    pub fn edit(&mut self, change: impl FnOnce(&mut T)) {
        let before = to_json(&self.typed);
        change(&mut self.typed);
        patch(&mut self.json, &before, to_json(&self.typed));
    }
}

/// Applies the difference between `before` and `after` to `json`.
fn patch(json: &mut Value, before: &Value, after: Value) {
    match (json, before, after) {
        (_, before, after) if *before == after => {}
        (Value::Object(json), Value::Object(before), Value::Object(after)) => {
            patch_fields(json, before, after);
        }
        (Value::Array(json), Value::Array(before), Value::Array(after))
            if json.len() == before.len() && before.len() == after.len() =>
        {
            for ((json, before), after) in json.iter_mut().zip(before).zip(after) {
                patch(json, before, after);
            }
        }
        (json, _, after) => *json = after,
    }
}

fn patch_fields(
    json: &mut Map<String, Value>,
    before: &Map<String, Value>,
    after: Map<String, Value>,
) {
    json.retain(|key, _| after.contains_key(key) || !before.contains_key(key));
    for (key, after) in after {
        match (json.get_mut(&key), before.get(&key)) {
            (Some(json), Some(before)) => patch(json, before, after),
            (None, Some(before)) if *before == after => {}
            _ => {
                json.insert(key, after);
            }
        }
    }
}

impl<T> Deref for Lossless<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.typed
    }
}

impl<T: Serialize> From<T> for Lossless<T> {
    fn from(typed: T) -> Self {
        let json = to_json(&typed);
        Self { typed, json }
    }
}

impl<T: Serialize + Default> Default for Lossless<T> {
    fn default() -> Self {
        T::default().into()
    }
}

impl<T> Serialize for Lossless<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Lossless<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let typed = decode(json.clone()).map_err(de::Error::custom)?.value;
        Ok(Self { typed, json })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::container::{ContainerInspect, ContainerSummary};

    #[test]
    fn an_echoed_field_of_the_wrong_type_hides_no_other_field() {
        let text =
            r#"{"Config":{"AttachStdin":0,"Tty":true},"HostConfig":{"ContainerIDFile":false}}"#;
        let container: ContainerInspect = serde_json::from_str(text).unwrap();
        assert!(container.config.tty);
        assert_eq!(container.config.json()["AttachStdin"], 0);
    }

    #[test]
    fn an_edit_keeps_unknown_fields_and_adds_no_defaults() {
        let text = r#"{"New":1,"Names":["/a"],"Labels":null,"Ports":[{"IP":"0.0.0.0","New":2}],"SizeRw":3}"#;
        let mut container: Lossless<ContainerSummary> = serde_json::from_str(text).unwrap();
        assert_eq!(to_json(&container).to_string(), text);
        container.edit(|container| {
            container.names = vec!["/h1/a".to_owned()];
            container.ports[0].ip = Some("192.0.2.1".to_owned());
            container.size_rw = None;
            container.state = "dead".to_owned();
        });
        assert_eq!(container.names, ["/h1/a"]);
        assert_eq!(
            to_json(&container).to_string(),
            r#"{"New":1,"Names":["/h1/a"],"Labels":null,"Ports":[{"IP":"192.0.2.1","New":2}],"State":"dead"}"#
        );
    }
}
