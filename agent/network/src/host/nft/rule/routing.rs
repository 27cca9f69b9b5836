//! The expressions that steer packets: marks, conntrack labels and address rewriting.

use std::ffi::c_ulong;
use std::net::IpAddr;

use ipnet::IpNet;

use super::{FIB_DESTINATION, REG, REG_LAST, Rule};
use crate::host::family::{Family, octets};
use crate::host::route::{Mac, Mark};

const PACKET_MARK: u32 = 3;
const LABELS: u32 = 13;
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;

impl Rule<'_> {
    /// Sets the bits of the packet mark that `mark` covers. A mark for all bits leaves the register
    /// with the DNAT target as is.
    pub fn mark(&mut self, mark: Mark) -> &mut Self {
        let value = mark.value.to_ne_bytes();
        let register = if mark.mask == u32::MAX {
            self.load(REG_LAST, &value);
            REG_LAST
        } else {
            self.meta(PACKET_MARK)
                .mask_and_xor(&(!mark.mask).to_ne_bytes(), &value);
            REG
        };
        self.expression("meta", |e| {
            e.be32(2, PACKET_MARK).be32(3, register);
        })
    }

    /// Matches the packet mark.
    pub fn is_marked(&mut self, mark: Mark) -> &mut Self {
        self.meta(PACKET_MARK)
            .mask(&mark.mask.to_ne_bytes())
            .compare(EQUAL, &mark.value.to_ne_bytes())
    }

    /// Adds a label, from 0 to 127, to the connection. A label cannot be removed.
    pub fn label(&mut self, label: u8) -> &mut Self {
        self.load(REG, &label_bits(label)).expression("ct", |e| {
            e.be32(2, LABELS).be32(4, REG);
        })
    }

    /// Matches connections with this label. `yes = false` inverts the match.
    pub fn has_label(&mut self, label: u8, yes: bool) -> &mut Self {
        self.connection(LABELS)
            .mask(&label_bits(label))
            .compare(u32::from(yes), &[0; 16])
    }

    /// Matches Ethernet frames with this source address.
    pub fn source_mac(&mut self, mac: Mac) -> &mut Self {
        const INPUT_TYPE: u32 = 8;
        self.meta(INPUT_TYPE)
            .compare(EQUAL, &libc::ARPHRD_ETHER.to_ne_bytes())
            .payload(0, 6, 6, REG)
            .compare(EQUAL, &mac)
    }

    /// Matches connections whose destination address before DNAT is in `net`.
    pub fn original_destination_in(&mut self, net: IpNet) -> &mut Self {
        self.load_original_address(true).is_inside(net)
    }

    /// Loads the connection's source address before SNAT.
    pub fn load_original_source(&mut self) -> &mut Self {
        self.load_original_address(false)
    }

    fn load_original_address(&mut self, destination: bool) -> &mut Self {
        const ORIGINAL: u8 = 0;
        let source = match self.1 {
            Family::V4 => 19,
            Family::V6 => 21,
        };
        self.expression("ct", |e| {
            e.be32(1, REG)
                .be32(2, source + u32::from(destination))
                .u8(3, ORIGINAL);
        })
    }

    /// Loads a constant address.
    pub fn load_constant(&mut self, addr: IpAddr) -> &mut Self {
        self.load(REG, &octets(addr))
    }

    /// Overwrites the packet's destination address, or its source address if `destination` is
    /// false, with the loaded one. Conntrack does not notice the change.
    pub fn store_address(&mut self, destination: bool) -> &mut Self {
        const INET_CHECKSUM: u32 = 1;
        const UPDATE_PSEUDO_HEADER: u32 = 1;
        let family = self.1;
        let (_, length) = family.address();
        self.expression("payload", |e| {
            e.be32(5, REG)
                .be32(2, 1)
                .be32(3, family.source() + u32::from(destination) * length)
                .be32(4, length)
                .be32(8, UPDATE_PSEUDO_HEADER);
            if family == Family::V4 {
                e.be32(6, INET_CHECKSUM).be32(7, 10);
            }
        })
    }

    /// Matches a destination address that is not one of this host.
    pub fn is_for_another_host(&mut self) -> &mut Self {
        self.load_address_type(FIB_DESTINATION)
            .compare(NOT_EQUAL, &u32::from(libc::RTN_LOCAL).to_ne_bytes())
    }

    /// Continues in `chain`, and then returns to the next rule.
    pub fn jump(&mut self, chain: &str) -> &mut Self {
        self.verdict(libc::NFT_JUMP, Some(chain))
    }

    /// Continues in `chain`, and skips the rest of the current chain.
    pub fn goto(&mut self, chain: &str) -> &mut Self {
        self.verdict(libc::NFT_GOTO, Some(chain))
    }

    fn load(&mut self, register: u32, value: &[u8]) -> &mut Self {
        self.expression("immediate", |e| {
            e.be32(1, register).nest(2, |data| {
                data.attr(1, value);
            });
        })
    }
}

/// Encodes a label as the kernel's bitmap: 128 bits in words of the native size and byte order.
fn label_bits(label: u8) -> Vec<u8> {
    let words = (0..u128::BITS).step_by(c_ulong::BITS as usize);
    words
        .flat_map(|first| (((1u128 << label) >> first) as c_ulong).to_ne_bytes())
        .collect()
}
