//! The agent's side of the name server: starts it, feeds it, notices its end and starts another.
//!
//! One loop owns the connection. What the server should know is kept here, so that any connection, old or new, can
//! be brought up to date. The server's death closes the connection, which wakes the loop at once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_proto::NetworkId;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::super::config::DataplaneConfig;
use super::super::sandbox::{PERSONS, SandboxPlan, label};
use super::super::{NetworkError, NetworkView};
use super::handover;
use super::wire::{
    self, NetworkNames, Reply, Request, SandboxNames, ServiceNames, TaskNames, VERSION,
};
use crate::owner::Owner;
use crate::process::Handle;
use crate::timing::{NAMES_ADOPT_MAX, NAMES_MAX, NAMES_RETRY, NAMES_RETRY_MAX, TRIAL_MAX};

/// Callers wait for their own request: more in the queue would only wait as well.
const QUEUE: usize = 64;

/// What one request is about; its contents are read when it is sent, so that the newest wins.
#[derive(Clone, Debug)]
enum About {
    /// Only whether it answers.
    Nothing,
    Everything,
    Sandbox(String),
    Network(String),
    End,
}

struct Job {
    about: About,
    done: oneshot::Sender<Result<Duration, String>>,
}

#[derive(Debug, Default)]
struct Desired {
    sandboxes: BTreeMap<String, Option<SandboxNames>>,
    /// `None`: adopted, keep what the server has.
    networks: BTreeMap<String, Option<NetworkNames>>,
    /// It is known which tasks there are: a server may forget what is not listed.
    complete: bool,
    /// Sandboxes that an earlier agent has told the server of.
    adopted: BTreeSet<String>,
}

/// Feeds the name server.
#[derive(Debug)]
pub struct Names {
    desired: Arc<Mutex<Desired>>,
    queue: mpsc::Sender<Job>,
    cancel: CancellationToken,
    feeder: Mutex<Option<JoinHandle<()>>>,
}

impl Names {
    /// Starts the loop; the server itself is started with the first sandbox.
    pub fn new(config: &DataplaneConfig) -> Self {
        let (queue, jobs) = mpsc::channel(QUEUE);
        let desired = Arc::new(Mutex::new(Desired::default()));
        let cancel = CancellationToken::new();
        let feeder = Feeder {
            config: config.clone(),
            desired: Arc::clone(&desired),
            jobs,
            cancel: cancel.clone(),
            started: Instant::now(),
        };
        Self {
            desired,
            queue,
            cancel,
            feeder: Mutex::new(Some(tokio::spawn(feeder.run()))),
        }
    }

    async fn tell(&self, about: About) -> Result<Duration, NetworkError> {
        let failed = |reason: String| NetworkError::Kernel {
            step: "feed the name server".to_owned(),
            reason,
        };
        let (done, answer) = oneshot::channel();
        self.queue
            .send(Job { about, done })
            .await
            .map_err(|_| failed("it has been closed".to_owned()))?;
        answer
            .await
            .map_err(|_| failed("it has been closed".to_owned()))?
            .map_err(failed)
    }

    /// Keeps what a running server knows of these sandboxes of tasks (or of persons) and their networks; others of that kind go.
    pub async fn retain(&self, plans: &[SandboxPlan], persons: bool) -> Result<(), NetworkError> {
        {
            let mut desired = self.desired.lock();
            let listed: BTreeMap<String, Option<SandboxNames>> = plans
                .iter()
                .map(|plan| {
                    let id = label(&plan.spec.owner);
                    let known = desired.sandboxes.remove(&id).flatten();
                    (id, known)
                })
                .collect();
            desired
                .sandboxes
                .retain(|id, _| id.starts_with(PERSONS) != persons);
            desired.adopted.extend(listed.keys().cloned());
            desired.sandboxes.extend(listed);
            for place in plans.iter().flat_map(|plan| &plan.spec.attachments) {
                let network = place.network_id.to_string();
                desired.networks.entry(network).or_default();
            }
            desired.complete |= !persons;
        }
        self.tell(About::Everything).await.map(drop)
    }

