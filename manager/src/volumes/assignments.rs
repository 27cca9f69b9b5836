//! Computes what a node must know about its volumes, and which nodes a change concerns.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::{
    AssignedImage, AssignedPromotion, AssignedStandby, AssignedVolume, ClusterVolume, MountType,
    MovedVolume, Node, PromotedCopy, PullPolicy, RestorePhase, Service, VolumeAssignments,
    VolumeCopy, VolumeDetails, VolumeMove, VolumeScope, WantedData,
};
use swarm_proto::volume_record::RECOVERY;
use swarm_store::{Event, State};

use super::{claims, record, uses};
use crate::scheduler::volume_affinity::{mounts_volume, next_task};

/// Maximum number of digits of a slot's number in a volume's name.
const SLOT_DIGITS_MAX: usize = 10;

/// Returns the node's assignments. They include the records of the volumes in `staged_ids`.
pub(crate) fn of(state: &State, node_id: &str, staged_ids: &[String]) -> VolumeAssignments {
    let moves: Vec<VolumeMove> = state
        .volume_moves()
        .filter(|moving| moving.is_active() && ends(moving).contains(&node_id))
        .map(|moving| VolumeMove::clone(moving))
        .collect();
    let moved = moves.iter().flat_map(|moving| volumes_of(state, moving));
    let volumes: BTreeMap<&str, &ClusterVolume> = state
        .volumes_on_node(node_id)
        .chain(state.volumes_superseded_on(node_id))
        .chain(staged_ids.iter().filter_map(|id| state.volume(id)))
        .map(|volume| &**volume)
        .filter(|volume| volume.scope() == VolumeScope::Local && !volume.is_directory())
        .chain(moved)
        .map(|volume| (volume.id.as_str(), volume))
        .collect();
    let signer = claims::current(state);
    let volumes = volumes.into_values().filter_map(|volume| {
        let is_unclaimed = volume.bindings.is_empty() && volume.node_id == node_id;
        let reserved_for = match reservation(state, volume, node_id) {
            "" if is_unclaimed => future_user(state, volume).map_or("", Service::name),
            reserved_for => reserved_for,
        };
        let assigned = AssignedVolume {
            id: volume.id.clone(),
            node_id: volume.node_id.clone(),
            hostname: record::hostname(state, volume).to_owned(),
            generation: volume.generation,
            reserved_for: reserved_for.to_owned(),
            claim: signer
                .filter(|_| volume.node_id == node_id)
                .and_then(|it| claims::signed(it, volume)),
        };
        let is_unconfirmed = volume.node_id == node_id && volume.epoch < state.epoch();
        if is_unconfirmed && !staged_ids.contains(&volume.id) {
            unconfirmed(volume, assigned)
        } else {
            Some(assigned)
        }
    });
    let arriving = moves.iter().filter(|one| one.target == node_id);
    let directories = directories(state, node_id);
    VolumeAssignments {
        revision: state.index(),
        volumes: volumes.collect(),
        images: images(state, arriving.flat_map(|moving| volumes_of(state, moving))),
        moves,
        standbys: standbys(state, node_id),
        promotions: promotions(state, node_id),
        has_directories: directories.is_some(),
        directories: directories.unwrap_or_default(),
        standby_ids: state
            .volumes_with_standby_on(node_id)
            .filter(|it| it.standby_copies.iter().any(|copy| copy.node_id == node_id))
            .map(|it| it.id.clone())
            .collect(),
    }
}

/// Returns the claims of the node's directories; `None` while those that it has stored say more than
/// a restored state.
fn directories(state: &State, node_id: &str) -> Option<Vec<VolumeCopy>> {
    let cluster = claims::current(state)?;
    let held = || {
        state
            .volumes_on_node(node_id)
            .filter(|it| it.is_directory())
    };
    if held().any(|it| it.epoch < state.epoch() || claims::is_rival(state, it)) {
        return None;
    }
    let bound = held().filter(|it| !it.bindings.is_empty());
    let claimed = bound.map(|directory| VolumeCopy {
        details: Some(VolumeDetails {
            name: directory.name().to_owned(),
            ..VolumeDetails::default()
        }),
        claim: claims::signed(cluster, directory),
        ..VolumeCopy::default()
    });
    Some(claimed.collect())
}

