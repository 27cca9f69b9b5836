//! An image's configuration: its platform, its layers and the defaults for its containers.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_proto::task_model::Port;
use swarm_proto::v1::HealthConfig;
use swarm_proto::v1::PortProtocol;

use crate::platform::Platforms;

/// The parts of an image's configuration that matter for running it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct ImageConfig {
    /// Operating system, such as "linux".
    #[serde(default, deserialize_with = "null_is_default")]
    pub os: String,
    /// CPU architecture, such as "amd64".
    #[serde(default, deserialize_with = "null_is_default")]
    pub architecture: String,
    /// CPU variant, such as "v8".
    #[serde(default)]
    pub variant: Option<String>,
    /// The default process settings.
    #[serde(default, deserialize_with = "null_is_default")]
    pub config: ImageProcess,
    /// The image's layers, identified by their digests.
    pub rootfs: ImageRootfs,
}

impl ImageConfig {
    /// Returns whether `machine` can run the image. An image without an architecture is assumed to
    /// be compatible.
    pub fn runs_on(&self, machine: &Platforms) -> bool {
        let variant = self.variant.as_deref().unwrap_or_default();
        self.architecture.is_empty()
            || machine
                .rank(&self.os, &self.architecture, variant)
                .is_some()
    }
}

/// Returns the paths that an image declares with `VOLUME`, given its configuration as JSON.
pub fn declared_volumes(config: &[u8]) -> Vec<String> {
    let config: serde_json::Value = serde_json::from_slice(config).unwrap_or_default();
    let volumes = config["config"]["Volumes"].as_object();
    volumes.map_or_else(Vec::new, |volumes| volumes.keys().cloned().collect())
}

/// Returns the ports that an image declares with `EXPOSE`, given its configuration as JSON.
pub fn exposed_ports(config: &[u8]) -> Vec<Port> {
    let config: serde_json::Value = serde_json::from_slice(config).unwrap_or_default();
    let ports = config["config"]["ExposedPorts"]
        .as_object()
        .into_iter()
        .flatten();
    let parse = |text: &str| match text.strip_suffix("/udp") {
        Some(number) => Some((PortProtocol::Udp, number.parse().ok()?)),
        None => Some((
            PortProtocol::Tcp,
            text.trim_end_matches("/tcp").parse().ok()?,
        )),
    };
    ports.filter_map(|(text, _)| parse(text)).collect()
}

/// The image's default process settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageProcess {
    /// The user, as "user" or "user:group"; empty means root.
    #[serde(deserialize_with = "null_is_default")]
    pub user: String,
    /// Environment variables as "KEY=value".
    #[serde(deserialize_with = "null_is_default")]
    pub env: Vec<String>,
    /// The program and its fixed arguments.
    #[serde(deserialize_with = "null_is_default")]
    pub entrypoint: Vec<String>,
    /// The default arguments, or the whole command if there is no entrypoint.
    #[serde(deserialize_with = "null_is_default")]
    pub cmd: Vec<String>,
    /// The working directory; empty means `/`.
    #[serde(deserialize_with = "null_is_default")]
    pub working_dir: String,
    /// The name or number of the stop signal; empty means SIGTERM.
    #[serde(deserialize_with = "null_is_default")]
    pub stop_signal: String,
    /// The shell for shell-form commands; empty means `/bin/sh -c`.
    #[serde(deserialize_with = "null_is_default")]
    pub shell: Vec<String>,
    /// The health check; see [`Self::health`].
    pub healthcheck: Option<ImageHealth>,
}

/// The image's health check, a Docker extension. Times are in nanoseconds.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageHealth {
    #[serde(deserialize_with = "null_is_default")]
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}

impl ImageProcess {
    /// Returns the health check that the image defines.
    pub fn health(&self) -> Option<HealthConfig> {
        let health = self.healthcheck.as_ref()?;
        let time = |nanos| prost_types::Duration::try_from(Duration::from_nanos(nanos)).ok();
        let test = match health.test.as_slice() {
            [kind, line] if kind == "CMD-SHELL" && !self.shell.is_empty() => {
                let words = self.shell.iter().chain([line]);
                ["CMD".to_owned()]
                    .into_iter()
                    .chain(words.cloned())
                    .collect()
            }
            test => test.to_vec(),
        };
        Some(HealthConfig {
            test,
            interval: time(health.interval),
            timeout: time(health.timeout),
            retries: health.retries,
            start_period: time(health.start_period),
            start_interval: time(health.start_interval),
        })
    }
}

/// The digests of the image's uncompressed layers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct ImageRootfs {
    /// The digests, lowest layer first.
    #[serde(default)]
    pub diff_ids: Vec<String>,
}

/// Deserialises `null` as the default value. Many builders write `null` for empty fields.
pub fn null_is_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_in_an_image_configuration_means_nothing() {
        let text = r#"{"config":{"Env":null,"Cmd":["x"],"Entrypoint":null,"User":null},"rootfs":{"diff_ids":[]}}"#;
        let image: ImageConfig = serde_json::from_str(text).unwrap();
        assert_eq!(image.config.cmd, ["x"]);
        assert!(serde_json::from_str::<ImageConfig>(r#"{"config":null,"rootfs":{}}"#).is_ok());
    }
}
