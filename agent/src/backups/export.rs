//! Sends the archive of one of this node's volumes to a client.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_backup::manifest::Manifest;
use swarm_backup::terms::Terms;
use swarm_proto::v1::{BackupVolumeRequest, VolumeArchiveChunk};
use swarm_space::{Room, spare};
use swarm_sys::owner::Owner;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::local::{LocalVolumes, blocking, internal, status};
use super::manifest;
use super::plan::{check_volume, command_timeout, has_commands};
use super::quiesce::{while_quiet, would_pause};
use super::snapshot::{NoSnapshot, Purpose, SMALL_VOLUME, Snapshot};
use super::spool::{CHUNK, Spool};
use crate::timing::{BACKUP_HEARTBEAT, BACKUP_IDLE_MAX, QUIET_IDLE_MAX, QUIET_WAIT_MAX};

/// Chunks in flight between two stages: enough to keep both busy.
const QUEUE: usize = 4;

type Message = Result<VolumeArchiveChunk, Status>;
/// The error is `None` if no copy is needed.
type MaybeSnapshot = Result<Snapshot, Option<NoSnapshot>>;

/// One backup in progress.
struct Export {
    local: LocalVolumes,
    request: BackupVolumeRequest,
    terms: Terms,
    client: mpsc::Sender<Message>,
    read_bytes: Arc<AtomicU64>,
    total_bytes: AtomicU64,
}

/// What remains to be sent when the volume is no longer needed.
enum Captured {
    /// The rest of the archive is in the spool. The error says why the volume was not copied.
    Spooled(Option<NoSnapshot>),
    /// The archive is yet to be made from the copy with this root.
    Copied(Snapshot, OwnedFd, Box<Manifest>),
}

/// Starts a backup, and returns the messages for its client. Dropping the receiver aborts it.
pub fn start(
    local: &LocalVolumes,
    request: BackupVolumeRequest,
    terms: Terms,
) -> mpsc::Receiver<Message> {
    let (client, messages) = mpsc::channel(QUEUE);
    let export = Export {
        local: local.clone(),
        request,
        terms,
        client,
        read_bytes: Arc::default(),
        total_bytes: AtomicU64::default(),
    };
    local.backups.tasks.spawn(export.run());
    messages
}

impl Export {
    async fn run(self) {
        let result = tokio::select! {
            result = self.send() => result,
            never = self.heartbeats() => never,
        };
        let (name, hostname) = (&self.request.name, &self.local.hostname);
        let last = result.map(|warning| VolumeArchiveChunk {
            complete: true,
            warning,
            ..self.chunk(Bytes::new())
        });
        let last = last.map_err(|cause| {
            let text = format!(
                "cannot back up volume {name} on {hostname}: {}",
                cause.message()
            );
            tracing::warn!("{text}");
            Status::new(cause.code(), with_output(text, &cause, &self.terms))
        });
        tokio::select! {
            biased;
            _ = timeout(BACKUP_IDLE_MAX, self.client.send(last)) => {}
            () = self.local.backups.stopping.cancelled() => {}
        }
    }

    /// Sends the archive, and returns the warning for the last message.
    async fn send(&self) -> Result<String, Status> {
        // The backup uses the volume like a container, so the volume cannot be removed meanwhile.
        let user = Owner::Container(swarm_proto::id::random_id().as_str().into());
        let captured = self.capture(&user).await;
        // Release it first, so that a slow client does not hold up a move.
        self.local.containers.release_volumes(&user).await;
        let (captured, mut spool) = captured?;
        let mut warning = String::new();
        match captured {
            Captured::Spooled(None) => {}
            Captured::Spooled(Some(why)) => {
                warning =
                    format!("its containers were paused while all of it was read, because {why}");
                tracing::warn!(volume = self.request.name, "{warning}");
            }
            Captured::Copied(snapshot, root, manifest) => {
                spool.limit_to(0);
                let read = tokio::select! {
                    read = self.unless_aborted(self.read(root, *manifest, &mut spool, false)) => read,
                    shortage = snapshot.crowds_out() => {
                        self.local.crowded.lock().insert(self.request.name.clone());
                        Err(Status::resource_exhausted(format!(
                            "the disk is nearly full, so its temporary copy was deleted: {shortage}, or try again to back it up without a copy, with a longer pause",
                        )))
                    }
                };
                snapshot.delete().await;
                read?;
            }
        }
        self.unless_aborted(self.drain(spool)).await?;
        Ok(warning)
    }

