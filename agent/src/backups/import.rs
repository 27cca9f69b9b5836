//! Restores an archive as a volume of this node.
//!
//! The files are unpacked into a staged copy, which becomes the volume only after the client has
//! confirmed the whole archive and the files are on disk.

use std::io;
use std::path::PathBuf;

use futures::stream;
use swarm_archive::{Reader, RestoreError};
use swarm_engine::Promoted;
use swarm_engine::copies::VolumeCopies as _;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_proto::v1::{RestoreVolumeRequest, RestoredVolume, VolumeRole};
use swarm_space::Room;
use swarm_sys::byte_stream::{ByteStream, Source, feed};
use tokio::task::{JoinSet, spawn_blocking};
use tonic::{Status, Streaming};

use super::local::{LocalVolumes, blocking, internal, status};
use super::manifest;
use crate::timing::BACKUP_IDLE_MAX;

/// Restores the archive that starts in `first` and continues in `rest`. Must run to completion.
pub async fn restore(
    local: &LocalVolumes,
    first: RestoreVolumeRequest,
    rest: Streaming<RestoreVolumeRequest>,
) -> Result<RestoredVolume, Status> {
    let name = first.name.clone();
    let restored = if !first.promote.is_empty() {
        promote(local, &name, &first.promote).await
    } else if first.revive.is_empty() {
        let ((sender, source), options) = (Source::new(), first.clone());
        let mut feeding = JoinSet::new();
        feeding.spawn(feed(archive_bytes(first, rest), sender));
        receive(local, &options, source).await
    } else {
        revive(local, &name, &first.revive).await
    };
    restored.map_err(|cause| {
        let (hostname, why) = (&local.hostname, cause.message());
        let text = format!("cannot restore volume {name} on {hostname}: {why}");
        Status::new(cause.code(), text)
    })
}

/// Makes the superseded copy of the volume with this ID a volume of its own.
async fn revive(local: &LocalVolumes, name: &str, id: &str) -> Result<RestoredVolume, Status> {
    let volumes = &local.containers;
    let current = || TaskVolumes::find(volumes, name).map(|it| it.id());
    if current().is_none_or(|it| it != id) {
        return Err(Status::not_found(
            "the superseded copy is gone; run the command again",
        ));
    }
    volumes.revive_volume(name).await.map_err(status)?;
    Ok(RestoredVolume {
        id: current().unwrap_or_default(),
        hostname: local.hostname.clone(),
        ..RestoredVolume::default()
    })
}

/// Makes the standbys of the volumes with these IDs volumes of their own.
async fn promote(
    local: &LocalVolumes,
    name: &str,
    ids: &[String],
) -> Result<RestoredVolume, Status> {
    let promoted = local.containers.promote_standbys(name, ids).await;
    let Promoted { id, set_aside } = promoted.map_err(status)?;
    Ok(RestoredVolume {
        id,
        replaced: false,
        hostname: local.hostname.clone(),
        set_aside,
    })
}

async fn receive(
    local: &LocalVolumes,
    options: &RestoreVolumeRequest,
    source: Source,
) -> Result<RestoredVolume, Status> {
    let (volumes, name) = (&local.containers, options.name.as_str());
    let mut present = volumes
        .volume(name)
        .into_iter()
        .filter(|view| !view.missing);
    let replaces = present.any(|view| view.volume.role() != VolumeRole::Superseded);
    if replaces && !options.replace {
        return Err(Status::already_exists(
            "the volume already exists; restore under another name, or use --replace",
        ));
    }
    // The volume store does not know a task's container while the agent is not running.
    let dir = volumes.data_dir(name);
    if replaces
        && !local
            .runtime
            .running_on(&dir)
            .await
            .map_err(internal)?
            .is_empty()
    {
        return Err(Status::failed_precondition(
            "the volume is in use; stop its containers, or scale its services to 0",
        ));
    }
    let reader = spawn_blocking(move || Reader::open(source)).await;
    let reader = reader.map_err(internal)?.map_err(refused)?;
    let mut volume = manifest::restored(reader.manifest().clone(), name);
    volume.rehearsal = options.rehearsal;
    let staged = if replaces {
        volumes.stage_replacement(volume).await.map_err(status)?
    } else {
        volumes
            .stage(volume)
            .await
            .map_err(|error| Status::failed_precondition(error.message))?
    };
    let activate = async {
        unpack(reader, staged.data).await?;
        if replaces {
            volumes.replace_data(name).await.map_err(status)
        } else {
            match volumes.promote(name).await {
                Ok(()) => Ok(staged.volume),
                Err(error) => Err(Status::failed_precondition(error.message)),
            }
        }
    };
    let activated = activate.await;
    if activated.is_err()
        && let Err(error) = volumes.discard(name).await
    {
        tracing::warn!(
            error = error.message,
            "cannot delete the files of a failed restore"
        );
    }
    Ok(RestoredVolume {
        id: activated?.id(),
        replaced: replaces,
        set_aside: Vec::new(),
        hostname: local.hostname.clone(),
    })
}

async fn unpack(reader: Reader<Source>, target: PathBuf) -> Result<(), Status> {
    let (dir, needed) = (target.clone(), reader.manifest().size);
    let fits = blocking(move || Ok(Room::at(&dir))).await?.check(needed, 1);
    fits.map_err(|error| {
        Status::resource_exhausted(format!("{error}, or choose another node with --node"))
    })?;
    let unpacked = spawn_blocking(move || reader.unpack(&target)).await;
    unpacked.map_err(internal)?.map_err(refused)
}

fn refused(error: RestoreError) -> Status {
    match error {
        RestoreError::Write { .. } => internal(error),
        _ => Status::invalid_argument(error.to_string()),
    }
}

/// Returns the archive in the messages. The stream fails unless a message marks it as complete.
fn archive_bytes(first: RestoreVolumeRequest, rest: Streaming<RestoreVolumeRequest>) -> ByteStream {
    let start = (Some(first), Some(rest));
    Box::pin(stream::try_unfold(start, |(first, rest)| async move {
        let Some(mut rest) = rest else {
            return Ok(None);
        };
        let message = match first {
            Some(first) => first,
            None => match tokio::time::timeout(BACKUP_IDLE_MAX, rest.message()).await {
                Ok(Ok(Some(message))) => message,
                _ => return Err(io::Error::other("the client did not send all of it")),
            },
        };
        let rest = (!message.complete).then_some(rest);
        Ok(Some((message.data, (None, rest))))
    }))
}
