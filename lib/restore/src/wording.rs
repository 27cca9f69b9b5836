//! Names copies, and the commands that choose them.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::time::ago;
use swarm_proto::v1::{
    BackupRecord, ClaimedSlot, ClusterVolume, CopyState, DataCopy, VolumeBinding,
};

use crate::inventory::Inventory;

/// Maximum number of slots that [`slot_names`] lists.
const SLOTS_SHOWN: usize = 3;

/// Lists the first few slots: "db.1, db.2, db.3 and 4 more".
#[must_use]
pub fn slot_names(slots: &[ClaimedSlot]) -> String {
    let first = slots.iter().take(SLOTS_SHOWN).cloned();
    let names: Vec<String> = first
        .map(|it| VolumeBinding::from(it).slot_name())
        .collect();
    match slots.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Returns the name under which `swarm volume ls` lists a copy on a node.
pub(crate) fn listed_name(copy: &DataCopy) -> &str {
    if copy.name.is_empty() {
        &copy.volume_name
    } else {
        &copy.name
    }
}

/// Formats a time to the second: "2027-01-04T09:14:05Z".
pub(crate) fn exact(time: Timestamp) -> String {
    Timestamp { nanos: 0, ..time }.to_string()
}

/// Returns the command that restores a backup as the volume `name`, with further `flags`.
pub(crate) fn restore_command(flags: &str, name: &str, backup: &DataCopy) -> String {
    let file = &backup.name;
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/._-:=+@,%".contains(it);
    if file.chars().all(is_plain) {
        format!("`swarm volume restore {flags}{name} {file}`")
    } else {
        let quoted = file.replace('\'', r"'\''");
        format!("`swarm volume restore {flags}{name} '{quoted}'`")
    }
}

/// The context of a message.
#[derive(Clone, Copy, Debug)]
pub struct Wording<'a> {
    /// What is known.
    pub inventory: &'a Inventory,
    /// The time since the Unix epoch. A message that is stored has none, and gives times instead of ages.
    pub now: Option<Duration>,
}

impl Wording<'_> {
    /// Returns " from 5 minutes ago", or nothing if the age is unknown.
    pub(crate) fn age(&self, copy: &DataCopy) -> String {
        self.since(copy.time)
    }

    fn since(&self, time: Option<Timestamp>) -> String {
        match (time, self.now) {
            (Some(time), Some(now)) => format!(" from {}", ago(Some(&time), now)),
            (Some(time), None) => format!(" from {}", exact(time)),
            (None, _) => String::new(),
        }
    }

    /// Names a backup: "data of h3 from 2 hours ago".
    #[must_use]
    pub fn backup(&self, backup: &DataCopy) -> String {
        format!(
            "{} of {}{}",
            backup.volume_name,
            backup.hostname,
            self.age(backup)
        )
    }

    /// Names a backup that the cluster has recorded: "the last backup from 2 hours ago (h1:/mnt/…)".
    pub(crate) fn recorded(&self, record: &BackupRecord) -> String {
        let age = self.since(record.time);
        match record.location.as_str() {
            "" => format!("the last backup{age}"),
            location => format!("the last backup{age} ({location})"),
        }
    }

    /// Names a copy with its age: "the standby of data on h4 from 5 minutes ago".
    #[must_use]
    pub fn copy(&self, copy: &DataCopy) -> String {
        let (name, host, age) = (&copy.volume_name, &copy.hostname, self.age(copy));
        let kind = match copy.state() {
            CopyState::Backup => return format!("the backup {}", self.backup(copy)),
            CopyState::Standby => "standby",
            _ => "copy",
        };
        if self.is_in_use(copy) {
            format!("the volume {name} on {host}, which is in use")
        } else if self.was_in_use(copy) {
            format!("the volume {name} on {host}, which was in use when that node last reported")
        } else if copy.name.is_empty() || copy.name == *name {
            format!("the {kind} of {name} on {host}{age}")
        } else {
            format!(
                "the {kind} of {name} on {host}{age} (kept as {})",
                copy.name
            )
        }
    }

    /// Like [`Self::copy`], with the exact time, because two copies can have the same rounded age.
    #[must_use]
    pub fn dated(&self, copy: &DataCopy) -> String {
        match copy
            .time
            .filter(|_| self.now.is_some() && !self.was_in_use(copy))
        {
            Some(time) => format!("{} ({})", self.copy(copy), exact(time)),
            None => self.copy(copy),
        }
    }

    fn is_in_use(&self, copy: &DataCopy) -> bool {
        copy.is_available() && self.was_in_use(copy)
    }

    /// The time of such a volume is that of its task's start, and not that of its data.
    fn was_in_use(&self, copy: &DataCopy) -> bool {
        let mut named = self.inventory.named(&copy.volume_name).iter();
        let details = named
            .find(|it| it.id == copy.id)
            .and_then(|it| it.details.as_ref());
        details.is_some_and(|it| it.in_use)
    }

    /// Returns the command that gives the slots of `holder` this copy, whatever else exists.
    #[must_use]
    pub fn command(&self, copy: &DataCopy, holder: Option<&ClusterVolume>) -> String {
        let (name, host) = (&copy.volume_name, &copy.hostname);
        if copy.is_backup() {
            return match holder.filter(|it| !self.inventory.is_available(it)) {
                Some(lost) => {
                    restore_command(&format!("--replace --from {} ", lost.hostname), name, copy)
                }
                None => restore_command("", name, copy),
            };
        }
        let mut others = self.inventory.copies_named(name).iter();
        let is_ambiguous = others.any(|it| {
            it.node_id == copy.node_id && it.id != copy.id && listed_name(it) == listed_name(copy)
        });
        let reference = if is_ambiguous && !copy.is_volume() {
            &copy.id
        } else {
            listed_name(copy)
        };
        match holder
            .map(|it| &it.hostname)
            .or(copy.is_volume().then_some(host))
        {
            Some(from) => format!("`swarm volume adopt {reference} {host} --from {from}`"),
            None => format!("`swarm volume adopt {reference} {host}`"),
        }
    }

    /// Says what to do so that a copy can be used, if it cannot be now.
    #[must_use]
    pub fn obstacle(&self, copy: &DataCopy) -> Option<String> {
        let (name, host) = (&copy.volume_name, &copy.hostname);
        let kind = match copy.state() {
            CopyState::Standby => "standby",
            _ => "copy",
        };
        if !copy.is_available() {
            return Some(format!("start {host}, which has its {kind}"));
        }
        self.inventory.in_the_way(copy).map(|_| {
            format!(
                "make way for its {kind} on {host} with `swarm volume move {name} NODE --from {host}`"
            )
        })
    }

    /// Offers each of several copies for the slots of `holder`, the latest first.
    pub(crate) fn offers(&self, choices: &[&DataCopy], holder: Option<&ClusterVolume>) -> String {
        let mut choices = choices.to_vec();
        choices.sort_by_key(|it| std::cmp::Reverse(it.time.map(|at| at.seconds)));
        let offer =
            |it: &&DataCopy| format!("{} with {}", self.dated(it), self.command(it, holder));
        Vec::from_iter(choices.iter().map(offer)).join(", or ")
    }
}
