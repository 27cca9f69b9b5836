//! Decides which slots get a backup or a copy that the user has named, and what they would lose.

use swarm_proto::restores::original_name;
use swarm_proto::v1::{
    ClaimedSlot, ClusterVolume, CopyReach, CopyState, DataCopy, PlanRestoreRequest, VolumeBinding,
};

use crate::error::PlanError;
use crate::history::{Unserved, newer_than, tier, unserved};
use crate::inventory::{Inventory, refers_to_node};
use crate::steps::Giving;
use crate::wording::{Wording, listed_name, slot_names};

fn hostnames(volumes: &[&ClusterVolume]) -> String {
    let names: Vec<&str> = volumes.iter().map(|one| one.hostname.as_str()).collect();
    names.join(", ")
}

fn slots_of(volume: &ClusterVolume) -> Vec<ClaimedSlot> {
    volume.bindings.iter().map(VolumeBinding::claimed).collect()
}

fn claimed(copy: &DataCopy) -> impl Iterator<Item = &ClaimedSlot> {
    copy.claim.iter().flat_map(|it| &it.slots)
}

/// Returns those of a copy's slots that have no volume of its name.
fn free_slots(inventory: &Inventory, copy: &DataCopy) -> Vec<ClaimedSlot> {
    let named = inventory.named(&copy.volume_name);
    let is_free =
        |slot: &&ClaimedSlot| slot.slot == 0 || named.iter().all(|it| it.binding(slot).is_none());
    claimed(copy).filter(is_free).cloned().collect()
}

/// Returns the one among `volumes` that `copy` is of, or else one that has its slots.
fn origin<'a>(volumes: &[&'a ClusterVolume], copy: &DataCopy) -> Option<&'a ClusterVolume> {
    let has_slot =
        |one: &&&ClusterVolume| claimed(copy).any(|it| it.slot != 0 && one.binding(it).is_some());
    let own = volumes.iter().find(|one| one.id == copy.volume_id);
    own.or_else(|| volumes.iter().find(has_slot)).copied()
}

/// Returns the volumes with this name, or those on the node that the user has named.
fn named_on<'a>(
    inventory: &'a Inventory,
    name: &str,
    from: &str,
) -> Result<Vec<&'a ClusterVolume>, PlanError> {
    let mut all = Vec::from_iter(inventory.named(name));
    if !from.is_empty() {
        all.retain(|one| refers_to_node(from, &one.node_id, &one.hostname));
        if all.is_empty() {
            return Err(PlanError::NoVolume {
                name: name.to_owned(),
                node: from.to_owned(),
            });
        }
    }
    Ok(all)
}

/// Plans the restore of one backup.
pub(crate) fn backup<'a>(
    inventory: &'a Inventory,
    backup: &'a DataCopy,
    request: &'a PlanRestoreRequest,
) -> Result<Giving<'a>, PlanError> {
    let (name, has_from) = (request.name.as_str(), !request.from.is_empty());
    let is_own_name = backup.volume_name == name;
    let mut all = named_on(inventory, name, &request.from)?;
    let mut lost = all.clone();
    lost.retain(|one| !inventory.is_available(one) && !one.bindings.is_empty());
    if let Some(origin) = origin(&lost, backup).filter(|_| is_own_name && !request.replace) {
        all.retain(|one| has_from || one.node_id == origin.node_id);
    }
    let is_up = |volume: &&ClusterVolume| inventory.is_ready(&volume.node_id);
    let node_id = match &all[..] {
        _ if !request.node.is_empty() => Some(&*request.node),
        [holder] if is_up(holder) => Some(&*holder.node_id),
        several if several.iter().any(is_up) => {
            let nodes = hostnames(several);
            return Err(PlanError::SeveralNodes {
                name: name.to_owned(),
                nodes,
            });
        }
        _ => None,
    };
    let is_there = |one: &ClusterVolume| node_id == Some(&one.node_id) && !one.missing;
    let replaced = inventory
        .named(name)
        .iter()
        .find(|it| request.replace && is_there(it));
    let host = node_id
        .and_then(|id| inventory.nodes.get(id))
        .map(|it| it.hostname());
    // Replacing a volume that has slots concerns no other volume, unless the user says so.
    let has_slots = all
        .iter()
        .any(|one| is_there(one) && !one.bindings.is_empty());
    all.retain(|one| {
        // A global service's slot stays on its host.
        let has_host = host.map_or_else(
            || inventory.has_host(&one.hostname),
            |it| it == one.hostname,
        );
        let can_follow = one.bindings.iter().any(|it| it.slot != 0 || has_host);
        let is_lost = !has_slots && !inventory.is_available(one);
        (is_lost || has_from) && !is_there(one) && can_follow
    });
    if all.iter().any(|one| host == Some(&one.hostname)) {
        all.retain(|one| host == Some(&one.hostname));
    }
    if all.len() > 1 {
        let nodes = hostnames(&all);
        return Err(PlanError::SeveralAwaited {
            name: name.to_owned(),
            nodes,
        });
    }
    let instead_of = all.pop().or(replaced);
    let slots = match instead_of {
        Some(former) => slots_of(former),
        None if is_own_name => free_slots(inventory, backup),
        None => Vec::new(),
    };
    let mut newer = newer_than(inventory, name, instead_of, backup);
    newer.retain(|_| !slots.is_empty());
    // An intact volume is given up only through --replace or --from.
    let is_chosen = request.replace || instead_of.is_some_and(|it| inventory.is_available(it));
    Ok(Giving {
        name,
        slots,
        instead_of,
        node_id,
        needs_choice: !is_chosen && !newer.is_empty(),
        newer,
        ..Giving::of(backup)
    })
}

