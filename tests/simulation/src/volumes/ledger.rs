//! Writes the tasks' records, remembers them, and checks that no volume or slot loses any.
//!
//! Only local volumes have records. A slot's claim to its records ends when a user gives up their
//! volume: by removing it or forgetting it.
//!
//! Restores take records from slots and volumes, so their scenario leaves the judgement to `content`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use swarm_engine::copies::VolumeCopies as _;
use swarm_proto::v1::{
    ClaimedSlot, ClusterVolume, MovePhase, Volume, VolumeMove, VolumeRole, VolumeScope,
};
use swarm_store::{Change, Event, State};
use tokio::sync::watch;

use super::content;
use super::store::{SimCopy, SimVolumes, User};
use crate::units::HostId;

/// Statistics of the volumes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Records that tasks have written.
    pub records: u64,
    /// Starts of a task on a volume with earlier records of its slot.
    pub returns: u64,
    /// Volumes that users have given up.
    pub given_up: u64,
    /// Moves that have completed.
    pub moves_completed: u64,
    /// Moves that have failed or were cancelled.
    pub moves_aborted: u64,
    /// Moves that have gone back to copying.
    pub moves_interrupted: u64,
}

/// One volume of one slot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// Without a final number, in which the names of a renamed service differ.
    service: String,
    slot: u64,
    /// Identifies the slot of a global service.
    host: Option<HostId>,
    volume: String,
}

impl Claim {
    fn new(host: HostId, user: &User, volume: &str) -> Self {
        let slot = ClaimedSlot {
            service_name: user.service.clone(),
            slot: user.slot,
        };
        Self {
            host: (user.slot == 0).then_some(host),
            ..Self::of(&slot, volume)
        }
    }

