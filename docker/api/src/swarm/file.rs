//! Secrets and configs, which have the same fields.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::v1;

use super::meta::{DriverName, Meta};
use crate::common::{ConvertError, reject_if_set};
use crate::serialize::is_default;

/// A secret or a config.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct File {
    #[serde(flatten)]
    pub meta: Meta,
    pub spec: FileSpec,
}

/// The spec of a secret or a config.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The content, in base64. Managers never return a secret's data.
    #[serde(skip_serializing_if = "is_default")]
    pub data: String,
    /// Unsupported; rejected unless empty.
    #[serde(skip_serializing)]
    pub driver: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<DriverName>,
}

impl File {
    /// Builds a secret or a config from its protobuf ID, metadata and spec.
    #[must_use]
    pub fn new(id: &str, meta: Option<&v1::Meta>, spec: Option<&v1::FileSpec>) -> Self {
        Self {
            meta: Meta::new(id, meta),
            spec: spec.map(Into::into).unwrap_or_default(),
        }
    }
}

impl From<&v1::Secret> for File {
    fn from(secret: &v1::Secret) -> Self {
        Self::new(&secret.id, secret.meta.as_ref(), secret.spec.as_ref())
    }
}

impl From<&v1::Config> for File {
    fn from(config: &v1::Config) -> Self {
        Self::new(&config.id, config.meta.as_ref(), config.spec.as_ref())
    }
}

impl From<&v1::FileSpec> for FileSpec {
    fn from(spec: &v1::FileSpec) -> Self {
        let v1::Annotations { name, labels } = spec.annotations.clone().unwrap_or_default();
        Self {
            name,
            labels,
            data: BASE64_STANDARD.encode(&spec.data),
            driver: Value::Null,
            templating: (!spec.template_driver.is_empty()).then(|| DriverName {
                name: spec.template_driver.clone(),
            }),
        }
    }
}

impl TryFrom<FileSpec> for v1::FileSpec {
    type Error = ConvertError;

    fn try_from(spec: FileSpec) -> Result<Self, ConvertError> {
        reject_if_set("a secret driver", &spec.driver)?;
        let data = BASE64_STANDARD.decode(&spec.data).map_err(|_| {
            // The decoder's message quotes a byte of the secret.
            ConvertError::invalid(
                "invalid base64 in the Data field: use the standard alphabet, with padding",
            )
        })?;
        Ok(Self {
            annotations: Some(v1::Annotations {
                name: spec.name,
                labels: spec.labels,
            }),
            data: data.into(),
            template_driver: spec.templating.unwrap_or_default().name,
        })
    }
}
