//! Sends the records of a simulated volume over the connection between the two nodes of a move or
//! a standby.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_agent::volumes::{Capacity, Mode, Pass, Progress, Transfer, TransferError};
use swarm_engine::copies::Staged;
use swarm_identity::net::BoxStream;
use swarm_proto::v1::TransferReceipt;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::standbys;
use super::store::SimVolumes;
use crate::rng::Rng;
use crate::units::MILLI;
use crate::world;

/// The size that a record counts as. A busy volume then needs several passes.
const RECORD_BYTES: u64 = 4 << 20;
/// Number of records that the receiver writes at once.
const BATCH: usize = 128;
/// Mean time to write one batch, in nanoseconds.
const BATCH_DURATION: u64 = 60 * MILLI;

/// The transfers of one process.
pub struct SimTransfer {
    store: Arc<SimVolumes>,
    rng: Mutex<Rng>,
}

impl SimTransfer {
    /// Creates the transfers from and to `store`.
    pub fn shared(seed: u64, store: Arc<SimVolumes>) -> Arc<dyn Transfer> {
        let host = store.host;
        let boot = world::with(|world| world.hosts[host].boot);
        let rng = Mutex::new(Rng::new(seed, &format!("transfer {host} {boot}")));
        Arc::new(Self { store, rng })
    }

    fn read(&self, data: &Path) -> Result<Vec<u64>, TransferError> {
        let name = data.file_name().unwrap_or_default().to_string_lossy();
        let contents = self.store.contents();
        let records = contents.copies.get(&*name).map(|copy| copy.records.clone());
        records.ok_or_else(|| failed(format!("{} does not exist", data.display())))
    }
}

/// Reports an error of the simulated disk.
pub fn failed(error: impl ToString) -> TransferError {
    TransferError::Failed(error.to_string())
}

fn lost(error: io::Error) -> TransferError {
    TransferError::Connection(error.to_string())
}

async fn write_numbers(peer: &mut BoxStream, numbers: &[u64]) -> io::Result<()> {
    let mut frame = (numbers.len() as u64).to_be_bytes().to_vec();
    frame.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    peer.write_all(&frame).await?;
    peer.flush().await
}

async fn read_numbers(peer: &mut BoxStream) -> io::Result<Vec<u64>> {
    let mut bytes = vec![0; 8 * peer.read_u64().await? as usize];
    peer.read_exact(&mut bytes).await?;
    let numbers = bytes.as_chunks().0.iter().copied();
    Ok(numbers.map(u64::from_be_bytes).collect())
}

fn pass(total: usize, changed: u64) -> Pass {
    Pass {
        total_bytes: total as u64 * RECORD_BYTES,
        sent_bytes: changed * RECORD_BYTES,
        changed_entries: changed,
    }
}

/// Sends one pass, and hands the connection back.
pub async fn send_records(
    records: &[u64],
    mode: Mode,
    mut peer: BoxStream,
) -> Result<(Pass, BoxStream), TransferError> {
    let exchange = async {
        peer.write_u8(u8::from(mode == Mode::Final)).await?;
        write_numbers(&mut peer, records).await?;
        peer.read_u64().await
    };
    let changed = exchange.await.map_err(lost)?;
    Ok((pass(records.len(), changed), peer))
}

async fn read_pass(peer: &mut BoxStream) -> Result<(Mode, Vec<u64>), TransferError> {
    let mode = match peer.read_u8().await.map_err(lost)? {
        0 => Mode::Live,
        _ => Mode::Final,
    };
    Ok((mode, read_numbers(peer).await.map_err(lost)?))
}

async fn confirm(peer: &mut BoxStream, pass: Pass) -> Result<(), TransferError> {
    peer.write_u64(pass.changed_entries).await.map_err(lost)?;
    peer.flush().await.map_err(lost)
}

#[async_trait::async_trait]
impl Transfer for SimTransfer {
    async fn measure(&self, data: &Path) -> Result<u64, TransferError> {
        Ok(self.read(data)?.len() as u64 * RECORD_BYTES)
    }

    async fn capacity(&self, _: &Staged) -> Result<Capacity, TransferError> {
        Ok(Capacity {
            used: 0,
            free: u64::MAX,
        })
    }

    async fn send(
        &self,
        data: &Path,
        mode: Mode,
        peer: BoxStream,
    ) -> Result<(Pass, BoxStream), TransferError> {
        send_records(&self.read(data)?, mode, peer).await
    }

    async fn receive(
        &self,
        staged: &Staged,
        mut peer: BoxStream,
        progress: Progress,
    ) -> Result<(Mode, Pass, BoxStream), TransferError> {
        if let Some(tree) = standbys::tree_at(&staged.data) {
            let (mode, records) = read_pass(&mut peer).await?;
            let total = records.len();
            let pass = pass(
                total,
                standbys::receive(&self.store, tree, records)
                    .await
                    .map_err(failed)?,
            );
            return confirm(&mut peer, pass).await.map(|()| (mode, pass, peer));
        }
        let name = &staged.volume.name;
        let invalidating = self.store.change(|contents| {
            let copy = contents.staged_copy(name)?;
            copy.receipt = None;
            Ok(copy.records.clone())
        });
        let present = invalidating.await.map_err(failed)?;
        let (mode, records) = read_pass(&mut peer).await?;
        let pairs = present.iter().zip(&records);
        let mut done = pairs.take_while(|(old, new)| old == new).count();
        let pass = pass(records.len(), (records.len() - done) as u64);
        loop {
            let duration = self.rng.lock().around(BATCH_DURATION);
            world::sleep(duration).await;
            done = records.len().min(done + BATCH);
            self.store
                .contents()
                .staged_copy(name)
                .map_err(failed)?
                .records = records[..done].to_vec();
            progress(done as u64 * RECORD_BYTES, pass.total_bytes);
            if done == records.len() {
                break;
            }
        }
        confirm(&mut peer, pass).await.map(|()| (mode, pass, peer))
    }

    async fn write_receipt(
        &self,
        staged: &Staged,
        receipt: &TransferReceipt,
    ) -> Result<(), TransferError> {
        let writing = self.store.change(|contents| {
            contents.staged_copy(&staged.volume.name)?.receipt = Some(receipt.clone());
            Ok(())
        });
        writing.await.map_err(failed)
    }

    async fn receipt(&self, staged: &Staged) -> Result<Option<TransferReceipt>, TransferError> {
        let contents = self.store.contents();
        let copy = contents.staged.get(&staged.volume.name);
        Ok(copy.and_then(|copy| copy.receipt.clone()))
    }
}
