//! Types that several kinds of swarm object share.

use serde::{Deserialize, Serialize};
use swarm_proto::v1;

use crate::time::time;

/// The fields that every object starts with.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Meta {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
}

impl Meta {
    pub(super) fn new(id: &str, meta: Option<&v1::Meta>) -> Self {
        let meta = meta.copied().unwrap_or_default();
        Self {
            id: id.to_owned(),
            version: Version {
                index: meta.version.map_or(0, |version| version.index),
            },
            created_at: time(meta.created_at.as_ref()),
            updated_at: time(meta.updated_at.as_ref()),
        }
    }
}

/// The version of an object, or the number of a job's run.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Version {
    pub index: u64,
}

/// An object without fields: `{}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Empty {}

/// A reference to a driver.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DriverName {
    pub name: String,
}

/// The response to the creation of a secret or a config.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Created {
    #[serde(rename = "ID")]
    pub id: String,
}
