//! The WireGuard protocol with all peers: handshakes, timers, encryption and decryption. Does no
//! I/O; datagrams to send go to an [`Outbox`].

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};

use super::offload::Offload;
use super::outbox::Outbox;
use super::packet::{PACKET_MAX, carries_tcp};
use super::segment;
use crate::timing::TUNNEL_KEEPALIVE;
use crate::tunnel::device::{Change, Key, Remote, public};

/// Handshakes per second above which a peer must prove its address with a cookie.
const HANDSHAKES_MAX: u64 = 100;
/// Bytes that WireGuard adds to a packet.
const OVERHEAD: usize = 32;
/// Length of a handshake initiation in bytes, which is sent if a packet finds no session.
const INITIATION: usize = 148;
/// The message type of a cookie reply.
const COOKIE: u8 = 3;

/// This node's key and its peers.
pub struct Peers {
    private: Key,
    public: Key,
    limiter: RateLimiter,
    /// The peers, keyed by the 24-bit number that starts each of their WireGuard session indexes.
    peers: HashMap<u32, (Remote, Tunn)>,
    numbers: HashMap<IpAddr, u32>,
    last_number: u32,
    /// Holds one decrypted packet or protocol message.
    scratch: Box<[u8]>,
}

impl Peers {
    /// Creates a device without a key or peers. Peers are numbered from `seed` on.
    pub fn new(seed: u32) -> Self {
        Self {
            private: Key::default(),
            public: Key::default(),
            limiter: RateLimiter::new(&Key::default().into(), 0),
            peers: HashMap::new(),
            numbers: HashMap::new(),
            last_number: seed,
            scratch: vec![0; PACKET_MAX + OVERHEAD].into(),
        }
    }

    /// Returns this node's public key.
    pub fn public(&self) -> Key {
        self.public
    }

    /// Returns the state of each peer.
    pub fn remotes(&self) -> impl Iterator<Item = Remote> {
        self.peers.values().map(|(remote, _)| *remote)
    }

    /// Applies the key and the peers of `change`. A new key restarts all handshakes.
    pub fn configure(&mut self, mut change: Change, outbox: &mut Outbox) {
        self.peers
            .retain(|_, (remote, _)| !change.remove.contains(&remote.key));
        if let Some((private, _)) = change.own {
            (self.private, self.public) = (private, public(private));
            self.limiter = RateLimiter::new(&self.public.into(), HANDSHAKES_MAX);
            let kept = self.peers.drain().map(|(_, (remote, _))| remote);
            change.add.extend(kept);
        }
        for mut remote in change.add {
            remote.handshake_done = false;
            self.last_number = self.last_number.wrapping_add(1) % (1 << 24);
            let mut session = Tunn::new(
                self.private.into(),
                remote.key.into(),
                None,
                Some(TUNNEL_KEEPALIVE.as_secs() as u16),
                self.last_number,
                None,
            );
            let initiation = session.format_handshake_initiation(&mut self.scratch, true);
            send(outbox, remote.endpoint, initiation);
            self.peers.insert(self.last_number, (remote, session));
        }
        self.numbers = self
            .peers
            .iter()
            .map(|(number, (remote, _))| (remote.addr.into(), *number))
            .collect();
    }

    /// Retransmits handshakes, renews sessions and sends keep-alives that are due.
    pub fn update_timers(&mut self, outbox: &mut Outbox) {
        self.limiter.reset_count();
        for (remote, session) in self.peers.values_mut() {
            let message = session.update_timers(&mut self.scratch);
            send(outbox, remote.endpoint, message);
        }
    }

    /// Splits a frame into packets and encrypts them. Returns `None` if the frame is malformed or
    /// no peer has its destination address.
    pub fn encrypt(
        &mut self,
        frame: &mut [u8],
        offload: Offload,
        outbox: &mut Outbox,
    ) -> Option<()> {
        let number = self.numbers.get(&Tunn::dst_address(frame)?)?;
        let (remote, session) = self.peers.get_mut(number)?;
        // A virtual link carries a batch as one packet, which would hide the path's MTU from probes
        // and fragments. TCP copes with that, as it does with its own segmentation offload.
        let is_batched = carries_tcp(frame);
        segment::split(frame, offload, |packet| {
            if !is_batched {
                outbox.close_batch();
            }
            let mut encrypt =
                |space: &mut [u8]| datagram_length(session.encapsulate(packet, space));
            match remote.endpoint {
                Some(to) => outbox.write(to, INITIATION.max(packet.len() + OVERHEAD), encrypt),
                // The session queues the packet until the peer starts a handshake.
                None => _ = encrypt(&mut self.scratch),
            }
            if !is_batched {
                outbox.close_batch();
            }
        })
    }

    /// Handles a datagram. Returns the packet in it, if it has one and is proven to be from the
    /// peer that owns the packet's source address.
    pub fn decrypt(
        &mut self,
        datagram: &[u8],
        from: SocketAddr,
        outbox: &mut Outbox,
    ) -> Option<&mut [u8]> {
        let message = self
            .limiter
            .verify_packet(Some(from.ip()), datagram, &mut self.scratch)
            .map_err(|cookie| send(outbox, Some(from), cookie))
            .ok()?;
        let (remote, session) = match &message {
            Packet::HandshakeInit(first) => {
                let caller =
                    parse_handshake_anon(&self.private.into(), &self.public.into(), first).ok()?;
                self.peers
                    .values_mut()
                    .find(|(remote, _)| remote.key == caller.peer_static_public)?
            }
            Packet::HandshakeResponse(packet) => self.peers.get_mut(&(packet.receiver_idx >> 8))?,
            Packet::PacketCookieReply(packet) => self.peers.get_mut(&(packet.receiver_idx >> 8))?,
            Packet::PacketData(packet) => self.peers.get_mut(&(packet.receiver_idx >> 8))?,
        };
        let mut length = None;
        match session.decapsulate(Some(from.ip()), datagram, &mut self.scratch) {
            TunnResult::Err(_) => return None,
            // A cookie reply does not authenticate its sender, so do not update the endpoint.
            _ if matches!(message, Packet::PacketCookieReply(_)) => return None,
            cookie @ TunnResult::WriteToNetwork([COOKIE, ..]) => {
                send(outbox, Some(from), cookie);
                return None;
            }
            TunnResult::WriteToTunnelV4(packet, source) if source == remote.addr => {
                length = Some(packet.len());
            }
            response => send(outbox, Some(from), response),
        }
        remote.endpoint = Some(from);
        if !matches!(message, Packet::HandshakeInit(_)) {
            remote.handshake_done = true;
            send_queued(session, from, outbox);
        }
        Some(&mut self.scratch[..length?])
    }
}

/// Adds the protocol message in `result`, if any, to the outbox.
fn send(outbox: &mut Outbox, to: Option<SocketAddr>, result: TunnResult<'_>) {
    if let (TunnResult::WriteToNetwork(datagram), Some(to)) = (result, to) {
        outbox.push(to, datagram);
    }
}

/// Returns the length of the datagram in `result`, or 0 if there is none.
fn datagram_length(result: TunnResult<'_>) -> usize {
    match result {
        TunnResult::WriteToNetwork(datagram) => datagram.len(),
        _ => 0,
    }
}

/// Encrypts the packets that a session has queued during its handshake.
fn send_queued(session: &mut Tunn, to: SocketAddr, outbox: &mut Outbox) {
    let mut has_more = true;
    while has_more {
        outbox.write(to, PACKET_MAX + OVERHEAD, |space| {
            let length = datagram_length(session.decapsulate(None, &[], space));
            has_more = length > 0;
            length
        });
    }
}
