//! The eBPF fast path: tc programs on the ports of an overlay bridge.
//!
//! They redirect each frame straight to its destination port. On a network with a policy, they also
//! drop container frames with a spoofed source address.
//!
//! Their eBPF map mirrors the bridge's FDB. Frames for unknown destinations fall back to the
//! bridge, so a missing entry only costs speed. On a kernel without eBPF, all frames use the
//! bridge, and network policies cannot be enabled.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use swarm_sys::bpf;
use swarm_sys::bpf::{CLASSIFIER, Map, Register, instruction};

use crate::host::family::octets;
use crate::host::route::{Mac, Route};
use crate::host::version::kernel_version;

/// Capacity of the eBPF map from MAC address to port. The kernel preallocates 16 bytes per entry.
const ENTRIES_MAX: u32 = 8192;

/// Whether to use `bpf_redirect_peer`. Before Linux 6.7 it bypasses the container's interface
/// counters, so `stats` would show no traffic.
fn use_redirect_peer() -> bool {
    kernel_version() >= [6, 7, 0]
}

/// The eBPF forwarding state of one overlay network, which lets frames bypass its bridge.
#[derive(Debug)]
pub struct FastPath {
    map: Option<Map>,
    ports: HashMap<Mac, u32>,
}

impl FastPath {
    /// Creates a fast path with an empty map.
    pub fn new() -> Self {
        let map = Map::new(ENTRIES_MAX).inspect_err(
            |error| tracing::warn!(%error, "eBPF fast path unavailable; using the bridge"),
        );
        Self {
            map: map.ok(),
            ports: HashMap::new(),
        }
    }

    /// Maps `mac` to `port`: a local container's veth if `is_local` is true, else a VXLAN device.
    pub fn set(&mut self, mac: Mac, port: u32, is_local: bool) {
        self.ports.insert(mac, port);
        self.write(mac, Some([port, is_local.into()]));
    }

    /// Removes the entry for `mac` if it points to `port`.
    pub fn remove(&mut self, mac: Mac, port: u32) {
        if self.ports.get(&mac) == Some(&port) {
            self.ports.remove(&mac);
            self.write(mac, None);
        }
    }

    fn write(&self, [a, b, c, d, e, f]: Mac, value: Option<[u32; 2]>) {
        let key = [
            u32::from_be_bytes([0, 0, a, b]),
            u32::from_be_bytes([c, d, e, f]),
        ];
        if let Some(map) = &self.map
            && map.set(key, value).is_err()
        {
            // The write failed, so remove the entry: frames then take the bridge, not a stale port.
            let _ = map.set(key, None);
        }
    }

    /// Attaches the eBPF program to `port`: a local container's veth if `is_local` is true, else a
    /// VXLAN device. If `only` is `Some`, frames from other source IP addresses are dropped.
    ///
    /// # Errors
    /// Fails if source addresses must be checked and the kernel cannot load or attach the program.
    pub fn attach(
        &self,
        route: &Route,
        port: u32,
        is_local: bool,
        only: Option<&[IpAddr]>,
    ) -> io::Result<()> {
        let mut program = vec![instruction(COPY, FRAME, 1, 0, 0)];
        if let Some(addrs) = only {
            program.extend(drop_unless(
                &addrs
                    .iter()
                    .copied()
                    .flat_map(allowed_frames)
                    .collect::<Vec<_>>(),
            ));
        }
        program.extend(
            self.map
                .as_ref()
                .map_or_else(|| end(TO_BRIDGE).to_vec(), |map| redirect(map, is_local)),
        );
        match bpf::load(CLASSIFIER, &program)
            .and_then(|loaded| route.filter(port, true, loaded.as_fd()))
        {
            Err(error) if only.is_none() => {
                tracing::debug!(%error, "cannot attach the eBPF fast path; this port uses the bridge");
                Ok(())
            }
            done => done,
        }
    }
}

/// The register in which the packet-load instructions expect the context.
const FRAME: Register = 6;
const ENTRY: Register = 7;
const STACK: Register = 10;

// Opcodes. The `READ_*` instructions load frame bytes into register 0.
const READ_4: u8 = 0x20;
const READ_2: u8 = 0x28;
const READ_1: u8 = 0x30;
const LOAD: u8 = 0x61;
const STORE: u8 = 0x63;
const SET: u8 = 0xb7;
const COPY: u8 = 0xbf;
const ADD: u8 = 0x07;
const SKIP: u8 = 0x05;
const SKIP_UNLESS_POINTER_IS: u8 = 0x55;
const SKIP_UNLESS_IS: u8 = 0x56;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

// eBPF helper function IDs.
const LOOK_UP: i32 = 1;
const REDIRECT: i32 = 23;
const CHANGE_TYPE: i32 = 32;
const REDIRECT_PEER: i32 = 155;

// tc verdicts: `TC_ACT_OK` and `TC_ACT_SHOT`.
const TO_BRIDGE: i32 = 0;
const DROP: i32 = 2;

