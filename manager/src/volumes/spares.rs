//! Stores the standbys and superseded copies that a node reports.
//!
//! A copy does not depend on its volume's record. If a state has lost that record, the copy's claim brings
//! it back as a lost volume, so that its slots wait for the copy instead of starting empty.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use swarm_proto::actions::{create, update};
use swarm_proto::bug_injection::Bug;
use swarm_proto::names::is_container_name;
use swarm_proto::restores::original_name;
use swarm_proto::v1::{
    ClusterVolume, CopyState, DataCopy, Node, SlotClaim, StoreAction, VolumeCopy, VolumeDetails,
    VolumeScope,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::State;

use super::copy::{GENERATION_MAX, NODE_BYTES, ReportedCopy, is_valid_claim, size_to_store, take};
use super::{claims, record};

/// The hostname of a lost volume's node, if its claim is from a release that did not record it.
const UNKNOWN_HOST: &str = "unknown";
/// Maximum length in bytes of a hostname in a claim.
const HOSTNAME_MAX: usize = 255;

/// A validated standby or superseded copy on the calling node.
#[derive(Clone, Debug)]
pub(crate) struct Spare {
    /// Without its ID and its node.
    copy: DataCopy,
    /// As the managers have signed it.
    claim: SlotClaim,
    /// What its volume was like.
    details: VolumeDetails,
}

impl Spare {
    /// Validates a superseded copy.
    pub(crate) fn superseded(mut reported: VolumeCopy) -> Option<Self> {
        let (origin, obsolete) = (reported.origin.take(), reported.outdated);
        let serial = reported.serial;
        let own = ReportedCopy::new(reported).ok()?;
        let mut spare = Self::of(&own);
        spare.copy = DataCopy {
            state: CopyState::Superseded.into(),
            name: own.details.name.clone(),
            local_id: own.id,
            serial,
            time: own.details.last_used_at,
            size_bytes: own.details.size_bytes,
            obsolete,
            ..spare.copy
        };
        let copy = &mut spare.copy;
        match origin.filter(|it| is_container_name(&it.name) && it.generation <= GENERATION_MAX) {
            Some(origin) => {
                if matches!(origin.state(), CopyState::Standby | CopyState::Diverged) {
                    copy.state = origin.state;
                }
                copy.volume_id = volume_id(&origin.identity);
                (copy.volume_name, copy.generation) = (origin.name, origin.generation);
                spare.claim = origin.claim.filter(is_valid_claim).unwrap_or_default();
            }
            None => {
                if let Some(name) = original_name(&copy.name) {
                    (copy.volume_id, copy.volume_name) = (String::new(), name.to_owned());
                }
            }
        }
        Some(spare)
    }

    /// Validates a standby. Its record has its serial number and its time.
    pub(crate) fn standby(reported: VolumeCopy) -> Option<Self> {
        let mut origin = reported.origin.iter();
        let has_diverged = origin.any(|it| it.state() == CopyState::Diverged);
        let mut spare = Self::of(&ReportedCopy::new(reported).ok()?);
        spare.copy.set_state(if has_diverged {
            CopyState::Diverged
        } else {
            CopyState::Standby
        });
        Some(spare)
    }

    fn of(own: &ReportedCopy) -> Self {
        Self {
            copy: DataCopy {
                volume_id: own.id.clone(),
                volume_name: own.details.name.clone(),
                generation: own.generation,
                ancestry: own.details.ancestry.clone(),
                created_at: own.details.created_at,
                ..DataCopy::default()
            },
            claim: own.claim.clone().unwrap_or_default(),
            details: own.details.clone(),
        }
    }

    /// Returns the claim, if the copy could be all that is left of its slots' data.
    pub(crate) fn claim(&self) -> Option<&SlotClaim> {
        let copy = &self.copy;
        let counts = !copy.obsolete
            && !copy.volume_id.is_empty()
            && self.details.scope() == VolumeScope::Local
            && !Bug::CopyClaimsNothing.enabled();
        let mut slots = self.claim.slots.iter();
        (counts && slots.any(|it| it.slot != 0)).then_some(&self.claim)
    }

    /// Returns a record for the copy's volume, on a node that is no member. It has no slots yet.
    pub(crate) fn lost_volume(&self) -> ClusterVolume {
        // What a move has left names the node that it is on itself.
        let host = Some(self.claim.hostname.as_str()).filter(|it| {
            self.copy.state() == CopyState::Standby
                && (1..=HOSTNAME_MAX).contains(&it.len())
                && it
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
        });
        let hostname = host.unwrap_or(UNKNOWN_HOST).to_owned();
        ClusterVolume {
            id: self.copy.volume_id.clone(),
            details: Some(VolumeDetails {
                name: self.copy.volume_name.clone(),
                in_use: false,
                last_used_at: None,
                ..self.details.clone()
            }),
            node_id: volume_id(&hostname),
            hostname,
            generation: self.copy.generation,
            presumed: true,
            ..ClusterVolume::default()
        }
    }

    /// Returns what is stored of the copy.
    fn on(&self, node: &Node) -> DataCopy {
        let copy = &self.copy;
        let id = if copy.local_id.is_empty() {
            DataCopy::id_of_standby(&node.id, &copy.volume_id)
        } else {
            DataCopy::id_of_superseded(&node.id, &copy.local_id)
        };
        DataCopy {
            id,
            node_id: node.id.clone(),
            hostname: node.hostname().to_owned(),
            claim: Some(SlotClaim {
                slots: self.claim.slots.clone(),
                as_of: self.claim.as_of.clone(),
                kept_paths: self.claim.kept_paths.clone(),
                ..SlotClaim::default()
            }),
            ..copy.clone()
        }
    }
}

/// What a node has reported, as far as it matters for its spare copies.
pub(super) struct Held<'a> {
    pub(super) spares: &'a [Spare],
    /// Its authoritative copies.
    pub(super) volumes: Vec<&'a ReportedCopy>,
    /// Whether an unlisted copy is absent from the node.
    pub(super) is_complete: bool,
}

