//! The standby copies of one machine: two trees of records each, of which one is complete.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use swarm_agent::volumes::{
    Mode, NoCapture, Pass, Snapshots, StandbyStore, StandbyTrees, TransferError,
};
use swarm_engine::copies::{Staged, VolumeCopies as _};
use swarm_engine::tasks::volumes::TaskVolumes as _;
use swarm_engine::{ContainerError, Ending};
use swarm_identity::net::BoxStream;
use swarm_proto::v1::{MovedVolume, PromotedCopy, StandbyRound, StoredStandby, Volume, VolumeRole};
use tokio::sync::OwnedMutexGuard;

use super::store::{Contents, SimVolumes};
use super::transfer::failed;
use super::{content, transfer};
use crate::units::MILLI;
use crate::{check, world};

/// The directories of the two trees.
const INBOX: &str = "/inbox";
const MIRROR: &str = "/mirror";
/// What a tree has beyond its records while it is being patched. No task writes this record.
const TORN: u64 = u64::MAX;
/// The time for which a tree is torn, in nanoseconds.
const PATCH_DURATION: u64 = 40 * MILLI;
const NO_ROOM: &str = "the disk has no room for a second tree of this size";
const REVOKED: &str = "the standby has been promoted or removed";

#[derive(Clone, Debug, Default)]
struct Tree {
    records: Vec<u64>,
    /// The disk has room for only one such tree.
    is_bulky: bool,
}

/// One standby copy.
#[derive(Debug, Default)]
pub struct SimStandby {
    /// Absent before the first round.
    pub stored: Option<StoredStandby>,
    inbox: Tree,
    mirror: Tree,
    /// Identifies the lease that may write to the trees.
    lease: Option<String>,
}

impl SimStandby {
    /// Returns the entry of a complete copy, and its records.
    pub fn complete(&self) -> Option<(&StoredStandby, &Vec<u64>)> {
        let stored = self.stored.as_ref()?;
        let tree = if stored.in_inbox {
            &self.inbox
        } else {
            &self.mirror
        };
        Some((stored, &tree.records))
    }

    fn tree(&mut self, is_inbox: bool) -> &mut Tree {
        if is_inbox {
            &mut self.inbox
        } else {
            &mut self.mirror
        }
    }
}

/// Returns the volume ID of the standby that has this tree, and whether that is its inbox.
pub fn tree_at(path: &Path) -> Option<(&str, bool)> {
    let (parent, id) = path.to_str()?.rsplit_once('/')?;
    [INBOX, MIRROR]
        .contains(&parent)
        .then_some((id, parent == INBOX))
}

/// Writes a received pass into a tree, and returns the number of records that it lacked.
pub async fn receive(
    store: &SimVolumes,
    (id, is_inbox): (&str, bool),
    records: Vec<u64>,
) -> Result<u64, String> {
    let is_bulky = store.contents().is_crowded;
    patch(store, id, is_inbox, Tree { records, is_bulky }).await
}

/// Changes a tree in place, so that it is neither the old nor the new one for a while.
async fn patch(store: &SimVolumes, id: &str, is_inbox: bool, new: Tree) -> Result<u64, String> {
    let write = |records: Vec<u64>| {
        let mut contents = store.contents();
        let standby = contents.standbys.get_mut(id).ok_or(REVOKED)?;
        if new.is_bulky && standby.tree(!is_inbox).is_bulky {
            return Err(NO_ROOM);
        }
        let is_bulky = new.is_bulky;
        let old = std::mem::replace(standby.tree(is_inbox), Tree { records, is_bulky });
        content::check_whole(store.host, standby).unwrap_or_else(check::report_violation);
        Ok(old)
    };
    let present = {
        let mut contents = store.contents();
        let standby = contents.standbys.get_mut(id).ok_or(REVOKED)?;
        standby.tree(is_inbox).clone()
    };
    if (&present.records, present.is_bulky) == (&new.records, new.is_bulky) {
        return Ok(0);
    }
    write([&new.records[..], &[TORN]].concat())?;
    world::sleep(PATCH_DURATION).await;
    write(new.records.clone())?;
    Ok(new.records.len().abs_diff(present.records.len()).max(1) as u64)
}

/// The standbys of one process.
pub struct SimStandbys {
    store: Arc<SimVolumes>,
    /// Held by whatever writes to a copy, by volume ID.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl SimStandbys {
    /// Gives the loops of standbys access to `store`.
    pub fn shared(store: Arc<SimVolumes>) -> Arc<dyn StandbyStore> {
        let turns = Mutex::default();
        Arc::new(Self { store, turns })
    }

    async fn turn(&self, id: &str) -> OwnedMutexGuard<()> {
        let turn = Arc::clone(self.turns.lock().entry(id.to_owned()).or_default());
        turn.lock_owned().await
    }
}

#[async_trait::async_trait]
impl StandbyStore for SimStandbys {
    fn record(&self, name: &str) -> Option<Volume> {
        self.store.find(name)
    }

    fn snapshots(&self) -> Box<dyn Snapshots> {
        Box::new(SimSnapshots {
            store: Arc::clone(&self.store),
            by_id: BTreeMap::new(),
        })
    }

    async fn note_round(&self, sent: Volume) -> Result<(), ContainerError> {
        let noting = self.store.change(|contents| {
            current(contents, &sent.name, &sent.id())?;
            contents.copy(&sent.name)?.volume.standby_serial = sent.serial;
            Ok(())
        });
        noting.await
    }

    fn standbys(&self) -> Result<BTreeMap<String, StoredStandby>, ContainerError> {
        Ok(self.store.contents().stored_standbys())
    }

    fn standby_ids(&self) -> Vec<String> {
        self.store.contents().standbys.keys().cloned().collect()
    }

