//! The DNS helper process: serves queries in each sandbox, and takes updates from the agent.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use hickory_proto::op::{Message, ResponseCode};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{Backlog, setsockopt, sockopt};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixListener, UnixStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::{JoinHandle, JoinSet, LocalSet};
use tokio::time::timeout;

use super::answer::{self, Outcome};
use super::error::{SandboxError, StartError};
use super::forward::{UpstreamConfig, forward};
use super::handover::Inherited;
use super::recent_answers::RecentAnswers;
use super::searches::Searches;
use super::table::Table;
use super::upstream::{ClientQuery, ResolvConfCache, Server, Upstream};
use super::wire::{self, DNS_ADDR, DNS_PORT, NetworkRecords, Reply, Request, SandboxDns, VERSION};
use crate::host::netns::run_in;
use crate::host::watcher::register;
use crate::timing::{DNS_ADOPT_TIMEOUT, DNS_IDLE_TIMEOUT};

/// Maximum concurrent upstream UDP queries per sandbox.
const FORWARDS_MAX: usize = 256;
/// Maximum queued queries per sandbox. Further ones are dropped, and their clients retry.
const WAITING_MAX: usize = 8192;
/// Maximum concurrent TCP connections per sandbox.
const CONNECTIONS_MAX: usize = 256;
/// The listen backlog of each sandbox's TCP socket.
const BACKLOG: i32 = 4096;
/// The UDP receive buffer size in bytes, for bursts of queries.
const BURST: usize = 4 << 20;
/// Maximum concurrent agent connections; an old and a new agent may overlap.
const AGENTS_MAX: usize = 4;

struct ServedSandbox {
    names: SandboxDns,
    netns: Arc<Path>,
    inode: u64,
    loops: Vec<JoinHandle<()>>,
    searches: RefCell<Searches>,
}

struct State {
    sandboxes: RefCell<HashMap<String, ServedSandbox>>,
    tables: RefCell<HashMap<String, (NetworkRecords, Table)>>,
    recent: RefCell<RecentAnswers>,
    host: RefCell<ResolvConfCache>,
    upstream: Rc<Upstream>,
    turn: Cell<usize>,
    end: Notify,
    inherited: RefCell<Inherited>,
}

/// Runs the server until the agent stops it, or until no agent and no sandbox is left.
pub async fn run(
    run_dir: PathBuf,
    resolv_conf: PathBuf,
    inherited: Inherited,
) -> Result<(), StartError> {
    let step = |step: &'static str, source: io::Error| StartError::RunDir {
        step,
        run_dir: run_dir.clone(),
        source,
    };
    // Detach from the agent's session and terminal. Fails only if we are already a session leader.
    let _ = nix::unistd::setsid();
    let lock = fs::File::create(run_dir.join("names.lock"))
        .map_err(|e| step("create the lock file", e))?;
    // Blocks until a previous server has exited.
    let _lock = Flock::lock(lock, FlockArg::LockExclusive)
        .map_err(|(_, error)| step("acquire the lock file", error.into()))?;
    // Each upstream query and each connection needs a descriptor.
    if let Ok((_, most)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, most, most);
    }
    let path = run_dir.join("names.sock");
    let removals = Removals::watch(&run_dir).map_err(|e| step("watch for deleted files", e))?;
    let mut listener = listen(&path).map_err(|e| step("open the control socket", e))?;
    let state = Rc::new(State {
        sandboxes: RefCell::default(),
        tables: RefCell::default(),
        recent: RefCell::default(),
        host: RefCell::new(ResolvConfCache::new(resolv_conf)),
        upstream: Rc::default(),
        turn: Cell::new(0),
        end: Notify::new(),
        inherited: RefCell::new(inherited),
    });
    let local = LocalSet::new();
    local
        .run_until(async {
            // After a timeout, close unused inherited sockets: each keeps a namespace alive.
            let leftovers = Rc::clone(&state);
            tokio::task::spawn_local(async move {
                tokio::time::sleep(DNS_ADOPT_TIMEOUT).await;
                leftovers.inherited.take();
            });
            let mut agents = JoinSet::new();
            if let Some(first) = standard_input() {
                agents.spawn_local(serve_agent(Rc::clone(&state), first));
            }
            loop {
                tokio::select! {
                    () = state.end.notified() => break,
                    // Recreate a deleted control socket, or the next agent could not connect.
                    () = removals.next() => if !path.exists() {
                        match listen(&path) {
                            Ok(again) => listener = again,
                            Err(error) => tracing::warn!(%error, "cannot recreate the DNS server's control socket"),
                        }
                    },
                    accepted = listener.accept() => if let Ok((stream, _)) = accepted
                        && agents.len() < AGENTS_MAX {
                            agents.spawn_local(serve_agent(Rc::clone(&state), stream));
                        },
                    Some(_) = agents.join_next() => {
                        if agents.is_empty() && state.sandboxes.borrow().is_empty() {
                            break;
                        }
                    }
                }
            }
        })
        .await;
    let _ = fs::remove_file(&path);
    Ok(())
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    Ok(listener)
}

