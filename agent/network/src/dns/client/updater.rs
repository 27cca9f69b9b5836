//! The loop that sends updates to the DNS helper, and decides when it needs a new process.
//!
//! The helper's exit closes the connection, which wakes the loop at once.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_sys::process::Handle;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::desired::{Desired, Job, Subject, UpdateError};
use crate::config::DataplaneConfig;
use crate::dns::wire::{Reply, Request, VERSION};
use crate::dns::{handover, wire};
use crate::helper::{self, Supervisor};
use crate::timing::{DNS_ADOPT_TIMEOUT, DNS_PROCESS_TIMEOUT};

/// The state of the loop.
pub(super) struct Updater {
    pub(super) config: DataplaneConfig,
    pub(super) helper: Supervisor,
    pub(super) desired: Arc<Mutex<Desired>>,
    pub(super) jobs: mpsc::Receiver<Job>,
    pub(super) cancel: CancellationToken,
    pub(super) started: Instant,
    /// Whether a previous agent has left sandboxes of tasks.
    pub(super) had_tasks: bool,
}

struct Connection {
    stream: UnixStream,
    /// Whether the server speaks another protocol version. Such a server gets no updates, and is
    /// replaced as soon as the agent has the complete state to send to a new one.
    is_other_version: bool,
}

impl Connection {
    /// Duplicates the DNS server's listening sockets, to pass them to the replacement process.
    fn sockets(&self, helper: &Supervisor) -> Vec<OwnedFd> {
        let pid = self.stream.peer_cred().ok().and_then(|peer| peer.pid());
        let sockets = match (pid, &helper.process()) {
            (Some(pid), Some(process)) => handover::sockets_of(pid, process),
            _ => Ok(Vec::new()),
        };
        sockets.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot take over the DNS server's sockets; queries may be lost while it is replaced");
            Vec::new()
        })
    }

    async fn end(mut self, helper: &Supervisor) {
        helper.kill();
        // The connection closes when the process exits.
        let _ = timeout(
            DNS_PROCESS_TIMEOUT,
            wire::receive::<Reply>(&mut self.stream),
        )
        .await;
    }
}

impl Updater {
    /// Sends queued updates to the DNS server and restarts the server when needed, until cancelled.
    pub(super) async fn run(mut self) {
        let mut pending: Option<Job> = None;
        let mut delay = Duration::ZERO;
        let mut wanted = false;
        loop {
            if pending.is_none() {
                // Restart a dead server after the backoff, or at once if a job arrives.
                tokio::select! {
                    () = self.cancel.cancelled() => return,
                    job = self.jobs.recv() => match job {
                        Some(job) => pending = Some(job),
                        None => return,
                    },
                    () = tokio::time::sleep(delay), if wanted => {}
                }
            }
            let connected = tokio::select! {
                () = self.cancel.cancelled() => return,
                connected = self.connect() => connected,
            };
            wanted = !self.desired.lock().sandboxes.is_empty();
            match connected {
                Ok(Some(connection)) => match self.serve_jobs(connection, &mut pending).await {
                    Disconnect::Closed => return,
                    Disconnect::Outdated => (wanted, delay) = (true, Duration::ZERO),
                    Disconnect::Lost => {
                        wanted = !self.desired.lock().sandboxes.is_empty();
                        delay = self.helper.restart_delay();
                        if wanted {
                            tracing::warn!("the DNS server exited");
                        }
                    }
                },
                Ok(None) => {
                    if let Some(job) = pending.take() {
                        let _ = job.done.send(Ok(Duration::ZERO));
                    }
                }
                Err(error) => {
                    delay = self.helper.restart_delay();
                    tracing::warn!(%error, "cannot connect to the DNS server");
                    if let Some(job) = pending.take() {
                        let _ = job.done.send(Err(UpdateError::Connect(error)));
                    }
                }
            }
        }
    }

