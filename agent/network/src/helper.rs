//! Starts and supervises helper processes, such as `swarmd names`.
//!
//! A helper runs in its own session and outlives `swarmd`. The next `swarmd` process finds it
//! through its control socket.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt};
use swarm_sys::process::Handle;
use tokio::io::Interest;

use crate::host::netns::run_in;
use crate::host::watcher;
use crate::timing::{HELPER_RESTART_DELAY, HELPER_RESTART_DELAY_MAX};

/// Starts a helper in `netns` (`None` = this process's namespace), and reaps it when it exits.
/// The helper inherits the descriptors in `inherited`.
pub fn spawn(
    mut command: Command,
    netns: Option<BorrowedFd<'_>>,
    inherited: Vec<RawFd>,
) -> io::Result<Handle> {
    // SAFETY: between fork and exec only the system calls setsid and fcntl are made; they allocate
    // nothing.
    unsafe {
        command.pre_exec(move || {
            libc::setsid();
            for number in &inherited {
                libc::fcntl(*number, libc::F_SETFD, 0);
            }
            Ok(())
        });
    }
    let spawned = run_in(netns, || command.current_dir("/").spawn());
    let mut child = spawned.map_err(|error| {
        let program = command.get_program().display();
        io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
    })?;
    // The child has not been reaped, so its PID cannot have been reused.
    let process = Handle::open(child.id().cast_signed());
    std::thread::Builder::new().spawn(move || child.wait())?;
    process?.ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
}

/// Creates or truncates a helper's log. Only root may read it, since it can name containers.
pub fn create_log(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.mode(0o600).create(true).write(true).truncate(true);
    options.open(path)
}

/// Opens a handle to the helper at the other end of a control connection. Returns `None` if it has
/// exited, or if this process created the listening socket and the helper has not taken it over.
pub fn peer(connection: &impl AsFd) -> Option<Handle> {
    let pid = getsockopt(connection, sockopt::PeerCredentials).ok()?.pid();
    let is_helper = pid > 1 && pid != std::process::id().cast_signed();
    is_helper.then(|| Handle::open(pid).ok()?)?
}

/// Kills an unresponsive or outdated helper.
pub fn kill(process: Option<&Handle>) {
    if let Some(process) = process
        && let Err(error) = process.signal(libc::SIGKILL)
    {
        tracing::warn!(%error, "cannot kill a helper process");
    }
}

/// Returns the delay before restarting a helper that ran for `uptime`. `last` is the previous delay.
/// Only a helper that keeps crashing is delayed.
pub fn restart_delay(last: Duration, uptime: Duration) -> Duration {
    if uptime > HELPER_RESTART_DELAY_MAX {
        return Duration::ZERO;
    }
    (last * 2).clamp(HELPER_RESTART_DELAY, HELPER_RESTART_DELAY_MAX)
}

/// Waits until `process` has exited, and returns it. Returns `None` if there is nothing to watch.
pub async fn exit_of(process: Option<Arc<Handle>>) -> Option<Arc<Handle>> {
    let process = process?;
    let exited = async {
        // The reactor accepts a descriptor only once, and several tasks may be waiting.
        let pidfd = watcher::register(process.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
        pidfd.readable().await.map(drop)
    };
    match exited.await {
        Ok(()) => Some(process),
        Err(error) => {
            tracing::warn!(%error, "cannot watch a helper process; it will not be restarted if it exits");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn several_tasks_can_wait_for_one_exit() {
        let mut command = Command::new("sleep");
        command.arg("infinity");
        let process = Arc::new(spawn(command, None, Vec::new()).unwrap());
        let exit = || exit_of(Some(Arc::clone(&process)));
        let (first, second, ()) = tokio::join!(exit(), exit(), async { kill(Some(&process)) });
        assert!(first.is_some() && second.is_some());
    }
}
