//! Finds the nodes that a slot without volumes of its own prefers: those that hold volumes with the
//! names that it mounts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::time::since_epoch;
use swarm_store::State;

use super::Scheduler;
use crate::scheduler::HashMap;
use crate::scheduler::volume_affinity::copies::{has_local_data, has_service};

/// For each volume name, the number of live tasks that mount it, by node index. This covers the
/// time between a task's assignment and the creation of its volume's record.
#[derive(Debug, Default)]
pub(super) struct Mounted(HashMap<String, HashMap<u32, u32>>);

impl Mounted {
    pub(super) fn add(&mut self, names: &[String], node: u32) {
        for name in names {
            let nodes = self.0.entry(name.clone()).or_default();
            *nodes.entry(node).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, names: &[String], node: u32) {
        for name in names {
            let Some(nodes) = self.0.get_mut(name) else {
                continue;
            };
            match nodes.get_mut(&node) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(nodes.remove(&node)),
            }
            if nodes.is_empty() {
                self.0.remove(name);
            }
        }
    }

    pub(super) fn nodes(&self, name: &str) -> impl Iterator<Item = u32> + use<'_> {
        self.0
            .get(name)
            .into_iter()
            .flat_map(HashMap::keys)
            .copied()
    }
}

/// How likely a copy is the one that the user means. Fields are compared in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Merit {
    /// A slot of a service other than a job is bound to the copy.
    has_service: bool,
    in_use: bool,
    /// The copy was not created empty while another one existed.
    is_original: bool,
    last_used: Duration,
}

impl Scheduler {
    /// Returns the indexes of the nodes that hold local volumes with these names, best first.
    pub(super) fn holders(&self, state: &State, names: &[String]) -> Vec<u32> {
        let mut nodes: BTreeMap<u32, (usize, Merit)> = BTreeMap::new();
        for (node, merit) in names.iter().flat_map(|name| self.copies(state, name)) {
            let (count, best) = nodes.entry(node).or_default();
            (*count, *best) = (*count + 1, merit.max(*best));
        }
        let mut nodes: Vec<_> = nodes.into_iter().collect();
        nodes.sort_by_key(|(_, rank)| Reverse(*rank));
        nodes.into_iter().map(|(node, _)| node).collect()
    }

    /// Returns the local volumes of this name that exist or are about to, by node index.
    fn copies(&self, state: &State, name: &str) -> BTreeMap<u32, Merit> {
        let unrecorded = Merit {
            has_service: false,
            in_use: true,
            is_original: state.volumes_named(name).next().is_none(),
            last_used: Duration::ZERO,
        };
        let nodes = self.mounted.nodes(name);
        let mut copies: BTreeMap<u32, Merit> = nodes.map(|node| (node, unrecorded)).collect();
        for volume in state.volumes_named(name) {
            let node = self.by_id.get(volume.node_id.as_str());
            let (Some(node), Some(details)) = (node, &volume.details) else {
                continue;
            };
            let is_mounted = copies.remove(node).is_some();
            if has_local_data(volume) && !volume.missing {
                let merit = Merit {
                    has_service: has_service(state, volume),
                    in_use: details.in_use || is_mounted,
                    is_original: volume.created_beside.is_empty(),
                    last_used: details
                        .last_used_at
                        .as_ref()
                        .map_or(Duration::ZERO, since_epoch),
                };
                copies.insert(*node, merit);
            }
        }
        copies
    }
}
