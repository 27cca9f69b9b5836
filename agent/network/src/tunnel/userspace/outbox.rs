//! Datagrams that wait to be sent, grouped for UDP segmentation offload. Does no I/O.

use std::net::SocketAddr;

use super::packet::{DATAGRAMS_MAX, PACKET_MAX};

/// Maximum bytes per batch: what fits in one IP packet with IPv6 and UDP headers.
const BATCH_BYTES_MAX: usize = PACKET_MAX - 48;
/// Bytes from which the outbox should be sent, so that its content is still in the CPU's cache.
const FULL: usize = 256 << 10;

/// Consecutive datagrams to one address, which the kernel accepts as one message.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    pub to: SocketAddr,
    pub bytes: &'a [u8],
    /// The length of each datagram. The last one may be shorter.
    pub size: usize,
}

/// A queue of datagrams in one buffer.
#[derive(Debug, Default)]
pub struct Outbox {
    buffer: Vec<u8>,
    used: usize,
    batches: Vec<Span>,
}

/// The position of a [`Batch`] in the buffer.
#[derive(Debug)]
struct Span {
    to: SocketAddr,
    start: usize,
    length: usize,
    size: usize,
    is_closed: bool,
}

impl Span {
    fn accepts(&self, to: SocketAddr, length: usize) -> bool {
        !self.is_closed
            && self.to == to
            && length <= self.size
            && self.length.is_multiple_of(self.size)
            && self.length + length <= BATCH_BYTES_MAX
            && self.length < DATAGRAMS_MAX * self.size
    }
}

impl Outbox {
    /// Adds a datagram of at most `capacity` bytes. `fill` writes it in place and returns its
    /// length, or 0 to add nothing.
    pub fn write(
        &mut self,
        to: SocketAddr,
        capacity: usize,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) {
        let start = self.used;
        if self.buffer.len() < start + capacity {
            self.buffer.resize(start + capacity, 0);
        }
        let length = fill(&mut self.buffer[start..start + capacity]);
        self.used += length;
        match self.batches.last_mut() {
            _ if length == 0 => {}
            Some(last) if last.accepts(to, length) => last.length += length,
            _ => self.batches.push(Span {
                to,
                start,
                length,
                size: length,
                is_closed: false,
            }),
        }
    }

    /// Adds a copy of `datagram`.
    pub fn push(&mut self, to: SocketAddr, datagram: &[u8]) {
        self.write(to, datagram.len(), |space| {
            space.copy_from_slice(datagram);
            space.len()
        });
    }

    /// Makes the next datagram start a new batch.
    pub fn close_batch(&mut self) {
        if let Some(last) = self.batches.last_mut() {
            last.is_closed = true;
        }
    }

    /// Whether the outbox should be sent before more is added.
    pub fn is_full(&self) -> bool {
        self.used >= FULL
    }

    /// Returns the batches in the order in which their datagrams were added.
    pub fn batches(&self) -> impl Iterator<Item = Batch<'_>> {
        self.batches.iter().map(|span| Batch {
            to: span.to,
            bytes: &self.buffer[span.start..][..span.length],
            size: span.size,
        })
    }

    /// Removes all datagrams and keeps the buffer.
    pub fn clear(&mut self) {
        self.used = 0;
        self.batches.clear();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn peer(number: u8) -> SocketAddr {
        ([192, 0, 2, number], 4790).into()
    }

    #[test]
    fn full_sized_datagrams_share_a_batch() {
        let mut outbox = Outbox::default();
        (0..49).for_each(|_| outbox.push(peer(1), &[0; 1452]));
        outbox.push(peer(1), &[0; 100]);
        outbox.push(peer(1), &[0; 100]);
        let lengths: Vec<_> = outbox.batches().map(|batch| batch.bytes.len()).collect();
        assert_eq!(lengths, [45 * 1452, 4 * 1452 + 100, 100]);
    }

    #[test]
    fn a_closed_batch_takes_no_further_datagram() {
        let mut outbox = Outbox::default();
        outbox.push(peer(1), &[0; 100]);
        outbox.close_batch();
        outbox.push(peer(1), &[0; 100]);
        assert_eq!(outbox.batches().count(), 2);
    }

    proptest! {
        #[test]
        fn the_kernel_splits_batches_into_the_original_datagrams(
            runs in prop::collection::vec((0..2_u8, prop::sample::select(vec![32, 148, 1452, 9000]), 1..80_u8), 0..8),
        ) {
            let (mut outbox, mut added) = (Outbox::default(), Vec::new());
            for (to, length, count) in runs {
                for byte in 0..count {
                    outbox.push(peer(to), &vec![byte; length]);
                    added.push((peer(to), vec![byte; length]));
                }
            }
            let mut sent = Vec::new();
            for Batch { to, bytes, size } in outbox.batches() {
                prop_assert!(bytes.len() <= BATCH_BYTES_MAX);
                prop_assert!(bytes.chunks(size).len() <= DATAGRAMS_MAX);
                sent.extend(bytes.chunks(size).map(|datagram| (to, datagram.to_vec())));
            }
            prop_assert!(sent == added);
        }
    }
}
