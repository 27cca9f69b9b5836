//! The cluster, and the request bodies of `docker swarm`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::{defaults, v1};

use super::extra::{self, WithExtra};
use super::meta::{Empty, Meta};
use super::tls::TlsInfo;
use crate::common::{ConvertError, read};
use crate::serialize::non_default;
use crate::time::{nanos, nonzero_span, std_nanos};

/// Docker's defaults for the Raft settings that have no protobuf field. These settings have no
/// effect. `inspect` shows the defaults unless a client has stored other values in `docker_extra`.
const RAFT_DEFAULTS: &str = r#"{"Raft": {
    "KeepOldSnapshots": 0, "LogEntriesForSlowFollowers": 500, "ElectionTick": 10, "HeartbeatTick": 1
}}"#;

/// The cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Cluster {
    #[serde(flatten)]
    pub meta: Meta,
    pub spec: WithExtra<ClusterSpec>,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    pub root_rotation_in_progress: bool,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u32,
    pub data_path_port: u32,
    /// The join tokens. Omitted from `docker info`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
}

/// The tokens with which nodes join.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

impl From<&v1::Cluster> for Cluster {
    fn from(cluster: &v1::Cluster) -> Self {
        let spec = cluster.spec.clone().unwrap_or_default();
        let ca = cluster.root_ca.clone().unwrap_or_default();
        let issuer = ca.next.as_ref().map_or(&ca.digest, |next| &next.digest);
        Self {
            meta: Meta::new(&cluster.id, cluster.meta.as_ref()),
            spec: WithExtra::new((&spec).into(), &spec.docker_extra).with_defaults(RAFT_DEFAULTS),
            tls_info: TlsInfo::new(&ca, issuer, &ca.digest),
            root_rotation_in_progress: ca.next.is_some(),
            default_addr_pool: cluster.default_addr_pool.clone(),
            subnet_size: cluster.subnet_size,
            data_path_port: cluster.data_path_port,
            join_tokens: None,
        }
    }
}

/// The cluster's settings that have a protobuf field. The others are kept in `docker_extra`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub orchestration: OrchestrationConfig,
    pub raft: RaftConfig,
    pub dispatcher: DispatcherConfig,
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    #[serde(skip_deserializing)]
    pub task_defaults: Empty,
    pub encryption_config: EncryptionConfig,
}

/// Settings of the orchestrator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OrchestrationConfig {
    pub task_history_retention_limit: Option<i64>,
}

/// Settings of Raft.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftConfig {
    pub snapshot_interval: u64,
}

/// Settings of the dispatcher. The period is in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DispatcherConfig {
    pub heartbeat_period: i64,
}

/// Settings of the certificate authority. The expiry is in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    pub node_cert_expiry: i64,
    /// Unsupported; rejected unless empty.
    #[serde(rename = "ExternalCAs", skip_serializing)]
    pub external_cas: Vec<Value>,
    #[serde(rename = "SigningCACert", skip_serializing)]
    pub signing_ca_cert: String,
    #[serde(rename = "SigningCAKey", skip_serializing)]
    pub signing_ca_key: String,
}

/// Settings of encryption at rest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    pub auto_lock_managers: bool,
}

/// Converts the spec in a request. Missing and zero values become defaults, and unknown fields are
/// preserved in `docker_extra`. The root CA is returned separately and is not stored in the spec.
///
/// # Errors
/// Fails if a field has the wrong type or requests an unsupported feature.
pub fn spec_from_request(
    mut body: Value,
) -> Result<(v1::ClusterSpec, v1::RotateRootRequest), ConvertError> {
    let given: ClusterSpec = read(body.clone())?;
    let root = v1::RotateRootRequest {
        cert_pem: given.ca_config.signing_ca_cert.clone().into(),
        key_pem: given.ca_config.signing_ca_key.clone().into(),
    };
    let mut spec = v1::ClusterSpec::try_from(given)?;
    if let Some(body) = body.as_object_mut() {
        body.retain(|key, _| !key.eq_ignore_ascii_case("EncryptionConfig"));
        for (key, value) in body {
            if let Some(ca) = value
                .as_object_mut()
                .filter(|_| key.eq_ignore_ascii_case("CAConfig"))
            {
                ca.retain(|key, _| !key.to_ascii_lowercase().starts_with("signingca"));
            }
        }
    }
    spec.docker_extra = extra::extract(&body, &ClusterSpec::from(&spec));
    Ok((spec, root))
}

