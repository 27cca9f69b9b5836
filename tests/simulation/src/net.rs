//! A simulated TCP network: ordered byte streams, with the faults that applications can observe.
//!
//! It models long-tailed latency, packet loss (as retransmission delay), bandwidth, mid-stream
//! resets, process crashes, power loss, and one-way or two-way partitions. During a partition, data
//! is held until the link heals or the sender times out, as with `TCP_USER_TIMEOUT`.
//!
//! A connection consists of two pipes. Data travels in segments, and each arrival is one event.

mod keep_alive;

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Buf as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::fabric::{Conn, Listening, NetEvent, Phase, Piece, Pipe, Stuck};
use crate::units::{HostId, SECOND};
use crate::world::{self, Event, World, digest};

/// Limit of unread bytes per pipe, which models the socket buffers of both sides.
const WINDOW: usize = 512 << 10;
/// Initial retransmission timeout for a SYN, in nanoseconds.
const SYN_RETRY: u64 = SECOND;
const SYN_RETRIES: u32 = 6;
/// Size of a listener's accept queue.
const BACKLOG: usize = 1024;
/// The lowest port for a listener that asks for any. Only the target of a volume move does.
const EPHEMERAL_MIN: u16 = 32_768;
/// Size up to which writes share a segment between regions. Only the first uses bandwidth.
const SHARED_MAX: usize = 1448;

/// Returns the IP address of a host.
pub fn ip_of(host: HostId) -> IpAddr {
    let host = host as u32 + 1;
    IpAddr::V4(Ipv4Addr::from(
        u32::from(Ipv4Addr::new(10, 77, 0, 0)) + host,
    ))
}

fn host_of(world: &World, ip: IpAddr) -> Option<HostId> {
    (0..world.hosts.len()).find(|host| ip_of(*host) == ip)
}

impl World {
    /// Partitions or heals the link from one host to another. Healing releases the held events.
    pub fn set_cut(&mut self, from: HostId, to: HostId, cut: bool) {
        let link = self.fabric.link(from, to);
        link.cut = cut;
        if cut {
            return;
        }
        for hold in std::mem::take(&mut link.waiting) {
            for event in self.fabric.held.remove(&hold).unwrap_or_default() {
                // Add a delay, because retransmissions have backed off during the partition.
                let at = self.now() + self.fabric.rng.below(2 * SECOND);
                self.schedule(at, Event::Net(event));
            }
        }
    }

    fn hold(&mut self, from: HostId, to: HostId, event: NetEvent) {
        let hold = self.fabric.holds;
        self.fabric.holds += 1;
        self.fabric.held.insert(hold, vec![event]);
        self.fabric.link(from, to).waiting.push(hold);
    }

    fn pass(&mut self, from: HostId, to: HostId, event: NetEvent) {
        let at = self.now() + self.fabric.delay(from, to);
        self.schedule(at, Event::Net(event));
    }

    /// Returns the writing and the reading host of a pipe.
    fn ends(&self, pipe: usize) -> (HostId, HostId) {
        let conn = &self.fabric.conns[pipe / 2];
        (conn.hosts[pipe % 2], conn.hosts[1 - pipe % 2])
    }

    /// Returns whether the process that owns this side of the connection is still running.
    fn alive(&self, conn: usize, side: usize) -> bool {
        let conn = &self.fabric.conns[conn];
        let host = &self.hosts[conn.hosts[side]];
        host.up && host.boot == conn.boots[side]
    }

