//! The server side of a WebSocket (RFC 6455), presented as a byte stream for `attach/ws`.
//!
//! Message boundaries have no meaning on that stream, so payloads are relayed as they arrive and a
//! frame of any length needs only a small buffer.

#[cfg(feature = "testing")]
pub mod fuzzing;

use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Mutex;

use crate::hijack::{self, Io};
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult};
use crate::version::ApiVersion;

/// The constant that the handshake appends to the client's key.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// First API version whose output is sent in binary frames rather than text frames.
const BINARY_SINCE: ApiVersion = ApiVersion(1, 28);
/// Maximum bytes relayed at once. It fits the 16-bit length of a frame.
const CHUNK_MAX: usize = 32 << 10;
/// Maximum payload length that fits in a frame's second byte, and that a control frame may have.
const SHORT_MAX: u8 = 125;

/// The bit that marks the last frame of a message in the first byte, and a masked payload in the
/// second.
const FLAG: u8 = 0x80;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// The payload of a close frame for a normal closure.
const NORMAL_CLOSURE: [u8; 2] = 1000_u16.to_be_bytes();

/// Completes the handshake, and passes the connection's payload stream to `session`.
///
/// # Errors
/// Fails if the request is not a WebSocket handshake.
pub fn stream<F>(
    mut req: ApiRequest,
    session: impl FnOnce(Box<dyn Io>) -> F + Send + 'static,
) -> ApiResult
where
    F: Future<Output = ()> + Send + 'static,
{
    let (Some(upgrade), Some(key)) = (req.upgrade.take(), req.headers.get(SEC_WEBSOCKET_KEY))
    else {
        return Err(ApiError::bad_request(
            "not a WebSocket handshake: send the headers Upgrade and Sec-WebSocket-Key",
        ));
    };
    let accept = HeaderValue::from_str(&accept_key(key.as_bytes()));
    let accept = accept.map_err(|error| ApiError::internal(error.to_string()))?;
    let opcode = if req.version < BINARY_SINCE {
        TEXT
    } else {
        BINARY
    };
    tokio::spawn(async move {
        let Ok(connection) = upgrade.await else {
            return;
        };
        let (ours, theirs) = tokio::io::duplex(CHUNK_MAX);
        // The session ends with the connection, even if the container has no output.
        let serving = async {
            session(Box::new(theirs)).await;
            std::future::pending().await
        };
        let ended = tokio::select! {
            ended = relay(TokioIo::new(connection), ours, opcode) => ended,
            never = serving => never,
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a WebSocket connection was interrupted");
        }
    });
    let mut response = hijack::upgraded();
    let headers = response.headers_mut();
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    Ok(response)
}

fn accept_key(key: &[u8]) -> String {
    STANDARD.encode(digest(
        &SHA1_FOR_LEGACY_USE_ONLY,
        &[key, KEY_SUFFIX].concat(),
    ))
}

/// Translates between the client's frames and the session's bytes until either side closes.
async fn relay(client: impl Io, session: impl Io, opcode: u8) -> io::Result<()> {
    let (mut frames, writer) = tokio::io::split(client);
    let (mut output, mut input) = tokio::io::split(session);
    let writer = Mutex::new(writer);
    let sending = async {
        let mut chunk = vec![0; CHUNK_MAX];
        while let length @ 1.. = output.read(&mut chunk).await? {
            send(&writer, opcode, &chunk[..length]).await?;
        }
        send(&writer, CLOSE, &NORMAL_CLOSURE).await
    };
    let receiving = async {
        while receive(&mut frames, &mut input, &writer).await? {}
        send(&writer, CLOSE, &NORMAL_CLOSURE).await
    };
    tokio::select! {
        ended = sending => ended,
        ended = receiving => ended,
    }
}

/// Writes one frame.
async fn send(writer: &Mutex<impl AsyncWrite + Unpin>, opcode: u8, data: &[u8]) -> io::Result<()> {
    let mut frame = vec![FLAG | opcode];
    match u16::try_from(data.len())
        .map_err(io::Error::other)?
        .to_be_bytes()
    {
        [0, short @ ..=SHORT_MAX] => frame.push(short),
        [high, low] => frame.extend([126, high, low]),
    }
    frame.extend(data);
    let mut writer = writer.lock().await;
    writer.write_all(&frame).await?;
    writer.flush().await
}

/// Reads one frame and writes its payload to `input`. Returns false if it is a close frame.
async fn receive(
    frames: &mut (impl AsyncRead + Unpin),
    input: &mut (impl AsyncWrite + Unpin),
    writer: &Mutex<impl AsyncWrite + Unpin>,
) -> io::Result<bool> {
    let (opcode, second) = (frames.read_u8().await? & 0x0f, frames.read_u8().await?);
    let mut left = match second & !FLAG {
        126 => frames.read_u16().await?.into(),
        127 => frames.read_u64().await?,
        short => u64::from(short),
    };
    let is_data = matches!(opcode, CONTINUATION | TEXT | BINARY);
    let is_control = matches!(opcode, CLOSE | PING | PONG) && left <= SHORT_MAX.into();
    if second & FLAG == 0 || !(is_data || is_control) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "invalid WebSocket frame",
        ));
    }
    let mask = frames.read_u32().await?.to_be_bytes();
    loop {
        // `CHUNK_MAX` is a multiple of the mask's length, so each chunk starts at its first byte.
        let mut chunk =
            vec![0; usize::try_from(left).map_or(CHUNK_MAX, |left| left.min(CHUNK_MAX))];
        frames.read_exact(&mut chunk).await?;
        left -= chunk.len() as u64;
        for (at, byte) in chunk.iter_mut().enumerate() {
            *byte ^= mask[at % mask.len()];
        }
        match opcode {
            PING => send(writer, PONG, &chunk).await?,
            // A session that has ended takes no input, but its last output must still be sent.
            _ if is_data => _ = input.write_all(&chunk).await,
            _ => {}
        }
        if left == 0 {
            return Ok(opcode != CLOSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_accept_key_matches_the_example_in_the_rfc() {
        let accept = accept_key(b"dGhlIHNhbXBsZSBub25jZQ==");
        assert_eq!(accept, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[tokio::test]
    async fn payloads_are_relayed_and_pings_are_answered() {
        let (mut client, connection) = tokio::io::duplex(1024);
        let (mut session, ours) = tokio::io::duplex(1024);
        let relaying = tokio::spawn(relay(connection, ours, BINARY));
        let ping_and_text = b"\x89\x81\0\0\0\0p\x81\x82\x01\x02\0\0ik";
        client.write_all(ping_and_text).await.unwrap();
        let mut typed = [0; 2];
        session.read_exact(&mut typed).await.unwrap();
        assert_eq!(&typed, b"hi");
        session.write_all(&[7; 126]).await.unwrap();
        drop(session);
        let mut sent = Vec::new();
        client.read_to_end(&mut sent).await.unwrap();
        let expected = [
            &b"\x8a\x01p\x82\x7e\0\x7e"[..],
            &[7; 126],
            b"\x88\x02\x03\xe8",
        ];
        assert_eq!(sent, expected.concat());
        relaying.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn an_unmasked_frame_or_a_long_ping_ends_the_connection() {
        for frame in [&b"\x81\x01a"[..], b"\x89\xfe\x01\0"] {
            let (mut client, connection) = tokio::io::duplex(1024);
            let (_session, ours) = tokio::io::duplex(1024);
            client.write_all(frame).await.unwrap();
            let error = relay(connection, ours, BINARY).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
