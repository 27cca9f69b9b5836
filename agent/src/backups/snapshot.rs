//! A temporary copy of a volume at one point in time, so that containers are paused only while the
//! copy is completed, and not while it is archived.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use swarm_space::{Room, Shortage};
use swarm_sys::deletion;
use swarm_sys::metadata::Handle;
use swarm_transfer::{Control, Error, FileSystem, Lifetime, Mode, Origins, Pass, Usage};
use tokio::time::{Instant, sleep};

use crate::timing::{BACKUP_HEARTBEAT, BACKUP_IDLE_MAX, QUIET_IDLE_MAX};

/// The size in bytes up to which a volume is read about as fast as it is copied.
pub(super) const SMALL_VOLUME: u64 = 32 << 20;
/// The volume's size divided by this number must stay free, for what the containers write meanwhile.
const MARGIN_DIVISOR: u64 = 10;
/// The time that each inode adds to the limit for a step without progress: some walks report none.
const IDLE_PER_INODE: Duration = Duration::from_micros(100);

/// Why there is no copy.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoSnapshot {
    /// Holds what is lacking, and the remedy.
    #[error("the node has no room for a temporary copy: {0}")]
    NoRoom(String),
    #[error(
        "its file system is not suited to point-in-time copies; put the volume on XFS, Btrfs, ext4 or F2FS"
    )]
    Unsupported,
    #[error("a temporary copy failed: {0}")]
    Failed(String),
}

impl From<Error> for NoSnapshot {
    fn from(error: Error) -> Self {
        match error {
            Error::NoSpace { detail } => Self::NoRoom(detail),
            other => Self::Failed(other.to_string()),
        }
    }
}

impl From<Shortage> for NoSnapshot {
    fn from(shortage: Shortage) -> Self {
        Self::NoRoom(shortage.to_string())
    }
}

impl From<io::Error> for NoSnapshot {
    fn from(error: io::Error) -> Self {
        Shortage::of(&error).map_or_else(|| Self::Failed(error.to_string()), Self::from)
    }
}

/// What the copy is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A backup, which reads all of the copy once.
    Backup,
    /// A round of a standby, which must read only the files that have changed since the last one.
    Standby,
}

/// How the copy is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    /// All files are cloned during the pause.
    Reflinks,
    /// The files are copied while they are in use, and those that change again during the pause.
    Passes,
}

impl Method {
    /// Chooses the method from what the volume's file system can do; `None` if neither is suitable.
    fn choose(purpose: Purpose, can_clone: bool, tracks_writes: bool) -> Option<Self> {
        if can_clone && (tracks_writes || purpose == Purpose::Backup) {
            Some(Self::Reflinks)
        } else {
            tracks_writes.then_some(Self::Passes)
        }
    }

    /// Checks that a copy of a tree with this usage leaves enough of `room` to the containers.
    fn check_room(self, usage: Usage, room: Room) -> Result<(), NoSnapshot> {
        let copied = if self == Self::Passes { usage.bytes } else { 0 };
        let bytes = copied.saturating_add(usage.bytes / MARGIN_DIVISOR);
        room.lack(bytes, usage.inodes)
            .map_or(Ok(()), |lack| Err(lack.into()))
    }
}

/// What the threads that make the copy share. The last one to drop it deletes the copy.
struct Files {
    volume: PathBuf,
    /// Holds the copy and its scratch directory.
    dir: PathBuf,
    control: Control,
    is_deleted: bool,
}

impl Files {
    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn scratch(&self) -> PathBuf {
        self.dir.join("scratch")
    }

    /// Creates the directory, and chooses the method. Also returns the volume's number of inodes.
    fn create(&self, purpose: Purpose) -> Result<(Method, u64), NoSnapshot> {
        DirBuilder::new().mode(0o700).create(&self.dir)?;
        // The copy must not inherit an ACL. Usually there is none to remove.
        let _ =
            Handle::Open(File::open(&self.dir)?.as_fd()).remove_xattr(c"system.posix_acl_default");
        let can_clone = swarm_transfer::can_clone(&self.volume, &self.dir);
        let tracks_writes = FileSystem::of(File::open(&self.volume)?)?.tracks_writes();
        let method = Method::choose(purpose, can_clone, tracks_writes);
        let method = method.ok_or(NoSnapshot::Unsupported)?;
        let usage = swarm_transfer::measure(&self.volume)?;
        method.check_room(usage, Room::at(&self.dir))?;
        Ok((method, usage.inodes))
    }