    /// Processes a network event.
    pub fn net(&mut self, event: NetEvent) {
        match event {
            NetEvent::Arrive { pipe } => self.arrive(pipe),
            NetEvent::WindowUpdate { pipe, bytes } => {
                let (writer, reader) = self.ends(pipe);
                if self.fabric.link(reader, writer).cut {
                    return self.hold(reader, writer, NetEvent::WindowUpdate { pipe, bytes });
                }
                let state = &mut self.fabric.pipes[pipe];
                state.outstanding = state.outstanding.saturating_sub(bytes);
                if let Some(waker) = state.writer.take()
                    && self.alive(pipe / 2, pipe % 2)
                {
                    self.wake(writer, waker);
                }
            }
            NetEvent::Syn { conn, attempt } => self.receive_syn(conn, attempt),
            NetEvent::SynReply { conn, accepted } => {
                let [client, server] = self.fabric.conns[conn].hosts;
                if self.fabric.link(server, client).cut {
                    return self.hold(server, client, NetEvent::SynReply { conn, accepted });
                }
                let state = &mut self.fabric.conns[conn];
                if state.phase == Phase::Connecting {
                    state.phase = if accepted {
                        Phase::Open
                    } else {
                        Phase::Refused
                    };
                }
                self.opened(conn);
            }
            NetEvent::Reset { conn, side } => {
                let [at, from] = [side, 1 - side].map(|side| self.fabric.conns[conn].hosts[side]);
                if self.fabric.link(from, at).cut {
                    // Resets are not retransmitted; the next write triggers a new one.
                    return;
                }
                self.reset(conn, side);
            }
            NetEvent::Probe { conn, side, lost } => self.probe(conn, side, lost),
            NetEvent::GiveUp { pipe, stuck } => {
                let (from, to) = self.ends(pipe);
                let still = match stuck {
                    Stuck::Data { at } => {
                        let front = self.fabric.pipes[pipe].flight.front();
                        front.is_some_and(|(front, _)| *front == at)
                    }
                    Stuck::Acks => self.fabric.link(to, from).cut,
                    Stuck::Dead => true,
                };
                if still {
                    self.reset(pipe / 2, pipe % 2);
                }
            }
        }
    }

    fn may_give_up(&mut self, pipe: usize, stuck: Stuck) {
        let timeout = u64::try_from(swarm_identity::UNACKNOWLEDGED_MAX.as_nanos());
        let at = self.now() + timeout.unwrap_or(u64::MAX);
        self.schedule(at, Event::Net(NetEvent::GiveUp { pipe, stuck }));
    }

    fn opened(&mut self, conn: usize) {
        let waker = self.fabric.conns[conn].opening.take();
        if let Some(waker) = waker
            && self.alive(conn, 0)
        {
            self.wake(self.fabric.conns[conn].hosts[0], waker);
        }
    }

    fn receive_syn(&mut self, conn: usize, attempt: u32) {
        let [client, server] = self.fabric.conns[conn].hosts;
        if !self.alive(conn, 0) || self.fabric.conns[conn].phase != Phase::Connecting {
            return;
        }
        if self.fabric.link(client, server).cut || !self.hosts[server].powered {
            if attempt >= SYN_RETRIES {
                self.fabric.conns[conn].phase = Phase::TimedOut;
                return self.opened(conn);
            }
            let at = self.now() + (SYN_RETRY << attempt);
            let attempt = attempt + 1;
            return self.schedule(at, Event::Net(NetEvent::Syn { conn, attempt }));
        }
        let port = self.fabric.conns[conn].port;
        let accepted = match self.fabric.listeners.get_mut(&(server, port)) {
            Some(listening) if self.hosts[server].up && listening.backlog.len() < BACKLOG => {
                listening.backlog.push_back(conn);
                let waker = listening.waker.take();
                self.fabric.conns[conn].boots[1] = self.hosts[server].boot;
                if let Some(waker) = waker {
                    self.wake(server, waker);
                }
                true
            }
            _ => false,
        };
        if accepted && port >= EPHEMERAL_MIN {
            for side in [0, 1] {
                self.schedule_probe(conn, side, 0);
            }
        }
        self.trace(2, conn as u64, u64::from(accepted));
        self.pass(server, client, NetEvent::SynReply { conn, accepted });
    }