/// An inotify watch for removals from a directory.
struct Removals(AsyncFd<OwnedFd>);

impl Removals {
    fn watch(directory: &Path) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let gone = AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVED_FROM;
        inotify.add_watch(directory, gone)?;
        let fd = OwnedFd::from(inotify);
        Ok(Self(register(fd, Interest::READABLE)?))
    }

    async fn next(&self) {
        let mut buffer = [0; 4096];
        let Ok(mut ready) = self.0.readable().await else {
            return std::future::pending().await;
        };
        while nix::unistd::read(ready.get_inner(), &mut buffer).is_ok_and(|read| read > 0) {}
        ready.clear_ready();
    }
}

/// Returns standard input as the connection to the agent that started us, if it is a socket.
fn standard_input() -> Option<UnixStream> {
    // SAFETY: descriptor 0 is open for the life of the process, and nothing else in it uses it.
    let fd = unsafe { OwnedFd::from_raw_fd(0) };
    let is_socket = nix::sys::socket::getsockname::<nix::sys::socket::UnixAddr>(fd.as_raw_fd());
    if is_socket.is_err() {
        // Standard input is not a socket. Leave it open, or a new socket would get descriptor 0.
        std::mem::forget(fd);
        return None;
    }
    let copy = fd.try_clone().ok();
    std::mem::forget(fd);
    let stream = std::os::unix::net::UnixStream::from(copy?);
    // Point descriptor 0 at /dev/null, so that only our duplicate keeps the connection open.
    let null = fs::File::open("/dev/null").ok()?;
    // SAFETY: both descriptors are open, and `dup2` replaces descriptor 0 atomically.
    unsafe {
        libc::dup2(null.as_raw_fd(), 0);
    }
    stream.set_nonblocking(true).ok()?;
    UnixStream::from_std(stream).ok()
}

async fn serve_agent(state: Rc<State>, mut stream: UnixStream) {
    while let Ok(Some(request)) = wire::receive::<Request>(&mut stream).await {
        let ends = request == Request::End;
        let reply = match state.apply(request).await {
            Ok(reply) => reply,
            Err(error) => Reply::Failed(error.to_string()),
        };
        if wire::send(&mut stream, &reply).await.is_err() {
            break;
        }
        if ends {
            state.end.notify_one();
        }
    }
}

impl State {
    async fn apply(self: &Rc<Self>, request: Request) -> Result<Reply, SandboxError> {
        let mut cache_lifetime = Duration::ZERO;
        match request {
            Request::Hello(_) => return Ok(Reply::Hello(VERSION)),
            Request::Retain {
                sandboxes,
                networks,
            } => {
                let keep: HashSet<String> = sandboxes.into_iter().collect();
                let drop: Vec<String> = self
                    .sandboxes
                    .borrow()
                    .keys()
                    .filter(|id| !keep.contains(*id))
                    .cloned()
                    .collect();
                for id in drop {
                    self.remove_sandbox(&id).await;
                }
                let keep: HashSet<String> = networks.into_iter().collect();
                self.tables.borrow_mut().retain(|id, _| keep.contains(id));
            }
            Request::Sandbox(names) => self.add_sandbox(names).await?,
            Request::RemoveSandbox(id) => self.remove_sandbox(&id).await,
            Request::Network(network) => {
                let mut tables = self.tables.borrow_mut();
                let known = tables.get(&network.id).map(|(old, _)| old);
                if let Some(old) = known {
                    let mut recent = self.recent.borrow_mut();
                    cache_lifetime = recent.cache_lifetime(old, &network, Instant::now());
                }
                if known != Some(&network) {
                    let table = Table::build(&network);
                    tables.insert(network.id.clone(), (network, table));
                }
            }
            Request::RemoveNetwork(id) => {
                self.tables.borrow_mut().remove(&id);
            }
            Request::End => {
                let all: Vec<String> = self.sandboxes.borrow().keys().cloned().collect();
                for id in all {
                    self.remove_sandbox(&id).await;
                }
            }
        }
        Ok(Reply::Done(cache_lifetime))
    }

