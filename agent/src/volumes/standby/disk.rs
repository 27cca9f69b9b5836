//! [`StandbyStore`] on the host's file system.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, select_all};
use swarm_engine::copies::Staged;
use swarm_engine::{ContainerError, Containers, Ending, StandbyLease};
use swarm_identity::net::BoxStream;
use swarm_proto::v1::{MovedVolume, StandbyRound, StoredStandby, Volume};
use swarm_transfer::Control;

use super::super::disk_transfer;
use super::super::transfer::{Pass, TransferError};
use super::store::{NoCapture, Snapshots, StandbyStore, StandbyTrees};
use crate::backups::LocalVolumes;
use crate::backups::capture::capture;
use crate::backups::local::blocking;
use crate::backups::snapshot::Snapshot;

#[async_trait::async_trait]
impl StandbyStore for LocalVolumes {
    fn record(&self, name: &str) -> Option<Volume> {
        self.containers.volume_record(name).ok()
    }

    fn snapshots(&self) -> Box<dyn Snapshots> {
        Box::new(DiskSnapshots {
            local: self.clone(),
            by_id: BTreeMap::new(),
        })
    }

    async fn note_round(&self, sent: Volume) -> Result<(), ContainerError> {
        self.containers.note_round(sent).await
    }

    fn standbys(&self) -> Result<BTreeMap<String, StoredStandby>, ContainerError> {
        self.containers.standbys()
    }

    fn standby_ids(&self) -> Vec<String> {
        self.containers.standby_ids()
    }

    async fn lease(&self, ids: &[String]) -> Result<Arc<dyn StandbyTrees>, ContainerError> {
        let mut leases = BTreeMap::new();
        for id in ids {
            let lease = self.containers.lease_standby(id).await?;
            leases.insert(id.clone(), Arc::new(lease));
        }
        let store = self.containers.clone();
        Ok(Arc::new(DiskTrees { store, leases }))
    }

    async fn promote(&self, name: &str, ids: &[String]) -> Result<(), ContainerError> {
        let promoted = self.containers.promote_standbys(name, ids).await;
        promoted.map(drop)
    }

    async fn end(&self, id: &str, ending: Ending) -> Result<(), ContainerError> {
        self.containers.end_standby(id, ending).await
    }
}

struct DiskSnapshots {
    local: LocalVolumes,
    by_id: BTreeMap<String, Snapshot>,
}

#[async_trait::async_trait]
impl Snapshots for DiskSnapshots {
    async fn capture(
        &mut self,
        volumes: &[MovedVolume],
    ) -> Result<(StandbyRound, Duration), NoCapture> {
        let captured = capture(&self.local, volumes, std::mem::take(&mut self.by_id)).await?;
        let announced = (captured.round(), captured.pause);
        self.by_id = captured.into_snapshots();
        Ok(announced)
    }

    async fn send(&self, id: &str, peer: BoxStream) -> Result<(Pass, BoxStream), TransferError> {
        let snapshot = self.by_id.get(id);
        let snapshot =
            snapshot.ok_or_else(|| TransferError::Failed("it has no temporary copy".to_owned()))?;
        disk_transfer::send_copy(snapshot.tree(), peer).await
    }

    fn keep_reusable(&mut self) {
        self.by_id.retain(|_, snapshot| snapshot.is_reusable());
    }

    fn crowds_out(&self) -> BoxFuture<'static, String> {
        let each = Vec::from_iter(self.by_id.values().map(|it| it.crowds_out().boxed()));
        first_of(each).map(|shortage| shortage.to_string()).boxed()
    }
}

struct DiskTrees {
    store: Containers,
    leases: BTreeMap<String, Arc<StandbyLease>>,
}

impl DiskTrees {
    fn lease(&self, id: &str) -> Result<&Arc<StandbyLease>, TransferError> {
        self.leases.get(id).ok_or_else(|| {
            TransferError::Failed(format!("volume {id} is not part of this standby"))
        })
    }
}

#[async_trait::async_trait]
impl StandbyTrees for DiskTrees {
    fn inbox(&self, id: &str) -> Result<Staged, TransferError> {
        Ok(self.lease(id)?.inbox.clone())
    }

    async fn mirror_as_inbox(&self, id: &str) -> Result<Staged, TransferError> {
        let mirror = self.lease(id)?.mirror.clone();
        let scratch = mirror.scratch.clone();
        // Local copies and received passes have separate indexes, and each outdates the other's.
        let emptied = blocking(move || {
            if scratch.exists() {
                swarm_sys::tree::remove_tree(&scratch)?;
            }
            std::fs::create_dir(&scratch)
        });
        let emptied = emptied
            .await
            .map_err(|status| TransferError::Failed(status.message().to_owned()));
        emptied.map(|()| mirror)
    }

    async fn update_mirror(&self, id: &str) -> Result<(), TransferError> {
        let (lease, control) = (self.lease(id)?, Arc::new(Control::default()));
        let stop_if_revoked = async {
            lease.revoked.cancelled().await;
            control.stop();
            std::future::pending::<!>().await
        };
        tokio::select! {
            done = disk_transfer::mirror(&lease.inbox, lease.mirror.clone(), control.clone()) => done,
            never = stop_if_revoked => never,
        }
    }

    async fn commit(&self, copies: BTreeMap<String, StoredStandby>) -> Result<(), TransferError> {
        let mut leased = Vec::new();
        for (id, copy) in copies {
            leased.push((self.lease(&id)?.clone(), copy));
        }
        let committed = self.store.commit_standbys(leased).await;
        committed.map_err(|error| TransferError::Failed(error.message))
    }

    async fn revoked(&self) {
        let each = self
            .leases
            .values()
            .map(|it| it.revoked.cancelled().boxed());
        first_of(each.collect()).await;
    }
}

/// Resolves with the first of `futures`; never if there are none.
async fn first_of<T>(futures: Vec<BoxFuture<'_, T>>) -> T {
    if futures.is_empty() {
        return std::future::pending().await;
    }
    select_all(futures).await.0
}
