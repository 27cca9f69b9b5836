//! [`Transfer`] on the host's file system.
//!
//! Each call runs on a blocking thread. That thread drives the connection itself, so that data is
//! encrypted where it is read and decrypted where it is written.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::{Flock, FlockArg};
use prost::Message as _;
use swarm_disk::SystemDisk;
use swarm_engine::copies::Staged;
use swarm_identity::net::BoxStream;
use swarm_proto::v1::TransferReceipt;
use swarm_space::Room;
use swarm_transfer::{Control, Lifetime, Origins};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::transfer::{Capacity, Mode, Pass, Progress, Transfer, TransferError};

/// The receipt's file in a staged copy's scratch directory.
const RECEIPT: &str = "receipt";
/// The subdirectory of the scratch directory that belongs to [`swarm_transfer::receive`].
const WORK: &str = "transfer";

/// Moves the files of real volumes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskTransfer;

#[async_trait::async_trait]
impl Transfer for DiskTransfer {
    async fn measure(&self, data: &Path) -> Result<u64, TransferError> {
        let data = data.to_owned();
        on_thread(move |_| measure(&data)).await
    }

    async fn capacity(&self, staged: &Staged) -> Result<Capacity, TransferError> {
        exclusively(staged, |staged, _| {
            Ok(Capacity {
                used: measure(&staged.data)?,
                free: Room::at(&staged.data).bytes,
            })
        })
        .await
    }

    async fn send(
        &self,
        data: &Path,
        mode: Mode,
        peer: BoxStream,
    ) -> Result<(Pass, BoxStream), TransferError> {
        let data = data.to_owned();
        on_thread(move |thread| {
            let (mut reader, mut writer) = thread.split(peer);
            let pass = swarm_transfer::send(&data, mode, &mut reader, &mut writer)?;
            Ok((pass, reader.half.unsplit(writer.half)))
        })
        .await
    }

    async fn receive(
        &self,
        staged: &Staged,
        peer: BoxStream,
        progress: Progress,
    ) -> Result<(Mode, Pass, BoxStream), TransferError> {
        exclusively(staged, move |Staged { data, scratch, .. }, thread| {
            delete_receipt(scratch).map_err(|error| failed(scratch, error))?;
            let work = scratch.join(WORK);
            let (mut reader, mut writer) = thread.split(peer);
            let (mode, pass) =
                swarm_transfer::receive(data, &work, &mut reader, &mut writer, &*progress)?;
            Ok((mode, pass, reader.half.unsplit(writer.half)))
        })
        .await
    }

    async fn write_receipt(
        &self,
        staged: &Staged,
        receipt: &TransferReceipt,
    ) -> Result<(), TransferError> {
        let bytes = receipt.encode_to_vec();
        exclusively(staged, move |staged, thread| {
            let path = staged.scratch.join(RECEIPT);
            let (disk, temporary) = (SystemDisk::shared(), path.with_extension("new"));
            let content = [bytes.as_slice()];
            let written = swarm_disk::replace(&*disk, &path, &temporary, &content);
            thread
                .runtime
                .block_on(written)
                .map_err(|error| failed(&path, error))
        })
        .await
    }

