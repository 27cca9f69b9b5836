//! Runs the [`FailureDetector`] of one mesh, and records its verdicts in [`Tables`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_proto::NodeId;
use tokio::io::Interest;
use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;

use super::failures;
use super::peers::{Peer, Peers};
use super::signals::{self, Inbox};
use crate::failover::FailureDetector;
use crate::host::netns::{self, Netns};
use crate::host::ping::{Pinger, SMALL};
use crate::host::watcher::register;
use crate::repeats::Repeats;
use crate::tables::Tables;
use crate::tunnel::Signals;

/// Maximum number of replies that are read at once, so that a flood cannot block the thread.
const REPLIES_MAX: usize = 4096;

/// The sockets in a mesh's namespace.
#[derive(Debug)]
pub struct Sockets {
    /// For the rounds of probes that measure the path MTUs.
    pub rounds: Pinger,
    detector: Pinger,
    failures: UdpSocket,
    /// Only in the encrypted mesh.
    signals: Option<UdpSocket>,
}

impl Sockets {
    fn open(netns: &Netns, is_encrypted: bool) -> io::Result<Self> {
        netns::run_in(Some(netns.fd()), || {
            let group = rustix::process::getegid().as_raw();
            netns::sysctl("ipv4/ping_group_range", &format!("{group} {group}"))?;
            Ok(Self {
                rounds: Pinger::datagram()?,
                detector: Pinger::datagram()?,
                failures: failures::bind(failures::PORT)?,
                signals: is_encrypted
                    .then(|| failures::bind(signals::PORT))
                    .transpose()?,
            })
        })
    }
}

#[derive(Debug, Default)]
struct State {
    /// All peers, including those that are not expected to reply to probes.
    peers: BTreeMap<Ipv4Addr, Peer>,
    detector: FailureDetector<Ipv4Addr>,
    /// The peers that [`Tables`] lists as unreachable.
    unreachable: BTreeSet<Ipv4Addr>,
}

/// The monitors of the two meshes.
#[derive(Debug)]
pub struct Monitors {
    pub plain: Arc<Monitor>,
    pub encrypted: Arc<Monitor>,
    /// Notified when a path of either mesh has returned.
    pub path_returned: Arc<Notify>,
}

impl Monitors {
    pub fn new(tables: &Arc<Tables>) -> Self {
        let path_returned = Arc::new(Notify::new());
        Self {
            plain: Arc::new(Monitor::new(false, tables.clone(), path_returned.clone())),
            encrypted: Arc::new(Monitor::new(true, tables.clone(), path_returned.clone())),
            path_returned,
        }
    }
}

/// Tracks which peers of a mesh are reachable, and exchanges failed endpoints with them.
///
/// It has its own lock, so that slow changes to the mesh's devices delay no probe.
#[derive(Debug)]
pub struct Monitor {
    is_encrypted: bool,
    /// The instant from which the detector's times are measured.
    epoch: Instant,
    state: Mutex<State>,
    /// `None` while the mesh has no namespace.
    sockets: watch::Sender<Option<Arc<Sockets>>>,
    /// Notified when a probe may have become due earlier.
    rescheduled: Notify,
    pub inbox: Inbox,
    /// The peers that are reachable again. Both sides then check their connections, because either
    /// may have ended one meanwhile. One side's verdict is enough: a node that was suspended, or had
    /// no traffic, may not have noticed the outage.
    returns: Repeats<Ipv4Addr>,
    path_returned: Arc<Notify>,
    tables: Arc<Tables>,
}

impl Monitor {
    fn new(is_encrypted: bool, tables: Arc<Tables>, path_returned: Arc<Notify>) -> Self {
        Self {
            is_encrypted,
            epoch: Instant::now(),
            state: Mutex::default(),
            sockets: watch::Sender::default(),
            rescheduled: Notify::new(),
            inbox: Inbox::default(),
            returns: Repeats::default(),
            path_returned,
            tables,
        }
    }