    /// Starts serving a sandbox. Keeps its sockets open if only its configuration changed.
    async fn add_sandbox(self: &Rc<Self>, names: SandboxDns) -> Result<(), SandboxError> {
        let failed = |source| SandboxError {
            netns: names.netns.clone(),
            source,
        };
        let inode = fs::metadata(&names.netns).map_err(failed)?.ino();
        if let Some(served) = self.sandboxes.borrow_mut().get_mut(&names.id)
            && served.inode == inode
            && served.loops.iter().all(|task| !task.is_finished())
        {
            served.names = names;
            return Ok(());
        }
        self.remove_sandbox(&names.id).await;
        let netns = names.netns.as_path().into();
        let inherited = self.inherited.borrow_mut().of(inode);
        let sockets = match inherited {
            Some(sockets) => Ok(sockets),
            None => open_sockets(&names.netns),
        };
        let (udp, tcp) = sockets.and_then(into_tokio).map_err(failed)?;
        let id: Rc<str> = names.id.as_str().into();
        let loops = vec![
            tokio::task::spawn_local(serve_udp(Rc::clone(self), Rc::clone(&id), udp)),
            tokio::task::spawn_local(serve_tcp(Rc::clone(self), id, tcp)),
        ];
        let served = ServedSandbox {
            names,
            netns,
            inode,
            loops,
            searches: RefCell::default(),
        };
        self.sandboxes
            .borrow_mut()
            .insert(served.names.id.clone(), served);
        Ok(())
    }

    async fn remove_sandbox(&self, id: &str) {
        let removed = self.sandboxes.borrow_mut().remove(id);
        if let Some(served) = removed {
            self.upstream.forget(&served.netns);
            for task in &served.loops {
                task.abort();
            }
            for task in served.loops {
                let _ = task.await;
            }
        }
    }

    fn decide(&self, sandbox: &str, client: SocketAddr, packet: &[u8]) -> Decision {
        let sandboxes = self.sandboxes.borrow();
        let Some(served) = sandboxes.get(sandbox) else {
            return Decision::Ignore;
        };
        let tables = self.tables.borrow();
        let mine = served
            .names
            .networks
            .iter()
            .filter_map(|id| tables.get(id).map(|(_, table)| table));
        let turn = self.turn.get();
        self.turn.set(turn.wrapping_add(1));
        let networks = &served.names.networks;
        let lacks_records = networks.iter().any(|id| !tables.contains_key(id));
        let (mut searches, now) = (served.searches.borrow_mut(), Instant::now());
        match answer::decide(packet, &served.names, mine, turn) {
            Outcome::Ignore => Decision::Ignore,
            // One of the sandbox's networks has no records yet, so the name may be a service's.
            // Neither forwarding the query nor returning NXDOMAIN is safe.
            Outcome::Forward { query: message, .. } | Outcome::Vacant(message) if lacks_records => {
                Decision::Answer(answer::respond(&message, ResponseCode::ServFail))
            }
            Outcome::Answer(answer) | Outcome::Vacant(answer) => {
                self.recent.borrow_mut().note(&answer, now);
                searches.note(client, &answer, now);
                Decision::Answer(answer)
            }
            // Internal networks have no egress, not even for DNS queries.
            Outcome::Forward { query, name_exists } if !served.names.external => {
                let code = if name_exists {
                    ResponseCode::NoError
                } else {
                    ResponseCode::NXDomain
                };
                Decision::Answer(answer::respond(&query, code))
            }
            Outcome::Forward { query, name_exists } => {
                let config = self.upstream_config(served, name_exists);
                match searches.continued_by(&query, &config.search, now) {
                    Some(code) => Decision::Answer(answer::respond(&query, code)),
                    None => Decision::Forward(query, config),
                }
            }
        }
    }

    /// Returns a sandbox's upstream configuration. Custom servers are queried from inside the
    /// sandbox, and the host's servers from the host.
    fn upstream_config(&self, served: &ServedSandbox, name_exists: bool) -> UpstreamConfig {
        let host = self.host.borrow_mut().get();
        let own = served.names.nameservers.iter();
        let own = own.map(|addr| Server {
            addr: (*addr, 53).into(),
            from: Some(Arc::clone(&served.netns)),
        });
        let mut servers: Vec<Server> = own.collect();
        if servers.is_empty() {
            let hosts = host.servers().into_iter();
            servers.extend(hosts.map(|addr| Server { addr, from: None }));
        }
        let search = match served.names.search.as_slice() {
            [] => host.search.clone(),
            own => own.iter().filter(|d| *d != ".").cloned().collect(),
        };
        UpstreamConfig {
            servers,
            search,
            ndots: host.ndots(),
            name_exists,
        }
    }
}

