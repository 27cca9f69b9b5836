//! Decides which copies and backups are restored, and for which slots.
//!
//! [`data_choice::decide`] chooses the data of each slot. The managers choose the nodes later.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::bug_injection::Bug;
use swarm_proto::data_choice::{self, Evidence, Source, Verdict};
use swarm_proto::image_volumes::is_kept_name;
use swarm_proto::v1::{
    ClaimedSlot, ClusterVolume, CopyReach, CopyState, DataCopy, HistoryPoint, VolumeScope,
};

use crate::history::{date, is_spare, newer_than, predates_restore, tier};
use crate::inventory::Inventory;
use crate::standbys;
use crate::steps::{Giving, Skip, Step, merge};
use crate::successors::Successors;

/// The volumes that a command is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope<'a> {
    /// All that the cluster lacks.
    Missing,
    /// Those too, and the data of the existing ones is replaced.
    Replacing,
    /// Like [`Self::Missing`], except those that the cluster is known to have removed. The user has
    /// given up the nodes that are down, unless they are kept.
    Cluster { keeps_nodes: bool },
    /// Those of the node with this ID.
    Node(&'a str),
}

impl Scope<'_> {
    /// Whether the command has succeeded once all slots have their data, and run.
    pub(crate) fn starts_tasks(self) -> bool {
        matches!(self, Self::Cluster { .. } | Self::Node(_))
    }

    fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster { .. })
    }
}

/// A slot, and its host if it belongs to a global service.
type SlotKey<'a> = (String, u64, Option<&'a str>);

/// `backups` are newest first within a name.
pub(crate) fn select<'a>(
    inventory: &'a Inventory,
    backups: &'a [DataCopy],
    scope: Scope<'a>,
) -> Vec<Step<'a>> {
    let mut names: BTreeMap<&str, Vec<&DataCopy>> = BTreeMap::new();
    for backup in backups {
        names.entry(&backup.volume_name).or_default().push(backup);
    }
    for volume in inventory.volumes() {
        names.entry(volume.name()).or_default();
    }
    let needed = standbys::needed(inventory, backups);
    let successors = Successors::of(inventory, backups);
    let presumed = Vec::from_iter(inventory.volumes().filter(|it| it.presumed));
    let node_ids = match scope {
        Scope::Node(id) => inventory.aliases(id),
        _ => BTreeSet::new(),
    };
    let namesakes = names.into_iter().map(|(name, of_name)| Namesakes {
        inventory,
        scope,
        needed: &needed,
        successors: &successors,
        all_backups: backups,
        presumed: &presumed,
        node_ids: &node_ids,
        name,
        records: inventory.named(name),
        backups: of_name,
    });
    namesakes.flat_map(Namesakes::plan).collect()
}

/// Returns the slots that used the volume when the copy was made.
fn claimed(copy: &DataCopy) -> &[ClaimedSlot] {
    copy.claim.as_ref().map_or(&[], |it| &it.slots)
}

/// Returns when that was so. A backup of an earlier release does not say.
fn as_of(copy: &DataCopy) -> Option<&HistoryPoint> {
    copy.claim.as_ref()?.as_of.as_ref()
}

fn is_readable(backup: &DataCopy) -> bool {
    backup.problem.is_empty()
}

/// The records, the copies and the backups of the volumes with one name.
struct Namesakes<'a, 'b> {
    inventory: &'a Inventory,
    scope: Scope<'a>,
    /// The result of [`standbys::needed`].
    needed: &'b BTreeSet<&'a str>,
    successors: &'b Successors<'a>,
    /// The backups of all names.
    all_backups: &'a [DataCopy],
    /// The presumed volumes of all names.
    presumed: &'b [&'a ClusterVolume],
    /// The IDs of the node in [`Scope::Node`].
    node_ids: &'b BTreeSet<&'a str>,
    name: &'a str,
    records: &'a [ClusterVolume],
    backups: Vec<&'a DataCopy>,
}

