//! Preserves spec fields that the protobuf messages lack. They are stored as JSON in `docker_extra`
//! and returned by `inspect`. Pure.

use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};

use crate::common::is_unset;

/// A spec plus the client's fields that protobuf cannot represent, serialised as one JSON object.
/// If both have the same key, the spec's value wins.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WithExtra<T> {
    pub spec: T,
    extra: Value,
}

impl<T> WithExtra<T> {
    pub(super) fn new(spec: T, docker_extra: &str) -> Self {
        Self {
            spec,
            extra: parse(docker_extra),
        }
    }

    /// Fills in missing fields from `defaults`, which is the text of a JSON object.
    pub(super) fn with_defaults(mut self, defaults: &str) -> Self {
        merge(&mut self.extra, parse(defaults));
        self
    }
}

impl<T: Serialize> Serialize for WithExtra<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut merged = serde_json::to_value(&self.spec).map_err(S::Error::custom)?;
        merge(&mut merged, self.extra.clone());
        merged.serialize(serializer)
    }
}

/// Returns the fields of the client's spec (`given`) that are missing after a round trip through
/// protobuf (`written`), as JSON with sorted keys. Returns an empty string if there are none.
///
/// Empty values are dropped. Clients omit them when they send a spec back, so storing them would
/// make an unchanged spec look changed. `false` and `{}` are kept, because some clients distinguish
/// them from an absent field.
pub(super) fn extract(given: &Value, written: &impl Serialize) -> String {
    match missing_from(given, Some(&json!(written))) {
        Some(Value::Object(map)) if !map.is_empty() => Value::Object(map).to_string(),
        _ => String::new(),
    }
}

fn missing_from(given: &Value, written: Option<&Value>) -> Option<Value> {
    match (given, written) {
        (Value::Object(given), None | Some(Value::Object(_))) => {
            let nothing = Map::new();
            let known = written.and_then(Value::as_object).unwrap_or(&nothing);
            let mut rest: Vec<(String, Value)> = given
                .iter()
                .filter_map(|(key, value)| {
                    let of_same_name = known
                        .iter()
                        .find(|(name, _)| name.eq_ignore_ascii_case(key));
                    let key = of_same_name.map_or(key, |(name, _)| name);
                    let value = missing_from(value, of_same_name.map(|(_, value)| value))?;
                    Some((key.clone(), value))
                })
                .collect();
            rest.sort_by(|(a, _), (b, _)| a.cmp(b));
            // Keep an empty object only if the round trip through protobuf lost its key entirely.
            let keep = written.is_none() || !rest.is_empty();
            keep.then(|| Value::Object(rest.into_iter().collect()))
        }
        (_, Some(_)) => None,
        (Value::Bool(_), None) => Some(given.clone()),
        (_, None) => (!is_unset(given)).then(|| given.clone()),
    }
}

/// Parses `docker_extra` into an object.
pub(super) fn parse(docker_extra: &str) -> Value {
    // The JSON normally comes from `extract`. Ignore invalid JSON from any other writer.
    Value::Object(serde_json::from_str(docker_extra).unwrap_or_default())
}

/// Adds the fields of `extra` to the JSON in `written`, without overwriting existing values.
pub(super) fn merge(written: &mut Value, extra: Value) {
    let (Value::Object(written), Value::Object(extra)) = (written, extra) else {
        return;
    };
    for (key, value) in extra {
        match written.get_mut(&key) {
            Some(known) => merge(known, value),
            None => {
                written.insert(key, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_fields_survive_a_round_trip() {
        let written = json!({"Name": "web", "Task": {"Image": "a"}});
        let given = json!({
            "name": "web", "Labels": null, "Zeta": {"X": 1, "Y": 0},
            "Task": {"image": "a", "Init": false, "DNSConfig": {}, "Env": []}, "Alpha": [1],
        });
        let extra = extract(&given, &written);
        assert_eq!(
            extra,
            r#"{"Alpha":[1],"Task":{"DNSConfig":{},"Init":false},"Zeta":{"X":1}}"#
        );
        let shown = json!(WithExtra::new(&written, &extra));
        assert_eq!(shown["Task"]["Init"], false);
        assert_eq!(extract(&shown, &written), extra);
        // Fields from the protobuf message take precedence.
        let newer = json!(WithExtra::new(json!({"Task": {"Init": true}}), &extra));
        assert_eq!(newer["Task"]["Init"], true);
        assert_eq!(extract(&written, &written), "");
    }

    #[test]
    fn empty_values_are_unset() {
        for value in [
            json!(null),
            json!([]),
            json!({"CredentialSpec": null, "NoNewPrivileges": false, "A": {"B": ""}}),
        ] {
            assert!(is_unset(&value), "{value}");
        }
        assert!(!is_unset(&json!({"A": [{}]})));
        assert!(!is_unset(&json!(true)));
    }
}
