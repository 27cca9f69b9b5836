//! An admin's decisions about volumes: adopt one, forget one, or remove a node's unneeded records.
//! They change only records, never data.

use std::collections::BTreeSet;

use swarm_proto::actions::update;
use swarm_proto::confirmation;
use swarm_proto::level::Gate;
use swarm_proto::names::is_service_name;
use swarm_proto::v1::{
    AdoptVolumeRequest, ClaimedSlot, ClusterVolume, SlotClaim, StoreAction, TaskState,
    VolumeBinding, VolumeRef, VolumeScope,
};
use swarm_store::State;
use tonic::{Code, Status};

use super::{bindings, claims, inventory, kept, lookup, record};
use crate::orchestrator::renewal::with_new_tasks;
use crate::orchestrator::view::{self, desire};
use crate::scheduler::volume_affinity::vacancies;

/// The changes that make slots use another volume.
#[derive(Debug, Default)]
pub(crate) struct Adoption {
    /// The ID of the adopted volume.
    pub(crate) id: String,
    pub(crate) actions: Vec<StoreAction>,
    /// IDs of the services whose tasks must be replaced, because they use the former volume.
    pub(crate) outdated: BTreeSet<String>,
}

impl Adoption {
    /// Adds the changes for a volume of another name. They may concern the same tasks.
    pub(crate) fn include(&mut self, other: Self) {
        for action in other.actions {
            if !self.actions.contains(&action) {
                self.actions.push(action);
            }
        }
        self.outdated.extend(other.outdated);
    }

    /// Returns one transaction, which also replaces the tasks that use a former volume.
    pub(crate) fn into_actions(mut self, state: &State) -> Vec<StoreAction> {
        let services = self.outdated.iter().filter_map(|id| state.service(id));
        self.actions
            .extend(services.map(|it| update(with_new_tasks(it))));
        self.actions
    }
}

/// Moves the bindings of one volume to another of the same name.
pub(crate) fn adopt(state: &State, request: &AdoptVolumeRequest) -> Result<Adoption, Status> {
    adopt_restored(state, request, &SlotClaim::default())
}

