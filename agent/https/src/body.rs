//! The body of a request, which is streamed. Only the start of a gRPC call is kept, for a retry.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use crate::activity::Activity;
use crate::headers::Kind;
use crate::limits::{REPLAY_MAX, UPLOAD_TIMEOUT};
use crate::unread::Unread;

pub type Polled = Poll<Option<io::Result<Frame<Bytes>>>>;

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
    /// What an earlier attempt has taken from `body`, and this one must send first.
    replay: Option<Bytes>,
    recording: Option<Recording>,
}

/// The bytes sent so far, and where the body goes when its connection drops it.
struct Recording {
    sent: Vec<u8>,
    owner: oneshot::Sender<RequestBody>,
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
            replay: None,
            recording: None,
        };
        (Self(Some(Box::new(uploading))), Some(state))
    }

    /// Returns a receiver that gets this body, rewound, when it is dropped. The receiver fails if
    /// the body has sent trailers or more than [`REPLAY_MAX`].
    pub fn record(&mut self) -> oneshot::Receiver<Self> {
        let ((owner, rewound), sent) = (oneshot::channel(), Vec::new());
        match &mut self.0 {
            Some(uploading) => uploading.recording = Some(Recording { sent, owner }),
            None => drop(owner.send(Self(None))),
        }
        rewound
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(mut uploading) = self.0.take()
            && let Some(Recording { sent, owner }) = uploading.recording.take()
        {
            if !sent.is_empty() {
                uploading.replay = Some(sent.into());
            }
            let _ = owner.send(Self(Some(uploading)));
        }
    }
}

impl Recording {
    /// Adds a frame. Returns `None` if a retry is no longer possible or wanted.
    fn with(mut self, frame: &io::Result<Frame<Bytes>>) -> Option<Self> {
        let data = frame.as_ref().ok()?.data_ref()?;
        if self.owner.is_closed() || self.sent.len() + data.len() > REPLAY_MAX {
            return None;
        }
        self.sent.reserve_exact(data.len());
        self.sent.extend_from_slice(data);
        Some(self)
    }
}

impl Uploading {
    fn fail(&self, status: StatusCode) -> Polled {
        *self.state.lock() = Upload::Failed(status);
        Poll::Ready(Some(Err(io::Error::other(status.to_string()))))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Polled {
        let frame = match self.replay.take() {
            Some(data) => Some(Ok(Frame::data(data))),
            None => ready!(self.poll_client(cx)),
        };
        if let Some(frame) = &frame {
            self.recording = self.recording.take().and_then(|it| it.with(frame));
        }
        Poll::Ready(frame)
    }

    fn poll_client(&mut self, cx: &mut Context<'_>) -> Polled {
        let mut frame = match self.body.poll_frame(cx) {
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
        // A gRPC request has no trailers, and a server could take them for headers of the proxy.
        if self.kind == Kind::Grpc
            && let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut)
        {
            trailers.clear();
        }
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
        *self.state.lock() = if frame.is_none() || self.body.has_ended() {
            Upload::Complete(Instant::now())
        } else {
            Upload::Running(Instant::now())
        };
        Poll::Ready(frame.map(Ok))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        self.0
            .as_mut()
            .map_or(Poll::Ready(None), |uploading| uploading.poll(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|it| it.replay.is_none() && it.body.has_ended())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            None => SizeHint::with_exact(0),
            Some(uploading) if uploading.replay.is_some() => SizeHint::default(),
            Some(uploading) => uploading.body.size_hint(),
        }
    }
}