/// The transactions for some of a node's spare copies.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    pub(crate) transactions: Vec<Vec<StoreAction>>,
    /// Whether further copies must be judged once these are committed.
    pub(crate) has_more: bool,
}

/// Makes the stored copies of `node` say what it has reported.
pub(super) fn decide(state: &State, node: &Node, held: &Held<'_>) -> Pass {
    let mut pass = Pass::default();
    // A rehearsal must not use what its host has kept from another swarm.
    if state.is_rehearsal() {
        return pass;
    }
    // The latest claim of a name is judged first.
    let mut spares = Vec::from_iter(held.spares);
    spares.sort_by_key(|it| {
        std::cmp::Reverse(it.claim.as_of.as_ref().map(|at| (at.epoch, at.index)))
    });
    let (mut listed, mut judged, mut actions) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    // The entries of an earlier node of this host. Another host may have its name, so only these go.
    let mut relisted = BTreeMap::new();
    let mut room = NODE_BYTES;
    for spare in spares {
        let mut copy = spare.on(node);
        if !take(&mut room, copy.encoded_len()) || !listed.insert(copy.id.clone()) {
            continue;
        }
        // It may have been a standby or had another name, and its host may have joined again.
        let earlier = Vec::from_iter(
            state
                .copies_named(&copy.volume_name)
                .filter(|it| it.volume_id == copy.volume_id && is_same_host(state, it, node)),
        );
        let mut same = earlier.iter().filter(|it| it.generation == copy.generation);
        copy.obsolete |= same.any(|it| it.obsolete && !it.volume_id.is_empty());
        let former = earlier.iter().filter(|it| {
            it.node_id != node.id && (!it.volume_id.is_empty() || it.local_id == copy.local_id)
        });
        relisted.extend(former.map(|&it| (&it.id, it)));
        let is_news = match state.volume(&copy.volume_id) {
            None => earlier.is_empty(),
            // The volume may have got slots since the backup of a restored state.
            Some(known) => {
                known.epoch < state.epoch()
                    && !known.presumed
                    && earlier.iter().all(|it| it.claim != copy.claim)
            }
        };
        let restored = is_news
            .then(|| restore_record(state, spare, held))
            .flatten();
        match restored {
            Some(_) if !judged.insert(&spare.copy.volume_name) => pass.has_more = true,
            Some(mut joint) => {
                joint.extend(save(state, copy));
                pass.transactions.push(joint);
            }
            None => actions.extend(save(state, copy)),
        }
    }
    if held.is_complete && !pass.has_more {
        let gone = state
            .copies_on_node(&node.id)
            .filter(|it| !listed.contains(&it.id));
        actions.extend(gone.chain(relisted.into_values()).map(|it| it.removal()));
    }
    pass.transactions.extend(record::batches(actions));
    pass
}

