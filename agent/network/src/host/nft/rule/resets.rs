//! The expressions of the rules that reset connections.

use ipnet::IpNet;

use super::{REG, REG_SECOND, Rule};

/// The offset of the flags in a TCP header.
const FLAGS: u32 = 13;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

impl Rule<'_> {
    fn has_tcp_flags(&mut self, mask: u8, flags: u8) -> &mut Self {
        self.protocol(libc::IPPROTO_TCP as u8)
            .payload(2, FLAGS, 1, REG)
            .mask(&[mask])
            .compare(0, &[flags])
    }

    /// Matches a prompt: a SYN-ACK whose sequence and acknowledgement numbers are both 0.
    pub fn is_prompt(&mut self) -> &mut Self {
        self.has_tcp_flags(SYN | ACK, SYN | ACK);
        for offset in [4, 8] {
            self.payload(2, offset, 4, REG).compare(0, &[0; 4]);
        }
        self
    }

    /// Matches a TCP reset.
    pub fn is_reset(&mut self) -> &mut Self {
        self.has_tcp_flags(RST, RST)
    }

    /// Matches a TCP segment from within a connection that conntrack does not know.
    pub fn is_stray(&mut self) -> &mut Self {
        const INVALID_OR_NEW: u32 = 1 | (1 << 3);
        self.has_tcp_flags(SYN | RST, 0).has_state(INVALID_OR_NEW)
    }

    /// Loads the address and port of the packet's source and then of its destination, for a lookup.
    /// With `reversed`, the destination comes first.
    pub fn load_ends(&mut self, reversed: bool) -> &mut Self {
        const FIRST_WORD: u32 = 8;
        let ((_, length), source) = (self.1.address(), self.1.source());
        let mut register = FIRST_WORD;
        for end in [u32::from(reversed), u32::from(!reversed)] {
            self.payload(1, source + end * length, length, register);
            register += length / 4;
            self.payload(2, end * 2, 2, register);
            register += 1;
        }
        self
    }

    /// Matches a TCP connection whose protocol and port before DNAT are not in `set`.
    pub fn is_tcp_to_port_outside(&mut self, set: &str) -> &mut Self {
        const DESTINATION_PORT: u32 = 12;
        const ORIGINAL: u8 = 0;
        const INVERTED: u32 = 1;
        self.protocol(libc::IPPROTO_TCP as u8)
            .meta(16)
            .expression("ct", |e| {
                e.be32(1, REG_SECOND)
                    .be32(2, DESTINATION_PORT)
                    .u8(3, ORIGINAL);
            })
            .expression("lookup", |e| {
                e.text(1, set).be32(2, REG).be32(5, INVERTED);
            })
    }

    /// Matches connections whose mark, as an IPv4 address, is in `net`.
    pub fn has_connection_mark_in(&mut self, net: IpNet) -> &mut Self {
        const CONNECTION_MARK: u32 = 3;
        self.connection(CONNECTION_MARK).is_inside(net)
    }

    /// Exempts the packet from connection tracking.
    pub fn notrack(&mut self) -> &mut Self {
        self.expression("notrack", |_| {})
    }
}
