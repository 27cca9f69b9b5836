//! Notes on backups, from the records of the last ones. [`super::hosts`] reports failures.

use swarm_backup::selection::{omitted_binds, select};
use swarm_proto::v1::{BackupRecord, ClusterVolume};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;

/// Returns the volumes that services use and that no label excludes from backups.
pub(super) fn in_use(state: &State) -> Vec<&ClusterVolume> {
    let is_used = |volume: &&ClusterVolume| {
        let mut slots = volume.bindings.iter();
        slots.any(|slot| state.service(&slot.service_id).is_some())
    };
    let volumes = state.volumes_after("").map(|it| &**it).filter(is_used);
    let services = state.services().map(|service| &**service);
    let selection = select(&[], volumes, services, |id| state.node(id).map(|it| &**it));
    selection
        .volumes
        .into_iter()
        .map(|(volume, _)| volume)
        .collect()
}

/// Returns the last backup of the state, and the oldest of the last backups of the volumes in use.
/// Omits their locations, because users who are not admins read the report.
pub(crate) fn last_backups(state: &State) -> [Option<BackupRecord>; 2] {
    let of_state = state.cluster().and_then(|it| it.last_backup.as_ref());
    let of_volumes = in_use(state)
        .into_iter()
        .filter_map(|it| it.last_backup.as_ref());
    let oldest = of_volumes.min_by_key(|record| record.time.map(|time| time.seconds));
    [of_state, oldest].map(|record| {
        Some(BackupRecord {
            location: String::new(),
            ..record?.clone()
        })
    })
}

fn binds(state: &State, found: &mut Findings) {
    let omitted = state
        .services()
        .flat_map(|it| omitted_binds(it, state.tasks_of_service(&it.id).map(|task| &**task)));
    let mut omitted = omitted.peekable();
    if omitted.peek().is_some() {
        let advice = "use named volumes; or back the directories up by other means, and give their services the label swarm.backup=false if they have no volume";
        let note = found.add_general(
            Code::NoBackup,
            "bind mounts",
            "backups omit their data",
            advice,
        );
        omitted.for_each(|line| found[note].detail(line));
    }
}

pub(super) fn check(state: &State, found: &mut Findings) {
    let Some(cluster) = state.cluster().filter(|it| !it.rehearsal) else {
        return;
    };
    let mut lacking = Vec::new();
    for volume in in_use(state) {
        match &volume.last_backup {
            None if volume.missing || state.node(&volume.node_id).is_none() => {}
            None => lacking.push(format!("{} on {}", volume.name(), volume.hostname)),
            Some(record) if record.warning.is_empty() => {}
            Some(record) => {
                let text = format!(
                    "at its last backup on {}, {}",
                    volume.hostname, record.warning
                );
                let advice = "fix the cause, or replace the pause with the labels swarm.backup.before and swarm.backup.after";
                found.add(Code::LongBackupPause, objects::volume(volume), text, advice);
            }
        }
    }
    if !lacking.is_empty() {
        let text = match lacking.len() {
            1 => "1 volume in use has no backup".to_owned(),
            count => format!("{count} volumes in use have no backup"),
        };
        let schedule = cluster.backup_schedule.as_ref();
        let advice = match schedule.and_then(|it| it.volumes.as_ref()) {
            Some(volumes) if volumes.names.is_empty() => {
                "wait for the schedule, which begins with a new volume within a minute"
            }
            _ => {
                "schedule backups with `swarm backup schedule --every 6h LOCATION`, or exclude a service with the label swarm.backup=false"
            }
        };
        let note = found.add_general(Code::NoBackup, "backups", text, advice);
        lacking
            .into_iter()
            .for_each(|line| found[note].detail(line));
    }
    binds(state, found);
    if let (Some(_), Some(last)) = (&cluster.backup_schedule, &cluster.last_backup)
        && !last.warning.is_empty()
    {
        let text = format!("old backups are not deleted: {}", last.warning);
        let advice = "let a lifecycle rule of the bucket expire them, except those under images/";
        found.add_general(Code::BackupsNotPruned, "backups", text, advice);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{state_with, volume};

    fn notes(change: impl FnOnce(&mut ClusterVolume)) -> Vec<String> {
        let (mut volume, mut found) = (volume("h1"), Findings::default());
        change(&mut volume);
        check(&state_with([volume]), &mut found);
        found.finish().into_iter().map(|note| note.code).collect()
    }

    #[test]
    fn a_volume_in_use_is_noted_without_a_backup_and_after_a_long_pause() {
        assert!(notes(|_| {}).is_empty());
        assert_eq!(notes(|volume| volume.last_backup = None), ["no-backup"]);
        let paused = notes(|it| it.last_backup.get_or_insert_default().warning.push('x'));
        assert_eq!(paused, ["long-backup-pause"]);
        let excluded = notes(|volume| {
            volume.last_backup = None;
            let labels = &mut volume.details.get_or_insert_default().labels;
            labels.insert("swarm.backup".to_owned(), "false".to_owned());
        });
        assert!(excluded.is_empty());
    }
}
