//! A builder for the match and action expressions of one nftables rule.

mod forwarded;
mod resets;
mod routing;
mod socket;

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::protocol::{LIST_ELEMENT, UNNAMED_SET, link_name};
use crate::host::family::{Family, octets};
use crate::host::netlink::Request;

/// The first 16-byte register, which overlaps the first four 4-byte registers.
const REG: u32 = 1;
/// The 4-byte register that overlaps bytes 4 to 7 of `REG`.
const REG_SECOND: u32 = 9;
/// The last 16-byte register. No lookup key is long enough to overwrite it.
const REG_LAST: u32 = 4;
/// Flags that select the address of a route lookup.
const FIB_SOURCE: u32 = 1;
const FIB_DESTINATION: u32 = 2;
/// Bits of a connection's conntrack status.
const SRC_NAT: u32 = 1 << 4;
const DST_NAT: u32 = 1 << 5;

/// The expressions of one rule, in the order in which the kernel evaluates them.
#[derive(Debug)]
pub struct Rule<'a>(pub(super) &'a mut Request, pub(super) Family);

/// Returns the matches of which one holds if a packet at this netfilter hook is addressed to the host.
pub fn local_tests(hook: u32) -> impl Iterator<Item = fn(&mut Rule<'_>)> {
    let anywhere: fn(&mut Rule<'_>) = |rule| _ = rule.is_local(true);
    let in_vrf: fn(&mut Rule<'_>) = |rule| _ = rule.is_for_input_link();
    let has_input = hook == libc::NF_INET_PRE_ROUTING as u32;
    std::iter::once(anywhere).chain(has_input.then_some(in_vrf))
}

impl Rule<'_> {
    pub(super) fn expression(&mut self, name: &str, data: impl FnOnce(&mut Request)) -> &mut Self {
        self.0.nest(LIST_ELEMENT, |element| {
            element.text(1, name).nest(2, data);
        });
        self
    }

    pub(super) fn compare(&mut self, operator: u32, value: &[u8]) -> &mut Self {
        self.expression("cmp", |e| {
            e.be32(1, REG).be32(2, operator).nest(3, |data| {
                data.attr(1, value);
            });
        })
    }

    /// Loads the destination address if `destination` is true, or else the source address.
    fn load_address(&mut self, destination: bool) -> &mut Self {
        let (_, length) = self.1.address();
        let offset = self.1.source() + u32::from(destination) * length;
        self.payload(1, offset, length, REG)
    }

    /// Matches if the loaded address is in `net`.
    fn is_inside(&mut self, net: IpNet) -> &mut Self {
        self.mask(&octets(net.netmask()))
            .compare(0, &octets(net.network()))
    }

    fn payload(&mut self, base: u32, offset: u32, length: u32, register: u32) -> &mut Self {
        self.expression("payload", |e| {
            e.be32(1, register)
                .be32(2, base)
                .be32(3, offset)
                .be32(4, length);
        })
    }

    pub(super) fn meta(&mut self, key: u32) -> &mut Self {
        self.meta_into(key, REG)
    }

    fn meta_into(&mut self, key: u32, register: u32) -> &mut Self {
        self.expression("meta", |e| {
            e.be32(1, register).be32(2, key);
        })
    }

    /// Loads a conntrack field of the packet's connection.
    fn connection(&mut self, key: u32) -> &mut Self {
        self.expression("ct", |e| {
            e.be32(1, REG).be32(2, key);
        })
    }

    fn mask(&mut self, mask: &[u8]) -> &mut Self {
        self.mask_and_xor(mask, &vec![0; mask.len()])
    }

    fn mask_and_xor(&mut self, mask: &[u8], xor: &[u8]) -> &mut Self {
        self.expression("bitwise", |e| {
            e.be32(1, REG)
                .be32(2, REG)
                .be32(3, mask.len() as u32)
                .nest(4, |data| {
                    data.attr(1, mask);
                })
                .nest(5, |data| {
                    data.attr(1, xor);
                });
        })
    }

    /// Matches the layer 4 protocol.
    pub fn protocol(&mut self, number: u8) -> &mut Self {
        self.meta(16).compare(0, &[number])
    }

    /// Loads the source address.
    pub fn load_source(&mut self) -> &mut Self {
        self.load_address(false)
    }

    /// Loads the destination address.
    pub fn load_destination(&mut self) -> &mut Self {
        self.load_address(true)
    }

    /// Matches the destination address.
    pub fn destination(&mut self, addr: IpAddr) -> &mut Self {
        self.load_destination().compare(0, &octets(addr))
    }

    /// Matches a destination address in `net`.
    pub fn destination_in(&mut self, net: IpNet) -> &mut Self {
        self.load_destination().is_inside(net)
    }

    /// Matches a source address in `net`.
    pub fn source_in(&mut self, net: IpNet) -> &mut Self {
        self.load_address(false).is_inside(net)
    }

    /// Matches the source port.
    pub fn source_port(&mut self, port: u16) -> &mut Self {
        self.payload(2, 0, 2, REG).compare(0, &port.to_be_bytes())
    }

    /// Matches the destination port.
    pub fn destination_port(&mut self, port: u16) -> &mut Self {
        self.payload(2, 2, 2, REG).compare(0, &port.to_be_bytes())
    }

    /// Matches the VNI of a VXLAN packet.
    pub fn vni(&mut self, vni: u32) -> &mut Self {
        self.payload(2, 12, 3, REG)
            .compare(0, &vni.to_be_bytes()[1..])
    }

    /// Loads protocol and destination port, for a lookup.
    pub fn load_protocol_and_port(&mut self) -> &mut Self {
        self.meta(16).payload(2, 2, 2, REG_SECOND)
    }

    /// Loads destination address, protocol and destination port, for a lookup.
    pub fn load_address_protocol_and_port(&mut self) -> &mut Self {
        self.load_destination().and_protocol_and_port(true)
    }

    /// Loads source address, protocol and destination port. If `has_port` is false, the port is 0.
    pub fn load_client(&mut self, has_port: bool) -> &mut Self {
        self.load_address(false).and_protocol_and_port(has_port)
    }

    fn and_protocol_and_port(&mut self, has_port: bool) -> &mut Self {
        let after = self.1.after_address();
        self.meta_into(16, after);
        if has_port {
            return self.payload(2, 2, 2, after + 1);
        }
        self.expression("immediate", |e| {
            e.be32(1, after + 1).nest(2, |data| {
                data.attr(1, &[0; 2]);
            });
        })
    }

    /// Counts the packet in `set`, under the loaded key.
    pub fn count_in(&mut self, set: &str) -> &mut Self {
        const UPDATE: u32 = 1;
        self.expression("dynset", |e| {
            e.text(1, set)
                .be32(3, UPDATE)
                .be32(4, REG)
                .nest(7, |counter| {
                    counter.text(1, "counter").nest(2, |_| {});
                });
        })
    }

    /// Matches a source address in a set created by [`super::Batch::add_addresses`].
    pub fn source_among(&mut self, set: u32) -> &mut Self {
        self.load_address(false).is_among(set)
    }

    /// Matches a destination address in a set created by [`super::Batch::add_addresses`].
    pub fn destination_among(&mut self, set: u32) -> &mut Self {
        self.load_address(true).is_among(set)
    }

    fn is_among(&mut self, set: u32) -> &mut Self {
        self.expression("lookup", |e| {
            e.text(1, UNNAMED_SET).be32(2, REG).be32(4, set);
        })
    }

    /// Matches a TCP segment with the PSH flag, which marks the end of a write.
    pub fn is_pushed(&mut self) -> &mut Self {
        const PSH: [u8; 1] = [0x08];
        self.protocol(libc::IPPROTO_TCP as u8)
            .payload(2, 13, 1, REG)
            .mask(&PSH)
            .compare(0, &PSH)
    }

    /// Matches a TCP segment that neither closes nor resets its connection.
    pub fn is_not_closing(&mut self) -> &mut Self {
        const FIN_RST: [u8; 1] = [0x01 | 0x04];
        self.protocol(libc::IPPROTO_TCP as u8)
            .payload(2, 13, 1, REG)
            .mask(&FIN_RST)
            .compare(0, &[0])
    }

    /// Loads the source port, for a lookup.
    pub fn load_source_port(&mut self) -> &mut Self {
        self.payload(2, 0, 2, REG)
    }

    /// Matches a destination port in the range.
    pub fn destination_ports(&mut self, ports: &RangeInclusive<u16>) -> &mut Self {
        self.payload(2, 2, 2, REG).is_between(ports)
    }

    /// Matches a source port in the range.
    pub fn source_ports(&mut self, ports: &RangeInclusive<u16>) -> &mut Self {
        self.payload(2, 0, 2, REG).is_between(ports)
    }

    fn is_between(&mut self, ports: &RangeInclusive<u16>) -> &mut Self {
        const AT_MOST: u32 = 3;
        const AT_LEAST: u32 = 5;
        self.compare(AT_LEAST, &ports.start().to_be_bytes())
            .compare(AT_MOST, &ports.end().to_be_bytes())
    }

    /// Matches ICMP errors of a known connection, and IPv6 neighbour discovery, which is untracked.
    pub fn is_related_icmp(&mut self) -> &mut Self {
        const STATE: u32 = 0;
        const RELATED_UNTRACKED: u32 = (1 << 2) | (1 << 6);
        let icmp = self.1.icmp();
        self.protocol(icmp)
            .connection(STATE)
            .mask(&RELATED_UNTRACKED.to_ne_bytes())
            .compare(1, &[0; 4])
    }

    /// Matches a TCP SYN or SYN-ACK.
    pub fn is_syn(&mut self) -> &mut Self {
        const SYN: u8 = 2;
        self.protocol(libc::IPPROTO_TCP as u8)
            .payload(2, 13, 1, REG)
            .mask(&[SYN])
            .compare(1, &[0])
    }

    /// Clamps the TCP MSS option to `bytes`. Never raises it.
    pub fn clamp_mss(&mut self, bytes: u16) -> &mut Self {
        self.expression("immediate", |e| {
            e.be32(1, REG).nest(2, |data| {
                data.attr(1, &bytes.to_be_bytes());
            });
        })
        .write_mss()
    }

    /// Lowers the TCP MSS option to the loaded value.
    fn write_mss(&mut self) -> &mut Self {
        const MAXSEG: u8 = 2;
        const TCP_OPTION: u32 = 1;
        self.expression("exthdr", |e| {
            e.u8(2, MAXSEG)
                .be32(3, 2)
                .be32(4, 2)
                .be32(6, TCP_OPTION)
                .be32(7, REG);
        })
    }

    /// Matches the connection's original direction if `yes` is true, or else its reply direction.
    pub fn is_original_direction(&mut self, yes: bool) -> &mut Self {
        const DIRECTION: u32 = 1;
        self.connection(DIRECTION).compare(0, &[u8::from(!yes)])
    }

    /// Matches conntrack state `new`.
    pub fn is_new(&mut self) -> &mut Self {
        self.has_state(1 << 3)
    }

    /// Matches conntrack state `invalid`.
    pub fn is_invalid(&mut self) -> &mut Self {
        self.has_state(1)
    }

    fn has_state(&mut self, states: u32) -> &mut Self {
        const STATE: u32 = 0;
        self.connection(STATE)
            .mask(&states.to_ne_bytes())
            .compare(1, &0u32.to_ne_bytes())
    }

    /// Sets the conntrack zone to the last two bytes of the source MAC address. Connections with
    /// the same addresses and ports then stay distinct if different nodes forwarded them.
    pub fn set_zone_from_source_mac(&mut self) -> &mut Self {
        const ZONE: u32 = 17;
        const ORIGINAL: u8 = 0;
        self.payload(0, 10, 2, REG).expression("ct", |e| {
            e.be32(2, ZONE).u8(3, ORIGINAL).be32(4, REG);
        })
    }

    /// Sets the connection mark to the last four bytes of the source MAC address.
    pub fn set_ct_mark_from_source_mac(&mut self) -> &mut Self {
        const MARK: u32 = 3;
        self.payload(0, 8, 4, REG).expression("ct", |e| {
            e.be32(2, MARK).be32(4, REG);
        })
    }

    /// Matches connections whose reply source address is in `net`.
    pub fn reply_source_in(&mut self, net: IpNet) -> &mut Self {
        const SOURCE: u32 = 8;
        const REPLY: u8 = 1;
        self.expression("ct", |e| {
            e.be32(1, REG).be32(2, SOURCE).u8(3, REPLY);
        })
        .is_inside(net)
    }

    /// Copies the connection mark to the packet mark if its value, as an IPv4 address, is in `net`.
    pub fn restore_mark_in(&mut self, net: IpNet) -> &mut Self {
        const CONNECTION_MARK: u32 = 3;
        const PACKET_MARK: u32 = 3;
        self.has_connection_mark_in(net)
            .connection(CONNECTION_MARK)
            .expression("meta", |e| {
                e.be32(2, PACKET_MARK).be32(3, REG);
            })
    }

    /// Matches packets whose input interface is `link`. `yes = false` inverts the match.
    pub fn arrives_by(&mut self, link: &str, yes: bool) -> &mut Self {
        self.meta(6).compare(u32::from(!yes), &link_name(link))
    }

    /// Matches packets whose output interface is `link`. `yes = false` inverts the match.
    pub fn leaves_by(&mut self, link: &str, yes: bool) -> &mut Self {
        self.meta(7).compare(u32::from(!yes), &link_name(link))
    }

    /// Matches a local destination address, or a local source address if `destination` is false.
    pub fn is_local(&mut self, destination: bool) -> &mut Self {
        self.load_address_type(if destination {
            FIB_DESTINATION
        } else {
            FIB_SOURCE
        })
        .compare(0, &u32::from(libc::RTN_LOCAL).to_ne_bytes())
    }

    /// Matches a destination address of the input interface. Unlike [`Self::is_local`], this finds
    /// the addresses in a VRF on all kernels.
    fn is_for_input_link(&mut self) -> &mut Self {
        const FIB_INPUT_LINK: u32 = 1 << 3;
        self.load_address_type(FIB_DESTINATION | FIB_INPUT_LINK)
            .compare(0, &u32::from(libc::RTN_LOCAL).to_ne_bytes())
    }

    fn load_address_type(&mut self, flags: u32) -> &mut Self {
        const ADDRESS_TYPE: u32 = 3;
        self.expression("fib", |e| {
            e.be32(1, REG).be32(2, ADDRESS_TYPE).be32(3, flags);
        })
    }

    /// Matches DNATed connections.
    pub fn is_dnat(&mut self) -> &mut Self {
        self.has_status(DST_NAT)
    }

    /// Matches SNATed and DNATed connections.
    pub fn is_nat(&mut self) -> &mut Self {
        self.has_status(SRC_NAT | DST_NAT)
    }

    /// Matches connections that have any of these status bits.
    fn has_status(&mut self, bits: u32) -> &mut Self {
        const STATUS: u32 = 2;
        self.expression("ct", |e| {
            e.be32(1, REG).be32(2, STATUS);
        })
        .mask(&bits.to_ne_bytes())
        .compare(1, &0u32.to_ne_bytes())
    }

    /// Matches packets that are neither established, related nor DNATed.
    pub fn is_unsolicited(&mut self) -> &mut Self {
        const STATE: u32 = 0;
        const STATUS: u32 = 2;
        const ESTABLISHED_RELATED: u32 = (1 << 1) | (1 << 2);
        for (key, mask) in [(STATE, ESTABLISHED_RELATED), (STATUS, DST_NAT)] {
            self.expression("ct", |e| {
                e.be32(1, REG).be32(2, key);
            })
            .mask(&mask.to_ne_bytes())
            .compare(0, &0u32.to_ne_bytes());
        }
        self
    }

    /// Matches packets whose input interface is in `set`.
    pub fn arrives_by_one_of(&mut self, set: &str) -> &mut Self {
        self.meta(6).is_in(set)
    }

    /// Matches new connections that are not DNATed.
    pub fn is_new_and_direct(&mut self) -> &mut Self {
        const STATE: u32 = 0;
        const STATUS: u32 = 2;
        const NEW: u32 = 1 << 3;
        for (key, mask, operator) in [(STATE, NEW, 1), (STATUS, DST_NAT, 0)] {
            self.expression("ct", |e| {
                e.be32(1, REG).be32(2, key);
            })
            .mask(&mask.to_ne_bytes())
            .compare(operator, &0u32.to_ne_bytes());
        }
        self
    }

    /// Matches if the loaded key is in `set`.
    pub fn is_in(&mut self, set: &str) -> &mut Self {
        self.expression("lookup", |e| {
            e.text(1, set).be32(2, REG);
        })
    }

    /// Replaces the loaded key with its value in `map`. The rule ends if the key is missing.
    pub fn look_up(&mut self, map: (&str, Option<u32>)) -> &mut Self {
        self.expression("lookup", |e| {
            e.text(1, map.0).be32(2, REG).be32(3, REG);
            if let Some(id) = map.1 {
                e.be32(4, id);
            }
        })
    }

    /// Jumps to the chain that a verdict map holds for the loaded key.
    pub fn jump_by(&mut self, map: &str) -> &mut Self {
        self.expression("lookup", |e| {
            e.text(1, map).be32(2, REG).be32(3, 0);
        })
    }

    /// Loads a round-robin counter modulo `count`.
    pub fn round_robin(&mut self, count: u32) -> &mut Self {
        self.expression("numgen", |e| {
            e.be32(1, REG).be32(2, count).be32(3, 0).be32(4, 0);
        })
    }

    /// Loads an address and an optional port as the DNAT target.
    pub fn load_target(&mut self, addr: IpAddr, port: Option<u16>) -> &mut Self {
        let after = self.1.after_address();
        let mut load = |register: u32, value: &[u8]| {
            self.expression("immediate", |e| {
                e.be32(1, register).nest(2, |data| {
                    data.attr(1, value);
                });
            });
        };
        load(REG, &octets(addr));
        if let Some(port) = port {
            load(after, &port.to_be_bytes());
        }
        self
    }

    /// DNATs to the loaded address, and to the loaded port if `port` is true.
    pub fn dnat(&mut self, port: bool) -> &mut Self {
        const DNAT: u32 = 1;
        let family = self.1;
        self.expression("nat", |e| {
            let number = u32::from(family.number());
            e.be32(1, DNAT).be32(2, number).be32(3, REG);
            if port {
                e.be32(5, family.after_address());
            }
        })
    }

    /// SNATs to the address of the output interface.
    pub fn masquerade(&mut self) -> &mut Self {
        self.expression("masq", |_| {})
    }

    /// Drops the packet.
    pub fn drop(&mut self) -> &mut Self {
        self.verdict(libc::NF_DROP, None)
    }

    /// Accepts the packet in this chain.
    pub fn accept(&mut self) -> &mut Self {
        self.verdict(libc::NF_ACCEPT, None)
    }

    fn verdict(&mut self, code: i32, chain: Option<&str>) -> &mut Self {
        self.expression("immediate", |e| {
            e.be32(1, 0).nest(2, |data| {
                data.nest(2, |verdict| {
                    verdict.be32(1, code as u32);
                    if let Some(chain) = chain {
                        verdict.text(2, chain);
                    }
                });
            });
        })
    }

    /// Rejects the packet with a TCP reset.
    pub fn reset(&mut self) -> &mut Self {
        self.expression("reject", |e| {
            e.be32(1, 1);
        })
    }

    /// Rejects the packet with ICMP "port unreachable".
    pub fn reject(&mut self) -> &mut Self {
        let code = self.1.port_unreachable();
        self.expression("reject", |e| {
            e.be32(1, 0).u8(2, code);
        })
    }
}