    /// Opens a sandbox's name server, or changes what it knows.
    pub async fn set_sandbox(&self, names: SandboxNames) -> Result<(), NetworkError> {
        let id = names.id.clone();
        self.desired
            .lock()
            .sandboxes
            .insert(id.clone(), Some(names));
        self.tell(About::Sandbox(id)).await.map(drop)
    }

    /// Closes a sandbox's name server.
    pub async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError> {
        let id = label(owner);
        let known = self.desired.lock().sandboxes.remove(&id);
        match known {
            Some(_) => self.tell(About::Sandbox(id)).await.map(drop),
            None => Ok(()),
        }
    }

    /// The newest names of a network. Returns for how long clients may still use addresses that are no longer given.
    pub async fn set_network(&self, names: NetworkNames) -> Result<Duration, NetworkError> {
        let id = names.id.clone();
        {
            let mut desired = self.desired.lock();
            let entry = desired.networks.entry(id.clone()).or_default();
            if entry.as_ref() == Some(&names) {
                return Ok(Duration::ZERO);
            }
            *entry = Some(names);
        }
        self.tell(About::Network(id)).await
    }

    /// Forgets a network's names.
    pub async fn remove_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let known = self.desired.lock().networks.remove(network.as_str());
        match known {
            Some(_) => self
                .tell(About::Network(network.to_string()))
                .await
                .map(drop),
            None => Ok(()),
        }
    }

    /// Whether the server answers in the time that a container would wait. One that goes on being silent is replaced.
    pub async fn answers(&self) -> bool {
        let is_needed = !self.desired.lock().sandboxes.is_empty();
        !is_needed
            || matches!(
                timeout(TRIAL_MAX, self.tell(About::Nothing)).await,
                Ok(Ok(_))
            )
    }

    /// Ends the server, unless a person's container needs it.
    pub async fn end(&self) {
        if !self.desired.lock().sandboxes.is_empty() {
            return;
        }
        *self.desired.lock() = Desired::default();
        if let Err(error) = self.tell(About::End).await {
            tracing::warn!(%error, "end the name server");
        }
    }

    /// Ends the loop; the server works on.
    pub async fn close(&self) {
        self.cancel.cancel();
        let feeder = self.feeder.lock().take();
        if let Some(feeder) = feeder
            && let Err(error) = feeder.await
        {
            tracing::error!(%error, "the name server's feeder");
        }
    }
}

impl Drop for Names {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

/// What a network's table means for names.
pub fn names_of(view: &NetworkView) -> NetworkNames {
    let services = view.services.values().flat_map(|service| {
        let vips = service
            .vips()
            .map(Some)
            .chain(service.vip.is_empty().then_some(None));
        vips.map(|vip| ServiceNames {
            id: service.service_id.clone(),
            names: std::iter::once(&service.name)
                .chain(&service.aliases)
                .cloned()
                .collect(),
            vip,
        })
    });
    let tasks = view.endpoints.values().flat_map(|endpoint| {
        endpoint.addrs().map(|addr| TaskNames {
            id: endpoint.task_id.clone(),
            service: endpoint.service_id.clone(),
            place: match endpoint.slot {
                0 => endpoint.node_id.clone(),
                slot => slot.to_string(),
            },
            addr,
            aliases: endpoint.aliases.clone(),
            ready: endpoint.ready && !endpoint.draining,
        })
    });
    let name = view
        .network
        .spec
        .as_ref()
        .and_then(|spec| spec.annotations.as_ref())
        .map(|annotations| annotations.name.clone());
    NetworkNames {
        id: view.network.id.clone(),
        name: name.unwrap_or_default(),
        services: services.collect(),
        tasks: tasks.collect(),
    }
}

struct Feeder {
    config: DataplaneConfig,
    desired: Arc<Mutex<Desired>>,
    jobs: mpsc::Receiver<Job>,
    cancel: CancellationToken,
    started: Instant,
}

struct Connection {
    stream: UnixStream,
    process: Option<Handle>,
    /// Of another version: it is told nothing, and replaced as soon as another one can know as much.
    is_other: bool,
}

impl Connection {
    /// For the server that comes after it.
    fn sockets(&self) -> Vec<OwnedFd> {
        let pid = self.stream.peer_cred().ok().and_then(|peer| peer.pid());
        let sockets = match (pid, &self.process) {
            (Some(pid), Some(process)) => handover::sockets_of(pid, process),
            _ => Ok(Vec::new()),
        };
        sockets.unwrap_or_else(|error| {
            tracing::warn!(%error, "questions may be lost while the name server is replaced");
            Vec::new()
        })
    }

