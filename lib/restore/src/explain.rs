//! The messages for the steps of a restore.

use swarm_proto::v1::{BackupRecord, ClaimedSlot, ClusterVolume, CopyState, DataCopy};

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
            "{slots} waits for volume {} on {}, {}, but which began with the files of an earlier volume: to use {} instead, run {}",
            volume.name(),
            volume.hostname,
            lacking_backup(words, volume, location),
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
        _ => {
            let recorded = given.instead_of.and_then(|it| it.last_backup.as_ref());
            let comparison = match (given.unseen, given.backup, recorded) {
                (Some(it), ..) => format!("{} may be newer", words.recorded(it)),
                (None, Some(it), _) => format!("it is newer than the backup {}", words.backup(it)),
                (None, None, Some(it)) => format!("it is newer than {}", words.recorded(it)),
                (None, None, None) => "it has no backup".to_owned(),
            };
            format!("Restore {copy}{for_slots}; {comparison}.")
        }
    }
}

/// Shows the source and the newest of the copies that may be newer, and how to get each.
fn choice(words: &Wording<'_>, given: &Giving<'_>) -> String {
    let (source, holder) = (given.source, given.instead_of);
    let (mut rivals, mut ways) = (Vec::new(), Vec::new());
    if let Some(newer) = given.newer.first() {
        rivals.push(format!(
            "{} {}",
            words.dated(newer),
            relation(newer, source)
        ));
        ways.push(use_copy(words, newer, holder));
    }
    if let Some(record) = given.unseen {
        rivals.push(format!("{} may be newer", words.recorded(record)));
        ways.push(use_recorded(given.name, record));
    }
    let subject = if given.slots.is_empty() {
        format!("volume {}", given.name)
    } else {
        slot_names(&given.slots)
    };
    let use_older = match holder {
        None if source.is_backup() => restore_command("--replace ", given.name, source),
        _ => words.command(source, holder),
    };
    format!(
        "{subject} would get {}, but {}: to use the newer data, {}; to use the older data anyway, run {use_older}",
        words.dated(source),
        rivals.join(", and "),
        ways.join(", or ")
    )
}

/// Says how the slots of `holder` get a copy on a node.
fn use_copy(words: &Wording<'_>, copy: &DataCopy, holder: Option<&ClusterVolume>) -> String {
    let lost = holder.filter(|it| it.id == copy.volume_id && is_spare(copy));
    match (words.obstacle(copy), lost) {
        _ if holder.is_some_and(|it| it.id == copy.id) => "change nothing".to_owned(),
        (Some(remedy), Some(lost)) => {
            format!("{remedy}, and run `swarm node restore {}`", lost.hostname)
        }
        (Some(remedy), None) => format!("{remedy}, and run {}", words.command(copy, holder)),
        (None, Some(lost)) => format!("run `swarm node restore {}`", lost.hostname),
        (None, None) => format!("run {}", words.command(copy, holder)),
    }
}

/// Says how to restore a recorded backup as the volume `name`. Its location is a URL or "HOST:PATH".
fn use_recorded(name: &str, record: &BackupRecord) -> String {
    let command = |file: &str| {
        let backup = DataCopy {
            name: file.to_owned(),
            ..DataCopy::default()
        };
        restore_command("", name, &backup)
    };
    match record.location.split_once(':') {
        Some((host, path)) if !path.starts_with("//") => {
            format!("run {} on {host}", command(path))
        }
        Some(_) => format!("run {}", command(&record.location)),
        None => format!("run {}", command("FILE")),
    }
}

/// Says that `location` has no backup of the volume, and where its last one is if it has one.
fn lacking_backup(words: &Wording<'_>, volume: &ClusterVolume, location: &str) -> String {
    match &volume.last_backup {
        Some(record) => format!(
            "for which {} was not found in {location}",
            words.recorded(record)
        ),
        None => format!("which has no backup in {location}"),
    }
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
    let restore = match &volume.last_backup {
        Some(record) => use_recorded(name, record),
        None => "restore it from another location".to_owned(),
    };
    let newest = unusable.iter().max_by_key(|it| it.serial);
    let remedy = newest.and_then(|it| {
        let obstacle = words.obstacle(it)?;
        Some(format!(
            "to use {}, {obstacle} and run the command again; otherwise ",
            words.copy(it)
        ))
    });
    format!(
        "{} waits for volume {name} on {host}, {}: {}{restore}, or start empty with `swarm volume forget {name} --node {host}`",
        slot_names(std::slice::from_ref(slot)),
        lacking_backup(words, volume, location),
        remedy.unwrap_or_default()
    )
}
