//! The agent's client for shims: sends commands and signals, and waits for containers to exit.

use std::io;
use std::path::Path;
use std::time::Duration;

use swarm_proto::backoff::Backoff;
use swarm_sys::owner::Owner;
use swarm_sys::process::Process;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::{OciRuntime, UNKNOWN_EXIT, never_started};
use crate::shim::record::{live_process, names, read_exit, write_exit};
use crate::signal_readiness::{SignalEffect, signal_effect};
use crate::timing::{SHIM_TIMEOUT, SIGNAL_READY_POLL, SIGNAL_READY_POLL_MAX};
use crate::{Exit, RuntimeError};

impl OciRuntime {
    /// Returns the container's init process if it is alive.
    pub(super) fn init(&self, owner: &Owner) -> Option<Process> {
        self.process(owner, names::INIT)
    }

    pub(super) fn process(&self, owner: &Owner, file: &str) -> Option<Process> {
        live_process(&self.run_dir(owner).join(file))
    }

    pub(super) async fn connect(&self, owner: &Owner) -> io::Result<UnixStream> {
        UnixStream::connect(self.run_dir(owner).join(names::SOCKET)).await
    }

    /// Sends one command to the shim. Returns `Ok(None)` if the shim has exited.
    pub(super) async fn command(
        &self,
        owner: &Owner,
        line: &str,
    ) -> Result<Option<String>, RuntimeError> {
        let failed = |reason: String| RuntimeError::failed("send command to shim", reason);
        let Ok(mut stream) = self.connect(owner).await else {
            return Ok(None);
        };
        let exchange = async {
            stream.write_all(format!("{line}\n").as_bytes()).await?;
            let mut response = Vec::new();
            let mut byte = [0; 256];
            while !response.ends_with(b"\n") {
                match stream.read(&mut byte).await? {
                    0 => break,
                    n => response.extend_from_slice(&byte[..n]),
                }
                if response.len() > 64 << 10 {
                    break;
                }
            }
            io::Result::Ok(response)
        };
        let response = match tokio::time::timeout(SHIM_TIMEOUT, exchange).await {
            Ok(Ok(response)) if response.is_empty() => return Ok(None),
            Ok(Ok(response)) => String::from_utf8_lossy(&response).trim().to_owned(),
            Ok(Err(_)) => return Ok(None),
            Err(_) => {
                return Err(failed(
                    "timed out waiting for the shim, which may be suspended".into(),
                ));
            }
        };
        match response.split_once(' ').unwrap_or((&response, "")) {
            ("ok", rest) => Ok(Some(rest.to_owned())),
            (_, reason) => Err(failed(reason.to_owned())),
        }
    }

    /// Sends a signal to the container's init process. Succeeds if the process has already exited.
    pub(super) async fn signal(&self, owner: &Owner, signal: i32) -> Result<(), RuntimeError> {
        match self.command(owner, &format!("signal {signal}")).await {
            Ok(Some(_)) => return Ok(()),
            // The shim did not respond. Fail, except for SIGKILL, which is sent directly to the
            // process below.
            Err(err) if signal != libc::SIGKILL => return Err(err),
            Ok(None) | Err(_) => {}
        }
        let handle = self.init(owner).map(|init| init.open()).transpose();
        let sent = handle.and_then(|handle| match handle.flatten() {
            Some(handle) => handle.signal(signal),
            None => Ok(()),
        });
        sent.map_err(|err| RuntimeError::failed("signal container", err))
    }

    /// Waits until the container's init process is ready to handle `signal`, because a starting
    /// process could miss it. Returns immediately if there is no init process. `timeout` applies
    /// only once the process has installed a handler; until then the wait is unlimited.
    pub(super) async fn wait_until_signal_ready(
        &self,
        owner: &Owner,
        signal: i32,
        timeout: Duration,
    ) {
        let mut backoff = Backoff::new(SIGNAL_READY_POLL, SIGNAL_READY_POLL_MAX);
        let mut early = None;
        // Poll, because the kernel does not report when a process installs a signal handler.
        while let Some(init) = self.init(owner) {
            match signal_effect(init.pid, signal) {
                SignalEffect::Handled => return,
                SignalEffect::Dropped => {}
                SignalEffect::Early => {
                    let since = early.get_or_insert_with(tokio::time::Instant::now);
                    if since.elapsed() >= timeout {
                        return;
                    }
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Waits until the container has exited and its exit status is recorded.
    pub(super) async fn ended(&self, owner: &Owner, dir: &Path) -> Result<Exit, RuntimeError> {
        let failed = |err: io::Error| RuntimeError::failed("wait for container", err);
        if let Some(exit) = read_exit(dir) {
            return Ok(exit);
        }
        // The shim closes the socket when it exits, after recording the exit status.
        if let Ok(mut stream) = self.connect(owner).await {
            let mut buffer = [0; 64];
            while stream.read(&mut buffer).await.is_ok_and(|n| n > 0) {}
        }
        // Also wait for the processes themselves, because the shim may have refused the connection
        // (too many clients) or been killed.
        for file in [names::SHIM, names::INIT] {
            if let Some(process) = self.process(owner, file) {
                wait_for_process(process).await.map_err(failed)?;
            }
        }
        if !dir.exists() {
            return Err(RuntimeError::NotFound(owner.clone()));
        }
        if never_started(dir) {
            let id = swarm_proto::id::docker_id(owner.as_str());
            return Err(RuntimeError::Conflict(format!(
                "container {id} was never started"
            )));
        }
        // A container that has filled the disk must remain removable.
        if read_exit(dir).is_none()
            && let Err(err) = swarm_space::spare::retry(|| write_exit(dir, UNKNOWN_EXIT))
        {
            tracing::warn!(%owner, %err, "cannot record that the container has exited");
        }
        Ok(read_exit(dir).unwrap_or(UNKNOWN_EXIT))
    }
}

/// Returns the error for a process that has not exited long after SIGKILL.
pub(super) fn unkillable_error() -> io::Error {
    io::Error::other(
        "a process did not exit after SIGKILL: it is probably blocked on an unresponsive disk or network file system",
    )
}

/// Waits for the process to exit.
pub(super) async fn wait_for_process(process: Process) -> io::Result<()> {
    let Some(handle) = process.open()? else {
        return Ok(());
    };
    // SAFETY: `handle` owns its descriptor and keeps it open until it is dropped.
    let fd = unsafe { AsyncFd::register_with_interest(handle, tokio::io::Interest::READABLE) }?;
    fd.readable().await.map(drop)
}
