//! Reads what placement needs from a container's configuration: the containers, volumes and
//! networks that it refers to, and its image, labels and host ports. Pure.

use serde_json::{Map, Value};
use swarm_docker_api::engine::create::CreateRequest;

use super::rules::part;
use crate::request::read;
use crate::response::ApiError;
use crate::swarm::networks::PREDEFINED;

/// The kind of object that a reference names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReferenceKind {
    /// A container, from `--volumes-from` or a shared namespace.
    Container,
    /// A named volume.
    Volume,
    /// A network other than the built-in ones.
    Network,
}

/// Returns whether a network name refers to a built-in network, which exists on every node.
fn is_builtin(network: &str) -> bool {
    matches!(network, "" | "default") || PREDEFINED.contains(&network)
}

/// Replaces each container, volume or network name in `config` with the result of `change`.
pub fn references(config: &mut Value, mut change: impl FnMut(ReferenceKind, &str) -> String) {
    if let Some(host) = part(config, "HostConfig") {
        for text in texts(host, "VolumesFrom") {
            change_first(text, |name| change(ReferenceKind::Container, name));
        }
        for text in texts(host, "Binds").filter(|text| !text.starts_with('/')) {
            change_first(text, |name| change(ReferenceKind::Volume, name));
        }
        for mode in ["NetworkMode", "PidMode", "IpcMode"] {
            let Some(Value::String(text)) = part(host, mode) else {
                continue;
            };
            if let Some(container) = text.strip_prefix("container:") {
                *text = format!("container:{}", change(ReferenceKind::Container, container));
            } else if mode == "NetworkMode" && !is_builtin(text) {
                *text = change(ReferenceKind::Network, text);
            }
        }
        let mounts = part(host, "Mounts").and_then(Value::as_array_mut);
        for mount in mounts.into_iter().flatten() {
            let kind = part(mount, "Type").and_then(|kind| kind.as_str().map(str::to_owned));
            if let (Some("volume"), Some(Value::String(source))) =
                (kind.as_deref(), part(mount, "Source"))
                && !source.is_empty()
            {
                *source = change(ReferenceKind::Volume, source);
            }
        }
    }
    let networking = part(config, "NetworkingConfig");
    let endpoints = networking.and_then(|networking| part(networking, "EndpointsConfig"));
    if let Some(Value::Object(endpoints)) = endpoints {
        let changed = std::mem::take(endpoints)
            .into_iter()
            .map(|(name, endpoint)| {
                let name = if is_builtin(&name) {
                    name
                } else {
                    change(ReferenceKind::Network, &name)
                };
                (name, endpoint)
            });
        *endpoints = changed.collect::<Map<_, _>>();
    }
}

fn texts<'a>(of: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut String> {
    let list = part(of, key).and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(|value| match value {
        Value::String(text) => Some(text),
        _ => None,
    })
}

/// Replaces the part of `text` before the first colon.
fn change_first(text: &mut String, change: impl FnOnce(&str) -> String) {
    *text = match text.split_once(':') {
        Some((first, rest)) => format!("{}:{rest}", change(first)),
        None => change(text),
    };
}

/// The fields needed to place a container, and to list it while its node is unreachable.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The image as requested.
    pub image: String,
    /// The entrypoint and arguments that the client gave.
    pub command: String,
    /// The user's labels, including those that hold placement rules.
    pub labels: std::collections::BTreeMap<String, String>,
    /// Host ports, such as (8080, "tcp").
    pub ports: Vec<(u64, String)>,
}

/// Summarises a container's configuration.
///
/// # Errors
/// Fails if a field has the wrong type or no image is given.
pub fn summary(config: &Value) -> Result<Summary, ApiError> {
    let create: CreateRequest = read(config.clone())?;
    if create.config.image.is_empty() {
        return Err(ApiError::bad_request("no image was specified"));
    }
    let bindings = create.host_config.port_bindings.into_iter();
    let ports = bindings.flat_map(|(port, bindings)| {
        let protocol = port.split_once('/').map_or("tcp", |(_, protocol)| protocol);
        let numbers = bindings
            .into_iter()
            .map(|binding| binding.host_port.parse());
        let protocol = protocol.to_owned();
        numbers
            .filter_map(Result::ok)
            .filter(|number| *number != 0)
            .map(move |number| (number, protocol.clone()))
            .collect::<Vec<_>>()
    });
    Ok(Summary {
        command: create.config.command().join(" "),
        image: create.config.image,
        labels: create.config.labels.unwrap_or_default(),
        ports: ports.collect(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_reference_is_found_and_replaced() {
        let mut config = json!({
            "Image": "nginx",
            "hostConfig": {
                "VolumesFrom": ["db:ro", "web"],
                "Binds": ["h2/data:/data:ro", "/etc:/etc"],
                "Mounts": [{"Type": "volume", "Source": "logs"}, {"Type": "bind", "Source": "/x"}],
                "NetworkMode": "my-net", "PidMode": "container:db", "IpcMode": "private",
            },
            "NetworkingConfig": {"EndpointsConfig": {"my-net": null, "bridge": {}}},
        });
        let mut found = Vec::new();
        references(&mut config, |to, name| {
            found.push((to, name.to_owned()));
            format!("<{name}>")
        });
        found.sort();
        found.dedup();
        let names: Vec<_> = found.iter().map(|(_, name)| name.as_str()).collect();
        assert_eq!(names, ["db", "web", "h2/data", "logs", "my-net"]);
        assert_eq!(
            config,
            json!({
                "Image": "nginx",
                "hostConfig": {
                    "VolumesFrom": ["<db>:ro", "<web>"],
                    "Binds": ["<h2/data>:/data:ro", "/etc:/etc"],
                    "Mounts": [{"Type": "volume", "Source": "<logs>"}, {"Type": "bind", "Source": "/x"}],
                    "NetworkMode": "<my-net>", "PidMode": "container:<db>", "IpcMode": "private",
                },
                "NetworkingConfig": {"EndpointsConfig": {"<my-net>": null, "bridge": {}}},
            })
        );
    }

    #[test]
    fn a_summary_has_the_command_and_host_ports() {
        let config = json!({
            "Image": "nginx", "Entrypoint": ["sh"], "Cmd": ["-c", "x"], "Labels": {"a": "1"},
            "HostConfig": {"PortBindings": {
                "80/tcp": [{"HostIp": "", "HostPort": "8080"}, {"HostPort": ""}],
                "53/udp": [{"HostPort": "53"}],
            }},
        });
        let found = summary(&config).unwrap();
        assert_eq!(found.command, "sh -c x");
        assert_eq!(
            found.ports,
            [(53, "udp".to_owned()), (8080, "tcp".to_owned())]
        );
        assert!(summary(&json!({"Cmd": ["x"]})).is_err());
    }
}
