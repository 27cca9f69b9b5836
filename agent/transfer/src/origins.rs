//! Lets a point-in-time copy be sent in place of its original, round after round.
//!
//! A receiver knows files by their inode numbers and stamps. Each clone of a tree has new ones, and
//! file systems reuse numbers, so the receiver would compare every file, often with the wrong one.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use swarm_sys::inode::{Stat, Time};

use crate::stamp::{PROCESS, Stamps};
use crate::table::Table;

/// The identities under which the files of a point-in-time copy are sent.
#[derive(Default)]
pub struct Origins {
    /// Sets the numbers apart from those of earlier copies and of other nodes.
    salt: u64,
    /// As in [`Stamps`], at the copy's instant.
    settled_before: Option<Time>,
    /// The originals of a clone's inodes.
    originals: Option<Table<Original, 48>>,
}

#[derive(Serialize, Deserialize)]
struct Original {
    device: u64,
    inode: u64,
    ctime: Time,
}

impl Origins {
    /// For a tree that [`copy`](crate::copy()) keeps up to date. Every file gets a stamp, so 2 s must
    /// pass between the last write before a pass and the first one after it.
    #[must_use]
    pub fn of_copy() -> Self {
        Self {
            salt: rand::random(),
            settled_before: Some(Time {
                seconds: i64::MAX,
                nanos: 0,
            }),
            originals: None,
        }
    }

    /// For a clone that is about to be made. The table is kept in the file `path`.
    pub(crate) fn of_clone(path: &Path, original: &Stamps) -> io::Result<Self> {
        Ok(Self {
            salt: *PROCESS as u64,
            settled_before: original.settled_before,
            originals: Some(Table::open(path, rand::random(), 1024)?),
        })
    }

    /// Notes that `inode` is the clone of `original`.
    pub(crate) fn add(&mut self, inode: u64, original: &Stat) -> io::Result<()> {
        let original = Original {
            device: original.device,
            inode: original.inode,
            ctime: original.ctime,
        };
        self.originals
            .iter_mut()
            .try_for_each(|table| table.insert(inode, &original).map(drop))
    }

    pub(crate) fn stamps(&self) -> Stamps {
        Stamps {
            settled_before: self.settled_before,
        }
    }

    fn original(&self, inode: u64) -> io::Result<Option<Original>> {
        self.originals
            .as_ref()
            .map_or(Ok(None), |table| table.get(inode))
    }

    /// Returns the number by which the receiver knows a non-directory inode.
    pub(crate) fn number(&self, inode: u64) -> io::Result<u64> {
        Ok(self.original(inode)?.map_or(inode, |it| it.inode) ^ self.salt)
    }

    /// Returns the status from which a file's stamp is made.
    pub(crate) fn status(&self, stat: &Stat) -> io::Result<Stat> {
        let mut stat = *stat;
        if let Some(it) = self.original(stat.inode)? {
            (stat.device, stat.inode, stat.ctime) = (it.device, it.inode, it.ctime);
        }
        Ok(stat)
    }
}
