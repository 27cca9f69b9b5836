//! Looks at the location as a restore would, between backups too.

use std::collections::BTreeSet;

use jiff::Timestamp;
use swarm_backup::destination::Destination;
use swarm_backup::inventory::{Inventory, Stored};
use swarm_backup::layout::{VOLUMES, VolumeFile};
use swarm_proto::v1::{BackupAudit, BackupRecord};
use swarm_store::State;
use tokio::sync::watch;

use crate::schedule::Schedule;
use crate::timing::BACKUP_RETRY;

/// Maximum number of paths in each list of an audit.
const PATHS_MAX: usize = 16;
/// The objects in one response of a bucket, which bills each request.
const PAGE: usize = 1000;

/// Publishes the audits of a location that this manager is in charge of. Never returns.
pub(crate) async fn follow(schedule: &Schedule<'_>, audits: &watch::Sender<Option<BackupAudit>>) {
    loop {
        let mut pages = 1;
        // The backup of the state reports a lost quorum, and a location that cannot be listed.
        if let Ok(state) = schedule.context.consensus.read().await {
            if schedule.is_bucket() && !schedule.keeps(&state, "") {
                audits.send_replace(None);
            } else if let Ok(entries) = schedule.destination.list("", schedule.is_bucket()).await {
                pages += u32::try_from(entries.len() / PAGE).unwrap_or(0);
                let all = Inventory::of(&entries, Timestamp::now());
                let audit = judge(&state, &schedule.destination, &all, &schedule.writer());
                audits.send_replace(Some(audit));
            }
        }
        let pause = schedule.every.min(BACKUP_RETRY * pages);
        let _ = tokio::time::timeout(pause, schedule.written.notified()).await;
    }
}

/// `state` must be from before the listing.
fn judge(state: &State, destination: &Destination, all: &Inventory, writer: &str) -> BackupAudit {
    let Some(cluster) = state.cluster() else {
        return BackupAudit::default();
    };
    let mut seen = BTreeSet::new();
    let is_needed = |it: &&Stored<VolumeFile>| {
        state.volume(&it.file.id).is_some() && seen.insert(it.file.id.clone())
    };
    let volumes = all.volumes.iter().filter(is_needed).map(archived);
    let images = state
        .images()
        .filter(|it| it.unused_since.is_none())
        .map(|image| {
            let files = all
                .images
                .iter()
                .filter(|it| it.file.digest == image.digest);
            files.min_by_key(|it| it.is_archived).and_then(archived)
        });
    let needed = all
        .states
        .first()
        .map(archived)
        .into_iter()
        .chain(volumes.chain(images));
    let needed = Vec::from_iter(needed.flatten());
    let older = all.archived().filter(|it| !needed.contains(it));

    // A record may name another manager's directory, or an earlier location.
    let path_of = |dir: String, record: &BackupRecord| {
        let path = dir + record.location.split('?').next()?.rsplit('/').next()?;
        (destination.show(&path) == record.location).then_some(path)
    };
    let volumes = state.volumes_after("").filter_map(|it| {
        path_of(
            format!("{VOLUMES}/{}/", it.name()),
            it.last_backup.as_ref()?,
        )
    });
    let recorded = cluster
        .last_backup
        .iter()
        .filter_map(|it| path_of(String::new(), it));
    let missing = recorded.chain(volumes).filter(|path| all.lacks(path));
    BackupAudit {
        taken_over: all.marks.is_taken_over(cluster, writer),
        contested: all.marks.is_contested(cluster),
        older_archived: older.count() as u64,
        archived: needed.into_iter().take(PATHS_MAX).collect(),
        missing: missing.take(PATHS_MAX).collect(),
    }
}

fn archived<F>(file: &Stored<F>) -> Option<String> {
    file.is_archived.then(|| file.path.clone())
}

#[cfg(test)]
mod tests {
    use swarm_backup::destination::Entry;
    use swarm_store::testing::{cluster, create, node, transaction, volume};

    use super::*;

    #[test]
    fn only_the_newest_backups_of_what_exists_are_needed() {
        let file = |day, id| format!("volumes/db/202701{day}T000000Z_{id}_h1.tar.zst.age");
        let mut db = volume("x", "db", "n1", &[]);
        db.last_backup.get_or_insert_default().location = format!("/b/{}", file("02", "x"));
        let made = [
            create(cluster("c")),
            create(node("n1", "192.0.2.1")),
            create(db),
        ];
        let state = State::default().apply(1, &transaction(made)).unwrap().state;
        let audit = |files: &[(String, bool)]| {
            let entries = files.iter().cloned().map(|(name, is_archived)| Entry {
                name,
                size: 1,
                is_archived,
            });
            let all = Inventory::of(&Vec::from_iter(entries), Timestamp::MAX);
            let found = judge(&state, &Destination::Directory("/b".into()), &all, "");
            (found.archived, found.older_archived, found.missing)
        };
        let [old, new, removed] = [file("01", "x"), file("02", "x"), file("03", "y")];
        let older = [(old.clone(), true), (new.clone(), false), (removed, true)];
        assert_eq!(audit(&older), (vec![], 2, vec![]));
        assert_eq!(
            audit(&[(new.clone(), true)]),
            (vec![new.clone()], 0, vec![])
        );
        assert_eq!(audit(&[(old, false)]), (vec![], 0, vec![new]));
    }
}