/// Returns the counter `CAConfig.ForceRotate`, which clients change to request a new root CA.
#[must_use]
pub fn force_rotate(spec: &v1::ClusterSpec) -> Value {
    extra::parse(&spec.docker_extra)["CAConfig"]["ForceRotate"].clone()
}

fn name_or_default(name: String) -> String {
    if name.is_empty() {
        "default".to_owned()
    } else {
        name
    }
}

impl From<&v1::ClusterSpec> for ClusterSpec {
    fn from(spec: &v1::ClusterSpec) -> Self {
        let v1::Annotations { name, labels } = spec.annotations.clone().unwrap_or_default();
        let history = spec.task_history_limit.unwrap_or(defaults::TASK_HISTORY);
        Self {
            name: name_or_default(name),
            labels,
            orchestration: OrchestrationConfig {
                task_history_retention_limit: Some(i64::try_from(history).unwrap_or(i64::MAX)),
            },
            raft: RaftConfig {
                snapshot_interval: spec
                    .snapshot_interval
                    .unwrap_or(defaults::SNAPSHOT_INTERVAL),
            },
            dispatcher: DispatcherConfig {
                heartbeat_period: spec
                    .heartbeat_period
                    .as_ref()
                    .map_or(std_nanos(defaults::HEARTBEAT), nanos),
            },
            ca_config: CaConfig {
                node_cert_expiry: spec
                    .node_cert_expiry
                    .as_ref()
                    .map_or(std_nanos(defaults::NODE_CERT_LIFE), nanos),
                ..CaConfig::default()
            },
            task_defaults: Empty {},
            encryption_config: EncryptionConfig {
                auto_lock_managers: spec.autolock,
            },
        }
    }
}

impl TryFrom<ClusterSpec> for v1::ClusterSpec {
    type Error = ConvertError;

    fn try_from(spec: ClusterSpec) -> Result<Self, ConvertError> {
        if !spec.ca_config.external_cas.is_empty() {
            return Err(ConvertError::unsupported("an external CA"));
        }
        let history = spec
            .orchestration
            .task_history_retention_limit
            .map(u64::try_from)
            .transpose()
            .map_err(|_| ConvertError::invalid("TaskHistoryRetentionLimit must not be negative"))?;
        Ok(Self {
            annotations: Some(v1::Annotations {
                name: name_or_default(spec.name),
                labels: spec.labels,
            }),
            task_history_limit: history,
            heartbeat_period: nonzero_span(spec.dispatcher.heartbeat_period),
            node_cert_expiry: nonzero_span(spec.ca_config.node_cert_expiry),
            snapshot_interval: non_default(spec.raft.snapshot_interval),
            autolock: spec.encryption_config.auto_lock_managers,
            ..Self::default()
        })
    }
}

/// The request body of `swarm init`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Init {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub data_path_port: u32,
    pub force_new_cluster: bool,
    /// The cluster spec as raw JSON, to be converted by [`spec_from_request`].
    pub spec: Value,
    pub auto_lock_managers: bool,
    pub availability: String,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u32,
}

/// The request body of `swarm join`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Join {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub remote_addrs: Vec<String>,
    pub join_token: String,
    pub availability: String,
}

/// The request body of `swarm unlock`, and the response to `swarm unlock-key`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockKey {
    pub unlock_key: String,
}
