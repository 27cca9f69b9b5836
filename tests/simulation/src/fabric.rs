//! The state of the simulated network: links, listeners and connections. The `net` module moves
//! data through it.

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use bytes::{Bytes, BytesMut};

use crate::regions::{Distance, Regions};
use crate::rng::Rng;
use crate::units::{HostId, MICRO, MILLI, SECOND};

/// Initial retransmission timeout for data, in nanoseconds.
const RETRANSMIT: u64 = 200 * MILLI;

/// Bandwidth of each connection within a region, in Mbit/s.
const LAN_MBIT: u64 = 1000;

/// Mean latency of a datagram on a link that no connection has used yet, in nanoseconds.
const UNUSED_LINK_DELAY: u64 = 400 * MICRO;

/// A scheduled network event.
pub enum NetEvent {
    /// The next segment of a pipe arrives.
    Arrive { pipe: usize },
    /// The sender learns that the receiver has read `bytes` bytes.
    WindowUpdate { pipe: usize, bytes: usize },
    /// A connection request arrives.
    Syn { conn: usize, attempt: u32 },
    /// The response to a connection request arrives.
    SynReply { conn: usize, accepted: bool },
    /// A reset arrives at one side.
    Reset { conn: usize, side: usize },
    /// One side sends a keep-alive probe, after `lost` without a response.
    Probe { conn: usize, side: usize, lost: u32 },
    /// The sender's acknowledgement timeout expires. Resets the connection if `stuck` still
    /// applies.
    GiveUp { pipe: usize, stuck: Stuck },
}

/// The reason why a sender has not received an acknowledgement.
#[derive(Clone, Copy)]
pub enum Stuck {
    /// The segment that was due at this time is held by a partition.
    Data { at: u64 },
    /// The return path is partitioned.
    Acks,
    /// The receiving machine is powered off.
    Dead,
}

/// One direction of the link between two hosts.
#[derive(Clone, Debug)]
pub struct Link {
    /// Whether the link is partitioned.
    pub cut: bool,
    /// Mean latency in nanoseconds.
    pub delay: u64,
    /// Probability that a segment must be retransmitted, in parts per million.
    pub loss: u64,
    pub(crate) waiting: Vec<usize>,
    /// Time until which earlier segments occupy a link between regions.
    busy_until: u64,
}

/// The state of the whole network.
pub struct Fabric {
    pub(crate) rng: Rng,
    /// The distances, which add to the latency and the loss of links.
    pub regions: Regions,
    links: BTreeMap<(HostId, HostId), Link>,
    pub(crate) listeners: BTreeMap<(HostId, u16), Listening>,
    pub(crate) conns: Vec<Conn>,
    pub(crate) pipes: Vec<Pipe>,
    pub(crate) held: BTreeMap<usize, Vec<NetEvent>>,
    pub(crate) holds: usize,
    /// Traffic statistics.
    pub counts: Counts,
}

/// Traffic statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Segments that arrived.
    pub segments: u64,
    /// Bytes that arrived.
    pub bytes: u64,
    /// Connection attempts.
    pub connections: u64,
    /// Resets delivered.
    pub resets: u64,
}

pub(crate) struct Listening {
    pub(crate) backlog: VecDeque<usize>,
    pub(crate) waker: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Connecting,
    Refused,
    TimedOut,
    Open,
}

pub(crate) struct Conn {
    pub(crate) hosts: [HostId; 2],
    pub(crate) boots: [u64; 2],
    pub(crate) port: u16,
    pub(crate) phase: Phase,
    pub(crate) opening: Option<Waker>,
    pub(crate) reset: [bool; 2],
    /// Whether the application has closed each side.
    pub(crate) closed: [bool; 2],
}

/// One direction of a connection. Pipe 2n runs from side 0 of connection n to side 1; 2n+1 back.
#[derive(Default)]
pub(crate) struct Pipe {
    pub(crate) flight: VecDeque<(u64, Piece)>,
    pub(crate) last_at: u64,
    pub(crate) outstanding: usize,
    pub(crate) arrived: VecDeque<Bytes>,
    pub(crate) ended: bool,
    pub(crate) reader: Option<Waker>,
    pub(crate) writer: Option<Waker>,
    pub(crate) fin_sent: bool,
    pub(crate) written_at: u64,
}

