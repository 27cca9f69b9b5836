//! Warns of a slot's other volumes that a command for one volume leaves out.
//!
//! A user never names the volumes that a slot keeps for its image's `VOLUME`s, and may not know them.

use swarm_proto::v1::{ClaimedSlot, ClusterVolume, VolumeScope};

use super::locations::Locations;
use crate::daemon::Daemon;
use crate::output;

/// Returns the local volumes of `slots` that are not called `name`.
fn others<'a>(
    volumes: &'a [ClusterVolume],
    name: &'a str,
    slots: &'a [ClaimedSlot],
) -> impl Iterator<Item = &'a ClusterVolume> {
    volumes.iter().filter(move |it| {
        it.name() != name
            && it.scope() == VolumeScope::Local
            && slots.iter().any(|slot| it.binding(slot).is_some())
    })
}

/// Returns a warning for each kept volume that a backup of `volume` lacks.
fn of_backup(volumes: &[ClusterVolume], volume: &ClusterVolume) -> Vec<String> {
    let slots: Vec<ClaimedSlot> = volume.bindings.iter().map(|it| it.claimed()).collect();
    let beside = others(volumes, volume.name(), &slots).filter(|it| it.node_id == volume.node_id);
    let describe = |other: &ClusterVolume| {
        Some(format!(
            "WARNING: this backup lacks the data that the service has at {}, in volume {}: back that volume up too, or all volumes with `swarm backup create --volumes DIR`",
            other.kept_for()?,
            other.name()
        ))
    };
    beside.filter_map(describe).collect()
}

/// Returns a warning for each volume of `slots` that is lost, or is a kept volume that the restore
/// of `name` has left as it was.
fn of_restore(known: &Locations, name: &str, slots: &[ClaimedSlot]) -> Vec<String> {
    let replicas: Vec<ClaimedSlot> = slots.iter().filter(|it| it.slot != 0).cloned().collect();
    let describe = |other: &ClusterVolume| {
        let (other_name, host) = (other.name(), &other.hostname);
        if known.problem(other).is_some() {
            return Some(format!(
                "WARNING: the service still waits for {other_name} on {host}: restore that too, or give it up with `swarm volume forget {other_name}`"
            ));
        }
        Some(format!(
            "WARNING: the service also has data at {}, in volume {other_name}, which this command has not changed: restore that too if the two must match",
            other.kept_for()?
        ))
    };
    others(&known.volumes, name, &replicas)
        .filter_map(describe)
        .collect()
}

/// Prints the warnings for a backup of `volume`. Prints none if the managers do not answer.
pub(super) async fn warn_of_backup(daemon: &Daemon, volume: &ClusterVolume) {
    if let Ok(known) = Locations::fetch(daemon, "").await {
        of_backup(&known.volumes, volume)
            .iter()
            .for_each(|it| output::warn(it));
    }
}

/// Prints the warnings for a restore of the volume `name`, which `slots` have got.
pub(super) async fn warn_of_restore(daemon: &Daemon, name: &str, slots: &[ClaimedSlot]) {
    if !slots.is_empty()
        && let Ok(known) = Locations::fetch(daemon, "").await
    {
        of_restore(&known, name, slots)
            .iter()
            .for_each(|it| output::warn(it));
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::image_volumes::KEPT_LABEL;
    use swarm_proto::v1::{Node, NodeState, VolumeDetails};

    use super::*;

    fn slot(service: &str) -> ClaimedSlot {
        ClaimedSlot {
            service_name: service.to_owned(),
            slot: 1,
        }
    }

    fn volume(name: &str, service: &str, kept_for: Option<&str>) -> ClusterVolume {
        let label = kept_for.map(|path| (KEPT_LABEL.to_owned(), path.to_owned()));
        ClusterVolume {
            details: Some(VolumeDetails {
                name: name.to_owned(),
                labels: label.into_iter().collect(),
                ..VolumeDetails::default()
            }),
            node_id: "n1".to_owned(),
            bindings: vec![slot(service).into()],
            ..ClusterVolume::default()
        }
    }

    #[test]
    fn the_volumes_that_the_user_has_not_named_are_named() {
        let mut known = Locations {
            volumes: vec![
                volume("data", "db", None),
                volume("logs", "db", None),
                volume("db.1.wal", "db", Some("/wal")),
                volume("other.1.wal", "other", Some("/wal")),
            ],
            ..Locations::default()
        };
        let warnings = of_backup(&known.volumes, &known.volumes[0]);
        assert!(matches!(&warnings[..], [only] if only.contains("at /wal, in volume db.1.wal")));

        let warnings = of_restore(&known, "data", &[slot("db")]);
        assert_eq!(
            warnings
                .iter()
                .filter(|it| it.contains("still waits"))
                .count(),
            2
        );
        let mut node = Node::default();
        node.status
            .get_or_insert_default()
            .set_state(NodeState::Ready);
        known.nodes.insert("n1".to_owned(), node);
        let warnings = of_restore(&known, "data", &[slot("db")]);
        assert!(matches!(&warnings[..], [only] if only.contains("has not changed")));
    }
}