    /// Sends queued updates to the DNS server until the connection ends.
    async fn serve_jobs(
        &mut self,
        mut connection: Connection,
        pending: &mut Option<Job>,
    ) -> Disconnect {
        loop {
            let needed = self.old_server_needed_for();
            if connection.is_other_version && needed.is_none() {
                return Disconnect::Outdated;
            }
            let job = match pending.take() {
                Some(job) => job,
                None => tokio::select! {
                    () = self.cancel.cancelled() => return Disconnect::Closed,
                    // No request is pending, so a readable socket means that the server has exited.
                    () = ended(&connection.stream) => return Disconnect::Lost,
                    () = tokio::time::sleep(needed.unwrap_or_default()), if connection.is_other_version => continue,
                    job = self.jobs.recv() => match job {
                        Some(job) => job,
                        None => return Disconnect::Closed,
                    },
                },
            };
            if connection.is_other_version {
                if matches!(job.subject, Subject::End) {
                    connection.end(&self.helper).await;
                    let _ = job.done.send(Ok(Duration::ZERO));
                    return Disconnect::Lost;
                }
                if self.old_server_needed_for().is_none() {
                    *pending = Some(job);
                    return Disconnect::Outdated;
                }
                let _ = job.done.send(Ok(Duration::ZERO));
                continue;
            }
            let mut result = Ok(Duration::ZERO);
            for request in self.requests(&job.subject) {
                match exchange(&mut connection.stream, &request).await {
                    Ok(Reply::Failed(reason)) => result = Err(UpdateError::Refused(reason)),
                    Ok(Reply::Done(cache_lifetime)) => {
                        result = result.map(|longest: Duration| longest.max(cache_lifetime))
                    }
                    Ok(Reply::Hello(_)) => {}
                    Err(error) => {
                        if matches!(job.subject, Subject::End) {
                            let _ = job.done.send(Ok(Duration::ZERO));
                        } else {
                            tracing::warn!(%error, "the DNS server does not respond");
                            self.helper.kill();
                            *pending = Some(job);
                        }
                        return Disconnect::Lost;
                    }
                }
            }
            if matches!(job.subject, Subject::End) {
                // Wait for the server to exit, because it owns the socket file until then.
                let _ = timeout(
                    DNS_PROCESS_TIMEOUT,
                    wire::receive::<Reply>(&mut connection.stream),
                )
                .await;
                let _ = job.done.send(result);
                return Disconnect::Lost;
            }
            let _ = job.done.send(result);
        }
    }

    /// Returns how much longer to keep a DNS server of another protocol version, because it has
    /// records that this agent could not yet resend. Returns `None` if it can be replaced now.
    fn old_server_needed_for(&self) -> Option<Duration> {
        let desired = self.desired.lock();
        if !desired
            .sandboxes
            .keys()
            .all(|id| desired.adopted.contains(id))
        {
            return None;
        }
        if desired.complete {
            let awaits_tables = desired.networks.values().any(Option::is_none);
            return awaits_tables.then_some(Duration::MAX);
        }
        // The agent of a busy or locked node can take any time to list its tasks.
        if self.had_tasks {
            return Some(Duration::MAX);
        }
        // A node outside a swarm never lists any.
        DNS_ADOPT_TIMEOUT.checked_sub(self.started.elapsed())
    }

    fn requests(&self, subject: &Subject) -> Vec<Request> {
        let desired = self.desired.lock();
        match subject {
            Subject::Ping => vec![Request::Hello(VERSION)],
            Subject::Everything => desired.requests(),
            Subject::Sandbox(id) => match desired.sandboxes.get(id) {
                Some(Some(names)) => vec![Request::Sandbox(names.clone())],
                Some(None) => Vec::new(),
                None => vec![Request::RemoveSandbox(id.clone())],
            },
            Subject::Network(id) => match desired.networks.get(id) {
                Some(Some(names)) => vec![Request::Network(names.clone())],
                Some(None) => Vec::new(),
                None => vec![Request::RemoveNetwork(id.clone())],
            },
            Subject::End => vec![Request::End],
        }
    }

