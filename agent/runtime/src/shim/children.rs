//! Forking and reaping of child processes in a single-threaded shim.

use std::fs::File;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::Mode;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use super::error::{ShimError, syscall_cannot};

/// Makes this process a child subreaper, blocks termination signals, and returns a signalfd for
/// SIGCHLD. Also resets the umask to 022, so that neither the shim nor the container inherits
/// swarmd's.
pub(crate) fn become_reaper() -> Result<SignalFd, ShimError> {
    nix::sys::stat::umask(Mode::from_bits_truncate(0o022));
    let failed = syscall_cannot("set up signal handling");
    prctl::set_child_subreaper(true).map_err(failed)?;
    let mut ignored = SigSet::empty();
    for signal in [
        Signal::SIGHUP,
        Signal::SIGINT,
        Signal::SIGTERM,
        Signal::SIGCHLD,
    ] {
        ignored.add(signal);
    }
    ignored.thread_block().map_err(failed)?;
    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    SignalFd::with_flags(&children, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC).map_err(failed)
}

/// Runs `work` in a forked child, so that the memory it allocates is released afterwards.
pub(crate) fn in_child(work: impl FnOnce() -> Result<(), ShimError>) -> Result<(), ShimError> {
    use std::io::{Read, Write};

    let (read, write) =
        nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC | nix::fcntl::OFlag::O_NONBLOCK)
            .map_err(syscall_cannot("create pipe"))?;
    // SAFETY: the caller is single-threaded.
    match unsafe { fork() }.map_err(syscall_cannot("fork"))? {
        ForkResult::Child => {
            drop(read);
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work))
                .unwrap_or(Err(ShimError::ChildPanicked));
            let failed = result.is_err();
            if let Err(error) = result {
                let reason = error.to_string();
                let end = reason.len().min(4096);
                let _ = File::from(write).write_all(&reason.as_bytes()[..end]);
            }
            exit_now(i32::from(failed))
        }
        ForkResult::Parent { child } => {
            drop(write);
            let status = loop {
                match waitpid(child, None) {
                    Err(nix::Error::EINTR) => {}
                    other => break other.map_err(syscall_cannot("wait"))?,
                }
            };
            if status == WaitStatus::Exited(child, 0) {
                return Ok(());
            }
            let mut reason = Vec::new();
            // The container's init process may still hold the write end, so read without blocking.
            let _ = File::from(read).read_to_end(&mut reason);
            if reason.is_empty() {
                Err(ShimError::ChildEnded(status))
            } else {
                Err(ShimError::InChild(
                    String::from_utf8_lossy(&reason).into_owned(),
                ))
            }
        }
    }
}

/// Exits immediately, without running exit handlers inherited from the parent.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code) }
}

/// Reaps one child and returns its PID and exit code, or `None` if there is none to reap. Avoids
/// nix's `waitpid`, which loses the PID of a child killed by a real-time signal.
pub(crate) fn reap(options: WaitPidFlag) -> Option<(i32, i32)> {
    let mut status = 0;
    loop {
        // SAFETY: `status` outlives the call.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, options.bits()) };
        if pid > 0 {
            let code = if libc::WIFSIGNALED(status) {
                128 + libc::WTERMSIG(status)
            } else {
                libc::WEXITSTATUS(status)
            };
            return Some((pid, code));
        }
        if pid == 0 || nix::Error::last() != nix::Error::EINTR {
            return None;
        }
    }
}