    /// Opens the sockets in the mesh's namespace, unless they are open.
    pub fn open(&self, netns: &Netns) -> io::Result<()> {
        if self.sockets().is_none() {
            let sockets = Arc::new(Sockets::open(netns, self.is_encrypted)?);
            self.sockets.send_replace(Some(sockets));
        }
        Ok(())
    }

    /// Sends messages through the direct tunnels. Must follow each sync of the direct device.
    pub fn send(&self, outbox: Signals) -> io::Result<()> {
        let sockets = self.sockets();
        if let Some(socket) = sockets.as_ref().and_then(|all| all.signals.as_ref()) {
            signals::keep_direct(socket)?;
            for (to, signal) in outbox {
                signals::send(socket, to, signal);
            }
        }
        Ok(())
    }

    /// Returns the unreachable peers.
    pub fn unreachable(&self) -> BTreeSet<Ipv4Addr> {
        self.state.lock().unreachable.clone()
    }

    /// See [`FailureDetector::probe_timeout`].
    pub fn probe_timeout(&self) -> Duration {
        self.state.lock().detector.probe_timeout()
    }

    /// See [`FailureDetector::record_detour`].
    pub fn record_detour(&self, addr: Ipv4Addr) {
        let now = self.epoch.elapsed();
        self.state.lock().detector.record_detour(&addr, now);
        self.rescheduled.notify_one();
    }

    /// Closes the sockets, which would keep a removed namespace alive.
    pub fn close(&self) {
        self.sockets
            .send_if_modified(|sockets| sockets.take().is_some());
    }

    pub fn sockets(&self) -> Option<Arc<Sockets>> {
        self.sockets.borrow().clone()
    }

    /// Updates the peers. If `can_probe` is false, the fault is on this node, so all peers count as
    /// reachable.
    pub fn set_peers(&self, peers: &Peers, can_probe: bool) {
        let all = || peers.all.iter().map(|(addr, (peer, _))| (addr, peer));
        let probed = peers.probed().filter(|_| can_probe);
        let probed = probed.map(|(addr, ..)| addr).collect();
        let mut state = self.state.lock();
        if !all().eq(&state.peers) {
            state.peers = all().map(|(addr, peer)| (*addr, peer.clone())).collect();
        }
        if state.detector.set_peers(probed) {
            self.publish(&mut state);
            self.rescheduled.notify_one();
        }
    }

    /// See [`FailureDetector::assume_contact`]. The previous process may have ended before it could
    /// see or announce the return of any of these peers.
    pub fn assume_contact(&self) {
        let mut state = self.state.lock();
        state.detector.assume_contact();
        self.returns.add(state.peers.keys().copied());
        self.rescheduled.notify_one();
    }

    /// Records that traffic may be flowing to the nodes with these IDs.
    pub fn record_traffic(&self, nodes: &BTreeSet<&str>) {
        let now = self.epoch.elapsed();
        let state = &mut *self.state.lock();
        for (addr, peer) in &state.peers {
            if nodes.contains(peer.id.as_str()) {
                state.detector.record_traffic(addr, now);
            }
        }
        self.rescheduled.notify_one();
    }

    /// Records the result of a path MTU probe, where `None` means no reply. Returns true if the
    /// peer is unreachable.
    pub fn record_probe(
        &self,
        addr: Ipv4Addr,
        sent: Instant,
        round_trip: Option<Duration>,
    ) -> bool {
        let mut state = self.state.lock();
        match round_trip {
            Some(round_trip) => {
                let received = sent.duration_since(self.epoch) + round_trip;
                state.detector.record_reply(&addr, received, round_trip);
            }
            None => {
                state.detector.suspect(&addr);
                self.rescheduled.notify_one();
            }
        }
        if state.unreachable.contains(&addr) {
            self.publish(&mut state);
        }
        state.detector.is_unreachable(&addr)
    }

