//! The messages for the steps of a restore.

use swarm_backup::destination::Destination;
use swarm_proto::v1::{ClaimedSlot, VolumeBinding};

use super::catalog::Backup;
use super::selection::{Data, Restoration, Skip, Step};
use crate::output::human;
use crate::volume::inventory::slot_names;

/// Names a backup: "data of h3 from 2 hours ago".
pub(super) fn backup(backup: &Backup) -> String {
    let file = &backup.file;
    let time = prost_types::Timestamp {
        seconds: file.time.as_second(),
        nanos: 0,
    };
    format!(
        "{} of {} from {}",
        file.name,
        file.hostname,
        human::ago(Some(&time), human::now())
    )
}

fn names(slots: &[ClaimedSlot]) -> String {
    slot_names(&Vec::from_iter(
        slots.iter().cloned().map(VolumeBinding::from),
    ))
}

fn restore_command(backup: &Backup, destination: &Destination) -> String {
    let file = destination.show(&backup.path);
    let quote = if file.contains(['?', '&', ' ']) {
        "'"
    } else {
        ""
    };
    let name = &backup.file.name;
    format!("`swarm volume restore {name} {quote}{file}{quote}`")
}

/// Says that no node can run the slots of a volume.
pub(super) fn no_node(wanted: &Restoration<'_>, destination: &Destination) -> String {
    format!(
        "cannot restore {}: no node can run {}; change the service's constraints, or add or label a node, and run the command again; to restore it anyway, run {}",
        backup(wanted.backup),
        names(&wanted.slots),
        restore_command(wanted.backup, destination)
    )
}

/// Says what a step does, or why a slot gets no data and what to do about it.
pub fn step(step: &Step<'_>, destination: &Destination) -> String {
    let name_of = |slot| names(std::slice::from_ref(slot));
    let restore = |it: &Backup| restore_command(it, destination);
    match step {
        Step::Restore(it) if it.slots.is_empty() => format!("Restore {}.", backup(it.backup)),
        Step::Restore(it) => format!("Restore {} for {}.", backup(it.backup), names(&it.slots)),
        Step::Adopt(volume, slot) => {
            let (name, host) = (volume.name(), &volume.hostname);
            format!(
                "Volume {name} on {host} has the newest data of {}.",
                name_of(slot)
            )
        }
        Step::Skip(it, why) => {
            let anyway = format!("to restore it anyway, run {}", restore(it));
            let why = match why {
                Skip::Exists => "the volume exists".to_owned(),
                Skip::Succeeded(host) => format!("the volume on {host} has taken its place"),
                Skip::ServicesRemoved => format!("its services were removed; {anyway}"),
                Skip::Removed => format!("it was removed after that backup; {anyway}"),
                Skip::Global => {
                    format!("its global service has no task without that host; {anyway}")
                }
            };
            format!("Skipped {} of {}: {why}.", it.file.name, it.file.hostname)
        }
        Step::Lost(volume, slot) => {
            let (name, host) = (volume.name(), &volume.hostname);
            let last = volume
                .last_backup
                .as_ref()
                .filter(|it| !it.location.is_empty());
            let last = last.map(|it| format!(" (the last one was written to {})", it.location));
            format!(
                "{} waits for volume {name} on {host}, which has no backup in {}{}: restore it from another location, or start empty with `swarm volume forget {name} --node {host}`",
                name_of(slot),
                destination.show(""),
                last.unwrap_or_default()
            )
        }
        Step::Unreadable(it) => format!(
            "cannot read {}, which may have the newest data of {}: it is damaged, or has another passphrase; restore it by itself, or delete it",
            destination.show(&it.path),
            it.file.name
        ),
        Step::NoHost(it, slot, host) => format!(
            "cannot restore {}: the global service {} uses it on {host} only; join a host of that name and run the command again, or give it up with `swarm volume forget {} --node {host}`",
            backup(it),
            slot.service_name,
            it.file.name
        ),
        Step::Diverged(slot, choices) => {
            let offers = choices.iter().map(|choice| match choice {
                Data::Volume(volume) => {
                    let (name, host) = (volume.name(), &volume.hostname);
                    let holder = choices.iter().find_map(|it| match it {
                        Data::Volume(other) if other.binding(slot).is_some() => Some(other),
                        _ => None,
                    });
                    let from = holder.map_or(host, |it| &it.hostname);
                    format!(
                        "the volume on {host} with `swarm volume adopt {name} {host} --from {from}`"
                    )
                }
                Data::Backup(it) => format!("the backup {} with {}", backup(it), restore(it)),
            });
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
