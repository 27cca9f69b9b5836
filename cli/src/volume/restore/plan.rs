//! Decides on which node a backup is restored, and which volume's slots it takes over.

use std::collections::BTreeSet;

use swarm_backup::directory::Stored;
use swarm_proto::v1::{ClusterVolume, Node, NodeAvailability};

use crate::failure::Result;
use crate::volume::inventory::{hostname, refers_to_node};
use crate::volume::locations::{Locations, hostnames};

#[derive(Debug)]
pub(super) struct Target<'a> {
    pub node_id: String,
    /// The volume whose slots use the restored one from now on.
    pub stands_in_for: Option<&'a ClusterVolume>,
}

/// What to do with one backup of a directory.
#[derive(Debug)]
pub(super) enum Choice<'a> {
    Restore(Target<'a>),
    Skip(String),
    /// Every node that could take the volume has one of its name.
    NoNode,
}

/// Plans the restore of the volume `name`. `node` is the ID of the node that the user has chosen.
pub(super) fn one<'a>(
    known: &'a Locations,
    name: &'a str,
    node: Option<&str>,
    from: Option<&str>,
) -> Result<Target<'a>> {
    let mut all: Vec<&ClusterVolume> = known.named(name).collect();
    if let Some(from) = from {
        all.retain(|one| refers_to_node(from, &one.node_id, &one.hostname));
        if all.is_empty() {
            return Err(format!("this node knows of no volume {name} on node {from}").into());
        }
    }
    let is_up =
        |volume: &ClusterVolume| known.nodes.get(&volume.node_id).is_some_and(Node::is_ready);
    let node_id = match (node, &all[..]) {
        (Some(node), _) => node,
        (None, [holder]) if is_up(holder) => &holder.node_id,
        (None, [_, _, ..]) if all.iter().any(|one| is_up(one)) => {
            let nodes = hostnames(&all);
            let text = format!("several nodes have a volume {name}: choose with --node ({nodes})");
            return Err(text.into());
        }
        // A new host with the name of the lost one is the likeliest to meet the same constraints.
        (None, [lost]) => (known.nodes.values())
            .find(|host| host.is_ready() && host.hostname() == lost.hostname)
            .map_or(&known.own.node_id, |host| &host.id),
        (None, _) => &known.own.node_id,
    };
    let is_replaced = |one: &ClusterVolume| one.node_id == node_id && !one.missing;
    // Replacing a volume that has slots concerns no other volume, unless the user says so.
    let has_slots = (all.iter()).any(|one| is_replaced(one) && !one.bindings.is_empty());
    all.retain(|one| {
        let is_lost = !has_slots && known.problem(one).is_some();
        (is_lost || from.is_some()) && !is_replaced(one) && can_follow(known, one, node_id)
    });
    let host = hostname(&known.nodes, node_id);
    if all.iter().any(|one| one.hostname == host) {
        all.retain(|one| one.hostname == host);
    }
    if all.len() > 1 {
        let nodes = hostnames(&all);
        return Err(format!(
            "slots wait for several volumes named {name}: choose the one to restore with --from ({nodes})"
        )
        .into());
    }
    Ok(Target {
        node_id: node_id.to_owned(),
        stands_in_for: all.pop(),
    })
}

/// Whether the volume has a slot that can move to the node. A global service's slot stays on its
/// host.
fn can_follow(known: &Locations, volume: &ClusterVolume, node_id: &str) -> bool {
    let is_same_host = volume.hostname == hostname(&known.nodes, node_id);
    (volume.bindings.iter()).any(|binding| binding.slot != 0 || is_same_host)
}

