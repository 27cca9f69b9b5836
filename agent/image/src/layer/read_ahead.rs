//! Passes a stream from one thread to another, so that a layer is decompressed while its files are
//! written.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// Size of a chunk in bytes.
const CHUNK: usize = 256 << 10;
/// Number of chunks by which the feeding thread may be ahead.
const AHEAD: usize = 16;

type Chunk = io::Result<Vec<u8>>;

/// Creates both ends of a stream.
pub(super) fn channel() -> (Feeder, Reader) {
    let (sender, chunks) = sync_channel(AHEAD);
    let current = Cursor::default();
    (Feeder(sender), Reader { chunks, current })
}

/// The sending end.
pub(super) struct Feeder(SyncSender<Chunk>);

impl Feeder {
    /// Sends the contents of `source`, followed by its error if it has one. Returns early if the
    /// reader is dropped.
    pub fn feed(self, mut source: impl Read) {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK);
            let read = source.by_ref().take(CHUNK as u64).read_to_end(&mut chunk);
            if self.0.send(Ok(chunk)).is_err() {
                return;
            }
            match read {
                Ok(CHUNK) => {}
                Ok(_) => return,
                Err(error) => return drop(self.0.send(Err(error))),
            }
        }
    }
}

/// The receiving end.
pub(super) struct Reader {
    chunks: Receiver<Chunk>,
    current: Cursor<Vec<u8>>,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.current.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            match self.chunks.recv() {
                Ok(chunk) => self.current = Cursor::new(chunk?),
                Err(_) => return Ok(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Broken;

    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("broken"))
        }
    }

    #[test]
    fn all_bytes_arrive_before_the_error() {
        for length in [0, 1, CHUNK, 2 * CHUNK + 1] {
            let sent: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let (feeder, mut reader) = channel();
            feeder.feed(sent.as_slice().chain(Broken));
            let mut received = Vec::new();
            let error = reader.read_to_end(&mut received).unwrap_err();
            assert_eq!(error.to_string(), "broken");
            assert!(received == sent, "{length}");
        }
    }

    #[test]
    fn feeding_ends_when_the_reader_is_dropped() {
        let (feeder, mut reader) = channel();
        let feeding = std::thread::Builder::new().spawn(|| feeder.feed(io::repeat(7)));
        let mut first = [0];
        reader.read_exact(&mut first).unwrap();
        assert_eq!(first, [7]);
        drop(reader);
        feeding.unwrap().join().unwrap();
    }
}