    fn arrive(&mut self, pipe: usize) {
        let (conn, from_side, to_side) = (pipe / 2, pipe % 2, 1 - pipe % 2);
        let (from, to) = self.ends(pipe);
        let now = self.now();
        let at = match self.fabric.pipes[pipe].flight.front() {
            Some((at, _)) if *at <= now => *at,
            _ => return,
        };
        if self.fabric.link(from, to).cut {
            self.may_give_up(pipe, Stuck::Data { at });
            return self.hold(from, to, NetEvent::Arrive { pipe });
        }
        if self.fabric.conns[conn].reset[to_side] {
            return;
        }
        if !self.alive(conn, to_side) || self.fabric.conns[conn].closed[to_side] {
            // The socket is closed. A running kernel responds to each segment with a reset.
            self.fabric.pipes[pipe].flight.clear();
            if self.hosts[to].powered {
                let side = from_side;
                self.pass(to, from, NetEvent::Reset { conn, side });
            } else {
                self.may_give_up(pipe, Stuck::Dead);
            }
            return;
        }
        if self.fabric.link(to, from).cut {
            self.may_give_up(pipe, Stuck::Acks);
        }
        let mut words = (0, 0);
        let mut waker = None;
        while let Some((at, _)) = self.fabric.pipes[pipe].flight.front() {
            if *at > now {
                break;
            }
            let state = &mut self.fabric.pipes[pipe];
            match state.flight.pop_front() {
                Some((_, Piece::Data(data))) => {
                    words = (data.len() as u64, words.1 ^ digest(&data));
                    self.fabric.counts.segments += 1;
                    self.fabric.counts.bytes += data.len() as u64;
                    state.arrived.push_back(data.freeze());
                }
                Some((_, Piece::End)) => state.ended = true,
                None => {}
            }
            waker = state.reader.take().or(waker);
        }
        self.trace(1 << 32 | pipe as u64, words.0, words.1);
        if let Some(waker) = waker {
            self.wake(to, waker);
        }
        // Schedule the next segment in flight.
        if let Some((at, _)) = self.fabric.pipes[pipe].flight.front() {
            let at = *at;
            self.schedule(at, Event::Net(NetEvent::Arrive { pipe }));
        }
    }

    /// Delivers a reset to one side of a connection.
    pub fn reset(&mut self, conn: usize, side: usize) {
        if self.fabric.conns[conn].reset[side] || !self.alive(conn, side) {
            return;
        }
        self.fabric.counts.resets += 1;
        self.trace(3, conn as u64, side as u64);
        self.fabric.conns[conn].reset[side] = true;
        let host = self.fabric.conns[conn].hosts[side];
        let reader = self.fabric.pipes[2 * conn + 1 - side].reader.take();
        let writer = self.fabric.pipes[2 * conn + side].writer.take();
        for waker in reader.into_iter().chain(writer) {
            self.wake(host, waker);
        }
    }

    /// Breaks a connection: drops the data in flight and sends a reset to each side.
    pub fn break_connection(&mut self, conn: usize) {
        let hosts = self.fabric.conns[conn].hosts;
        for side in [0, 1] {
            self.fabric.pipes[2 * conn + side].flight.clear();
            let (at, from) = (hosts[side], hosts[1 - side]);
            let when = self.now() + self.fabric.delay(from, at);
            self.schedule(when, Event::Net(NetEvent::Reset { conn, side }));
        }
    }

    /// Closes the sockets of a process that has ended. A running kernel resets its connections.
    pub fn host_ends(&mut self, host: HostId) {
        self.fabric.listeners.retain(|(at, _), _| *at != host);
        if !self.hosts[host].powered {
            return;
        }
        for conn in 0..self.fabric.conns.len() {
            let state = &self.fabric.conns[conn];
            for side in [0, 1] {
                let boot = self.hosts[host].boot;
                if state.hosts[side] == host
                    && state.boots[side] == boot
                    && !state.closed[side]
                    && matches!(state.phase, Phase::Open | Phase::Connecting)
                {
                    let (peer, side) = (state.hosts[1 - side], 1 - side);
                    self.pass(host, peer, NetEvent::Reset { conn, side });
                    break;
                }
            }
        }
    }
}

/// One side of a simulated TCP connection.
#[derive(Debug)]
pub struct SimStream {
    conn: usize,
    side: usize,
}