/// Plans the restore of a directory. `files` has the newest backup of each volume, newest first
/// within a name.
pub(super) fn all<'a>(
    known: &'a Locations,
    files: &'a [Stored],
    node: Option<&str>,
    replace: bool,
) -> Vec<(&'a Stored, Choice<'a>)> {
    let present = known.volumes.iter().filter(|one| !one.missing);
    let mut taken: BTreeSet<_> = present.map(|one| (one.name(), &*one.node_id)).collect();
    let mut hosts = BTreeSet::new();
    let newest = files
        .iter()
        .filter(|file| hosts.insert((&file.name, &file.hostname)));
    let newest: BTreeSet<&str> = newest.map(|file| &*file.id).collect();
    let record_of = |file: &'a Stored| known.named(&file.name).find(|one| one.id == file.id);
    // Volumes that the cluster knows choose first, and among them those whose host is back, so that
    // no other volume takes their place.
    let mut files: Vec<&Stored> = files.iter().collect();
    files.sort_by_cached_key(|&file| {
        let is_back = |host: &Node| node.map_or(host.is_ready(), |chosen| host.id == chosen);
        (
            record_of(file).or_else(|| successor(known, file)).is_none(),
            !(known.nodes.values()).any(|host| host.hostname() == file.hostname && is_back(host)),
        )
    });
    let backed_up: BTreeSet<&str> = files.iter().map(|file| &*file.id).collect();
    let choose = |file: &'a Stored| {
        let is_newest = newest.contains(&*file.id);
        let is_available = |one: &ClusterVolume| known.problem(one).is_none();
        let lost = match (record_of(file), successor(known, file)) {
            (Some(record), _) if is_available(record) && replace => {
                return Choice::Restore(Target {
                    node_id: record.node_id.clone(),
                    stands_in_for: None,
                });
            }
            (Some(record), _) if is_available(record) => {
                return Choice::Skip("the volume exists".to_owned());
            }
            (_, Some(other)) if is_available(other) || backed_up.contains(&*other.id) => {
                let host = &other.hostname;
                return Choice::Skip(format!("the volume on {host} has taken its place"));
            }
            (None, None) if !is_newest => {
                return Choice::Skip("that node had a newer volume of its name".to_owned());
            }
            (record, successor) => successor.or(record),
        };
        if lost.is_some_and(|lost| !lost.bindings.is_empty() && known.users(lost).is_empty()) {
            return Choice::Skip(format!(
                "its services were removed; to restore it anyway, run `swarm volume restore {} {}`",
                file.name,
                file.path.display()
            ));
        }
        let host = lost.map_or(&file.hostname, |lost| &lost.hostname);
        let mut nodes = candidates(known, host, node).into_iter();
        let Some(node_id) = nodes.find(|id| taken.insert((&file.name, id))) else {
            return Choice::NoNode;
        };
        Choice::Restore(Target {
            node_id: node_id.to_owned(),
            stands_in_for: lost.filter(|lost| can_follow(known, lost, node_id)),
        })
    };
    let choices: Vec<_> = files.iter().copied().map(choose).collect();
    files.into_iter().zip(choices).collect()
}

/// Returns the volume that has taken the place of the one in the backup, if that is no longer in
/// use: one that was restored from it, or else one that was created anew on its host.
fn successor<'a>(known: &'a Locations, file: &'a Stored) -> Option<&'a ClusterVolume> {
    let is_lost = |one: &ClusterVolume| known.problem(one).is_some();
    let in_use =
        || (known.named(&file.name)).filter(|one| !is_lost(one) || !one.bindings.is_empty());
    if in_use().any(|one| one.id == file.id) {
        return None;
    }
    let origin = |one: &'a ClusterVolume| one.details.as_ref().map_or("", |all| &all.restored_from);
    let fitting = in_use().filter(|one| match origin(one) {
        "" => one.hostname == file.hostname,
        id => id == file.id,
    });
    fitting.min_by_key(|one| {
        (
            origin(one).is_empty(),
            one.bindings.is_empty(),
            is_lost(one),
        )
    })
}

/// Returns the lost volumes for which slots wait, and which no choice restores or tries to restore.
pub(super) fn without_backup<'a>(
    known: &'a Locations,
    choices: &[(&Stored, Choice<'_>)],
) -> Vec<&'a ClusterVolume> {
    let is_covered = |volume: &ClusterVolume| {
        choices.iter().any(|(file, choice)| match choice {
            _ if file.id == volume.id => true,
            Choice::Restore(target) => target.stands_in_for.is_some_and(|one| one.id == volume.id),
            Choice::Skip(_) | Choice::NoNode => false,
        })
    };
    let awaited = known
        .volumes
        .iter()
        .filter(|one| !known.users(one).is_empty());
    let lost = awaited.filter(|one| known.problem(one).is_some());
    lost.filter(|one| !is_covered(one)).collect()
}

