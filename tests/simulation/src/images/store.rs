//! A machine's image store. It collects an image as soon as nothing protects it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use parking_lot::Mutex;
use swarm_image::{BlobError, BlobSource, BlobStream, ImageError, Received, SharedImages};
use swarm_proto::v1::Platform;
use tokio::sync::{RwLock, RwLockReadGuard};

use super::ledger;
use crate::units::{HostId, MILLI};
use crate::{check, world};

/// The prefix of a layer's digest. A layer has the same content as its manifest.
const LAYER: &str = "layer";
/// The time that an image takes to reach the disk, in nanoseconds.
const WRITE: u64 = 300 * MILLI;
/// Timeout for the data of one blob.
const STALL: Duration = Duration::from_secs(30);

/// What outlives the process.
#[derive(Default)]
pub struct ImageDisk {
    /// The content of the images, by digest.
    stored: BTreeMap<String, Bytes>,
    /// The digests of the images that the node keeps for the cluster.
    reserved: BTreeSet<String>,
    /// The digests of the images that tasks have used.
    pulled: BTreeSet<String>,
}

impl ImageDisk {
    /// Erases all images of `host`.
    pub fn wipe(&mut self, host: HostId) {
        for digest in std::mem::take(self).reserved {
            ledger::lost(host, &digest);
        }
    }
}

/// The images of one process.
pub struct SimImages {
    host: HostId,
    disk: Arc<Mutex<ImageDisk>>,
    peers: Mutex<Option<Arc<dyn BlobSource>>>,
    holds: RwLock<()>,
}

fn digest_in(image: &str) -> String {
    image.rsplit('@').next().unwrap_or_default().to_owned()
}

impl SimImages {
    /// Opens the store of `host`.
    pub fn new(host: HostId, disk: Arc<Mutex<ImageDisk>>) -> Self {
        Self {
            host,
            disk,
            peers: Mutex::default(),
            holds: RwLock::default(),
        }
    }

    /// Gets a pushed image for a task.
    pub async fn pull(&self, image: &str) -> Result<(), ImageError> {
        self.replicate(image).await?;
        self.disk.lock().pulled.insert(digest_in(image));
        Ok(())
    }

    async fn fetch(
        &self,
        image: &str,
        source: Option<Arc<dyn BlobSource>>,
    ) -> Result<(), ImageError> {
        let digest = digest_in(image);
        let read = async |blob: &str| {
            let source = source.as_ref().ok_or(BlobError::NoCluster)?;
            let chunks = source.open(image, blob, 0).await?.map_ok(Vec::from);
            let read = tokio::time::timeout(STALL, chunks.try_concat()).await;
            read.map_err(|_| BlobError::TimedOut(blob.to_owned()))?
        };
        let failed = |error: BlobError| ImageError::Failed {
            step: "cannot get a blob",
            reason: error.to_string(),
        };
        let manifest = read(&digest).await.map_err(failed)?;
        if read(&format!("{LAYER}-{digest}")).await.map_err(failed)? != manifest {
            return Err(failed(BlobError::DigestMismatch(digest)));
        }
        world::sleep(WRITE).await;
        let mut disk = self.disk.lock();
        if disk.reserved.contains(&digest) {
            ledger::kept(self.host, &digest);
        }
        disk.stored.insert(digest, manifest.into());
        Ok(())
    }

    /// Whether the node has left the cluster or was removed from it.
    fn is_outside(&self) -> bool {
        let node = crate::nodes::node(self.host);
        let id = node.and_then(|node| node.with_membership(|member| member.identity.node_id()));
        self.peers.lock().is_none() || id.is_some_and(|id| check::removed(&id))
    }
}

#[async_trait::async_trait]
impl SharedImages for SimImages {
    async fn hold(&self) -> RwLockReadGuard<'_, ()> {
        self.holds.read().await
    }

    fn set_peers(&self, peers: Option<Arc<dyn BlobSource>>) {
        *self.peers.lock() = peers;
    }

    async fn receive(
        &self,
        image: &str,
        source: Arc<dyn BlobSource>,
        _: Option<&BTreeSet<String>>,
    ) -> Result<Received, ImageError> {
        self.fetch(image, Some(source)).await?;
        Ok(Received {
            platform: Platform {
                architecture: "amd64".to_owned(),
                os: "linux".to_owned(),
            },
            volumes: Vec::new(),
            blobs: vec![format!("{LAYER}-{}", digest_in(image))],
            size: 1,
        })
    }

    async fn set_reserved(&self, references: BTreeSet<String>) -> Result<(), ImageError> {
        let ImageDisk {
            stored,
            reserved,
            pulled,
        } = &mut *self.disk.lock();
        let before = std::mem::replace(
            reserved,
            references.iter().map(|it| digest_in(it)).collect(),
        );
        for digest in before.difference(reserved) {
            if self.is_outside() {
                ledger::lost(self.host, digest)
            } else {
                ledger::dropped(self.host, digest).unwrap_or_else(check::report_violation)
            }
        }
        for digest in reserved.iter().filter(|it| stored.contains_key(*it)) {
            ledger::kept(self.host, digest);
        }
        if self.holds.try_write().is_ok() {
            stored.retain(|digest, _| reserved.contains(digest) || pulled.contains(digest));
        }
        Ok(())
    }

    async fn replicate(&self, image: &str) -> Result<(), ImageError> {
        if self.disk.lock().stored.contains_key(&digest_in(image)) {
            return Ok(());
        }
        let peers = self.peers.lock().clone();
        self.fetch(image, peers).await
    }

    async fn lost_blob(&self) {
        std::future::pending().await
    }

    async fn read_blob(
        &self,
        image: &str,
        _: &str,
        _: u64,
        _: bool,
    ) -> Result<Option<BlobStream>, ImageError> {
        let content = self.disk.lock().stored.get(&digest_in(image)).cloned();
        Ok(content.map(|content| Box::pin(stream::iter([Ok(content)])) as BlobStream))
    }

    async fn read_arrived(&self, digest: &str, offset: u64) -> Result<Vec<u8>, ImageError> {
        let content = self.disk.lock().stored.get(digest).cloned();
        Ok(content
            .into_iter()
            .flatten()
            .skip(offset as usize)
            .collect())
    }
}