/// Like [`adopt`], for a volume that was made from a copy with this claim. A claim that is later than the
/// state says at which paths the volume has replaced the slots' kept volumes.
pub(crate) fn adopt_restored(
    state: &State,
    request: &AdoptVolumeRequest,
    claim: &SlotClaim,
) -> Result<Adoption, Status> {
    let wanted = request.volume.clone().unwrap_or_default();
    let target = lookup::resolve(state, &wanted, "NODE", |one| {
        record::is_available(state, one)
    });
    let target = target.map_err(|status| suggest_copy(state, &wanted.r#ref, status))?;
    let (name, host) = (target.name(), record::hostname(state, target));
    if is_lost(state, target) {
        return Err(Status::failed_precondition(format!(
            "cannot adopt volume {name} on {host}: it is missing, or its node has been removed; {}",
            inventory::advice(state, target, None)
        )));
    }
    let mut slots = chosen_slots(state, request, target)?;
    slots.extend(followers(state, &slots, target));
    let mut adoption = Adoption {
        id: target.id.clone(),
        ..Adoption::default()
    };
    if slots.is_empty() {
        return Ok(adoption);
    }
    for slot in slots.iter().filter(|it| it.slot != 0) {
        if let Some(other) = kept::rival(state, target, &slot.claimed()) {
            return Err(Status::failed_precondition(format!(
                "{} has got the volume {other} in place of {name}: to replace its data with the backup, scale the service to 0, and run `swarm volume restore --replace {other} FILE`",
                slot.slot_name(),
                other = other.name()
            )));
        }
    }
    check_not_moving(state, target)?;
    let mut to = target.clone();
    to.created_beside.clear();
    to.displaced = false;
    let is_chosen = |slot: &ClaimedSlot| slots.iter().any(|chosen| chosen.is(slot));
    release_other_volumes(state, target, &is_chosen, &mut adoption)?;
    to.former_slots.retain(|slot| !is_chosen(slot));
    for slot in &slots {
        bindings::add(state, &mut to, slot.clone());
    }
    for binding in to.bindings.iter_mut().filter(|it| is_chosen(&it.claimed())) {
        binding.chosen_in = Some(state.epoch());
        binding.disputed = false;
    }
    let points = claim.as_of.as_ref().zip(state.cluster());
    if points.is_some_and(|(at, cluster)| !cluster.has_seen(at)) {
        to.restore_kept_paths(claim);
    }
    adoption.actions.extend(record::save(state, to));
    // No spec names a kept volume, so the user's choice for the slots' other data holds for it too.
    if request.slots.is_empty() && target.kept_for().is_none() {
        for (copy, slot) in kept::beside(state, target, &slots) {
            let volume = VolumeRef {
                r#ref: copy.id.clone(),
                ..VolumeRef::default()
            };
            let request = AdoptVolumeRequest {
                volume: Some(volume),
                slots: vec![slot],
                ..AdoptVolumeRequest::default()
            };
            adoption.include(adopt(state, &request)?);
        }
    }
    Ok(adoption)
}

/// Takes the chosen slots from the other volumes that have the name of `target`.
fn release_other_volumes(
    state: &State,
    target: &ClusterVolume,
    is_chosen: &impl Fn(&ClaimedSlot) -> bool,
    adoption: &mut Adoption,
) -> Result<(), Status> {
    for known in state
        .volumes_named(target.name())
        .filter(|it| it.id != target.id)
    {
        let is_given_up =
            |slot: &ClaimedSlot| is_chosen(slot) && follows(state, known, slot, target);
        let mut from = ClusterVolume::clone(known);
        from.former_slots.retain(|slot| !is_given_up(slot));
        for slot in from
            .bindings
            .extract_if(.., |slot| is_given_up(&slot.claimed()))
        {
            check_not_moving(state, known)?;
            let Some(task) = bindings::task_on(state, &slot, known) else {
                continue;
            };
            // Nothing that it writes would be served, so it does not wait for its successor.
            adoption.actions.push(desire(task, TaskState::Shutdown));
            let is_away = task.phase().is_stranded()
                || state
                    .node(&task.node_id)
                    .is_some_and(|it| view::is_lost(it));
            if !is_away {
                adoption.outdated.insert(task.service_id.clone());
            }
        }
        let is_left = from.bindings.is_empty() && !known.bindings.is_empty();
        from.displaced |=
            (is_left || from.former_slots != known.former_slots) && !known.is_directory();
        if known.is_directory() {
            for slot in contested_slots(state, known, target).filter(is_given_up) {
                from.displaced = true;
                claims::note_former(&mut from, slot);
            }
        }
        if is_left && is_lost(state, known) {
            adoption.actions.push(known.removal())
        } else {
            adoption.actions.extend(record::save(state, from))
        }
    }
    Ok(())
}

/// Returns the slots for which the directory may have writes that `target` lacks, because they have
/// used both. It stays listed for these slots.
fn contested_slots(
    state: &State,
    directory: &ClusterVolume,
    target: &ClusterVolume,
) -> impl Iterator<Item = ClaimedSlot> {
    let bound = directory.bindings.iter().map(VolumeBinding::claimed);
    let former = directory.former_slots.iter().cloned();
    let bound = bound.filter(|slot| target.former_slots.contains(slot));
    bound.chain(
        former.filter(|slot| directory.displaced || claims::is_in_dispute(state, directory, slot)),
    )
}

/// Returns the bindings that go along with these slots: theirs from before a rename, so that its rollback
/// does not return to the replaced volume, and those of slots that have only waited for that volume.
fn followers(state: &State, slots: &[VolumeBinding], target: &ClusterVolume) -> Vec<VolumeBinding> {
    let replaced = state
        .volumes_named(target.name())
        .filter(|it| it.id != target.id);
    let former = replaced.flat_map(|volume| {
        volume.bindings.iter().filter(|old| {
            slots.iter().all(|it| !bindings::is_same_slot(it, old))
                && slots
                    .iter()
                    .any(|it| it.slot == old.slot && volume.is_bound_to(&it.service_name, it.slot))
                && follows(state, volume, &old.claimed(), target)
                && (old.service_id.is_empty()
                    || vacancies::user(state, &old.service_name, old.slot, volume).is_none())
        })
    });
    former.cloned().collect()
}

/// Whether a slot can go from one volume to another. That of a global service stays on its host.
fn follows(state: &State, from: &ClusterVolume, slot: &ClaimedSlot, to: &ClusterVolume) -> bool {
    slot.slot != 0 || record::hostname(state, from) == record::hostname(state, to)
}

/// Returns the slots that the request gives to `target`.
fn chosen_slots(
    state: &State,
    request: &AdoptVolumeRequest,
    target: &ClusterVolume,
) -> Result<Vec<VolumeBinding>, Status> {
    let name = target.name();
    let is_invalid = |slot: &ClaimedSlot| !is_service_name(&slot.service_name);
    if request.slots.len() > bindings::BINDINGS_MAX || request.slots.iter().any(is_invalid) {
        return Err(Status::invalid_argument(format!(
            "a volume can have at most {} slots, each with a valid service name",
            bindings::BINDINGS_MAX
        )));
    }
    let given = |slot: &ClaimedSlot| {
        let new = bindings::of_slot(state, slot.clone());
        let bound = bindings::bound(state, name, &new, &target.node_id);
        bound
            .and_then(|it| it.binding(slot))
            .cloned()
            .unwrap_or(new)
    };
    if !request.slots.is_empty() {
        return Ok(request.slots.iter().map(given).collect());
    }
    let own = target.bindings.iter().cloned();
    let mut disputed = Vec::from_iter(own.chain(target.former_slots.iter().map(given)));
    disputed.retain(|binding| binding.disputed);
    if request.from.is_empty() && !disputed.is_empty() {
        return Ok(disputed);
    }
    let following = |from: &ClusterVolume| {
        let mut slots = from.bindings.clone();
        slots.retain(|slot| follows(state, from, &slot.claimed(), target));
        slots
    };
    let others = state
        .volumes_named(name)
        .map(|other| &**other)
        .filter(|other| other.id != target.id && !following(other).is_empty());
    match lookup::on_node(state, others.collect(), &request.from)?[..] {
        [source] => Ok(following(source)),
        [] if !lookup::on_node(state, vec![target], &request.from)?.is_empty() => {
            Ok(target.bindings.clone())
        }
        // It has come along with its slot's other data.
        [] if target.kept_for().is_some() && !target.bindings.is_empty() => Ok(Vec::new()),
        [] => Err(Status::not_found(format!(
            "no slot uses another volume {name} on node {}",
            request.from
        ))),
        ref several => Err(Status::invalid_argument(format!(
            "slots use several other volumes named {name}: choose the node with --from ({})",
            lookup::candidates(state, several)
        ))),
    }
}

/// Extends the error for a volume that was not found, if a lost volume of that name has copies.
fn suggest_copy(state: &State, name: &str, status: Status) -> Status {
    let mut lost = state
        .volumes_named(name)
        .filter(|it| !record::is_available(state, it));
    match lost.find(|it| !it.superseded.is_empty() || !it.standby_copies.is_empty()) {
        Some(volume) if status.code() == Code::NotFound => {
            let advice = inventory::advice(state, volume, None);
            Status::not_found(format!("{}; {advice}", status.message()))
        }
        _ => status,
    }
}

/// Releases a volume's slots, and returns them. Removes the record if the volume is unavailable.
pub(crate) fn forget(
    state: &State,
    wanted: &VolumeRef,
) -> Result<(Vec<StoreAction>, Vec<VolumeBinding>), Status> {
    let known = to_forget(state, wanted)?;
    check_not_moving(state, known)?;
    let mut volume = known.clone();
    let released = std::mem::take(&mut volume.bindings);
    volume.former_slots.clear();
    volume.forgotten = Gate::DataRule.is_open(state.feature_level());
    if released.is_empty() && volume.is_directory() {
        volume.slot_hostnames.clear();
    }
    let action = if record::is_available(state, known) {
        record::save(state, volume)
    } else {
        Some(known.removal())
    };
    let actions = action
        .into_iter()
        .chain(kept::release_with(state, &[known]));
    Ok((actions.collect(), released))
}

fn to_forget<'a>(state: &'a State, wanted: &VolumeRef) -> Result<&'a ClusterVolume, Status> {
    lookup::resolve(state, wanted, "--node", |one| {
        !record::is_available(state, one)
    })
}