/// Whether the stored copy is on `node`, or on an earlier node of the same host.
fn is_same_host(state: &State, copy: &DataCopy, node: &Node) -> bool {
    copy.node_id == node.id
        || (copy.hostname == node.hostname() && !record::is_ready(state, &copy.node_id))
}

fn save(state: &State, mut new: DataCopy) -> Option<StoreAction> {
    let Some(old) = state.data_copy(&new.id) else {
        return Some(create(new));
    };
    new.meta = old.meta;
    new.size_bytes = size_to_store(old.size_bytes, new.size_bytes);
    (new != **old).then(|| update(new))
}

/// Returns the actions that bind the slots in the copy's claim to its volume, so that they wait for it. A
/// volume without a record is recorded as lost.
fn restore_record(state: &State, spare: &Spare, held: &Held<'_>) -> Option<Vec<StoreAction>> {
    let (claim, copy) = (spare.claim()?, &spare.copy);
    let id = &copy.volume_id;
    // The volume itself, or one that has gone on from it, has the slots' later data.
    let mut reported = held.volumes.iter();
    let mut recorded = state.volumes_named(&copy.volume_name);
    let is_succeeded = recorded.any(|it| it.ancestry().includes(id, 0))
        || reported
            .any(|it| it.id == *id || it.details.ancestry.iter().any(|it| it.includes(id, 0)));
    if is_succeeded {
        return None;
    }
    let known = state.volume(id).map(|it| ClusterVolume::clone(it));
    let mut volume = known.unwrap_or_else(|| spare.lost_volume());
    let slots_before = volume.bindings.len();
    let mut actions = claims::settle_lost(state, &mut volume, claim).into_actions(state);
    if volume.bindings.len() == slots_before {
        return None;
    }
    actions.extend(record::save(state, volume));
    Some(actions)
}

/// Returns the actions that mark the copies of a volume which its user has removed.
pub(super) fn release(state: &State, removed: &ClusterVolume) -> Vec<StoreAction> {
    let copies = state.copies_named(removed.name()).filter(|it| {
        it.volume_id == removed.id && !it.obsolete && it.state() != CopyState::Diverged
    });
    let released = copies.map(|it| DataCopy {
        obsolete: true,
        ..DataCopy::clone(it)
    });
    released.map(update).collect()
}

/// Returns the stored copies that no record accounts for.
pub(crate) fn unlisted(state: &State) -> impl Iterator<Item = &DataCopy> {
    let is_listed = |copy: &DataCopy| {
        state.volume(&copy.volume_id).is_some_and(|volume| {
            if copy.local_id.is_empty() {
                // An available volume has dropped this standby, and its node deletes it on its return.
                let is_ended =
                    record::is_available(state, volume) && copy.state() == CopyState::Standby;
                is_ended
                    || volume
                        .standby_copies
                        .iter()
                        .any(|it| it.node_id == copy.node_id)
            } else {
                let mut listed = volume.superseded.iter();
                copy.local_id == volume.id && listed.any(|it| it.node_id == copy.node_id)
            }
        })
    };
    let all = state.data_copies().map(|it| &**it);
    all.filter(move |it| state.node(&it.node_id).is_some() && !is_listed(it))
}

#[cfg(test)]
mod tests;
