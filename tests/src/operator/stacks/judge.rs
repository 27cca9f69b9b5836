//! Decides whether a slot owes an acknowledged record that it does not serve. Pure.
//!
//! No finding and no rule of the product is an excuse: only a loss that a command has announced and
//! the user has confirmed, a destroyed disk, and storage that the manual calls ephemeral.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::ledger::Marks;
use super::store::Backing;
use super::violation::Rule;

/// Ways in which a message says that data will not be served.
const LOSS_PHRASES: [&str; 11] = [
    "delete the data",
    "discards",
    "leave behind",
    "lacks",
    "lose",
    "lost",
    "gives up",
    "without the changes",
    "stays in",
    "stay in",
    "stop serving",
];

/// What the faults of a step have destroyed, and what its user has given up.
#[derive(Default)]
pub(super) struct Losses {
    /// The hosts whose disks were lost, or were taken for lost.
    pub(super) hosts: BTreeSet<&'static str>,
    /// For a slot whose data may have been there: how many of its records are in a backup or a standby.
    pub(super) saved: Marks,
    /// For a slot's directory: what the standbys on other hosts had when its host was lost.
    pub(super) standbys: BTreeMap<(String, String), Vec<Copy>>,
    /// The output of the restores that the user has confirmed.
    pub(super) restores: String,
    /// For a slot's directory that the user has taken back or given up: how many records remain.
    pub(super) discarded: BTreeMap<(String, String), usize>,
    /// The advice that the user has followed.
    pub(super) followed: Vec<String>,
}

/// A file with the records of a slot's directory, on any disk.
pub(super) struct Copy {
    pub(super) host: &'static str,
    /// The name of its volume or bound directory.
    pub(super) name: String,
    pub(super) records: HashSet<String>,
}

/// An acknowledged record that a directory lacks.
pub(super) struct Absent<'a> {
    /// Its position among the slot's records.
    pub(super) index: usize,
    pub(super) record: &'a str,
    /// Where its task ran, and what that had at the directory.
    pub(super) host: &'a str,
    pub(super) written_to: &'a Backing,
}

/// A directory of a slot after a step.
pub(super) struct Case<'a> {
    pub(super) slot: &'a str,
    pub(super) path: &'a str,
    /// What the present task has there.
    pub(super) backing: &'a Backing,
    pub(super) copies: &'a [Copy],
    pub(super) losses: &'a Losses,
    /// The step's commands, with their output.
    pub(super) transcript: &'a str,
    /// Whether a restore has shown the user the slot's diverged data, to choose from.
    pub(super) has_chosen: bool,
}

impl Case<'_> {
    /// Returns the rule that the record's absence breaks, and a copy that has it.
    pub(super) fn judge(&self, absent: &Absent<'_>) -> Option<(Rule, Option<&Copy>)> {
        let has_record = |it: &&Copy| it.records.contains(absent.record);
        let holders = Vec::from_iter(self.copies.iter().filter(has_record));
        if self.is_given_up(absent, &holders) {
            return None;
        }
        let key = (self.slot.to_owned(), self.path.to_owned());
        let mut standbys = self.losses.standbys.get(&key).into_iter().flatten();
        if let Some(standby) = standbys.find(has_record) {
            return Some((Rule::PassedOver, Some(standby)));
        }
        let is_unsaved = self.saved().is_some_and(|it| absent.index >= it);
        let is_lost = |it: &Copy| self.losses.hosts.contains(it.host);
        // The host has returned, but the user has confirmed a restore of that volume.
        let is_replaced = |it: &Copy| is_lost(it) && names(&self.losses.restores, &it.name);
        match holders.iter().find(|it| !(is_unsaved && is_replaced(it))) {
            None if is_unsaved => None,
            None => Some((Rule::Lost, None)),
            Some(copy) if is_unsaved && !is_lost(copy) => Some((Rule::PassedOver, Some(copy))),
            Some(copy) => Some((Rule::Unserved, Some(copy))),
        }
    }

    /// Returns the number of records that outlive the loss of a disk, if there was one.
    fn saved(&self) -> Option<usize> {
        let saved = self.losses.saved.get(self.slot)?;
        match self.backing {
            Backing::Shared => None,
            Backing::Bind(_) => Some(0),
            _ => Some(*saved),
        }
    }

    fn is_given_up(&self, absent: &Absent<'_>, holders: &[&Copy]) -> bool {
        let key = (self.slot.to_owned(), self.path.to_owned());
        let is_discarded = self
            .losses
            .discarded
            .get(&key)
            .is_some_and(|it| absent.index >= *it);
        // The user has deployed a file with another volume, and was told which one has the data.
        let is_unmounted = absent.written_to != self.backing
            && matches!(absent.written_to, Backing::Volume(name)
                if self.transcript.lines().any(|it| announces_loss(it) && names(it, name)));
        let mut sources = Vec::from_iter(holders.iter().map(|it| (&it.name, it.host)));
        if let Backing::Volume(name) = absent.written_to {
            sources.push((name, absent.host));
        }
        let is_advised = self.losses.followed.iter().any(|text| {
            announces_loss(text)
                && sources
                    .iter()
                    .any(|(name, host)| names(text, name) && names(text, host))
        });
        is_discarded || is_unmounted || is_advised || self.has_chosen
    }
}

