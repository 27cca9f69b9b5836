//! Helpers that make serde write JSON as Go does.

use serde::{Serialize, Serializer};
use serde_json::Value;

/// Whether Go's `omitempty` leaves the value out. For `#[serde(skip_serializing_if)]`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns `None` for an empty or zero value, where Go has a nil pointer, slice or map.
pub fn non_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (!is_default(&value)).then_some(value)
}

/// Writes a whole number without a fraction: `0`, not `0.0`. For `#[serde(serialize_with)]`.
pub(crate) fn float<S: Serializer>(value: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    let whole = *value as i64;
    if whole as f64 == *value {
        serializer.serialize_i64(whole)
    } else {
        serializer.serialize_f64(*value)
    }
}

/// Converts a value of one of this crate's types to JSON.
///
/// # Panics
/// Panics if the type contains a map with non-string keys. No type in this crate does.
pub fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("the keys of Docker's maps are strings")
}

/// Converts a struct to JSON, leaving out the fields that have their default value.
pub fn non_default_fields<T: Default + Serialize>(value: &T) -> Value {
    let (mut json, default) = (to_json(value), to_json(&T::default()));
    if let Value::Object(fields) = &mut json {
        fields.retain(|key, value| default.get(key) != Some(value));
    }
    json
}
