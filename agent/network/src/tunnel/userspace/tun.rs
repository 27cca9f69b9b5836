//! The TUN device: its queues, its offloads, and reading and writing frames.

use std::fs::File;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;

use nix::errno::Errno;
use swarm_sys::bpf::{self, instruction};

use super::offload::{HEADER, Offload};
use super::packet::{IPV4_PROTOCOL, PACKET_MAX};
use super::segment;
use crate::host::netns::run_in;
use crate::host::version::{Version, kernel_version};

/// Buffer size in bytes for [`read`].
pub const BUFFER: usize = HEADER + PACKET_MAX;

const FLAGS: i32 = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_MULTI_QUEUE;

const TUN_F_UDP_TUNNEL_GSO: u32 = 0x080;
const TUN_F_UDP_TUNNEL_GSO_CSUM: u32 = 0x100;
/// The offloads for TCP inside VXLAN, since Linux 6.17. TCP offloads alone do not apply to it.
const TUNNEL_OFFLOADS: u32 = libc::TUN_F_CSUM
    | libc::TUN_F_TSO4
    | libc::TUN_F_TSO6
    | TUN_F_UDP_TUNNEL_GSO
    | TUN_F_UDP_TUNNEL_GSO_CSUM;
/// The offloads for UDP, since Linux 6.2.
const UDP_OFFLOADS: u32 = libc::TUN_F_CSUM | libc::TUN_F_USO4 | libc::TUN_F_USO6;

/// Opens a queue of the TUN interface in the calling thread's network namespace. The first queue
/// creates the interface, and closing the last one removes it.
pub fn open_queue(name: &[u8]) -> io::Result<File> {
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
    request[..name.len()].copy_from_slice(name);
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&(FLAGS as u16).to_ne_bytes());
    // SAFETY: the kernel reads and writes one `ifreq`, and `request` is as large.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    Ok(file)
}

/// The helper's end of the TUN interface.
#[derive(Debug)]
pub struct Tun {
    /// The queue with the containers' traffic.
    pub data: File,
    /// The queue with the pings between nodes, so that they neither wait behind the containers'
    /// traffic nor are dropped with it. Without eBPF, this is the same queue as `data`.
    pub probes: File,
    has_tunnel_offload: bool,
    has_udp_offload: bool,
}

impl Tun {
    /// Enables the offloads that the kernel has, on the interface of a queue from [`open_queue`].
    pub fn new(data: File) -> io::Result<Self> {
        if describe(&data)?.1 & libc::IFF_VNET_HDR == 0 {
            return Err(io::Error::other(
                "the TUN interface was created by an older release: restart swarmd",
            ));
        }
        set(&data, libc::TUNSETVNETHDRSZ, HEADER as i32)?;
        set(&data, libc::TUNSETVNETLE, 1)?;
        // Only ask for UDP offload to learn whether the kernel has it.
        let has_udp_offload =
            set_offloads(&data, UDP_OFFLOADS).is_ok() && vxlan_splits_udp_gso(kernel_version());
        set_offloads(&data, 0)?;
        let has_tunnel_offload = set_offloads(&data, TUNNEL_OFFLOADS).is_ok();
        Ok(Self {
            probes: open_probe_queue(&data).or_else(|_| data.try_clone())?,
            data,
            has_tunnel_offload,
            has_udp_offload,
        })
    }

    /// Passes a frame to the kernel. Errors count as packet loss.
    pub fn write(&self, frame: &mut [u8], offload: Offload) {
        let accepts = |offload: Offload, frame: &[u8]| {
            let header = offload.encode();
            let written =
                (&self.data).write_vectored(&[IoSlice::new(&header), IoSlice::new(frame)]);
            !written.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL))
        };
        if let Offload::Segments(gso) = offload {
            // Some kernels with tunnel offload reject frames that have no Ethernet header.
            if self.has_tunnel_offload && accepts(offload, frame) {
                return;
            }
            if self.has_udp_offload {
                return segment::regroup(frame, gso, |frame, offload| _ = accepts(offload, frame));
            }
        }
        segment::split(frame, offload, |packet| _ = accepts(Offload::None, packet));
    }
}