    async fn receipt(&self, staged: &Staged) -> Result<Option<TransferReceipt>, TransferError> {
        exclusively(staged, |staged, _| {
            let path = staged.scratch.join(RECEIPT);
            match std::fs::read(&path) {
                Ok(bytes) => TransferReceipt::decode(&*bytes)
                    .map(Some)
                    .map_err(|error| failed(&path, error)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(failed(&path, error)),
            }
        })
        .await
    }
}

/// Sends a point-in-time copy in a final pass, and hands the connection back.
pub(super) async fn send_copy(
    (data, origins): (PathBuf, Arc<Origins>),
    peer: BoxStream,
) -> Result<(Pass, BoxStream), TransferError> {
    on_thread(move |thread| {
        let (mut reader, mut writer) = thread.split(peer);
        let pass = swarm_transfer::send_copy(&data, &origins, &mut reader, &mut writer)?;
        Ok((pass, reader.half.unsplit(writer.half)))
    })
    .await
}

/// Makes the tree `to` equal to the received tree `from`, on disk.
pub(super) async fn mirror(
    from: &Staged,
    to: Staged,
    control: Arc<Control>,
) -> Result<(), TransferError> {
    exclusively(from, move |from, _| {
        let lifetime = Lifetime::Durable;
        swarm_transfer::compact(&from.data, &from.scratch.join(WORK), lifetime)?;
        if !swarm_transfer::can_clone(&from.scratch, &from.scratch) {
            swarm_transfer::compact(&to.data, &to.scratch, lifetime)?;
            let (mode, quiet) = (Mode::Final, |_, _| {});
            swarm_transfer::copy(
                &from.data,
                &to.data,
                &to.scratch,
                mode,
                lifetime,
                &control,
                &quiet,
            )?;
            return Ok(());
        }
        for dir in [&to.data, &to.scratch]
            .into_iter()
            .filter(|dir| dir.exists())
        {
            swarm_sys::tree::remove_tree(dir).map_err(|error| failed(dir, error))?;
        }
        let source = File::open(&from.data).map_err(|error| failed(&from.data, error))?;
        swarm_sys::writeback::skip_past_errors(source);
        swarm_transfer::clone_tree(&from.data, &to.data, &to.scratch, &control)?;
        let synced = File::open(&to.data).and_then(|root| Ok(nix::unistd::syncfs(root)?));
        synced.map_err(|error| failed(&to.data, error))
    })
    .await
}

impl From<swarm_transfer::Error> for TransferError {
    fn from(error: swarm_transfer::Error) -> Self {
        match error {
            swarm_transfer::Error::Connection(_) => Self::Connection(error.to_string()),
            swarm_transfer::Error::Mismatch { .. } => Self::Mismatch(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

fn measure(data: &Path) -> Result<u64, TransferError> {
    let usage = swarm_transfer::measure(data);
    let usage = usage.map_err(|error| TransferError::Failed(error.to_string()))?;
    Ok(usage.bytes)
}

fn delete_receipt(scratch: &Path) -> io::Result<()> {
    match std::fs::remove_file(scratch.join(RECEIPT)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(scratch)?.sync_all()),
    }
}

fn failed(path: &Path, error: impl std::fmt::Display) -> TransferError {
    TransferError::Failed(format!("{}: {error}", path.display()))
}

/// A blocking thread's access to the runtime.
#[derive(Clone)]
struct Thread {
    runtime: Handle,
    /// Cancelled when nothing waits for the thread's result any more.
    abandoned: CancellationToken,
}

impl Thread {
    fn split(
        &self,
        stream: BoxStream,
    ) -> (
        Blocking<ReadHalf<BoxStream>>,
        Blocking<WriteHalf<BoxStream>>,
    ) {
        let (reader, writer) = tokio::io::split(stream);
        (self.blocking(reader), self.blocking(writer))
    }

    fn blocking<H>(&self, half: H) -> Blocking<H> {
        let thread = self.clone();
        Blocking { half, thread }
    }

    fn wait<T>(&self, io: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let done = self
            .runtime
            .block_on(self.abandoned.run_until_cancelled(io));
        done.unwrap_or_else(|| Err(io::ErrorKind::ConnectionAborted.into()))
    }
}

/// One direction of a connection, as blocking I/O that fails once the thread is abandoned.
struct Blocking<H> {
    half: H,
    thread: Thread,
}

impl Read for Blocking<ReadHalf<BoxStream>> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.thread.wait(self.half.read(buffer))
    }
}

impl Write for Blocking<WriteHalf<BoxStream>> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // TLS sends buffered records only while it is polled, so leave none behind.
        self.thread.wait(async {
            self.half.write_all(bytes).await?;
            self.half.flush().await?;
            Ok(bytes.len())
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

async fn on_thread<T>(
    work: impl FnOnce(&Thread) -> Result<T, TransferError> + Send + 'static,
) -> Result<T, TransferError>
where
    T: Send + 'static,
{
    let thread = Thread {
        runtime: Handle::current(),
        abandoned: CancellationToken::new(),
    };
    let _abandon = thread.abandoned.clone().drop_guard();
    let done = tokio::task::spawn_blocking(move || work(&thread)).await;
    done.map_err(|error| TransferError::Failed(format!("internal error in swarmd: {error}")))?
}

/// Runs `work` on a thread that holds a lock on the copy's scratch directory.
async fn exclusively<T>(
    staged: &Staged,
    work: impl FnOnce(&Staged, &Thread) -> Result<T, TransferError> + Send + 'static,
) -> Result<T, TransferError>
where
    T: Send + 'static,
{
    let staged = staged.clone();
    on_thread(move |thread| {
        let scratch = &staged.scratch;
        let directory = File::open(scratch).map_err(|error| failed(scratch, error))?;
        let _lock = Flock::lock(directory, FlockArg::LockExclusive)
            .map_err(|(_, error)| failed(scratch, error))?;
        // Later work may have taken the lock first, and this work must not undo it.
        if thread.abandoned.is_cancelled() {
            return Err(TransferError::Failed(
                "the transfer was cancelled".to_owned(),
            ));
        }
        work(&staged, thread)
    })
    .await
}