fn announces_loss(text: &str) -> bool {
    LOSS_PHRASES.iter().any(|it| text.contains(it))
}

/// Whether `name` is a word of `text`.
fn names(text: &str, name: &str) -> bool {
    let mut words = text.split(|it: char| !it.is_ascii_alphanumeric() && !"-_.".contains(it));
    words.any(|it| it.trim_end_matches('.') == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the sixth record of a volume `db`, which is in the volumes of that name on `hosts`.
    fn judge(losses: &Losses, hosts: &[&'static str]) -> Option<Rule> {
        let copy = |host: &&'static str| Copy {
            host,
            name: "db".to_owned(),
            records: HashSet::from(["a 6".to_owned()]),
        };
        let backing = &Backing::Volume("db".to_owned());
        let case = Case {
            slot: "s0.1",
            path: "/data",
            backing,
            copies: &Vec::from_iter(hosts.iter().map(copy)),
            losses,
            transcript: "WARNING: s0.1 uses an empty copy of db on h1, and lacks the data on h2",
            has_chosen: false,
        };
        let absent = Absent {
            index: 5,
            record: "a 6",
            host: "h2",
            written_to: backing,
        };
        case.judge(&absent).map(|it| it.0)
    }

    #[test]
    fn a_warning_that_names_the_data_is_no_excuse() {
        assert_eq!(judge(&Losses::default(), &["h2"]), Some(Rule::Unserved));
        assert_eq!(judge(&Losses::default(), &[]), Some(Rule::Lost));
    }

    #[test]
    fn advice_may_cost_only_the_data_whose_loss_it_announces() {
        let after = |advice: &str| {
            let losses = Losses {
                followed: vec![advice.to_owned()],
                ..Losses::default()
            };
            judge(&losses, &["h2"])
        };
        let adopt = "run `swarm volume adopt db h1 --from h2`";
        assert_eq!(after(adopt), Some(Rule::Unserved));
        assert_eq!(after(&format!("{adopt}, and lose the changes")), None);
        assert_eq!(after("db2 on h2 is lost"), Some(Rule::Unserved));
    }

    #[test]
    fn a_surviving_standby_counts_although_the_restore_has_deleted_it() {
        let standby = Copy {
            host: "h3",
            name: "a standby".to_owned(),
            records: HashSet::from(["a 6".to_owned()]),
        };
        let losses = Losses {
            hosts: BTreeSet::from(["h2"]),
            saved: Marks::from([("s0.1".to_owned(), 5)]),
            standbys: BTreeMap::from([(("s0.1".to_owned(), "/data".to_owned()), vec![standby])]),
            restores: "Restore db of h2.".to_owned(),
            ..Losses::default()
        };
        assert_eq!(judge(&losses, &[]), Some(Rule::PassedOver));
    }

    #[test]
    fn a_lost_disk_takes_only_the_records_that_are_nowhere_else() {
        let losses = |saved, restores: &str| Losses {
            hosts: BTreeSet::from(["h2"]),
            saved: Marks::from([("s0.1".to_owned(), saved)]),
            restores: restores.to_owned(),
            ..Losses::default()
        };
        let restored = losses(5, "Restore db of h2.");
        assert_eq!(judge(&restored, &[]), None);
        assert_eq!(judge(&restored, &["h2"]), None);
        assert_eq!(judge(&restored, &["h2", "h3"]), Some(Rule::PassedOver));
        assert_eq!(judge(&losses(5, ""), &["h2"]), Some(Rule::Unserved));
        assert_eq!(judge(&losses(6, ""), &[]), Some(Rule::Lost));
    }
}
