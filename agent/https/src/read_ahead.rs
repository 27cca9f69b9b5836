//! Saves system calls during an upload, which rustls would read 4 KiB at a time.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

use crate::filtered::Filter;

/// The size of one read, in bytes.
const SIZE: usize = 64 << 10;

/// Has a buffer only while it holds data, so that an idle connection costs nothing.
#[derive(Default)]
pub struct ReadAhead {
    unread: BytesMut,
    /// Whether the last read has filled its buffer.
    is_busy: bool,
}

impl Filter for ReadAhead {
    fn poll_read(
        &mut self,
        mut stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            if !std::mem::take(&mut self.is_busy) {
                ready!(stream.poll_read(cx, buf))?;
                self.is_busy = buf.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            let mut read = BytesMut::with_capacity(SIZE);
            self.is_busy = ready!(pin!(stream.read_buf(&mut read)).poll(cx))? == SIZE;
            self.unread = read;
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        if self.unread.is_empty() {
            self.unread = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filtered::Filtered;

    #[tokio::test]
    async fn only_a_busy_stream_is_read_ahead_and_no_byte_is_lost() {
        let data = Vec::from_iter((0..3 * SIZE).map(|it| (it % 251) as u8));
        for (reads, taken) in [(1, 100), (2, 100 + SIZE)] {
            let mut source = &data[..];
            let mut stream = Filtered::new(&mut source, ReadAhead::default());
            for _ in 0..reads {
                stream.read_exact(&mut [0; 100]).await.unwrap();
            }
            assert_eq!(data.len() - source.len(), taken);
        }
        let (mut stream, mut all) = (Filtered::new(&data[..], ReadAhead::default()), Vec::new());
        stream.read_to_end(&mut all).await.unwrap();
        assert_eq!(all, data);
    }
}