    async fn end(mut self) {
        end_process(self.process.as_ref());
        // Closed by its end.
        let _ = timeout(NAMES_MAX, wire::receive::<Reply>(&mut self.stream)).await;
    }
}

impl Feeder {
    async fn run(mut self) {
        let mut pending: Option<Job> = None;
        let mut backoff = Duration::ZERO;
        let mut wanted = false;
        loop {
            if pending.is_none() {
                // A server that has died is replaced after a moment, or at once when someone waits for it.
                tokio::select! {
                    () = self.cancel.cancelled() => return,
                    job = self.jobs.recv() => match job {
                        Some(job) => pending = Some(job),
                        None => return,
                    },
                    () = tokio::time::sleep(backoff), if wanted => {}
                }
            }
            let connected = tokio::select! {
                () = self.cancel.cancelled() => return,
                connected = self.connect() => connected,
            };
            wanted = !self.desired.lock().sandboxes.is_empty();
            match connected {
                Ok(Some(connection)) => {
                    let since = Instant::now();
                    match self.feed(connection, &mut pending).await {
                        Fed::Closed => return,
                        Fed::Outdated => (wanted, backoff) = (true, Duration::ZERO),
                        Fed::Lost => {
                            wanted = !self.desired.lock().sandboxes.is_empty();
                            // Replaced at once, since the containers have nobody to ask; one that
                            // dies again and again is not.
                            backoff = if since.elapsed() > NAMES_RETRY_MAX {
                                Duration::ZERO
                            } else {
                                (backoff * 2).clamp(NAMES_RETRY, NAMES_RETRY_MAX)
                            };
                            if wanted {
                                tracing::warn!("the name server has ended");
                            }
                        }
                    }
                }
                Ok(None) => {
                    if let Some(job) = pending.take() {
                        let _ = job.done.send(Ok(Duration::ZERO));
                    }
                }
                Err(error) => {
                    backoff = (backoff * 2).clamp(NAMES_RETRY, NAMES_RETRY_MAX);
                    tracing::warn!(%error, "the name server cannot be reached");
                    if let Some(job) = pending.take() {
                        let _ = job.done.send(Err(error.to_string()));
                    }
                }
            }
        }
    }

