//! The request that creates a container, and the conversion of its mounts and networking.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;
use swarm_proto::v1::{self, ContainerEndpoint, ContainerNetworking, MountType, PublishedBinding};

use super::config::Config;
use super::endpoint::NetworkingConfig;
use super::host_config::HostConfig;
use super::{mounts, port};
use crate::common::ConvertError;
use crate::decode::decode;

/// The body of a container create request.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CreateRequest {
    #[serde(flatten)]
    pub config: Config,
    pub host_config: HostConfig,
    pub networking_config: NetworkingConfig,
}

/// The response to a container create request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    pub id: String,
    pub warnings: Vec<String>,
}

// Implemented by hand: `#[serde(flatten)]` would bypass the lenient key and null handling of
// `decode`.
impl<'de> Deserialize<'de> for CreateRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        struct Nested {
            host_config: HostConfig,
            networking_config: NetworkingConfig,
        }

        let json = Value::deserialize(deserializer)?;
        let config = decode(json.clone()).map_err(de::Error::custom)?.value;
        let nested: Nested = decode(json).map_err(de::Error::custom)?.value;
        Ok(Self {
            config,
            host_config: nested.host_config,
            networking_config: nested.networking_config,
        })
    }
}

impl CreateRequest {
    /// Collects the mounts from `Binds`, `Mounts`, `Tmpfs` and `Volumes`.
    ///
    /// # Errors
    /// Fails if a mount is invalid or uses an unsupported feature.
    pub fn mounts(&self) -> Result<Vec<v1::Mount>, ConvertError> {
        let host = &self.host_config;
        let mut all = Vec::new();
        for text in host.binds.iter().flatten() {
            let mut mount = mounts::bind(text)?;
            if mount.r#type() == MountType::Volume {
                mount.volume_driver.clone_from(&host.volume_driver);
            }
            all.push(mount);
        }
        for mount in host.mounts.iter().flatten() {
            let mount: v1::Mount = mount.clone().try_into()?;
            check_subpath(&mount.sub_path)?;
            all.push(mount);
        }
        for (target, options) in host.tmpfs.iter().flatten() {
            all.push(mounts::tmpfs(target, options)?);
        }
        // A `Volumes` key is a path such as "/data". Old clients also send "source:target" here.
        for (text, _) in self.config.volumes.iter().flatten() {
            let target = text.trim_end_matches('/');
            let mut targets = all.iter().map(|mount| mount.target.trim_end_matches('/'));
            if !targets.any(|known| known == target) {
                all.push(v1::Mount {
                    r#type: MountType::Volume.into(),
                    target: text.clone(),
                    volume_driver: host.volume_driver.clone(),
                    ..v1::Mount::default()
                });
            }
        }
        Ok(all)
    }

    /// Converts the network mode, the endpoints and the published ports.
    ///
    /// # Errors
    /// Fails if a port is invalid or an endpoint uses an unsupported feature.
    pub fn networking(&self) -> Result<ContainerNetworking, ConvertError> {
        let mode = self.primary_network();
        let ports = self.ports()?;
        let mut networking = ContainerNetworking {
            mode: mode.to_owned(),
            ..ContainerNetworking::default()
        };
        // In these modes the container has no IP address of its own, so it publishes no ports.
        if !matches!(mode, "host" | "none") && !mode.starts_with("container:") {
            networking.endpoints = self.endpoints(mode)?;
            networking.ports = ports;
        }
        Ok(networking)
    }

    /// Returns the network mode. Without one, a container that has endpoints joins only their
    /// networks.
    fn primary_network(&self) -> &str {
        let endpoints = self.networking_config.endpoints_config.keys();
        let mut networks = endpoints.map(|name| network_name(name));
        match self.host_config.network_mode() {
            _ if self.config.network_disabled => "none",
            "" | "default" if networks.clone().any(|name| name == "bridge") => "bridge",
            "" | "default" => networks.next().unwrap_or("bridge"),
            mode => mode,
        }
    }

    /// Returns the container's endpoints. The endpoint on the network named by `primary` is first.
    fn endpoints(&self, primary: &str) -> Result<Vec<ContainerEndpoint>, ConvertError> {
        let mut all = Vec::new();
        for (name, settings) in &self.networking_config.endpoints_config {
            all.push(settings.clone().into_endpoint(network_name(name))?);
        }
        if all.iter().all(|endpoint| endpoint.network_id != primary) {
            all.push(ContainerEndpoint {
                network_id: primary.to_owned(),
                ..ContainerEndpoint::default()
            });
        }
        all.sort_by_key(|endpoint| endpoint.network_id != primary);
        for endpoint in &mut all {
            if endpoint.network_id == primary && endpoint.wanted_mac.is_empty() {
                endpoint.wanted_mac = self.config.mac_address.clone().unwrap_or_default();
            }
        }
        if let Some(first) = all.first_mut() {
            // The docker CLI sends the links of a user-defined network in both places.
            let links = self.host_config.links.iter().flatten();
            let known: BTreeSet<String> = first.links.iter().cloned().collect();
            first
                .links
                .extend(links.filter(|link| !known.contains(*link)).cloned());
        }
        Ok(all)
    }

    fn ports(&self) -> Result<Vec<PublishedBinding>, ConvertError> {
        let mut all = Vec::new();
        for (text, bindings) in &self.host_config.port_bindings {
            let port = port::parse(text)?;
            for binding in bindings {
                all.push(binding.publish(&port)?);
            }
        }
        if self.host_config.publish_all_ports {
            let key = |port: &PublishedBinding| (port.target_port, port.protocol);
            for (text, _) in self.config.exposed_ports.iter().flatten() {
                let port = port::parse(text)?;
                if all.iter().all(|known| key(known) != key(&port)) {
                    all.push(port);
                }
            }
        }
        Ok(all)
    }
}

/// Maps the alternative names of the default network to its real name.
fn network_name(name: &str) -> &str {
    match name {
        "" | "default" => "bridge",
        name => name,
    }
}

/// Rejects a volume subpath that is absolute or climbs out of the volume, with Docker's message.
fn check_subpath(path: &str) -> Result<(), ConvertError> {
    let depth = path.split('/').try_fold(0_usize, |depth, part| match part {
        "" | "." => Some(depth),
        ".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    });
    if depth.is_none() || path.starts_with('/') || path.contains('\0') {
        return Err(ConvertError::Invalid(
            "invalid mount config for type \"volume\": subpath must be a relative path within the volume"
                .to_owned(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subpath_must_stay_inside_its_volume() {
        for inside in ["", "a", "./a/", "a/../b", "..a"] {
            assert!(check_subpath(inside).is_ok(), "{inside}");
        }
        for outside in ["..", "../../f", "a/../../a", "/a", "a\0"] {
            assert!(check_subpath(outside).is_err(), "{outside}");
        }
    }
}
