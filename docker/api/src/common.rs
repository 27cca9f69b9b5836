//! Types that both containers and services use, and the error type for converting requests.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::log_driver::DRIVERS;
use swarm_proto::v1::{self, MountType};
use swarm_proto::validate;

use crate::decode::decode;
use crate::serialize::{is_default, non_default};
use crate::time::{nanos, span};

/// Why a request cannot be converted to protobuf messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConvertError {
    /// A value is invalid. Holds the whole message.
    Invalid(String),
    /// The request uses a Docker feature that this engine lacks. Holds the feature's name.
    Unsupported(String),
}

impl ConvertError {
    /// Creates an error for an invalid value.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    /// Creates an error for an unsupported feature, such as "--cgroup-parent".
    pub fn unsupported(feature: impl Into<String>) -> Self {
        Self::Unsupported(feature.into())
    }
}

impl fmt::Display for ConvertError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(message) => f.write_str(message),
            Self::Unsupported(feature) => write!(f, "{feature} is not supported by this engine"),
        }
    }
}

impl std::error::Error for ConvertError {}

/// Decodes a request or response body, ignoring unknown keys.
///
/// # Errors
/// Fails if a value has the wrong type.
pub fn read<T: DeserializeOwned>(body: Value) -> Result<T, ConvertError> {
    match decode(body) {
        Ok(decoded) => Ok(decoded.value),
        Err(error) => Err(ConvertError::Invalid(format!("invalid JSON: {error}"))),
    }
}

/// Returns whether a value is empty, zero, false or null, or an object with only such values.
#[must_use]
pub fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.values().all(is_unset),
    }
}

/// Returns whether `labels` satisfies a label filter, "key" or "key=value".
#[must_use]
pub fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(wanted),
    }
}

/// Rejects a field of an unsupported feature unless it is empty, which is how clients send it when
/// the feature is not used.
///
/// # Errors
/// Fails unless the value [is unset](is_unset).
pub fn reject_if_set(feature: &str, value: &Value) -> Result<(), ConvertError> {
    if is_unset(value) {
        Ok(())
    } else {
        Err(ConvertError::unsupported(feature))
    }
}

/// Returns the supported log drivers as Docker lists them: sorted and without "none".
#[must_use]
pub fn log_drivers() -> Vec<&'static str> {
    let mut all = DRIVERS.to_vec();
    all.retain(|name| *name != "none");
    all.sort_unstable();
    all
}

/// A mount, as given with `--mount`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mount {
    /// "bind", "volume" or "tmpfs". Empty means "bind".
    pub r#type: String,
    /// The host path or the volume name.
    #[serde(skip_serializing_if = "is_default")]
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// Whether the container cannot write to the mount.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// "overlap" or "exclusive". Other values are ignored, as in Docker on Linux.
    #[serde(skip_serializing_if = "is_default")]
    pub consistency: String,
    /// Options of a bind mount.
    #[serde(skip_serializing_if = "is_default")]
    pub bind_options: Option<BindOptions>,
    /// Options of a volume mount.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_options: Option<VolumeOptions>,
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing_if = "is_default")]
    pub image_options: Value,
    /// Options of a tmpfs mount.
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs_options: Option<TmpfsOptions>,
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_options: Value,
}

/// Options of a bind mount.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindOptions {
    /// The propagation mode, such as "rshared".
    #[serde(skip_serializing_if = "is_default")]
    pub propagation: String,
    /// Whether to leave out the submounts of the source.
    #[serde(skip_serializing_if = "is_default")]
    pub non_recursive: bool,
    /// Whether to create a missing source as a directory.
    #[serde(skip_serializing_if = "is_default")]
    pub create_mountpoint: bool,
    /// Whether the submounts of a read-only mount stay writable.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only_non_recursive: bool,
    /// Whether to fail if the submounts cannot be made read-only.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only_force_recursive: bool,
}

/// Options of a volume mount.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeOptions {
    /// Whether to leave an empty volume empty, instead of copying the image's files into it.
    #[serde(skip_serializing_if = "is_default")]
    pub no_copy: bool,
    /// The labels with which to create a missing volume.
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// The subdirectory of the volume to mount.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: String,
    /// The driver with which to create a missing volume.
    #[serde(skip_serializing_if = "is_default")]
    pub driver_config: Option<Driver>,
}

/// Options of a tmpfs mount.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TmpfsOptions {
    /// The size limit; 0 for none.
    #[serde(skip_serializing_if = "is_default")]
    pub size_bytes: i64,
    /// The permission bits; 0 for the default.
    #[serde(skip_serializing_if = "is_default")]
    pub mode: u32,
    /// Further mount options, each as a name with an optional value: `[["exec"], ["uid", "1000"]]`.
    #[serde(skip_serializing_if = "is_default")]
    pub options: Vec<Vec<String>>,
}

