//! Judges restores and standbys by the records in each copy. It knows nothing of serial numbers,
//! claims or ancestries.
//!
//! A slot is *owed* the records that it has started with or written. It may start without one only if
//! no surviving copy has it, or if the user has been shown all such copies and has given them up.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::{ClusterVolume, DataCopy, RestorePhase, VolumeRole, WantedData};
use swarm_store::{Change, Event, State};

use super::backups;
use super::ledger::{Claim, host_named};
use super::standbys::SimStandby;
use super::store::SimCopy;
use crate::units::HostId;
use crate::{check, scenario, world};

/// Statistics of restores and standbys.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Rounds that have given a standby new records.
    pub rounds: u64,
    /// Promotions whose slots were handed over.
    pub promotions: u64,
    /// Restores of backups whose slots were handed over.
    pub restores: u64,
    /// Promotions and restores that have failed.
    pub failures: u64,
    /// Starts of a task without some records of its slot.
    pub setbacks: u64,
    /// Standbys that were found to be newer than their volume.
    pub diverged: u64,
}

/// Which backups the user has given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backups {
    /// None: the managers have seen the whole catalogue.
    Weighed,
    /// All: the user has named the data to use, or has been told of a newer backup.
    Ignored,
}

/// How long the user does without what is written to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Abandoned {
    /// Until its node is Ready, while it still has its slots.
    WhileAway,
    /// Until it gets a slot or other data.
    ForGood,
}

#[derive(Debug, Default)]
struct Slot {
    owed: BTreeSet<u64>,
    /// The task that has started last, unless its volume was released since.
    task: Option<String>,
}

/// A copy that survives.
struct Holder {
    place: Place,
    records: Vec<u64>,
}

#[derive(Debug)]
enum Place {
    Volume { host: HostId, id: String },
    Superseded { host: HostId, id: String },
    Standby { host: HostId, id: String },
    Backup { name: String, written_at: u64 },
}

#[derive(Default)]
struct Judge {
    slots: BTreeMap<Claim, Slot>,
    /// By ID, the order in which the tasks were created.
    tasks: BTreeMap<String, usize>,
    /// By volume ID.
    abandoned: BTreeMap<String, Abandoned>,
    /// The IDs of the volumes that a user has removed or asked to forget.
    releasable: BTreeSet<String>,
    /// By volume ID, when it last got a slot.
    bound_at: BTreeMap<String, u64>,
    /// By node ID, since when the present managers can know the node's copies.
    known_since: BTreeMap<String, u64>,
    /// By volume ID, the data of all its rounds.
    captures: BTreeMap<String, BTreeSet<Vec<u64>>>,
    /// The records that a round may take from a standby.
    displaced: BTreeSet<u64>,
    /// By volume ID, the records that a rollback of its disk has taken, and its standby's node then.
    rollbacks: BTreeMap<String, (Vec<u64>, String)>,
    counts: Counts,
}

thread_local! {
    static JUDGE: RefCell<Judge> = RefCell::default();
}

/// Returns the statistics so far.
pub fn counts() -> Counts {
    JUDGE.with_borrow(|judge| judge.counts)
}

/// Logs all copies, and what the managers know of them.
pub fn log_copies() {
    for Holder { place, records } in holders() {
        tracing::info!(?place, last = records.last(), "a copy survives");
    }
    let Some(state) = check::newest() else {
        return;
    };
    for it in state.volumes_after("") {
        let slots = Vec::from_iter(it.bindings.iter().map(|it| (it.slot_name(), it.disputed)));
        let (name, from) = (it.name(), it.ancestry().ancestors);
        tracing::info!(
            name,
            it.id,
            it.hostname,
            ?slots,
            it.missing,
            it.presumed,
            ?from,
            "a volume is recorded"
        );
    }
    for it in state.data_copies() {
        let (state, slots) = (it.state(), it.claim.as_ref().map(|it| it.slots.len()));
        tracing::info!(
            it.volume_name,
            it.volume_id,
            it.hostname,
            it.local_id,
            ?state,
            it.serial,
            slots,
            it.obsolete,
            "a copy is recorded"
        );
    }
}

/// Checks that a task's volume has what its slot is owed. The caller has locked no store.
pub fn check_start(task: &str, claim: Claim, copy: &SimCopy) -> Result<(), String> {
    let state = check::newest();
    JUDGE.with_borrow_mut(|judge| judge.check_start(state.as_deref(), task, claim, copy))
}

/// Follows a task's write.
pub fn written(task: &str, claim: &Claim, volume_id: &str, record: u64) {
    JUDGE.with_borrow_mut(|judge| {
        let slot = judge.slots.get_mut(claim);
        if let Some(slot) = slot.filter(|it| it.task.as_deref() == Some(task))
            && !judge.abandoned.contains_key(volume_id)
        {
            slot.owed.insert(record);
        }
    });
}