/// Returns the copies that the node is to make volumes of.
fn promotions(state: &State, node_id: &str) -> Vec<AssignedPromotion> {
    let due = state.volume_restores().filter(|it| {
        it.phase() == RestorePhase::Promoting && it.node_id == node_id && it.epoch == state.epoch()
    });
    let copy = |wanted: &WantedData| {
        let source = wanted.source();
        let is_volume = source.is_volume() && source.name == wanted.name;
        (!is_volume).then(|| PromotedCopy {
            name: wanted.name.clone(),
            volume_id: source.volume_id,
            local_name: source.name,
            local_id: source.local_id,
            displaces: wanted.instead_of.clone(),
        })
    };
    let assigned = due.map(|it| AssignedPromotion {
        id: it.id.clone(),
        copies: it.wanted().filter_map(copy).collect(),
    });
    assigned.filter(|it| !it.copies.is_empty()).collect()
}

/// Returns the standbys that the node sends or receives.
fn standbys(state: &State, node_id: &str) -> Vec<AssignedStandby> {
    let mut groups = BTreeMap::<_, Vec<&ClusterVolume>>::new();
    for volume in state
        .volumes_on_node(node_id)
        .chain(state.volumes_with_standby_on(node_id))
    {
        let Some(standby) = volume.standby.as_ref().filter(|it| !it.node_id.is_empty()) else {
            continue;
        };
        let ends = [&*volume.node_id, &*standby.node_id];
        // A move to the standby's node continues from the tree that receives the rounds.
        let is_taken_over = state
            .active_move_of(&volume.id)
            .is_some_and(|it| it.target == ends[1]);
        if ends.contains(&node_id) && ends[0] != ends[1] && !is_taken_over {
            groups.entry(&standby.group).or_default().push(volume);
        }
    }
    let assigned = groups.into_values().filter_map(|volumes| {
        let (first, standby) = (volumes.first()?, volumes.first()?.standby.clone()?);
        // The node gets no registry login for a task that cannot run there.
        let target = state.node(node_id).filter(|_| standby.node_id == node_id);
        let received = volumes.iter().copied().filter(|volume| {
            target.is_some_and(|node| excluding_service(state, volume, node).is_none())
        });
        let named = volumes.iter().map(|it| MovedVolume {
            id: it.id.clone(),
            name: it.name().to_owned(),
        });
        Some(AssignedStandby {
            volumes: named.collect(),
            images: images(state, received),
            source: first.node_id.clone(),
            group: standby.group,
            target: standby.node_id,
            interval: standby.interval,
            endpoint: standby.endpoint,
        })
    });
    assigned.collect()
}

/// Returns what the holder is told of a record that may be older than a move. The record itself
/// would thaw a frozen copy, so it is withheld until the holder's report has confirmed it.
fn unconfirmed(volume: &ClusterVolume, assigned: AssignedVolume) -> Option<AssignedVolume> {
    let own = volume
        .superseded
        .iter()
        .find(|copy| copy.node_id == volume.node_id)?;
    // A later generation on an unknown node supersedes the copy, so that an admin can revive it.
    Some(AssignedVolume {
        node_id: String::new(),
        hostname: String::new(),
        generation: own.generation.saturating_add(1),
        ..assigned
    })
}

/// Returns what the node's copy of the volume is protected from pruning for; empty for nothing. A
/// copy that no slot uses is protected while it may hold the only record of a write.
fn reservation<'a>(state: &'a State, volume: &'a ClusterVolume, node_id: &str) -> &'a str {
    let former = volume
        .former_slots
        .iter()
        .filter_map(|it| state.service_by_name(&it.service_name));
    let mut users = users(state, volume).chain(former.map(|service| &**service));
    let user = users.next().map(Service::name);
    let is_superseded = volume.superseded.iter().any(|copy| copy.node_id == node_id);
    let is_arriving = state
        .active_move_of(&volume.id)
        .is_some_and(|one| one.target == node_id);
    if is_superseded && !record::is_available(state, volume) {
        user.unwrap_or(RECOVERY)
    } else if is_superseded && !is_arriving {
        ""
    } else {
        let unique = is_displaced(state, volume).then_some(RECOVERY);
        user.or(unique).unwrap_or_default()
    }
}

/// Returns a service that will mount the volume, although none of its slots has one of that name
/// yet. A scheduled job before its first run is an example.
fn future_user<'a>(state: &'a State, volume: &ClusterVolume) -> Option<&'a Service> {
    let slots = possible_slots(volume.name());
    state.services().map(|service| &**service).find(|service| {
        let is_mounted_by = |slot: &u64| mounts_volume(state, &next_task(service, *slot), volume);
        let mut bound = state.volumes_of_service(service.name());
        volume_names(service).any(|name| name == volume.name() || is_template(name))
            && bound.all(|it| it.name() != volume.name())
            && slots.iter().any(is_mounted_by)
    })
}

