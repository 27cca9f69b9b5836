//! Decides which of a destination's backups are restored, and for which slots. Pure.
//!
//! [`succession::decide`] chooses the data of each slot. Nodes are chosen later, by [`super::place`].

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use swarm_proto::succession::{self, Evidence, Source, Verdict};
use swarm_proto::v1::{ClaimedSlot, Cluster, ClusterVolume, Node, StandbyCopy, VolumeScope};

use super::catalog::Backup;
use super::standbys;
use super::steps::{Data, Restoration, Revival, Skip, Spare, Step, merge};
use crate::volume::locations::Locations;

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
    let needed = Rc::new(standbys::needed(known, backups));
    let namesakes = names.into_values().map(|(records, backups)| Namesakes {
        known,
        cluster,
        scope,
        needed: Rc::clone(&needed),
        records,
        backups,
    });
    namesakes.flat_map(Namesakes::plan).collect()
}

/// The records and the backups of the volumes with one name.
struct Namesakes<'a> {
    known: &'a Locations,
    cluster: &'a Cluster,
    scope: Scope<'a>,
    /// The result of [`standbys::needed`].
    needed: Rc<BTreeSet<&'a str>>,
    records: Vec<&'a ClusterVolume>,
    backups: Vec<&'a Backup>,
}

impl<'a> Namesakes<'a> {
    fn plan(mut self) -> Vec<Step<'a>> {
        let mut steps = self.set_aside();
        for (service_name, slot, host) in self.slots() {
            if let Some(step) = self.for_slot(ClaimedSlot { service_name, slot }, host) {
                merge(&mut steps, step);
            }
        }
        let kept = Vec::from_iter(steps.iter().flat_map(|step| self.passed_over(step)));
        steps.extend(kept.into_iter().map(Step::Kept));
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