/// Fails unless the volume that [`forget`] gives up has one of these fingerprints, or there are none.
pub(crate) fn check_confirmed(
    state: &State,
    wanted: &VolumeRef,
    confirmed: &[String],
) -> Result<(), Status> {
    let volume = to_forget(state, wanted)?;
    let node = state.node(&volume.node_id).map(|node| &**node);
    if confirmed.is_empty() || confirmed.contains(&confirmation::of_volume(volume, node)) {
        Ok(())
    } else {
        Err(confirmation::outdated(&format!("volume {}", volume.name())))
    }
}

/// Returns the actions that remove the records of a node that no slot can wait for.
pub(crate) fn remove_unneeded(state: &State, node_id: &str) -> Vec<StoreAction> {
    let unneeded = state.volumes_on_node(node_id).filter(|volume| {
        volume.scope() == VolumeScope::Ephemeral
            || (volume.bindings.is_empty() && volume.superseded.is_empty())
    });
    unneeded.map(|volume| volume.removal()).collect()
}

/// Whether no member of the cluster has the volume.
fn is_lost(state: &State, volume: &ClusterVolume) -> bool {
    volume.missing || state.node(&volume.node_id).is_none()
}

fn check_not_moving(state: &State, volume: &ClusterVolume) -> Result<(), Status> {
    match state.active_move_of(&volume.id) {
        None => Ok(()),
        Some(_) => Err(Status::failed_precondition(format!(
            "volume {name} is moving: wait for the move to end, or run `swarm volume move --cancel \
             {name}`",
            name = volume.name()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{NodeState, ObjectKind};
    use swarm_store::testing::{create, observe, remove, update};

    use super::*;
    use crate::volumes::testing::{World, copy, host, service, task, with};

    fn data_on(node: &str) -> VolumeRef {
        VolumeRef {
            r#ref: "data".to_owned(),
            node: node.to_owned(),
        }
    }

    fn adopt_on(world: &World, node: &str) -> Result<Adoption, Status> {
        let request = AdoptVolumeRequest {
            volume: Some(data_on(node)),
            ..AdoptVolumeRequest::default()
        };
        adopt(&world.state, &request)
    }

    #[test]
    fn adopting_moves_the_slots_and_replaces_their_tasks() {
        let mut world = World::with_database();
        world.report("n2", [copy("b", "data")]);
        assert_eq!(
            adopt_on(&world, "").unwrap_err().code(),
            Code::InvalidArgument
        );
        assert_eq!(
            adopt_on(&world, "n9").unwrap_err().message(),
            "node n9 not found"
        );
        let adoption = adopt_on(&world, "n2").unwrap();
        assert_eq!(adoption.outdated, ["db-id".to_owned()].into());
        world.write(adoption.actions);
        assert!(world.volume("b").is_bound_to("db", 1));
        assert_eq!(world.volume("a").bindings, []);
        assert_eq!(adopt_on(&world, "n2").unwrap().actions, []);
    }

    #[test]
    fn a_task_stops_writing_to_the_volume_that_its_slot_has_given_up() {
        let mut world = World::with_database();
        world.report("n2", [copy("b", "data")]);
        let writer = world.state.tasks_on_node("n1").next().unwrap().id.clone();
        world.write(adopt_on(&world, "n2").unwrap().actions);
        assert_eq!(
            world.state.task(&writer).unwrap().desired_state(),
            TaskState::Shutdown
        );
    }

    #[test]
    fn a_slot_that_has_begun_to_wait_during_a_restore_gets_the_restored_volume() {
        let mut world = World::with_database();
        let mut lost = world.volume("a");
        let restored_slots = Vec::from_iter(lost.bindings.iter().map(VolumeBinding::claimed));
        lost.bindings.push(VolumeBinding {
            service_name: "reader".to_owned(),
            slot: 1,
            ..VolumeBinding::default()
        });
        world.write([create(service("reader", "data")), update(lost)]);
        world.report("n2", [copy("b", "data")]);
        let request = AdoptVolumeRequest {
            volume: Some(data_on("n2")),
            slots: restored_slots,
            ..AdoptVolumeRequest::default()
        };
        world.write(adopt(&world.state, &request).unwrap().actions);
        assert!(world.volume("b").is_bound_to("reader", 1));
    }

    #[test]
    fn a_hostname_that_joined_again_with_another_volume_stays_resolvable() {
        let mut world = World::with_database();
        world.write([observe("n1", NodeState::Down), create(host("n4", "n1"))]);
        world.report("n4", [copy("b", "data")]);
        assert_eq!(adopt_on(&world, "n1").unwrap().id, world.volume("b").id);
        world.write([remove(ObjectKind::Node, "n1")]);
        let (actions, released) = forget(&world.state, &data_on("n1")).unwrap();
        world.write(actions);
        assert_eq!(released.len(), 1);
        assert!(!world.has("a") && world.has("b"));
    }

    #[test]
    fn adopting_from_the_own_node_confirms_its_slots_and_takes_no_other() {
        let mut world = World::with_database();
        world.write([create(task("t2", &service("db", "data"), 2, "n2"))]);
        world.add_copy("b", "data", "n2", ("db", 2));
        let request = AdoptVolumeRequest {
            volume: Some(data_on("n2")),
            from: "n2".to_owned(),
            slots: Vec::new(),
        };
        world.write(adopt(&world.state, &request).unwrap().actions);
        assert!(world.volume("a").is_bound_to("db", 1));
        assert_eq!(world.volume("b").bindings[0].chosen_in, Some(0));
    }

    #[test]
    fn a_confirmation_to_forget_a_volume_holds_once() {
        let mut world = World::with_database();
        let node = world.state.node("n1").map(|node| &**node);
        let confirmed = [confirmation::of_volume(&world.volume("a"), node)];
        check_confirmed(&world.state, &data_on(""), &confirmed).unwrap();
        world.write(forget(&world.state, &data_on("")).unwrap().0);
        let error = check_confirmed(&world.state, &data_on(""), &confirmed).unwrap_err();
        assert!(error.message().contains("data has changed"), "{error}");
    }

    #[test]
    fn forgetting_an_available_volume_keeps_its_record() {
        let mut world = World::with_database();
        world.write(forget(&world.state, &data_on("")).unwrap().0);
        assert_eq!(world.volume("a").bindings, []);
    }

    #[test]
    fn adopting_a_superseded_copy_says_how_to_revive_it() {
        let mut world = World::with_moved_database();
        world.report("n2", []);
        for node in ["n1", "n2"] {
            let error = adopt_on(&world, node).unwrap_err();
            assert!(error.message().contains("volume revive data"), "{error}");
        }
    }

    #[test]
    fn a_removed_node_leaves_only_the_records_that_are_needed() {
        let mut world = World::with_database();
        let anonymous = with(copy("c", "scratch"), |all| all.anonymous = true);
        world.report("n1", [copy("a", "data"), copy("b", "unused"), anonymous]);
        world.write(remove_unneeded(&world.state, "n1"));
        assert!(world.has("a") && !world.has("b") && !world.has("c"));
    }
}
