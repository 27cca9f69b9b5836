//! The messages for the steps of a restore.

use swarm_proto::v1::{ClaimedSlot, ClusterVolume, CopyState, DataCopy};

use crate::history::is_spare;
use crate::standbys::surviving_companion;
use crate::steps::{Giving, Skip, Step};
use crate::wording::{Wording, exact, restore_command, slot_names};

/// Says what a step does, or why a slot gets no data and what to do about it. `location` is where the
/// backups are.
pub(crate) fn step(words: &Wording<'_>, step: &Step<'_>, location: &str) -> String {
    let slots = slot_names(step.slots());
    match step {
        Step::Give(it) if it.needs_choice => choice(words, it),
        Step::Give(it) => change(words, it),
        Step::Kept(copy) if copy.state() == CopyState::Diverged => format!(
            "Keeping {}, which has diverged and may have changes that the restored data lacks.",
            words.copy(copy)
        ),
        Step::Kept(copy) => format!("Keeping {}, which is older.", words.copy(copy)),
        Step::Skip(backup, why) => skip(backup, why),
        Step::Lost(volume, slot, unusable) => lost(words, (volume, slot), unusable, location),
        Step::OnlyPredecessor(volume, _, backup) => format!(
            "{slots} waits for volume {} on {}, which has no backup in {location}, but began with the files of an earlier volume: to use {} instead, run {}",
            volume.name(),
            volume.hostname,
            words.backup(backup),
            restore_command("", volume.name(), backup)
        ),
        Step::Unreadable(it) => format!(
            "cannot read {}, which may have the newest data of {}: {}; restore it by itself, or delete it",
            it.name, it.volume_name, it.problem
        ),
        Step::NoHost(it, slot, host) => format!(
            "cannot restore {}: the global service {} uses it on {host} only; join a host of that name and run the command again, or give it up with `swarm volume forget {} --node {host}`",
            words.backup(it),
            slot.service_name,
            it.volume_name
        ),
        Step::Diverged(_, choices, holder) => {
            let problem = match choices.len() {
                1 => "has left its last known volume for one without a backup",
                _ => "has data that has diverged",
            };
            format!(
                "{slots} {problem}: choose {}; if the slot has an available volume, scale its service to 0 and add --replace to restore a backup",
                words.offers(choices, *holder)
            )
        }
    }
}

fn change(words: &Wording<'_>, given: &Giving<'_>) -> String {
    let (source, slots) = (given.source, slot_names(&given.slots));
    let for_slots = if slots.is_empty() {
        String::new()
    } else {
        format!(" for {slots}")
    };
    let copy = words.copy(source);
    match source.state() {
        CopyState::Backup => format!("Restore {}{for_slots}.", words.backup(source)),
        _ if !given.newer.is_empty() && !source.is_volume() => format!("Use {copy}{for_slots}."),
        CopyState::Standby => {
            let since = source.time.map_or_else(|| "then".to_owned(), exact);
            let newer = given.newer_backup().map(|it| {
                format!(
                    " The backup {} is newer, but would not fit the task's other volumes.",
                    words.backup(it)
                )
            });
            format!(
                "Promote {copy}{for_slots}; the changes since {since} are lost.{}",
                newer.unwrap_or_default()
            )
        }
        _ if source.is_volume() => {
            let (name, host) = (&source.name, &source.hostname);
            format!("Volume {name} on {host} has the newest data of {slots}.")
        }
        _ => match given.backup {
            Some(it) => format!(
                "Restore {copy}{for_slots}; it is newer than the backup {}.",
                words.backup(it)
            ),
            None => format!("Restore {copy}{for_slots}; it has no backup."),
        },
    }
}

