//! Reads and restores backups of the state, and chooses the newest one in a destination.

use std::collections::BTreeSet;
use std::io::Read as _;

use swarm_backup::destination::Destination;
use swarm_proto::v1::{HistoryPoint, Recovered, RestoreRequest};

use crate::backup::inventory::Inventory;
use crate::daemon::{Daemon, chunks};
use crate::failure::Result;
use crate::output;

/// Maximum number of backups that are compared.
const CANDIDATES_MAX: usize = 16;
/// Maximum size of a backup of the state, in bytes. The daemon refuses a larger one.
const SIZE_MAX: u64 = 2 << 30;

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

/// Sends the file at `path` to the daemon. `first` has the options.
pub(super) async fn send(
    daemon: &Daemon,
    destination: &Destination,
    path: &str,
    first: RestoreRequest,
) -> Result<tonic::Response<Recovered>> {
    let read = async {
        let (file, mut data) = (destination.open(path).await?, Vec::new());
        let read = move || file.take(SIZE_MAX + 1).read_to_end(&mut data).map(|_| data);
        tokio::task::spawn_blocking(read).await?
    };
    let failed = |error: std::io::Error| format!("cannot read {}: {error}", destination.show(path));
    let rest = chunks(&read.await.map_err(failed)?.into()).map(|data| RestoreRequest {
        data,
        ..RestoreRequest::default()
    });
    let messages = tokio_stream::iter([first].into_iter().chain(rest));
    Ok(daemon.recovery().restore(messages).await?)
}

/// Returns the paths of the backups that may be the newest, newest first by date: the last of each
/// manager, and the one without a date. A manager's clock may have been ahead, or set back.
pub(super) fn candidates(inventory: &Inventory) -> Vec<String> {
    let (mut seen, now) = (BTreeSet::new(), jiff::Timestamp::now());
    let last = inventory.states.iter().filter(|it| {
        seen.insert((
            &it.file.writer,
            swarm_backup::layout::is_from_the_future(it.file.time, now),
        ))
    });
    let dated = last.map(|it| it.path.clone()).take(CANDIDATES_MAX);
    dated.chain(inventory.cluster_file.clone()).collect()
}

/// Inspects the backups at `paths`. Fails if the first cannot be read; the others may be from
/// managers of long ago, with another passphrase.
pub(super) async fn inspect(
    daemon: &Daemon,
    destination: &Destination,
    paths: Vec<String>,
    passphrase: &str,
) -> Result<Vec<Inspected>> {
    let (mut all, has_others) = (Vec::new(), paths.len() > 1);
    for path in paths {
        let first = RestoreRequest {
            passphrase: passphrase.to_owned(),
            dry_run: true,
            ..RestoreRequest::default()
        };
        let shown = destination.show(&path);
        match send(daemon, destination, &path, first).await {
            Ok(found) => all.push(Inspected { path, found }),
            Err(why) if !all.is_empty() => {
                output::warn(&format!("WARNING: ignoring {shown}: {}", why.reason()))
            }
            Err(why) => {
                let others = if has_others {
                    "; --state chooses another"
                } else {
                    ""
                };
                return Err(format!("cannot restore {shown}: {}{others}", why.reason()).into());
            }
        }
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
