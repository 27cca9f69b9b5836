//! Resource limits and reservations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use swarm_proto::v1;

use crate::common::ConvertError;
use crate::serialize::is_default;

/// A task's limits and reservations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResourceRequirements {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<Resources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reservations: Option<Resources>,
    /// The swap in addition to the memory limit; -1 = unlimited. The stored limit is their sum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swap_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_swappiness: Option<i64>,
}

/// An amount of resources.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resources {
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
    pub nano_cpus: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub pids: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub generic_resources: Vec<GenericResource>,
}

/// A user-defined node resource that tasks reserve exclusively.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GenericResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_resource_spec: Option<NamedResource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discrete_resource_spec: Option<DiscreteResource>,
}

/// A generic resource identified by name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedResource {
    pub kind: String,
    pub value: String,
}

/// A number of units of a generic resource.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiscreteResource {
    pub kind: String,
    pub value: i64,
}

impl From<v1::Resources> for Resources {
    fn from(resources: v1::Resources) -> Self {
        Self {
            nano_cpus: resources.nano_cpus,
            memory_bytes: resources.memory_bytes,
            ..Self::default()
        }
    }
}

impl From<&Resources> for v1::Resources {
    fn from(resources: &Resources) -> Self {
        Self {
            nano_cpus: resources.nano_cpus,
            memory_bytes: resources.memory_bytes,
        }
    }
}

impl From<&ResourceRequirements> for v1::ResourceRequirements {
    fn from(requirements: &ResourceRequirements) -> Self {
        let limits = requirements.limits.as_ref();
        Self {
            limits: limits.map(Into::into),
            reservations: requirements.reservations.as_ref().map(Into::into),
            pids_limit: limits.map_or(0, |limits| limits.pids),
        }
    }
}

impl ResourceRequirements {
    /// Collects the resource settings of a task template. Returns `None` if it has none.
    pub(super) fn of(spec: &v1::TaskSpec) -> Option<Self> {
        let swap = spec.host.as_ref().and_then(|host| host.limits.as_ref());
        if spec.resources.is_none() && spec.generic_resources.is_empty() && swap.is_none() {
            return None;
        }
        let given = spec.resources.unwrap_or_default();
        let mut limits = given.limits.map(Resources::from);
        if given.pids_limit != 0 {
            limits.get_or_insert_default().pids = given.pids_limit;
        }
        let mut reservations = given.reservations.map(Resources::from);
        for (kind, count) in &spec.generic_resources {
            let resource = GenericResource {
                named_resource_spec: None,
                discrete_resource_spec: Some(DiscreteResource {
                    kind: kind.clone(),
                    value: i64::try_from(*count).unwrap_or(i64::MAX),
                }),
            };
            reservations
                .get_or_insert_default()
                .generic_resources
                .push(resource);
        }
        let memory = given.limits.map_or(0, |limits| limits.memory_bytes);
        Some(Self {
            limits,
            reservations,
            swap_bytes: match swap.map_or(0, |swap| swap.memory_swap) {
                0 => None,
                ..0 => Some(-1),
                both => Some(both.saturating_sub(memory).max(0)),
            },
            memory_swappiness: swap.and_then(|swap| swap.memory_swappiness),
        })
    }

    /// Returns the reserved generic resources, as counts by kind. Fails for a named resource.
    pub(super) fn generic_counts(&self) -> Result<BTreeMap<String, u64>, ConvertError> {
        let mut counts = BTreeMap::<String, u64>::new();
        for resource in self
            .reservations
            .iter()
            .flat_map(|part| &part.generic_resources)
        {
            let Some(discrete) = &resource.discrete_resource_spec else {
                let named = resource.named_resource_spec.as_ref();
                let kind = named.map_or("", |named| &named.kind);
                return Err(ConvertError::invalid(format!(
                    "invalid generic-resource request `{kind}`, Named Generic Resources is not supported for service create or update"
                )));
            };
            let count = counts.entry(discrete.kind.clone()).or_default();
            *count = count.saturating_add(u64::try_from(discrete.value).unwrap_or(0));
        }
        Ok(counts)
    }

    /// Returns the swap settings, if there are any. Fails for a swap limit without a memory limit.
    pub(super) fn swap(&self) -> Result<Option<v1::CpuMemoryOptions>, ConvertError> {
        let memory = self.limits.as_ref().map_or(0, |limits| limits.memory_bytes);
        let memory_swap = match self.swap_bytes {
            None => 0,
            Some(..0) => -1,
            Some(swap) if memory > 0 => memory.saturating_add(swap),
            Some(_) => {
                return Err(ConvertError::invalid(
                    "a swap limit needs a memory limit: add --limit-memory, or remove --memory-swap",
                ));
            }
        };
        let is_set = self.swap_bytes.is_some() || self.memory_swappiness.is_some();
        Ok(is_set.then(|| v1::CpuMemoryOptions {
            memory_swap,
            memory_swappiness: self.memory_swappiness,
            ..v1::CpuMemoryOptions::default()
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn swap_is_in_addition_to_the_memory_limit() {
        for (swap, both) in [(0, 200), (50, 250), (-1, -1)] {
            let sent = json!({"Limits": {"MemoryBytes": 200}, "SwapBytes": swap});
            let sent: ResourceRequirements = serde_json::from_value(sent).unwrap();
            let limits = sent.swap().unwrap();
            assert_eq!(limits.as_ref().unwrap().memory_swap, both);
            let stored = v1::TaskSpec {
                resources: Some((&sent).into()),
                host: Some(v1::HostOptions {
                    limits,
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(ResourceRequirements::of(&stored), Some(sent));
        }
        let alone: ResourceRequirements = serde_json::from_value(json!({"SwapBytes": 0})).unwrap();
        assert!(alone.swap().is_err());
    }
}