/// Shows the source and the newest of the copies that may be newer, and how to get each.
fn choice(words: &Wording<'_>, given: &Giving<'_>) -> String {
    let (source, holder) = (given.source, given.instead_of);
    let Some(newer) = given.newer.first() else {
        return change(words, given);
    };
    let lost = holder.filter(|it| it.id == newer.volume_id && is_spare(newer));
    let use_newer = match (words.obstacle(newer), lost) {
        _ if holder.is_some_and(|it| it.id == newer.id) => "change nothing".to_owned(),
        (Some(remedy), Some(lost)) => {
            format!("{remedy}, and run `swarm node restore {}`", lost.hostname)
        }
        (Some(remedy), None) => format!("{remedy}, and run {}", words.command(newer, holder)),
        (None, Some(lost)) => format!("run `swarm node restore {}`", lost.hostname),
        (None, None) => format!("run {}", words.command(newer, holder)),
    };
    let use_older = match holder {
        None if source.is_backup() => restore_command("--replace ", given.name, source),
        _ => words.command(source, holder),
    };
    format!(
        "{} would get {}, but {} {}: to use the newer data, {use_newer}; to use the older data anyway, run {use_older}",
        slot_names(&given.slots),
        words.dated(source),
        words.dated(newer),
        relation(newer, source)
    )
}

/// Says how certain it is that `newer` has writes which `source` lacks.
fn relation(newer: &DataCopy, source: &DataCopy) -> &'static str {
    let is_numbered = newer.serial.is_some() && source.serial.is_some();
    if newer.volume_id == source.volume_id && (is_numbered || newer.id == newer.volume_id) {
        "is newer"
    } else {
        "may be newer"
    }
}

/// Returns what the user should know when a step is carried out.
pub(crate) fn warnings(words: &Wording<'_>, given: &Giving<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    // The node says how it keeps the data that a backup replaces.
    let is_replaced = given.source.is_backup()
        && given
            .instead_of
            .is_some_and(|it| words.inventory.is_available(it));
    if let Some(newer) = given.newer.first().filter(|_| !is_replaced) {
        warnings.push(format!(
            "{} gets {}, although {} {}; that copy is kept, and its later changes are not served",
            slot_names(&given.slots),
            words.dated(given.source),
            words.dated(newer),
            relation(newer, given.source)
        ));
    }
    let promoted = given.instead_of.filter(|it| {
        given.source.state() == CopyState::Standby && !words.inventory.is_available(it)
    });
    if let Some(other) = promoted.and_then(|lost| surviving_companion(words.inventory, lost)) {
        warnings.push(format!(
            "{} is not lost, and stays newer than {}; the two may not fit together",
            other.name(),
            given.name
        ));
    }
    warnings
}

fn skip(backup: &DataCopy, why: &Skip<'_>) -> String {
    let (name, host) = (&backup.volume_name, &backup.hostname);
    let anyway = format!(
        "to restore it anyway, run {}",
        restore_command("", name, backup)
    );
    // The name is in use.
    let aside = restore_command("", &format!("{name}-{host}"), backup);
    let why = match why {
        Skip::Exists => "the volume exists".to_owned(),
        Skip::Succeeded(host) => format!("the volume on {host} has taken its place"),
        Skip::ServicesRemoved => format!("its services were removed; {anyway}"),
        Skip::Removed => format!("it was removed after that backup; {anyway}"),
        Skip::Foreign => {
            format!("another swarm has written that backup; to get at its files, run {aside}")
        }
        Skip::Unreadable => format!(
            "{} is not needed, and cannot be read ({})",
            backup.name, backup.problem
        ),
        Skip::Global => format!(
            "its global service has no task without that host; to get at its files, run {aside}"
        ),
    };
    format!("Skipped {name} of {host}: {why}.")
}

fn lost(
    words: &Wording<'_>,
    (volume, slot): (&ClusterVolume, &ClaimedSlot),
    unusable: &[&DataCopy],
    location: &str,
) -> String {
    let (name, host) = (volume.name(), &volume.hostname);
    let last = volume.last_backup.iter().find(|it| !it.location.is_empty());
    let last = last.map(|it| format!(" (the last one was written to {})", it.location));
    let newest = unusable.iter().max_by_key(|it| it.serial);
    let remedy = newest.and_then(|it| {
        let obstacle = words.obstacle(it)?;
        Some(format!(
            "to use {}, {obstacle} and run the command again; otherwise ",
            words.copy(it)
        ))
    });
    format!(
        "{} waits for volume {name} on {host}, which has no backup in {location}{}: {}restore it from another location, or start empty with `swarm volume forget {name} --node {host}`",
        slot_names(std::slice::from_ref(slot)),
        last.unwrap_or_default(),
        remedy.unwrap_or_default()
    )
}
