//! Decides on which node a single backup is restored, and which volume's slots it takes over.

use swarm_proto::v1::{ClaimedSlot, ClusterVolume, Node};

use crate::failure::Result;
use crate::volume::inventory::{hostname, refers_to_node};
use crate::volume::locations::{Locations, hostnames};

#[derive(Debug)]
pub(super) struct Target<'a> {
    pub node_id: String,
    /// The volume whose slots use the restored one from now on.
    pub stands_in_for: Option<&'a ClusterVolume>,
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

/// Returns the node whose lost volume the backup is of, if the slots that it claims show that.
pub(super) fn origin<'a>(
    known: &'a Locations,
    name: &'a str,
    id: &str,
    slots: &[ClaimedSlot],
) -> Option<&'a str> {
    let lost = || {
        known
            .named(name)
            .filter(|one| known.problem(one).is_some() && !one.bindings.is_empty())
    };
    let has_slot = |one: &&ClusterVolume| {
        slots
            .iter()
            .any(|it| it.slot != 0 && one.binding(it).is_some())
    };
    let found = lost()
        .find(|one| one.id == id)
        .or_else(|| lost().find(has_slot));
    found.map(|one| &*one.node_id)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::volume::inventory::tests::{inventory, volume};

    /// Connected to h1. h2 is ready too, h3 is down, and all other hosts are gone.
    pub fn cluster(hosts: &[&str]) -> Locations {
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
}
