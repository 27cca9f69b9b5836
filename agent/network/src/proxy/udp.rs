//! Relays the UDP datagrams of one port, with one session per client.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Weak};

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn6, recvmsg, sendmsg,
};
use parking_lot::Mutex;
use rustix::net::SendFlags;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use crate::timing::PROXY_UDP_IDLE_TIMEOUT;

/// Maximum number of sessions of one port. A new client replaces the one that was idle longest.
const SESSIONS_MAX: usize = 4096;
/// Size of the largest datagram in bytes, rounded up.
const DATAGRAM_MAX: usize = 64 << 10;

thread_local! {
    /// The buffer for one datagram, which all ports and sessions of a thread share.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; DATAGRAM_MAX]);
}

/// A client, and the host address that it sends to. Replies must come from that address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Flow {
    client: SocketAddrV6,
    local: Ipv6Addr,
    /// The index of the interface on which the client's datagrams arrive.
    link: u32,
}

/// The IPv4 side of a flow. Its source port identifies the flow to conntrack and to the backend.
struct Session {
    backend: UdpSocket,
    last_used: Mutex<Instant>,
    _permit: OwnedSemaphorePermit,
}

struct Relay {
    listener: Arc<UdpSocket>,
    upstream: SocketAddrV4,
    sockets: Arc<Semaphore>,
    sessions: HashMap<Flow, (Arc<Session>, AbortHandle)>,
    /// One loop per session that relays its replies, and returns its flow when it has expired.
    replies: JoinSet<Flow>,
}

/// Relays datagrams until it is dropped. Each session holds one permit of `sockets`.
pub async fn serve(listener: UdpSocket, upstream: SocketAddrV4, sockets: Arc<Semaphore>) {
    let listener = Arc::new(listener);
    let mut relay = Relay {
        listener: Arc::clone(&listener),
        upstream,
        sockets,
        sessions: HashMap::new(),
        replies: JoinSet::new(),
    };
    loop {
        tokio::select! {
            // An error loses one datagram, which UDP applications have to expect.
            _ = listener.readable() => drop(BUFFER.with_borrow_mut(|buffer| relay.forward(buffer))),
            Some(ended) = relay.replies.join_next() => if let Ok(flow) = ended {
                relay.remove_if_expired(&flow);
            },
        }
        tokio::task::coop::consume_budget().await;
    }
}

impl Relay {
    /// Passes one datagram from a client to the backend.
    fn forward(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let received = self
            .listener
            .try_io(Interest::READABLE, || receive(&self.listener, buffer));
        let Some((length, flow)) = received? else {
            return Ok(());
        };
        self.remove_if_expired(&flow);
        let session = match self.sessions.get(&flow) {
            Some((session, _)) => Arc::clone(session),
            None => self.open(flow)?,
        };
        *session.last_used.lock() = Instant::now();
        // Bypass tokio, which refuses to send until it has polled a new socket.
        let send = || rustix::net::send(&session.backend, &buffer[..length], SendFlags::empty());
        // The first call may only report an ICMP error that an earlier datagram caused.
        send().or_else(|_| send())?;
        Ok(())
    }

    fn remove_if_expired(&mut self, flow: &Flow) {
        if self
            .sessions
            .get(flow)
            .is_some_and(|(_, replies)| replies.is_finished())
        {
            self.sessions.remove(flow);
        }
    }

    fn open(&mut self, flow: Flow) -> io::Result<Arc<Session>> {
        if self.sessions.len() >= SESSIONS_MAX || self.sockets.available_permits() == 0 {
            self.evict();
        }
        let permit = Arc::clone(&self.sockets)
            .try_acquire_owned()
            .map_err(io::Error::other)?;
        let backend = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        backend.connect(self.upstream)?;
        backend.set_nonblocking(true)?;
        let session = Arc::new(Session {
            backend: UdpSocket::from_std(backend)?,
            last_used: Mutex::new(Instant::now()),
            _permit: permit,
        });
        let replies = relay_replies(Arc::clone(&session), Arc::downgrade(&self.listener), flow);
        self.sessions
            .insert(flow, (Arc::clone(&session), self.replies.spawn(replies)));
        Ok(session)
    }

    /// Ends the session that was idle longest.
    fn evict(&mut self) {
        let oldest = self
            .sessions
            .iter()
            .min_by_key(|(_, (session, _))| *session.last_used.lock());
        let oldest = oldest.map(|(flow, _)| *flow);
        if let Some((_, replies)) = oldest.and_then(|flow| self.sessions.remove(&flow)) {
            replies.abort();
        }
    }
}

/// Passes the backend's datagrams to the client until the session expires. The reference to the
/// listener is weak, so that closing the port releases it at once.
async fn relay_replies(session: Arc<Session>, listener: Weak<UdpSocket>, flow: Flow) -> Flow {
    loop {
        let expiry = *session.last_used.lock() + PROXY_UDP_IDLE_TIMEOUT;
        if expiry <= Instant::now() {
            return flow;
        }
        // An ICMP error also wakes the loop, and is discarded.
        let passed = session
            .backend
            .async_io(Interest::READABLE | Interest::ERROR, || {
                BUFFER.with_borrow_mut(|buffer| {
                    let length = rustix::io::read(&session.backend, &mut buffer[..])?;
                    *session.last_used.lock() = Instant::now();
                    if let Some(listener) = listener.upgrade() {
                        // If the send buffer is full, the datagram is dropped.
                        let _ = reply(&listener, flow, &buffer[..length]);
                    }
                    Ok(())
                })
            });
        let _ = timeout_at(expiry, passed).await;
    }
}

/// Reads one datagram, and returns its length and flow. Returns `None` for multicast.
fn receive(listener: &UdpSocket, buffer: &mut [u8]) -> io::Result<Option<(usize, Flow)>> {
    let mut space = nix::cmsg_space!(libc::in6_pktinfo);
    let parts = &mut [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrIn6>(
        listener.as_raw_fd(),
        parts,
        Some(&mut space),
        MsgFlags::empty(),
    )?;
    let info = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info),
        _ => None,
    });
    let flow = received.address.zip(info).map(|(client, info)| Flow {
        client: client.into(),
        local: info.ipi6_addr.s6_addr.into(),
        link: info.ipi6_ifindex,
    });
    let flow = flow.filter(|flow| !flow.local.is_multicast());
    Ok(flow.map(|flow| (received.bytes, flow)))
}

/// Sends a datagram to a flow's client, from the address that the client sends to.
fn reply(listener: &UdpSocket, flow: Flow, datagram: &[u8]) -> nix::Result<usize> {
    let send = |link| {
        let source = libc::in6_pktinfo {
            ipi6_addr: libc::in6_addr {
                s6_addr: flow.local.octets(),
            },
            ipi6_ifindex: link,
        };
        sendmsg(
            listener.as_raw_fd(),
            &[IoSlice::new(datagram)],
            &[ControlMessage::Ipv6PacketInfo(&source)],
            MsgFlags::empty(),
            Some(&SockaddrIn6::from(flow.client)),
        )
    };
    match send(flow.client.scope_id()) {
        // An address in a VRF is a valid source only together with an interface of that VRF.
        Err(nix::Error::EINVAL) => send(flow.link),
        sent => sent,
    }
}
