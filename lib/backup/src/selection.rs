//! Decides which volumes are backed up with the cluster, and what labels ask of a backup.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::defaults::{BACKUP_AFTER_LABEL, BACKUP_BEFORE_LABEL, BACKUP_PAUSE_LABEL};
use swarm_proto::v1::{BackupConsistency, ClusterVolume, Node, Service, Task, VolumeScope};

/// With the value "false" on a volume or a service, excludes the volume unless it is named.
const INCLUDE_LABEL: &str = "swarm.backup";

type Labels = BTreeMap<String, String>;

fn is_false(labels: &Labels, key: &str) -> bool {
    labels.get(key).is_some_and(|value| value == "false")
}

/// Returns what the labels of a service or container ask for, if they say anything about it.
#[must_use]
pub fn consistency(labels: &Labels) -> Option<BackupConsistency> {
    let asked = BackupConsistency {
        before: labels.get(BACKUP_BEFORE_LABEL).cloned().unwrap_or_default(),
        after: labels.get(BACKUP_AFTER_LABEL).cloned().unwrap_or_default(),
        no_pause: is_false(labels, BACKUP_PAUSE_LABEL),
    };
    (asked != BackupConsistency::default()).then_some(asked)
}

/// Returns why the volume's data cannot be read at present. `node` is its node, if still a member.
#[must_use]
pub fn unavailable(volume: &ClusterVolume, node: Option<&Node>) -> Option<&'static str> {
    match node {
        None => Some("its node is no longer in the swarm"),
        Some(node) if !node.is_ready() => Some("its node is not Ready"),
        Some(_) if volume.missing => Some("its node no longer has it"),
        Some(_) => None,
    }
}

/// Returns the hostnames of the nodes that are too old, sorted. They may not have reported their
/// volumes, which no [`Selection`] then includes.
pub fn unreported<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Vec<&'a str> {
    let old = nodes.into_iter().filter(|node| node.is_too_old());
    let mut hostnames: Vec<&str> = old.map(Node::hostname).collect();
    hostnames.sort_unstable();
    hostnames
}

/// Describes the service's data in bind mounts, which no backup includes, unless a label excludes the
/// service anyway.
pub fn omitted_binds<'a>(
    service: &Service,
    tasks: impl IntoIterator<Item = &'a Task>,
) -> Vec<String> {
    let binds = service.local_directories(tasks).into_iter();
    let binds = binds.filter(|_| !is_false(service.labels(), INCLUDE_LABEL));
    binds
        .map(|it| format!("{} of service {}", it.source, service.name()))
        .collect()
}

/// The volumes that a backup of the cluster covers.
#[derive(Debug, Default)]
pub struct Selection<'a> {
    /// The volumes, each with the reason why it cannot be read, if there is one.
    pub volumes: Vec<(&'a ClusterVolume, Option<&'static str>)>,
    /// The requested names that no volume has.
    pub unknown: Vec<&'a str>,
}

/// Selects the volumes with these `names` and their slots' kept volumes, or, without names, all local
/// volumes that no label excludes. A shared volume is read on one node only.
pub fn select<'a>(
    names: &'a [String],
    volumes: impl IntoIterator<Item = &'a ClusterVolume>,
    services: impl IntoIterator<Item = &'a Service>,
    node: impl Fn(&str) -> Option<&'a Node>,
) -> Selection<'a> {
    let excludes = |labels: &Labels| is_false(labels, INCLUDE_LABEL);
    let is_excluded: BTreeMap<&str, bool> = services
        .into_iter()
        .map(|service| (service.name(), excludes(service.labels())))
        .collect();
    let is_default = |volume: &ClusterVolume| {
        // One service cannot exclude a volume that another service needs.
        let mut users = volume.bindings.iter().map(|slot| &*slot.service_name);
        volume.scope() == VolumeScope::Local
            && !volume.details.iter().any(|known| excludes(&known.labels))
            && (volume.bindings.is_empty()
                || users.any(|name| is_excluded.get(name) != Some(&true)))
    };
    let volumes = Vec::from_iter(volumes);
    let is_named = |volume: &ClusterVolume| names.iter().any(|name| name == volume.name());
    // No name in the service's spec selects a kept volume, so it follows the slot's other data.
    let is_kept_with_named = |kept: &ClusterVolume| {
        let named = volumes.iter().filter(|it| is_named(it));
        let mut slots = named.flat_map(|it| &it.bindings);
        kept.kept_for().is_some() && slots.any(|it| kept.is_bound_to(&it.service_name, it.slot))
    };
    let mut chosen = Vec::new();
    for &volume in volumes.iter().filter(|it| !it.is_directory()) {
        let is_wanted = if names.is_empty() {
            is_default(volume)
        } else {
            is_named(volume) || is_kept_with_named(volume)
        };
        let node = node(&volume.node_id);
        // A lost volume that no slot waits for is not a failure of every later backup. A global
        // service has no slot on a removed node.
        let is_unused = volume.bindings.iter().all(|it| {
            !is_excluded.contains_key(&*it.service_name) || (it.slot == 0 && node.is_none())
        });
        let is_abandoned = (node.is_none() || volume.missing) && is_unused;
        if is_wanted && !is_abandoned {
            chosen.push((volume, unavailable(volume, node)));
        }
    }
    chosen.sort_by_key(|&(volume, problem)| (volume.name(), problem.is_some(), &volume.id));
    let mut shared = BTreeSet::new();
    chosen.retain(|&(one, _)| one.scope() != VolumeScope::Shared || shared.insert(one.name()));
    let is_unknown = |name: &&str| chosen.iter().all(|(volume, _)| volume.name() != *name);
    Selection {
        unknown: names
            .iter()
            .map(String::as_str)
            .filter(is_unknown)
            .collect(),
        volumes: chosen,
    }
}

