//! Deserialises JSON as dockerd does: keys are case-insensitive, and `null` means absent or empty.
//!
//! Pure. Struct field names are case-insensitive; map keys, such as labels, are user data and keep
//! their case. A type error names the path of the offending value.

use std::cell::RefCell;
use std::fmt;

use serde::de::value::StringDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer as _, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Map, Value};

/// A decoded value, and the JSON keys that matched no field of its type.
#[derive(Debug)]
pub struct Decoded<T> {
    /// The decoded value.
    pub value: T,
    /// Paths of keys that were skipped: "TaskTemplate.Foo".
    pub unknown: Vec<String>,
}

/// A JSON value has the wrong type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrongType(String);

impl fmt::Display for WrongType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for WrongType {}

impl de::Error for WrongType {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self(message.to_string())
    }
}

/// Decodes a type whose structs have `#[serde(default)]`.
///
/// # Errors
/// Fails if a value has the wrong type; the message begins with its path.
pub fn decode<T: DeserializeOwned>(value: Value) -> Result<Decoded<T>, WrongType> {
    let cursor = Cursor::default();
    let read = T::deserialize(Lenient {
        value,
        cursor: &cursor,
    });
    match read {
        Ok(value) => Ok(Decoded {
            value,
            unknown: cursor.unknown.into_inner(),
        }),
        Err(WrongType(reason)) => Err(WrongType(match cursor.path.into_inner().as_slice() {
            [] => reason,
            path => format!("{}: {reason}", joined(path)),
        })),
    }
}

/// The decoder's current path and the unknown keys that it has skipped.
#[derive(Default)]
struct Cursor {
    path: RefCell<Vec<String>>,
    unknown: RefCell<Vec<String>>,
}

impl Cursor {
    /// Calls `read` with `step` (a key or index) appended to the current JSON path. On error,
    /// `step` stays in the path, so that the error message can name the offending value.
    fn under<T>(
        &self,
        step: String,
        read: impl FnOnce() -> Result<T, WrongType>,
    ) -> Result<T, WrongType> {
        self.path.borrow_mut().push(step);
        let value = read()?;
        self.path.borrow_mut().pop();
        Ok(value)
    }

    fn skip(&self, key: &str) {
        let mut path = self.path.borrow().clone();
        path.push(key.to_owned());
        self.unknown.borrow_mut().push(joined(&path));
    }
}

/// Formats a path, such as "Ports[0].Protocol".
fn joined(path: &[String]) -> String {
    let mut text = String::new();
    for step in path {
        if !text.is_empty() && !step.starts_with('[') {
            text.push('.');
        }
        text.push_str(step);
    }
    text
}

struct Lenient<'a> {
    value: Value,
    cursor: &'a Cursor,
}

impl Lenient<'_> {
    fn wrong<T>(&self, expected: &str) -> Result<T, WrongType> {
        let found = match &self.value {
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::Array(_) => "a list",
            Value::Object(_) => "an object",
        };
        Err(WrongType(format!("expected {expected}, found {found}")))
    }

    fn integer<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        match &self.value {
            Value::Null => visitor.visit_u64(0),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => Err(WrongType(format!("expected an integer, found {number}"))),
            },
            _ => self.wrong("a number"),
        }
    }

    fn float<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        match &self.value {
            Value::Null => visitor.visit_f64(0.0),
            Value::Number(number) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            _ => self.wrong("a number"),
        }
    }
}

macro_rules! numbers {
    ($read:ident: $($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
            self.$read(visitor)
        })*
    };
}

