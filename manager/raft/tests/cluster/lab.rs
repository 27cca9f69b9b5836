//! A test harness that runs several managers in one process, over real TCP and mutual TLS. Each has
//! its own runtime, directory and port. Killing a manager drops its runtime at once.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use swarm_identity::net::{Acceptor, BoxStream, Net, Tcp};
use swarm_identity::{
    AuthorizeLayer, DataKey, Identity, KeyMaterial, Listener, NewKey, PeerIdentity, RootCa,
};
use swarm_proto::v1::survivor_server::{Survivor, SurvivorServer};
use swarm_proto::v1::{Holdings, Nothing, Replica};
use swarm_proto::v1::{Node, NodeRole, Transaction};
use swarm_raft::{RaftConfig, RaftNode, StartError};
use swarm_store::Consensus;
use swarm_store::testing::{cluster, create, network, node, transaction, update};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::runtime::Runtime;
use tokio::time::{Instant, Sleep};
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

/// Timeout of every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Lab {
    pub(crate) root: Arc<RootCa>,
}

pub(crate) struct Host {
    root: Arc<RootCa>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) cable: Cable,
    pub(crate) key: DataKey,
    pub(crate) dir: TempDir,
    pub(crate) addr: SocketAddr,
    pub(crate) configure: fn(&mut RaftConfig),
    pub(crate) running: Option<(Runtime, Arc<RaftNode>)>,
}

/// A host's network link, with fault injection. While it is pulled, all I/O on it fails.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cable {
    pulled: Arc<AtomicBool>,
    hung: Arc<AtomicBool>,
    /// Receive rate limit per connection in bytes per second; 0 is unlimited.
    rate: Arc<AtomicU64>,
    /// Bytes written to all connections.
    pub(crate) sent: Arc<AtomicU64>,
    /// Round trip in milliseconds that is added to connections opened after it was first set.
    delay: Arc<Mutex<Option<u64>>>,
    /// Addresses that this host cannot connect to or exchange data with.
    blocked: Arc<Mutex<BTreeSet<String>>>,
    /// The address of the peer, in the clone that belongs to an outgoing connection.
    target: String,
}

impl Cable {
    pub(crate) fn pull(&self) {
        self.pulled.store(true, Ordering::SeqCst);
    }

    pub(crate) fn plug_in(&self) {
        self.pulled.store(false, Ordering::SeqCst);
    }

    /// Blocks all I/O permanently without errors, as if the process hung.
    pub(crate) fn hang(&self) {
        self.hung.store(true, Ordering::SeqCst);
    }

    /// Limits each connection to receiving `rate` bytes per second.
    pub(crate) fn narrow(&self, rate: u64) {
        self.rate.store(rate, Ordering::SeqCst);
    }

    /// Adds a round trip to the connections that this host opens. A connection that was opened
    /// before the first call is never delayed.
    pub(crate) fn delay(&self, millis: u64) {
        *self.delay.lock().unwrap() = Some(millis);
    }

    fn delayed(&self, stream: BoxStream) -> BoxStream {
        if self.delay.lock().unwrap().is_none() {
            return stream;
        }
        let (near, far) = tokio::io::duplex(1 << 16);
        let (from_host, to_host) = tokio::io::split(far);
        let (from_peer, to_peer) = tokio::io::split(stream);
        tokio::spawn(self.clone().relay(from_host, to_peer));
        tokio::spawn(self.clone().relay(from_peer, to_host));
        Box::new(near)
    }

    /// Copies one direction of a connection, half a round trip late.
    async fn relay(self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let (sender, mut queue) = tokio::sync::mpsc::channel::<(Instant, Vec<u8>)>(1024);
        let reading = async move {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(count @ 1..) = from.read(&mut buffer).await {
                let millis = self.delay.lock().unwrap().unwrap_or(0);
                let due = Instant::now() + Duration::from_millis(millis / 2);
                if sender.send((due, buffer[..count].to_vec())).await.is_err() {
                    break;
                }
            }
        };
        let writing = async move {
            while let Some((due, bytes)) = queue.recv().await {
                tokio::time::sleep_until(due).await;
                if to.write_all(&bytes).await.is_err() {
                    break;
                }
            }
            let _ = to.shutdown().await;
        };
        tokio::join!(reading, writing);
    }

