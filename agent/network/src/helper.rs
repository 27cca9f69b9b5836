//! Starts and supervises helper processes, such as `swarmd names`.
//!
//! A helper runs in its own session and outlives `swarmd`. The next `swarmd` process finds it
//! through its control socket. A [`Supervisor`] owns the process, and the helper's client speaks its
//! protocol. The WireGuard helper has no supervisor: it is repaired together with its interface.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, RawFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{getsockopt, sockopt};
use parking_lot::Mutex;
use swarm_proto::backoff::Backoff;
use swarm_sys::process::Handle;
use tokio::io::Interest;
use tokio::sync::watch;

use crate::config::DataplaneConfig;
use crate::control_socket::{Connection, listen};
use crate::error::NetworkError;
use crate::host::netns::run_in;
use crate::host::watcher;
use crate::timing::{HELPER_RESTART_DELAY, HELPER_RESTART_DELAY_MAX};

/// Starts, adopts, watches and kills the process of one helper. Its client serialises these calls.
#[derive(Debug)]
pub struct Supervisor {
    /// The helper's name in messages, such as "IPv6 proxy".
    name: &'static str,
    exe: PathBuf,
    socket: PathBuf,
    host_netns: Option<PathBuf>,
    /// The most recent process, which may have exited; `None` while none is needed.
    process: watch::Sender<Option<Arc<Handle>>>,
    /// When that process was started or adopted; `None` once its failure has been counted.
    since: Mutex<Option<Instant>>,
    backoff: Mutex<Backoff>,
}

impl Supervisor {
    /// Creates a supervisor without a process. `socket` is a file name in the run directory.
    pub fn new(config: &DataplaneConfig, name: &'static str, socket: &str) -> Self {
        Self {
            name,
            exe: config.helper_exe.clone(),
            socket: config.run_dir.join(socket),
            host_netns: config.host_netns.clone(),
            process: watch::Sender::new(None),
            since: Mutex::default(),
            backoff: Backoff::new(HELPER_RESTART_DELAY, HELPER_RESTART_DELAY_MAX).into(),
        }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub fn process(&self) -> Option<Arc<Handle>> {
        self.process.borrow().clone()
    }

    pub fn is_running(&self) -> bool {
        self.process()
            .is_some_and(|process| !exits_within(&process, Duration::ZERO))
    }

    /// Calls `work` in the host's network namespace, where the helper runs.
    pub fn in_host<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let netns = self.host_netns.as_ref().map(File::open).transpose()?;
        run_in(netns.as_ref().map(AsFd::as_fd), work)
    }

    /// Returns the command `swarmd SUBCOMMAND`.
    pub fn command(&self, subcommand: &str) -> Command {
        let mut command = Command::new(&self.exe);
        command.arg(subcommand);
        command
    }

    /// Starts a process that inherits `inherited`. A previous process is left to exit by itself.
    pub fn start(&self, mut command: Command, inherited: Vec<RawFd>) -> io::Result<()> {
        // Only root may read the log, since it can name containers.
        let mut options = File::options();
        options.mode(0o600).create(true).write(true).truncate(true);
        let log = options.open(self.socket.with_extension("log"))?;
        command.stdout(Stdio::null()).stderr(log);
        self.adopt(Some(self.in_host(|| spawn(command, inherited))?));
        Ok(())
    }

    /// Supervises `process` from now on.
    pub fn adopt(&self, process: Option<Handle>) {
        *self.since.lock() = Some(Instant::now());
        self.process.send_replace(process.map(Arc::new));
    }

    /// Kills the process, which counts as a crash.
    pub fn kill(&self) {
        kill(self.process().as_deref());
    }

    /// Stops supervising the process, and returns it.
    pub fn release(&self) -> Option<Arc<Handle>> {
        let process = self.process.send_replace(None)?;
        // A leftover file is harmless: connecting to it fails.
        let _ = fs::remove_file(&self.socket);
        Some(process)
    }

    /// Counts a crash or a failed start, and returns the delay before the next start. Only a helper
    /// that keeps failing is delayed.
    pub fn restart_delay(&self) -> Duration {
        let (since, mut backoff) = (self.since.lock().take(), self.backoff.lock());
        if since.is_some_and(|since| since.elapsed() > HELPER_RESTART_DELAY_MAX) {
            backoff.reset();
            return Duration::ZERO;
        }
        backoff.next_delay()
    }