/// Returns the slots for which a template may expand to `name`. Other digits may precede and follow
/// a slot's number, so every sequence of digits counts.
fn possible_slots(name: &str) -> BTreeSet<u64> {
    let mut slots = BTreeSet::from([1]);
    for digits in name.split(|it: char| !it.is_ascii_digit()) {
        for start in 0..digits.len() {
            let ends = (start + 1..=digits.len()).take(SLOT_DIGITS_MAX);
            slots.extend(ends.filter_map(|end| digits[start..end].parse::<u64>().ok()));
        }
    }
    slots
}

fn is_template(name: &str) -> bool {
    name.contains("{{")
}

/// Returns the names of the volumes in the service's spec. Templates are not expanded.
fn volume_names(service: &Service) -> impl Iterator<Item = &str> {
    let mounts = service.container().into_iter().flat_map(|it| &it.mounts);
    mounts
        .filter(|mount| mount.r#type() == MountType::Volume)
        .map(|mount| mount.source.as_str())
}

/// Whether the volume's slots have gone on with other data.
fn is_displaced(state: &State, volume: &ClusterVolume) -> bool {
    let mut others = state.volumes_named(volume.name());
    volume.bindings.is_empty()
        && (volume.displaced
            || !volume.former_slots.is_empty()
            || others.any(|used| volume.has_diverged_from(used)))
}

/// Returns the images of the services whose tasks follow these volumes.
fn images<'a>(
    state: &'a State,
    volumes: impl Iterator<Item = &'a ClusterVolume>,
) -> Vec<AssignedImage> {
    let mut images = BTreeMap::new();
    for volume in volumes {
        for service in users(state, volume).filter(|user| uses::slot_count(user).is_some()) {
            let tasks = service.spec.iter().flat_map(|spec| &spec.task);
            for container in tasks.flat_map(|task| &task.container) {
                // A node gets an image from the cluster only for a task that it was assigned.
                if container.pull_policy() != PullPolicy::Never && !container.image_in_cluster {
                    images.insert(&container.image, &container.pull_auth);
                }
            }
        }
    }
    let assigned = images.into_iter().map(|(image, auth)| AssignedImage {
        image: image.clone(),
        auth: auth.clone(),
    });
    assigned.collect()
}

/// Returns a service that uses the volume, and whose placement does not allow `node`.
#[must_use]
pub fn excluding_service<'a>(
    state: &'a State,
    volume: &'a ClusterVolume,
    node: &Node,
) -> Option<&'a Service> {
    users(state, volume).find(|service| !uses::may_run_on(&next_task(service, 1))(node))
}

/// Returns the service of each slot that is bound to the volume and still mounts it. A slot counts
/// even while its service is scaled below it.
pub(super) fn users<'a>(
    state: &'a State,
    volume: &'a ClusterVolume,
) -> impl Iterator<Item = &'a Service> {
    volume.bindings.iter().filter_map(move |binding| {
        let service = state.service_by_name(&binding.service_name)?;
        let task = next_task(service, binding.slot);
        mounts_volume(state, &task, volume).then_some(&**service)
    })
}

fn volumes_of<'a>(
    state: &'a State,
    moving: &VolumeMove,
) -> impl Iterator<Item = &'a ClusterVolume> {
    moving
        .volumes
        .iter()
        .filter_map(|moved| state.volume(&moved.id).map(|volume| &**volume))
}

fn ends(moving: &VolumeMove) -> [&str; 2] {
    [&moving.source, &moving.target]
}

