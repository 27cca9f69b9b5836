//! The bodies that pass through the proxy. They are streamed, never collected.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep};

use crate::access_log::{AccessLog, Entry};
use crate::activity::{Activity, Busy};
use crate::headers::Kind;
use crate::limits::UPLOAD_TIMEOUT;
use crate::quota::Permit;
use crate::unread::{Unread, discard};

type Polled = Poll<Option<io::Result<Frame<Bytes>>>>;

/// How far the body of a request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upload {
    /// Data last arrived at this time.
    Running(Instant),
    /// It ended at this time.
    Complete(Instant),
    /// The client broke it off, or exceeded a limit.
    Failed(StatusCode),
}

/// The body of a request to a backend. The default value is empty.
#[derive(Default)]
pub struct RequestBody(Option<Box<Uploading>>);

struct Uploading {
    body: Unread,
    state: Arc<Mutex<Upload>>,
    activity: Arc<Activity>,
    /// The bytes that may still come; `None` if there is no limit.
    left: Option<u64>,
    kind: Kind,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    /// Also returns the state of the upload, unless the body is empty.
    pub fn new(
        body: Unread,
        max: Option<u64>,
        kind: Kind,
        activity: &Arc<Activity>,
    ) -> (Self, Option<Arc<Mutex<Upload>>>) {
        if body.has_ended() {
            return (Self(None), None);
        }
        let state = Arc::new(Mutex::new(Upload::Running(Instant::now())));
        let uploading = Uploading {
            body,
            state: Arc::clone(&state),
            activity: Arc::clone(activity),
            left: max,
            kind,
            stalled: None,
        };
        (Self(Some(Box::new(uploading))), Some(state))
    }
}

impl Uploading {
    fn fail(&self, status: StatusCode) -> Polled {
        *self.state.lock() = Upload::Failed(status);
        Poll::Ready(Some(Err(io::Error::other(status.to_string()))))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Polled {
        let frame = match self.body.poll_frame(cx) {
            Poll::Ready(Some(Err(()))) => return self.fail(StatusCode::BAD_REQUEST),
            Poll::Ready(frame) => frame.and_then(Result::ok),
            Poll::Pending if self.kind == Kind::Grpc => return Poll::Pending,
            Poll::Pending => {
                let timer = || Box::pin(sleep(UPLOAD_TIMEOUT));
                ready!(self.stalled.get_or_insert_with(timer).as_mut().poll(cx));
                self.body.cancel();
                return self.fail(StatusCode::REQUEST_TIMEOUT);
            }
        };
        self.stalled = None;
        self.activity.touch();
        let size = frame
            .as_ref()
            .and_then(Frame::data_ref)
            .map_or(0, Bytes::len);
        self.left = match self.left.map(|left| left.checked_sub(size as u64)) {
            Some(None) => return self.fail(StatusCode::PAYLOAD_TOO_LARGE),
            left => left.flatten(),
        };
        *self.state.lock() = match frame.is_none() || self.body.has_ended() {
            true => Upload::Complete(Instant::now()),
            false => Upload::Running(Instant::now()),
        };
        Poll::Ready(frame.map(Ok))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        (self.0.as_mut()).map_or(Poll::Ready(None), |uploading| uploading.poll(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|it| it.body.has_ended())
    }

    fn size_hint(&self) -> SizeHint {
        (self.0.as_ref()).map_or(SizeHint::with_exact(0), |it| it.body.size_hint())
    }
}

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
