//! Standby copies: the volumes of other nodes, as they were at the last round.
//!
//! ```text
//! .standby/index      the `StandbyIndex`, which says which tree of each copy is complete
//! .standby/ID/inbox   the tree that rounds write to, while the mirror is the complete one
//! .standby/ID/mirror  made equal to the inbox after a round, while the inbox is the complete one
//! ```
//!
//! Each tree is a volume's directory without a record, so one rename promotes it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fs, io};

use prost::Message as _;
use swarm_proto::id::is_id;
use swarm_proto::v1::{StandbyIndex, StoredStandby, Volume};
use swarm_sys::deletion;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use super::directory::{self, DATA, VolumeDir, existing};
use super::{Result, Volumes, cannot, rules};
use crate::copies::{Staged, records};
use crate::error::ContainerError;

const STANDBY: &str = ".standby";
const INDEX: &str = "index";

/// The right to write to the trees of one standby copy.
pub struct StandbyLease {
    /// The ID of the volume.
    pub id: String,
    /// The tree that receives rounds. It has no record.
    pub inbox: Staged,
    /// The other tree.
    pub mirror: Staged,
    /// Cancelled when the copy is promoted or removed. Nothing can be committed from then on.
    pub revoked: CancellationToken,
    _turn: OwnedMutexGuard<()>,
}

/// What becomes of the complete tree of a standby that ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It is deleted.
    Delete,
    /// A superseded copy of the volume, which a restore can still use.
    Supersede,
}

impl Volumes {
    /// Returns the complete standby copies, by volume ID.
    pub fn standbys(&self) -> Result<BTreeMap<String, StoredStandby>> {
        let failed = |error| cannot("cannot read the index of", STANDBY, error);
        let bytes = existing(fs::read(self.dir.join(STANDBY).join(INDEX))).map_err(failed)?;
        let index = StandbyIndex::decode(&*bytes.unwrap_or_default());
        let index = index.map_err(|error| failed(io::Error::other(error)))?;
        let mut copies = BTreeMap::new();
        for (id, copy) in index.copies {
            // A crash may have interrupted a promotion.
            if self
                .tree(&id, copy.in_inbox)
                .contains(DATA)
                .map_err(failed)?
            {
                copies.insert(id, copy);
            }
        }
        Ok(copies)
    }

    /// Returns the IDs of all standby copies, including those before their first round.
    pub fn standby_ids(&self) -> Vec<String> {
        let names = directory::names(&self.dir.join(STANDBY));
        names.filter(|name| is_id(name)).collect()
    }

    /// Waits until nothing else writes to the standby copy of a volume, and creates its trees.
    pub async fn lease_standby(self: &Arc<Self>, id: &str) -> Result<StandbyLease> {
        if !is_id(id) {
            return Err(ContainerError::invalid("the ID of a standby is invalid"));
        }
        let (turn, id) = (self.standby_turn(id).await, id.to_owned());
        self.change(move |volumes| {
            let failed = |error| cannot("cannot create the standby of volume", &id, error);
            let [inbox, mirror] = [true, false].map(|inbox| volumes.tree(&id, inbox));
            if !inbox.has_data() || !mirror.has_data() {
                // An outdated entry must not make a new, empty tree pass for complete.
                volumes.write_standbys(volumes.standbys()?)?;
                inbox
                    .create()
                    .and_then(|()| mirror.create())
                    .map_err(failed)?;
            }
            fs::create_dir_all(inbox.scratch()).map_err(failed)?;
            let revoked = CancellationToken::new();
            volumes.leases.lock().insert(id.clone(), revoked.clone());
            Ok(StandbyLease {
                inbox: inbox.staged(Volume::default()),
                mirror: mirror.staged(Volume::default()),
                id,
                revoked,
                _turn: turn,
            })
        })
        .await
    }

