//! Encodes and decodes netlink messages and attributes. Every length that is read is bounds-checked.

use rtnetlink::packet_core::{NLA_F_NESTED, NLM_F_REQUEST};

/// The size of `struct nlmsghdr`.
pub const HEADER: usize = 16;
/// The type of an acknowledgement or an error.
pub const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;
/// The type of the message that ends a dump.
pub const NLMSG_DONE: u16 = libc::NLMSG_DONE as u16;

/// Returns the length of a message or an attribute with its padding.
pub const fn align(length: usize) -> usize {
    (length + 3) & !3
}

/// A buffer that encodes one or more netlink messages.
#[derive(Clone, Debug, Default)]
pub struct Request {
    bytes: Vec<u8>,
    start: usize,
    count: u32,
}

impl Request {
    /// Starts a new message with the netlink header and the family's fixed header.
    pub fn message(&mut self, kind: u16, flags: u16, fixed: &[u8]) -> &mut Self {
        self.start = self.bytes.len();
        self.count += 1;
        self.bytes.extend_from_slice(&0u32.to_ne_bytes());
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        self.bytes
            .extend_from_slice(&(flags | NLM_F_REQUEST).to_ne_bytes());
        self.bytes.extend_from_slice(&self.count.to_ne_bytes());
        self.bytes.extend_from_slice(&0u32.to_ne_bytes());
        self.raw(fixed)
    }

    fn raw(&mut self, data: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(data);
        self.bytes.resize(align(self.bytes.len()), 0);
        let length = (self.bytes.len() - self.start) as u32;
        self.bytes[self.start..self.start + 4].copy_from_slice(&length.to_ne_bytes());
        self
    }

    /// Appends an attribute.
    pub fn attr(&mut self, kind: u16, data: &[u8]) -> &mut Self {
        let length = (data.len() + 4) as u16;
        self.bytes.extend_from_slice(&length.to_ne_bytes());
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        self.raw(data)
    }

    /// Appends a NUL-terminated string attribute.
    pub fn text(&mut self, kind: u16, text: &str) -> &mut Self {
        let mut data = text.as_bytes().to_vec();
        data.push(0);
        self.attr(kind, &data)
    }

    /// Appends a `u32` attribute in native byte order.
    pub fn u32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.attr(kind, &value.to_ne_bytes())
    }

    /// Appends a `u32` attribute in network byte order, as nftables uses.
    pub fn be32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.attr(kind, &value.to_be_bytes())
    }

    /// Appends a one-byte attribute.
    pub fn u8(&mut self, kind: u16, value: u8) -> &mut Self {
        self.attr(kind, &[value])
    }

    /// Appends a nested attribute.
    pub fn nest(&mut self, kind: u16, inside: impl FnOnce(&mut Self)) -> &mut Self {
        let at = self.bytes.len();
        self.attr(kind | NLA_F_NESTED, &[]);
        inside(self);
        let length = (self.bytes.len() - at) as u16;
        self.bytes[at..at + 2].copy_from_slice(&length.to_ne_bytes());
        self
    }

    /// Returns the encoded messages.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the number of messages in the buffer.
    #[must_use]
    pub fn messages(&self) -> u32 {
        self.count
    }
}

/// A received netlink message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply<'a> {
    /// The message type (`nlmsg_type`).
    pub kind: u16,
    /// The bytes after the netlink header.
    pub payload: &'a [u8],
}

/// Splits a datagram into messages, stopping at the first malformed one.
pub fn replies(mut bytes: &[u8]) -> impl Iterator<Item = Reply<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
        if length < HEADER || length > bytes.len() {
            return None;
        }
        let reply = Reply {
            kind: u16::from_ne_bytes(bytes[4..6].try_into().ok()?),
            payload: &bytes[HEADER..length],
        };
        bytes = bytes.get(align(length)..).unwrap_or_default();
        Some(reply)
    })
}

/// Splits a payload into attributes (type without flag bits, data), stopping at the first
/// malformed one.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?) as usize;
        let kind = u16::from_ne_bytes(bytes.get(2..4)?.try_into().ok()?) & 0x3fff;
        if length < 4 || length > bytes.len() {
            return None;
        }
        let data = &bytes[4..length];
        bytes = bytes.get(align(length)..).unwrap_or_default();
        Some((kind, data))
    })
}

/// Returns the data of the first attribute of type `wanted`.
#[must_use]
pub fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes)
        .find(|(kind, _)| *kind == wanted)
        .map(|(_, data)| data)
}

/// Decodes a string attribute, without its terminating NUL.
#[must_use]
pub fn as_text(data: &[u8]) -> String {
    let end = data.iter().position(|&b| b == 0).unwrap_or(data.len());
    String::from_utf8_lossy(&data[..end]).into_owned()
}

/// Decodes a `u32` in native byte order.
#[must_use]
pub fn as_u32(data: &[u8]) -> Option<u32> {
    Some(u32::from_ne_bytes(data.get(..4)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::host::netlink::error_reply;

    #[test]
    fn a_written_message_reads_back() {
        let mut request = Request::default();
        request
            .message(16, 0, &[7; 6])
            .text(3, "eth0")
            .nest(18, |inner| {
                inner.u32(1, 99);
            });
        let all: Vec<_> = replies(&request.bytes).collect();
        assert_eq!(all.len(), 1);
        let body = &all[0].payload[8..];
        assert_eq!(as_text(attribute(body, 3).unwrap()), "eth0");
        let inner = attribute(body, 18).unwrap();
        assert_eq!(attribute(inner, 1).and_then(as_u32), Some(99));
    }

    proptest! {
        #[test]
        fn garbage_is_read_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
            for reply in replies(&bytes) {
                for (_, data) in attributes(reply.payload) {
                    let _ = (as_u32(data), as_text(data));
                }
                let _ = error_reply(-1, reply.payload);
            }
            let _ = attributes(&bytes).count();
        }
    }
}
