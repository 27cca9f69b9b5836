//! Reconciles the volume records with a node's report.
//!
//! A report may be older than a `BindVolume` call or the end of a move. An unlisted volume that
//! anything still depends on is therefore only marked as missing, which the next report undoes.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::actions::update;
use swarm_proto::v1::{ClusterVolume, Node, StoreAction, VolumeReport};
use swarm_store::State;
use tonic::Status;

use super::copy::{Quota, Relation, ReportedCopy, VOLUMES_MAX};
use super::history::History;
use super::spares::{self, Held, Pass, Spare};
use super::{claims, cut_off, directories, hostnames, kept, record};

/// Maximum number of copies, and of removed volumes, in one report.
const ENTRIES_MAX: usize = 2 * VOLUMES_MAX;

/// A validated report.
#[derive(Debug)]
pub(crate) struct Report {
    /// Each has its own ID and name. Named volumes come first, so they get the node's quota.
    copies: Vec<ReportedCopy>,
    /// The superseded ones among those, and the standbys.
    spares: Vec<Spare>,
    directories: directories::Reported,
    removed: BTreeSet<String>,
    /// Whether an unlisted volume is absent from the node.
    is_complete: bool,
}

/// The result of a report.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// To be committed in this order. The state is consistent after each.
    pub(crate) transactions: Vec<Vec<StoreAction>>,
    /// IDs of the copies that need a new identity.
    pub(crate) duplicates: Vec<String>,
    /// IDs of the copies that are duplicates if a node is alive, by the ID of that node.
    pub(crate) contested: BTreeMap<String, Vec<String>>,
    /// The hostname of a node that must report before one of the copies can be judged.
    pub(crate) awaited: Option<String>,
}

impl Report {
    /// Validates a report. Skips invalid and repeated copies, so that they do not keep the node's
    /// other volumes from being recorded.
    pub(crate) fn new(report: VolumeReport) -> Result<Self, Status> {
        let entries = report
            .copies
            .len()
            .max(report.removed.len())
            .max(report.directories.len())
            .max(report.standbys.len());
        if entries > ENTRIES_MAX {
            return Err(Status::invalid_argument(format!(
                "the report lists {entries} volumes, more than the limit of {ENTRIES_MAX}"
            )));
        }
        let superseded = report.copies.iter().filter(|it| it.superseded).cloned();
        let standbys = report.standbys.into_iter().filter_map(Spare::standby);
        let spares = superseded
            .filter_map(Spare::superseded)
            .chain(standbys)
            .collect();
        let listed = report.copies.len();
        let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
        let mut copies: Vec<ReportedCopy> = report
            .copies
            .into_iter()
            .filter_map(|copy| ReportedCopy::new(copy).ok())
            .filter(|copy| ids.insert(copy.id.clone()) && names.insert(copy.details.name.clone()))
            .collect();
        copies.sort_by_key(|copy| copy.details.anonymous);
        let skipped = listed - copies.len();
        if skipped > 0 {
            tracing::warn!(skipped, "a node reported invalid or repeated volumes");
        }
        Ok(Self {
            copies,
            spares,
            directories: directories::Reported {
                copies: report.directories,
                revision: report.directories_revision,
            },
            removed: report.removed.into_iter().collect(),
            is_complete: !report.truncated && skipped == 0,
        })
    }

    /// Whether [`Self::decide_spares`] may have anything to do. Most nodes have no such copies.
    pub(crate) fn concerns_spares(&self, state: &State, node_id: &str) -> bool {
        !self.spares.is_empty() || state.copies_on_node(node_id).next().is_some()
    }

    /// Decides how the report of `node` changes its stored copies. That comes before [`Self::decide`], so
    /// that no stale volume is confirmed for a slot whose newer copy is on the same node.
    pub(crate) fn decide_spares(&self, state: &State, node: &Node) -> Pass {
        let held = Held {
            spares: &self.spares,
            volumes: self.copies.iter().filter(|it| !it.superseded).collect(),
            is_complete: self.is_complete,
        };
        spares::decide(state, node, &held)
    }

