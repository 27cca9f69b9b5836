//! The host-independent configuration of a container. Images use the same type.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::{Map, Value};

use crate::common::HealthConfig;
use crate::serialize::is_default;

/// A set of strings, which Go writes as an object whose values are `{}`.
pub type KeySet = BTreeMap<String, Value>;

/// Builds a [`KeySet`].
pub fn key_set(keys: impl IntoIterator<Item = String>) -> KeySet {
    let entries = keys.into_iter().map(|key| (key, Map::new().into()));
    entries.collect()
}

/// The configuration of a container or an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    pub hostname: String,
    pub domainname: String,
    pub user: String,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub env: Option<Vec<String>>,
    #[serde(deserialize_with = "string_or_list")]
    pub cmd: Option<Vec<String>>,
    pub image: String,
    pub volumes: Option<KeySet>,
    pub working_dir: String,
    #[serde(deserialize_with = "string_or_list")]
    pub entrypoint: Option<Vec<String>>,
    /// Ignored; only builders use it.
    pub on_build: Value,
    pub labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub exposed_ports: Option<KeySet>,
    #[serde(skip_serializing_if = "is_default")]
    pub network_disabled: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub mac_address: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    #[serde(skip_serializing_if = "is_default")]
    pub healthcheck: Option<HealthConfig>,
    /// The stop timeout in seconds. A negative value means no timeout.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_timeout: Option<i64>,
}

impl Config {
    /// Returns the entrypoint followed by the arguments.
    #[must_use]
    pub fn command(&self) -> Vec<String> {
        let words = self.entrypoint.iter().chain(&self.cmd);
        words.flatten().cloned().collect()
    }

    /// Returns the value of a label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }
}

/// Reads a list of strings, which clients may also send as a single string.
pub(super) fn string_or_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<String>>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(word) => Ok(Some(vec![word])),
        other => serde_json::from_value(other)
            .map_err(|_| de::Error::custom("expected a list of strings")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::decode::decode;

    #[test]
    fn a_command_is_a_string_or_a_list() {
        let command = |json| decode::<Config>(json).map(|read| read.value.command());
        let given = json!({"Entrypoint": "sh", "cmd": ["-c", "x"]});
        assert_eq!(command(given).unwrap(), ["sh", "-c", "x"]);
        assert!(command(json!({"Cmd": null})).unwrap().is_empty());
        assert_eq!(
            command(json!({"Cmd": [1]})).unwrap_err().to_string(),
            "Cmd: expected a list of strings"
        );
    }
}
