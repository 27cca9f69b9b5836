//! Copies a volume from the Docker Engine, whose directory it only reads.
//!
//! Each pass synchronises a staged copy with that directory, as a move does between two nodes. The
//! final pass verifies and syncs the copy, which then becomes the volume.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use swarm_docker_api::import::{Container, Volume as DockerVolume};
use swarm_engine::Containers;
use swarm_engine::copies::{Staged, VolumeCopies as _};
use swarm_proto::v1::{
    ImportOutcome, ImportPass, ImportVolumeProgress, ImportVolumeRequest, Volume,
};
use swarm_space::Room;
use swarm_transfer::{Mode, Pass};
use tokio::sync::{Mutex, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::engine::{Engine, escaped};
use crate::backups::local::{blocking, internal, status};

type Message = Result<ImportVolumeProgress, Status>;

/// Runs the passes of this node, one at a time. Clones share state.
#[derive(Clone)]
pub(super) struct Importer {
    containers: Containers,
    turn: Arc<Mutex<()>>,
}

impl Importer {
    pub fn new(containers: Containers) -> Self {
        let turn = Arc::default();
        Self { containers, turn }
    }

    /// Starts a pass, and returns its progress. Dropping the stream stops the copying.
    pub fn start(&self, engine: Engine, request: ImportVolumeRequest) -> ReceiverStream<Message> {
        // Progress is dropped while the client has not read the previous message.
        let (sender, messages) = mpsc::channel(1);
        let importer = self.clone();
        tokio::spawn(async move {
            let _turn = importer.turn.lock().await;
            let last = importer.run(&engine, &request, &sender).await;
            let _ = sender.send(last).await;
        });
        ReceiverStream::new(messages)
    }

    async fn run(
        &self,
        engine: &Engine,
        request: &ImportVolumeRequest,
        client: &mpsc::Sender<Message>,
    ) -> Message {
        let (name, volumes) = (&request.name, &self.containers);
        let pass = ImportPass::try_from(request.pass)
            .map_err(|_| Status::invalid_argument(format!("unknown pass {}", request.pass)))?;
        if pass == ImportPass::Discard {
            return self.discard(name).await.map(|()| Default::default());
        }
        let source: DockerVolume = engine.get(&format!("/volumes/{}", escaped(name))).await?;
        let record = record(&source, &engine.get("/info").await?)?;
        let mut result = ImportVolumeProgress::default();
        result.set_outcome(volumes.import_outcome(&record).map_err(status)?);
        if record.options != source.options {
            result.warnings.push("its size limit is dropped".to_owned());
        }
        if pass == ImportPass::Final {
            check_no_writers(engine, &source).await?;
        }
        match (result.outcome(), pass) {
            (ImportOutcome::Created | ImportOutcome::Replaced, ImportPass::Check) => {
                (result.total_bytes, result.files) =
                    self.check_space(name, data_dir(&source).await).await?;
            }
            (ImportOutcome::Created | ImportOutcome::Replaced, _) => {
                let is_final = pass == ImportPass::Final;
                let mode = if is_final { Mode::Final } else { Mode::Live };
                let staged = volumes.stage_import(record.clone()).await.map_err(status)?;
                let done = copy(data_dir(&source).await, staged, mode, client).await?;
                (result.total_bytes, result.copied_bytes) = (done.total_bytes, done.sent_bytes);
                result.files = done.changed_entries;
                if is_final {
                    check_no_writers(engine, &source).await?;
                    result.set_outcome(volumes.finish_import(record).await.map_err(status)?);
                }
            }
            (_, ImportPass::Check) => {}
            // Defined in the first pass already, so that a missing plugin stops no task.
            (ImportOutcome::Defined, _) => {
                drop(volumes.create_volume(record).await.map_err(status)?)
            }
            _ => self.discard(name).await?,
        }
        Ok(result)
    }

    async fn discard(&self, name: &str) -> Result<(), Status> {
        match self.containers.staged_import(name) {
            Some(_) => self.containers.discard(name).await.map_err(internal),
            None => Ok(()),
        }
    }

    /// Checks that a copy of `data` fits on this node. Returns its bytes and inodes.
    async fn check_space(&self, name: &str, data: PathBuf) -> Result<(u64, u64), Status> {
        let target = self.containers.data_dir(name);
        let staged = self.containers.staged_import(name);
        let (usage, fits) = blocking(move || {
            let usage = swarm_transfer::measure(&data).map_err(|error| {
                io::Error::other(format!("cannot read {}: {error}", data.display()))
            })?;
            let copied = staged.and_then(|staged| swarm_transfer::measure(&staged.data).ok());
            let copied = copied.unwrap_or_default();
            let bytes = usage.bytes.saturating_sub(copied.bytes);
            let inodes = usage.inodes.saturating_sub(copied.inodes);
            Ok((usage, Room::at(&target).check(bytes, inodes)))
        })
        .await?;
        fits.map_err(|error| Status::resource_exhausted(error.to_string()))?;
        Ok((usage.bytes, usage.inodes))
    }
}

/// Returns the record of the imported volume. `info` is the engine's response to `/info`.
fn record(source: &DockerVolume, info: &Value) -> Result<Volume, Status> {
    let engine_id = info["ID"].as_str().filter(|id| !id.is_empty());
    let engine_id = engine_id.ok_or_else(|| internal("Docker does not report its engine's ID"))?;
    if source.is_plain() && !Path::new(&source.mountpoint).is_absolute() {
        return Err(internal("Docker does not report the volume's directory"));
    }
    Ok(Volume {
        name: source.name.clone(),
        driver: source.driver.clone(),
        labels: source.labels.clone(),
        options: match source.is_plain() {
            true => Default::default(),
            false => source.options.clone(),
        },
        imported_from: engine_id.to_owned(),
        ..Volume::default()
    })
}

/// Returns the volume's directory. Like Docker, follows a symlink with which the host's
/// administrator has moved it to another disk; no container can create that link.
async fn data_dir(volume: &DockerVolume) -> PathBuf {
    let resolved = tokio::fs::canonicalize(&volume.mountpoint).await;
    // Reading the directory reports the error.
    resolved.unwrap_or_else(|_| PathBuf::from(&volume.mountpoint))
}

async fn check_no_writers(engine: &Engine, volume: &DockerVolume) -> Result<(), Status> {
    let running: Vec<Container> = engine.get("/containers/json").await?;
    match running.iter().find(|one| one.writes_to(volume)) {
        Some(writer) => Err(Status::failed_precondition(format!(
            "Docker's container {} can still write to it; stop that container",
            writer.name()
        ))),
        None => Ok(()),
    }
}

/// Makes the staged copy equal to `data`. Returns only when nothing writes to the copy any more.
async fn copy(
    data: PathBuf,
    staged: Staged,
    mode: Mode,
    client: &mpsc::Sender<Message>,
) -> Result<Pass, Status> {
    let (from, to) = UnixStream::pair().map_err(internal)?;
    let abort = from.try_clone().map_err(internal)?;
    let sending = spawn_blocking(move || {
        let sent = swarm_transfer::send(&data, mode, &from, &from);
        // `abort` keeps the socket open, so the receiver would not notice a failure otherwise.
        let _ = from.shutdown(Shutdown::Both);
        sent
    });
    let messages = client.clone();
    let receiving = spawn_blocking(move || {
        let progress = |copied_bytes, total_bytes| {
            let _ = messages.try_send(Ok(ImportVolumeProgress {
                copied_bytes,
                total_bytes,
                ..ImportVolumeProgress::default()
            }));
        };
        let scratch = staged.scratch.join("transfer");
        swarm_transfer::receive(&staged.data, &scratch, &to, &to, &progress)
    });
    let mut both = std::pin::pin!(futures::future::join(sending, receiving));
    let (sent, received) = tokio::select! {
        done = &mut both => done,
        () = client.closed() => {
            let _ = abort.shutdown(Shutdown::Both);
            both.await
        }
    };
    match (sent.map_err(internal)?, received.map_err(internal)?) {
        (Ok(_), Ok((_, pass))) => Ok(pass),
        // One side's failure appears as a closed connection on the other.
        (Err(error), Ok(_) | Err(swarm_transfer::Error::Connection(_))) | (_, Err(error)) => {
            Err(internal(error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_volume_whose_directory_is_a_symlink_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("_data");
        std::fs::create_dir(dir.path().join("disk")).unwrap();
        std::os::unix::fs::symlink("disk", &link).unwrap();
        let volume = DockerVolume {
            mountpoint: link.display().to_string(),
            ..DockerVolume::default()
        };
        swarm_transfer::measure(&data_dir(&volume).await).unwrap();
    }
}
