//! The template of a service's tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::host::{HOST_NETWORK, NO_NETWORK};
use swarm_proto::id::docker_id;
use swarm_proto::v1::placement_preference::Preference;
use swarm_proto::v1::{self, RestartCondition};

use super::container_spec::ContainerSpec;
use super::keyword::parse;
use super::resources::ResourceRequirements;
use crate::common::{ConvertError, reject_if_set};
use crate::serialize::{is_default, non_default};
use crate::time::{nanos, span};

/// The template of a service's tasks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskSpec {
    pub container_spec: Option<ContainerSpec>,
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing)]
    pub plugin_spec: Value,
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing)]
    pub network_attachment_spec: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<RestartPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    #[serde(skip_serializing_if = "is_default")]
    pub networks: Vec<NetworkAttachmentConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<LogDriver>,
    pub force_update: u64,
    pub runtime: String,
    /// Extension: what happens to a task while its node is unreachable (`--on-silence`).
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub on_silence: Option<SilencePolicy>,
    /// Extension: the `pre_start` hooks.
    #[serde(skip_deserializing, skip_serializing_if = "Vec::is_empty")]
    pub pre_start: Vec<Hook>,
}

/// A `pre_start` hook. Empty fields are inherited from the service.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Hook {
    pub image: String,
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub env: Vec<String>,
    pub user: String,
    pub dir: String,
    pub privileged: bool,
}

impl From<v1::OneOffSpec> for Hook {
    fn from(hook: v1::OneOffSpec) -> Self {
        Self {
            image: hook.image,
            command: hook.command,
            args: hook.args,
            env: hook.env,
            user: hook.user,
            dir: hook.dir,
            privileged: hook.privileged,
        }
    }
}

/// A log driver and its options.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogDriver {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<BTreeMap<String, String>>,
}

/// What happens to a task while its node is unreachable.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SilencePolicy {
    pub action: String,
    pub after: Option<i64>,
}

impl From<&v1::TaskSpec> for TaskSpec {
    fn from(spec: &v1::TaskSpec) -> Self {
        let host = spec.host.clone().unwrap_or_default();
        let mode = (!host.network_mode.is_empty()).then(|| NetworkAttachmentConfig {
            target: docker_id(&host.network_mode),
            ..NetworkAttachmentConfig::default()
        });
        let networks = mode.into_iter().chain(spec.networks.iter().map(Into::into));
        Self {
            container_spec: Some(ContainerSpec::new(
                &spec.container.clone().unwrap_or_default(),
                &host,
            )),
            resources: ResourceRequirements::of(spec),
            restart_policy: spec.restart.as_ref().map(Into::into),
            placement: spec.placement.as_ref().map(Into::into),
            networks: networks.collect(),
            log_driver: spec.log_driver.clone().map(|driver| LogDriver {
                name: non_default(driver.name),
                options: non_default(driver.options),
            }),
            force_update: spec.force_update,
            runtime: "container".to_owned(),
            ..Self::default()
        }
    }
}

impl TaskSpec {
    pub(super) fn extended(spec: &v1::TaskSpec) -> Self {
        let mut extended = Self {
            container_spec: Some(ContainerSpec::extended(
                &spec.container.clone().unwrap_or_default(),
                &spec.host.clone().unwrap_or_default(),
            )),
            log_driver: spec.log_driver.clone().map(|driver| LogDriver {
                name: Some(driver.name),
                options: Some(driver.options),
            }),
            pre_start: spec.pre_start.iter().cloned().map(Hook::from).collect(),
            on_silence: spec.silence.map(|policy| SilencePolicy {
                action: policy
                    .action()
                    .as_str_name()
                    .trim_start_matches("SILENCE_ACTION_")
                    .to_lowercase(),
                after: policy.after.as_ref().map(nanos),
            }),
            ..spec.into()
        };
        let resources = extended.resources.get_or_insert_default();
        resources.limits.get_or_insert_default();
        resources.reservations.get_or_insert_default();
        extended.placement.get_or_insert_default();
        extended
    }
}

impl TryFrom<TaskSpec> for v1::TaskSpec {
    type Error = ConvertError;

    fn try_from(spec: TaskSpec) -> Result<Self, ConvertError> {
        reject_if_set("a plugin service", &spec.plugin_spec)?;
        reject_if_set("NetworkAttachmentSpec", &spec.network_attachment_spec)?;
        if !matches!(spec.runtime.as_str(), "" | "container") {
            return Err(ConvertError::invalid(format!(
                "invalid runtime: {:?}",
                spec.runtime
            )));
        }
        let Some(container) = spec.container_spec else {
            return Err(ConvertError::invalid("mismatched Runtime and *Spec fields"));
        };
        let resources = spec.resources.as_ref();
        let generic_resources = resources
            .map(ResourceRequirements::generic_counts)
            .transpose()?;
        let mut host = v1::HostOptions::try_from(&container)?;
        host.limits = resources.map_or(Ok(None), ResourceRequirements::swap)?;
        let mut task = Self {
            container: Some(container.try_into()?),
            host: non_default(host),
            log_driver: spec.log_driver.map(|driver| v1::LogDriver {
                name: driver.name.unwrap_or_default(),
                options: driver.options.unwrap_or_default(),
            }),
            generic_resources: generic_resources.unwrap_or_default(),
            resources: resources.map(Into::into),
            restart: spec.restart_policy.map(TryInto::try_into).transpose()?,
            placement: spec.placement.map(Into::into),
            networks: spec.networks.into_iter().map(Into::into).collect(),
            force_update: spec.force_update,
            silence: None,
            pre_start: Vec::new(),
        };
        task.settle_network_mode();
        Ok(task)
    }
}