    /// Acquires the volume, and copies or reads it.
    async fn capture(&self, user: &Owner) -> Result<(Captured, Spool), Status> {
        let (local, request) = (&self.local, &self.request);
        let (dir, root, mut spool) = self.unless_aborted(self.acquire(user)).await?;
        let asked = request.consistency.as_ref();
        if asked.is_some_and(|asked| asked.no_pause && !has_commands(asked)) {
            spool.limit_to(0);
            let manifest = self.unless_aborted(self.manifest()).await?;
            self.unless_aborted(self.read(root, manifest, &mut spool, false))
                .await?;
            return Ok((Captured::Spooled(None), spool));
        }
        let snapshot = self.unless_aborted(self.begin_snapshot(&dir)).await?;
        let crowded = snapshot.as_ref().ok().map(Snapshot::crowds_out);
        let waiting = Mutex::new(snapshot);
        // Commands and other backups can delay the pause for long, while the containers write.
        let watch = async {
            if let Some(crowded) = crowded {
                let why = NoSnapshot::NoRoom(format!("the disk has filled up: {}", crowded.await));
                *waiting.lock() = Err(Some(why));
            }
            std::future::pending::<!>().await
        };
        let prepare = async {
            let manifest = self.manifest().await?;
            let snapshot = std::mem::replace(&mut *waiting.lock(), Err(None));
            Ok(match snapshot {
                Ok(snapshot) => (manifest, snapshot.settle().await.map_err(Some)),
                none => (manifest, none),
            })
        };
        let read = |(manifest, snapshot)| self.copy_or_read(snapshot, root, manifest, spool);
        let (dirs, limit) = ([dir].into(), command_timeout(&self.terms));
        tokio::select! {
            done = while_quiet(local, request, &dirs, limit, self.aborted(), prepare, read) => done,
            never = watch => never,
        }
    }

    /// Acquires and measures the volume. Returns its directory, also opened, and an empty spool.
    async fn acquire(&self, user: &Owner) -> Result<(PathBuf, OwnedFd, Spool), Status> {
        let (local, name) = (&self.local, &self.request.name);
        let check = || {
            let volume = local.containers.volume_record(name).map_err(status)?;
            check_volume(&volume, &self.terms)
        };
        // Even a brief use could make a move fail, so check before acquiring the volume too.
        check()?;
        let dir = local.containers.acquire_volume(name, user).await;
        let dir = dir.map_err(status)?;
        check()?;
        let (path, data_dir) = (dir.clone(), local.data_dir.clone());
        let (root, size, spool) = blocking(move || {
            let root = OwnedFd::from(File::open(path)?);
            let size = swarm_sys::pack::data_size(&root)?;
            let file = spare::retry(|| tempfile::tempfile_in(&data_dir))?;
            // Leave half of the free space to the containers.
            Ok((root, size, Spool::new(file, Room::at(&data_dir).bytes / 2)))
        })
        .await?;
        self.total_bytes.store(size, Ordering::Relaxed);
        Ok((dir, root, spool))
    }

    /// Gives the backup its serial number, and describes it.
    async fn manifest(&self) -> Result<Manifest, Status> {
        let (local, request) = (&self.local, &self.request);
        let volume = local
            .containers
            .number_backup(&request.name, request.claim.clone())
            .await;
        let size = self.total_bytes.load(Ordering::Relaxed);
        Ok(manifest::describe(
            volume.map_err(status)?,
            &local.hostname,
            size,
        ))
    }

    /// Begins a copy of the volume at `dir`, if that shortens a pause.
    async fn begin_snapshot(&self, dir: &Path) -> Result<MaybeSnapshot, Status> {
        let size = self.total_bytes.load(Ordering::Relaxed);
        if size <= SMALL_VOLUME || !would_pause(&self.local, &self.request, dir).await? {
            return Ok(Err(None));
        }
        if self.local.crowded.lock().remove(&self.request.name) {
            let why = "the disk filled up during the previous backup; `swarm status` shows whether bytes or inodes are short".to_owned();
            return Ok(Err(Some(NoSnapshot::NoRoom(why))));
        }
        let path = self.local.containers.temporary_volume_path();
        let begun =
            Snapshot::begin(Purpose::Backup, dir, path, size, self.read_bytes.clone()).await;
        Ok(begun.map_err(Some))
    }

    /// Completes the copy while the containers wait. Reads the volume at `root` if there is none.
    async fn copy_or_read(
        &self,
        snapshot: MaybeSnapshot,
        root: OwnedFd,
        manifest: Manifest,
        mut spool: Spool,
    ) -> Result<(Captured, Spool), Status> {
        let why = match snapshot {
            Ok(snapshot) => match snapshot.complete().await {
                Ok((snapshot, copy)) => {
                    return Ok((Captured::Copied(snapshot, copy, manifest.into()), spool));
                }
                Err(why) => Some(why),
            },
            Err(why) => why,
        };
        self.read(root, manifest, &mut spool, true).await?;
        Ok((Captured::Spooled(why), spool))
    }