fn end(verdict: i32) -> [u64; 2] {
    [
        instruction(SET, 0, 0, 0, verdict),
        instruction(EXIT, 0, 0, 0, 0),
    ]
}

/// Returns the code that looks up the destination MAC address and redirects the frame. A frame from
/// another node is never relayed to a third node.
fn redirect(map: &Map, is_local: bool) -> Vec<u64> {
    let send = |function| {
        vec![
            instruction(LOAD, 1, ENTRY, 0, 0),
            instruction(SET, 2, 0, 0, 0),
            instruction(CALL, 0, 0, 0, function),
            instruction(EXIT, 0, 0, 0, 0),
        ]
    };
    let to_remote = if is_local {
        send(REDIRECT)
    } else {
        end(DROP).to_vec()
    };
    [
        &[
            instruction(READ_2, 0, 0, 0, 0),
            instruction(STORE, STACK, 0, -8, 0),
            instruction(READ_4, 0, 0, 0, 2),
            instruction(STORE, STACK, 0, -4, 0),
        ][..],
        &map.load_into(1),
        &[
            instruction(COPY, 2, STACK, 0, 0),
            instruction(ADD, 2, 0, 0, -8),
            instruction(CALL, 0, 0, 0, LOOK_UP),
            instruction(SKIP_UNLESS_POINTER_IS, 0, 0, 2, 0),
        ],
        &end(TO_BRIDGE),
        &[
            instruction(COPY, ENTRY, 0, 0, 0),
            // Load the entry's `is_local` flag.
            instruction(LOAD, 0, ENTRY, 4, 0),
            instruction(SKIP_UNLESS_IS, 0, 0, to_remote.len() as i16, 0),
        ],
        &to_remote,
        // Reset the packet type: it arrived as `PACKET_OTHERHOST`, which the container would drop.
        &[
            instruction(COPY, 1, FRAME, 0, 0),
            instruction(SET, 2, 0, 0, libc::PACKET_HOST.into()),
            instruction(CALL, 0, 0, 0, CHANGE_TYPE),
        ],
        &send(if use_redirect_peer() {
            REDIRECT_PEER
        } else {
            REDIRECT
        }),
    ]
    .concat()
}

/// A frame pattern: the bytes that must appear at each offset.
type Pattern = Vec<(i32, Vec<u8>)>;

/// Returns the patterns of the frames that the owner of `addr` may send without spoofing.
fn allowed_frames(addr: IpAddr) -> Vec<Pattern> {
    let kind = |kind: i32| (12, (kind as u16).to_be_bytes().to_vec());
    if addr.is_ipv4() {
        return vec![
            vec![kind(libc::ETH_P_IP), (26, octets(addr))],
            vec![kind(libc::ETH_P_ARP), (28, octets(addr))],
        ];
    }
    const SOLICITATION: u8 = 135;
    const ADVERTISEMENT: u8 = 136;
    let from = |source: Vec<u8>, protocol: i32| {
        vec![
            kind(libc::ETH_P_IPV6),
            (20, vec![protocol as u8]),
            (22, source),
        ]
    };
    let icmp =
        |source, kind: u8| [from(source, libc::IPPROTO_ICMPV6), vec![(54, vec![kind])]].concat();
    let protocols = [
        libc::IPPROTO_TCP,
        libc::IPPROTO_UDP,
        libc::IPPROTO_SCTP,
        libc::IPPROTO_FRAGMENT,
    ];
    let mut all = protocols
        .map(|protocol| from(octets(addr), protocol))
        .to_vec();
    // ICMPv6 errors, echo request, echo reply and neighbour solicitation.
    all.extend([1, 2, 3, 4, 128, 129, SOLICITATION].map(|kind| icmp(octets(addr), kind)));
    all.push(icmp(vec![0xfe, 0x80], SOLICITATION));
    all.push([icmp(octets(addr), ADVERTISEMENT), vec![(62, octets(addr))]].concat());
    all
}

/// Returns code that drops the frame unless it matches a pattern. The code is generated backwards,
/// so that each jump distance is known.
///
/// If the code reads past the end of a frame, the kernel passes that frame on to the bridge. Such a
/// frame is too short for its protocol, so the receiver drops it.
fn drop_unless(patterns: &[Pattern]) -> Vec<u64> {
    patterns.iter().rfold(end(DROP).to_vec(), |rest, pattern| {
        let mut test = vec![instruction(SKIP, 0, 0, rest.len() as i16, 0)];
        for (offset, bytes) in pattern.iter().rev() {
            for (at, part) in (*offset..).step_by(4).zip(bytes.chunks(4)) {
                let read = match part.len() {
                    1 => READ_1,
                    2 => READ_2,
                    _ => READ_4,
                };
                let value = part
                    .iter()
                    .fold(0, |value, byte| value << 8 | i32::from(*byte));
                let miss = instruction(SKIP_UNLESS_IS, 0, 0, test.len() as i16, value);
                test.splice(..0, [instruction(read, 0, 0, 0, at), miss]);
            }
        }
        [test, rest].concat()
    })
}
