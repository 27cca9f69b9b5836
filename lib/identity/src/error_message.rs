//! Masks and bounds the message of every gRPC error that a server sends.
//!
//! The message is an HTTP/2 header. A client resets a stream whose headers exceed its limit, which
//! is 8 KiB in most gRPC libraries, and then reports a lost connection instead of the error.

use http::{HeaderMap, HeaderValue};
use http_body_util::BodyExt as _;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};
use tonic::body::Body;

const HEADER: &str = "grpc-message";
/// Maximum size of a message in bytes, after percent-encoding.
const ENCODED_MAX: usize = 6 << 10;
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
const ELLIPSIS: &str = " [...] ";

/// Rewrites the message in the response's headers, or in the trailers that end its stream.
pub(crate) fn screen(mut response: http::Response<Body>) -> http::Response<Body> {
    rewrite(response.headers_mut());
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                rewrite(trailers);
            }
            frame
        }))
    })
}

fn rewrite(headers: &mut HeaderMap) {
    let Some(value) = headers.get_mut(HEADER) else {
        return;
    };
    let message = percent_decode(value.as_bytes()).decode_utf8_lossy();
    let encoded = encode(&swarm_text::secrets::mask(&message));
    *value = HeaderValue::try_from(encoded).unwrap_or(HeaderValue::from_static(""));
}

/// Percent-encodes a message. A long one keeps its start and its end, which has the remedy.
fn encode(message: &str) -> String {
    let encoded = |text| utf8_percent_encode(text, ESCAPED).to_string();
    let whole = encoded(message);
    if whole.len() <= ENCODED_MAX {
        return whole;
    }
    // Encoding at most triples the size.
    let kept = (ENCODED_MAX - ELLIPSIS.len()) / 3 / 2;
    let start = &message[..message.floor_char_boundary(kept)];
    let end = &message[message.ceil_char_boundary(message.len() - kept)..];
    encoded(start) + ELLIPSIS + &encoded(end)
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};
    use tonic::Status;

    use super::{Body, ENCODED_MAX, HEADER, HeaderMap, screen};

    #[tokio::test]
    async fn a_long_message_keeps_its_ends_in_headers_and_in_trailers() {
        let message = format!("100% of //a:b@c {}: retry", "é".repeat(20_000));
        let mut trailers = HeaderMap::new();
        let status = Status::invalid_argument(message);
        status.add_header(&mut trailers).unwrap();
        let stream = Full::<bytes::Bytes>::from("data").with_trailers(async { Some(Ok(trailers)) });
        let stream = screen(http::Response::new(Body::new(stream)));
        let stream = stream.into_body().collect().await.unwrap();
        let unary = screen(status.into_http());
        for headers in [unary.headers(), stream.trailers().unwrap()] {
            assert!(headers[HEADER].len() <= ENCODED_MAX);
            let status = Status::from_header_map(headers).unwrap();
            assert!(status.message().starts_with("100% of //********@c é"));
            assert!(status.message().ends_with("é: retry"));
        }
    }
}