impl SimStream {
    /// Connects the running host to an address.
    pub async fn connect(target: SocketAddr) -> io::Result<Self> {
        let conn = world::with(|world| {
            let client = world.running.expect("connecting on a host");
            let server = host_of(world, target.ip())
                .ok_or_else(|| io::Error::from(io::ErrorKind::HostUnreachable))?;
            let conn = world.fabric.conns.len();
            world.fabric.counts.connections += 1;
            let boot = world.hosts[client].boot;
            world.fabric.conns.push(Conn {
                hosts: [client, server],
                boots: [boot, 0],
                port: target.port(),
                phase: Phase::Connecting,
                opening: None,
                reset: [false; 2],
                closed: [false; 2],
            });
            world.fabric.pipes.push(Pipe::default());
            world.fabric.pipes.push(Pipe::default());
            world.pass(client, server, NetEvent::Syn { conn, attempt: 0 });
            Ok::<_, io::Error>(conn)
        })?;
        let mut stream = Self { conn, side: 0 };
        std::future::poll_fn(|cx| stream.poll_open(cx)).await?;
        Ok(stream)
    }

    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let waker = cx.waker().clone();
        let (poll, _old) = world::with(|world| {
            let conn = &mut world.fabric.conns[self.conn];
            match conn.phase {
                Phase::Connecting => (Poll::Pending, conn.opening.replace(waker)),
                Phase::Refused => (
                    Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
                    None,
                ),
                Phase::TimedOut => (Poll::Ready(Err(io::ErrorKind::TimedOut.into())), None),
                Phase::Open => (Poll::Ready(Ok(())), None),
            }
        });
        poll
    }
}

impl AsyncRead for SimStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let waker = cx.waker().clone();
        let (poll, _old) = world::with(|world| {
            if world.fabric.conns[self.conn].reset[self.side] {
                return (
                    Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                    None,
                );
            }
            let index = 2 * self.conn + 1 - self.side;
            let pipe = &mut world.fabric.pipes[index];
            let before = buf.filled().len();
            while buf.remaining() > 0
                && let Some(front) = pipe.arrived.front_mut()
            {
                let part = front.len().min(buf.remaining());
                buf.put_slice(&front[..part]);
                front.advance(part);
                if front.is_empty() {
                    pipe.arrived.pop_front();
                }
            }
            let bytes = buf.filled().len() - before;
            if bytes > 0 {
                let (writer, reader) = world.ends(index);
                let pipe = &mut world.fabric.pipes[index];
                if pipe.writer.is_none() && pipe.outstanding < WINDOW / 2 {
                    // The window is far from full, so the timing of the update is irrelevant.
                    pipe.outstanding = pipe.outstanding.saturating_sub(bytes);
                } else {
                    world.pass(
                        reader,
                        writer,
                        NetEvent::WindowUpdate { pipe: index, bytes },
                    );
                }
                return (Poll::Ready(Ok(())), None);
            }
            if pipe.ended || buf.remaining() == 0 {
                return (Poll::Ready(Ok(())), None);
            }
            (Poll::Pending, pipe.reader.replace(waker))
        });
        poll
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let waker = cx.waker().clone();
        let (poll, _old) = world::with(|world| {
            if world.fabric.conns[self.conn].reset[self.side] {
                return (
                    Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
                    None,
                );
            }
            let index = 2 * self.conn + self.side;
            let pipe = &mut world.fabric.pipes[index];
            if pipe.fin_sent {
                return (Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())), None);
            }
            let room = WINDOW.saturating_sub(pipe.outstanding);
            if room == 0 {
                return (Poll::Pending, pipe.writer.replace(waker));
            }
            let part = room.min(data.len());
            world.send(index, &data[..part]);
            (Poll::Ready(Ok(part)), None)
        });
        poll
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        world::with(|world| world.finish(2 * self.conn + self.side));
        Poll::Ready(Ok(()))
    }
}

impl World {
    fn send(&mut self, index: usize, data: &[u8]) {
        let now = self.now();
        let (from, to) = self.ends(index);
        let is_near = self.fabric.distance(from, to) == 0;
        let pipe = &mut self.fabric.pipes[index];
        pipe.outstanding += data.len();
        // Writes at the same instant share a segment.
        if pipe.written_at == now
            && let Some((_, Piece::Data(last))) = pipe.flight.back_mut()
            && (is_near || last.len() + data.len() <= SHARED_MAX)
        {
            last.extend_from_slice(data);
            return;
        }
        self.fly(index, Piece::Data(data.into()), data.len());
    }

