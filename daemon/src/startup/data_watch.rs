//! Watches for mounts over the data directory, and for files that are copied into it.

use std::fs::File;
use std::future::pending;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};

use futures::TryFutureExt as _;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::identity_claim::record;
use crate::node::Node;
use crate::pinned::Pinned;
use crate::settings::Settings;

const MOUNTS: &str = "/proc/self/mountinfo";

/// The data directory as swarmd found it.
pub(super) struct DataWatch {
    dir: PathBuf,
    pinned: Option<Pinned>,
    mount: Option<String>,
}

impl DataWatch {
    /// Must be called before anything in the directory is opened.
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            pinned: Pinned::new(dir),
            mount: mount_of(dir),
        }
    }

    /// Whether swarmd should start again on a directory that was mounted in place of its own. Unlike
    /// a copy, a mount is complete. An empty one must not make a member forget its swarm.
    pub(super) fn is_remounted(&self, node: &Node) -> bool {
        self.pinned.iter().any(Pinned::is_replaced)
            && mount_of(&self.dir).is_some_and(|now| Some(now) != self.mount)
            && (Settings::exist(&self.dir) || node.is_outside_swarm())
    }

    /// Returns once [`Self::is_remounted`] is true. Halts the node after any other replacement.
    pub(super) async fn follow(&self, node: &Node) {
        let unwatched = |error: io::Error| {
            tracing::warn!(%error, "cannot watch the data directory for replacements");
            pending::<io::Result<()>>()
        };
        tokio::select! {
            biased;
            _ = self.follow_mounts(node).or_else(unwatched) => {}
            _ = self.follow_files(node).or_else(unwatched) => {}
        }
    }

    async fn follow_mounts(&self, node: &Node) -> io::Result<()> {
        let mounts = File::open(MOUNTS)?;
        // SAFETY: the file owns its descriptor, which stays open until the file is dropped.
        let mounts = unsafe { AsyncFd::register_with_interest(mounts, Interest::PRIORITY) }?;
        while !self.is_remounted(node) {
            if self.pinned.iter().any(Pinned::is_replaced) {
                node.halt_if_replaced(true).await;
            }
            mounts.ready(Interest::PRIORITY).await?.clear_ready();
        }
        Ok(())
    }

    async fn follow_files(&self, node: &Node) -> io::Result<()> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let entries = AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_MOVE
            | AddWatchFlags::IN_MOVE_SELF;
        inotify.add_watch(&self.dir, entries | AddWatchFlags::IN_MODIFY)?;
        // SAFETY: the descriptor is borrowed, so it stays open for as long as it is registered.
        let readable =
            unsafe { AsyncFd::register_with_interest(inotify.as_fd(), Interest::READABLE) }?;
        let mut is_overwritten = false;
        while !self.is_remounted(node) {
            // Only a member has this directory, and its creation is an event.
            let _ = inotify.add_watch(&self.dir.join("agent"), entries);
            node.halt_if_replaced(is_overwritten).await;
            let events = readable.async_io(Interest::READABLE, |_| Ok(inotify.read_events()?));
            // swarmd replaces this file, and never writes to it in place, as `cp` does.
            is_overwritten = events.await?.iter().any(|event| {
                event.mask.contains(AddWatchFlags::IN_MODIFY)
                    && event.name.iter().any(|name| name == record::FILE)
            });
        }
        Ok(())
    }
}

/// Returns the ID of the mount that holds `dir`.
fn mount_of(dir: &Path) -> Option<String> {
    let dir = File::open(dir).ok()?;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", dir.as_raw_fd())).ok()?;
    info.lines()
        .find_map(|line| line.strip_prefix("mnt_id:"))
        .map(str::to_owned)
}