/// A network that a service's tasks attach to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachmentConfig {
    pub target: String,
    #[serde(skip_serializing_if = "is_default")]
    pub aliases: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub driver_opts: BTreeMap<String, String>,
}

impl From<&v1::NetworkAttachmentConfig> for NetworkAttachmentConfig {
    fn from(network: &v1::NetworkAttachmentConfig) -> Self {
        Self {
            target: network.target.clone(),
            aliases: network.aliases.clone(),
            driver_opts: network.driver_opts.clone(),
        }
    }
}

impl From<NetworkAttachmentConfig> for v1::NetworkAttachmentConfig {
    fn from(network: NetworkAttachmentConfig) -> Self {
        // Clients also refer to the networks that select a mode by their IDs.
        let mut modes = [HOST_NETWORK, NO_NETWORK].into_iter();
        let mode = modes.find(|mode| docker_id(mode) == network.target);
        Self {
            target: mode.map_or(network.target, str::to_owned),
            aliases: network.aliases,
            driver_opts: network.driver_opts,
            ..Self::default()
        }
    }
}

/// A task's restart policy. Durations are in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub condition: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<i64>,
    pub max_attempts: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<i64>,
}

impl From<&v1::RestartPolicy> for RestartPolicy {
    fn from(policy: &v1::RestartPolicy) -> Self {
        Self {
            condition: policy.condition().word().to_owned(),
            delay: policy.delay.as_ref().map(nanos),
            max_attempts: policy.max_attempts,
            window: policy.window.as_ref().map(nanos),
        }
    }
}

impl TryFrom<RestartPolicy> for v1::RestartPolicy {
    type Error = ConvertError;

    fn try_from(policy: RestartPolicy) -> Result<Self, ConvertError> {
        Ok(Self {
            condition: parse::<RestartCondition>("RestartCondition", &policy.condition)?.into(),
            delay: policy.delay.map(span),
            max_attempts: policy.max_attempts,
            window: policy.window.map(span),
        })
    }
}

/// Placement constraints and preferences.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Placement {
    #[serde(skip_serializing_if = "is_default")]
    pub constraints: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub preferences: Vec<PlacementPreference>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_replicas: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub platforms: Vec<Platform>,
}

/// A placement preference.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlacementPreference {
    pub spread: Option<SpreadOver>,
}

/// A preference to spread tasks over the values of a label.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SpreadOver {
    pub spread_descriptor: String,
}

/// The architecture and operating system of an image or a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    #[serde(skip_serializing_if = "is_default")]
    pub architecture: String,
    #[serde(rename = "OS", skip_serializing_if = "is_default")]
    pub os: String,
}

impl From<&v1::Placement> for Placement {
    fn from(placement: &v1::Placement) -> Self {
        let preferences = placement.preferences.iter().filter_map(|preference| {
            let Preference::Spread(spread) = preference.preference.as_ref()?;
            let spread_descriptor = spread.spread_descriptor.clone();
            Some(PlacementPreference {
                spread: Some(SpreadOver { spread_descriptor }),
            })
        });
        Self {
            constraints: placement.constraints.clone(),
            preferences: preferences.collect(),
            max_replicas: placement.max_replicas,
            platforms: placement
                .platforms
                .iter()
                .cloned()
                .map(Into::into)
                .collect(),
        }
    }
}

impl From<Placement> for v1::Placement {
    fn from(placement: Placement) -> Self {
        let preferences = placement.preferences.into_iter().filter_map(|preference| {
            let SpreadOver { spread_descriptor } = preference.spread?;
            Some(v1::PlacementPreference {
                preference: Some(Preference::Spread(v1::SpreadOver { spread_descriptor })),
            })
        });
        Self {
            constraints: placement.constraints,
            preferences: preferences.collect(),
            max_replicas: placement.max_replicas,
            platforms: placement.platforms.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<v1::Platform> for Platform {
    fn from(v1::Platform { architecture, os }: v1::Platform) -> Self {
        Self { architecture, os }
    }
}

impl From<Platform> for v1::Platform {
    fn from(Platform { architecture, os }: Platform) -> Self {
        Self { architecture, os }
    }
}
