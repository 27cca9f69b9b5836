//! Unmounts a task's root in a process of its own, so that the task's end waits for no disk.
//!
//! Unmounting an overlay syncs the whole file system below it, with the writes of every other
//! workload. The process that drops the last reference waits for that, and meanwhile each `fsync`
//! on that disk is slow, such as those that start the task's replacement. So the shim leaves a
//! process behind, which holds the root until little is unsynced.
//!
//! The mount option `volatile` would skip the sync. But after one failed write-back of any file,
//! it fails the mount, and each `fsync` in the running tasks.

use std::fs::File;
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::Instant;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::SigSet;
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, fork, setsid};
use swarm_sys::writeback::unsynced_bytes;

use super::children::exit_now;
use super::record::{ShimConfig, names};
use super::stdio::null_stdio;
use crate::timing::{UNMOUNT_DELAY_MAX, UNMOUNT_POLL};

/// The host's unsynced bytes up to which an unmount is not put off.
const UNSYNCED_MAX: u64 = 16 << 20;

/// Takes the agent's lock on the runtime's run directory. Without an agent no replacement starts,
/// and a host that shuts down needs its disk back, so an unmount is put off only while it is held.
pub(crate) fn lock_as_agent(run: &Path) -> io::Result<File> {
    let lock = File::open(run)?;
    lock.lock_shared()?;
    Ok(lock)
}

/// What a task's shim needs to leave the unmount to another process.
pub(super) struct LateUnmount {
    host_mounts: File,
    agent_lock: File,
}

impl LateUnmount {
    /// Must run in the host's mount namespace. Returns `None` for a standalone container, whose
    /// next start uses its writable layer again.
    pub fn prepare(config: &ShimConfig) -> Option<Self> {
        if config.standalone {
            return None;
        }
        Some(Self {
            host_mounts: File::open("/proc/self/ns/mnt").ok()?,
            agent_lock: File::open(config.run_dir.parent()?).ok()?,
        })
    }

    /// Starts the process that holds the root of the container in `dir`. It inherits the caller's
    /// descriptors, so the shim must have closed its sockets and its log.
    ///
    /// # Errors
    /// Fails if the root is not mounted, or no process can be created. The caller's exit then
    /// unmounts it.
    pub fn start(self, dir: &Path) -> io::Result<()> {
        let path = dir.join(names::ROOTFS);
        // A remount empties the overlay's cache, which would keep the space of deleted files in use.
        let none = None::<&str>;
        mount(none, &path, none, MsFlags::MS_REMOUNT, none)?;
        let root = File::open(path)?;
        // The agent kills the descendants of a shim that has failed, so this makes an orphan.
        prctl::set_child_subreaper(false)?;
        // SAFETY: the only other thread is that of the fence. The children share no lock with it
        // but the allocator's, which `fork` leaves usable.
        match unsafe { fork() }? {
            ForkResult::Parent { child } => Ok(waitpid(child, None).map(drop)?),
            ForkResult::Child => {
                // SAFETY: the process has one thread.
                if self.leave_shim().is_ok() && matches!(unsafe { fork() }, Ok(ForkResult::Child)) {
                    self.await_cheap_sync();
                    drop(root);
                }
                exit_now(0)
            }
        }
    }

    /// Gives up the shim's session, streams and blocked signals, and its mounts of volumes and secrets.
    fn leave_shim(&self) -> io::Result<()> {
        setsid()?;
        null_stdio()?;
        SigSet::empty().thread_set_mask()?;
        prctl::set_name(c"swarm-unmount")?;
        Ok(setns(&self.host_mounts, CloneFlags::CLONE_NEWNS)?)
    }

    fn await_cheap_sync(self) {
        let begin = Instant::now();
        loop {
            // The first pause lets the shim exit, so that this process has the last reference.
            sleep(UNMOUNT_POLL);
            if unsynced_bytes() <= UNSYNCED_MAX
                || begin.elapsed() >= UNMOUNT_DELAY_MAX
                || self.agent_lock.try_lock().is_ok()
            {
                // The next agent must not wait for the sync.
                let _ = self.agent_lock.unlock();
                return;
            }
        }
    }
}
