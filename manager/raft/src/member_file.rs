//! The member file: a small encrypted file that records which cluster, node and Raft ID own a Raft
//! directory.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use swarm_disk::Disk;

use swarm_proto::bug_injection::Bug;

use crate::error::{DiskError, StartError};
use crate::types::{decode, encode};
use swarm_seal::Sealer;

const FILE: &str = "member";

/// The content of the member file, written once the member has a Raft ID. Only `remotes` changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberFile {
    pub(crate) cluster_id: String,
    pub(crate) node_id: String,
    pub(crate) raft_id: u64,
    /// Addresses of other managers, to resume an interrupted join.
    pub(crate) remotes: Vec<String>,
}

pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Reads the member file. Returns `None` if it does not exist.
pub(crate) fn load(
    disk: &dyn Disk,
    dir: &Path,
    sealer: &Sealer,
) -> Result<Option<MemberFile>, DiskError> {
    let path = path(dir);
    let sealed = match disk.read(&path) {
        Ok(sealed) => sealed,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(DiskError::io("read", path, error)),
    };
    let plain = sealer
        .open(FILE.as_bytes(), &sealed)
        .map_err(|e| DiskError::damaged(&path, "the member record", e))?;
    decode(&plain)
        .map(Some)
        .map_err(|e| DiskError::damaged(&path, "the member record", e))
}

/// Writes the member file durably.
pub(crate) async fn save(
    disk: &dyn Disk,
    dir: &Path,
    sealer: &Sealer,
    member: &MemberFile,
) -> Result<(), DiskError> {
    let path = path(dir);
    let temp_path = dir.join("member.writing");
    let plain = encode(member).map_err(|e| DiskError::io("encode", &path, e))?;
    let sealed = sealer.seal(FILE.as_bytes(), &plain);
    if Bug::OldRaftId.enabled() {
        let beside = dir.with_extension("member");
        let _ = swarm_disk::replace(disk, &beside, &dir.with_extension("new"), &[&sealed]).await;
    }
    swarm_disk::replace(disk, &path, &temp_path, &[&sealed])
        .await
        .map_err(|e| DiskError::io("write", &path, e))
}

/// Reads a copy of this node's member file that is kept outside `dir`, and so survives a wipe. Used
/// only by the injected bug [`Bug::OldRaftId`].
pub(crate) fn before(
    disk: &dyn Disk,
    dir: &Path,
    sealer: &Sealer,
    node: &str,
) -> Option<MemberFile> {
    let sealed = disk.read(&dir.with_extension("member")).ok()?;
    let plain = sealer.open(FILE.as_bytes(), &sealed).ok()?;
    decode::<MemberFile>(&plain)
        .ok()
        .filter(|member| member.node_id == node)
}

/// Prepares `dir` for a new member, removing the leftovers of an unfinished bootstrap or join.
pub(crate) fn prepare(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    if disk.exists(&path(dir)) {
        return Err(StartError::NotEmpty(dir.to_owned()));
    }
    disk.create_dir(dir)
        .map_err(|e| DiskError::io("create", dir, e))?;
    for name in ["log", "snapshots"] {
        let left = dir.join(name);
        match disk.remove_dir(&left) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(DiskError::io("delete", left, error).into());
            }
            _ => {}
        }
    }
    match disk.remove(&dir.join("log.mark")) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(DiskError::io("delete", dir.join("log.mark"), error).into())
        }
        _ => Ok(()),
    }
}

/// Reads the member file and checks that it belongs to this node and cluster.
pub(crate) fn expect(
    disk: &dyn Disk,
    dir: &Path,
    sealer: &Sealer,
    cluster_id: &str,
    node_id: &str,
) -> Result<MemberFile, StartError> {
    let member = load(disk, dir, sealer)?.ok_or_else(|| StartError::Empty(dir.to_owned()))?;
    if member.cluster_id == cluster_id && member.node_id == node_id {
        return Ok(member);
    }
    Err(StartError::Foreign {
        path: path(dir),
        found: format!("node {} of cluster {}", member.node_id, member.cluster_id),
        expected: format!("node {node_id} of cluster {cluster_id}"),
    })
}