    async fn lease(&self, ids: &[String]) -> Result<Arc<dyn StandbyTrees>, ContainerError> {
        let (lease, mut turns) = (self.store.new_identity(), Vec::new());
        for id in ids {
            turns.push(self.turn(id).await);
            let leasing = self.store.change(|contents| {
                contents.standbys.entry(id.clone()).or_default().lease = Some(lease.clone());
                Ok(())
            });
            leasing.await?;
        }
        Ok(Arc::new(SimTrees {
            store: Arc::clone(&self.store),
            ids: ids.to_vec(),
            lease,
            _turns: turns,
        }))
    }

    async fn promote(&self, _: &str, ids: &[String]) -> Result<(), ContainerError> {
        let standbys = self.standbys()?;
        let copies = ids.iter().filter_map(|id| {
            Some(PromotedCopy {
                name: standbys.get(id)?.volume.as_ref()?.name.clone(),
                volume_id: id.clone(),
                ..PromotedCopy::default()
            })
        });
        self.store.promote_copies(&Vec::from_iter(copies)).await
    }

    async fn end(&self, id: &str, ending: Ending) -> Result<(), ContainerError> {
        let revoking = self.store.change(|contents| {
            if let Some(standby) = contents.standbys.get_mut(id) {
                standby.lease = None;
            }
            Ok(())
        });
        revoking.await?;
        let _turn = self.turn(id).await;
        let ending = self.store.change(|contents| {
            self.store.end_standby(contents, id, ending);
            Ok(())
        });
        ending.await
    }
}

/// Fails unless the node has the newest data of the volume.
fn current(contents: &mut Contents, name: &str, id: &str) -> Result<(), String> {
    let volume = &contents.copy(name)?.volume;
    if volume.id() == id && matches!(volume.role(), VolumeRole::Active | VolumeRole::Moving) {
        Ok(())
    } else {
        Err(format!("volume {name} is leaving its node, or is missing"))
    }
}

struct SimSnapshots {
    store: Arc<SimVolumes>,
    by_id: BTreeMap<String, Vec<u64>>,
}

#[async_trait::async_trait]
impl Snapshots for SimSnapshots {
    async fn capture(
        &mut self,
        volumes: &[MovedVolume],
    ) -> Result<(StandbyRound, Duration), NoCapture> {
        let mut round = StandbyRound::default();
        let capturing = self.store.change(|contents| {
            for MovedVolume { name, id, .. } in volumes {
                current(contents, name, id)?;
                let copy = contents.numbered(name)?;
                content::captured(&copy);
                round.volumes.push(copy.volume);
                self.by_id.insert(id.clone(), copy.records);
            }
            round.time = Some(SystemTime::now().into());
            Ok(())
        });
        capturing
            .await
            .map_err(|error| NoCapture::Failed(error.message))?;
        Ok((round, Duration::ZERO))
    }

    async fn send(&self, id: &str, peer: BoxStream) -> Result<(Pass, BoxStream), TransferError> {
        transfer::send_records(&self.by_id[id], Mode::Final, peer).await
    }

    fn keep_reusable(&mut self) {
        self.by_id.clear();
    }

    fn crowds_out(&self) -> BoxFuture<'static, String> {
        std::future::pending().boxed()
    }
}

struct SimTrees {
    store: Arc<SimVolumes>,
    ids: Vec<String>,
    lease: String,
    _turns: Vec<OwnedMutexGuard<()>>,
}

impl SimTrees {
    fn leased<'a>(
        &self,
        contents: &'a mut Contents,
        id: &str,
    ) -> Result<&'a mut SimStandby, String> {
        let standby = contents.standbys.get_mut(id);
        let standby = standby.filter(|it| it.lease.as_ref() == Some(&self.lease));
        standby.ok_or_else(|| REVOKED.to_owned())
    }

    fn is_revoked(&self) -> bool {
        let contents = &mut *self.store.contents();
        self.ids.iter().any(|id| self.leased(contents, id).is_err())
    }
}

fn staged(tree: &str, id: &str) -> Staged {
    Staged {
        volume: Volume::default(),
        data: Path::new(tree).join(id),
        scratch: PathBuf::new(),
    }
}

#[async_trait::async_trait]
impl StandbyTrees for SimTrees {
    fn inbox(&self, id: &str) -> Result<Staged, TransferError> {
        Ok(staged(INBOX, id))
    }

    async fn mirror_as_inbox(&self, id: &str) -> Result<Staged, TransferError> {
        Ok(staged(MIRROR, id))
    }

    async fn update_mirror(&self, id: &str) -> Result<(), TransferError> {
        let inbox = self
            .leased(&mut self.store.contents(), id)
            .map(|it| it.inbox.clone());
        let inbox = inbox.map_err(failed)?;
        patch(&self.store, id, false, inbox)
            .await
            .map(drop)
            .map_err(failed)
    }

    async fn commit(&self, copies: BTreeMap<String, StoredStandby>) -> Result<(), TransferError> {
        let committing = self.store.change(|contents| {
            for id in copies.keys() {
                self.leased(contents, id)?;
            }
            for (id, copy) in copies {
                let standby = self.leased(contents, &id)?;
                let before = standby.complete().map(|(_, records)| records.clone());
                standby.stored = Some(copy);
                content::check_committed(
                    self.store.host,
                    &self.ids,
                    before.unwrap_or_default(),
                    standby,
                )
                .unwrap_or_else(check::report_violation);
            }
            Ok(())
        });
        committing.await.map_err(failed)
    }

    async fn revoked(&self) {
        let mut changes = self.store.changes();
        while !self.is_revoked() && changes.changed().await.is_ok() {}
    }
}