impl TmpfsOptions {
    /// Returns the further mount options in the form "exec" or "uid=1000".
    fn joined_options(&self) -> Result<Vec<String>, ConvertError> {
        if self
            .options
            .iter()
            .any(|parts| !matches!(parts.len(), 1 | 2))
        {
            return Err(ConvertError::invalid(
                "invalid tmpfs option: invalid option array length",
            ));
        }
        let options: Vec<String> = self.options.iter().map(|parts| parts.join("=")).collect();
        validate::container::tmpfs_options(&options)
            .map_err(|error| ConvertError::invalid(error.to_string()))?;
        Ok(options)
    }
}

/// A driver and its options.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Driver {
    /// The driver's name; empty for the default driver.
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    /// The driver's options.
    #[serde(skip_serializing_if = "is_default")]
    pub options: BTreeMap<String, String>,
}

impl From<&v1::Mount> for Mount {
    fn from(mount: &v1::Mount) -> Self {
        Self {
            r#type: mount.r#type().word().to_owned(),
            source: mount.source.clone(),
            target: mount.target.clone(),
            read_only: mount.read_only,
            consistency: mount.consistency_option().to_owned(),
            bind_options: non_default(BindOptions {
                propagation: mount.bind_propagation.clone(),
                non_recursive: mount.bind_recursive == "disabled",
                create_mountpoint: mount.create_source,
                read_only_non_recursive: mount.bind_recursive == "writable",
                read_only_force_recursive: mount.bind_recursive == "readonly",
            }),
            volume_options: non_default(VolumeOptions {
                no_copy: mount.no_copy,
                labels: mount.volume_labels.clone(),
                subpath: mount.sub_path.clone(),
                driver_config: non_default(Driver {
                    name: mount.volume_driver.clone(),
                    options: mount.volume_options.clone(),
                }),
            }),
            tmpfs_options: non_default(TmpfsOptions {
                size_bytes: mount.tmpfs_size_bytes,
                mode: mount.tmpfs_mode,
                options: mount
                    .tmpfs_options
                    .iter()
                    .map(|option| option.splitn(2, '=').map(str::to_owned).collect())
                    .collect(),
            }),
            ..Self::default()
        }
    }
}

impl TryFrom<Mount> for v1::Mount {
    type Error = ConvertError;

    fn try_from(mount: Mount) -> Result<Self, ConvertError> {
        let kind = match mount.r#type.as_str() {
            "" => MountType::Bind,
            word => MountType::from_word(word)
                .ok_or_else(|| ConvertError::Invalid(format!("invalid mount type: {word:?}")))?,
        };
        let bind = mount.bind_options.unwrap_or_default();
        let volume = mount.volume_options.unwrap_or_default();
        let driver = volume.driver_config.unwrap_or_default();
        let tmpfs = mount.tmpfs_options.unwrap_or_default();
        for (field, value) in [
            ("ImageOptions", &mount.image_options),
            ("ClusterOptions", &mount.cluster_options),
        ] {
            reject_if_set(&format!("{field} of mount {}", mount.target), value)?;
        }
        let recursive = match &bind {
            bind if bind.non_recursive => "disabled",
            bind if bind.read_only_non_recursive => "writable",
            bind if bind.read_only_force_recursive => "readonly",
            _ => "",
        };
        let (shared, consistency) =
            v1::MountConsistency::parse(&mount.consistency).unwrap_or_default();
        Ok(Self {
            r#type: kind.into(),
            source: mount.source,
            target: mount.target,
            read_only: mount.read_only,
            bind_propagation: bind.propagation,
            bind_recursive: recursive.to_owned(),
            create_source: bind.create_mountpoint,
            no_copy: volume.no_copy,
            volume_labels: volume.labels,
            volume_driver: driver.name,
            volume_options: driver.options,
            sub_path: volume.subpath,
            tmpfs_size_bytes: tmpfs.size_bytes,
            tmpfs_mode: tmpfs.mode,
            tmpfs_options: tmpfs.joined_options()?,
            shared,
            consistency,
        })
    }
}

/// A process resource limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ulimit {
    /// The resource, such as "nofile".
    pub name: String,
    /// The hard limit; -1 for none.
    pub hard: i64,
    /// The soft limit; -1 for none.
    pub soft: i64,
}

impl From<&v1::Ulimit> for Ulimit {
    fn from(limit: &v1::Ulimit) -> Self {
        Self {
            name: limit.name.clone(),
            hard: limit.hard,
            soft: limit.soft,
        }
    }
}

impl From<Ulimit> for v1::Ulimit {
    fn from(Ulimit { name, hard, soft }: Ulimit) -> Self {
        Self { name, hard, soft }
    }
}