/// Volumes that a schedule names, and that one without names would omit: shared or excluded ones.
#[derive(Debug, thiserror::Error)]
#[error(
    "the present schedule names volumes that are not backed up by default ({}): to keep them, name each volume to back up with --volume; to back up all local volumes instead, add --volumes",
    .0.join(", ")
)]
pub struct Dropped(Vec<String>);

/// Checks that the default selection has every volume that a `former` schedule selects by name.
///
/// # Errors
/// Fails with the names of those that it lacks.
pub fn check_default_covers<'a>(
    former: &'a [String],
    volumes: impl IntoIterator<Item = &'a ClusterVolume> + Clone,
    services: impl IntoIterator<Item = &'a Service> + Clone,
    node: impl Fn(&str) -> Option<&'a Node>,
) -> Result<(), Dropped> {
    let default = select(&[], volumes.clone(), services.clone(), &node).volumes;
    let covered = BTreeSet::from_iter(default.iter().map(|(it, _)| (it.name(), &it.node_id)));
    let mut lacking = select(former, volumes, services, &node).volumes;
    lacking.retain(|(it, _)| !covered.contains(&(it.name(), &it.node_id)));
    let names = BTreeSet::from_iter(lacking.iter().map(|(it, _)| it.name().to_owned()));
    if names.is_empty() {
        Ok(())
    } else {
        Err(Dropped(names.into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::level;
    use swarm_proto::v1::{
        Annotations, NodeDescription, NodeState, NodeStatus, ServiceSpec, VolumeBinding,
        VolumeDetails,
    };

    use super::*;

    fn volume(name: &str, node: &str, scope: VolumeScope, users: &[&str]) -> ClusterVolume {
        let binding = |name: &&str| VolumeBinding {
            service_name: (*name).to_owned(),
            slot: u64::from(*name != "global"),
            ..VolumeBinding::default()
        };
        ClusterVolume {
            node_id: node.to_owned(),
            bindings: users.iter().map(binding).collect(),
            details: Some(VolumeDetails {
                name: name.to_owned(),
                scope: scope.into(),
                ..VolumeDetails::default()
            }),
            ..ClusterVolume::default()
        }
    }

    #[test]
    fn local_volumes_are_selected_unless_excluded_or_abandoned() {
        use VolumeScope::{Local, Shared};
        let volumes = [
            volume("both", "up", Local, &["cache", "db"]),
            volume("cached", "up", Local, &["cache"]),
            volume("logs", "gone", Local, &["global"]),
            volume("lost", "gone", Local, &["db"]),
            volume("nfs", "up", Shared, &[]),
            volume("nfs", "up", Shared, &[]),
            volume("old", "gone", Local, &[]),
            volume("of-removed", "gone", Local, &["removed"]),
            volume("unused", "up", Local, &[]),
        ];
        let services = [("cache", "false"), ("db", "true")].map(|(name, is_included)| Service {
            spec: Some(ServiceSpec {
                annotations: Some(Annotations {
                    name: name.to_owned(),
                    labels: [(INCLUDE_LABEL.to_owned(), is_included.to_owned())].into(),
                }),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        });
        let up = Node {
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        };
        let names = ["cached", "nfs", "typo"].map(str::to_owned);
        let node = |id: &str| (id == "up").then_some(&up);
        let all = select(&[], &volumes, &services, node).volumes;
        let all = all.iter().map(|(one, why)| (one.name(), why.is_some()));
        assert!(all.eq([("both", false), ("lost", true), ("unused", false)]));
        let named = select(&names, &volumes, &services, node);
        let found = named.volumes.iter().map(|(one, _)| one.name());
        assert!(found.eq(["cached", "nfs"]));
        assert_eq!(named.unknown, ["typo"]);

        let dropped = check_default_covers(&names, &volumes, &services, node);
        assert_eq!(dropped.unwrap_err().0, ["cached", "nfs"]);
        for harmless in [&[][..], &["both".to_owned(), "typo".to_owned()]] {
            assert!(check_default_covers(harmless, &volumes, &services, node).is_ok());
        }
    }

    #[test]
    fn nodes_that_are_too_old_are_named() {
        let nodes = [("new", level::PREVIOUS), ("old", level::PREVIOUS - 1)];
        let nodes = nodes.map(|(hostname, feature_level)| Node {
            description: Some(NodeDescription {
                hostname: hostname.to_owned(),
                feature_level,
                ..NodeDescription::default()
            }),
            ..Node::default()
        });
        assert_eq!(unreported(&nodes), ["old"]);
    }
}
