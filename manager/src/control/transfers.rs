//! Bounds the memory and the CPU time of `GetFile` requests.
//!
//! Each node may have one response in flight. Requests that expand templates or return large files
//! also need one of the manager's concurrency slots. Both queues are first in, first out. Each
//! large response starts a timer task, which frees the slot when the response is sent or after
//! [`TRANSFER_SEND_MAX`].

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_disk::Threads;
use swarm_proto::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use crate::timing::{TRANSFER_SEND_MAX, TRANSFER_WAIT_MAX};

/// Maximum size in bytes of a file that is exempt from the manager-wide concurrency limit.
pub(super) const SMALL_FILE_MAX: usize = 64 << 10;
/// Maximum number of responses that are being expanded, or are large and not yet sent.
const SLOTS: usize = 4;

/// The `GetFile` requests of one manager.
pub(super) struct Transfers {
    threads: Threads,
    slots: Arc<Semaphore>,
    /// A one-permit semaphore for each node that has a request in progress.
    nodes: Mutex<HashMap<NodeId, Weak<Semaphore>>>,
}

/// The permits of one request. Must be held until the response has been sent.
#[derive(Debug)]
pub(super) struct Transfer {
    _node: OwnedSemaphorePermit,
    /// The deadline for acquiring one of the manager-wide concurrency permits.
    deadline: Instant,
    /// When dropped, releases the manager-wide concurrency permit that a large response holds.
    _slot: Option<oneshot::Sender<()>>,
}

impl Transfers {
    pub(super) fn new(threads: Threads) -> Self {
        Self {
            threads,
            slots: Arc::new(Semaphore::new(SLOTS)),
            nodes: Mutex::default(),
        }
    }

    /// Waits until the node's earlier responses are sent. Fails with `Unavailable` after
    /// [`TRANSFER_WAIT_MAX`].
    pub(super) async fn begin(&self, node: &NodeId) -> Result<Transfer, Status> {
        let deadline = Instant::now() + TRANSFER_WAIT_MAX;
        let busy = "this node has not read the manager's previous response";
        let permit = acquire(self.queue_of(node), deadline, busy).await?;
        Ok(Transfer {
            _node: permit,
            deadline,
            _slot: None,
        })
    }

    fn queue_of(&self, node: &NodeId) -> Arc<Semaphore> {
        let mut nodes = self.nodes.lock();
        if let Some(queue) = nodes.get(node).and_then(Weak::upgrade) {
            return queue;
        }
        // When the map is at capacity, remove the entries of idle nodes instead of reallocating.
        if nodes.len() == nodes.capacity() {
            nodes.retain(|_, queue| queue.strong_count() > 0);
        }
        let queue = Arc::new(Semaphore::new(1));
        nodes.insert(node.clone(), Arc::downgrade(&queue));
        queue
    }

    /// Waits for a concurrency slot, then runs `work` on a blocking thread. A large result keeps
    /// the slot until the returned transfer is dropped, for at most [`TRANSFER_SEND_MAX`].
    pub(super) async fn prepare(
        &self,
        transfer: Transfer,
        work: impl FnOnce() -> Result<Bytes, Status> + Send + 'static,
    ) -> Result<(Bytes, Transfer), Status> {
        let busy = "the manager is busy sending secrets and configs to other nodes";
        let slot = acquire(Arc::clone(&self.slots), transfer.deadline, busy).await?;
        // Move the permits into the future, because it keeps running if the request is cancelled.
        let work = async move {
            let data = work()?;
            let slot = (data.len() > SMALL_FILE_MAX).then_some(slot);
            Ok::<_, Status>((data, transfer, slot))
        };
        let blocking = self.threads.blocking();
        let done = blocking.run(work).await;
        let done =
            done.map_err(|error| Status::internal(format!("cannot prepare the file: {error}")))?;
        let (data, transfer, slot) = done?;
        let _slot = slot.map(free_when_sent);
        Ok((data, Transfer { _slot, ..transfer }))
    }
}

/// Holds the concurrency permit until the returned sender is dropped, for at most
/// [`TRANSFER_SEND_MAX`].
fn free_when_sent(slot: OwnedSemaphorePermit) -> oneshot::Sender<()> {
    let (sender, sent) = oneshot::channel();
    tokio::spawn(async move {
        let _ = timeout(TRANSFER_SEND_MAX, sent).await;
        drop(slot);
    });
    sender
}

async fn acquire(
    queue: Arc<Semaphore>,
    deadline: Instant,
    busy: &str,
) -> Result<OwnedSemaphorePermit, Status> {
    match timeout_at(deadline, queue.acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        _ => Err(Status::unavailable(busy)),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    async fn large(transfers: &Transfers, node: &str) -> Result<Transfer, Status> {
        let transfer = transfers.begin(&NodeId::from(node)).await?;
        let work = || Ok(Bytes::from(vec![0_u8; SMALL_FILE_MAX + 1]));
        Ok(transfers.prepare(transfer, work).await?.1)
    }

    #[tokio::test(start_paused = true)]
    async fn large_responses_share_the_slots_and_a_stalled_node_blocks_only_itself() {
        let (transfers, start) = (Transfers::new(Threads::CallerRuntime), Instant::now());
        let mut unread = Vec::new();
        for node in 0..SLOTS {
            unread.push(large(&transfers, &format!("n{node}")).await.unwrap());
        }
        // A response that has been sent frees its slot at once.
        drop(unread.pop());
        unread.push(large(&transfers, "next").await.unwrap());
        assert!(start.elapsed() < TRANSFER_SEND_MAX);

        large(&transfers, "late").await.unwrap();
        assert!(start.elapsed() >= TRANSFER_SEND_MAX);
        let refused = large(&transfers, "n0").await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable);
        drop(unread);
        large(&transfers, "n0").await.unwrap();
    }

    #[tokio::test]
    async fn files_are_prepared_off_the_async_workers() {
        let transfers = Transfers::new(Threads::Dedicated);
        let transfer = transfers.begin(&NodeId::from("n1")).await.unwrap();
        let worker = std::thread::current().id();
        let work = move || {
            assert_ne!(std::thread::current().id(), worker);
            Ok(Bytes::new())
        };
        transfers.prepare(transfer, work).await.unwrap();
    }
}