/// A health check. Durations are in nanoseconds. An absent or zero value selects the default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthConfig {
    /// `["NONE"]`, `["CMD", args…]` or `["CMD-SHELL", command]`.
    #[serde(skip_serializing_if = "is_default")]
    pub test: Vec<String>,
    /// The time between two checks.
    #[serde(skip_serializing_if = "is_default")]
    pub interval: Option<i64>,
    /// The time after which a check counts as failed.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout: Option<i64>,
    /// The period after the container starts during which failed checks do not count.
    #[serde(skip_serializing_if = "is_default")]
    pub start_period: Option<i64>,
    /// The time between two checks in the start period.
    #[serde(skip_serializing_if = "is_default")]
    pub start_interval: Option<i64>,
    /// The number of consecutive failures that make the container unhealthy.
    #[serde(skip_serializing_if = "is_default")]
    pub retries: i64,
}

impl From<&v1::HealthConfig> for HealthConfig {
    fn from(check: &v1::HealthConfig) -> Self {
        Self {
            test: check.test.clone(),
            interval: check.interval.as_ref().map(nanos),
            timeout: check.timeout.as_ref().map(nanos),
            start_period: check.start_period.as_ref().map(nanos),
            start_interval: check.start_interval.as_ref().map(nanos),
            retries: check.retries.into(),
        }
    }
}

impl TryFrom<HealthConfig> for v1::HealthConfig {
    type Error = ConvertError;

    fn try_from(check: HealthConfig) -> Result<Self, ConvertError> {
        let duration = |field: &str, nanos: Option<i64>| match nanos {
            None | Some(0) => Ok(None),
            Some(nanos @ 1_000_000..) => Ok(Some(span(nanos))),
            Some(_) => Err(ConvertError::Invalid(format!(
                "{field} in Healthcheck cannot be less than 1ms"
            ))),
        };
        Ok(Self {
            test: check.test,
            interval: duration("Interval", check.interval)?,
            timeout: duration("Timeout", check.timeout)?,
            start_period: duration("StartPeriod", check.start_period)?,
            start_interval: duration("StartInterval", check.start_interval)?,
            retries: u32::try_from(check.retries)
                .map_err(|_| ConvertError::invalid("Retries in Healthcheck cannot be negative"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn mount(json: Value) -> Result<v1::Mount, ConvertError> {
        decode::<Mount>(json).unwrap().value.try_into()
    }

    #[test]
    fn mounts_survive_a_round_trip() {
        for text in [
            r#"{"Type":"bind","Source":"/a","Target":"/b","ReadOnly":true,"BindOptions":{"NonRecursive":true}}"#,
            r#"{"Type":"volume","Target":"/b","VolumeOptions":{"NoCopy":true,"DriverConfig":{"Name":"local"}}}"#,
            r#"{"Type":"tmpfs","Target":"/b","TmpfsOptions":{"SizeBytes":1024,"Mode":448}}"#,
            r#"{"Type":"tmpfs","Target":"/b","TmpfsOptions":{"Options":[["exec"],["uid","7"]]}}"#,
        ] {
            let converted = mount(serde_json::from_str(text).unwrap()).unwrap();
            let written = serde_json::to_string(&Mount::from(&converted)).unwrap();
            assert_eq!(written, text);
        }
    }

    #[test]
    fn invalid_and_unsupported_mounts_are_rejected() {
        assert_eq!(
            mount(json!({"Type": "npipe"})),
            Err(ConvertError::invalid("invalid mount type: \"npipe\""))
        );
        assert_eq!(
            mount(json!({"Target": "/b", "ImageOptions": {"Subpath": "a"}})),
            Err(ConvertError::unsupported("ImageOptions of mount /b"))
        );
        assert!(mount(json!({"ImageOptions": {"Subpath": ""}})).is_ok());
    }

    #[test]
    fn a_health_check_interval_is_zero_or_at_least_a_millisecond() {
        let interval = |nanos: i64| {
            let check = HealthConfig {
                interval: Some(nanos),
                ..HealthConfig::default()
            };
            v1::HealthConfig::try_from(check).map(|check| check.interval)
        };
        assert_eq!(interval(0), Ok(None));
        assert_eq!(interval(1_000_000), Ok(Some(span(1_000_000))));
        assert!(interval(999_999).is_err() && interval(-1).is_err());
    }

    #[test]
    fn malformed_tmpfs_options_are_rejected() {
        for options in [
            "[[]]",
            r#"[["uid","1","2"]]"#,
            r#"[["exec,dev"]]"#,
            r#"[["bind"]]"#,
        ] {
            let json = format!(r#"{{"Type":"tmpfs","TmpfsOptions":{{"Options":{options}}}}}"#);
            let mount: Mount = serde_json::from_str(&json).unwrap();
            let error = v1::Mount::try_from(mount).unwrap_err().to_string();
            assert!(error.starts_with("invalid tmpfs option"), "{error}");
        }
    }
}