    /// Identifies a volume of a replica's slot.
    pub fn of(slot: &ClaimedSlot, volume: &str) -> Self {
        Self {
            service: slot
                .service_name
                .trim_end_matches(char::is_numeric)
                .to_owned(),
            slot: slot.slot,
            host: None,
            volume: volume.to_owned(),
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{} ({})", self.service, self.slot, self.volume)
    }
}

/// What is known about one identity of a volume.
#[derive(Debug, Default)]
struct History {
    /// All records that were written to any of its copies.
    records: Vec<u64>,
    /// The latest generation in the cluster's state, or `None` if it was never recorded.
    generation: Option<u64>,
    /// The hosts and generations of the copies that a user has removed or wiped.
    destroyed: BTreeSet<(HostId, u64)>,
    /// Whether a user has removed the volume or asked to forget it.
    may_release: bool,
    /// The index of the last entry that released its slots.
    released_at: u64,
    /// Whether its record was removed during a move. Each remaining copy may then become a volume
    /// of its own.
    forked: bool,
}

#[derive(Default)]
struct Ledger {
    /// The stores, by host ID.
    stores: Vec<Arc<SimVolumes>>,
    changes: Vec<watch::Receiver<()>>,
    /// By volume ID.
    histories: BTreeMap<String, History>,
    /// The ID of each slot's volume, and the records that the slot has written.
    claims: BTreeMap<Claim, (String, Vec<u64>)>,
    /// By task ID, the index of the entry that created the task.
    created_at: BTreeMap<String, u64>,
    /// The source and target of a move that has just changed its phase.
    advanced: Option<[HostId; 2]>,
    /// Whether `content` judges the records.
    by_content: bool,
    counts: Counts,
}

thread_local! {
    static LEDGER: RefCell<Ledger> = RefCell::default();
}

/// Adds the store of the next host.
pub fn register(store: Arc<SimVolumes>) {
    LEDGER.with_borrow_mut(|ledger| {
        ledger.changes.push(store.changes());
        ledger.stores.push(store);
    });
}

/// Leaves the judgement of the records to `content`.
pub fn judge_by_content() {
    LEDGER.with_borrow_mut(|ledger| ledger.by_content = true);
}

/// Returns the statistics so far.
pub fn counts() -> Counts {
    LEDGER.with_borrow(|ledger| ledger.counts)
}

/// Checks that the volumes of a starting task have everything that its slot has written, and no
/// other writer from that slot unless their mounts allow it.
pub fn check_start(host: HostId, task: &str) -> Result<(), String> {
    LEDGER.with_borrow_mut(|ledger| ledger.check_start(host, task))
}

/// Appends a record to each local volume of the task, if it is running.
pub fn write(host: HostId, task: &str) -> Result<(), String> {
    LEDGER.with_borrow_mut(|ledger| ledger.write(host, task))
}

/// Lets every running task write.
pub fn write_all() -> Result<(), String> {
    LEDGER.with_borrow_mut(|ledger| {
        for store in ledger.stores.clone() {
            let tasks: Vec<String> = store.contents().users.keys().cloned().collect();
            tasks
                .iter()
                .try_for_each(|task| ledger.write(store.host, task))?;
        }
        Ok(())
    })
}

/// Follows a committed entry, and checks the volume records that it changes.
pub fn follow(change: &Change) -> Result<(), String> {
    LEDGER.with_borrow_mut(|ledger| {
        if ledger.by_content {
            content::follow(change);
        }
        change
            .events
            .iter()
            .try_for_each(|event| ledger.follow(change, event))
    })
}

/// Checks the host's copies if its last step has changed them.
pub fn check_step(host: HostId) -> Result<(), String> {
    LEDGER.with_borrow_mut(|ledger| match ledger.changes.get_mut(host) {
        Some(changes) if !ledger.by_content && changes.has_changed().unwrap_or(false) => {
            changes.mark_unchanged();
            ledger.check_writable()
        }
        _ => Ok(()),
    })
}

/// Returns the source and target of a move that has changed its phase since the last call.
pub fn take_advanced() -> Option<[HostId; 2]> {
    LEDGER.with_borrow_mut(|ledger| ledger.advanced.take())
}

/// Records that a user has removed or wiped this copy.
pub fn destroyed(host: HostId, copy: &Volume) {
    LEDGER.with_borrow_mut(|ledger| {
        let history = ledger.histories.entry(copy.id()).or_default();
        history.destroyed.insert((host, copy.generation));
        history.may_release |= copy.role() != VolumeRole::Superseded;
    });
}

/// Records that a host was replaced. It joins as a new node, so its global tasks have new slots.
pub fn replaced(host: HostId) {
    LEDGER.with_borrow_mut(|ledger| ledger.claims.retain(|claim, _| claim.host != Some(host)));
}

/// Records that a user asks the managers to forget a volume.
pub fn forgetting(id: &str) {
    content::may_release(id);
    LEDGER.with_borrow_mut(|ledger| {
        ledger.histories.entry(id.into()).or_default().may_release = true;
    });
}

/// Describes the first move or copy that has not settled, or returns `None`.
pub fn unsettled(state: &State) -> Option<String> {
    if let Some(moving) = state.volume_moves().find(|moving| moving.is_active()) {
        return Some(format!("a move has not ended: {moving:?}"));
    }
    LEDGER.with_borrow(|ledger| {
        let mut records = state.volumes_after("");
        records
            .find_map(|record| ledger.check_complete(record).err())
            .or_else(|| {
                ledger
                    .stores
                    .iter()
                    .find_map(|store| unsettled_on(state, store))
            })
    })
}

fn unsettled_on(state: &State, store: &SimVolumes) -> Option<String> {
    let (host, contents) = (store.host, store.contents());
    if let Some(name) = contents.staged.keys().next() {
        return Some(format!("h{host} still has a staged copy of volume {name}"));
    }
    contents.copies.iter().find_map(|(name, copy)| {
        let (role, record) = (copy.volume.role(), state.volume(&copy.volume.id()));
        let is_recorded = record.is_some_and(|record| {
            host_named(&record.hostname) == Some(host)
                && record.generation == copy.volume.generation
                && !record.missing
        });
        match role {
            VolumeRole::Active if is_recorded => None,
            VolumeRole::Superseded if !is_recorded => None,
            _ => Some(format!(
                "volume {name} on h{host} is {role:?}, but its record is {record:?}"
            )),
        }
    })
}

/// Returns the host that has this hostname.
pub fn host_named(hostname: &str) -> Option<HostId> {
    hostname.strip_prefix('h')?.parse().ok()
}

/// Returns the first of `records` that the copy lacks.
fn first_lacking(copy: &SimCopy, records: &[u64]) -> Option<u64> {
    let mut records = records.iter().copied();
    records.find(|record| copy.records.binary_search(record).is_err())
}

fn accepts_writes(copy: &SimCopy) -> bool {
    matches!(copy.volume.role(), VolumeRole::Active | VolumeRole::Moving)
}

impl Ledger {
    /// Whether the task uses the volume on behalf of its slot. A task that is older than the
    /// volume's release does not, because the slot may have started afresh elsewhere.
    fn acts_for_slot(&self, task: &str, id: &str) -> bool {
        let released_at = self.histories.get(id).map_or(0, |it| it.released_at);
        self.created_at
            .get(task)
            .is_some_and(|created_at| *created_at > released_at)
    }