    /// Calls `recover` after each exit of the process, and again until it is replaced or released.
    pub async fn run<F: Future<Output = Result<(), NetworkError>>>(&self, recover: impl Fn() -> F) {
        let mut current = self.process.subscribe();
        loop {
            let process = current.borrow_and_update().clone();
            tokio::select! {
                biased;
                _ = current.changed() => continue,
                Some(_) = exit_of(process) => tokio::time::sleep(self.restart_delay()).await,
            }
            if current.has_changed().is_ok_and(|has_changed| !has_changed) {
                tracing::warn!("the {} exited", self.name);
                if let Err(error) = recover().await {
                    tracing::warn!(%error, "the {} is down; will retry", self.name);
                }
            }
        }
    }

    /// Connects to the control socket of a proxy.
    pub fn connect(&self) -> io::Result<Connection> {
        self.process().ok_or(io::ErrorKind::NotConnected)?;
        Connection::connect(&self.socket)
    }

    /// Adopts the proxy that an earlier `swarmd` started, if any. Kills it if `take_over` fails.
    pub fn adopt_proxy(&self, take_over: impl FnOnce(Connection) -> io::Result<()>) {
        if let Ok(connection) = Connection::connect(&self.socket) {
            self.adopt(peer(&connection));
            if let Err(error) = take_over(connection) {
                tracing::warn!(%error, "cannot take over the {}; replacing it", self.name);
                self.kill();
            }
        }
    }

    /// Starts a proxy on a new control socket. Kills it if `configure` fails.
    pub fn start_proxy(
        &self,
        mut command: Command,
        configure: impl FnOnce(&Connection) -> io::Result<()>,
    ) -> io::Result<()> {
        // The path only identifies the process. The socket itself is its standard input.
        command.arg(&self.socket).stdin(listen(&self.socket)?);
        // Connect first, so that the proxy sees EOF and exits if this process dies now.
        let connection = Connection::connect(&self.socket)?;
        self.start(command, Vec::new())?;
        configure(&connection).inspect_err(|_| self.kill())
    }
}

/// Starts a helper in the calling thread's namespace, and reaps it when it exits.
/// The helper inherits the descriptors in `inherited`.
pub fn spawn(mut command: Command, inherited: Vec<RawFd>) -> io::Result<Handle> {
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
    let spawned = command.current_dir("/").spawn();
    let mut child = spawned.map_err(|error| {
        let program = command.get_program().display();
        io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
    })?;
    // The child has not been reaped, so its PID cannot have been reused.
    let process = Handle::open(child.id().cast_signed());
    std::thread::Builder::new().spawn(move || child.wait())?;
    process?.ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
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

/// Blocks until `process` has exited or `timeout` has passed, and returns whether it has exited.
pub fn exits_within(process: &Handle, timeout: Duration) -> bool {
    let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
    let mut exit = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
    while poll(&mut exit, timeout) == Err(nix::Error::EINTR) {}
    exit[0].any() == Some(true)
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
    async fn a_killed_helper_is_recovered_until_a_start_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let config = DataplaneConfig::new(dir.path().into(), "sleep".into());
        let helper = Supervisor::new(&config, "sleeper", "sleeper.sock");
        let start = || {
            helper
                .start(helper.command("infinity"), Vec::new())
                .unwrap()
        };
        start();
        helper.kill();
        let (attempts, mut seen) = watch::channel(0);
        let recover = || async {
            assert!(!helper.is_running());
            attempts.send_modify(|count| *count += 1);
            if *attempts.borrow() == 3 {
                start();
            }
            Ok(())
        };
        tokio::select! {
            () = helper.run(recover) => unreachable!(),
            _ = seen.wait_for(|count| *count == 3) => assert!(helper.is_running()),
        }
        assert!(helper.backoff.lock().delay() > HELPER_RESTART_DELAY);
        kill(helper.release().as_deref());
    }

    #[tokio::test]
    async fn several_tasks_can_wait_for_one_exit() {
        let mut command = Command::new("sleep");
        command.arg("infinity");
        let process = Arc::new(spawn(command, Vec::new()).unwrap());
        let exit = || exit_of(Some(Arc::clone(&process)));
        let (first, second, ()) = tokio::join!(exit(), exit(), async { kill(Some(&process)) });
        assert!(first.is_some() && second.is_some());
    }
}