    /// Serves the mesh's sockets whenever they are open. Never returns.
    pub async fn run(&self) {
        let mut current = self.sockets.subscribe();
        loop {
            let sockets = current.borrow_and_update().clone();
            let serve = async {
                if let Some(sockets) = sockets
                    && let Err(error) = self.serve(&sockets).await
                {
                    tracing::warn!(%error, "cannot monitor the other nodes; retrying");
                    // The next round of probes opens new sockets.
                    self.close();
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                _ = current.changed() => {}
                () = serve => {}
            }
        }
    }

    async fn serve(&self, sockets: &Sockets) -> io::Result<()> {
        let socket = tokio::net::UdpSocket::from_std(sockets.failures.try_clone()?)?;
        let addrs = || self.state.lock().peers.keys().copied().collect();
        let node_at = |addr| Some(NodeId::from(&self.state.lock().peers.get(&addr)?.id));
        let announce_return = |peers| {
            self.path_returned.notify_one();
            failures::announce_return(&socket, peers)
        };
        tokio::select! {
            result = self.probe(&sockets.detector) => result,
            result = failures::receive(&socket, &self.tables, &self.path_returned, node_at) => result,
            () = self.returns.follow(announce_return) => Ok(()),
            result = self.inbox.receive(sockets.signals.as_ref()) => result,
            () = failures::announce(&socket, &self.tables, addrs) => Ok(()),
        }
    }

    /// Sends the detector's probes and reads the replies, until an error occurs.
    async fn probe(&self, pinger: &Pinger) -> io::Result<()> {
        let replies = register(pinger.as_fd(), Interest::READABLE)?;
        loop {
            let next = self.step(pinger);
            let due = self.epoch + next.unwrap_or_default();
            tokio::select! {
                ready = replies.readable() => ready?.clear_ready(),
                () = sleep_until(due.into()), if next.is_some() => {}
                () = self.rescheduled.notified() => {}
            }
        }
    }

    /// Reads the queued replies and sends the probes that are due. Returns the next step's time.
    fn step(&self, pinger: &Pinger) -> Option<Duration> {
        let mut state = self.state.lock();
        // Read the clock before the replies, so that a stall in between makes none of them late.
        let now = self.epoch.elapsed();
        for (from, tag) in std::iter::from_fn(|| pinger.receive()).take(REPLIES_MAX) {
            // A probe's tag is its send time in microseconds.
            if let (IpAddr::V4(addr), Some(round_trip)) =
                (from, now.checked_sub(Duration::from_micros(tag)))
            {
                state.detector.record_reply(&addr, now, round_trip);
            }
        }
        let due = state.detector.poll(now);
        self.publish(&mut state);
        let next = state.detector.next_poll(now);
        drop(state);
        for addr in due {
            pinger.send(addr.into(), SMALL, now.as_micros() as u64);
        }
        next
    }

    /// Logs changed verdicts and passes them to [`Tables`].
    fn publish(&self, state: &mut State) {
        if state.detector.unreachable().eq(&state.unreachable) {
            return;
        }
        let unreachable: BTreeSet<Ipv4Addr> = state.detector.unreachable().copied().collect();
        let (encrypted, mut nodes) = (self.is_encrypted, BTreeSet::new());
        for (addr, Peer { id, hostname, .. }) in &state.peers {
            match (state.unreachable.contains(addr), unreachable.contains(addr)) {
                (false, true) => {
                    tracing::warn!(node = %hostname, encrypted, "node is unreachable; skipping its backends");
                }
                (true, false) => {
                    tracing::info!(node = %hostname, encrypted, "no longer skipping the node's backends");
                }
                _ => {}
            }
            nodes.extend(unreachable.contains(addr).then(|| NodeId::from(id)));
        }
        self.returns.add(&state.unreachable - &unreachable);
        state.unreachable = unreachable;
        self.inbox.urgent.notify_one();
        self.tables.set_unreachable(encrypted, nodes);
    }
}
