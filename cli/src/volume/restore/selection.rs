//! Decides which of a destination's backups are restored, and for which slots. Pure.
//!
//! [`succession::decide`] chooses the data of each slot. Nodes are chosen later, by [`super::place`].

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::succession::{self, Evidence, Source, Verdict};
use swarm_proto::v1::{ClaimedSlot, Cluster, ClusterVolume, VolumeScope};

use super::catalog::Backup;
use crate::volume::locations::Locations;

/// By how many seconds a backup's file name and its record may differ.
const DATE_TOLERANCE: i64 = 5;

/// The volumes that a command is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope<'a> {
    /// All that the cluster lacks.
    Missing,
    /// Those too, and the data of the existing ones is replaced.
    Replacing,
    /// Like [`Self::Missing`], except those that the cluster is known to have removed.
    Cluster,
    /// Those of the node with this ID.
    Node(&'a str),
}

/// What to do about one volume.
#[derive(Debug)]
pub enum Step<'a> {
    Restore(Restoration<'a>),
    /// The newest data is in an available volume, which the slot does not use yet.
    Adopt(&'a ClusterVolume, ClaimedSlot),
    Skip(&'a Backup, Skip<'a>),
    /// The volume has no backup.
    Lost(&'a ClusterVolume, ClaimedSlot),
    /// The newest backup of its name is damaged, or has another passphrase.
    Unreadable(&'a Backup),
    /// An admin must choose.
    Diverged(ClaimedSlot, Vec<Data<'a>>),
    /// The slot belongs to a global service, and no Ready node has this hostname.
    NoHost(&'a Backup, ClaimedSlot, &'a str),
}

#[derive(Debug)]
pub struct Restoration<'a> {
    pub backup: &'a Backup,
    pub slots: Vec<ClaimedSlot>,
    /// The volume that those slots are bound to. If it is available, its data is replaced.
    pub instead_of: Option<&'a ClusterVolume>,
    /// The host of the global slots among them.
    pub host: Option<&'a str>,
}

#[derive(Debug, PartialEq)]
pub enum Skip<'a> {
    Exists,
    /// Another volume, on this host, has taken its place.
    Succeeded(&'a str),
    ServicesRemoved,
    Removed,
    /// Its slot belongs to a global service, which goes on without that host.
    Global,
}

#[derive(Clone, Copy, Debug)]
pub enum Data<'a> {
    Volume(&'a ClusterVolume),
    Backup(&'a Backup),
}

/// A slot, and its host if it belongs to a global service.
type SlotKey<'a> = (String, u64, Option<&'a str>);

/// `backups` are newest first within a name.
pub fn plan<'a>(
    known: &'a Locations,
    cluster: &'a Cluster,
    backups: &'a [Backup],
    scope: Scope<'a>,
) -> Vec<Step<'a>> {
    let mut names: BTreeMap<&str, (Vec<_>, Vec<_>)> = BTreeMap::new();
    for backup in backups {
        names.entry(&backup.file.name).or_default().1.push(backup);
    }
    for volume in known.volumes.iter().filter(|it| !it.is_directory()) {
        names.entry(volume.name()).or_default().0.push(volume);
    }
    let namesakes = names.into_values().map(|(records, backups)| Namesakes {
        known,
        cluster,
        scope,
        records,
        backups,
    });
    namesakes.flat_map(|it| it.plan()).collect()
}

/// The records and the backups of the volumes with one name.
struct Namesakes<'a> {
    known: &'a Locations,
    cluster: &'a Cluster,
    scope: Scope<'a>,
    records: Vec<&'a ClusterVolume>,
    backups: Vec<&'a Backup>,
}