    fn check_start(&mut self, host: HostId, task: &str) -> Result<(), String> {
        let contents = self.stores[host].contents();
        let Some(user) = contents.users.get(task) else {
            return Ok(());
        };
        let mut started = Vec::new();
        for name in &user.volumes {
            let (claim, copy) = (Claim::new(host, user, name), &contents.copies[name]);
            let writer = contents.users.iter().find(|(id, other)| {
                Claim::new(host, other, name) == claim
                    && other.volumes.contains(name)
                    && self.stores[host].is_running(id)
            });
            let is_exclusive = copy.volume.scope() == VolumeScope::Local && !user.may_overlap;
            if let Some((other, _)) = writer.filter(|_| is_exclusive) {
                return Err(format!(
                    "task {task} of {}.{} starts on h{host} while task {other} writes to volume {name}",
                    user.service, user.slot
                ));
            }
            if self.by_content {
                started.push((claim, copy.clone()));
            } else if let Some((_, records)) = self.claims.get(&claim)
                && self.acts_for_slot(task, &copy.volume.id())
            {
                self.counts.returns += 1;
                if let Some(record) = first_lacking(copy, records) {
                    return Err(format!(
                        "task {task} of {}.{} starts on h{host}, where volume {name} lacks record \
                         {record} of its slot",
                        user.service, user.slot
                    ));
                }
            }
        }
        drop(contents);
        started
            .into_iter()
            .try_for_each(|(claim, copy)| content::check_start(task, claim, &copy))
    }

    fn write(&mut self, host: HostId, task: &str) -> Result<(), String> {
        let store = Arc::clone(&self.stores[host]);
        let contents = &mut *store.contents();
        let Some(user) = contents.users.get(task).filter(|_| store.is_running(task)) else {
            return Ok(());
        };
        for name in &user.volumes {
            let copy = contents.copies.get_mut(name);
            let Some(copy) = copy.filter(|copy| copy.volume.scope() == VolumeScope::Local) else {
                continue;
            };
            let (id, generation) = (copy.volume.id(), copy.volume.generation);
            let history = self.histories.entry(id.clone()).or_default();
            let is_current = accepts_writes(copy) && history.generation == Some(generation);
            if !is_current && !history.forked && !self.by_content {
                return Err(format!(
                    "task {task} writes to volume {name} on h{host}, which is {:?} and of \
                     generation {generation}; the recorded generation is {:?}",
                    copy.volume.role(),
                    history.generation
                ));
            }
            self.counts.records += 1;
            let record = self.counts.records;
            copy.records.push(record);
            history.records.push(record);
            if self.by_content {
                content::written(task, &Claim::new(host, user, name), &id, record);
            } else if self.acts_for_slot(task, &id) {
                let claim = self.claims.entry(Claim::new(host, user, name));
                claim.or_insert((id, Vec::new())).1.push(record);
            }
        }
        Ok(())
    }