pub(crate) enum Piece {
    Data(BytesMut),
    End,
}

impl Fabric {
    /// Creates a network without links or connections.
    pub fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed, "network"),
            regions: Regions::new(seed),
            links: BTreeMap::new(),
            listeners: BTreeMap::new(),
            conns: Vec::new(),
            pipes: Vec::new(),
            held: BTreeMap::new(),
            holds: 0,
            counts: Counts::default(),
        }
    }

    /// Returns the link from one host to another, creating it if necessary.
    pub fn link(&mut self, from: HostId, to: HostId) -> &mut Link {
        let rng = &mut self.rng;
        self.links.entry((from, to)).or_insert_with(|| Link {
            cut: false,
            delay: if from == to {
                15 * MICRO
            } else {
                rng.between(80 * MICRO, 700 * MICRO)
            },
            loss: 0,
            waiting: Vec::new(),
            busy_until: 0,
        })
    }

    /// Draws the transit time of one segment in nanoseconds, including retransmissions.
    pub fn delay(&mut self, from: HostId, to: HostId) -> u64 {
        let (mean, mut loss) = {
            let link = self.link(from, to);
            (link.delay, link.loss)
        };
        let mut delay = mean / 2 + self.rng.around(mean / 2);
        let mut again = RETRANSMIT;
        if let Some(distance) = self.regions.between(from, to) {
            delay += distance.one_way(&mut self.rng);
            again += distance.round_trip_max();
            loss += distance.loss;
        }
        while self.rng.ppm(loss) && again < 10 * SECOND {
            delay += again;
            again *= 2;
        }
        delay
    }

    /// Queues `bytes` bytes on a link, and returns the nanoseconds until they are sent.
    pub fn transmit(&mut self, from: HostId, to: HostId, now: u64, bytes: usize) -> u64 {
        let nanos = |mbit: u64| bytes as u64 * 8000 / mbit;
        let Some(distance) = self.regions.between(from, to) else {
            return nanos(LAN_MBIT);
        };
        let link = self.link(from, to);
        link.busy_until = link.busy_until.max(now) + nanos(distance.mbit);
        link.busy_until - now
    }

    /// Returns the most that distance adds to a round trip between two hosts, in nanoseconds.
    pub fn distance(&self, from: HostId, to: HostId) -> u64 {
        self.regions
            .between(from, to)
            .map_or(0, Distance::round_trip_max)
    }

    /// Returns the loss of a link in parts per million, or `None` if it is cut.
    pub fn datagram_loss(&self, from: HostId, to: HostId) -> Option<u64> {
        let link = self.links.get(&(from, to));
        let injected = link.map_or(Some(0), |link| (!link.cut).then_some(link.loss))?;
        Some(injected + self.regions.between(from, to).map_or(0, |it| it.loss))
    }

    /// Draws the transit time of a datagram from `rng`, in nanoseconds; `None` if it is lost.
    pub fn datagram_delay(&self, from: HostId, to: HostId, rng: &mut Rng) -> Option<u64> {
        let is_lost = rng.ppm(self.datagram_loss(from, to)?);
        let link = self.links.get(&(from, to));
        let mean = link.map_or(UNUSED_LINK_DELAY, |link| link.delay);
        let far = self
            .regions
            .between(from, to)
            .map_or(0, |it| it.one_way(rng));
        (!is_lost).then(|| far + mean / 2 + rng.around(mean / 2))
    }

    /// Returns the connections that are open on both sides.
    pub fn open(&self) -> Vec<usize> {
        (0..self.conns.len())
            .filter(|conn| {
                let conn = &self.conns[*conn];
                conn.phase == Phase::Open && conn.reset == [false; 2] && conn.closed == [false; 2]
            })
            .collect()
    }

    /// Returns whether the host is an endpoint of the connection.
    pub fn is_end(&self, conn: usize, host: HostId) -> bool {
        self.conns[conn].hosts.contains(&host)
    }

    /// Returns the number of bytes that were sent but not yet read.
    pub fn outstanding(&self) -> usize {
        self.pipes.iter().map(|pipe| pipe.outstanding).sum()
    }
}
