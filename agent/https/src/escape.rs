//! Percent-encodes the characters of a request's target that the `http` crate refuses.
//!
//! Servers accept `?q={"a":1}` and `?q=a>1`, and programs send them. hyper and `h2` have no option
//! for that, so the client's bytes are edited before they read them. Nothing here decides where a
//! request ends: a scanner that is wrong can only damage the requests of its own connection.

mod http1;
mod http2;
mod huffman;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use percent_encoding::percent_encode_byte;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub use self::http1::Http1;
pub use self::http2::Http2;
use crate::filtered::{Filter, Filtered};

/// What to do with the first bytes of the input.
pub enum Step {
    /// Leave this many, at least one.
    Pass(usize),
    /// Replace this many.
    Replace(usize, Vec<u8>),
    /// Wait for more.
    Wait,
}

/// Follows a protocol far enough to find the targets.
pub trait Scanner: Unpin {
    /// `input` is not empty, and begins after the bytes of the last step.
    fn step(&mut self, input: &[u8]) -> Step;
}

/// Wraps a client's HTTP/1.1 connection to a server other than the proxy.
pub fn with_escaped_targets(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send,
) -> impl AsyncRead + AsyncWrite + Unpin + Send {
    let filter = Escaping {
        scanner: Http1::lenient(),
        ..Escaping::default()
    };
    Filtered::new(stream, filter)
}

/// Returns the encoded target, unless it needs no change.
fn escaped(target: &[u8]) -> Option<Vec<u8>> {
    let query = memchr::memchr(b'?', target).unwrap_or(target.len());
    let is_utf8 = str::from_utf8(target).is_ok();
    let is_refused = |(at, byte): (usize, &u8)| match byte {
        b'<' | b'>' => true,
        b'"' => at > query,
        b'`' => at < query,
        _ => !is_utf8 && !byte.is_ascii(),
    };
    target.iter().enumerate().any(is_refused).then(|| {
        let parts = target.iter().enumerate().map(|it| {
            if is_refused(it) {
                percent_encode_byte(*it.1).as_bytes()
            } else {
                std::slice::from_ref(it.1)
            }
        });
        parts.flatten().copied().collect()
    })
}

/// Escapes the targets in a client's stream. Input that needs no change is not copied.
#[derive(Default)]
pub struct Escaping<P> {
    scanner: P,
    /// The input that the scanner has not dealt with.
    held: BytesMut,
    /// The output that has not been read.
    ready: BytesMut,
}

impl<P: Scanner> Escaping<P> {
    /// Scans new input. Returns how many of its first bytes can stay where they are.
    fn scan(&mut self, input: &[u8]) -> usize {
        let mut passed = 0;
        while self.held.is_empty() && self.ready.is_empty() && passed < input.len() {
            match self.scanner.step(&input[passed..]) {
                Step::Pass(count) => passed += count,
                Step::Wait => break,
                Step::Replace(count, new) => {
                    self.ready.extend_from_slice(&new);
                    self.scan_held(&input[passed + count..]);
                    return passed;
                }
            }
        }
        self.scan_held(&input[passed..]);
        passed
    }

    fn scan_held(&mut self, input: &[u8]) {
        self.held.extend_from_slice(input);
        while !self.held.is_empty() {
            match self.scanner.step(&self.held) {
                Step::Pass(count) => self.ready.extend_from_slice(&self.held.split_to(count)),
                Step::Wait => return,
                Step::Replace(count, new) => {
                    self.held.advance(count);
                    self.ready.extend_from_slice(&new);
                }
            }
        }
        self.held = BytesMut::new();
    }
}

impl<P: Scanner> Filter for Escaping<P> {
    fn poll_read(
        &mut self,
        mut stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        while self.ready.is_empty() {
            ready!(stream.as_mut().poll_read(cx, buf))?;
            if buf.filled().len() == start {
                self.ready = std::mem::take(&mut self.held);
                break;
            }
            let passed = self.scan(&buf.filled()[start..]);
            buf.set_filled(start + passed);
            if passed > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let count = self.ready.len().min(buf.remaining());
        buf.put_slice(&self.ready.split_to(count));
        if self.ready.is_empty() {
            self.ready = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::filtered::Filtered;

    /// Checks the output for packets of every size.
    async fn check<P: Scanner + Default>(input: &[u8], expected: &[u8]) {
        for size in 1..=input.len() {
            let (mut client, server) = tokio::io::duplex(size);
            let (mut server, mut output) =
                (Filtered::new(server, Escaping::<P>::default()), Vec::new());
            let send = async move { client.write_all(input).await };
            tokio::try_join!(send, server.read_to_end(&mut output)).unwrap();
            let [output, expected] =
                [&output[..], expected].map(|it| it.escape_ascii().to_string());
            assert_eq!(output, expected, "{size}");
        }
    }

    #[tokio::test]
    async fn only_the_targets_of_http1_change() {
        let text = |target: &str| {
            let line = format!("PUT {target} HTTP/1.1\r\nA: <\r\n");
            let chunked = "Transfer-Encoding: Chunked\r\n\r\n6;a\r\nA /< \n\r\n0\r\nB: <\r\n\r\n";
            let (sized, upgrade) = (
                "content-length: 5\r\n\r\nA /<\n",
                "Upgrade: a\r\n\r\nA /< b\n",
            );
            format!("{line}{chunked}\r\n{line}{sized}{line}\r\n{line}{upgrade}")
        };
        let [input, expected] = [r#"/"<`é?q={"a>"}`"#, r#"/"%3C%60é?q={%22a%3E%22}`"#].map(text);
        check::<Http1>(input.as_bytes(), expected.as_bytes()).await;
        check::<Http1>(b"GET /\xe9 HTTP/1.1\nA", b"GET /%E9 HTTP/1.1\nA").await;
    }

    #[tokio::test]
    async fn only_the_paths_of_http2_change() {
        let bytes = |path: &[u8]| {
            let frame = |kind: u8, fields: &[u8]| {
                [&[0, 0, fields.len() as u8, kind, 5, 0, 0, 0, 1], fields].concat()
            };
            // The method, the authority and the path; then another header.
            let fields = [b"\x82\x41\x01a\x04", path, b"\x00\x01a\x01<"].concat();
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
            let (data, headers) = (frame(0, b"\x04\x02/<"), frame(1, &fields));
            [preface, data, headers.clone(), headers].concat()
        };
        // "/?a>" with and without Huffman coding.
        for path in [&b"\x85\x63\xfc\x1f\xfd\xff"[..], b"\x04/?a>"] {
            check::<Http2>(&bytes(path), &bytes(b"\x06/?a%3E")).await;
        }
    }
}