    /// Connects to the running server, or starts one if a sandbox needs it, and sends the full
    /// state.
    async fn connect(&self) -> io::Result<Option<Connection>> {
        let found = self.find().await;
        let is_idle = self.desired.lock().sandboxes.is_empty();
        let mut connection = match found {
            Some(other) if other.is_other_version => {
                if self.old_server_needed_for().is_some() {
                    return Ok(Some(other));
                }
                tracing::info!("replacing the DNS server");
                let sockets = other.sockets(&self.helper);
                other.end(&self.helper).await;
                if is_idle {
                    return Ok(None);
                } else {
                    self.start(&sockets).await?
                }
            }
            Some(connection) => connection,
            None if is_idle => return Ok(None),
            None => self.start(&[]).await?,
        };
        let requests = self.desired.lock().requests();
        for request in requests {
            if let Reply::Failed(reason) = exchange(&mut connection.stream, &request).await? {
                // Only warn: one sandbox that no longer exists must not block DNS for the others.
                tracing::warn!(reason, "the DNS server rejected an update");
            }
        }
        Ok(Some(connection))
    }

    /// Connects to the running server, if any. Kills it if the handshake fails.
    async fn find(&self) -> Option<Connection> {
        let mut stream = UnixStream::connect(self.helper.socket()).await.ok()?;
        self.helper.adopt(server_of(&stream));
        let reply = exchange(&mut stream, &Request::Hello(VERSION)).await;
        let connection = Connection {
            stream,
            is_other_version: !matches!(reply, Ok(Reply::Hello(VERSION))),
        };
        if matches!(reply, Ok(Reply::Hello(_))) {
            return Some(connection);
        }
        connection.end(&self.helper).await;
        None
    }

    /// Starts a DNS server process that inherits `sockets` from the process it replaces.
    async fn start(&self, sockets: &[OwnedFd]) -> io::Result<Connection> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        let numbers: Vec<i32> = sockets.iter().map(AsRawFd::as_raw_fd).collect();
        let mut command = self.helper.command("names");
        command
            .arg("--run-dir")
            .arg(&self.config.run_dir)
            .arg("--resolv-conf")
            .arg(&self.config.resolv_conf)
            .args(
                numbers
                    .iter()
                    .flat_map(|number| ["--socket".to_owned(), number.to_string()]),
            )
            .stdin(OwnedFd::from(theirs));
        self.helper.start(command, numbers)?;
        ours.set_nonblocking(true)?;
        let mut stream = UnixStream::from_std(ours)?;
        match exchange(&mut stream, &Request::Hello(VERSION)).await {
            Ok(Reply::Hello(VERSION)) => Ok(Connection {
                stream,
                is_other_version: false,
            }),
            Ok(other) => Err(io::Error::other(format!(
                "unexpected handshake reply from the DNS server: {other:?}"
            ))),
            Err(error) => {
                self.helper.kill();
                Err(error)
            }
        }
    }
}

/// The reason why a connection to the server ended.
enum Disconnect {
    Closed,
    Lost,
    /// The server speaks another protocol version and must be replaced.
    Outdated,
}

/// Returns when the server closes the connection or sends unsolicited data.
async fn ended(stream: &UnixStream) {
    loop {
        // Readiness can be stale after a reply was read to its last byte, so confirm with a read.
        if stream.readable().await.is_err() {
            return;
        }
        match stream.try_read(&mut [0]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            _ => return,
        }
    }
}

async fn exchange(stream: &mut UnixStream, request: &Request) -> io::Result<Reply> {
    timeout(DNS_PROCESS_TIMEOUT, async {
        wire::send(stream, request).await?;
        wire::receive(stream)
            .await?
            .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))
    })
    .await?
}

/// Opens a handle to the server process at the other end of `stream`; `None` if it has exited.
fn server_of(stream: &UnixStream) -> Option<Handle> {
    let process = helper::peer(stream)?;
    // If the server is still connected, its PID was not reused before the handle was opened.
    match stream.try_read(&mut [0]) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Some(process),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
