//! The step that reports the `VOLUME`s to which a running task has written.

use std::time::SystemTime;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use swarm_engine::tasks::spec::anonymous_name;
use swarm_proto::TaskId;
use swarm_proto::v1::{ImageVolumeKind, Mount, Reason, Task, WrittenVolume};

use super::Deps;
use crate::tasks::warnings;

/// Maximum number of paths in one status.
const REPORTED_MAX: usize = 5;

/// Updates the notes of the task's statuses whenever it has written to another of its `mounts`, and
/// calls `report`. `others` are its other warnings.
pub(super) async fn watch(
    deps: &Deps,
    task: &Task,
    mounts: &[Mount],
    others: &[Reason],
    report: impl Fn(),
) {
    if task.run > 0 || task.is_one_off() {
        return;
    }
    // A mount that allows one writer keeps two tasks from sharing the kept volumes anyway.
    let mut volumes = task.named_volumes();
    let is_alone = volumes.any(|it| it.is_undecided() && it.may_be_data());
    let watched = mounts.iter().filter(|it| it.source.is_empty() || !is_alone);
    let mut writes = FuturesUnordered::from_iter(watched.map(|it| first_write(deps, task, it)));
    let mut written = Vec::new();
    while written.len() < REPORTED_MAX
        && let Some(found) = writes.next().await
    {
        let Some(found) = found else { continue };
        written.push(found);
        let notes = warnings::by_state(&*deps.volumes, task, others, &written).await;
        deps.reporter.note(&TaskId::from(&task.id), notes);
        report();
    }
}

async fn first_write(deps: &Deps, task: &Task, mount: &Mount) -> Option<WrittenVolume> {
    let path = mount.target.clone();
    let image = &task.container()?.image;
    let (name, kind) = if !mount.source.is_empty() {
        (mount.source.clone(), ImageVolumeKind::Kept)
    } else if deps
        .runtime
        .image_has_files(image, &path)
        .await
        .unwrap_or(true)
    {
        (anonymous_name(&task.id, &path), ImageVolumeKind::Renewed)
    } else {
        (anonymous_name(&task.id, &path), ImageVolumeKind::Ephemeral)
    };
    // The image's files keep their times, which are earlier than the volume.
    let since = match kind {
        ImageVolumeKind::Renewed => deps.volumes.find(&name)?.created_at?.try_into().ok()?,
        _ => SystemTime::UNIX_EPOCH,
    };
    let dir = deps.volumes.directory(&name)?;
    deps.write_watcher.wait(&dir, since).await;
    let kind = kind.into();
    Some(WrittenVolume { path, kind })
}
