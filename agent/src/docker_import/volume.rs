//! Copies a volume from the Docker Engine, whose directory it only reads.
//!
//! Each pass synchronises a staged copy with that directory, as a move does between two nodes. The
//! final pass verifies and syncs the copy, which then becomes the volume.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use swarm_docker_api::import::{CHANGED_SINCE_IMPORT, Container, Volume as DockerVolume};
use swarm_engine::Containers;
use swarm_engine::copies::VolumeCopies as _;
use swarm_proto::v1::{
    ImportOutcome, ImportPass, ImportVolumeProgress, ImportVolumeRequest, Volume,
};
use swarm_space::Room;
use swarm_transfer::{Control, Lifetime, Mode, Pass};
use tokio::sync::{Mutex, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::engine::{Engine, escaped};
use super::nested;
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
        let source = inspect(engine, name).await?;
        let mut record = record(&source, &engine.get("/info").await?)?;
        let mut result = ImportVolumeProgress::default();
        result.set_outcome(volumes.import_outcome(&record).map_err(status)?);
        if record.options != source.options {
            result.warnings.push("its size limit is dropped".to_owned());
        }
        if pass == ImportPass::Check && self.is_outdated(&record, &source).await? {
            result.warnings.push(CHANGED_SINCE_IMPORT.to_owned());
        }
        let nested = nested::in_order(&request.nested)?;
        let mut sources = vec![source];
        for one in &nested {
            sources.push(inspect(engine, &one.name).await?);
            record.imported_nested.push(one.name.clone());
        }
        if pass == ImportPass::Final {
            check_no_writers(engine, &sources).await?;
        }
        match (result.outcome(), pass) {
            (ImportOutcome::Created | ImportOutcome::Replaced, ImportPass::Check) => {
                self.check_space(name, &sources, &mut result).await?;
            }
            (ImportOutcome::Created | ImportOutcome::Replaced, _) => {
                let is_final = pass == ImportPass::Final;
                let mode = if is_final { Mode::Final } else { Mode::Live };
                let staged = volumes.stage_import(record.clone()).await.map_err(status)?;
                let own = (staged.data.clone(), staged.scratch.join("transfer"));
                let others = nested
                    .iter()
                    .map(|it| nested::directories(&staged, &it.name));
                let targets = Vec::from_iter([own].into_iter().chain(others));
                for (source, target) in sources.iter().zip(targets) {
                    let (data, before) = (data_dir(source).await, result.total_bytes);
                    let done = copy(data, target, mode, before, client).await?;
                    result.total_bytes += done.total_bytes;
                    result.copied_bytes += done.sent_bytes;
                    result.files += done.changed_entries;
                }
                if is_final {
                    check_no_writers(engine, &sources).await?;
                    blocking(move || nested.iter().try_for_each(|it| nested::insert(&staged, it)))
                        .await?;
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

    /// Whether this node has imported the volume, and Docker's copy has changed since. Both times
    /// come from this host's clock.
    async fn is_outdated(&self, record: &Volume, source: &DockerVolume) -> Result<bool, Status> {
        let all = self.containers.volumes().into_iter().map(|it| it.volume);
        let ours = all.filter(|it| {
            it.imported_from == record.imported_from
                && (it.name == record.name || it.imported_nested.contains(&record.name))
        });
        let times = ours.filter_map(|it| it.imported_at);
        let last = times.map(|it| (it.seconds, i64::from(it.nanos))).max();
        let Some(time) = last.filter(|_| source.is_plain()) else {
            return Ok(false);
        };
        let data = data_dir(source).await;
        // What cannot be read, or disappears meanwhile, is not known to be unchanged.
        blocking(move || Ok(has_changed(data, time).unwrap_or(true))).await
    }

    /// Checks that a copy of `sources` fits on this node, and adds the sizes to `result`.
    async fn check_space(
        &self,
        name: &str,
        sources: &[DockerVolume],
        result: &mut ImportVolumeProgress,
    ) -> Result<(), Status> {
        for source in sources {
            let data = data_dir(source).await;
            let usage = blocking(move || {
                swarm_transfer::measure(&data).map_err(|error| {
                    io::Error::other(format!("cannot read {}: {error}", data.display()))
                })
            })
            .await?;
            result.total_bytes += usage.bytes;
            result.files += usage.inodes;
        }
        let target = self.containers.data_dir(name);
        let staged = self.containers.staged_import(name);
        let (copied, room) = blocking(move || {
            let copied = staged.and_then(|staged| swarm_transfer::measure(&staged.data).ok());
            Ok((copied.unwrap_or_default(), Room::at(&target)))
        })
        .await?;
        result.needed_bytes = result.total_bytes.saturating_sub(copied.bytes);
        result.free_bytes = Some(room.bytes);
        let inodes = result.files.saturating_sub(copied.inodes);
        room.check(result.needed_bytes, inodes)
            .map_err(|error| Status::resource_exhausted(error.to_string()))
    }
}

async fn inspect(engine: &Engine, name: &str) -> Result<DockerVolume, Status> {
    engine.get(&format!("/volumes/{}", escaped(name))).await
}

/// Whether an inode of the tree has changed after `time`, in seconds and nanoseconds. Blocks.
fn has_changed(root: PathBuf, time: (i64, i64)) -> io::Result<bool> {
    let is_newer = |inode: &Metadata| (inode.ctime(), inode.ctime_nsec()) > time;
    if is_newer(&root.symlink_metadata()?) {
        return Ok(true);
    }
    let mut directories = vec![root];
    while let Some(dir) = directories.pop() {
        for entry in dir.read_dir()? {
            let entry = entry?;
            let inode = entry.metadata()?;
            if is_newer(&inode) {
                return Ok(true);
            }
            directories.extend(inode.is_dir().then(|| entry.path()));
        }
    }
    Ok(false)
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
        options: if source.is_plain() {
            Default::default()
        } else {
            source.options.clone()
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

async fn check_no_writers(engine: &Engine, volumes: &[DockerVolume]) -> Result<(), Status> {
    let running: Vec<Container> = engine.get("/containers/json").await?;
    let writes = |one: &&Container| volumes.iter().any(|volume| one.writes_to(volume));
    match running.iter().find(writes) {
        Some(writer) => Err(Status::failed_precondition(format!(
            "Docker's container {} can still write to it; stop that container",
            writer.name()
        ))),
        None => Ok(()),
    }
}

/// Makes `target` equal to `data`, with its index in `scratch`. Progress counts from `before`.
/// Returns only when nothing writes to the copy any more.
async fn copy(
    data: PathBuf,
    (target, scratch): (PathBuf, PathBuf),
    mode: Mode,
    before: u64,
    client: &mpsc::Sender<Message>,
) -> Result<Pass, Status> {
    let control = Arc::new(Control::default());
    let (messages, shared) = (client.clone(), Arc::clone(&control));
    let mut copying = spawn_blocking(move || {
        let progress = |copied: u64, total: u64| {
            let _ = messages.try_send(Ok(ImportVolumeProgress {
                copied_bytes: before + copied,
                total_bytes: before + total,
                ..ImportVolumeProgress::default()
            }));
        };
        let lifetime = Lifetime::Durable;
        swarm_transfer::copy(&data, &target, &scratch, mode, lifetime, &shared, &progress)
    });
    let done = tokio::select! {
        done = &mut copying => done,
        () = client.closed() => {
            control.stop();
            copying.await
        }
    };
    done.map_err(internal)?.map_err(internal)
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

    #[test]
    fn a_change_deep_in_a_volume_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a/b/file");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        let written = || {
            std::fs::write(&file, "data").unwrap();
            let inode = file.metadata().unwrap();
            (inode.ctime(), inode.ctime_nsec())
        };
        let imported = written();
        assert!(!has_changed(dir.path().to_owned(), imported).unwrap());
        // File times advance in ticks.
        while written() == imported {}
        assert!(has_changed(dir.path().to_owned(), imported).unwrap());
    }
}