    fn follow(&mut self, change: &Change, event: &Event) -> Result<(), String> {
        match event {
            Event::Task {
                old: None,
                new: Some(task),
            } if task.named_volumes().next().is_some() => {
                self.created_at.insert(task.id.clone(), change.index);
            }
            Event::VolumeMove {
                old: Some(old),
                new: Some(new),
            } if old.phase != new.phase => self.advance(&change.state, new),
            Event::ClusterVolume { old, new } if !self.by_content => {
                if let Some(old) = old {
                    self.release(change, old, new.as_deref());
                }
                if let Some(new) = new {
                    let history = self.histories.entry(new.id.clone()).or_default();
                    history.generation = Some(new.generation);
                    self.check_complete(new)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn advance(&mut self, state: &State, moving: &VolumeMove) {
        let (phase, volumes) = (moving.phase(), moving.names());
        tracing::info!(
            ?phase,
            volumes,
            moving.id,
            moving.message,
            "a move advances"
        );
        match phase {
            MovePhase::Complete => self.counts.moves_completed += 1,
            MovePhase::Failed | MovePhase::Cancelled => self.counts.moves_aborted += 1,
            MovePhase::Copying => self.counts.moves_interrupted += 1,
            MovePhase::Stopping | MovePhase::Finishing => {}
        }
        let host = |id: &str| host_named(state.node(id)?.hostname());
        self.advanced = host(&moving.source)
            .zip(host(&moving.target))
            .map(Into::into);
    }

    /// Ends the slots' claims to a volume, if this change of its record is a user's doing.
    fn release(&mut self, change: &Change, old: &ClusterVolume, new: Option<&ClusterVolume>) {
        let history = self.histories.entry(old.id.clone()).or_default();
        // The removal of a node takes only the records without slots, and ends no claim.
        let is_unneeded = old.bindings.is_empty() && change.state.node(&old.node_id).is_none();
        let is_requested = history.may_release || is_unneeded;
        let is_released = new.is_none_or(|new| new.bindings.is_empty() && !old.bindings.is_empty());
        if !is_requested || !is_released {
            return;
        }
        if history.may_release {
            tracing::info!(volume = old.name(), old.id, "a volume is given up");
            self.counts.given_up += 1;
            history.released_at = change.index;
            self.claims.retain(|_, (id, _)| *id != old.id);
        }
        let is_usable = |copy: &SimCopy| {
            copy.volume.role() != VolumeRole::Superseded && copy.volume.id() == old.id
        };
        let others = self
            .stores
            .iter()
            .filter(|it| Some(it.host) != host_named(&old.hostname));
        for store in others.filter(|_| new.is_none()) {
            let contents = store.contents();
            history.forked |= contents
                .copies
                .values()
                .chain(contents.staged.values())
                .any(is_usable);
        }
    }

    /// Checks that the record's node has a copy with everything that was written to the volume.
    fn check_complete(&self, record: &ClusterVolume) -> Result<(), String> {
        let (name, generation) = (record.name(), record.generation);
        let host = host_named(&record.hostname)
            .ok_or_else(|| format!("the record of volume {name} names no host: {record:?}"))?;
        let history = &self.histories[&record.id];
        if history.forked || history.destroyed.contains(&(host, generation)) {
            return Ok(());
        }
        let contents = self.stores[host].contents();
        let copies = [contents.copies.get(name), contents.staged.get(name)];
        let mut copies = copies.into_iter().flatten();
        let copy = copies
            .find(|copy| copy.volume.generation == generation && copy.volume.id() == record.id)
            .ok_or_else(|| format!("h{host} does not have its recorded volume: {record:?}"))?;
        match first_lacking(copy, &history.records) {
            None => Ok(()),
            Some(lacking) => Err(format!(
                "volume {name} is recorded on h{host}, whose copy lacks record {lacking}"
            )),
        }
    }

    /// Checks that at most one copy of each volume accepts writes. A thawed copy is exempt: the
    /// managers let no task use it if it is outdated, which [`Self::write`] checks.
    fn check_writable(&self) -> Result<(), String> {
        let mut holders = BTreeMap::new();
        for store in &self.stores {
            for (name, copy) in &store.contents().copies {
                if accepts_writes(copy)
                    && !copy.volume.thawed
                    && let Some(other) = holders.insert(copy.volume.identity.clone(), store.host)
                    && !self
                        .histories
                        .get(&copy.volume.id())
                        .is_some_and(|it| it.forked)
                {
                    return Err(format!(
                        "the copies of volume {name} on h{other} and h{} both accept writes",
                        store.host
                    ));
                }
            }
        }
        Ok(())
    }
}