/// Returns the IDs of the nodes whose assignments the events may have changed.
pub(crate) fn affected_nodes<'a>(state: &'a State, events: &'a [Event]) -> BTreeSet<&'a str> {
    let mut nodes = BTreeSet::new();
    let mut volumes = Vec::new();
    // A volume without slots may be reserved by its name.
    let mut names = BTreeSet::new();
    for event in events {
        match event {
            Event::ClusterVolume { old, new } => {
                volumes.extend(old.iter().chain(new));
                let [before, after] = [old, new].map(|it| Some(&it.as_ref()?.bindings));
                if before != after {
                    let bound = old.iter().chain(new).filter(|it| !it.bindings.is_empty());
                    names.extend(bound.map(|it| it.name()));
                }
            }
            Event::Cluster { old, new } => {
                // Claims are signed with the root's key.
                let [old, new] = [old, new].map(|it| Some(&it.as_ref()?.root_ca.as_ref()?.digest));
                if old != new {
                    nodes.extend(state.nodes().map(|node| node.id.as_str()));
                }
            }
            Event::VolumeMove { old, new } => {
                nodes.extend(old.iter().chain(new).flat_map(|moving| ends(moving)));
            }
            Event::VolumeRestore { new, .. } => {
                nodes.extend(new.iter().map(|it| it.node_id.as_str()))
            }
            Event::Service { old, new } => {
                let service = new.as_ref().or(old.as_ref()).into_iter();
                volumes.extend(service.flat_map(|one| state.volumes_of_service(one.name())));
                names.extend(old.iter().chain(new).flat_map(|it| volume_names(it)));
            }
            Event::Node {
                old: Some(old),
                new,
            } => {
                if new.is_none() {
                    nodes.insert(old.id.as_str());
                }
                // The reservation of a superseded copy depends on the state of the volume's node.
                if new.as_ref().is_none_or(|new| new.status != old.status) {
                    let held = state.volumes_on_node(&old.id);
                    volumes.extend(held.filter(|volume| !volume.superseded.is_empty()));
                }
            }
            _ => {}
        }
    }
    let named: Vec<_> = if names.iter().any(|name| is_template(name)) {
        state.volumes_after("").collect()
    } else {
        names
            .iter()
            .flat_map(|name| state.volumes_named(name))
            .collect()
    };
    volumes.extend(
        named
            .into_iter()
            .filter(|volume| volume.bindings.is_empty()),
    );
    for volume in volumes {
        nodes.insert(&volume.node_id);
        nodes.extend(volume.standby_nodes());
        nodes.extend(volume.superseded.iter().map(|copy| copy.node_id.as_str()));
        nodes.extend(
            state
                .active_move_of(&volume.id)
                .map(|one| one.target.as_str()),
        );
    }
    nodes
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{MovePhase, NodeState, ObjectKind};
    use swarm_store::testing::{create, observe, remove};

    use super::*;
    use crate::volumes::testing::{World, copy, service};

    #[test]
    fn a_volume_is_reserved_while_a_service_with_a_bound_slot_exists() {
        let mut world = World::with_database();
        assert_eq!(of(&world.state, "n1", &[]).volumes[0].reserved_for, "db");
        assert_eq!(of(&world.state, "n2", &[]).volumes, []);
        let staged = of(&world.state, "n2", &[world.volume("a").id]);
        assert_eq!(staged.volumes[0].node_id, "n1");
        let before = world.state.clone();
        world.write([remove(ObjectKind::Service, "db-id")]);
        assert_eq!(of(&world.state, "n1", &[]).volumes[0].reserved_for, "");
        let events = world.state.changes_since(&before);
        assert_eq!(affected_nodes(&world.state, &events), ["n1"].into());
    }

    #[test]
    fn a_volume_is_reserved_for_a_slot_whose_number_is_next_to_other_digits() {
        for (source, name, reserved_for) in [
            ("{{.Service.Name}}{{.Task.Slot}}", "pg162", "pg16"),
            ("data{{.Task.Slot}}0", "data20", "pg16"),
            ("v1{{.Task.Slot}}5", "v1125", "pg16"),
            ("{{.Service.Name}}{{.Task.Slot}}", "pg172", ""),
        ] {
            let mut world = World::new();
            world.write([create(service("pg16", source))]);
            world.report("n1", [copy("a", name)]);
            let assigned = of(&world.state, "n1", &[]).volumes.remove(0);
            assert_eq!(assigned.reserved_for, reserved_for, "{name}");
        }
    }

    #[test]
    fn the_target_of_a_move_gets_the_volume_and_the_images() {
        let mut world = World::with_database();
        world.report("n1", [copy("a", "data"), copy("b", "other")]);
        world.start_move("a", "n2", MovePhase::Copying);
        let target = of(&world.state, "n2", &[]);
        assert_eq!((target.volumes.len(), target.moves.len()), (1, 1));
        assert_eq!(target.images[0].image, "nginx");
        assert_eq!(of(&world.state, "n1", &[]).images, []);
    }

    #[test]
    fn a_superseded_copy_is_reserved_only_while_the_volume_is_unavailable() {
        let mut world = World::with_moved_database();
        let reserved = |world: &World| of(&world.state, "n1", &[]).volumes.remove(0).reserved_for;
        assert_eq!(reserved(&world), "");
        let before = world.state.clone();
        world.write([observe("n2", NodeState::Down)]);
        assert_eq!(reserved(&world), "db");
        let events = world.state.changes_since(&before);
        assert!(affected_nodes(&world.state, &events).contains("n1"));
        world.write([remove(ObjectKind::Service, "db-id")]);
        assert_eq!(reserved(&world), RECOVERY);
    }
}
