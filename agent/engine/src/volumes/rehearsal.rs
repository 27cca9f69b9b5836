//! Keeps a rehearsal's volumes from outliving it.
//!
//! A worker is not told that its swarm is a rehearsal. So the first marked volume that it gets creates
//! the file `.rehearsal`, which exists until the node has left. The file lists the IDs of the volumes
//! that were marked already: release 0.5.0 could leave the mark on real data.

use std::fs;
use std::sync::Arc;

use swarm_proto::v1::Volume;

use super::directory::{self, existing};
use super::{Result, Volumes, cannot, rules};
use crate::copies::records;

const FILE: &str = ".rehearsal";

impl Volumes {
    /// Records that the node is in a rehearsal, if `new` is marked. Call it before `new` is stored.
    pub(super) fn note_rehearsal(&self, new: &Volume) -> Result<()> {
        if !new.rehearsal || self.dir.join(FILE).exists() {
            return Ok(());
        }
        let earlier = String::from_iter(self.marked().map(|it| it.id() + "\n"));
        let written = directory::create_private_dir(&self.dir)
            .and_then(|()| directory::replace_file(&self.dir, FILE, earlier.as_bytes()));
        written.map_err(|error| cannot("cannot write", FILE, error))
    }

    /// Removes the mark from a volume that a real swarm's task uses.
    pub async fn unmark(self: &Arc<Self>, name: &str) -> Result<()> {
        if !self.last_known(name).is_some_and(|it| it.rehearsal) {
            return Ok(());
        }
        let name = name.to_owned();
        self.change(move |volumes| {
            volumes.record(&Volume {
                rehearsal: false,
                ..volumes.get(&name)?
            })
        })
        .await
    }

    /// Returns the volumes and staged copies of the rehearsal that the node is in, or has just left.
    pub fn rehearsed(&self) -> Result<Vec<Volume>> {
        let earlier = existing(fs::read_to_string(self.dir.join(FILE)));
        let Some(earlier) = earlier.map_err(|error| cannot("cannot read", FILE, error))? else {
            return Ok(Vec::new());
        };
        let is_earlier =
            |it: &Volume| earlier.contains(&it.id()) || earlier.contains(&records::copy_of(it));
        Ok(self.marked().filter(|it| !is_earlier(it)).collect())
    }

    /// Ends the rehearsal: deletes its staged copies, and renames those of its volumes that remain.
    /// Returns their old and new names.
    pub async fn end_rehearsal(self: &Arc<Self>) -> Result<Vec<(String, String)>> {
        self.change(|volumes| {
            let mut kept = Vec::new();
            for Volume { name, identity, .. } in volumes.rehearsed()? {
                let staged = volumes.staging_directory(&name).read();
                if staged.is_ok_and(|it| it.is_some_and(|it| it.identity == identity)) {
                    volumes.delete_staged(&name)?;
                }
                if let Some(volume) = volumes.read(&name)?.filter(|it| it.identity == identity) {
                    let is_free = |name: &str| volumes.is_unused_name(name);
                    let remains = records::rehearsed(&volume, rules::random_hex(), is_free);
                    volumes.rename(&name, &remains)?;
                    kept.push((name, remains.name));
                }
            }
            let removed = existing(fs::remove_file(volumes.dir.join(FILE)));
            let synced =
                removed.and_then(|it| it.map_or(Ok(()), |()| directory::sync(&volumes.dir)));
            synced.map_err(|error| cannot("cannot remove", FILE, error))?;
            Ok(kept)
        })
        .await
    }

    fn marked(&self) -> impl Iterator<Item = Volume> {
        let staged = self.staged().into_iter().map(|it| it.volume);
        self.all()
            .into_iter()
            .chain(staged)
            .filter(|it| it.rehearsal)
    }
}
