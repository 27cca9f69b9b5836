//! Finds out what only this node knows about a task's writable mounts.

use std::fs;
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
    /// A local file, or nothing.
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
        entries.map_or(Self::Other, |all| Self::Directory {
            is_empty: all.flatten().all(|it| it.file_name() == "lost+found"),
        })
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
        if source != Some(Source::Other) && mount.covers_any(declared) {
            facts.over_volume.push(mount.target.clone());
        }
        match source {
            Some(Source::Directory { .. }) => facts.local_directories.push(mount.target.clone()),
            Some(Source::Shared) => facts.shared.push(mount.target.clone()),
            Some(Source::Other) | None => {}
        }
    }
    facts
}
