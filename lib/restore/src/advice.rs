//! Recommends what [`crate::plan`] would do about a lost volume.

use swarm_proto::v1::{ClusterVolume, CopyState, DataCopy};

use crate::history::{date, is_spare};
use crate::selection::{Scope, select};
use crate::standbys::newest_spare;
use crate::steps::{Giving, Step};
use crate::wording::Wording;

/// Describes the last backup that the cluster has recorded for a volume. Its location is left out,
/// because only admins may see it.
#[must_use]
pub fn last_backup(volume: &ClusterVolume) -> Option<DataCopy> {
    Some(DataCopy {
        state: CopyState::Backup.into(),
        volume_id: volume.id.clone(),
        volume_name: volume.name().to_owned(),
        hostname: volume.hostname.clone(),
        name: "FILE".to_owned(),
        time: Some(volume.last_backup.as_ref()?.time?),
        ..DataCopy::default()
    })
}

/// Says how the slots of `lost` get their newest data, without starting empty.
#[must_use]
pub fn advice(words: &Wording<'_>, lost: &ClusterVolume) -> String {
    let inventory = words.inventory;
    let backups = Vec::from_iter(inventory.volumes().filter_map(last_backup));
    let steps = select(inventory, &backups, Scope::Node(&lost.node_id));
    let is_about_it = |step: &&Step<'_>| match step {
        Step::Give(Giving { instead_of: it, .. }) | Step::Diverged(_, _, it) => {
            it.is_some_and(|it| it.id == lost.id)
        }
        _ => false,
    };
    let host = &lost.hostname;
    let from_backup = "restore the volume with `swarm volume restore`";
    let once_usable = |copy: &DataCopy| {
        let command = if is_spare(copy) && copy.volume_id == lost.id {
            format!("`swarm node restore {host}`{}", by_hand(copy))
        } else {
            words.command(copy, Some(lost))
        };
        let obstacle = words.obstacle(copy).map(|it| format!("{it}, and then "));
        format!(
            "{}use {} with {command}",
            obstacle.unwrap_or_default(),
            words.copy(copy)
        )
    };
    match steps.iter().find(is_about_it) {
        Some(Step::Give(given)) => match given.newer.first().filter(|_| given.needs_choice) {
            Some(newer) => format!(
                "{}; {} is older",
                once_usable(newer),
                words.copy(given.source)
            ),
            None => recommend(words, given, lost),
        },
        Some(Step::Diverged(_, choices, _)) => {
            format!("choose {}", words.offers(choices, Some(lost)))
        }
        _ => match newest_spare(inventory, lost) {
            Some(copy) => once_usable(copy),
            None => format!("{from_backup}, or {}", use_namesake(words, lost)),
        },
    }
}

/// Offers the most recently used volume of the same name that has no slots.
fn use_namesake(words: &Wording<'_>, lost: &ClusterVolume) -> String {
    let (inventory, name) = (words.inventory, lost.name());
    let named = inventory.named(name).iter();
    let unused = named.filter(|it| it.bindings.is_empty() && inventory.is_available(it));
    let copies = unused.filter_map(|it| inventory.copy_of(it));
    match copies.max_by_key(|it| date(it)) {
        Some(copy) => format!(
            "use {}, which may be unrelated, with {}",
            words.copy(copy),
            words.command(copy, Some(lost))
        ),
        None => format!("use another copy with `swarm volume adopt {name} NODE`"),
    }
}

fn recommend(words: &Wording<'_>, given: &Giving<'_>, lost: &ClusterVolume) -> String {
    let (name, host) = (lost.name(), &lost.hostname);
    let (copy, command) = (
        words.copy(given.source),
        format!("`swarm node restore {host}`"),
    );
    match given.source.state() {
        CopyState::Standby => format!("promote {copy} with {command}"),
        CopyState::Backup => {
            let age = words.age(given.source);
            let older = newest_spare(words.inventory, lost);
            let older = older.map(|it| format!(" ({} is older)", words.copy(it)));
            format!(
                "restore the backup of {name}{age} with {command} or `swarm volume restore`{}",
                older.unwrap_or_default()
            )
        }
        _ => format!("use {copy} with {command}{}", by_hand(given.source)),
    }
}

/// Gives the steps for what a move has left, if only this volume is to be restored.
fn by_hand(copy: &DataCopy) -> String {
    let (name, host) = (&copy.volume_name, &copy.hostname);
    if copy.state() != CopyState::Superseded || copy.name != *name {
        return String::new();
    }
    format!(
        "; for this volume alone, restore a later backup with `swarm volume restore`, or run `swarm volume revive {name} --node {host}` and then `swarm volume adopt {name} {host}`"
    )
}
