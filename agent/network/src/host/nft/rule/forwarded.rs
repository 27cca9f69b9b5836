//! Expressions for the packets that a container forwards.

use std::ops::RangeInclusive;

use super::{REG, Rule};

impl Rule<'_> {
    /// Matches connections whose destination port was in the range before DNAT.
    pub fn original_ports(&mut self, ports: &RangeInclusive<u16>) -> &mut Self {
        self.load_original_port(REG).is_between(ports)
    }

    /// Loads source address, protocol and the destination port before DNAT.
    pub fn load_original_client(&mut self) -> &mut Self {
        let after = self.1.after_address();
        self.load_address(false)
            .meta_into(libc::NFT_META_L4PROTO as u32, after)
            .load_original_port(after + 1)
    }

    fn load_original_port(&mut self, register: u32) -> &mut Self {
        const DESTINATION_PORT: u32 = 12;
        const ORIGINAL: u8 = 0;
        self.expression("ct", |e| {
            e.be32(1, register)
                .be32(2, DESTINATION_PORT)
                .u8(3, ORIGINAL);
        })
    }

    /// Matches packets whose input interface has a name that starts with `prefix`.
    pub fn arrives_by_prefix(&mut self, prefix: &str) -> &mut Self {
        self.meta(libc::NFT_META_IIFNAME as u32)
            .compare(0, prefix.as_bytes())
    }

    /// Clamps the TCP MSS option to what the routes to both ends carry. Never raises it.
    pub fn clamp_mss_to_route(&mut self) -> &mut Self {
        const ROUTE_MSS: u32 = 3;
        const TO_NETWORK_ORDER: u32 = 1;
        self.expression("rt", |e| {
            e.be32(1, REG).be32(2, ROUTE_MSS);
        })
        .expression("byteorder", |e| {
            e.be32(1, REG)
                .be32(2, REG)
                .be32(3, TO_NETWORK_ORDER)
                .be32(4, 2)
                .be32(5, 2);
        })
        .write_mss()
    }
}