impl<'a> Namesakes<'a> {
    fn plan(&self) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for (service_name, slot, host) in self.slots() {
            match self.for_slot(ClaimedSlot { service_name, slot }, host) {
                Some(Step::Restore(new)) => merge(&mut steps, new),
                step => steps.extend(step),
            }
        }
        let mut handled = BTreeSet::from_iter(steps.iter().flat_map(Step::volume_ids));
        let mut hosts = BTreeSet::new();
        for backup in &self.backups {
            let is_newest = hosts.insert(&backup.file.hostname);
            if handled.insert(&backup.file.id) && self.is_in_scope(self.record(&backup.file.id)) {
                steps.push(self.without_slot(backup, is_newest));
            }
        }
        steps
    }

    fn slots(&self) -> BTreeSet<SlotKey<'a>> {
        let key = |slot: ClaimedSlot, host| {
            (
                slot.service_name,
                slot.slot,
                (slot.slot == 0).then_some(host),
            )
        };
        let local = self
            .records
            .iter()
            .filter(|it| it.scope() == VolumeScope::Local);
        let bound = local.flat_map(|&it| {
            it.bindings
                .iter()
                .map(move |one| key(one.claimed(), &*it.hostname))
        });
        let claimed = (self.backups.iter()).flat_map(|&it| {
            it.claim
                .slots
                .iter()
                .map(move |one| key(one.clone(), &*it.file.hostname))
        });
        bound.chain(claimed).collect()
    }

    fn record(&self, id: &str) -> Option<&'a ClusterVolume> {
        self.records.iter().copied().find(|it| it.id == id)
    }

    fn is_available(&self, volume: &ClusterVolume) -> bool {
        self.known.problem(volume).is_none()
    }

    fn has_backup(&self, volume: &ClusterVolume) -> bool {
        self.backups.iter().any(|it| it.file.id == volume.id)
    }

    fn is_in_scope(&self, volume: Option<&ClusterVolume>) -> bool {
        match self.scope {
            Scope::Node(id) => volume.is_some_and(|it| it.node_id == id),
            Scope::Missing | Scope::Replacing | Scope::Cluster => true,
        }
    }

    /// Whether the cluster has removed the volume since this backup, and the command respects that.
    fn was_removed(&self, backup: &Backup) -> bool {
        self.scope == Scope::Cluster
            && self.record(&backup.file.id).is_none()
            && (backup.claim.as_of.iter()).any(|at| self.cluster.has_seen(at))
    }

    fn for_slot(&self, slot: ClaimedSlot, host: Option<&'a str>) -> Option<Step<'a>> {
        let is_on_host = |other: &str| host.is_none_or(|host| host == other);
        let mut records = self.records.clone();
        records.retain(|it| is_on_host(&it.hostname));
        let holders = records
            .iter()
            .copied()
            .filter(|it| it.binding(&slot).is_some());
        let holder = holders.max_by_key(|it| self.is_available(it));
        if !self.is_in_scope(holder) {
            return None;
        }
        let is_needed = !self.known.removed_services.contains(&slot.service_name);
        let decide = |uses_copies| {
            let (evidence, data) = self.evidence(&records, holder, &slot, host, uses_copies);
            match succession::decide(&evidence) {
                Verdict::Unused => Ok(None),
                Verdict::Use(at) | Verdict::Lost(at) => Ok(Some(data[at])),
                Verdict::Diverged(choices) => {
                    let choices = Vec::from_iter(choices.into_iter().map(|at| data[at]));
                    self.only_choice(&choices).map(Some).ok_or(choices)
                }
            }
        };
        let decided = match decide(true) {
            Ok(Some(Data::Volume(_))) if self.scope == Scope::Replacing => decide(false),
            decided => decided,
        };
        let chosen = match decided {
            Ok(chosen) => chosen?,
            Err(choices) => return is_needed.then_some(Step::Diverged(slot, choices)),
        };
        // A global service goes on without a host that is lost, if it has others.
        let mut others = self.records.iter().filter(|it| it.binding(&slot).is_some());
        let goes_on = host.is_some_and(|host| !self.is_ready(host))
            && matches!(self.scope, Scope::Node(_))
            && others.any(|it| self.is_available(it));
        let backup = match chosen {
            Data::Backup(backup) => backup,
            Data::Volume(volume) if !self.is_available(volume) => {
                return (is_needed && !goes_on).then_some(Step::Lost(volume, slot));
            }
            Data::Volume(volume) => {
                let is_used = volume.binding(&slot).is_some_and(|it| !it.disputed);
                return (!is_used).then_some(Step::Adopt(volume, slot));
            }
        };
        let is_on_lost = holder.is_some_and(|it| !self.is_available(it));
        // Until its state is restored, a cluster may lack a service that it has never seen.
        if !is_needed && is_on_lost && self.knows_all_of(backup) {
            return Some(Step::Skip(backup, Skip::ServicesRemoved));
        }
        if holder.is_none() && self.was_removed(backup) {
            return Some(Step::Skip(backup, Skip::Removed));
        }
        if let Some(host) = host.filter(|host| !self.is_ready(host)) {
            return Some(match goes_on || holder.is_none() {
                true => Step::Skip(backup, Skip::Global),
                false => Step::NoHost(backup, slot, host),
            });
        }
        if let Some(used) =
            holder.filter(|it| self.is_available(it) && self.scope != Scope::Replacing)
        {
            let choices = vec![Data::Volume(used), Data::Backup(backup)];
            return is_needed.then_some(Step::Diverged(slot, choices));
        }
        Some(Step::Restore(Restoration {
            backup,
            slots: vec![slot],
            instead_of: holder,
            host,
        }))
    }

    /// Whether a Ready node has this hostname. A worker knows no nodes, and restores on itself.
    fn is_ready(&self, host: &str) -> bool {
        let mut nodes = self.known.nodes.values();
        self.known.nodes.is_empty() || nodes.any(|it| it.is_ready() && it.hostname() == host)
    }

    /// Returns the backup that names no slots, and is taken for the predecessor of `new`: a volume
    /// that started empty, on the same host or as the only one of its name after a restore.
    fn predecessor(&self, new: &ClusterVolume) -> Option<&'a Backup> {
        let mut own = self.backups.iter().filter(|it| it.file.id == new.id);
        let is_established = own.any(|it| it.claim.as_of.is_none() || !self.is_available(new));
        let is_only = self.records.len() == 1 && self.cluster.epoch > 0 && self.is_available(new);
        let mut found = self.backups.clone();
        found.retain(|it| {
            it.claim.as_of.is_none()
                && (is_only || new.hostname == it.file.hostname)
                && (self.record(&it.file.id)).is_none_or(|it| it.bindings.is_empty())
        });
        found.sort_by_key(|it| new.hostname != it.file.hostname);
        let first = found.first().copied();
        first.filter(|_| !is_established && new.ancestry().ancestors.is_empty())
    }

    /// Whether the cluster has seen the backup's volume.
    fn knows_all_of(&self, backup: &Backup) -> bool {
        self.record(&backup.file.id).is_some()
            || (backup.claim.as_of.iter()).all(|at| self.cluster.has_seen(at))
    }

    /// Returns all that is known about the slot, and where the data of each piece is.
    fn evidence(
        &self,
        records: &[&'a ClusterVolume],
        holder: Option<&ClusterVolume>,
        slot: &ClaimedSlot,
        host: Option<&str>,
        uses_copies: bool,
    ) -> (Vec<Evidence>, Vec<Data<'a>>) {
        let is_usable = |it: &ClusterVolume| uses_copies && self.is_available(it);
        let mut evidence = Evidence::of_records(self.cluster, records, slot, is_usable);
        // A confirmed record is current, so a cluster that was restored from this one cannot follow it.
        let points = evidence.iter_mut().flat_map(|it| &mut it.as_of);
        for point in points.filter(|it| it.epoch == self.cluster.epoch) {
            point.index = u64::MAX;
        }
        let mut data = Vec::from_iter(records.iter().copied().map(Data::Volume));
        let predecessor = holder.and_then(|it| self.predecessor(it));
        for backup in &self.backups {
            let is_on_host = host.is_none_or(|host| host == backup.file.hostname);
            let is_predecessor = predecessor.is_some_and(|it| it.path == backup.path);
            evidence.push(Evidence {
                volume_id: backup.file.id.clone(),
                source: Source::Backup {
                    serial: backup.serial,
                    date: backup.rank,
                },
                ancestry: backup.ancestry.clone(),
                has_slot: is_predecessor || (is_on_host && backup.claim.slots.contains(slot)),
                as_of: backup.claim.as_of.clone(),
                ..Evidence::default()
            });
            data.push(Data::Backup(backup));
        }
        (evidence, data)
    }

    /// Returns the only one of several choices that the command leaves. The admin has declared a
    /// volume without a backup lost, and with `--replace` has decided against the existing ones.
    fn only_choice(&self, choices: &[Data<'a>]) -> Option<Data<'a>> {
        let is_kept = |it: &ClusterVolume| self.is_available(it) && self.scope != Scope::Replacing;
        let remains = |choice: &&Data<'_>| match choice {
            Data::Volume(volume) => is_kept(volume),
            Data::Backup(it) => !self
                .record(&it.file.id)
                .is_some_and(|it| self.is_available(it)),
        };
        match Vec::from_iter(choices.iter().filter(remains))[..] {
            [only @ Data::Backup(_)] if choices.len() > 1 => Some(*only),
            _ => None,
        }
    }

    /// Decides about a volume whose data no slot gets. `newest` is its backup with the last date.
    fn without_slot(&self, newest: &'a Backup, is_newest_of_host: bool) -> Step<'a> {
        let id = &newest.file.id;
        let record = self.record(id);
        let (evidence, data) = self.evidence(
            record.as_slice(),
            None,
            &ClaimedSlot::default(),
            None,
            false,
        );
        let backup = match succession::data_of(&evidence, id).map(|at| data[at]) {
            Ok(Data::Backup(backup)) => backup,
            _ => newest,
        };
        let restore = Step::Restore(Restoration {
            backup,
            slots: Vec::new(),
            instead_of: record,
            host: None,
        });
        if record.is_some_and(|it| self.is_available(it)) {
            return match self.scope {
                Scope::Replacing => restore,
                _ => Step::Skip(backup, Skip::Exists),
            };
        }
        let had_slots = self
            .backups
            .iter()
            .any(|it| it.file.id == *id && !it.claim.slots.is_empty());
        let successor = self.records.iter().find(|other| {
            let is_related = other.ancestry().includes(id, 0)
                || (record.is_none() && other.hostname == backup.file.hostname)
                || (backup.claim.slots.iter())
                    .any(|slot| slot.slot != 0 && other.binding(slot).is_some());
            other.id != *id
                && is_related
                && (self.is_available(other)
                    || self.has_backup(other)
                    || !other.bindings.is_empty())
        });
        let descendant = self
            .backups
            .iter()
            .find(|it| it.file.id != *id && it.ancestry.includes(id, 0));
        let successor =
            (successor.map(|it| &*it.hostname)).or(descendant.map(|it| &*it.file.hostname));
        let is_last = self
            .backups
            .first()
            .is_some_and(|it| it.path == backup.path);
        match successor {
            // It may be the successor itself.
            _ if backup.is_unreadable && is_last && record.is_none() => Step::Unreadable(backup),
            Some(host) => Step::Skip(backup, Skip::Succeeded(host)),
            None if record.is_none() && !is_newest_of_host => {
                Step::Skip(backup, Skip::Succeeded(&backup.file.hostname))
            }
            None if self.was_removed(backup) => Step::Skip(backup, Skip::Removed),
            None if had_slots && self.scope == Scope::Cluster && record.is_none() => {
                Step::Skip(backup, Skip::ServicesRemoved)
            }
            None => restore,
        }
    }
}

/// Adds a restoration, or its slots to that of the same backup.
fn merge<'a>(steps: &mut Vec<Step<'a>>, mut new: Restoration<'a>) {
    for step in &mut *steps {
        if let Step::Restore(old) = step
            && old.backup.path == new.backup.path
        {
            old.slots.append(&mut new.slots);
            old.instead_of = old.instead_of.or(new.instead_of);
            old.host = old.host.or(new.host);
            return;
        }
    }
    steps.push(Step::Restore(new));
}

impl<'a> Step<'a> {
    /// Whether the step is a failure.
    pub fn is_problem(&self) -> bool {
        !matches!(self, Self::Restore(_) | Self::Adopt(..) | Self::Skip(..))
    }

    /// Returns the location of a backup that the cluster knows to be newer than the restored one.
    pub fn newer_elsewhere(&self) -> Option<&'a str> {
        let Self::Restore(it) = self else { return None };
        let last = it.instead_of?.last_backup.as_ref()?;
        let is_newer = last.time?.seconds > it.backup.file.time.as_second() + DATE_TOLERANCE;
        (is_newer && !last.location.is_empty()).then_some(&last.location)
    }

    /// Returns the IDs of the volumes that the step accounts for.
    fn volume_ids(&self) -> Vec<&'a String> {
        match self {
            Self::Restore(it) => Vec::from_iter(
                it.instead_of
                    .map(|it| &it.id)
                    .into_iter()
                    .chain([&it.backup.file.id]),
            ),
            Self::Skip(backup, _) | Self::Unreadable(backup) | Self::NoHost(backup, ..) => {
                vec![&backup.file.id]
            }
            Self::Adopt(volume, _) | Self::Lost(volume, _) => vec![&volume.id],
            Self::Diverged(_, choices) => {
                Vec::from_iter(choices.iter().map(|choice| match choice {
                    Data::Volume(volume) => &volume.id,
                    Data::Backup(backup) => &backup.file.id,
                }))
            }
        }
    }
}

#[cfg(test)]
mod tests;
