//! A request in progress, and the body of its response, which is streamed and never collected.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use crate::access_log::{AccessLog, Entry};
use crate::activity::Busy;
use crate::body::Polled;
use crate::quota::Permit;
use crate::unread::discard;

/// A request in progress. It is logged when it is dropped.
pub struct Exchange {
    pub entry: Entry,
    pub busy: Busy,
    pub log: Arc<AccessLog>,
    /// `None` if the client has too many requests.
    pub permit: Option<Permit>,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.log.record(&self.entry);
    }
}

/// What the client gets as the body of a response.
pub enum Content {
    /// The proxy's own text.
    Text(Option<Bytes>),
    /// A backend's response, and what to do once it is complete.
    Backend(Incoming, Option<Box<dyn FnOnce() + Send>>),
}

impl From<String> for Content {
    fn from(text: String) -> Self {
        Self::Text(Some(text.into()))
    }
}

impl Content {
    /// Reads a response that no client gets, so that its connection can be used again.
    pub async fn discard(self) {
        if let Self::Backend(body, Some(completed)) = self
            && discard(body).await
        {
            completed();
        }
    }
}

/// The body of a response to a client.
pub struct ResponseBody {
    content: Content,
    exchange: Box<Exchange>,
    has_ended: bool,
}

impl ResponseBody {
    pub fn new(content: Content, exchange: Box<Exchange>) -> Self {
        Self {
            content,
            exchange,
            has_ended: false,
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let frame = match &mut self.content {
            Content::Text(text) => text.take().map(|text| Ok(Frame::data(text))),
            Content::Backend(body, _) => {
                ready!(Pin::new(body).poll_frame(cx)).map(|it| it.map_err(io::Error::other))
            }
        };
        self.has_ended = frame.is_none();
        let data = frame.iter().flatten().filter_map(Frame::data_ref);
        self.exchange.entry.bytes += data.map(|data| data.len() as u64).sum::<u64>();
        self.exchange.busy.0.touch();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Text(text) => text.is_none(),
            Content::Backend(body, _) => self.has_ended || body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Text(text) => SizeHint::with_exact(text.as_ref().map_or(0, Bytes::len) as u64),
            Content::Backend(body, _) => body.size_hint(),
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if self.is_end_stream()
            && let Content::Backend(_, completed) = &mut self.content
            && let Some(completed) = completed.take()
        {
            completed();
        }
    }
}