    fn fly(&mut self, index: usize, piece: Piece, len: usize) {
        let now = self.now();
        let (from, to) = self.ends(index);
        let delay = self.fabric.delay(from, to) + self.fabric.transmit(from, to, now, len);
        let pipe = &mut self.fabric.pipes[index];
        let at = (now + delay).max(pipe.last_at + 1);
        pipe.last_at = at;
        pipe.written_at = now;
        let first = pipe.flight.is_empty();
        pipe.flight.push_back((at, piece));
        // Only the first segment has an event; each arrival schedules the next.
        if first {
            self.schedule(at, Event::Net(NetEvent::Arrive { pipe: index }));
        }
    }

    fn finish(&mut self, index: usize) {
        if !std::mem::replace(&mut self.fabric.pipes[index].fin_sent, true) {
            self.fly(index, Piece::End, 0);
        }
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        if !world::exists() {
            return;
        }
        let _wakers = world::with(|world| {
            let conn = &mut world.fabric.conns[self.conn];
            conn.closed[self.side] = true;
            if conn.phase == Phase::Connecting && self.side == 0 {
                conn.phase = Phase::TimedOut;
            }
            let open = conn.phase == Phase::Open || self.side == 1;
            // A killed process sends no FIN; `host_ends` resets its connections instead.
            if open && world.alive(self.conn, self.side) {
                world.finish(2 * self.conn + self.side);
            }
            let reading = &mut world.fabric.pipes[2 * self.conn + 1 - self.side];
            reading.arrived.clear();
            let reader = reading.reader.take();
            (
                reader,
                world.fabric.pipes[2 * self.conn + self.side].writer.take(),
            )
        });
    }
}

/// A listening socket on a simulated host.
#[derive(Debug)]
pub struct SimListener {
    host: HostId,
    boot: u64,
    addr: SocketAddr,
}

impl SimListener {
    /// Listens on the running host.
    pub fn listen(addr: SocketAddr) -> io::Result<Self> {
        world::with(|world| {
            let host = world.running.expect("listening on a host");
            let mut port = addr.port();
            while port == 0
                || (addr.port() == 0 && world.fabric.listeners.contains_key(&(host, port)))
            {
                port = world.fabric.rng.between(EPHEMERAL_MIN.into(), 60_999) as u16;
            }
            if world.fabric.listeners.contains_key(&(host, port)) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let listening = Listening {
                backlog: VecDeque::new(),
                waker: None,
            };
            world.fabric.listeners.insert((host, port), listening);
            Ok(Self {
                host,
                boot: world.hosts[host].boot,
                addr: SocketAddr::new(ip_of(host), port),
            })
        })
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Accepts the next connection.
    pub async fn accept(&self) -> (SimStream, SocketAddr) {
        std::future::poll_fn(|cx| {
            let waker = cx.waker().clone();
            let (poll, _old) = world::with(|world| {
                let key = (self.host, self.addr.port());
                let Some(listening) = world.fabric.listeners.get_mut(&key) else {
                    return (Poll::Pending, None);
                };
                match listening.backlog.pop_front() {
                    None => (Poll::Pending, listening.waker.replace(waker)),
                    Some(conn) => {
                        let client = world.fabric.conns[conn].hosts[0];
                        let port = 10_000 + (conn % 50_000) as u16;
                        let peer = SocketAddr::new(ip_of(client), port);
                        (Poll::Ready((SimStream { conn, side: 1 }, peer)), None)
                    }
                }
            });
            poll
        })
        .await
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        if !world::exists() {
            return;
        }
        let _gone = world::with(|world| {
            if world.hosts[self.host].boot != self.boot {
                return None;
            }
            let gone = world
                .fabric
                .listeners
                .remove(&(self.host, self.addr.port()))?;
            for conn in &gone.backlog {
                let client = world.fabric.conns[*conn].hosts[0];
                let (conn, side) = (*conn, 0);
                world.pass(self.host, client, NetEvent::Reset { conn, side });
            }
            Some(gone)
        });
    }
}