    fn pass(&self, mode: Mode) -> Result<Pass, NoSnapshot> {
        let (to, scratch, lifetime) = (self.data(), self.scratch(), Lifetime::Temporary);
        Ok(swarm_transfer::copy(
            &self.volume,
            &to,
            &scratch,
            mode,
            lifetime,
            &self.control,
            &|_, _| {},
        )?)
    }

    fn compact(&self) -> Result<(), NoSnapshot> {
        let (data, scratch) = (self.data(), self.scratch());
        Ok(swarm_transfer::compact(
            &data,
            &scratch,
            Lifetime::Temporary,
        )?)
    }

    /// Writes the volume's dirty pages to disk, which cloning would otherwise do during the pause.
    fn sync(&self) -> Result<(), NoSnapshot> {
        let volume = File::open(&self.volume)?;
        // The first error may be an old one of another file, and is reported only once.
        let sync = || nix::unistd::syncfs(&volume);
        Ok(sync().or_else(|_| sync()).map_err(io::Error::from)?)
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if !self.is_deleted {
            deletion::start(vec![self.dir.clone()]);
        }
    }
}

/// A copy in the making. Dropping it stops the work and deletes the copy.
pub(crate) struct Snapshot {
    files: Arc<Files>,
    origins: Arc<Origins>,
    method: Method,
    inodes: u64,
    /// The volume's size in bytes.
    size: u64,
    /// Runs from 0 to `size` while the copy is made, and starts again if there is more to do.
    progress: Arc<AtomicU64>,
}

/// Stops a thread whose result is no longer awaited.
struct StopOnDrop<'a>(Option<&'a Control>);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(control) = self.0 {
            control.stop();
        }
    }
}

impl Snapshot {
    /// Does what can be done while the directory `volume` is in use. Keeps the copy in `dir`, which
    /// it creates.
    pub(super) async fn begin(
        purpose: Purpose,
        volume: &Path,
        dir: PathBuf,
        size: u64,
        progress: Arc<AtomicU64>,
    ) -> Result<Self, NoSnapshot> {
        let files = Files {
            volume: volume.to_owned(),
            dir,
            control: Control::default(),
            is_deleted: false,
        };
        let mut snapshot = Self {
            files: Arc::new(files),
            origins: Arc::new(Origins::of_copy()),
            method: Method::Passes,
            inodes: 0,
            size,
            progress,
        };
        let create = move |files: &Files| files.create(purpose);
        (snapshot.method, snapshot.inodes) = snapshot.run(BACKUP_IDLE_MAX, create).await?;
        if snapshot.method == Method::Reflinks {
            snapshot.run(BACKUP_IDLE_MAX, Files::sync).await?;
            return Ok(snapshot);
        }
        snapshot.catch_up().await
    }

    /// Whether [`Self::catch_up`] can continue the copy after it was completed.
    pub fn is_reusable(&self) -> bool {
        self.method == Method::Passes
    }

    /// Copies the files that have changed, while they are in use.
    pub(super) async fn catch_up(self) -> Result<Self, NoSnapshot> {
        self.run(BACKUP_IDLE_MAX, Files::compact).await?;
        let mut rounds = Vec::new();
        while !swarm_transfer::has_caught_up(&rounds) {
            let pass = self.run(BACKUP_IDLE_MAX, |files| files.pass(Mode::Live));
            rounds.push(pass.await?);
        }
        Ok(self)
    }

    /// Returns the directory of a completed copy, and the origins of its files.
    pub fn tree(&self) -> (PathBuf, Arc<Origins>) {
        (self.files.data(), self.origins.clone())
    }

    /// Does the last work before the pause.
    pub(super) async fn settle(self) -> Result<Self, NoSnapshot> {
        if self.method == Method::Reflinks {
            self.run(BACKUP_IDLE_MAX, Files::sync).await?;
        }
        Ok(self)
    }