    /// Serves jobs until the connection ends.
    async fn feed(&mut self, mut connection: Connection, pending: &mut Option<Job>) -> Fed {
        loop {
            let needed = self.other_is_needed();
            if connection.is_other && needed.is_none() {
                return Fed::Outdated;
            }
            let job = match pending.take() {
                Some(job) => job,
                None => tokio::select! {
                    () = self.cancel.cancelled() => return Fed::Closed,
                    // It speaks only when asked: what comes now is its end.
                    () = ended(&connection.stream) => return Fed::Lost,
                    () = tokio::time::sleep(needed.unwrap_or_default()), if connection.is_other => continue,
                    job = self.jobs.recv() => match job {
                        Some(job) => job,
                        None => return Fed::Closed,
                    },
                },
            };
            if connection.is_other {
                if matches!(job.about, About::End) {
                    connection.end().await;
                    let _ = job.done.send(Ok(Duration::ZERO));
                    return Fed::Lost;
                }
                if self.other_is_needed().is_none() {
                    *pending = Some(job);
                    return Fed::Outdated;
                }
                let _ = job.done.send(Ok(Duration::ZERO));
                continue;
            }
            let mut result = Ok(Duration::ZERO);
            for request in self.requests(&job.about) {
                match exchange(&mut connection.stream, &request).await {
                    Ok(Reply::Failed(reason)) => result = Err(reason),
                    Ok(Reply::Done(remembered)) => {
                        result = result.map(|longest: Duration| longest.max(remembered))
                    }
                    Ok(Reply::Hello(_)) => {}
                    Err(error) => {
                        if matches!(job.about, About::End) {
                            let _ = job.done.send(Ok(Duration::ZERO));
                        } else {
                            tracing::warn!(%error, "the name server does not answer");
                            end_process(connection.process.as_ref());
                            *pending = Some(job);
                        }
                        return Fed::Lost;
                    }
                }
            }
            if matches!(job.about, About::End) {
                // Until it has gone, it holds the socket's file.
                let _ = timeout(NAMES_MAX, wire::receive::<Reply>(&mut connection.stream)).await;
                let _ = job.done.send(result);
                return Fed::Lost;
            }
            let _ = job.done.send(result);
        }
    }

    /// Whether a server of another version still knows more than a new one could be told, and when to ask again.
    fn other_is_needed(&self) -> Option<Duration> {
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
        // A node that is in no swarm never hears of tasks.
        NAMES_ADOPT_MAX.checked_sub(self.started.elapsed())
    }

    fn requests(&self, about: &About) -> Vec<Request> {
        let desired = self.desired.lock();
        match about {
            About::Nothing => vec![Request::Hello(VERSION)],
            About::Everything => desired.requests(),
            About::Sandbox(id) => match desired.sandboxes.get(id) {
                Some(Some(names)) => vec![Request::Sandbox(names.clone())],
                Some(None) => Vec::new(),
                None => vec![Request::RemoveSandbox(id.clone())],
            },
            About::Network(id) => match desired.networks.get(id) {
                Some(Some(names)) => vec![Request::Network(names.clone())],
                Some(None) => Vec::new(),
                None => vec![Request::RemoveNetwork(id.clone())],
            },
            About::End => vec![Request::End],
        }
    }

    /// Finds the running server, or starts one if a sandbox needs it, and tells it everything.
    async fn connect(&self) -> io::Result<Option<Connection>> {
        let found = self.find().await;
        let is_idle = self.desired.lock().sandboxes.is_empty();
        let mut connection = match found {
            Some(other) if other.is_other => {
                if self.other_is_needed().is_some() {
                    return Ok(Some(other));
                }
                tracing::info!("replacing the name server");
                let sockets = other.sockets();
                other.end().await;
                match is_idle {
                    true => return Ok(None),
                    false => self.start(&sockets).await?,
                }
            }
            Some(connection) => connection,
            None if is_idle => return Ok(None),
            None => self.start(&[]).await?,
        };
        let requests = self.desired.lock().requests();
        for request in requests {
            if let Reply::Failed(reason) = exchange(&mut connection.stream, &request).await? {
                // One sandbox that has gone must not keep the others from being served.
                tracing::warn!(reason, "the name server refuses");
            }
        }
        Ok(Some(connection))
    }

    /// The one that is running. It is ended if it does not answer.
    async fn find(&self) -> Option<Connection> {
        let mut stream = UnixStream::connect(self.config.run_dir.join("names.sock"))
            .await
            .ok()?;
        let process = server_of(&stream);
        let said = exchange(&mut stream, &Request::Hello(VERSION)).await;
        let connection = Connection {
            stream,
            process,
            is_other: !matches!(said, Ok(Reply::Hello(VERSION))),
        };
        if matches!(said, Ok(Reply::Hello(_))) {
            return Some(connection);
        }
        connection.end().await;
        None
    }