enum Decision {
    Answer(Message),
    Forward(Message, UpstreamConfig),
    Ignore,
}

fn open_sockets(netns: &Path) -> io::Result<(std::net::UdpSocket, std::net::TcpListener)> {
    let file = fs::File::open(netns)?;
    let at = (DNS_ADDR, DNS_PORT);
    run_in(Some(file.as_fd()), || {
        let udp = std::net::UdpSocket::bind(at)?;
        // This fails without CAP_NET_ADMIN; the buffer then keeps its default size.
        let _ = setsockopt(&udp, sockopt::RcvBufForce, &BURST);
        let tcp = std::net::TcpListener::bind(at)?;
        // Listen again to enlarge the backlog.
        nix::sys::socket::listen(&tcp, Backlog::new(BACKLOG)?)?;
        Ok((udp, tcp))
    })
}

fn into_tokio(
    (udp, tcp): (std::net::UdpSocket, std::net::TcpListener),
) -> io::Result<(UdpSocket, TcpListener)> {
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    Ok((UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?))
}

async fn serve_udp(state: Rc<State>, sandbox: Rc<str>, socket: UdpSocket) {
    let socket = Rc::new(socket);
    let permits = Rc::new(Semaphore::new(FORWARDS_MAX));
    let mut forwards = JoinSet::new();
    let mut buffer = vec![0; 4096];
    loop {
        while forwards.try_join_next().is_some() {}
        let (length, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            // A receive error concerns a client that has gone away, so keep serving.
            Err(_) => {
                tokio::task::yield_now().await;
                continue;
            }
        };
        let packet = &buffer[..length];
        let limit = Some(answer::udp_limit(packet));
        let bytes = match state.decide(&sandbox, from, packet) {
            Decision::Ignore => None,
            Decision::Answer(message) => answer::encode(message, limit),
            Decision::Forward(..) if forwards.len() >= WAITING_MAX => None,
            Decision::Forward(query, upstream_config) => {
                // A weak reference lets the socket close if the sandbox is removed meanwhile.
                let socket = Rc::downgrade(&socket);
                let (upstream, permits) = (Rc::clone(&state.upstream), Rc::clone(&permits));
                let question = ClientQuery {
                    packet: packet.to_vec(),
                    query,
                    over_tcp: false,
                };
                forwards.spawn_local(async move {
                    let _permit = permits.acquire().await;
                    let bytes = forward(&upstream, question, &upstream_config, limit).await;
                    if let (Some(bytes), Some(socket)) = (bytes, socket.upgrade()) {
                        let _ = socket.send_to(&bytes, from).await;
                    }
                });
                None
            }
        };
        if let Some(bytes) = bytes {
            let _ = socket.send_to(&bytes, from).await;
        }
    }
}

async fn serve_tcp(state: Rc<State>, sandbox: Rc<str>, listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
            return;
        };
        match listener.accept().await {
            Ok((stream, _)) => {
                let (state, sandbox) = (Rc::clone(&state), Rc::clone(&sandbox));
                connections.spawn_local(async move {
                    let _permit = permit;
                    let _ = serve_connection(&state, &sandbox, stream).await;
                });
            }
            // Most likely out of descriptors; wait for other connections to close.
            Err(error) => {
                tracing::warn!(%error, "cannot accept a DNS connection");
                // If the socket was shut down (`ss -K`), it is still bound and can listen again.
                let _ = Backlog::new(BACKLOG)
                    .and_then(|backlog| nix::sys::socket::listen(&listener, backlog));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve_connection(state: &State, sandbox: &str, mut stream: TcpStream) -> io::Result<()> {
    let client = stream.peer_addr()?;
    loop {
        let length = timeout(DNS_IDLE_TIMEOUT, stream.read_u16()).await??;
        let mut packet = vec![0; usize::from(length)];
        timeout(DNS_IDLE_TIMEOUT, stream.read_exact(&mut packet)).await??;
        let bytes = match state.decide(sandbox, client, &packet) {
            Decision::Ignore => return Ok(()),
            Decision::Answer(message) => answer::encode(message, None),
            Decision::Forward(query, upstream_config) => {
                let question = ClientQuery {
                    packet,
                    query,
                    over_tcp: true,
                };
                forward(&state.upstream, question, &upstream_config, None).await
            }
        };
        let Some(bytes) = bytes.filter(|bytes| u16::try_from(bytes.len()).is_ok()) else {
            return Ok(());
        };
        let mut frame = (bytes.len() as u16).to_be_bytes().to_vec();
        frame.extend(bytes);
        timeout(DNS_IDLE_TIMEOUT, stream.write_all(&frame)).await??;
    }
}