    pub(crate) fn hangs(&self) -> bool {
        self.hung.load(Ordering::SeqCst)
    }

    pub(crate) fn check(&self) -> io::Result<()> {
        let is_blocked = self.blocked.lock().unwrap().contains(&self.target);
        if self.pulled.load(Ordering::SeqCst) || is_blocked {
            Err(io::ErrorKind::NetworkUnreachable.into())
        } else {
            Ok(())
        }
    }
}

#[async_trait::async_trait]
impl Net for Cable {
    async fn connect(&self, target: &str) -> io::Result<BoxStream> {
        let cable = Self {
            target: target.to_owned(),
            ..self.clone()
        };
        cable.check()?;
        let stream = self.delayed(Tcp.connect(target).await?);
        Ok(Box::new(Wire(stream, cable, None)))
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Acceptor>> {
        let listener = Tcp.listen(addr).await?;
        Ok(Box::new(Wire(listener, self.clone(), None)))
    }
}

/// A stream or listener on a [`Cable`], with the timer of its rate limit.
#[derive(Debug)]
pub(crate) struct Wire<T>(T, Cable, Option<Pin<Box<Sleep>>>);

#[async_trait::async_trait]
impl Acceptor for Wire<Box<dyn Acceptor>> {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    async fn accept(&self) -> io::Result<(BoxStream, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((Box::new(Wire(stream, self.1.clone(), None)), from))
    }
}

impl AsyncRead for Wire<BoxStream> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.1.check()?;
        if self.1.hangs() {
            return Poll::Pending;
        }
        if let Some(busy) = &mut self.2 {
            ready!(busy.as_mut().poll(context));
            self.2 = None;
        }
        let rate = self.1.rate.load(Ordering::SeqCst);
        if rate == 0 {
            let read = Pin::new(&mut self.0).poll_read(context, into);
            self.1.check()?;
            return read;
        }
        let mut some = into.take(64 << 10);
        let read = Pin::new(&mut self.0).poll_read(context, &mut some);
        let count = some.filled().len();
        // SAFETY: `some` is the unfilled part of `into`, and `count` bytes of it have been filled.
        unsafe { into.assume_init(count) };
        into.advance(count);
        let takes = Duration::from_secs(1).mul_f64(count as f64 / rate as f64);
        self.2 = Some(Box::pin(tokio::time::sleep(takes)));
        self.1.check()?;
        read
    }
}

impl AsyncWrite for Wire<BoxStream> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.1.check()?;
        if self.1.hangs() {
            return Poll::Pending;
        }
        let count = ready!(Pin::new(&mut self.0).poll_write(context, bytes))?;
        self.1.sent.fetch_add(count as u64, Ordering::SeqCst);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// Returns a node's key material, issued from the state at index `as_of`.
pub(crate) fn material(root: &RootCa, node: &str, role: NodeRole, as_of: u64) -> KeyMaterial {
    let key = NewKey::generate().unwrap();
    let subject = PeerIdentity {
        node_id: node.into(),
        role,
        cluster_id: "c1".into(),
        as_of,
    };
    let day = Duration::from_secs(24 * 3600);
    let chain = root.sign(key.csr_pem.as_bytes(), &subject, day, SystemTime::now());
    KeyMaterial {
        chain_pem: chain.unwrap(),
        key_pem: Zeroizing::new(key.key_pem),
        root_pem: root.cert_pem().to_owned(),
    }
}

pub(crate) fn manager(id: &str) -> Node {
    let mut made = node(id, "10.0.0.1");
    made.role = NodeRole::Manager.into();
    made.spec.get_or_insert_default().desired_role = NodeRole::Manager.into();
    made
}

