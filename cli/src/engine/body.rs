//! Request bodies and streamed response bodies for the Docker API client.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use futures::StreamExt as _;
use http::Response;
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_docker_api::decode::decode;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::Body;
use crate::failure::Result;

/// Number of chunks buffered between the connection and a blocking thread.
const QUEUE: usize = 4;
/// Maximum length of one line of a JSON stream, in bytes.
const LINE_MAX: usize = 1 << 20;

/// Returns an empty body.
pub fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

/// Returns a body that consists of `text`.
pub fn whole(text: String) -> Body {
    let text = Full::new(Bytes::from(text));
    text.map_err(|never| match never {}).boxed_unsync()
}

/// Decodes a JSON response. An empty response counts as `null`.
pub fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T> {
    let invalid = |why: String| format!("invalid JSON in the response from swarmd: {why}");
    let value = match text.trim_ascii() {
        [] => Value::Null,
        text => serde_json::from_slice(text).map_err(|error| invalid(error.to_string()))?,
    };
    let decoded = decode(value).map_err(|error| invalid(error.to_string()))?;
    Ok(decoded.value)
}

/// Streams the bytes that `write` produces on a blocking thread. An error aborts the request.
pub fn upload(
    write: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static,
) -> (Body, tokio::task::JoinHandle<io::Result<()>>) {
    let (chunks, queue) = mpsc::channel(QUEUE);
    let writing = tokio::task::spawn_blocking(move || {
        let mut sender = io::BufWriter::with_capacity(64 << 10, Sender(chunks.clone()));
        let written = write(&mut sender).and_then(|()| io::Write::flush(&mut sender));
        if let Err(error) = &written {
            let copy = io::Error::new(error.kind(), error.to_string());
            let _ = chunks.blocking_send(Err(copy));
        }
        written
    });
    let frames = ReceiverStream::new(queue).map(|chunk: io::Result<Bytes>| chunk.map(Frame::data));
    (StreamBody::new(frames).boxed_unsync(), writing)
}

struct Sender(mpsc::Sender<io::Result<Bytes>>);

impl io::Write for Sender {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(data)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adapts a response body to `io::Read`, for use on a blocking thread.
pub struct BodyReader {
    queue: mpsc::Receiver<io::Result<Bytes>>,
    now: Bytes,
}

impl BodyReader {
    /// Starts reading the response in the background.
    pub fn of(response: Response<Incoming>) -> Self {
        let (chunks, queue) = mpsc::channel(QUEUE);
        tokio::spawn(async move {
            let mut body = response.into_body();
            while let Some(frame) = body.frame().await {
                let chunk = frame.map(|frame| frame.into_data().unwrap_or_default());
                let failed = chunk.is_err();
                let sent = chunks.send(chunk.map_err(io::Error::other)).await;
                if failed || sent.is_err() {
                    return;
                }
            }
        });
        Self {
            queue,
            now: Bytes::new(),
        }
    }
}

impl io::Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.now.is_empty() {
            match self.queue.blocking_recv() {
                Some(chunk) => self.now = chunk?,
                None => return Ok(0),
            }
        }
        let length = buffer.len().min(self.now.len());
        self.now.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// A reader for a response of newline-delimited JSON.
pub struct JsonLines {
    body: Incoming,
    read: BytesMut,
}

impl JsonLines {
    /// Wraps the body of a response.
    pub fn of(response: Response<Incoming>) -> Self {
        Self {
            body: response.into_body(),
            read: BytesMut::new(),
        }
    }

    /// Returns the next value; `None` at the end of the response.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line = self.read.split_to(end + 1);
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }
                return parse(&line).map(Some);
            }
            if self.read.len() > LINE_MAX {
                return Err("a line in the response from swarmd exceeds the limit of 1 MiB".into());
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    self.read.extend_from_slice(&data);
                }
                Some(Err(error)) => {
                    return Err(format!("cannot read the response from swarmd: {error}").into());
                }
                None if self.read.is_empty() => return Ok(None),
                None => self.read.extend_from_slice(b"\n"),
            }
        }
    }
}
