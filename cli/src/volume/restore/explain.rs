//! The messages for the steps of a restore.

use std::cmp::Reverse;

use prost_types::Timestamp;
use swarm_backup::destination::Destination;
use swarm_proto::v1::{ClaimedSlot, ClusterVolume, VolumeBinding};

use super::catalog::Backup;
use super::steps::{Data, Obstacle, Skip, Step};
use crate::output::human;
use crate::volume::inventory::slot_names;

/// Names a backup: "data of h3 from 2 hours ago".
pub(super) fn backup(backup: &Backup) -> String {
    let file = &backup.file;
    format!("{} of {} from {}", file.name, file.hostname, ago(file.time))
}

/// Formats an age: "2 hours ago".
pub fn ago(time: jiff::Timestamp) -> String {
    human::ago(
        Some(&std::time::SystemTime::from(time).into()),
        human::now(),
    )
}

/// Returns when a source of data was last written, by the clock of the host that wrote it.
fn written_at(data: &Data<'_>) -> Option<Timestamp> {
    match data {
        Data::Backup(it) => Some(Timestamp {
            seconds: it.file.time.as_second(),
            nanos: 0,
        }),
        Data::Volume(it) => it.details.as_ref()?.last_used_at,
        Data::Spare(_, copy) => copy.time,
    }
}

/// Names a source of data with its age: "the copy of data on h4 from 5 minutes ago".
fn source(data: &Data<'_>) -> String {
    let (what, volume, host) = match data {
        Data::Backup(it) => return format!("the backup {}", backup(it)),
        Data::Volume(it) => ("copy", it, &*it.hostname),
        Data::Spare(volume, copy) if copy.is_standby => ("standby", volume, copy.hostname),
        Data::Spare(volume, copy) => ("copy", volume, copy.hostname),
    };
    let age = written_at(data).map(|at| format!(" from {}", human::ago(Some(&at), human::now())));
    format!(
        "the {what} of {} on {host}{}",
        volume.name(),
        age.unwrap_or_default()
    )
}

/// Offers a source for the slots of `holder`, with its commands.
fn offer(data: &Data<'_>, holder: Option<&ClusterVolume>, destination: &Destination) -> String {
    let adopt = |name: &str, host: &str| {
        let from = holder.map_or(host, |it| &it.hostname);
        format!("`swarm volume adopt {name} {host} --from {from}`")
    };
    let commands = match data {
        Data::Backup(it) => restore_command(it, destination),
        Data::Volume(it) => adopt(it.name(), &it.hostname),
        Data::Spare(it, copy) => format!(
            "`swarm volume revive {}` there and then {}",
            it.name(),
            adopt(it.name(), copy.hostname)
        ),
    };
    // Ages are rounded, so that two sources can have the same.
    let time = written_at(data).map(|at| Timestamp { nanos: 0, ..at });
    let time = time.map(|at| format!(" ({})", human::rfc3339(Some(&at))));
    let time = time.unwrap_or_default();
    format!("{}{time} with {commands}", source(data))
}

fn names(slots: &[ClaimedSlot]) -> String {
    slot_names(&Vec::from_iter(
        slots.iter().cloned().map(VolumeBinding::from),
    ))
}

fn restore_command(backup: &Backup, destination: &Destination) -> String {
    restore_as(&backup.file.name, backup, destination)
}

fn restore_as(name: &str, backup: &Backup, destination: &Destination) -> String {
    let file = destination.show(&backup.path);
    let quote = if file.contains(['?', '&', ' ']) {
        "'"
    } else {
        ""
    };
    format!("`swarm volume restore {name} {quote}{file}{quote}`")
}

/// Says that no node can run the slots that would get `data`.
pub(super) fn no_node(data: Data<'_>, slots: &[ClaimedSlot], destination: &Destination) -> String {
    let anyway = match data {
        Data::Backup(it) => format!(
            "; to restore it anyway, run {}",
            restore_command(it, destination)
        ),
        _ => String::new(),
    };
    format!(
        "cannot restore {}: no node can run {}; change the service's constraints, or add or label a node, and run the command again{anyway}",
        source(&data),
        names(slots),
    )
}