/// Follows a committed entry.
pub fn follow(change: &Change) {
    JUDGE.with_borrow_mut(|judge| {
        change.events.iter().for_each(|event| judge.follow(event));
        judge.observe(&change.state);
    });
}

/// Records that all managers are lost, and with them what they knew.
pub fn lose_state() {
    JUDGE.with_borrow_mut(|judge| {
        judge.known_since.clear();
        judge.bound_at.clear();
    });
}

/// Records that a user has removed a volume, or asks to release its slots.
pub fn may_release(id: &str) {
    JUDGE.with_borrow_mut(|judge| judge.releasable.insert(id.to_owned()));
}

/// Records that the user agrees to do without what only the lost volume of these slots has.
pub fn accept_loss(state: &State, data: &WantedData, backups: Backups) {
    let is_shown = |place: &Place| match place {
        Place::Volume { id, .. } => *id == data.instead_of,
        Place::Backup { .. } => backups == Backups::Ignored,
        Place::Superseded { .. } | Place::Standby { .. } => false,
    };
    let (shown, others): (Vec<_>, Vec<_>) =
        holders().into_iter().partition(|it| is_shown(&it.place));
    let mut lost = records_of(&shown);
    lost.retain(|record| !others.iter().any(|it| it.has(*record)));
    JUDGE.with_borrow_mut(|judge| {
        judge.waive(data, &lost);
        if state
            .volume(&data.instead_of)
            .is_some_and(|it| !is_reachable(state, it))
        {
            let abandoned = judge.abandoned.entry(data.instead_of.clone());
            abandoned.or_insert(Abandoned::WhileAway);
        }
    });
}

/// Records that `source` is restored. If it is a backup from a time at which its volume had no slot, no
/// slot can know that it is owed the result.
pub fn expect_nothing_if_released(source: &DataCopy) {
    let mut all = backups::all().into_iter();
    if let Some(backup) = all.find(|it| it.was_released && it.entry.name == source.name) {
        JUDGE.with_borrow_mut(|judge| {
            for slot in judge.slots.values_mut() {
                slot.owed
                    .retain(|it| backup.records.binary_search(it).is_err());
            }
        });
    }
}

/// Records that the user has seen the copies that `data` passes over or replaces, and gives them up.
pub fn choose(state: &State, data: &WantedData) {
    let intact = state
        .volume(&data.instead_of)
        .filter(|it| is_reachable(state, it));
    let keys = BTreeSet::from_iter(data.passed_over.iter().chain(intact.map(|it| &it.id)));
    let mut shown = holders();
    shown.retain(|it| it.place.keys(state).iter().any(|key| keys.contains(key)));
    tracing::info!(volume = data.name, ?keys, "the user gives up copies");
    JUDGE.with_borrow_mut(|judge| {
        judge.waive(data, &records_of(&shown));
        for holder in shown {
            if let Place::Volume { id, .. } = holder.place {
                judge.abandoned.insert(id, Abandoned::ForGood);
            }
        }
    });
}

/// Returns whether any copy has a record that a slot of this volume is owed.
pub fn survives(volume: &ClusterVolume) -> bool {
    let holders = holders();
    JUDGE.with_borrow(|judge| {
        let claims = volume
            .bindings
            .iter()
            .map(|it| Claim::of(&it.claimed(), volume.name()));
        let slots = claims.filter_map(|claim| judge.slots.get(&claim));
        slots
            .flat_map(|it| &it.owed)
            .any(|record| holders.iter().any(|it| it.has(*record)))
    })
}

/// Records that a user's restore has taken these records out of their volume.
pub fn displaced(records: &[u64]) {
    JUDGE.with_borrow_mut(|judge| judge.displaced.extend(records));
}

/// Records that a user has rolled the disk of a volume back, which has taken `lost` from it.
pub fn rolled_back(volume: &ClusterVolume, lost: Vec<u64>) {
    let standby = volume.standby.clone().unwrap_or_default().node_id;
    JUDGE.with_borrow_mut(|judge| {
        for slot in judge.slots.values_mut() {
            slot.owed.retain(|record| !lost.contains(record));
        }
        if let Some((earlier, _)) = judge.rollbacks.insert(volume.id.clone(), (lost, standby)) {
            judge.displaced.extend(earlier);
        }
    });
}

/// Records the data of a round.
pub fn captured(copy: &SimCopy) {
    JUDGE.with_borrow_mut(|judge| {
        let captures = judge.captures.entry(copy.volume.id()).or_default();
        captures.insert(copy.records.clone());
    });
}

