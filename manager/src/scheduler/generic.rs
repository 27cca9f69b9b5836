//! Allocates generic resources such as GPUs, which are either counted or individually named.

use std::collections::BTreeMap;

use swarm_proto::generic_resources::{DEVICES_ALLOWED, names};
use swarm_proto::privileges;
use swarm_proto::v1::{Cluster, GenericResource, Node};

/// The resources assigned to one task, by kind: comma-separated names, or a count.
pub(crate) type Given = BTreeMap<String, String>;

/// The resources that a node's tasks hold, by kind.
#[derive(Debug, Default)]
pub(crate) struct InUse(BTreeMap<String, Vec<String>>);

impl InUse {
    pub(crate) fn hold(&mut self, given: &Given) {
        for (kind, what) in given {
            self.0.entry(kind.clone()).or_default().push(what.clone());
        }
    }

    pub(crate) fn release(&mut self, given: &Given) {
        for (kind, what) in given {
            if let Some(held) = self.0.get_mut(kind)
                && let Some(at) = held.iter().position(|held| held == what)
            {
                held.swap_remove(at);
            }
        }
    }

    /// Returns the number of free resources of a kind on the node.
    pub(crate) fn free(&self, node: &Node, kind: &str) -> u64 {
        let Some(all) = of_kind(node, kind) else {
            return 0;
        };
        if all.names.is_empty() {
            all.count.saturating_sub(self.counted(kind))
        } else {
            self.free_names(all, kind).count() as u64
        }
    }

    /// Chooses the wanted resources from the free ones; `None` if there are too few.
    pub(crate) fn choose(&self, node: &Node, wanted: &BTreeMap<String, u64>) -> Option<Given> {
        let mut given = Given::new();
        for (kind, &count) in wanted.iter().filter(|(_, count)| **count > 0) {
            if self.free(node, kind) < count {
                return None;
            }
            let all = of_kind(node, kind)?;
            let what = if all.names.is_empty() {
                count.to_string()
            } else {
                let count = usize::try_from(count).unwrap_or(usize::MAX);
                let names: Vec<&str> = self.free_names(all, kind).take(count).collect();
                names.join(",")
            };
            given.insert(kind.clone(), what);
        }
        Some(given)
    }

    fn held(&self, kind: &str) -> impl Iterator<Item = &str> {
        let held = self.0.get(kind).into_iter().flatten();
        held.map(String::as_str)
    }

    fn counted(&self, kind: &str) -> u64 {
        self.held(kind)
            .filter_map(|held| held.parse::<u64>().ok())
            .sum()
    }

    fn free_names<'a>(
        &'a self,
        all: &'a GenericResource,
        kind: &'a str,
    ) -> impl Iterator<Item = &'a str> {
        let is_free = |name: &&String| {
            let mut held = self.held(kind).flat_map(|held| held.split(','));
            !held.any(|held| held == name.as_str())
        };
        all.names.iter().filter(is_free).map(String::as_str)
    }
}

/// Lets the node add the CDI devices of the named resources in `given`, if the cluster allows GPUs.
pub(crate) fn allow_devices(cluster: Option<&Cluster>, given: &mut Given) {
    let has_names = given.values().any(|what| names(what).next().is_some());
    if has_names && privileges::is_allowed(cluster, "gpus") {
        given.insert(DEVICES_ALLOWED.to_owned(), String::new());
    }
}

fn of_kind<'a>(node: &'a Node, kind: &str) -> Option<&'a GenericResource> {
    let all = node.description.iter().flat_map(|d| &d.generic_resources);
    all.into_iter().find(|resource| resource.kind == kind)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ClusterSpec, NodeDescription};

    use super::*;

    #[test]
    fn each_resource_is_assigned_once() {
        let resource = |kind: &str, names: &[&str], count| GenericResource {
            kind: kind.to_owned(),
            names: names.iter().map(|&name| name.to_owned()).collect(),
            count,
        };
        let node = Node {
            description: Some(NodeDescription {
                generic_resources: vec![
                    resource("gpu", &["a", "b", "c"], 0),
                    resource("ssd", &[], 3),
                ],
                ..NodeDescription::default()
            }),
            ..Node::default()
        };
        let wanted = BTreeMap::from([("gpu".to_owned(), 2), ("ssd".to_owned(), 2)]);
        let mut in_use = InUse::default();
        let first = in_use.choose(&node, &wanted).unwrap();
        assert_eq!((first["gpu"].as_str(), first["ssd"].as_str()), ("a,b", "2"));
        in_use.hold(&first);
        assert_eq!(
            (in_use.free(&node, "gpu"), in_use.free(&node, "ssd")),
            (1, 1)
        );
        assert_eq!(in_use.choose(&node, &wanted), None);
        in_use.release(&first);
        assert_eq!(in_use.choose(&node, &wanted), Some(first));
        assert_eq!(in_use.free(&node, "fpga"), 0);
    }

    #[test]
    fn devices_need_a_named_resource_and_the_allowance() {
        let is_allowed = |what: &str, allowed: &str| {
            let cluster = Cluster {
                spec: Some(ClusterSpec {
                    allowed: vec![allowed.to_owned()],
                    ..ClusterSpec::default()
                }),
                ..Cluster::default()
            };
            let mut given = Given::from([("gpu".to_owned(), what.to_owned())]);
            allow_devices(Some(&cluster), &mut given);
            given.contains_key(DEVICES_ALLOWED)
        };
        assert!(is_allowed("a,b", "gpus"));
        assert!(!is_allowed("2", "gpus"));
        assert!(!is_allowed("a", "device"));
    }
}