    /// Reads the whole volume. What the client does not take at once goes to `spool`. If
    /// `is_quiet` is set, containers are waiting, so it tolerates less delay.
    async fn read(
        &self,
        root: OwnedFd,
        manifest: Manifest,
        spool: &mut Spool,
        is_quiet: bool,
    ) -> Result<(), Status> {
        self.read_bytes.store(0, Ordering::Relaxed);
        let (sender, mut chunks) = mpsc::channel(QUEUE);
        let (progress, data_dir) = (self.read_bytes.clone(), self.local.data_dir.clone());
        let archiving = tokio::task::spawn_blocking(move || {
            archive(&manifest, &root, &data_dir, &progress, sender)
        });
        let (idle_max, mut patience) = if is_quiet {
            (QUIET_IDLE_MAX, QUIET_WAIT_MAX)
        } else {
            (BACKUP_IDLE_MAX, Duration::MAX)
        };
        loop {
            let (since, was_full) = (Instant::now(), spool.is_full());
            let position = self.read_bytes.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                permit = self.client.reserve(), if !spool.is_empty() => {
                    permit.map_err(|_| gone())?.send(Ok(self.chunk(spool.pop().await?)));
                }
                chunk = chunks.recv(), if !was_full => {
                    let Some(chunk) = chunk else { break };
                    match spool.is_empty().then(|| self.client.try_reserve()) {
                        Some(Ok(permit)) => permit.send(Ok(self.chunk(chunk))),
                        _ => spool.push(chunk).await,
                    }
                }
                () = tokio::time::sleep(idle_max) => {
                    if was_full {
                        return Err(too_slow(is_quiet));
                    } else if self.read_bytes.load(Ordering::Relaxed) == position {
                        return Err(Status::deadline_exceeded("its file system does not respond"));
                    }
                }
            }
            if was_full {
                patience = patience
                    .checked_sub(since.elapsed())
                    .ok_or_else(|| too_slow(true))?;
            }
        }
        archiving.await.map_err(internal)?.map_err(internal)
    }

    async fn drain(&self, mut spool: Spool) -> Result<(), Status> {
        while !spool.is_empty() {
            let sending = self.client.send(Ok(self.chunk(spool.pop().await?)));
            let sent = timeout(BACKUP_IDLE_MAX, sending).await;
            sent.map_err(|_| too_slow(false))?.map_err(|_| gone())?;
        }
        Ok(())
    }

    /// Tells the client regularly that the backup is still in progress.
    async fn heartbeats(&self) -> ! {
        loop {
            tokio::time::sleep(BACKUP_HEARTBEAT).await;
            // A full queue already holds news for the client.
            let _ = self.client.try_send(Ok(self.chunk(Bytes::new())));
        }
    }

    /// Resolves when the backup must end early.
    async fn aborted(&self) -> Status {
        tokio::select! {
            () = self.client.closed() => gone(),
            () = self.local.backups.stopping.cancelled() => Status::unavailable("swarmd is stopping"),
        }
    }

    async fn unless_aborted<T>(
        &self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            result = work => result,
            status = self.aborted() => Err(status),
        }
    }

    fn chunk(&self, data: Bytes) -> VolumeArchiveChunk {
        VolumeArchiveChunk {
            data,
            read_bytes: self.read_bytes.load(Ordering::Relaxed),
            total_bytes: self.total_bytes.load(Ordering::Relaxed),
            ..VolumeArchiveChunk::default()
        }
    }
}

/// Appends the output of a failed command, which is in the details of `cause`. The output may contain
/// secrets, so a schedule, which logs and publishes its errors, does not get it.
fn with_output(text: String, cause: &Status, terms: &Terms) -> String {
    match cause.details() {
        output @ [_, ..] if terms.interval.is_none() => {
            format!("{text}: {}", String::from_utf8_lossy(output))
        }
        _ => text,
    }
}

fn gone() -> Status {
    Status::cancelled("the client has disconnected")
}

fn too_slow(is_quiet: bool) -> Status {
    Status::deadline_exceeded(if is_quiet {
        "the backup is received too slowly, and the node has no space to buffer it; free some space, or use --no-pause"
    } else {
        "the client has stopped receiving the backup"
    })
}

/// Writes the archive to `chunks`. Blocks, and ends early if the receiver is dropped.
fn archive(
    manifest: &Manifest,
    root: &OwnedFd,
    scratch_dir: &Path,
    progress: &AtomicU64,
    chunks: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let out = BufWriter::with_capacity(CHUNK, Sink(chunks));
    let scratch = spare::retry(|| tempfile::tempfile_in(scratch_dir))?;
    swarm_archive::write(manifest, root, scratch, progress, out)
}

struct Sink(mpsc::Sender<Bytes>);

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_does_not_get_the_output_of_a_command() {
        let cause = Status::with_details(tonic::Code::Internal, "", "secret".into());
        let mut terms = Terms::default();
        assert_eq!(with_output("a".to_owned(), &cause, &terms), "a: secret");
        terms.interval = Some(Duration::ZERO);
        assert_eq!(with_output("a".to_owned(), &cause, &terms), "a");
    }
}