impl<'a> Namesakes<'a, '_> {
    fn plan(mut self) -> Vec<Step<'a>> {
        let mut steps = self.set_aside();
        for (service_name, slot, host) in self.slots() {
            if let Some(step) = self.for_slot(ClaimedSlot { service_name, slot }, host) {
                merge(&mut steps, step);
            }
        }
        let kept = Vec::from_iter(steps.iter().flat_map(|step| self.kept(step)));
        steps.extend(kept.into_iter().map(Step::Kept));
        let mut handled = BTreeSet::from_iter(steps.iter().flat_map(Step::volume_ids));
        let mut hosts = BTreeSet::new();
        for backup in &self.backups {
            let is_newest = hosts.insert(&backup.hostname);
            let id = &backup.volume_id;
            if handled.insert(id) && self.is_in_scope(self.record(id)) {
                steps.push(self.without_slot(backup, is_newest));
            }
        }
        steps
    }

    /// Takes out the backups that are no evidence: those of other clusters, and the unreadable ones
    /// that a newer one makes unnecessary. Returns a step for the first of each series.
    fn set_aside(&mut self) -> Vec<Step<'a>> {
        let is_ours =
            |it: &DataCopy| as_of(it).is_some_and(|at| at.cluster_id == self.inventory.cluster.id);
        let ours = || self.backups.iter().filter(|it| is_ours(it));
        // `volume restore --all` also serves to bring data to a new cluster.
        let wants_own = self.scope.starts_tasks() || ours().next().is_some();
        let is_foreign = |it: &DataCopy| {
            let recorded = self.records.iter().map(ClusterVolume::ancestry);
            let mut origins = recorded.chain(ours().map(|it| it.ancestry()));
            wants_own
                && as_of(it).is_some()
                && !is_ours(it)
                && self.record(&it.volume_id).is_none()
                && !origins.any(|origin| origin.includes(&it.volume_id, 0))
                && self.presumed_beside(it).is_none()
        };
        let is_needless = |it: &DataCopy| {
            let mut newer = self.backups.iter().filter(|new| date(new) > date(it));
            !is_readable(it)
                && newer.any(|new| {
                    is_readable(new)
                        && (new.volume_id == it.volume_id || self.record(&it.volume_id).is_none())
                })
        };
        let (mut counted, mut steps, mut named) = (Vec::new(), Vec::new(), BTreeSet::new());
        for &backup in &self.backups {
            let why = if is_foreign(backup) {
                Skip::Foreign
            } else if is_needless(backup) {
                Skip::Unreadable
            } else {
                counted.push(backup);
                continue;
            };
            if named.insert(&backup.volume_id) {
                steps.push(Step::Skip(backup, why));
            }
        }
        self.backups = counted;
        steps
    }

    /// Returns a presumed volume of one of the backup's slots, on the backup's host. A recovery from the
    /// agents makes a new cluster, which does not know the IDs of the lost node's volumes.
    fn presumed_beside(&self, backup: &DataCopy) -> Option<&'a ClusterVolume> {
        self.presumed.iter().copied().find(|volume| {
            let is_same_host =
                volume.hostname == backup.hostname || volume.hostname.starts_with("unknown");
            is_same_host
                && claimed(backup)
                    .iter()
                    .any(|it| volume.binding(it).is_some())
        })
    }

    fn copies(&self) -> impl Iterator<Item = &'a DataCopy> + use<'a> {
        self.inventory.copies_named(self.name).iter()
    }

    /// Returns the available copies that have diverged from `lost`.
    fn diverged(&self, lost: &ClusterVolume) -> Vec<&'a DataCopy> {
        let has_diverged = |copy: &&DataCopy| match self.record(&copy.id) {
            Some(volume) => volume.has_diverged_from(lost),
            None => copy.volume_id == lost.id || lost.ancestry().includes(&copy.volume_id, 0),
        };
        let available = self.copies().filter(|it| it.is_available() && !it.obsolete);
        let diverged = available.filter(|it| it.state() == CopyState::Diverged);
        diverged.filter(has_diverged).collect()
    }

    /// Returns the older and the diverged copies of the lost volume that a step replaces.
    fn kept(&self, step: &Step<'a>) -> Vec<&'a DataCopy> {
        let Step::Give(given) = step else {
            return Vec::new();
        };
        let Some(lost) = given.instead_of.filter(|it| !self.is_available(it)) else {
            return Vec::new();
        };
        let spares = standbys::spares(self.inventory, lost).filter(|it| !it.is_volume());
        let mut kept = Vec::from_iter(spares.chain(self.diverged(lost)));
        kept.retain(|it| it.key() != given.source.key() && !given.newer.contains(it));
        kept
    }

    /// Returns the serial number and the date that rank a spare copy among its volume's backups.
    fn position(&self, copy: &DataCopy) -> (u64, i64) {
        if copy.state() != CopyState::Superseded {
            return (copy.serial.unwrap_or(0), date(copy));
        }
        // An earlier release reports no number. The copy has at least what was backed up on its host,
        // and on those of the earlier copies.
        let earlier = || {
            self.copies().filter(|it| {
                it.state() == CopyState::Superseded
                    && it.volume_id == copy.volume_id
                    && it.generation <= copy.generation
            })
        };
        let there = self.backups.iter().filter(|it| {
            it.volume_id == copy.volume_id && earlier().any(|copy| copy.hostname == it.hostname)
        });
        let included = there.map(|it| (it.serial.unwrap_or(0), date(it).saturating_add(1)));
        let (serial, backed_up) = included.max().unwrap_or((0, 0));
        let inferred = || earlier().filter_map(|it| it.serial).fold(serial, u64::max);
        (
            copy.serial.unwrap_or_else(inferred),
            backed_up.max(date(copy)),
        )
    }

    /// Returns the newest usable spare copy of each volume, with its evidence.
    fn spares(&self) -> Vec<(&'a DataCopy, Evidence)> {
        let mut newest = BTreeMap::<&str, &DataCopy>::new();
        let rank = |copy: &DataCopy| (self.position(copy).0, tier(copy));
        let usable = self.copies().filter(|it| {
            let is_ranked = it.serial.is_some() || it.state() == CopyState::Superseded;
            is_spare(it)
                && is_ranked
                && self.inventory.is_usable(it)
                && self
                    .records
                    .iter()
                    .all(|volume| !predates_restore(it, volume))
        });
        for copy in usable.filter(|it| !it.volume_id.is_empty()) {
            let known = newest.entry(&copy.volume_id).or_insert(copy);
            if rank(copy) > rank(known) {
                *known = copy;
            }
        }
        let with_evidence = |copy: &'a DataCopy| {
            let (serial, date) = if self.needed.contains(&*copy.volume_id) {
                (u64::MAX, i64::MAX)
            } else {
                self.position(copy)
            };
            let evidence = Evidence {
                volume_id: copy.volume_id.clone(),
                source: Source::Superseded { serial, date },
                ancestry: copy.ancestry(),
                ..Evidence::default()
            };
            (copy, evidence)
        };
        newest.into_values().map(with_evidence).collect()
    }

    fn slots(&self) -> BTreeSet<SlotKey<'a>> {
        let key = |slot: ClaimedSlot, host| {
            let host = (slot.slot == 0).then_some(host);
            (slot.service_name, slot.slot, host)
        };
        let local = self
            .records
            .iter()
            .filter(|it| it.scope() == VolumeScope::Local);
        let bound = local.flat_map(|it| {
            let slots = it.bindings.iter();
            slots.map(move |one| key(one.claimed(), &*it.hostname))
        });
        let of_backups = self.backups.iter().flat_map(|&it| {
            let slots = claimed(it).iter();
            slots.map(move |one| key(one.clone(), &*it.hostname))
        });
        bound.chain(of_backups).collect()
    }

    fn record(&self, id: &str) -> Option<&'a ClusterVolume> {
        self.inventory.record(self.name, id)
    }

    fn is_available(&self, volume: &ClusterVolume) -> bool {
        self.inventory.is_available(volume)
    }

    fn backups_of(&self, volume_id: &str) -> impl Iterator<Item = &'a DataCopy> {
        let all = self.backups.iter().copied();
        all.filter(move |it| it.volume_id == volume_id)
    }

    fn is_in_scope(&self, volume: Option<&ClusterVolume>) -> bool {
        match self.scope {
            Scope::Node(_) => volume.is_some_and(|it| self.node_ids.contains(&*it.node_id)),
            Scope::Missing | Scope::Replacing | Scope::Cluster { .. } => true,
        }
    }

    /// Whether the cluster has removed the volume since this copy, and the command respects that.
    fn was_removed(&self, copy: &DataCopy) -> bool {
        self.scope.is_cluster()
            && self.record(&copy.volume_id).is_none()
            && as_of(copy).is_some_and(|at| self.inventory.cluster.has_seen(at))
    }

    /// Returns the copy with the slot's newest data, or those among which an admin must choose.
    fn choose(
        &self,
        records: &[&'a ClusterVolume],
        holder: Option<&ClusterVolume>,
        slot: &ClaimedSlot,
        host: Option<&str>,
    ) -> Result<Option<&'a DataCopy>, Vec<&'a DataCopy>> {
        let decide = |uses_volumes| {
            let (evidence, copies) = self.evidence(records, holder, slot, host, uses_volumes);
            match data_choice::decide(&evidence) {
                Verdict::Unused => Ok(None),
                Verdict::Use(at) | Verdict::Lost(at) => Ok(Some(copies[at])),
                Verdict::Diverged(choices) => {
                    let choices = Vec::from_iter(choices.into_iter().map(|at| copies[at]));
                    self.only_choice(&choices).map(Some).ok_or(choices)
                }
            }
        };
        match decide(true) {
            Ok(Some(copy)) if copy.is_volume() && self.scope == Scope::Replacing => decide(false),
            decided => decided,
        }
    }

    fn for_slot(&self, slot: ClaimedSlot, host: Option<&'a str>) -> Option<Step<'a>> {
        let is_on_host = |it: &&ClusterVolume| host.is_none_or(|host| host == it.hostname);
        let records = Vec::from_iter(self.records.iter().filter(is_on_host));
        let holders = records.iter().filter(|it| it.binding(&slot).is_some());
        let holder = holders.copied().max_by_key(|it| self.is_available(it));
        // No task's spec names a kept volume, so a recovery cannot presume it.
        let mut own_backups = self.backups.iter().filter(|it| claimed(it).contains(&slot));
        let companion = own_backups.find_map(|it| self.presumed_beside(it));
        if !self.is_in_scope(holder.or(companion)) {
            return None;
        }
        let may_be_outdated = holder.is_none_or(|it| it.epoch < self.inventory.cluster.epoch);
        if may_be_outdated && self.successors.have_replaced(self.name, &slot) {
            return None;
        }
        let is_needed = !self.inventory.removed_services.contains(&slot.service_name)
            && holder.is_none_or(|it| !self.inventory.unmounted.contains(&it.id));
        let is_removed = self.inventory.removed_services.contains(&slot.service_name);
        let ask = |slot, choices| is_needed.then_some(Step::Diverged(slot, choices, holder));
        let source = match self.choose(&records, holder, &slot, host) {
            Ok(chosen) => chosen?,
            Err(choices) => return ask(slot, choices),
        };
        // A global service goes on without a host that is lost, if it has others.
        let absent_host = host.filter(|host| !self.inventory.has_host(host));
        let mut others = self.records.iter().filter(|it| it.binding(&slot).is_some());
        let goes_on = absent_host.is_some()
            && matches!(self.scope, Scope::Node(_))
            && others.any(|it| self.is_available(it));
        let lost = holder.filter(|it| !self.is_available(it));
        let mut rivals = match lost {
            Some(lost) if host.is_none() && self.scope != Scope::Replacing => self.diverged(lost),
            _ => Vec::new(),
        };
        if let Some(volume) = self
            .record(&source.id)
            .filter(|it| it.id == source.volume_id)
        {
            if self.is_available(volume) {
                let is_used = volume.binding(&slot).is_some_and(|it| !it.disputed);
                return (!is_used).then(|| self.give(source, slot, holder, host));
            }
            if goes_on {
                return None;
            }
            if !rivals.is_empty() {
                return ask(slot, rivals);
            }
            return is_needed.then(|| self.without_data(volume, slot));
        }
        // Until its state is restored, a cluster may lack a service that it has never seen.
        if is_removed && lost.is_some() && source.is_backup() && self.knows_all_of(source) {
            return Some(Step::Skip(source, Skip::ServicesRemoved));
        }
        if holder.is_none() && self.was_removed(source) {
            return source
                .is_backup()
                .then_some(Step::Skip(source, Skip::Removed));
        }
        if let Some(host) = absent_host {
            return Some(if goes_on || holder.is_none() {
                Step::Skip(source, Skip::Global)
            } else {
                Step::NoHost(source, slot, host)
            });
        }
        if let Some(used) = holder.filter(|_| lost.is_none() && self.scope != Scope::Replacing) {
            return ask(slot, vec![self.inventory.copy_of(used)?, source]);
        }
        // The lost volume has no data of its own, and a diverged copy has gone on from the same origin.
        let is_origin = lost.is_some_and(|it| {
            it.id != source.volume_id && it.ancestry().includes(&source.volume_id, 0)
        });
        if is_origin && !rivals.is_empty() {
            rivals.push(source);
            return ask(slot, rivals);
        }
        Some(self.give(source, slot, holder, host))
    }

    /// Returns the step for a lost volume of which no copy can be used.
    fn without_data(&self, volume: &'a ClusterVolume, slot: ClaimedSlot) -> Step<'a> {
        let unusable = Vec::from_iter(standbys::spares(self.inventory, volume));
        let path = volume.binding(&slot).map_or("", |it| &it.kept_at);
        let is_predecessor = |backup: &&DataCopy| {
            !path.is_empty()
                && is_kept_name(&backup.volume_name, path)
                && claimed(backup).contains(&slot)
                && is_readable(backup)
        };
        let predecessors = self.all_backups.iter().filter(is_predecessor);
        match predecessors.max_by_key(|it| it.serial) {
            Some(backup) if unusable.is_empty() => Step::OnlyPredecessor(volume, slot, backup),
            _ => Step::Lost(volume, slot, unusable),
        }
    }

    /// Gives `source` to the slot, unless the user must first decide against a newer copy.
    fn give(
        &self,
        source: &'a DataCopy,
        slot: ClaimedSlot,
        holder: Option<&'a ClusterVolume>,
        host: Option<&'a str>,
    ) -> Step<'a> {
        let newer = newer_than(self.inventory, self.name, holder, source);
        let used = holder.filter(|it| self.is_available(it));
        let is_given_up = |copy: &&DataCopy| match self.scope {
            Scope::Replacing => true,
            // The evidence shows that the slot has left that volume.
            _ if used.is_some_and(|it| it.id == copy.volume_id) => true,
            Scope::Cluster { keeps_nodes } => !keeps_nodes && copy.reach() == CopyReach::Away,
            Scope::Missing | Scope::Node(_) => false,
        };
        let node_id = match used {
            Some(replaced) if source.is_backup() => Some(&*replaced.node_id),
            _ => (source.id == source.volume_id).then_some(&*source.node_id),
        };
        let backups = self.backups_of(&source.volume_id);
        let backup = backups.max_by_key(|it| (it.serial, date(it)));
        Step::Give(Giving {
            slots: vec![slot],
            instead_of: holder,
            host,
            node_id,
            needs_choice: !newer.iter().all(is_given_up),
            newer,
            backup: backup.filter(|_| !source.is_backup()),
            ..Giving::of(source)
        })
    }

    /// Returns the backup that names no slots, and is taken for the predecessor of `new`: a volume
    /// that started empty, on the same host or as the only one of its name after a restore.
    fn predecessor(&self, new: &ClusterVolume) -> Option<&'a DataCopy> {
        let mut own = self.backups_of(&new.id);
        let is_established = own.any(|it| as_of(it).is_none() || !self.is_available(new));
        let is_only =
            self.records.len() == 1 && self.inventory.cluster.epoch > 0 && self.is_available(new);
        let mut found = self.backups.clone();
        found.retain(|it| {
            as_of(it).is_none()
                && (is_only || new.hostname == it.hostname)
                && self
                    .record(&it.volume_id)
                    .is_none_or(|it| it.bindings.is_empty())
        });
        found.sort_by_key(|it| new.hostname != it.hostname);
        let first = found.first().copied();
        first.filter(|_| !is_established && new.ancestry().ancestors.is_empty())
    }

    /// Whether the cluster has seen the backup's volume.
    fn knows_all_of(&self, backup: &DataCopy) -> bool {
        self.record(&backup.volume_id).is_some()
            || as_of(backup).is_none_or(|at| self.inventory.cluster.has_seen(at))
    }

    /// Returns all that is known about the slot, and the copy behind each piece. Without `uses_volumes`,
    /// only backups count as data.
    fn evidence(
        &self,
        records: &[&'a ClusterVolume],
        holder: Option<&ClusterVolume>,
        slot: &ClaimedSlot,
        host: Option<&str>,
        uses_volumes: bool,
    ) -> (Vec<Evidence>, Vec<&'a DataCopy>) {
        let cluster = &self.inventory.cluster;
        let is_usable = |it: &ClusterVolume| uses_volumes && self.is_available(it);
        let mut evidence = Evidence::of_records(cluster, records, slot, is_usable);
        // A confirmed record is current, so a cluster that was restored from this one cannot follow it.
        let points = evidence.iter_mut().flat_map(|it| &mut it.as_of);
        for point in points.filter(|it| it.epoch == cluster.epoch) {
            point.index = u64::MAX;
        }
        // A presumed record is as old as the claim from which it was made.
        for (found, volume) in evidence
            .iter_mut()
            .zip(records)
            .filter(|(_, it)| it.presumed)
        {
            let copies = self
                .copies()
                .filter(|it| it.volume_id == volume.id && claimed(it).contains(slot));
            if let Some(latest) = copies
                .filter_map(as_of)
                .max_by_key(|at| (at.epoch, at.index))
            {
                found.as_of = Some(latest.clone());
            }
        }
        let own = records.iter().filter_map(|it| self.inventory.copy_of(it));
        let mut pieces = Vec::from_iter(evidence.into_iter().zip(own));
        if uses_volumes
            && self.scope != Scope::Replacing
            && host.is_none()
            && !Bug::NewerCopyIgnored.enabled()
        {
            pieces.extend(self.spares().into_iter().map(|(copy, found)| (found, copy)));
        }
        let predecessor = holder.and_then(|it| self.predecessor(it));
        for &backup in &self.backups {
            let is_on_host = host.is_none_or(|host| host == backup.hostname);
            let is_predecessor = predecessor.is_some_and(|it| it.key() == backup.key());
            let found = Evidence {
                volume_id: backup.volume_id.clone(),
                source: Source::Backup {
                    serial: backup.serial.unwrap_or(0),
                    date: date(backup),
                },
                ancestry: backup.ancestry(),
                has_slot: is_predecessor || (is_on_host && claimed(backup).contains(slot)),
                as_of: as_of(backup).cloned(),
                ..Evidence::default()
            };
            pieces.push((found, backup));
        }
        pieces.into_iter().unzip()
    }

    /// Returns the only one of several choices that the command leaves. The admin has declared a
    /// volume without a backup lost, and with `--replace` has decided against the existing ones.
    fn only_choice(&self, choices: &[&'a DataCopy]) -> Option<&'a DataCopy> {
        let remains = |choice: &&&DataCopy| {
            if choice.is_backup() {
                let own = self.record(&choice.volume_id);
                own.is_none_or(|it| !self.is_available(it))
            } else {
                choice.is_available() && self.scope != Scope::Replacing
            }
        };
        match Vec::from_iter(choices.iter().filter(remains))[..] {
            [only] if only.is_backup() && choices.len() > 1 => Some(*only),
            _ => None,
        }
    }

    /// Decides about a volume whose data no slot gets. `newest` is its backup with the last date.
    fn without_slot(&self, newest: &'a DataCopy, is_newest_of_host: bool) -> Step<'a> {
        let id = &newest.volume_id;
        let record = self.record(id);
        let no_slot = ClaimedSlot::default();
        let (evidence, copies) = self.evidence(record.as_slice(), None, &no_slot, None, false);
        let backup = data_choice::data_of(&evidence, id).map_or(newest, |at| copies[at]);
        let existing = record.filter(|it| self.is_available(it));
        let restore = Step::Give(Giving {
            instead_of: record,
            node_id: existing.map(|it| &*it.node_id),
            ..Giving::of(backup)
        });
        if existing.is_some() {
            return match self.scope {
                Scope::Replacing => restore,
                _ => Step::Skip(backup, Skip::Exists),
            };
        }
        let had_slots = self.backups_of(id).any(|it| !claimed(it).is_empty());
        let is_last = self
            .backups
            .first()
            .is_some_and(|it| it.key() == backup.key());
        let is_wanted =
            !self.scope.starts_tasks() || self.records.iter().any(|it| !it.bindings.is_empty());
        match self.successor(id, backup) {
            // It may be the successor itself.
            _ if !is_readable(backup) && is_last && record.is_none() && is_wanted => {
                Step::Unreadable(backup)
            }
            _ if !is_readable(backup) && self.scope.starts_tasks() => {
                Step::Skip(backup, Skip::Unreadable)
            }
            Some(host) => Step::Skip(backup, Skip::Succeeded(host)),
            None if record.is_none() && !is_newest_of_host => {
                Step::Skip(backup, Skip::Succeeded(&backup.hostname))
            }
            None if self.was_removed(backup) => Step::Skip(backup, Skip::Removed),
            None if had_slots && self.scope.is_cluster() && record.is_none() => {
                Step::Skip(backup, Skip::ServicesRemoved)
            }
            None => restore,
        }
    }

    /// Returns the host of the volume that has taken the place of the one with this ID and backup.
    fn successor(&self, id: &str, backup: &DataCopy) -> Option<&'a str> {
        let recorded = self.records.iter().find(|other| {
            let mut replicas = claimed(backup).iter().filter(|it| it.slot != 0);
            let is_related = other.ancestry().includes(id, 0)
                || (self.record(id).is_none() && other.hostname == backup.hostname)
                || replicas.any(|slot| other.binding(slot).is_some());
            other.id != id
                && is_related
                && (self.is_available(other)
                    || self.backups_of(&other.id).next().is_some()
                    || !other.bindings.is_empty())
        });
        let mut backups = self.backups.iter();
        let descendant = backups.find(|it| it.volume_id != id && it.ancestry().includes(id, 0));
        let host = recorded.map(|it| &*it.hostname);
        host.or(descendant.map(|it| &*it.hostname))
    }
}

#[cfg(test)]
mod tests;
