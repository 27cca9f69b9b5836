//! Holds a directory still while it is backed up: containers that mount it cannot start or
//! receive files, and running ones can be paused.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use swarm_sys::owner::Owner;
use tokio::sync::{RwLock, RwLockReadGuard, watch};
use tokio::time::timeout;

use super::OciRuntime;
use crate::standalone::StandaloneRuntime as _;
use crate::timing::HOLD_TIMEOUT;
use crate::watchdog::Watchdog;
use crate::{ContainerState, Runtime as _, RuntimeError};

/// The runtime's state for holds.
#[derive(Default)]
pub(super) struct Holds {
    /// The held directories.
    dirs: watch::Sender<BTreeSet<PathBuf>>,
    /// The containers that a hold has reserved. A container may mount several held directories.
    reserved: watch::Sender<BTreeSet<Owner>>,
    /// Each start has a read lock, so the write lock waits for the starts in progress.
    starts: RwLock<()>,
    /// The container of each `docker cp` that is writing.
    uploads: watch::Sender<Vec<Owner>>,
    /// The containers that holds have paused.
    pub paused: watch::Sender<BTreeSet<Owner>>,
}

/// A `docker cp` into a container. No directory that the container mounts is held while it exists.
pub(super) struct Upload {
    uploads: watch::Sender<Vec<Owner>>,
    owner: Owner,
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.uploads.send_modify(|owners| {
            if let Some(at) = owners.iter().position(|owner| *owner == self.owner) {
                owners.swap_remove(at);
            }
        });
    }
}

/// Held directories. Dropping it lets containers start, and resumes those that are still paused.
pub struct Hold<'a> {
    runtime: &'a OciRuntime,
    watchdog: Option<Watchdog>,
    dirs: BTreeSet<PathBuf>,
    /// The containers that this hold has paused.
    paused: BTreeSet<Owner>,
}

/// The exclusive right to pause some containers, or to run a backup's commands in them.
pub struct Reservation<'a> {
    holds: &'a Holds,
    owners: BTreeSet<Owner>,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.holds
            .reserved
            .send_modify(|all| all.retain(|owner| !self.owners.contains(owner)));
    }
}

/// Waits until `all` has none of `wanted`, and then adds them in one step.
async fn acquire<T: Ord + Clone>(all: &watch::Sender<BTreeSet<T>>, wanted: &BTreeSet<T>) {
    let mut changes = all.subscribe();
    let add = |all: &mut BTreeSet<T>| {
        let is_free = all.is_disjoint(wanted);
        if is_free {
            all.extend(wanted.iter().cloned());
        }
        is_free
    };
    while !all.send_if_modified(add) {
        // The sender is borrowed, so this cannot fail.
        let _ = changes.changed().await;
    }
}