/// Returns the IDs of the nodes that may get a volume that was on `host`, best first.
fn candidates<'a>(known: &'a Locations, host: &str, chosen: Option<&str>) -> Vec<&'a str> {
    if known.nodes.is_empty() {
        return vec![&known.own.node_id];
    }
    let fits = |node: &&Node| chosen.map_or(node.is_ready(), |chosen| node.id == chosen);
    let mut nodes: Vec<&Node> = known.nodes.values().filter(fits).collect();
    nodes.sort_by_key(|&node| {
        let is_active = node.availability() == NodeAvailability::Active;
        let is_own = node.id == known.own.node_id;
        (
            node.hostname() != host,
            !is_active,
            !is_own,
            node.hostname(),
        )
    });
    nodes.into_iter().map(|node| node.id.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::inventory::tests::{inventory, volume};

    /// Connected to h1. h2 is ready too, h3 is down, and all other hosts are gone.
    fn cluster(hosts: &[&str]) -> Locations {
        let mut known = Locations {
            volumes: hosts.iter().map(|host| volume("db", host)).collect(),
            nodes: inventory(Vec::new()).nodes,
            ..Locations::default()
        };
        known.own.node_id = "id-h1".to_owned();
        known
    }

    fn show(target: &Target<'_>) -> String {
        let lost = target.stands_in_for.map_or("-", |lost| &lost.hostname);
        format!("{} {lost}", target.node_id)
    }

    #[test]
    fn a_restored_volume_takes_the_slots_of_a_lost_one_only() {
        let plan = |hosts: &[&str], node, from| match one(&cluster(hosts), "db", node, from) {
            Ok(target) => show(&target),
            Err(failure) => failure.text().unwrap(),
        };
        assert_eq!(plan(&[], None, None), "id-h1 -");
        assert_eq!(plan(&["h2"], None, None), "id-h2 -");
        assert_eq!(plan(&["h2"], Some("id-h1"), None), "id-h1 -");
        assert_eq!(plan(&["h3"], None, None), "id-h1 h3");
        assert_eq!(plan(&["h2", "h3"], Some("id-h2"), None), "id-h2 -");
        assert_eq!(plan(&["h3", "h4"], None, Some("h4")), "id-h1 h4");
        assert!(plan(&["h3", "h4"], None, None).contains("--from (h3, h4)"));
        assert!(plan(&["h2", "h3"], None, None).contains("--node (h2, h3)"));
        let mut rebuilt = cluster(&["h2"]);
        rebuilt.volumes[0].node_id = "former-h2".to_owned();
        assert_eq!(show(&one(&rebuilt, "db", None, None).unwrap()), "id-h2 h2");
    }

    /// Plans the restore of the backups of "db" from these hosts, taken at second 100.
    fn plan_all(known: &Locations, hosts: &[&str]) -> Vec<String> {
        let file = |host: &&str| Stored {
            name: "db".to_owned(),
            id: format!("db-{host}"),
            hostname: (*host).to_owned(),
            time: jiff::Timestamp::from_second(100).unwrap(),
            path: "".into(),
        };
        let files: Vec<Stored> = hosts.iter().map(file).collect();
        let choices = all(known, &files, None, false).into_iter();
        let shown = choices.map(|(_, choice)| match choice {
            Choice::Restore(target) => show(&target),
            Choice::Skip(_) => "skip".to_owned(),
            Choice::NoNode => "no node".to_owned(),
        });
        shown.collect()
    }

    /// Builds a cluster whose only volume is on `host`, has no backup, and was restored from the
    /// volume with the ID `origin`.
    fn with_new_volume(host: &str, origin: &str) -> Locations {
        let mut known = cluster(&[host]);
        known.volumes[0].id = "new".to_owned();
        known.volumes[0].details.as_mut().unwrap().restored_from = origin.to_owned();
        known
    }

    #[test]
    fn a_restored_volume_that_is_lost_before_its_first_backup_is_restored_again() {
        let mut known = with_new_volume("h3", "db-h4");
        assert_eq!(plan_all(&known, &["h4"]), ["id-h1 h3"]);
        let mut original = volume("db", "h4");
        original.bindings.clear();
        known.volumes.push(original);
        assert_eq!(plan_all(&known, &["h4"]), ["id-h1 h3"]);
        assert_eq!(without_backup(&known, &[]), [&known.volumes[0]]);
        // A volume that was not restored from the backup holds other data.
        assert_eq!(plan_all(&with_new_volume("h3", ""), &["h4"]), ["id-h1 -"]);
    }

    #[test]
    fn an_available_volume_stands_for_one_backup_only() {
        let known = with_new_volume("h1", "db-h4");
        assert_eq!(plan_all(&known, &["h4"]), ["skip"]);
        assert_eq!(plan_all(&known, &["h5"]), ["id-h2 -"]);
        assert_eq!(plan_all(&known, &["h1", "h4"]), ["skip", "id-h2 -"]);
        let created_anew = with_new_volume("h1", "");
        assert_eq!(plan_all(&created_anew, &["h2", "h1"]), ["skip", "id-h2 -"]);
        assert_eq!(plan_all(&created_anew, &["h4"]), ["id-h2 -"]);
    }

    #[test]
    fn the_volume_of_a_removed_service_is_neither_restored_nor_missed() {
        let mut known = cluster(&["h3"]);
        known.removed_services.insert("db".to_owned());
        assert_eq!(plan_all(&known, &["h3"]), ["skip"]);
        assert!(without_backup(&known, &[]).is_empty());
    }

    #[test]
    fn lost_volumes_of_one_name_go_to_different_nodes() {
        let plan = |hosts: &[&str]| plan_all(&cluster(hosts), &["h2", "h4", "h5"]);
        assert_eq!(plan(&["h4", "h5"]), ["id-h1 h4", "id-h2 h5", "no node"]);
        assert_eq!(plan(&["h2", "h4", "h5"]), ["skip", "id-h1 h4", "no node"]);
    }
}