/// Whether the kernel splits a UDP GSO frame before a VXLAN device decapsulates it. Older kernels
/// accept such a frame and then lose its packets (CVE-2024-35884).
fn vxlan_splits_udp_gso(kernel: Version) -> bool {
    kernel >= [6, 8, 5] || ([6, 6, 26]..[6, 7, 0]).contains(&kernel)
}

/// Reads a frame into `buffer`, which has [`BUFFER`] bytes. Returns `None` if none is waiting.
///
/// # Errors
/// Fails if the interface has been removed.
pub fn read<'a>(
    mut queue: &File,
    buffer: &'a mut [u8],
) -> io::Result<Option<(&'a mut [u8], Offload)>> {
    let length = match queue.read(buffer) {
        Ok(length) => length,
        // `EINVAL` means that the kernel has dropped a frame that the header cannot describe.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINVAL)) => 0,
        Err(error) => return Err(error),
    };
    let parts = buffer[..length].split_first_chunk_mut();
    Ok(parts.and_then(|(header, frame)| Some((frame, Offload::decode(header)?))))
}

/// Adds a second queue to the interface of `first`, and steers ICMP packets to it. Containers
/// cannot use that queue, because their ICMP packets are inside VXLAN.
fn open_probe_queue(first: &File) -> io::Result<File> {
    const SOCKET_FILTER: u32 = 1;
    const COPY: u8 = 0xbf;
    const READ_1: u8 = 0x30;
    const SKIP_IF_IS: u8 = 0x15;
    const SET: u8 = 0xb7;
    const EXIT: u8 = 0x95;
    // Returns the queue's index: the IP protocol if that is ICMP (1), and otherwise 0.
    let program = [
        instruction(COPY, 6, 1, 0, 0),
        instruction(READ_1, 0, 0, 0, IPV4_PROTOCOL as i32),
        instruction(SKIP_IF_IS, 0, 0, 1, libc::IPPROTO_ICMP),
        instruction(SET, 0, 0, 0, 0),
        instruction(EXIT, 0, 0, 0, 0),
    ];
    let program = bpf::load(SOCKET_FILTER, &program)?;
    set(first, libc::TUNSETSTEERINGEBPF, program.as_raw_fd())?;
    // SAFETY: the request has no argument, and returns a descriptor that has no other owner.
    let netns = unsafe {
        let netns = Errno::result(libc::ioctl(first.as_raw_fd(), libc::TUNGETDEVNETNS, 0))?;
        OwnedFd::from_raw_fd(netns)
    };
    let (name, _) = describe(first)?;
    run_in(Some(netns.as_fd()), || open_queue(&name))
}

/// Returns the zero-padded name and the `IFF_*` flags of a queue's interface.
fn describe(queue: &File) -> io::Result<(Vec<u8>, i32)> {
    let mut reply = [0_u8; size_of::<libc::ifreq>()];
    // SAFETY: the kernel writes one `ifreq`, and `reply` is as large.
    Errno::result(unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNGETIFF, reply.as_mut_ptr()) })?;
    let flags = u16::from_ne_bytes([reply[libc::IFNAMSIZ], reply[libc::IFNAMSIZ + 1]]);
    Ok((reply[..libc::IFNAMSIZ].to_vec(), flags.into()))
}

/// Sends a `TUNSET*` request whose argument points to an `int`.
fn set(queue: &File, request: libc::Ioctl, value: i32) -> io::Result<()> {
    // SAFETY: for these requests the kernel reads one `int`, and `value` lives across the call.
    Errno::result(unsafe { libc::ioctl(queue.as_raw_fd(), request, &raw const value) })?;
    Ok(())
}

/// Tells the kernel which offloads frames from it may use. Fails if it lacks one of them.
fn set_offloads(queue: &File, offloads: u32) -> io::Result<()> {
    let offloads = libc::c_ulong::from(offloads);
    // SAFETY: the argument is a number, not a pointer.
    Errno::result(unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn udp_gso_frames_are_written_only_to_kernels_that_deliver_them() {
        let kernels = [[6, 2, 0], [6, 6, 25], [6, 7, 12], [6, 8, 4]];
        assert!(!kernels.into_iter().any(vxlan_splits_udp_gso));
        let kernels = [[6, 6, 26], [6, 8, 5], [6, 12, 0], [7, 0, 0]];
        assert!(kernels.into_iter().all(vxlan_splits_udp_gso));
    }
}
