//! Userspace WireGuard (`swarmd tunnel`, based on boringtun) for kernels without WireGuard.
//!
//! The helper process outlives `swarmd` and exits when its TUN interface is removed. Each
//! connection to its control socket sends one [`Change`] and receives one [`State`], as JSON.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, UdpSocket};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{getsockopt, sockopt};
use rustix::net::{AddressFamily, SocketType};
use swarm_sys::process::Handle;

use super::device::{Change, Key, LINK, Remote, State, public};
use crate::host::Host;
use crate::host::netns::{Netns, run_in};
use crate::host::ping::{discover_mtu, enlarge_buffers};
use crate::timing::{TUNNEL_HELPER_TIMEOUT, TUNNEL_KEEPALIVE};

/// Interval of timer updates in milliseconds, as boringtun recommends.
const TICK: u8 = 250;
/// Maximum packets handled in one direction before switching to the other.
const BURST: usize = 64;
/// Handshakes per second above which a peer must prove its address with a cookie.
const HANDSHAKES_MAX: u64 = 100;
/// Buffer size in bytes: the largest packet plus WireGuard's overhead.
const BUFFER: usize = (64 << 10) + 32;

/// Creates the TUN interface in `netns` and starts the helper in the host's namespace. The helper's
/// stdin is the TUN device, and its stdout is the control socket.
pub fn start(exe: &Path, socket: &Path, host: &Host, netns: &Netns) -> io::Result<()> {
    let link = run_in(Some(netns.fd()), open_link)?;
    let _ = fs::remove_file(socket);
    let listener = OwnedFd::from(UnixListener::bind(socket)?);
    let mut command = Command::new(exe);
    // The socket argument only identifies the process in `ps`.
    command
        .arg("tunnel")
        .arg(socket)
        .current_dir("/")
        .stdin(link)
        .stdout(listener)
        .stderr(Stdio::null());
    let mut child = host.run(move || command.spawn())?;
    std::thread::Builder::new()
        .spawn(move || child.wait())
        .map(drop)
}

fn open_link() -> io::Result<File> {
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun");
    let file = file.map_err(|error| {
        io::Error::other(format!(
            "the kernel has no WireGuard, and /dev/net/tun cannot be opened: {error}"
        ))
    })?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..LINK.len()].copy_from_slice(LINK.as_bytes());
    request[libc::IFNAMSIZ..][..2]
        .copy_from_slice(&((libc::IFF_TUN | libc::IFF_NO_PI) as u16).to_ne_bytes());
    // SAFETY: the kernel reads and writes one `ifreq`, and `request` is as large.
    nix::errno::Errno::result(unsafe {
        libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr())
    })?;
    Ok(file)
}

/// Applies a change to the helper's device and returns the new state. Kills an unresponsive helper.
pub fn exchange(socket: &Path, change: &Change) -> io::Result<State> {
    let mut stream = UnixStream::connect(socket)?;
    let process = Handle::open(getsockopt(&stream, sockopt::PeerCredentials)?.pid())?;
    let mut request_state = || {
        stream.set_write_timeout(Some(TUNNEL_HELPER_TIMEOUT))?;
        stream.write_all(&serde_json::to_vec(change)?)?;
        stream.shutdown(Shutdown::Write)?;
        receive::<Result<State, String>>(&stream)
    };
    let answer = request_state();
    // Never kill this process: the socket's peer PID is ours until the helper has called `listen`.
    let is_helper =
        getsockopt(&stream, sockopt::PeerCredentials)?.pid() != std::process::id() as i32;
    if let (Err(_), Some(process), true) = (&answer, process, is_helper) {
        process.signal(libc::SIGKILL)?;
    }
    answer?.map_err(io::Error::other)
}

