//! Expressions that look up the local socket of a packet.

use std::net::IpAddr;

use super::{REG, Rule};
use crate::host::route::Mark;

impl Rule<'_> {
    /// Matches if a local socket would receive the packet. Needs the `nft_socket` module.
    pub fn has_socket(&mut self) -> &mut Self {
        const TRANSPARENT: u32 = 0;
        const AT_MOST: u32 = 3;
        // Loading any field ends the rule if there is no socket. The comparison is always true;
        // `nft list` needs one to print the rule.
        self.expression("socket", |e| {
            e.be32(1, TRANSPARENT).be32(2, REG);
        })
        .compare(AT_MOST, &[1])
    }

    /// Matches if a local socket with this mark would receive the packet. Needs the `nft_socket`
    /// module.
    pub fn has_socket_marked(&mut self, mark: Mark) -> &mut Self {
        const MARK: u32 = 1;
        self.expression("socket", |e| {
            e.be32(1, MARK).be32(2, REG);
        })
        .mask(&mark.mask.to_ne_bytes())
        .compare(0, &mark.value.to_ne_bytes())
    }

    /// Overwrites the source port with 0, so that only a listening socket matches the packet. The
    /// chain must call [`Self::restore_source_port`] before it ends.
    pub fn clear_source_port(&mut self) -> &mut Self {
        self.expression("immediate", |e| {
            e.be32(1, REG).nest(2, |data| {
                data.attr(1, &[0; 2]);
            });
        })
        .write_source_port()
    }

    /// Sets the source port to the one that conntrack has recorded.
    pub fn restore_source_port(&mut self) -> &mut Self {
        const SOURCE_PORT: u32 = 11;
        const ORIGINAL: u8 = 0;
        self.expression("ct", |e| {
            e.be32(1, REG).be32(2, SOURCE_PORT).u8(3, ORIGINAL);
        })
        .write_source_port()
    }

    fn write_source_port(&mut self) -> &mut Self {
        const TRANSPORT_HEADER: u32 = 2;
        self.expression("payload", |e| {
            e.be32(2, TRANSPORT_HEADER)
                .be32(3, 0)
                .be32(4, 2)
                .be32(5, REG);
        })
    }

    /// Overwrites the destination address, bypassing conntrack and leaving the checksums as they
    /// are. The chain must restore the original address before it ends.
    pub fn overwrite_destination(&mut self, addr: IpAddr) -> &mut Self {
        const NETWORK_HEADER: u32 = 1;
        let (_, length) = self.1.address();
        let offset = self.1.source() + length;
        self.load_target(addr, None).expression("payload", |e| {
            e.be32(2, NETWORK_HEADER)
                .be32(3, offset)
                .be32(4, length)
                .be32(5, REG);
        })
    }
}
