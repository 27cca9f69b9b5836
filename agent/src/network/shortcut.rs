//! Small programs at the ports of a network's bridge. They hand a frame straight to the link that it is for, and on a
//! network with a policy they drop what a container sends under another's address.
//!
//! Their map is a copy of what the bridge has been told. A frame that it does not know takes the bridge, so a missing entry,
//! or a kernel without such programs, costs speed only.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::LazyLock;

use super::host::family::octets;
use super::host::route::{Mac, Route};
use crate::bpf::{self, CLASSIFIER, Map, Register, instruction};

/// Entries of the map; it takes 16 bytes for each from the start.
const STATIONS_MAX: u32 = 8192;

/// Before Linux 6.7 a container's link does not count what is handed straight into it, and `stats` would show nothing.
static MAY_ENTER: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    release
        .split(['.', '-'])
        .map_while(|part| part.parse::<u32>().ok())
        .ge([6, 7])
});

/// The programs of one network.
#[derive(Debug)]
pub struct Shortcut {
    map: Option<Map>,
    ports: HashMap<Mac, u32>,
}

impl Shortcut {
    /// One that knows nobody yet.
    pub fn new() -> Self {
        let map = Map::new(STATIONS_MAX)
            .inspect_err(|error| tracing::warn!(%error, "no BPF: frames take the bridge"));
        Self {
            map: map.ok(),
            ports: HashMap::new(),
        }
    }

    /// Frames for `mac` go to this port: a container's (`near`), or a VXLAN device.
    pub fn set(&mut self, mac: Mac, port: u32, near: bool) {
        self.ports.insert(mac, port);
        self.write(mac, Some([port, near.into()]));
    }

    /// Takes it back, if it is behind that port.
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
            // Better none than an old one.
            let _ = map.set(key, None);
        }
    }

    /// Puts a program at a port: a container's (`near`), or a VXLAN device. `only`: the addresses that may send there.
    ///
    /// # Errors
    /// Senders are to be checked, and the kernel cannot.
    pub fn attach(
        &self,
        route: &Route,
        port: u32,
        near: bool,
        only: Option<&[IpAddr]>,
    ) -> io::Result<()> {
        let mut program = vec![instruction(COPY, FRAME, 1, 0, 0)];
        if let Some(addrs) = only {
            program.extend(drop_unless(
                &addrs.iter().copied().flat_map(honest).collect::<Vec<_>>(),
            ));
        }
        program.extend(
            self.map
                .as_ref()
                .map_or_else(|| end(TO_BRIDGE).to_vec(), |map| hand_over(map, near)),
        );
        match bpf::load(CLASSIFIER, &program)
            .and_then(|loaded| route.filter(port, true, loaded.as_fd()))
        {
            Err(error) if only.is_none() => {
                tracing::debug!(%error, "frames of this port take the bridge");
                Ok(())
            }
            done => done,
        }
    }
}

/// Where the instructions that read a frame expect it.
const FRAME: Register = 6;
const ENTRY: Register = 7;
const STACK: Register = 10;

// Instructions. Those that read from the frame put a number into register 0.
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

// Functions of the kernel.
const LOOK_UP: i32 = 1;
const REDIRECT: i32 = 23;
const CHANGE_TYPE: i32 = 32;
const REDIRECT_PEER: i32 = 155;

// What a program answers.
const TO_BRIDGE: i32 = 0;
const DROP: i32 = 2;

fn end(answer: i32) -> [u64; 2] {
    [
        instruction(SET, 0, 0, 0, answer),
        instruction(EXIT, 0, 0, 0, 0),
    ]
}

/// Looks the frame's destination up, and sends it there. What has come from another node never goes to a third.
fn hand_over(map: &Map, near: bool) -> Vec<u64> {
    let send = |function| {
        vec![
            instruction(LOAD, 1, ENTRY, 0, 0),
            instruction(SET, 2, 0, 0, 0),
            instruction(CALL, 0, 0, 0, function),
            instruction(EXIT, 0, 0, 0, 0),
        ]
    };
    let to_far = if near {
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
            // Whether it is near.
            instruction(LOAD, 0, ENTRY, 4, 0),
            instruction(SKIP_UNLESS_IS, 0, 0, to_far.len() as i16, 0),
        ],
        &to_far,
        // This port has marked it as somebody else's, and the container would drop it.
        &[
            instruction(COPY, 1, FRAME, 0, 0),
            instruction(SET, 2, 0, 0, libc::PACKET_HOST.into()),
            instruction(CALL, 0, 0, 0, CHANGE_TYPE),
        ],
        &send(if *MAY_ENTER { REDIRECT_PEER } else { REDIRECT }),
    ]
    .concat()
}

/// Bytes that a frame has at offsets.
type Pattern = Vec<(i32, Vec<u8>)>;

/// The frames in which the holder of an address speaks for itself only.
fn honest(addr: IpAddr) -> Vec<Pattern> {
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
    // Errors, ping and its answer.
    all.extend([1, 2, 3, 4, 128, 129, SOLICITATION].map(|kind| icmp(octets(addr), kind)));
    all.push(icmp(vec![0xfe, 0x80], SOLICITATION));
    all.push([icmp(octets(addr), ADVERTISEMENT), vec![(62, octets(addr))]].concat());
    all
}

/// Goes on if the frame fits one of the patterns. It is written from its end, so that each jump knows how far it goes.
///
/// A read beyond the frame's end hands it to the bridge. Such a frame is too short for its protocol, and its receiver drops it.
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