    /// Decides how the report of `node` changes the records.
    pub(crate) fn decide(&self, state: &State, node: &Node) -> Outcome {
        let history = History::of(state, node);
        let mut quota = Quota::for_report(state, &node.id);
        let mut outcome = Outcome::default();
        let mut actions = Vec::new();
        let mut present = BTreeSet::new();
        let mut holds_any = false;
        for copy in &self.copies {
            let known = state.volume(&copy.id);
            match copy.relation(state, node) {
                Relation::Authoritative(mut volume) | Relation::Displaced(mut volume) => {
                    copy.describe(&mut volume);
                    match known {
                        _ if quota.admit(state, &volume) => {}
                        None => continue,
                        Some(known) => volume.details.clone_from(&known.details),
                    }
                    holds_any = true;
                    hostnames::learn(state, &mut volume, copy);
                    let settlement = claims::settle(state, &mut volume, copy.claim.as_ref());
                    let others = settlement.others.keys().filter_map(|id| state.volume(id));
                    let changed_others = others.map(|other| present.insert(&*other.id)).count() > 0;
                    // While the node was rolled back, its tasks used volumes without binding them.
                    if known.is_none() || !node.volumes_recorded {
                        history.adopt(&mut volume);
                        if !changed_others {
                            actions.extend(history.release_jobs(&volume));
                        }
                    }
                    if known.is_none_or(|it| it.epoch < state.epoch())
                        && let Some(claim) = &copy.claim
                    {
                        volume.restore_kept_paths(claim);
                    }
                    let mut settled = settlement.into_actions(state);
                    let is_joint = !settled.is_empty();
                    settled.extend(record::save(state, *volume));
                    if is_joint {
                        outcome.transactions.push(settled)
                    } else {
                        actions.extend(settled)
                    }
                }
                Relation::Superseded => {
                    let Some(known) = known else { continue };
                    let mut volume = ClusterVolume::clone(known);
                    copy.list_as_superseded(state, node, &mut volume);
                    // On the recorded node, this means that the volume's successor is unknown.
                    volume.missing |= volume.node_id == node.id;
                    if copy.generation < known.generation {
                        cut_off::note_absence(state, node, &mut volume);
                    }
                    actions.extend(record::save(state, volume));
                }
                Relation::Duplicate => {
                    outcome.duplicates.push(copy.id.clone());
                    continue;
                }
                Relation::Contested(holder) => {
                    let ids = outcome.contested.entry(holder).or_default();
                    ids.push(copy.id.clone());
                }
                Relation::Undecided(holder) => outcome.awaited = Some(holder),
            }
            present.insert(copy.id.as_str());
        }
        let directories = self.directories.settle(state, node, &mut quota);
        outcome.transactions.extend(directories);
        let expected = state
            .volumes_on_node(&node.id)
            .chain(state.volumes_superseded_on(&node.id))
            .chain(cut_off::bound_for(state, node).filter_map(|id| state.volume(id)));
        for volume in expected.filter(|volume| present.insert(&volume.id)) {
            actions.extend(self.handle_unlisted(state, node, &history, volume));
        }
        outcome
            .transactions
            .extend(self.consequences_of_removal(state, node, &actions));
        // This comes last: the scheduler relies on the task history until the flag is set.
        if holds_any && !node.volumes_recorded {
            let recorded = Node {
                volumes_recorded: true,
                ..node.clone()
            };
            actions.push(update(recorded));
        }
        outcome.transactions.extend(record::batches(actions));
        outcome
    }

    /// Returns the transactions that follow from the volumes that the user has removed, and whose
    /// records `actions` remove. A slot must not start with a part of its data.
    fn consequences_of_removal(
        &self,
        state: &State,
        node: &Node,
        actions: &[StoreAction],
    ) -> Vec<Vec<StoreAction>> {
        let removed = self.removed.iter().filter_map(|id| state.volume(id));
        let gone = removed.filter(|it| it.node_id == node.id && actions.contains(&it.removal()));
        let gone = Vec::from_iter(gone.map(|it| &**it));
        let mut released = kept::release_with(state, &gone);
        released.extend(gone.iter().flat_map(|it| spares::release(state, it)));
        let consequences = [released, claims::end_disputes(state, &gone)];
        consequences
            .into_iter()
            .filter(|it| !it.is_empty())
            .collect()
    }

    /// Returns the action for a record whose copy on `node` is not in the report.
    fn handle_unlisted(
        &self,
        state: &State,
        node: &Node,
        history: &History<'_>,
        known: &ClusterVolume,
    ) -> Option<StoreAction> {
        let is_removed = self.removed.contains(&known.id);
        if known.is_directory() || (!is_removed && !self.is_complete) {
            return None;
        }
        let mut volume = known.clone();
        cut_off::note_absence(state, node, &mut volume);
        volume.superseded.retain(|copy| copy.node_id != node.id);
        // Removing a superseded copy says nothing about the volume, even on its recorded node.
        let was_authoritative = volume.superseded.len() == known.superseded.len();
        if volume.node_id == node.id && was_authoritative {
            let is_unused = volume.bindings.is_empty()
                && volume.superseded.is_empty()
                && state.active_move_of(&volume.id).is_none()
                && !history.is_needed(volume.name());
            if is_removed || is_unused {
                return Some(known.removal());
            }
            volume.missing = true;
        }
        record::save(state, volume)
    }
}

#[cfg(test)]
mod tests;
