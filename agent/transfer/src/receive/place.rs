//! Operations on one name of the copy.

use std::ffi::CStr;
use std::os::fd::BorrowedFd;

use swarm_sys::inode::{Kind, Stat};
use swarm_sys::metadata::Handle;

use crate::error::{Context, Result};
use crate::tree::{self, if_present};

/// A name in an open directory of the copy.
#[derive(Clone, Copy)]
pub struct Place<'a> {
    pub dir: BorrowedFd<'a>,
    pub name: &'a CStr,
    pub path: &'a [u8],
}

impl<'a> Place<'a> {
    pub fn handle(self) -> Handle<'a> {
        Handle::at(self.dir, self.name)
    }

    pub fn stat(self) -> Result<Option<Stat>> {
        if_present(self.handle().stat()).on("inspect", self.path)
    }

    /// Returns whether the entry, whose status is `stat`, is of this kind.
    pub fn is(self, kind: &Kind, stat: &Stat) -> Result<bool> {
        Ok(Kind::at(self.dir, self.name, stat).on("inspect", self.path)? == *kind)
    }

    pub fn remove(self) -> Result<()> {
        tree::remove(self.dir, self.name, self.path)
    }

    /// Creates the entry, in place of `existing`.
    pub fn create(self, kind: &Kind, existing: Option<Stat>) -> Result<()> {
        if existing.is_some() {
            self.remove()?;
        }
        kind.create(self.dir, self.name).on("create", self.path)
    }
}