/// Says what a step does, or why a slot gets no data and what to do about it.
pub fn step(step: &Step<'_>, destination: &Destination) -> String {
    let name_of = |slot| names(std::slice::from_ref(slot));
    let restore = |it: &Backup| restore_command(it, destination);
    match step {
        Step::Restore(it) if it.slots.is_empty() => format!("Restore {}.", backup(it.backup)),
        Step::Restore(it) => format!("Restore {} for {}.", backup(it.backup), names(&it.slots)),
        Step::Revive(it) if it.copy.is_standby => {
            let time = it.copy.time.map(|at| Timestamp { nanos: 0, ..at });
            let newer = (it.backup)
                .filter(|it| time.is_some_and(|at| it.file.time.as_second() > at.seconds));
            let newer = newer.map(|it| {
                format!(
                    " The backup {} is newer, but would not fit the task's other volumes.",
                    backup(it)
                )
            });
            format!(
                "Promote {} for {}; the changes since {} are lost.{}",
                source(&Data::Spare(it.lost, it.copy)),
                names(&it.slots),
                human::rfc3339(time.as_ref()),
                newer.unwrap_or_default()
            )
        }
        Step::Revive(it) => {
            let older = it.backup.map_or_else(
                || "it has no backup".to_owned(),
                |it| format!("it is newer than the backup {}", backup(it)),
            );
            let copy = source(&Data::Spare(it.lost, it.copy));
            format!("Restore {copy} for {}; {older}.", names(&it.slots))
        }
        Step::Kept(data @ Data::Volume(_)) => format!(
            "Keeping {}, which has diverged and may have changes that the restored data lacks.",
            source(data)
        ),
        Step::Kept(data) => format!(
            "Keeping {}, which is older or on a node that is not Ready.",
            source(data)
        ),
        Step::Adopt(volume, slot) => {
            let (name, host) = (volume.name(), &volume.hostname);
            format!(
                "Volume {name} on {host} has the newest data of {}.",
                name_of(slot)
            )
        }
        Step::Skip(it, why) => {
            let anyway = format!("to restore it anyway, run {}", restore(it));
            // The name is in use.
            let aside = restore_as(
                &format!("{}-{}", it.file.name, it.file.hostname),
                it,
                destination,
            );
            let why = match why {
                Skip::Exists => "the volume exists".to_owned(),
                Skip::Succeeded(host) => format!("the volume on {host} has taken its place"),
                Skip::ServicesRemoved => format!("its services were removed; {anyway}"),
                Skip::Removed => format!("it was removed after that backup; {anyway}"),
                Skip::Foreign => format!(
                    "another swarm has written that backup; to get at its files, run {aside}"
                ),
                Skip::Unreadable => format!(
                    "{} is not needed, and cannot be read ({})",
                    it.path,
                    it.problem.as_deref().unwrap_or_default()
                ),
                Skip::Global => {
                    format!(
                        "its global service has no task without that host; to get at its files, run {aside}"
                    )
                }
            };
            format!("Skipped {} of {}: {why}.", it.file.name, it.file.hostname)
        }
        Step::Lost(volume, slot, obstacle) => {
            let (name, host) = (volume.name(), &volume.hostname);
            let last = volume
                .last_backup
                .as_ref()
                .filter(|it| !it.location.is_empty());
            let last = last.map(|it| format!(" (the last one was written to {})", it.location));
            let standby = match obstacle {
                Some(Obstacle::NotReady(on)) => format!("start {on}, which has its standby, "),
                Some(Obstacle::NameTaken(on)) => format!(
                    "make way for its standby on {on} with `swarm volume move {name} NODE --from {on}` and run the command again, "
                ),
                None => String::new(),
            };
            format!(
                "{} waits for volume {name} on {host}, which has no backup in {}{}: {standby}restore it from another location, or start empty with `swarm volume forget {name} --node {host}`",
                name_of(slot),
                destination.show(""),
                last.unwrap_or_default()
            )
        }
        Step::Unreadable(it) => format!(
            "cannot read {}, which may have the newest data of {}: {}; restore it by itself, or delete it",
            destination.show(&it.path),
            it.file.name,
            it.problem.as_deref().unwrap_or_default()
        ),
        Step::NoHost(it, slot, host) => format!(
            "cannot restore {}: the global service {} uses it on {host} only; join a host of that name and run the command again, or give it up with `swarm volume forget {} --node {host}`",
            backup(it),
            slot.service_name,
            it.file.name
        ),
        Step::Diverged(slot, choices, holder) => {
            let mut choices = choices.clone();
            choices.sort_by_key(|it| Reverse(written_at(it).map(|at| at.seconds)));
            let offers = choices.iter().map(|it| offer(it, *holder, destination));
            let problem = match choices.len() {
                1 => "has left its last known volume for one without a backup",
                _ => "has data that has diverged",
            };
            format!(
                "{} {problem}: choose {}; if the slot has an available volume, scale its service to 0 and add --replace to restore a backup",
                name_of(slot),
                Vec::from_iter(offers).join(", or ")
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_backup::layout::VolumeFile;

    use super::*;

    #[test]
    fn a_choice_gives_exact_times_and_begins_with_the_latest() {
        let at = |second, host: &str| Backup {
            file: VolumeFile {
                name: "db".to_owned(),
                hostname: host.to_owned(),
                time: jiff::Timestamp::from_second(second).unwrap(),
                ..VolumeFile::default()
            },
            ..Backup::default()
        };
        let (early, late) = (at(10, "h1"), at(20, "h2"));
        let choices = vec![Data::Backup(&early), Data::Backup(&late)];
        let question = Step::Diverged(ClaimedSlot::default(), choices, None);
        let text = step(&question, &Destination::Directory("backups".into()));
        let positions =
            ["(1970-01-01T00:00:20Z)", "(1970-01-01T00:00:10Z)"].map(|it| text.find(it));
        assert!(positions[0].is_some() && positions.is_sorted(), "{text}");
    }
}
