//! The helper process: one thread that moves packets between the TUN device and the UDP socket.
//!
//! Each turn of the loop does a bounded amount of work per source, so none can starve the others.
//! Nothing is held back for a later turn, so batching adds no latency at low rates.

use std::io;
use std::os::fd::AsFd as _;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::coalesce::Coalescer;
use super::control::Control;
use super::outbox::Outbox;
use super::peers::Peers;
use super::tun::{self, Tun};
use super::udp::{self, Socket};
use crate::timing::TUNNEL_TIMER_INTERVAL;
use crate::tunnel::device::{Change, State};

/// The helper's version. `swarmd` replaces a helper of another version, which interrupts traffic
/// until new handshakes have completed. Increase it for changes that are worth that.
pub const VERSION: u32 = 1;

/// The helper's nice value. It does the work of a kernel driver, and other nodes stop using this
/// node if pings through the tunnel go unanswered, so busy containers must not delay it.
const NICE: i32 = -10;
/// Packets per turn after which the helper stops reading from a source.
const BURST: usize = 256;

/// Runs the helper until its interface is removed.
pub fn main() -> io::Result<()> {
    let _ = rustix::process::setpriority_process(None, NICE);
    let mut control = Control::new(io::stdout().as_fd().try_clone_to_owned()?.into())?;
    let mut device = Device {
        tun: Tun::new(io::stdin().as_fd().try_clone_to_owned()?.into())?,
        socket: Socket::bind(0)?,
        peers: Peers::new(rand::random()),
        outbox: Outbox::default(),
        coalescer: Coalescer::default(),
        buffer: vec![0; udp::BUFFER.max(tun::BUFFER)].into(),
    };
    let mut next_update = Instant::now();
    loop {
        let readable = |fd| PollFd::new(fd, PollFlags::POLLIN);
        let mut sources = [
            control.interest(),
            readable(device.tun.probes.as_fd()),
            readable(device.tun.data.as_fd()),
            readable(device.socket.as_fd()),
        ];
        // Round up, so as not to wake just before the deadline.
        let timeout = next_update
            .saturating_duration_since(Instant::now())
            .as_millis()
            + 1;
        // Treat an interrupted poll like a timeout.
        let _ = poll(
            &mut sources,
            PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX),
        );
        let [has_request, has_probes, has_data, has_datagrams] =
            sources.map(|source| source.any() == Some(true));

        if Instant::now() >= next_update {
            device.peers.update_timers(&mut device.outbox);
            next_update = Instant::now() + TUNNEL_TIMER_INTERVAL;
        }
        if has_request {
            control.advance(|change| device.configure(change));
        }
        if device.encrypt(has_probes, has_data).is_err() {
            // The TUN interface has been removed.
            return Ok(());
        }
        device.send();
        if has_datagrams {
            device.decrypt();
            device.send();
        }
    }
}

struct Device {
    tun: Tun,
    socket: Socket,
    peers: Peers,
    outbox: Outbox,
    coalescer: Coalescer,
    /// Holds what was last read from the TUN device or the socket.
    buffer: Box<[u8]>,
}

impl Device {
    fn configure(&mut self, change: Change) -> io::Result<State> {
        if let Some((_, port)) = change.own
            && self.socket.port()? != port
        {
            self.socket = Socket::bind(port)?;
        }
        self.peers.configure(change, &mut self.outbox);
        Ok(State {
            public: self.peers.public(),
            port: self.socket.port()?,
            remotes: self.peers.remotes().collect(),
            helper_version: VERSION,
        })
    }

    /// Moves frames from the TUN queues that are ready to the outbox, probes first.
    fn encrypt(&mut self, has_probes: bool, has_data: bool) -> io::Result<()> {
        let buffer = &mut self.buffer[..tun::BUFFER];
        for (queue, is_ready) in [(&self.tun.probes, has_probes), (&self.tun.data, has_data)] {
            for _ in (0..BURST).take_while(|_| is_ready) {
                let Some((frame, offload)) = tun::read(queue, buffer)? else {
                    break;
                };
                self.peers.encrypt(frame, offload, &mut self.outbox);
                if self.outbox.is_full() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Moves packets from the socket to the TUN device.
    fn decrypt(&mut self) {
        let deliver = |frame: &mut [u8], offload| self.tun.write(frame, offload);
        let mut count = 0;
        while count < BURST {
            let has_more = self.socket.receive(&mut self.buffer, |datagram, from| {
                count += 1;
                if let Some(packet) = self.peers.decrypt(datagram, from, &mut self.outbox) {
                    self.coalescer.push(packet, deliver);
                }
            });
            if !has_more {
                break;
            }
        }
        self.coalescer.flush(deliver);
    }

    /// Sends and empties the outbox.
    fn send(&mut self) {
        self.socket.send(&self.outbox.batches().collect::<Vec<_>>());
        self.outbox.clear();
    }
}
