//! Reads and restores backups of the state, and chooses the newest one in a destination.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use swarm_backup::destination::Destination;
use swarm_backup::inventory::Inventory;
use swarm_backup::layout::{MANUAL, StateFile, is_from_the_future, newest_first};
use swarm_proto::v1::{HistoryPoint, Recovered, RestoreRequest};

use crate::daemon::{Daemon, chunks};
use crate::failure::Result;
use crate::keys::{Keys, Unlocked};
use crate::output;

/// Maximum number of backups that are compared.
const CANDIDATES_MAX: usize = 256;
/// Maximum number of those from one manager. Their dates may be wrong, so the last does not suffice.
const OF_MANAGER_MAX: usize = 32;
/// The same for those from commands, each of which has a key that takes time to derive.
const OF_COMMANDS_MAX: usize = 8;

/// A backup of the state, and what a dry run says about it.
pub(super) struct Inspected {
    pub path: String,
    pub found: tonic::Response<Recovered>,
}

impl Inspected {
    pub(super) fn point(&self) -> HistoryPoint {
        self.found.get_ref().point.clone().unwrap_or_default()
    }
}

async fn read((destination, path): (&Destination, &str), keys: &Arc<Keys>) -> io::Result<Unlocked> {
    let (file, keys) = (destination.open(path).await, Arc::clone(keys));
    let unlocked = tokio::task::spawn_blocking(move || keys.unlock(file?)).await?;
    unlocked.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot read {}: {error}", destination.show(path)),
        )
    })
}

/// Sends a backup to the daemon. `options` lack the passphrase.
pub(super) async fn send(
    daemon: &Daemon,
    file: (&Destination, &str),
    keys: &Arc<Keys>,
    options: RestoreRequest,
) -> Result<tonic::Response<Recovered>> {
    let unlocked = read(file, keys).await.map_err(|error| error.to_string())?;
    send_unlocked(daemon, unlocked, options).await
}

async fn send_unlocked(
    daemon: &Daemon,
    unlocked: Unlocked,
    options: RestoreRequest,
) -> Result<tonic::Response<Recovered>> {
    let first = RestoreRequest {
        passphrase: unlocked.passphrase,
        key: unlocked.key.to_bytes().into(),
        ..options
    };
    let rest = chunks(&unlocked.file.into()).map(|data| RestoreRequest {
        data,
        ..RestoreRequest::default()
    });
    let messages = tokio_stream::iter([first].into_iter().chain(rest));
    Ok(daemon.recovery().restore(messages).await?)
}

/// Returns the paths of the backups that may be the newest, newest first by date.
pub(super) fn candidates(destination: &Destination, inventory: &Inventory) -> Vec<String> {
    let (mut counts, now) = (BTreeMap::new(), jiff::Timestamp::now());
    let last = inventory.states.iter().filter(|it| {
        let series = (&it.file.writer, is_from_the_future(it.file.time, now));
        let count: &mut usize = counts.entry(series).or_default();
        *count += 1;
        if it.file.writer == MANUAL {
            *count <= OF_COMMANDS_MAX
        } else {
            *count <= OF_MANAGER_MAX
        }
    });
    let dated = last.map(|it| it.path.clone()).take(CANDIDATES_MAX);
    let mut all = Vec::from_iter(dated.chain(inventory.cluster_file.clone()));
    all.sort_by_cached_key(|path| {
        newest_first(time_of(destination, path).unwrap_or_default(), now)
    });
    all
}

/// Returns when a backup of the state was written, if that is known.
pub(super) fn time_of(destination: &Destination, path: &str) -> Option<jiff::Timestamp> {
    match (StateFile::parse(path), destination) {
        (Some(file), _) => Some(file.time),
        (None, Destination::Directory(dir)) => dir
            .join(path)
            .metadata()
            .ok()?
            .modified()
            .ok()?
            .try_into()
            .ok(),
        (None, Destination::S3(_)) => None,
    }
}

/// Inspects the backups at `paths`. Fails if the first cannot be read; the others may be archived, or
/// have a former passphrase.
pub(super) async fn inspect(
    daemon: &Daemon,
    (destination, paths): (&Destination, Vec<String>),
    keys: &Arc<Keys>,
    rehearse: bool,
) -> Result<Vec<Inspected>> {
    let (mut all, mut failures, mut lacks_first) = (Vec::new(), Vec::new(), false);
    for path in paths {
        let options = RestoreRequest {
            dry_run: true,
            rehearse,
            ..RestoreRequest::default()
        };
        let found = match read((destination, &path), keys).await {
            Ok(unlocked) => send_unlocked(daemon, unlocked, options).await,
            // That says nothing about the file, which may be the one to restore.
            Err(error) if error.kind() == io::ErrorKind::HostUnreachable => {
                return Err(error.to_string().into());
            }
            Err(error) => Err(error.to_string().into()),
        };
        match found {
            // A node outside a swarm reports no level, so only this shows that it ignores the flag.
            Ok(found) if rehearse && !found.get_ref().rehearsal => {
                return Err("this swarmd is too old for --rehearse: upgrade it".into());
            }
            Ok(found) => all.push(Inspected { path, found }),
            Err(why) => {
                lacks_first |= all.is_empty();
                failures.push(why.reason());
            }
        }
        if lacks_first && (!all.is_empty() || failures.len() >= OF_COMMANDS_MAX) {
            break;
        }
    }
    match (failures.first(), all.first()) {
        (Some(why), None) => return Err(why.clone().into()),
        (Some(why), Some(Inspected { path, .. })) if lacks_first => {
            return Err(format!("{why}; to restore an older state, add --state {path}").into());
        }
        (Some(why), _) => output::warn(&format!(
            "WARNING: ignoring {} of the older states: {why}",
            failures.len()
        )),
        (None, _) => {}
    }
    Ok(all)
}

/// Returns the indexes of the points that no other one follows; of equal ones, the first.
pub(super) fn newest(points: &[HistoryPoint]) -> Vec<usize> {
    let is_outdated = |at: usize| {
        let mut others = points.iter().enumerate();
        others
            .any(|(other, it)| it.has_seen(&points[at]) && (other < at || !points[at].has_seen(it)))
    };
    (0..points.len()).filter(|at| !is_outdated(*at)).collect()
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Cluster;

    use super::*;

    #[test]
    fn the_newest_state_is_the_one_that_includes_the_others() {
        let first = Cluster::default();
        let second = Cluster {
            epoch: 100,
            earlier_epochs: first.epochs_until(10),
            ..Cluster::default()
        };
        assert_eq!(
            newest(&[first.point(9), first.point(10), first.point(10)]),
            [1]
        );
        assert_eq!(newest(&[first.point(10), second.point(101)]), [1]);
        assert_eq!(newest(&[first.point(11), second.point(101)]), [0, 1]);
    }
}