    /// Records all `copies` at once. Their trees are on disk.
    ///
    /// # Errors
    /// Fails, and records none, if a lease has been revoked.
    pub async fn commit_standbys(
        self: &Arc<Self>,
        copies: Vec<(Arc<StandbyLease>, StoredStandby)>,
    ) -> Result<()> {
        self.change(move |volumes| {
            let mut all = volumes.standbys()?;
            for (lease, copy) in &copies {
                let volume = copy.volume.clone().unwrap_or_default();
                rules::check_name(&volume.name)?;
                volumes.note_rehearsal(&volume)?;
                if lease.revoked.is_cancelled() {
                    let why = "the standby has been promoted or removed";
                    return Err(ContainerError::conflict(why));
                }
                all.insert(lease.id.clone(), copy.clone());
            }
            volumes.write_standbys(all)
        })
        .await
    }

    /// Removes a standby copy.
    pub async fn end_standby(self: &Arc<Self>, id: &str, ending: Ending) -> Result<()> {
        self.revoke(id);
        let (turn, id) = (self.standby_turn(id).await, id.to_owned());
        self.change(move |volumes| {
            let _turn = turn;
            let mut all = volumes.standbys()?;
            match (all.remove(&id), ending) {
                (Some(_), Ending::Delete) => volumes.write_standbys(all)?,
                (Some(copy), Ending::Supersede) => {
                    let is_free = |name: &str| volumes.is_unused_name(name);
                    let kept = records::ended_standby(&copy, rules::random_hex(), is_free);
                    volumes.expose(&id, &copy, &kept)?;
                }
                (None, _) => {}
            }
            let dir = VolumeDir::new(&volumes.dir.join(STANDBY), &id);
            let deleted = volumes.delete(&dir);
            deleted.map_err(|error| cannot("cannot delete the standby of volume", &id, error))
        })
        .await
    }

    /// Waits until no round writes to the standby copy. None begins while the result exists.
    pub(super) async fn standby_turn(&self, id: &str) -> OwnedMutexGuard<()> {
        self.locks.lock(&format!("{STANDBY}/{id}")).await
    }

    /// Gives the inbox of a standby copy to a move, if the mirror is complete. `staged` is empty, and
    /// the caller has the copy's turn.
    pub(super) fn lend_inbox(&self, id: &str, staged: &VolumeDir) -> io::Result<()> {
        let copy = self.standbys().unwrap_or_default().remove(id);
        let inbox = self.tree(id, true);
        if copy.is_some_and(|it| !it.in_inbox) && inbox.has_data() {
            staged.remove_remains()?;
            inbox.rename(staged.path())?;
        }
        Ok(())
    }

    /// Turns the complete tree of a copy into `volume`, whose name is free.
    pub(super) fn expose(&self, id: &str, copy: &StoredStandby, volume: &Volume) -> Result<()> {
        self.revoke(id);
        let (from, to) = (self.tree(id, copy.in_inbox), self.directory(&volume.name));
        let renamed = to
            .remove_remains()
            .and_then(|()| from.write(volume))
            .and_then(|()| from.rename(to.path()));
        renamed.map_err(|error| cannot("cannot activate the standby of", &volume.name, error))?;
        self.update_index(volume);
        self.measure_soon(&volume.name);
        deletion::start(vec![to.scratch()]);
        self.write_standbys(self.standbys()?)
    }

    fn revoke(&self, id: &str) {
        if let Some(lease) = self.leases.lock().remove(id) {
            lease.cancel();
        }
    }

    fn write_standbys(&self, copies: BTreeMap<String, StoredStandby>) -> Result<()> {
        let (dir, bytes) = (
            self.dir.join(STANDBY),
            StandbyIndex { copies }.encode_to_vec(),
        );
        let written = directory::create_private_dir(&dir)
            .and_then(|()| directory::replace_file(&dir, INDEX, &bytes));
        self.changed.send_replace(());
        written.map_err(|error| cannot("cannot write the index of", STANDBY, error))
    }

    fn tree(&self, id: &str, is_inbox: bool) -> VolumeDir {
        let name = if is_inbox { "inbox" } else { "mirror" };
        VolumeDir::new(&self.dir.join(STANDBY).join(id), name)
    }
}
