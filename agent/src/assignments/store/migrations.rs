//! Rewrites a database of a release up to 0.6.0, which holds registry passwords.
//!
//! Overwriting the records is not enough, because sled keeps earlier values in its file. So the
//! records go to a file without the passwords, and from there into a new database. After a crash,
//! the next start continues from that file.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::Path;

use prost::Message;
use swarm_disk::{Changes, DatabaseError, Disk, Tree};

use super::batch::WriteBatch;
use super::contents::LocalState;
use super::error::{LocalError, failed};
use super::mark::open_mark;
use super::records::{Checksum, SUM, put_parts, read_all, split_key};

/// The file that holds the records while the database is replaced.
const RECORDS: &str = "rewrite";
/// The empty file that marks a database which has never held a password.
const MARKER: &str = "without-logins";

/// The content of the file [`RECORDS`].
#[derive(Message)]
struct Records {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Record>,
}

#[derive(Message)]
struct Record {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// Whether the files of the database in `dir`, which holds `state`, may contain a password.
pub(super) fn is_needed(disk: &dyn Disk, dir: &Path, state: &LocalState, sum: Checksum) -> bool {
    // An earlier release has run again if an upgrade was rolled back.
    let mut logins = state.tasks.values().flat_map(|stored| stored.task.logins());
    logins.any(|login| !login.is_hidden()) || (sum.commits > 0 && !disk.exists(&dir.join(MARKER)))
}

/// Records that the database in `dir` needs no rewrite. If a crash loses this, it gets one.
pub(super) fn mark_done(disk: &dyn Disk, dir: &Path) -> Result<(), LocalError> {
    let path = dir.join(MARKER);
    let created = disk.open(&path).map(drop);
    created.map_err(|error| failed("create", &path, error.into()))
}

/// Saves the records of `tree` without passwords. Close the database, and then call [`finish`].
pub(super) async fn begin(
    disk: &dyn Disk,
    dir: &Path,
    tree: &dyn Tree,
    state: &LocalState,
    commits: u64,
) -> Result<(), LocalError> {
    let stored = tree.range(Bound::Unbounded, Bound::Unbounded);
    let stored: Result<_, _> = stored.collect();
    let stored = stored.map_err(|error| failed("read", &dir.join("db"), error))?;
    let content = without_passwords(stored, state, commits).encode_to_vec();
    let path = dir.join(RECORDS);
    let written = swarm_disk::replace(disk, &path, &path.with_extension("new"), &[&content]).await;
    written.map_err(|error| failed("write", &path, error.into()))
}

/// Replaces the database with the records that [`begin`] has saved, if there are any.
pub(super) async fn finish(
    disk: &dyn Disk,
    dir: &Path,
    cache_bytes: u64,
) -> Result<(), LocalError> {
    let path = dir.join(RECORDS);
    let io = |step, error: io::Error| failed(step, &path, error.into());
    let content = match disk.read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        content => content.map_err(|error| io("read", error))?,
    };
    let records = Records::decode(&*content).map_err(|error| LocalError::Corrupt {
        path: path.clone(),
        reason: error.to_string(),
    })?;
    let pairs = || {
        records
            .all
            .iter()
            .map(|it| (it.key.clone(), it.value.clone()))
    };
    let (_, sum) = read_all(pairs().map(Ok), &path)?;
    match open_mark(disk, dir, sum.commits).await {
        Ok(_) => {
            let changes = pairs().map(|(key, value)| (key, Some(value))).collect();
            let replaced = replace_database(disk, dir, cache_bytes, changes).await;
            replaced.map_err(|error| failed("rewrite", &dir.join("db"), error))?;
            mark_done(disk, dir)?;
        }
        // An earlier release has continued with the database, so the records are outdated.
        Err(LocalError::Corrupt { .. }) => {}
        Err(error) => return Err(error),
    }
    disk.remove(&path).map_err(|error| io("delete", error))?;
    let synced = disk.sync_dir(dir).await;
    synced.map_err(|error| io("delete", error))
}

async fn replace_database(
    disk: &dyn Disk,
    dir: &Path,
    cache_bytes: u64,
    changes: Changes,
) -> Result<(), DatabaseError> {
    disk.erase_database(dir).await?;
    let db = disk.database(dir, cache_bytes).await?;
    db.tree(None)?.apply(changes)?;
    db.sync().await
}

/// Replaces the tasks among the `stored` records with their stored form, and renews the checksum.
fn without_passwords(
    mut stored: BTreeMap<Vec<u8>, Vec<u8>>,
    state: &LocalState,
    commits: u64,
) -> Records {
    stored.retain(|key, _| {
        split_key(key).is_some_and(|(name, _)| name != SUM && !name.starts_with("t/"))
    });
    let mut changes: Changes = stored.into_iter().map(|(k, v)| (k, Some(v))).collect();
    let mut tasks = WriteBatch::default();
    for stored in state.tasks.values() {
        tasks.task(&stored.task);
    }
    for (key, value) in tasks.writes {
        put_parts(&mut changes, &key, &value.unwrap_or_default());
    }
    let mut sum = Checksum { commits, total: 0 };
    for (key, value) in &changes {
        sum.add(key, value.as_deref().unwrap_or_default());
    }
    put_parts(&mut changes, SUM, &sum.encode());
    changes.sort();
    let records = changes.into_iter().map(|(key, value)| Record {
        key,
        value: value.unwrap_or_default(),
    });
    Records {
        all: records.collect(),
    }
}