impl OciRuntime {
    /// Waits for any other hold of `dirs` to end, then delays the start of containers that mount one
    /// of them or a path below it.
    ///
    /// # Errors
    /// Fails if a start or an upload that has already begun does not finish.
    pub async fn hold(&self, dirs: &BTreeSet<PathBuf>) -> Result<Hold<'_>, RuntimeError> {
        acquire(&self.holds.dirs, dirs).await;
        let hold = Hold {
            runtime: self,
            watchdog: None,
            dirs: dirs.clone(),
            paused: BTreeSet::new(),
        };
        let busy = |why| RuntimeError::Conflict(format!("{why}; try again"));
        let started = timeout(HOLD_TIMEOUT, self.holds.starts.write()).await;
        drop(started.map_err(|_| busy("a container on this node is still starting"))?);
        let (mut mounting, mut uploads) = (BTreeSet::new(), self.holds.uploads.subscribe());
        for dir in dirs {
            mounting.extend(self.mounting(dir).await?);
        }
        let ended = uploads.wait_for(|owners| !owners.iter().any(|owner| mounting.contains(owner)));
        match timeout(HOLD_TIMEOUT, ended).await {
            Ok(_) => Ok(hold),
            Err(_) => Err(busy(
                "files are being copied into a container that mounts the volume",
            )),
        }
    }

    /// Waits until no other backup has reserved any of these containers, and reserves them.
    pub async fn reserve(&self, owners: BTreeSet<Owner>) -> Reservation<'_> {
        let holds = &self.holds;
        acquire(&holds.reserved, &owners).await;
        Reservation { holds, owners }
    }

    /// Returns the running containers that mount `dir` or a path below it, with their PIDs.
    ///
    /// # Errors
    /// Fails if the containers cannot be listed.
    pub async fn running_on(&self, dir: &Path) -> Result<BTreeMap<Owner, i32>, RuntimeError> {
        let mounting = self.mounting(dir).await?;
        let all = self.list().await?.into_iter();
        let running = all.filter_map(|container| match container.state {
            ContainerState::Running { pid } => Some((container.owner, pid)),
            _ => None,
        });
        Ok(running
            .filter(|(owner, _)| mounting.contains(owner))
            .collect())
    }

    async fn mounting(&self, dir: &Path) -> Result<BTreeSet<Owner>, RuntimeError> {
        let mut sources = self.bind_sources().await?;
        sources.retain(|_, paths| paths.iter().any(|path| path.starts_with(dir)));
        Ok(sources.into_keys().collect())
    }

    /// Waits until the container mounts no held directory. Keep the result while writing to it.
    pub(super) async fn admit_upload(&self, owner: &Owner) -> Result<Upload, RuntimeError> {
        let _admitted = self.admit(owner).await?;
        let uploads = self.holds.uploads.clone();
        uploads.send_modify(|owners| owners.push(owner.clone()));
        let owner = owner.clone();
        Ok(Upload { uploads, owner })
    }

    /// Waits until the container mounts no held directory. Keep the guard while starting it.
    pub(super) async fn admit(
        &self,
        owner: &Owner,
    ) -> Result<RwLockReadGuard<'_, ()>, RuntimeError> {
        let mut held = self.holds.dirs.subscribe();
        loop {
            let starting = self.holds.starts.read().await;
            let (dirs, mut is_held) = (held.borrow_and_update().clone(), false);
            for dir in &dirs {
                is_held |= self.mounting(dir).await?.contains(owner);
            }
            if !is_held {
                return Ok(starting);
            }
            drop(starting);
            // The sender is part of `self`, so this cannot fail.
            let _ = held.changed().await;
        }
    }
}

impl Hold<'_> {
    /// Pauses these containers and suspends their health checks. They resume even if this process
    /// is killed. Call it once, with a [`Reservation`] on them, and do not cancel it.
    ///
    /// # Errors
    /// Fails if a container cannot be paused; others may then be paused already.
    pub async fn pause(&mut self, owners: BTreeSet<Owner>) -> Result<(), RuntimeError> {
        if owners.is_empty() {
            return Ok(());
        }
        let runtime = self.runtime;
        let groups = owners.iter().map(|owner| runtime.cgroup(owner));
        self.watchdog = Some(Watchdog::start(&runtime.shims, groups)?);
        self.paused.clone_from(&owners);
        runtime
            .holds
            .paused
            .send_modify(|all| all.extend(owners.iter().cloned()));
        for owner in &owners {
            runtime.pause(owner).await?;
        }
        Ok(())
    }

    /// Resumes the paused containers. Starts stay delayed until the hold is dropped.
    pub async fn resume(&mut self) {
        let mut is_done = true;
        for owner in &self.paused {
            is_done &= self.runtime.thaw(owner).await.is_ok();
        }
        // After a failure, dropping the watchdog makes it try again.
        if let Some(watchdog) = self.watchdog.take().filter(|_| is_done) {
            watchdog.dismiss().await;
        }
        self.forget_paused();
    }

    fn forget_paused(&mut self) {
        let (holds, own) = (&self.runtime.holds, std::mem::take(&mut self.paused));
        holds
            .paused
            .send_modify(|all| all.retain(|owner| !own.contains(owner)));
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.forget_paused();
        self.runtime
            .holds
            .dirs
            .send_modify(|all| all.retain(|dir| !self.dirs.contains(dir)));
    }
}