    /// Takes out the backups that are no evidence: those of other clusters, and the unreadable ones
    /// that a newer one makes unnecessary. Returns a step for the first of each series.
    fn set_aside(&mut self) -> Vec<Step<'a>> {
        let is_ours = |it: &Backup| {
            it.claim
                .as_of
                .iter()
                .any(|at| at.cluster_id == self.cluster.id)
        };
        let ours = || self.backups.iter().filter(|it| is_ours(it));
        // `volume restore --all` also serves to bring data to a new cluster.
        let wants_own = self.needs_slots_only() || ours().next().is_some();
        let is_foreign = |it: &Backup| {
            let mut origins = (self.records.iter().map(|it| it.ancestry()))
                .chain(ours().map(|it| it.ancestry.clone()));
            wants_own
                && it.claim.as_of.is_some()
                && !is_ours(it)
                && self.record(&it.file.id).is_none()
                && !origins.any(|origin| origin.includes(&it.file.id, 0))
        };
        let is_needless = |it: &Backup| {
            let mut newer = (self.backups.iter()).filter(|new| new.rank > it.rank);
            it.problem.is_some()
                && newer.any(|new| {
                    new.problem.is_none()
                        && (new.file.id == it.file.id || self.record(&it.file.id).is_none())
                })
        };
        let (mut counted, mut steps, mut named) = (Vec::new(), Vec::new(), BTreeSet::new());
        for &backup in &self.backups {
            let why = match (is_foreign(backup), is_needless(backup)) {
                (true, _) => Skip::Foreign,
                (_, true) => Skip::Unreadable,
                _ => {
                    counted.push(backup);
                    continue;
                }
            };
            if named.insert(&backup.file.id) {
                steps.push(Step::Skip(backup, why));
            }
        }
        self.backups = counted;
        steps
    }

    /// Whether the command has succeeded once all slots have their data.
    fn needs_slots_only(&self) -> bool {
        matches!(self.scope, Scope::Cluster | Scope::Node(_))
    }

    /// Returns the available volumes that have diverged from `lost`.
    fn diverged(&self, lost: &ClusterVolume) -> Vec<Data<'a>> {
        let all = self.records.iter().copied();
        let found = all.filter(|it| self.is_available(it) && it.has_diverged_from(lost));
        found.map(Data::Volume).collect()
    }

    /// Returns the other copies of the lost volume that a step replaces.
    fn passed_over(&self, step: &Step<'a>) -> Vec<Data<'a>> {
        let Some(lost) = step.replaced().filter(|it| !self.is_available(it)) else {
            return Vec::new();
        };
        let is_used = |copy: &Spare<'_>| matches!(step, Step::Revive(it) if it.copy == *copy);
        let copies = (lost.superseded.iter().map(Spare::from))
            .chain(lost.standby_copies.iter().map(Spare::from));
        let copies = (copies.filter(|it| !is_used(it))).map(|copy| Data::Spare(lost, copy));
        copies.chain(self.diverged(lost)).collect()
    }

    /// Returns the volume's last superseded copy on a Ready node, and its rank.
    fn last_copy(&self, volume: &'a ClusterVolume) -> Option<(Data<'a>, Source)> {
        let is_ready = |id: &str| self.known.nodes.get(id).is_some_and(Node::is_ready);
        let copy = (volume.superseded.iter().filter(|it| is_ready(&it.node_id)))
            .max_by_key(|it| it.generation)?;
        // An earlier release reports no number. The copy has at least what was backed up on its host,
        // and on those of the earlier copies.
        let earlier = || (volume.superseded.iter()).filter(|it| it.generation <= copy.generation);
        let there = (self.backups.iter()).filter(|it| {
            it.file.id == volume.id && earlier().any(|copy| copy.hostname == it.file.hostname)
        });
        let (serial, date) = there
            .map(|it| (it.serial, it.rank + 1))
            .max()
            .unwrap_or((0, 0));
        let serial = copy.serial.unwrap_or(serial);
        let date = copy.last_used_at.map_or(date, |at| date.max(at.seconds));
        Some((
            Data::Spare(volume, copy.into()),
            Source::Superseded { serial, date },
        ))
    }

    /// Returns the copies from which a lost volume could go on, each with its evidence.
    fn spares(&self, volume: &'a ClusterVolume) -> Vec<(Data<'a>, Evidence)> {
        let rank = |serial, copy: Option<&StandbyCopy>| match self.needed.contains(&*volume.id) {
            true => Source::Superseded {
                serial: u64::MAX,
                date: i64::MAX,
            },
            false => Source::Superseded {
                serial,
                date: copy.and_then(|it| it.time).map_or(0, |at| at.seconds),
            },
        };
        let standby = standbys::newest(self.known, volume).map(|copy| {
            (
                Data::Spare(volume, copy.into()),
                rank(copy.serial, Some(copy)),
            )
        });
        let promoted = standbys::heir(self.known, volume)
            .map(|(it, serial)| (Data::Volume(it), rank(serial, None)));
        let ancestry = volume.ancestry();
        let all = promoted
            .into_iter()
            .chain(self.last_copy(volume))
            .chain(standby);
        // A restore may have replaced the volume's data since.
        let usable = all.filter(|(_, source)| {
            matches!(source, Source::Superseded { serial, .. } if *serial >= ancestry.first_serial)
        });
        let evidence = |source| Evidence {
            volume_id: volume.id.clone(),
            source,
            ancestry: ancestry.clone(),
            ..Evidence::default()
        };
        usable
            .map(|(data, source)| (data, evidence(source)))
            .collect()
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
            Err(choices) => return is_needed.then_some(Step::Diverged(slot, choices, holder)),
        };
        // A global service goes on without a host that is lost, if it has others.
        let mut others = self.records.iter().filter(|it| it.binding(&slot).is_some());
        let goes_on = host.is_some_and(|host| !self.is_ready(host))
            && matches!(self.scope, Scope::Node(_))
            && others.any(|it| self.is_available(it));
        let rivals = || {
            let lost = holder.filter(|it| host.is_none() && !self.is_available(it));
            let lost = lost.filter(|_| self.scope != Scope::Replacing);
            lost.map(|it| self.diverged(it)).unwrap_or_default()
        };
        let backup = match chosen {
            Data::Backup(backup) => backup,
            Data::Spare(lost, copy) => {
                let own = self.backups.iter().filter(|it| it.file.id == lost.id);
                let backup = own.copied().max_by_key(|it| it.serial);
                return is_needed.then_some(Step::Revive(Revival {
                    lost,
                    copy,
                    slots: vec![slot],
                    backup,
                }));
            }
            Data::Volume(volume) if !self.is_available(volume) => {
                return (is_needed && !goes_on).then(|| match rivals() {
                    none if none.is_empty() => {
                        Step::Lost(volume, slot, standbys::obstacle(self.known, volume))
                    }
                    choices => Step::Diverged(slot, choices, holder),
                });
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
            return is_needed.then_some(Step::Diverged(slot, choices, holder));
        }
        // The lost volume has no backup of its own, and a diverged copy has gone on from the same data.
        let mut choices = rivals();
        if !choices.is_empty()
            && holder.is_some_and(|it| {
                it.ancestry().includes(&backup.file.id, 0) && it.id != backup.file.id
            })
        {
            choices.push(Data::Backup(backup));
            return is_needed.then_some(Step::Diverged(slot, choices, holder));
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
        let lost = (records.iter().copied()).filter(|it| uses_copies && !self.is_available(it));
        for volume in lost.filter(|_| self.scope != Scope::Replacing && host.is_none()) {
            for (copy, found) in self.spares(volume) {
                evidence.push(found);
                data.push(copy);
            }
        }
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
            Data::Spare(..) => true,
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
        let is_wanted =
            !self.needs_slots_only() || self.records.iter().any(|it| !it.bindings.is_empty());
        match successor {
            // It may be the successor itself.
            _ if backup.problem.is_some() && is_last && record.is_none() && is_wanted => {
                Step::Unreadable(backup)
            }
            _ if backup.problem.is_some() && self.needs_slots_only() => {
                Step::Skip(backup, Skip::Unreadable)
            }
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

#[cfg(test)]
mod tests;