fn receive<T: serde::de::DeserializeOwned>(mut stream: &UnixStream) -> io::Result<T> {
    stream.set_read_timeout(Some(TUNNEL_HELPER_TIMEOUT))?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Runs the helper until its interface is removed.
pub fn main() -> io::Result<()> {
    let _ = nix::unistd::setsid();
    let listener = UnixListener::from(io::stdout().as_fd().try_clone_to_owned()?);
    // Listen again, so that clients see this process's PID in the peer credentials.
    rustix::net::listen(&listener, 4)?;
    let mut device = Device {
        link: io::stdin().as_fd().try_clone_to_owned()?.into(),
        udp: bind(0)?,
        private: Key::default(),
        public: Key::default(),
        limiter: RateLimiter::new(&Key::default().into(), 0),
        peers: HashMap::new(),
        numbers: HashMap::new(),
        next: rand::random(),
    };
    let (mut input, mut output) = (vec![0; BUFFER], vec![0; BUFFER]);
    let mut ticked = Instant::now();
    loop {
        let mut waited = [listener.as_fd(), device.link.as_fd(), device.udp.as_fd()]
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        // Treat an interrupted poll like a timeout.
        let _ = poll(&mut waited, TICK);
        let [has_request, leaving, arriving] = waited.map(|fd| fd.any() == Some(true));
        if has_request && let Ok((mut stream, _)) = listener.accept() {
            let answer = receive(&stream).and_then(|change| device.change(change, &mut output));
            let _ = stream.set_write_timeout(Some(TUNNEL_HELPER_TIMEOUT));
            let _ = stream.write_all(&serde_json::to_vec(
                &answer.map_err(|error| error.to_string()),
            )?);
        }
        for _ in (0..BURST).take_while(|_| leaving) {
            match device.link.read(&mut input[32..]) {
                Ok(length) => device.encrypt(&input[32..][..length], &mut output),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // A read error means that the TUN interface has been removed, so exit.
                Err(_) => return Ok(()),
            };
        }
        for _ in (0..BURST).take_while(|_| arriving) {
            let Ok((length, from)) = device.udp.recv_from(&mut input) else {
                break;
            };
            device.decrypt(
                &input[..length],
                SocketAddr::new(from.ip().to_canonical(), from.port()),
                &mut output,
            );
        }
        if ticked.elapsed() >= Duration::from_millis(TICK.into()) {
            ticked = Instant::now();
            device.limiter.reset_count();
            for (remote, session) in device.peers.values_mut() {
                send(
                    &device.udp,
                    remote.endpoint,
                    session.update_timers(&mut output),
                );
            }
        }
    }
}

/// Binds a dual-stack UDP socket, or an IPv4 one if the host has no IPv6.
fn bind(port: u16) -> io::Result<UdpSocket> {
    let udp = match rustix::net::socket(AddressFamily::INET6, SocketType::DGRAM, None) {
        Ok(socket) => {
            rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
            rustix::net::bind(&socket, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))?;
            socket.into()
        }
        Err(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?,
    };
    enlarge_buffers(&udp);
    // Allow fragmentation, as kernel WireGuard does.
    discover_mtu(&udp, libc::IP_PMTUDISC_DONT);
    udp.set_nonblocking(true)?;
    Ok(udp)
}

/// Sends the packet in `result`, if any, and returns whether there was one. Send errors count as
/// packet loss.
fn send(udp: &UdpSocket, to: Option<SocketAddr>, result: TunnResult<'_>) -> bool {
    let (TunnResult::WriteToNetwork(packet), Some(to)) = (result, to) else {
        return false;
    };
    let _ = udp.send_to(packet, to);
    true
}

struct Device {
    link: File,
    udp: UdpSocket,
    private: Key,
    public: Key,
    limiter: RateLimiter,
    /// The peers, keyed by the 24-bit number that starts each of their WireGuard session indexes.
    peers: HashMap<u32, (Remote, Tunn)>,
    numbers: HashMap<IpAddr, u32>,
    next: u32,
}

impl Device {
    fn change(&mut self, mut change: Change, output: &mut [u8]) -> io::Result<State> {
        self.peers
            .retain(|_, (remote, _)| !change.remove.contains(&remote.key));
        if let Some((private, port)) = change.own {
            if self.udp.local_addr()?.port() != port {
                self.udp = bind(port)?;
            }
            (self.private, self.public) = (private, public(private));
            self.limiter = RateLimiter::new(&self.public.into(), HANDSHAKES_MAX);
            change
                .add
                .extend(self.peers.drain().map(|(_, (remote, _))| remote));
        }
        for remote in change.add {
            self.next = self.next.wrapping_add(1) % (1 << 24);
            let keepalive = Some(TUNNEL_KEEPALIVE.as_secs() as u16);
            let mut session = Tunn::new(
                self.private.into(),
                remote.key.into(),
                None,
                keepalive,
                self.next,
                None,
            );
            send(
                &self.udp,
                remote.endpoint,
                session.format_handshake_initiation(output, true),
            );
            self.peers.insert(
                self.next,
                (
                    Remote {
                        handshake_done: false,
                        ..remote
                    },
                    session,
                ),
            );
        }
        self.numbers = self
            .peers
            .iter()
            .map(|(number, (remote, _))| (remote.addr.into(), *number))
            .collect();
        Ok(State {
            public: self.public,
            port: self.udp.local_addr()?.port(),
            remotes: self.peers.values().map(|(remote, _)| *remote).collect(),
        })
    }

    /// Encrypts and sends a packet. Returns `None` if no peer has its destination address.
    fn encrypt(&mut self, packet: &[u8], output: &mut [u8]) -> Option<()> {
        let (remote, session) = self
            .peers
            .get_mut(self.numbers.get(&Tunn::dst_address(packet)?)?)?;
        send(
            &self.udp,
            remote.endpoint,
            session.encapsulate(packet, output),
        );
        Some(())
    }

    /// Decrypts and delivers a datagram. Returns `None` unless it is proven to be from a peer.
    fn decrypt(&mut self, datagram: &[u8], from: SocketAddr, output: &mut [u8]) -> Option<()> {
        /// The message type of a cookie reply.
        const COOKIE: u8 = 3;
        let packet = self
            .limiter
            .verify_packet(Some(from.ip()), datagram, output);
        let packet = packet
            .map_err(|cookie| send(&self.udp, Some(from), cookie))
            .ok()?;
        let (remote, session) = match &packet {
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
        match session.decapsulate(Some(from.ip()), datagram, output) {
            TunnResult::Err(_) => return None,
            // A cookie reply does not authenticate its sender, so do not update the endpoint.
            _ if datagram[0] == COOKIE => return None,
            cookie @ TunnResult::WriteToNetwork([COOKIE, ..]) => {
                send(&self.udp, Some(from), cookie);
                return None;
            }
            TunnResult::WriteToTunnelV4(inner, source) if source == remote.addr => {
                let _ = self.link.write(inner);
            }
            answer => {
                send(&self.udp, Some(from), answer);
            }
        }
        remote.endpoint = Some(from);
        if !matches!(packet, Packet::HandshakeInit(_)) {
            remote.handshake_done = true;
            // Send the packets that were queued during the handshake.
            while send(
                &self.udp,
                Some(from),
                session.decapsulate(None, &[], output),
            ) {}
        }
        Some(())
    }
}