/// Checks that a standby's complete tree is what its volume had in some round.
pub fn check_whole(host: HostId, standby: &SimStandby) -> Result<(), String> {
    let Some((stored, records)) = standby.complete() else {
        return Ok(());
    };
    let volume = stored.volume.clone().unwrap_or_default();
    if JUDGE.with_borrow(|judge| judge.captures[&volume.id()].contains(records)) {
        return Ok(());
    }
    let name = volume.name;
    Err(format!(
        "the standby of volume {name} on h{host} is torn: the volume never had its data"
    ))
}

/// Checks a standby whose entry has changed. `before` is what it had, and `group` has the IDs of
/// all volumes in its rounds.
pub fn check_committed(
    host: HostId,
    group: &[String],
    before: Vec<u64>,
    standby: &SimStandby,
) -> Result<(), String> {
    check_whole(host, standby)?;
    let Some((stored, records)) = standby.complete() else {
        return Ok(());
    };
    let volume = stored.volume.clone().unwrap_or_default();
    let name = &volume.name;
    JUDGE.with_borrow_mut(|judge| {
        judge.counts.rounds += u64::from(*records != before);
        judge.counts.diverged += u64::from(stored.diverged);
        // A standby diverges together with the others of its task.
        if stored.diverged && !group.iter().any(|id| judge.rollbacks.contains_key(id)) {
            return Err(format!(
                "the standby of volume {name} on h{host} counts as diverged without a rollback"
            ));
        }
        let is_kept = |it: &u64| records.binary_search(it).is_ok() || judge.displaced.contains(it);
        match before.iter().find(|record| !is_kept(record)) {
            None => Ok(()),
            Some(record) => Err(format!(
                "a round has replaced the standby of volume {name} on h{host} with data that lacks record {record}"
            )),
        }
    })
}

impl Judge {
    fn check_start(
        &mut self,
        state: Option<&State>,
        task: &str,
        claim: Claim,
        copy: &SimCopy,
    ) -> Result<(), String> {
        // The user has released the slot since this task was allowed to start.
        let id = copy.volume.id();
        let record = state.and_then(|it| it.volume(&id));
        if self.releasable.contains(&id) && record.is_some_and(|it| it.bindings.is_empty()) {
            return Ok(());
        }
        let slot = self.slots.entry(claim.clone()).or_default();
        // A node that was cut off may start a task that has been replaced.
        if slot
            .task
            .iter()
            .any(|last| self.tasks.get(last) > self.tasks.get(task))
        {
            return Ok(());
        }
        let new = Slot {
            owed: copy.records.iter().copied().collect(),
            task: Some(task.to_owned()),
        };
        let lacking = Vec::from_iter(slot.owed.difference(&new.owed).copied());
        // A restart brings back nothing that the user has given up.
        if self.abandoned.contains_key(&copy.volume.id()) && lacking.is_empty() {
            slot.task = new.task;
            return Ok(());
        }
        *slot = new;
        if lacking.is_empty() {
            return Ok(());
        }
        self.counts.setbacks += 1;
        let bound_at = self.bound_at.get(&copy.volume.id());
        let decided_at = bound_at.copied().unwrap_or_else(world::now);
        let known_since = |host: HostId| {
            let nodes = state?
                .nodes()
                .filter(|it| host_named(it.hostname()) == Some(host));
            // A copy on a node that has joined again counts from its new report.
            let since = nodes.map(|it| self.known_since.get(&it.id).copied().unwrap_or(u64::MAX));
            since.max()
        };
        for holder in holders() {
            let since = match holder.place {
                Place::Backup { written_at, .. } => Some(written_at),
                Place::Volume { host, .. }
                | Place::Superseded { host, .. }
                | Place::Standby { host, .. } => known_since(host),
            };
            if since.is_some_and(|since| since <= decided_at)
                && let Some(record) = lacking.iter().rev().find(|it| holder.has(**it))
            {
                return Err(format!(
                    "task {task} of {claim} starts on volume {}, which ends at record {:?}; the user was not shown that {:?} has record {record}",
                    copy.volume.id(),
                    copy.records.last(),
                    holder.place,
                ));
            }
        }
        Ok(())
    }

    fn waive(&mut self, data: &WantedData, records: &BTreeSet<u64>) {
        for slot in &data.slots {
            if let Some(slot) = self.slots.get_mut(&Claim::of(slot, &data.name)) {
                slot.owed.retain(|record| !records.contains(record));
            }
        }
    }