/// Returns the copy on the request's node that has its name or ID. A volume comes before the copies with
/// its name, and of the copies of one volume, the newest counts.
fn find<'a>(
    inventory: &'a Inventory,
    request: &PlanRestoreRequest,
) -> Result<Option<&'a DataCopy>, PlanError> {
    let name = &request.name;
    let mut matching = Vec::from_iter(inventory.copies().filter(|it| {
        (listed_name(it) == name || it.id == *name)
            && it.reach() != CopyReach::Gone
            && refers_to_node(&request.node, &it.node_id, &it.hostname)
    }));
    // The volume in use may have got a standby there since a command was advised.
    let follows_used = |copy: &DataCopy| {
        let own = inventory.record(&copy.volume_name, &copy.volume_id);
        copy.name.is_empty() && own.is_some_and(|it| inventory.is_available(it))
    };
    if !matching.iter().all(|it| follows_used(it)) {
        matching.retain(|it| !follows_used(it));
    }
    let best = matching.iter().copied().max_by_key(|it| {
        let is_restored = it.state() == CopyState::Restored;
        (
            it.is_available(),
            it.is_volume(),
            is_restored,
            it.serial,
            tier(it),
        )
    });
    let is_ambiguous = best.is_some_and(|best| {
        !best.is_volume() && matching.iter().any(|it| it.volume_id != best.volume_id)
    });
    if is_ambiguous {
        let offers = Wording {
            inventory,
            now: None,
        }
        .offers(&matching, None);
        return Err(PlanError::SeveralCopies {
            name: name.clone(),
            offers,
        });
    }
    Ok(best)
}

/// Plans the use of one copy. Returns `None` if there is no such copy, or if it is a volume and it is
/// unclear whose slots it takes.
pub(crate) fn copy<'a>(
    inventory: &'a Inventory,
    request: &'a PlanRestoreRequest,
) -> Result<Option<Giving<'a>>, PlanError> {
    let Some(source) = find(inventory, request)? else {
        return Ok(None);
    };
    // `volume revive` leaves a renamed copy under that name, which no slot mounts.
    let is_unbound = inventory
        .named(&source.name)
        .iter()
        .all(|it| it.bindings.is_empty());
    let revived = original_name(&source.name).filter(|_| source.is_volume() && is_unbound);
    let name = revived.unwrap_or(&source.volume_name);
    let is_ready_for_use = source.is_volume() && revived.is_none();
    let mut holders = match named_on(inventory, name, &request.from) {
        Err(_) if is_ready_for_use => return Ok(None),
        found => found?,
    };
    holders.retain(|it| it.id != source.id && it.bindings.iter().any(|it| it.slot != 0));
    if holders.is_empty() && request.from.is_empty() {
        check_is_meant(inventory, source)?;
    }
    let holder = match (&holders[..], origin(&holders, source)) {
        ([only], _) => Some(*only),
        _ if is_ready_for_use => return Ok(None),
        ([], _) => None,
        (_, Some(origin)) => Some(origin),
        (several, None) => {
            let nodes = hostnames(several);
            return Err(PlanError::SeveralInUse {
                name: name.to_owned(),
                nodes,
            });
        }
    };
    if !is_ready_for_use {
        check_name_is_free(inventory, (name, source), holder)?;
    }
    let mut newer = newer_than(inventory, name, holder, source);
    let leaves_intact = is_ready_for_use && holder.is_some_and(|it| inventory.is_available(it));
    if leaves_intact {
        // Nothing orders two volumes that have no common origin.
        let has_same_origin = matches!(source.state(), CopyState::Diverged | CopyState::Restored);
        newer.retain(|it| it.is_volume() && has_same_origin);
    }
    Ok(Some(Giving {
        name,
        slots: holder.map_or_else(|| free_slots(inventory, source), slots_of),
        instead_of: holder,
        node_id: Some(&source.node_id),
        needs_choice: request.from.is_empty() && !newer.is_empty(),
        newer,
        ..Giving::of(source)
    }))
}

/// Fails if `source` has its slots already, and has taken its name from a copy with other writes.
fn check_is_meant(inventory: &Inventory, source: &DataCopy) -> Result<(), PlanError> {
    let own = inventory.record(&source.name, &source.id);
    let Some(used) = own.filter(|it| it.bindings.iter().any(|it| !it.disputed)) else {
        return Ok(());
    };
    let mut copies = unserved(inventory, used);
    copies.retain(|(it, why)| *why == Unserved::PassedOver && it.node_id == used.node_id);
    let copies = Vec::from_iter(copies.into_iter().map(|(copy, _)| copy));
    if copies.is_empty() {
        return Ok(());
    }
    let words = Wording {
        inventory,
        now: None,
    };
    Err(PlanError::AlreadyInUse {
        slots: slot_names(&slots_of(used)),
        name: used.name().to_owned(),
        host: used.hostname.clone(),
        offers: words.offers(&copies, Some(used)),
    })
}

/// Checks that `source` can become the volume `name` on its node, in place of `holder`. Whether a container
/// still mounts that is for the node to say.
fn check_name_is_free(
    inventory: &Inventory,
    (name, source): (&str, &DataCopy),
    holder: Option<&ClusterVolume>,
) -> Result<(), PlanError> {
    let host = &source.hostname;
    if !source.is_available() {
        return Err(PlanError::NodeNotReady { host: host.clone() });
    }
    let mut named = inventory.named(name).iter();
    let Some(other) = named.find(|it| it.node_id == source.node_id && !it.missing) else {
        return Ok(());
    };
    let slots = slot_names(&slots_of(other));
    if !other.bindings.is_empty() && holder.is_none_or(|it| it.id != other.id) {
        return Err(PlanError::NameTaken {
            slots,
            name: name.to_owned(),
            host: host.clone(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
