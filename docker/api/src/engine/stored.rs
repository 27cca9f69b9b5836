//! The create request that is stored with a container, and that `docker inspect` echoes.
//!
//! Clients expect to get back what they sent, including nulls and fields that this engine does not
//! know. The request is therefore stored and merged as JSON.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use swarm_proto::v1::Container;

use super::config::Config;
use super::host_config::HostConfig;
use crate::common::is_unset;
use crate::decode::decode;
use crate::serialize::to_json;

/// The content of [`Container::docker_config`]. It is empty for a task's container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StoredRequest {
    /// The JSON of a [`Config`], completed with the image's defaults.
    pub config: Value,
    /// The JSON of a [`HostConfig`], as the client sent it.
    pub host_config: Value,
}

impl StoredRequest {
    /// Prepares a create request for storage. `json` is the request body, `config` is the
    /// [`Config`] decoded from it, and `image` is the JSON of the image's configuration.
    #[must_use]
    pub fn new(json: &Value, config: &Config, image: &Value) -> Self {
        let mut fields = json.as_object().cloned().unwrap_or_default();
        let host_config = find(&fields, "HostConfig").map(|key| fields[key].clone());
        remove(&mut fields, "HostConfig");
        remove(&mut fields, "NetworkingConfig");
        for (key, value) in image_defaults(config, image) {
            remove(&mut fields, key);
            fields.insert(key.to_owned(), value);
        }
        if config.working_dir.starts_with('/')
            && let Some(key) = find(&fields, "WorkingDir").map(str::to_owned)
        {
            fields.insert(key, clean_path(&config.working_dir).into());
        }
        if fields
            .get("ExposedPorts")
            .and_then(Value::as_object)
            .is_some_and(Map::is_empty)
        {
            fields.remove("ExposedPorts");
        }
        Self {
            config: fields.into(),
            host_config: host_config.unwrap_or_else(|| Map::new().into()),
        }
    }

    /// Reads the create request that is stored with a container.
    #[must_use]
    pub fn of(container: &Container) -> Self {
        serde_json::from_str(&container.docker_config).unwrap_or_default()
    }

    /// Decodes the `Config`.
    #[must_use]
    pub fn decode_config(&self) -> Config {
        decode(self.config.clone()).map_or_else(|_| Config::default(), |read| read.value)
    }

    /// Decodes the `HostConfig`.
    #[must_use]
    pub fn decode_host_config(&self) -> HostConfig {
        decode(self.host_config.clone()).map_or_else(|_| HostConfig::default(), |read| read.value)
    }
}

/// Copies the fields of `over` into `base`, ignoring the case of keys. A null does not replace an
/// existing field.
#[must_use]
pub fn overlay(mut base: Value, over: &Value) -> Value {
    if let (Value::Object(fields), Value::Object(over)) = (&mut base, over) {
        for (key, value) in over {
            let known = find(fields, key);
            if !(value.is_null() && known.is_some()) {
                fields.insert(known.unwrap_or(key).to_owned(), value.clone());
            }
        }
    }
    base
}

/// Normalises an absolute path without looking at any file: "/a/./b/../c/" becomes "/a/c".
#[must_use]
pub fn clean_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop(),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Finds `key` in `fields`, ignoring case, and returns the spelling used there.
fn find<'a>(fields: &'a Map<String, Value>, key: &str) -> Option<&'a str> {
    let mut keys = fields.keys().map(String::as_str);
    keys.find(|known| known.eq_ignore_ascii_case(key))
}

fn remove(fields: &mut Map<String, Value>, key: &str) {
    fields.retain(|known, _| !known.eq_ignore_ascii_case(key));
}

/// Returns the `Config` fields whose values come wholly or partly from the image, by Docker's
/// merging rules.
fn image_defaults(config: &Config, image: &Value) -> Vec<(&'static str, Value)> {
    let mut fields = Vec::new();
    match config.entrypoint.as_deref() {
        None => {
            fields.push(("Entrypoint", image["Entrypoint"].clone()));
            if config.cmd.as_ref().is_none_or(Vec::is_empty) {
                fields.push(("Cmd", image["Cmd"].clone()));
            }
        }
        // A request that sets or clears the entrypoint does not inherit the image's `Cmd`.
        Some([only]) if only.is_empty() => fields.push(("Entrypoint", Value::Null)),
        Some(_) => {}
    }
    for (key, absent) in [
        ("User", config.user.is_empty()),
        ("WorkingDir", config.working_dir.is_empty()),
        ("StopSignal", config.stop_signal.is_empty()),
        ("Healthcheck", config.healthcheck.is_none()),
    ] {
        if absent && !is_unset(&image[key]) {
            fields.push((key, image[key].clone()));
        }
    }
    let env = config.env.as_deref().unwrap_or_default();
    fields.push(("Env", environment(env, &image["Env"]).into()));
    for (key, requested) in [
        ("Labels", to_json(&config.labels)),
        ("Volumes", to_json(&config.volumes)),
        ("ExposedPorts", to_json(&config.exposed_ports)),
    ] {
        let mut both = image[key].as_object().cloned().unwrap_or_default();
        both.extend(requested.as_object().cloned().unwrap_or_default());
        fields.push(match key {
            "Volumes" if both.is_empty() => (key, Value::Null),
            _ => (key, both.into()),
        });
    }
    fields
}

/// Returns the requested variables, followed by those of the image that they do not override.
fn environment<'a>(requested: &'a [String], image: &'a Value) -> Vec<&'a str> {
    let name = |variable: &'a str| variable.split('=').next().unwrap_or_default();
    let requested = requested.iter().map(String::as_str);
    let names: BTreeSet<&str> = requested.clone().map(name).collect();
    let inherited = image
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    let inherited = inherited.filter(|variable| !names.contains(name(variable)));
    requested.chain(inherited).collect()
}