    fn follow(&mut self, event: &Event) {
        match event {
            Event::Task {
                old: None,
                new: Some(task),
            } => {
                self.tasks.insert(task.id.clone(), self.tasks.len());
            }
            Event::ClusterVolume { old, new } => {
                let slots = |it: &Option<_>| {
                    it.as_deref()
                        .map_or(0, |it: &ClusterVolume| it.bindings.len())
                };
                let restores = |it: &Option<_>| {
                    it.as_deref()
                        .map(ClusterVolume::ancestry)
                        .map(|it| it.first_serial)
                };
                if let Some(it) = new.as_ref().or(old.as_ref())
                    && slots(new) != slots(old)
                {
                    let (name, slots) = (it.name(), slots(new));
                    tracing::info!(name, it.id, it.hostname, slots, "a volume's slots change");
                }
                if let Some(volume) = new
                    && (slots(new) > slots(old) || restores(new) > restores(old))
                {
                    self.bound_at.insert(volume.id.clone(), world::now());
                    self.abandoned.remove(&volume.id);
                }
                if let Some(old) = old.as_ref().filter(|_| slots(new) == 0)
                    && self.releasable.contains(&old.id)
                {
                    for binding in &old.bindings {
                        self.slots
                            .remove(&Claim::of(&binding.claimed(), old.name()));
                    }
                }
            }
            Event::VolumeRestore {
                old: Some(old),
                new: Some(new),
            } if old.is_pending() && !new.is_pending() => {
                let (phase, volumes) = (new.phase(), new.names());
                tracing::info!(
                    ?phase,
                    volumes,
                    new.hostname,
                    new.message,
                    "a restore advances"
                );
                *match (old.phase(), phase) {
                    (_, RestorePhase::Failed) => &mut self.counts.failures,
                    (RestorePhase::Promoting, _) => &mut self.counts.promotions,
                    _ => &mut self.counts.restores,
                } += 1;
            }
            _ => {}
        }
    }

    fn observe(&mut self, state: &State) {
        for node in state
            .nodes()
            .filter(|it| it.is_ready() && it.volumes_recorded)
        {
            let since = self.known_since.entry(node.id.clone());
            since.or_insert_with(world::now);
        }
        self.abandoned.retain(|id, abandoned| {
            let volume = state.volume(id);
            let is_back =
                volume.is_some_and(|it| is_reachable(state, it) && !it.bindings.is_empty());
            *abandoned == Abandoned::ForGood || !is_back
        });
        // Only the node that has the standby at the time of a rollback can notice that.
        for (id, (lost, node)) in &mut self.rollbacks {
            let standby = state.volume(id).and_then(|it| it.standby.as_ref());
            if standby.is_none_or(|it| it.node_id != *node) {
                self.displaced.extend(lost.drain(..));
            }
        }
    }
}

/// Returns whether a Ready node has the volume.
pub fn is_reachable(state: &State, volume: &ClusterVolume) -> bool {
    !volume.missing && state.node(&volume.node_id).is_some_and(|it| it.is_ready())
}

impl Holder {
    fn has(&self, record: u64) -> bool {
        self.records.binary_search(&record).is_ok()
    }
}

impl Place {
    /// Returns the keys by which a step may refer to the copy.
    fn keys(&self, state: &State) -> Vec<String> {
        let on_nodes = |host: &HostId, key: &dyn Fn(&str) -> String| {
            let nodes = state.nodes().map(|it| (&it.id, it.hostname()));
            let former = state.data_copies().map(|it| (&it.node_id, &*it.hostname));
            let named = nodes
                .chain(former)
                .filter(|it| host_named(it.1) == Some(*host));
            named.map(|(node, _)| key(node)).collect()
        };
        match self {
            Self::Volume { id, .. } => vec![id.clone()],
            Self::Backup { name, .. } => vec![name.clone()],
            Self::Superseded { host, id } => {
                on_nodes(host, &|node| DataCopy::id_of_superseded(node, id))
            }
            Self::Standby { host, id } => on_nodes(host, &|node| DataCopy::id_of_standby(node, id)),
        }
    }
}

fn records_of(holders: &[Holder]) -> BTreeSet<u64> {
    holders.iter().flat_map(|it| &it.records).copied().collect()
}

fn holders() -> Vec<Holder> {
    let mut all = Vec::new();
    let mut add = |place, records: &Vec<u64>| {
        let records = records.clone();
        all.push(Holder { place, records });
    };
    for host in 0..scenario::machines() as HostId {
        let machine = scenario::machine_of(host);
        let contents = machine.volumes.contents();
        for copy in contents.copies.values() {
            let id = copy.volume.id();
            match copy.volume.role() {
                VolumeRole::Superseded => add(Place::Superseded { host, id }, &copy.records),
                _ => add(Place::Volume { host, id }, &copy.records),
            }
        }
        for (id, standby) in &contents.standbys {
            if let Some((_, records)) = standby.complete() {
                let id = id.clone();
                add(Place::Standby { host, id }, records);
            }
        }
    }
    for backup in backups::all().into_iter().filter(|it| !it.was_released) {
        let (name, written_at) = (backup.entry.name, backup.written_at);
        add(Place::Backup { name, written_at }, &backup.records);
    }
    all
}
