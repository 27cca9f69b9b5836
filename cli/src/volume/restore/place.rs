//! Chooses the nodes for the volumes of a restore, one after the other. Pure.

use swarm_proto::v1::{ClaimedSlot, Node, NodeAvailability, VolumeScope};

use super::steps::{Restoration, Revival};
use crate::volume::locations::Locations;

/// Where the volumes are, including those that have been restored so far.
pub(super) struct Places<'a> {
    known: &'a Locations,
    /// The name, the node's ID and the slots of each volume.
    volumes: Vec<(&'a str, String, Vec<ClaimedSlot>)>,
}

/// The node for a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place<'a> {
    Required(&'a str),
    /// The managers may know a better one.
    Default(&'a str),
}

impl<'a> Places<'a> {
    pub(super) fn of(known: &'a Locations) -> Self {
        let present = known.volumes.iter().filter(|it| !it.missing);
        let volumes = present.map(|it| {
            let tied = it
                .bindings
                .iter()
                .filter(|_| it.scope() == VolumeScope::Local);
            (
                it.name(),
                it.node_id.clone(),
                tied.map(|it| it.claimed()).collect(),
            )
        });
        Self {
            known,
            volumes: volumes.collect(),
        }
    }

    pub(super) fn add(&mut self, restored: &Restoration<'a>, node_id: String) {
        (self.volumes).push((&restored.backup.file.name, node_id, restored.slots.clone()));
    }

    pub(super) fn add_revived(&mut self, revived: &Revival<'a>, node_id: String) {
        (self.volumes).push((revived.lost.name(), node_id, revived.slots.clone()));
    }

    /// Whether the volume's former host is Ready. Such volumes go first, so that they find it free.
    pub(super) fn has_host(&self, wanted: &Restoration<'_>) -> bool {
        (self.known.nodes.values()).any(|it| it.is_ready() && it.hostname() == former_host(wanted))
    }

    /// Returns `None` if each possible node has a volume of that name. `chosen` is the user's node.
    pub(super) fn choose(
        &self,
        wanted: &Restoration<'a>,
        chosen: Option<&str>,
    ) -> Option<Place<'a>> {
        let known = self.known;
        if let Some(replaced) = wanted.instead_of.filter(|it| known.problem(it).is_none()) {
            return Some(Place::Required(&replaced.node_id));
        }
        let on = |id: &'a str| {
            self.volumes
                .iter()
                .filter(move |(_, node_id, _)| node_id == id)
        };
        let is_free = |id: &'a str| on(id).all(|(name, ..)| *name != wanted.backup.file.name);
        if known.nodes.is_empty() {
            return is_free(&known.own.node_id).then_some(Place::Required(&known.own.node_id));
        }
        let slots = |node: &'a Node| on(&node.id).flat_map(|(.., slots)| slots);
        let has_sibling = |node| slots(node).any(|it| it.slot != 0 && wanted.slots.contains(it));
        let is_former = |node: &Node| node.hostname() == former_host(wanted);
        let possible = known.nodes.values().filter(|&node| {
            let is_allowed = match wanted.host {
                Some(host) => node.hostname() == host,
                None => chosen.is_none_or(|chosen| node.id == chosen),
            };
            is_allowed && node.is_ready() && is_free(&node.id)
        });
        let best = possible.min_by_key(|&node| {
            let is_peer = |it: &&ClaimedSlot| {
                wanted
                    .slots
                    .iter()
                    .any(|own| own.service_name == it.service_name)
            };
            (
                !has_sibling(node),
                !is_former(node),
                node.availability() != NodeAvailability::Active,
                slots(node).filter(is_peer).count(),
                node.id != known.own.node_id,
                node.hostname(),
            )
        })?;
        Some(
            match chosen.is_some() || has_sibling(best) || is_former(best) {
                true => Place::Required(&best.id),
                false => Place::Default(&best.id),
            },
        )
    }
}

fn former_host<'a>(wanted: &Restoration<'a>) -> &'a str {
    wanted.host.unwrap_or(&wanted.backup.file.hostname)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::restore::catalog::Backup;
    use crate::volume::restore::plan::tests::cluster;

    /// Places the volumes, each given with its name, its former host and its slot of "db".
    fn place(volumes: &[(&str, &str, u64)]) -> Vec<String> {
        let backups = Vec::from_iter(volumes.iter().map(|(name, host, _)| {
            let mut backup = Backup::default();
            (backup.file.name, backup.file.hostname) = (name.to_string(), host.to_string());
            backup
        }));
        let known = cluster(&[]);
        let mut places = Places::of(&known);
        let placed = backups.iter().zip(volumes).map(|(backup, &(.., slot))| {
            let service_name = "db".to_owned();
            let wanted = Restoration {
                backup,
                slots: vec![ClaimedSlot { service_name, slot }],
                instead_of: None,
                host: None,
            };
            let (Place::Required(id) | Place::Default(id)) = places.choose(&wanted, None)?;
            places.add(&wanted, id.to_owned());
            Some(id.to_owned())
        });
        placed.map(Option::unwrap_or_default).collect()
    }

    #[test]
    fn lost_volumes_of_one_name_go_to_different_nodes() {
        let volumes = [("a", "h2", 1), ("a", "h4", 2), ("a", "h5", 3)];
        assert_eq!(place(&volumes), ["id-h2", "id-h1", ""]);
    }

    #[test]
    fn replicas_spread_and_the_volumes_of_one_slot_stay_together() {
        let volumes = [
            ("a1", "h4", 1),
            ("a2", "h4", 2),
            ("b2", "h4", 2),
            ("b1", "h4", 1),
        ];
        assert_eq!(place(&volumes), ["id-h1", "id-h2", "id-h2", "id-h1"]);
    }
}