/// Returns a transaction that creates network `number`, so that tests can count applied writes.
pub(crate) fn numbered(number: usize) -> Transaction {
    let (id, name) = (format!("net{number}"), format!("network-{number}"));
    let subnet = format!("10.{}.{}.0/24", number / 250 + 1, number % 250);
    transaction([create(network(&id, &name, &subnet))])
}

impl Lab {
    pub(crate) fn new() -> Self {
        Self {
            root: Arc::new(RootCa::create(SystemTime::now()).unwrap()),
        }
    }

    pub(crate) fn host(&self, name: &str, configure: fn(&mut RaftConfig)) -> Host {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (cable, material) = (
            Cable::default(),
            material(&self.root, name, NodeRole::Manager, 0),
        );
        Host {
            root: self.root.clone(),
            identity: Identity::on(material, Arc::new(cable.clone())).unwrap(),
            cable,
            key: DataKey::random(),
            dir: tempfile::tempdir().unwrap(),
            addr: free.local_addr().unwrap(),
            configure,
            running: None,
        }
    }

    /// Starts a cluster of `count` managers, all voters.
    pub(crate) async fn cluster(&self, count: usize, configure: fn(&mut RaftConfig)) -> Vec<Host> {
        let mut hosts = vec![self.host("n1", configure)];
        hosts[0].bootstrap().await;
        for number in 2..=count {
            let mut host = self.host(&format!("n{number}"), configure);
            hosts[0].enroll(&host).await;
            host.join(&hosts[0]).await;
            hosts.push(host);
        }
        hosts
    }
}

impl Host {
    pub(crate) fn config(&self) -> RaftConfig {
        let mut config = RaftConfig::new(
            self.dir.path().join("raft"),
            self.addr.to_string(),
            self.identity.clone(),
            self.key.clone(),
        );
        (self.configure)(&mut config);
        config
    }

    pub(crate) fn node(&self) -> &Arc<RaftNode> {
        &self.running.as_ref().unwrap().1
    }

    pub(crate) fn id(&self) -> String {
        self.identity.node_id().to_string()
    }

    pub(crate) async fn run<F>(&mut self, starting: F) -> Result<(), StartError>
    where
        F: Future<Output = Result<Arc<RaftNode>, StartError>> + Send + 'static,
    {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let (addr, identity) = (self.addr.to_string(), self.identity.clone());
        let started = runtime.spawn(async move {
            let node = starting.await?;
            let listener = Listener::bind(&addr, identity).await.unwrap();
            let store = node.store().clone();
            let role = move |peer: &PeerIdentity| {
                store
                    .state()
                    .effective_role(&peer.node_id, peer.role, peer.as_of)
            };
            let server = swarm_identity::grpc_server()
                .layer(AuthorizeLayer::with_check(Arc::new(role)))
                .add_service(SurvivorServer::new(FirstEpoch))
                .add_service(node.service());
            tokio::spawn(server.serve_with_incoming(listener.incoming()));
            Ok(node)
        });
        match started.await.unwrap() {
            Ok(node) => {
                self.running = Some((runtime, node));
                Ok(())
            }
            Err(error) => {
                runtime.shutdown_background();
                Err(error)
            }
        }
    }

    pub(crate) async fn bootstrap(&mut self) {
        let first = transaction([create(cluster("c1")), create(manager(&self.id()))]);
        let config = self.config();
        self.run(RaftNode::bootstrap(config, first)).await.unwrap();
    }

    pub(crate) async fn start(&mut self) -> Result<(), StartError> {
        let config = self.config();
        self.run(RaftNode::start(config)).await
    }

    pub(crate) async fn join(&mut self, remote: &Host) {
        let (config, remotes) = (self.config(), vec![remote.addr.to_string()]);
        self.run(RaftNode::join(config, remotes)).await.unwrap();
        within("joining", self.node().joined()).await.unwrap();
    }

    pub(crate) async fn enroll(&self, newcomer: &Host) {
        let made = transaction([create(manager(&newcomer.id()))]);
        newcomer.certify(self.node().propose(made).await.unwrap());
    }

