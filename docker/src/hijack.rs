//! Hijacked connections: the bidirectional streams of `attach` and `exec`, and their framing.

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::StreamExt as _;
use http::header::{CONNECTION, CONTENT_TYPE, HeaderValue, UPGRADE};
use http::{StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
pub use swarm_node_client::Io;
use tokio::io::AsyncWriteExt as _;
use tokio_util::io::ReaderStream;

use crate::request::ApiRequest;
use crate::response::{self, ApiResponse};
use crate::version::ApiVersion;

/// Content type of unframed terminal output.
pub const RAW: &str = "application/vnd.docker.raw-stream";
/// Content type of stdout and stderr multiplexed in frames.
pub const MULTIPLEXED: &str = "application/vnd.docker.multiplexed-stream";
/// First API version in which the content type shows whether the stream is multiplexed.
pub const MULTIPLEXED_SINCE: ApiVersion = ApiVersion(1, 42);

/// Bytes buffered for a client that did not upgrade the connection.
const BUFFER: usize = 64 << 10;

/// The stream that a frame belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// Standard output.
    Stdout = 1,
    /// Standard error.
    Stderr = 2,
}

/// Prefixes `data` with Docker's eight-byte frame header: the stream, three zeros, the length.
#[must_use]
pub fn frame(channel: Channel, data: &[u8]) -> Bytes {
    with_header(channel as u32, data)
}

/// Builds a frame of Docker's "systemerr" stream, on which a client prints `message` and fails.
#[must_use]
pub fn error_frame(message: &str) -> Bytes {
    with_header(3, message.as_bytes())
}

fn with_header(stream: u32, data: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(data.len() + 8);
    framed.put_u32(stream << 24);
    // The length always fits in 32 bits, because chunks are far smaller than 4 GiB.
    framed.put_u32(u32::try_from(data.len()).unwrap_or(u32::MAX));
    framed.put_slice(data);
    framed.freeze()
}

/// Responds with a bidirectional stream. The `session` callback receives the stream once the
/// response headers are sent, and the stream closes when `session` ends.
///
/// A client that requested an upgrade gets the raw connection (status 101). For other clients, the
/// session's output is the response body (status 200) and the request body is its input.
pub fn stream<F>(
    mut req: ApiRequest,
    content_type: &'static str,
    session: impl FnOnce(Box<dyn Io>) -> F + Send + 'static,
) -> ApiResponse
where
    F: Future<Output = ()> + Send + 'static,
{
    let Some(upgrade) = req.upgrade.take() else {
        let (ours, theirs) = tokio::io::duplex(BUFFER);
        let (reader, mut writer) = tokio::io::split(theirs);
        tokio::spawn(session(Box::new(ours)));
        tokio::spawn(async move {
            while let Some(Ok(frame)) = req.body.frame().await {
                let data = frame.into_data().unwrap_or_default();
                if writer.write_all(&data).await.is_err() {
                    return;
                }
            }
            let _ = writer.shutdown().await;
        });
        let pieces = ReaderStream::new(reader).filter_map(async |piece| piece.ok());
        let mut response = response::stream(content_type, Box::pin(pieces));
        // Some clients take over the connection without an upgrade and read raw bytes until EOF.
        // An HTTP/1.0 response suits them: it needs neither chunked encoding nor a content length.
        *response.version_mut() = Version::HTTP_10;
        return response;
    };
    tokio::spawn(async move {
        match upgrade.await {
            Ok(connection) => session(Box::new(TokioIo::new(connection))).await,
            Err(error) => {
                tracing::debug!(%error, "client disconnected before the connection upgrade")
            }
        }
    });
    let mut response = upgraded();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Builds the 101 response that hands the connection over to a stream.
#[must_use]
pub fn upgraded() -> ApiResponse {
    let mut response = response::empty(StatusCode::SWITCHING_PROTOCOLS);
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("tcp"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_header_has_the_stream_and_length() {
        assert_eq!(
            &frame(Channel::Stderr, b"hi\n")[..],
            b"\x02\0\0\0\0\0\0\x03hi\n"
        );
        assert_eq!(&frame(Channel::Stdout, b"")[..], b"\x01\0\0\0\0\0\0\0");
    }
}