impl<'de> de::Deserializer<'de> for Lenient<'_> {
    type Error = WrongType;

    numbers! { integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
    deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 }
    numbers! { float: deserialize_f32 deserialize_f64 }

    /// Passes the value through unchanged, for fields that accept any JSON.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        de::Deserializer::deserialize_any(self.value, visitor)
            .map_err(|error| WrongType(error.to_string()))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        match self.value {
            Value::Null => visitor.visit_bool(false),
            Value::Bool(value) => visitor.visit_bool(value),
            _ => self.wrong("a boolean"),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        self.deserialize_string(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        match self.value {
            Value::Null => visitor.visit_string(String::new()),
            Value::String(text) => visitor.visit_string(text),
            _ => self.wrong("a string"),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, WrongType> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        let values = match self.value {
            Value::Null => Vec::new(),
            Value::Array(values) => values,
            _ => return self.wrong("a list"),
        };
        visitor.visit_seq(Items {
            values: values.into_iter().enumerate(),
            cursor: self.cursor,
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongType> {
        let map = match self.value {
            Value::Null => Map::new(),
            Value::Object(map) => map,
            _ => return self.wrong("an object"),
        };
        visitor.visit_map(Entries::new(map.into_iter().collect(), self.cursor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, WrongType> {
        let map = match self.value {
            Value::Null => Map::new(),
            Value::Object(map) => map,
            _ => return self.wrong("an object"),
        };
        // If two keys name the same field, the later one wins.
        let mut known: Vec<(String, Value)> = Vec::with_capacity(map.len());
        for (key, value) in map {
            let exact = fields.iter().find(|field| **field == key);
            let field =
                exact.or_else(|| fields.iter().find(|field| field.eq_ignore_ascii_case(&key)));
            let Some(field) = field else {
                self.cursor.skip(&key);
                continue;
            };
            known.retain(|(name, _)| name != field);
            known.push(((*field).to_owned(), value));
        }
        visitor.visit_map(Entries::new(known, self.cursor))
    }

    forward_to_deserialize_any! {
        i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct enum identifier ignored_any
    }
}

struct Items<'a> {
    values: std::iter::Enumerate<std::vec::IntoIter<Value>>,
    cursor: &'a Cursor,
}

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = WrongType;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, WrongType> {
        let Some((index, value)) = self.values.next() else {
            return Ok(None);
        };
        let cursor = self.cursor;
        let read = || seed.deserialize(Lenient { value, cursor });
        cursor.under(format!("[{index}]"), read).map(Some)
    }
}

struct Entries<'a> {
    entries: std::vec::IntoIter<(String, Value)>,
    next: Option<(String, Value)>,
    cursor: &'a Cursor,
}

impl<'a> Entries<'a> {
    fn new(entries: Vec<(String, Value)>, cursor: &'a Cursor) -> Self {
        Self {
            entries: entries.into_iter(),
            next: None,
            cursor,
        }
    }
}

impl<'de> de::MapAccess<'de> for Entries<'_> {
    type Error = WrongType;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, WrongType> {
        self.next = self.entries.next();
        let Some((key, _)) = &self.next else {
            return Ok(None);
        };
        let key: StringDeserializer<WrongType> = key.clone().into_deserializer();
        seed.deserialize(key).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, WrongType> {
        let (key, value) = self.next.take().unwrap_or_default();
        let cursor = self.cursor;
        cursor.under(key, || seed.deserialize(Lenient { value, cursor }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Spec {
        name: String,
        labels: BTreeMap<String, String>,
        mode: Option<Mode>,
        env: Vec<String>,
        ratio: f32,
        any: Value,
    }

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Mode {
        replicas: Option<u64>,
        global: bool,
    }

    #[test]
    fn field_names_ignore_case_but_map_keys_do_not() {
        let read = decode::<Spec>(json!({
            "NAME": "web", "labels": {"Tier": "a", "tier": "b"}, "mode": {"REPLICAS": 3},
            "any": {"Some": {"Key": 1}},
        }))
        .unwrap();
        assert_eq!(read.value.name, "web");
        assert_eq!(read.value.labels.len(), 2);
        assert_eq!(read.value.mode.unwrap().replicas, Some(3));
        assert_eq!(read.value.any, json!({"Some": {"Key": 1}}));
        assert!(read.unknown.is_empty());
    }

    #[test]
    fn null_means_absent() {
        let nulls = json!({
            "Name": null, "Labels": null, "Mode": null, "Env": null, "Ratio": null, "Any": null,
        });
        assert_eq!(decode::<Spec>(nulls).unwrap().value, Spec::default());
        let inner = decode::<Spec>(json!({"Mode": {"Replicas": null, "Global": null}})).unwrap();
        assert_eq!(inner.value.mode, Some(Mode::default()));
        assert_eq!(decode::<Spec>(Value::Null).unwrap().value, Spec::default());
    }

    #[test]
    fn a_type_error_names_the_path() {
        for (value, expected) in [
            (
                json!({"name": 1}),
                "Name: expected a string, found a number",
            ),
            (
                json!({"Env": ["A=1", {}]}),
                "Env[1]: expected a string, found an object",
            ),
            (
                json!({"Mode": {"Replicas": "2"}}),
                "Mode.Replicas: expected a number, found a string",
            ),
            (
                json!({"Mode": {"Replicas": 1.5}}),
                "Mode.Replicas: expected an integer, found 1.5",
            ),
            (json!([]), "expected an object, found a list"),
            (
                json!({"Labels": {"a": true}}),
                "Labels.a: expected a string, found a boolean",
            ),
        ] {
            assert_eq!(decode::<Spec>(value).unwrap_err().to_string(), expected);
        }
        let negative = decode::<Spec>(json!({"Mode": {"Replicas": -1}})).unwrap_err();
        assert!(
            negative
                .to_string()
                .starts_with("Mode.Replicas: invalid value")
        );
    }

    #[test]
    fn unknown_keys_are_reported() {
        let read = decode::<Spec>(json!({"Foo": 1, "Mode": {"Bar": {"Name": 2}}})).unwrap();
        assert_eq!(read.unknown, ["Foo", "Mode.Bar"]);
    }

    #[test]
    fn the_later_of_two_keys_for_one_field_wins() {
        let read = decode::<Spec>(json!({"Name": "a", "name": "b"})).unwrap();
        assert_eq!(read.value.name, "b");
    }
}