    /// Makes the copy equal to the volume, to which nothing may write meanwhile. Returns it with its
    /// open root.
    pub(super) async fn complete(mut self) -> Result<(Self, OwnedFd), NoSnapshot> {
        let method = self.method;
        let complete = move |files: &Files| {
            let Files {
                volume, control, ..
            } = files;
            let (to, scratch) = (files.data(), files.scratch());
            let cloned = match method {
                Method::Reflinks => {
                    Some(swarm_transfer::clone_tree(volume, &to, &scratch, control)?)
                }
                Method::Passes => files.pass(Mode::Final).map(|_| None)?,
            };
            Ok((OwnedFd::from(File::open(to)?), cloned))
        };
        let (root, cloned) = self.run(QUIET_IDLE_MAX, complete).await?;
        self.origins = cloned.map_or(self.origins, Arc::new);
        Ok((self, root))
    }

    /// Returns a future that resolves when only the disk's reserve is left, of bytes or of inodes,
    /// so that the containers need the copy's space.
    pub fn crowds_out(&self) -> impl Future<Output = Shortage> + Send + use<> {
        let dir = self.files.dir.clone();
        async move {
            loop {
                sleep(BACKUP_HEARTBEAT).await;
                let dir = dir.clone();
                let room = tokio::task::spawn_blocking(move || Room::at(&dir)).await;
                if let Some(shortage) = room.ok().and_then(|room| room.exhausted()) {
                    return shortage;
                }
            }
        }
    }

    /// Deletes the copy, and waits a little, so that the next backup finds its space free.
    pub async fn delete(self) {
        if let Some(mut files) = Arc::into_inner(self.files) {
            files.is_deleted = true;
            // A failure is logged, and the next start tries again.
            let _ = deletion::delete(files.dir.clone()).await;
        }
    }

    /// Runs `work` on a blocking thread. Gives up if it makes no progress for `idle_max`, plus an
    /// allowance for each inode.
    async fn run<T: Send + 'static>(
        &self,
        idle_max: Duration,
        work: impl FnOnce(&Files) -> Result<T, NoSnapshot> + Send + 'static,
    ) -> Result<T, NoSnapshot> {
        let (files, control) = (self.files.clone(), &self.files.control);
        let idle_max = idle_max + IDLE_PER_INODE * u32::try_from(self.inodes).unwrap_or(u32::MAX);
        let mut stop = StopOnDrop(Some(control));
        let mut working = tokio::task::spawn_blocking(move || work(&files));
        let (mut done, mut since) = (control.work(), Instant::now());
        loop {
            if let Ok(ended) = tokio::time::timeout(BACKUP_HEARTBEAT / 2, &mut working).await {
                stop.0.take();
                return ended.map_err(io::Error::other)?;
            }
            if control.work() != done {
                (done, since) = (control.work(), Instant::now());
                self.progress
                    .store(done % self.size.max(1), Ordering::Relaxed);
            } else if since.elapsed() >= idle_max {
                let why = format!("it made no progress for {idle_max:.0?}; check the node's disk");
                return Err(NoSnapshot::Failed(why));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_needs_its_own_space_and_a_margin_but_a_clone_only_the_margin() {
        let usage = Usage {
            bytes: 1000,
            inodes: 5,
        };
        let fits = |method: Method, bytes, inodes| {
            method
                .check_room(
                    usage,
                    Room {
                        bytes,
                        inodes,
                        reserve: 0,
                    },
                )
                .is_ok()
        };
        assert!(fits(Method::Passes, 1100, 5) && !fits(Method::Passes, 1099, 5));
        assert!(fits(Method::Reflinks, 100, 5) && !fits(Method::Reflinks, 99, 5));
        assert!(!fits(Method::Reflinks, 100, 4));
    }

    #[test]
    fn a_standby_needs_tracked_writes_even_with_reflinks() {
        use Method::{Passes, Reflinks};
        for (can_clone, tracks_writes, for_backup, for_standby) in [
            (true, true, Some(Reflinks), Some(Reflinks)),
            (true, false, Some(Reflinks), None),
            (false, true, Some(Passes), Some(Passes)),
            (false, false, None, None),
        ] {
            let choose = |purpose| Method::choose(purpose, can_clone, tracks_writes);
            assert_eq!(choose(Purpose::Backup), for_backup);
            assert_eq!(choose(Purpose::Standby), for_standby);
        }
    }
}