    /// Starts a server that goes on with these sockets of the one before it.
    async fn start(&self, sockets: &[OwnedFd]) -> io::Result<Connection> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        // It may name containers and what they look for.
        let log = std::fs::File::options()
            .mode(0o600)
            .create(true)
            .write(true)
            .truncate(true)
            .open(self.config.run_dir.join("names.log"))?;
        let numbers: Vec<i32> = sockets.iter().map(AsRawFd::as_raw_fd).collect();
        let mut command = Command::new(&self.config.names_exe);
        command
            .arg("names")
            .arg("--run-dir")
            .arg(&self.config.run_dir)
            .arg("--resolv-conf")
            .arg(&self.config.resolv_conf)
            .args(
                numbers
                    .iter()
                    .flat_map(|number| ["--socket".to_owned(), number.to_string()]),
            )
            .current_dir("/")
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::null())
            .stderr(log)
            .kill_on_drop(false);
        let netns = match &self.config.host_netns {
            Some(path) => Some(std::fs::File::open(path)?),
            None => None,
        };
        // SAFETY: between fork and exec only the system calls setns, setsid and fcntl are made; they allocate nothing.
        unsafe {
            command.pre_exec(move || {
                if let Some(netns) = &netns
                    && libc::setns(netns.as_raw_fd(), libc::CLONE_NEWNET) != 0
                {
                    return Err(io::Error::last_os_error());
                }
                libc::setsid();
                for number in &numbers {
                    libc::fcntl(*number, libc::F_SETFD, 0);
                }
                Ok(())
            });
        }
        let child = command.spawn().map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("start {}: {error}", self.config.names_exe.display()),
            )
        })?;
        // Not waited for yet, so that the number is still its own.
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        let process = pid.and_then(|pid| Handle::open(pid).ok().flatten());
        // Our copy of its end must go, or its death would not be seen.
        drop(command);
        ours.set_nonblocking(true)?;
        let mut stream = UnixStream::from_std(ours)?;
        match exchange(&mut stream, &Request::Hello(VERSION)).await {
            Ok(Reply::Hello(VERSION)) => Ok(Connection {
                stream,
                process,
                is_other: false,
            }),
            Ok(other) => Err(io::Error::other(format!("it says {other:?}"))),
            Err(error) => {
                end_process(process.as_ref());
                Err(error)
            }
        }
    }
}

impl Desired {
    fn requests(&self) -> Vec<Request> {
        let retain = self.complete.then(|| Request::Retain {
            sandboxes: self.sandboxes.keys().cloned().collect(),
            networks: self.networks.keys().cloned().collect(),
        });
        let networks = self
            .networks
            .values()
            .flatten()
            .cloned()
            .map(Request::Network);
        let sandboxes = self
            .sandboxes
            .values()
            .flatten()
            .cloned()
            .map(Request::Sandbox);
        retain
            .into_iter()
            .chain(networks)
            .chain(sandboxes)
            .collect()
    }
}

enum Fed {
    Closed,
    Lost,
    /// It is time for a server of this version.
    Outdated,
}

/// Returns when the other side has closed its end, or speaks unasked.
async fn ended(stream: &UnixStream) {
    loop {
        // Readiness may be left over from an answer that was read to its last byte: only
        // reading tells.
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
    timeout(NAMES_MAX, async {
        wire::send(stream, request).await?;
        wire::receive(stream)
            .await?
            .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))
    })
    .await?
}

/// The process at the other end, which keeps the connection open as long as it lives.
fn server_of(stream: &UnixStream) -> Option<Handle> {
    let pid = stream.peer_cred().ok()?.pid().filter(|pid| *pid > 1)?;
    let process = Handle::open(pid).ok()??;
    // Looked at after opening: had it ended before, its number might be another's.
    match stream.try_read(&mut [0]) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Some(process),
        _ => None,
    }
}

/// One that does not answer is of no use to the containers.
fn end_process(process: Option<&Handle>) {
    if let Some(process) = process
        && let Err(error) = process.signal(libc::SIGKILL)
    {
        tracing::warn!(%error, "cannot end the name server");
    }
}

#[cfg(test)]
mod tests;
