//! The process that delays and limits one host's traffic, since many kernels lack netem.
//!
//! It copies frames between two tap devices on the switch, and exits when one is deleted. Frames
//! keep their virtio header, so one system call moves up to 64 KiB, and no checksum is computed.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};

use super::shaper::{Shape, Shaper};

/// Size of the virtio header that can also describe a tunnel.
const HEADER: usize = 24;
/// Offsets of the last bytes of a frame's MAC addresses.
const DESTINATION: usize = HEADER + 5;
const SOURCE: usize = HEADER + 11;
/// Offset of a frame's type, and the type of ARP.
const ETHER_TYPE: usize = HEADER + 12;
const ARP: [u8; 2] = [8, 6];
/// Sets of `TUN_F_*` flags, best first: checksums and TCP segmentation with that of UDP and of UDP
/// tunnels (Linux 6.17), with that of UDP (6.2), and alone.
const OFFLOADS: [i32; 3] = [0x1ef, 0x6f, 0xf];
/// Highest rate, in Mbit/s, at which the kernel segments frames first. A frame of 64 KiB would
/// occupy such a link for many milliseconds.
const SEGMENTED_MAX: u32 = 100;
/// Number of frames read from one device before the other gets its turn.
const BATCH: usize = 64;
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);

nix::ioctl_write_ptr_bad!(set_interface, libc::TUNSETIFF, libc::ifreq);
nix::ioctl_write_ptr_bad!(set_header_size, libc::TUNSETVNETHDRSZ, i32);
nix::ioctl_write_int_bad!(set_offload, libc::TUNSETOFFLOAD);

/// Returns the names of a host's tap devices: the one towards the host, and the bridge's port.
pub(super) fn taps(host: &str) -> [String; 2] {
    [format!("{host}-wire"), format!("{host}-port")]
}

/// Sends a shape to the relay that listens on `socket`, and waits until it applies.
pub(super) fn configure(socket: &Path, shape: &Shape) -> Result<()> {
    let message = serde_json::to_vec(shape)?;
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(CONTROL_TIMEOUT))?;
    stream.write_all(&message)?;
    stream.shutdown(Shutdown::Write)?;
    Ok(stream.read_exact(&mut [0])?)
}

/// Runs the relay of a host in the current network namespace, until its devices are deleted.
///
/// # Errors
/// Fails if the devices or the control socket cannot be created.
pub fn run_relay(host: &str, socket: &Path) -> Result<()> {
    let [wire, port] = taps(host);
    let devices = [open_tap(&wire)?, open_tap(&port)?];
    let control = UnixListener::bind(socket).context("creating the control socket")?;
    raise_priority();
    let mut shape = Shape::default();
    let mut shapers = [Shaper::default(), Shaper::default()];
    let mut buffer = vec![0; 128 << 10];
    let mut polled = [devices[0].as_fd(), devices[1].as_fd(), control.as_fd()]
        .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    let begin = Instant::now();
    loop {
        let due = shapers.iter().filter_map(Shaper::next_due).min();
        let timeout = due.map(|due| due.saturating_sub(begin.elapsed()).into());
        match ppoll(&mut polled, timeout, None) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        if polled[2].any() == Some(true) {
            match receive_shape(&control, &devices) {
                Ok(new) => shape = new,
                Err(error) => eprintln!("keeping the link as it is: {error:#}"),
            }
        }
        for (side, peer) in [(0, DESTINATION), (1, SOURCE)] {
            let (mut from, mut to) = (&devices[side], &devices[1 - side]);
            let now = begin.elapsed();
            for _ in 0..BATCH {
                let length = match from.read(&mut buffer) {
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) if error.raw_os_error() == Some(libc::EBADFD) => return Ok(()),
                    // The kernel has dropped a frame that the header cannot describe.
                    Err(error) if error.raw_os_error() == Some(libc::EINVAL) => continue,
                    Err(error) => return Err(error).context("reading a frame"),
                };
                // A real host resolves only its nearby gateway, which costs no long round trip.
                if buffer[ETHER_TYPE..].starts_with(&ARP) {
                    let _ = to.write_all(&buffer[..length]);
                    continue;
                }
                let random = if shape.link.jitter.is_zero() {
                    0.0
                } else {
                    rand::random()
                };
                shapers[side].push(&shape, now, buffer[peer], random, &buffer[..length]);
            }
            while let Some(frame) = shapers[side].pop(now) {
                // A device that is down loses the frame.
                let _ = to.write_all(&frame);
            }
        }
    }
}

/// Serves one call of [`configure`].
fn receive_shape(control: &UnixListener, devices: &[File]) -> Result<Shape> {
    let (mut stream, _) = control.accept()?;
    stream.set_read_timeout(Some(CONTROL_TIMEOUT))?;
    let shape: Shape = serde_json::from_reader(io::BufReader::new(&stream))?;
    let choices: &[i32] = match shape.link.mbit {
        Some(..=SEGMENTED_MAX) => &[libc::TUN_F_CSUM as i32],
        _ => &OFFLOADS,
    };
    for device in devices {
        // SAFETY: the request takes its argument by value.
        let accepts = |flags: &i32| unsafe { set_offload(device.as_raw_fd(), *flags) }.is_ok();
        ensure!(choices.iter().any(accepts), "the kernel refuses offloads");
    }
    stream.write_all(&[0])?;
    Ok(shape)
}

fn open_tap(name: &str) -> Result<File> {
    ensure!(name.len() < libc::IFNAMSIZ, "the name {name:?} is too long");
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")
        .context("opening /dev/net/tun")?;
    // SAFETY: zero is valid for each field of this C structure.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *place = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as i16;
    // SAFETY: the request reads and writes one `ifreq`, which lives until it returns.
    unsafe { set_interface(file.as_raw_fd(), &raw mut request) }
        .with_context(|| format!("creating the tap device {name}"))?;
    // SAFETY: the request reads one integer, which lives until it returns.
    unsafe { set_header_size(file.as_raw_fd(), &(HEADER as i32)) }?;
    Ok(file)
}

/// Keeps a busy machine from adding to the delay. A cgroup may forbid real-time scheduling.
fn raise_priority() {
    // SAFETY: zero is valid for each field of the structure, which outlives the call that reads it.
    let is_raised = unsafe {
        let mut parameters: libc::sched_param = std::mem::zeroed();
        parameters.sched_priority = 1;
        libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const parameters) == 0
            || libc::setpriority(libc::PRIO_PROCESS, 0, -20) == 0
    };
    if !is_raised {
        eprintln!("running at normal priority: {}", Errno::last());
    }
}
