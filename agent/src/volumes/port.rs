//! The port on which the target of a move or a standby accepts its source.
//!
//! All of those share the port, and it is open only while there is one. A loop accepts
//! connections and runs their handshakes concurrently, so that a stranger delays no source.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use swarm_identity::Identity;
use swarm_identity::admission::{HANDSHAKE_TIMEOUT, Pool};
use swarm_identity::net::{Acceptor, BoxStream};
use swarm_proto::v1::TransferHello;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use super::wire;
use crate::timing::LINK_BACKOFF;

/// Maximum number of connections that have not yet identified their move.
const UNIDENTIFIED_MAX: usize = 16;
/// Tries to bind a fixed port, whose previous listener may still be closing.
const BIND_TRIES: u32 = 3;

/// The moves that wait for connections, by their ID, attempt and source node.
type Expected = Mutex<BTreeMap<(String, u64, String), mpsc::Sender<BoxStream>>>;

/// Hands authenticated connections to the moves that they are for.
pub(super) struct Port {
    addr: SocketAddr,
    gate: Arc<Gate>,
    listener: tokio::sync::Mutex<Weak<Listener>>,
}

struct Gate {
    identity: Arc<Identity>,
    expected: Expected,
}

/// Keeps the port open.
pub(super) struct Listener {
    pub addr: SocketAddr,
    _accepting: AbortOnDropHandle<()>,
}

impl Port {
    /// Creates a closed port. If `addr` has port 0, any free port is used.
    pub fn new(identity: Arc<Identity>, addr: SocketAddr) -> Self {
        let expected = Expected::default();
        Self {
            addr,
            gate: Arc::new(Gate { identity, expected }),
            listener: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the connections from the node `source` that name this ID and attempt.
    pub fn expect(&self, id: &str, attempt: u64, source: &str) -> mpsc::Receiver<BoxStream> {
        let (sender, connections) = mpsc::channel(1);
        let mut expected = self.gate.expected.lock();
        expected.retain(|_, sender| !sender.is_closed());
        let key = (id.to_owned(), attempt, source.to_owned());
        expected.insert(key, sender);
        connections
    }

    /// Opens the port unless it is open already.
    pub async fn open(&self) -> io::Result<Arc<Listener>> {
        let mut shared = self.listener.lock().await;
        if let Some(listener) = shared.upgrade() {
            return Ok(listener);
        }
        let acceptor = self.bind().await?;
        let addr = acceptor.local_addr()?;
        let accepting = accept(acceptor, self.gate.clone()).in_current_span();
        let listener = Arc::new(Listener {
            addr,
            _accepting: AbortOnDropHandle::new(tokio::spawn(accepting)),
        });
        *shared = Arc::downgrade(&listener);
        Ok(listener)
    }

    async fn bind(&self) -> io::Result<Box<dyn Acceptor>> {
        let (net, addr) = (self.gate.identity.net(), self.addr.to_string());
        let mut backoff = LINK_BACKOFF;
        for _ in 1..BIND_TRIES {
            match net.listen(&addr).await {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    tokio::time::sleep(backoff.next_delay()).await
                }
                bound => return bound,
            }
        }
        net.listen(&addr).await
    }

    /// Treats a stream that a manager relays like a connection to the port.
    pub async fn admit(&self, stream: BoxStream) -> io::Result<()> {
        self.gate.admit(stream).await
    }
}

impl Gate {
    async fn admit(&self, stream: BoxStream) -> io::Result<()> {
        let admitting = async {
            let (node, mut stream) = self.identity.accept_node(stream).await?;
            let is_source = self
                .expected
                .lock()
                .keys()
                .any(|(.., source)| *source == *node);
            let unexpected = || io::Error::other(format!("no such move from node {node} is ready"));
            if !is_source {
                return Err(unexpected());
            }
            let TransferHello { move_id, attempt } = wire::read(&mut stream).await?;
            let key = (move_id, attempt, node.to_string());
            let sender = self.expected.lock().get(&key).cloned();
            let sent = sender.ok_or_else(unexpected)?.send(stream).await;
            sent.map_err(|_| unexpected())
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, admitting).await?
    }
}

async fn accept(acceptor: Box<dyn Acceptor>, gate: Arc<Gate>) {
    let (pool, gate) = (Pool::new(UNIDENTIFIED_MAX), &gate);
    let mut handshakes = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(()) = handshakes.next() => {}
            (stream, peer, ticket) = pool.accept(|| acceptor.accept()) => handshakes.push(async move {
                tokio::select! {
                    () = ticket.evicted() => {}
                    admitted = gate.admit(stream) => if let Err(error) = admitted {
                        tracing::debug!(%peer, %error, "connection to the volume port refused");
                    },
                }
            }),
        }
    }
}