    /// Installs a certificate issued from the state at index `as_of`, as the CA would.
    pub(crate) fn certify(&self, as_of: u64) {
        let renewed = material(&self.root, &self.id(), NodeRole::Manager, as_of);
        self.identity.replace(renewed).unwrap();
    }

    #[expect(clippy::disallowed_methods, reason = "a test")]
    pub(crate) fn kill(&mut self) {
        let (runtime, node) = self.running.take().unwrap();
        drop(node);
        // Wait for the threads: a killed process cannot go on writing a snapshot.
        let ended = std::thread::spawn(move || runtime.shutdown_timeout(TIMEOUT));
        ended.join().unwrap();
    }

    pub(crate) async fn stop(&mut self) {
        let (runtime, node) = self.running.take().unwrap();
        node.shutdown().await;
        drop(node);
        runtime.shutdown_background();
    }

    pub(crate) async fn has_applied(&self, index: u64) {
        within("applying", self.node().store().wait_for(index)).await;
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if self.running.is_some() {
            self.kill();
        }
    }
}

pub(crate) async fn within<T>(what: &str, fact: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, fact)
        .await
        .unwrap_or_else(|_| panic!("{what} takes too long"))
}

/// Cuts the path between two hosts. Their paths to other hosts keep working.
pub(crate) fn cut(a: &Host, b: &Host) {
    for (from, to) in [(a, b), (b, a)] {
        let mut blocked = from.cable.blocked.lock().unwrap();
        blocked.insert(to.addr.to_string());
    }
}

pub(crate) async fn leads(node: &RaftNode) {
    let mut leadership = node.leadership();
    let _ = within("leading", leadership.wait_for(|now| now.is_leader))
        .await
        .unwrap();
}

/// Waits for a leader among the running hosts and returns its index.
pub(crate) async fn leader(hosts: &[Host]) -> usize {
    let running = hosts
        .iter()
        .enumerate()
        .filter(|(_, host)| host.running.is_some());
    let waits = running.map(|(index, host)| {
        Box::pin(async move {
            leads(host.node()).await;
            index
        })
    });
    futures::future::select_all(waits).await.0
}

pub(crate) fn networks(node: &RaftNode) -> BTreeSet<String> {
    node.store()
        .state()
        .networks()
        .map(|network| network.id.clone())
        .collect()
}

pub(crate) fn snapshots(host: &Host) -> usize {
    let dir = host.dir.path().join("raft/snapshots");
    std::fs::read_dir(dir).map_or(0, Iterator::count)
}

pub(crate) fn blobs(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("raft/log/blobs")).map_or(0, Iterator::count)
}

pub(crate) fn often_snapshots(config: &mut RaftConfig) {
    config.snapshot_interval = 40;
    config.kept_entries = 10;
}

/// Promotes the node to manager and returns the log index of the promotion.
pub(crate) async fn promote(leading: &RaftNode, id: &str) -> u64 {
    let state = leading.read().await.unwrap();
    let promoted = Node {
        role: NodeRole::Manager.into(),
        ..(**state.node(id).unwrap()).clone()
    };
    leading
        .propose(transaction([update(promoted)]))
        .await
        .unwrap()
}

/// Demotes a manager: removes it from the group, then clears its node's role and Raft ID.
pub(crate) async fn demote(leading: &RaftNode, id: &str, raft_id: u64) {
    leading.remove_member(raft_id).await.unwrap();
    let state = leading.read().await.unwrap();
    let demoted = Node {
        manager_status: None,
        role: NodeRole::Worker.into(),
        ..(**state.node(id).unwrap()).clone()
    };
    leading
        .propose(transaction([update(demoted)]))
        .await
        .unwrap();
}

/// Answers as the daemon of a cluster that has never been recovered.
struct FirstEpoch;

impl Survivor for FirstEpoch {
    async fn get_replica(&self, _: Request<Nothing>) -> Result<Response<Replica>, Status> {
        Ok(Response::new(Replica::default()))
    }

    async fn hand_over(&self, _: Request<Holdings>) -> Result<Response<Nothing>, Status> {
        Err(Status::failed_precondition("no recovery is in progress"))
    }
}
