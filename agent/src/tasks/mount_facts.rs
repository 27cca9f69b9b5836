//! Finds out what only this node knows about a task's writable mounts.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use swarm_proto::v1::{Mount, MountFacts, MountType, Task};
use swarm_proto::volume_record::is_network_file_system;
use swarm_sys::mount_table;

/// What is at the source of a bind mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// A path on a network or cluster file system.
    Shared,
    Directory {
        is_empty: bool,
    },
    /// A local file, a directory of sockets, or nothing.
    Other,
}

impl Source {
    pub(crate) async fn of(mount: &Mount) -> Self {
        let path = mount.source.clone();
        let read = tokio::task::spawn_blocking(move || Self::at(Path::new(&path)));
        read.await.unwrap_or(Self::Other)
    }

    fn at(path: &Path) -> Self {
        // The first test needs no server, which may hang. The second follows an automount or a link.
        if is_shared(path) {
            return Self::Shared;
        }
        let entries = fs::read_dir(path);
        if path.canonicalize().is_ok_and(|path| is_shared(&path)) {
            return Self::Shared;
        }
        let Ok(entries) = entries else {
            return Self::Other;
        };
        let (mut is_empty, mut has_socket) = (true, false);
        for entry in entries.flatten() {
            let path = entry.path();
            if entry.file_type().is_ok_and(|it| it.is_socket()) {
                has_socket = true;
            } else if path
                .extension()
                .is_some_and(|it| it == "pid" || it == "lock")
            {
                is_empty = false;
            } else if entry.file_name() != "lost+found" {
                return Self::Directory { is_empty: false };
            }
        }
        if has_socket {
            Self::Other
        } else {
            Self::Directory { is_empty }
        }
    }
}

fn is_shared(path: &Path) -> bool {
    let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = Vec::from_iter(mount_table::parse(&table));
    mount_table::containing(&mounts, path).is_some_and(|it| is_network_file_system(&it.file_system))
}

/// Returns `None` if the task has no writable mount. `declared` are its image's `VOLUME` paths.
pub(crate) async fn of(task: &Task, declared: &[String]) -> Option<MountFacts> {
    let mut facts: Option<MountFacts> = None;
    for mount in task.written_mounts() {
        let facts = facts.get_or_insert_default();
        let source = match mount.r#type() {
            MountType::Bind => Some(Source::of(mount).await),
            _ => None,
        };
        record(facts, mount, source, declared);
    }
    facts
}

/// Adds what is known about one writable mount. A volume has no `source`.
pub(crate) fn record(
    facts: &mut MountFacts,
    mount: &Mount,
    source: Option<Source>,
    declared: &[String],
) {
    if source != Some(Source::Other) && mount.covers_any(declared) {
        facts.over_volume.push(mount.target.clone());
    }
    match source {
        Some(Source::Directory { .. }) => facts.local_directories.push(mount.target.clone()),
        Some(Source::Shared) => facts.shared.push(mount.target.clone()),
        Some(Source::Other) | None => {}
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_directory_of_sockets_is_no_data() {
        let dir = tempfile::tempdir().unwrap();
        let source = || Source::at(dir.path());
        assert_eq!(source(), Source::Directory { is_empty: true });
        UnixListener::bind(dir.path().join("db.sock")).unwrap();
        fs::write(dir.path().join("db.pid"), "1").unwrap();
        assert_eq!(source(), Source::Other);
        fs::write(dir.path().join("rows"), "1").unwrap();
        assert_eq!(source(), Source::Directory { is_empty: false });
    }
}
