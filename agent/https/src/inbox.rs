//! The part of an HTTP/2 upload that its backend has not read yet.
//!
//! Small frames are joined, so that memory depends on the bytes and not on the number of frames. The
//! client gets its credit back only when the backend reads.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream};
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

/// Size in bytes from which a chunk takes no further frame.
const CHUNK: usize = 8 << 10;

/// The end of an upload: its trailers, or why it broke off.
type End = Result<Option<HeaderMap>, Reason>;

pub struct Inbox {
    stream: RecvStream,
    chunks: VecDeque<Vec<u8>>,
    /// The bytes in `chunks`.
    pub unread: usize,
    /// The bytes since the start of the request.
    pub received: u64,
    end: Option<End>,
    reader: Option<Waker>,
}

impl Inbox {
    /// Takes the frames that have arrived. The connection calls it after each of its turns.
    pub fn fill(&mut self) {
        if self.end.is_none()
            && let Poll::Ready(end) = self.take_frames()
        {
            self.end = Some(end.map_err(|error| error.reason().unwrap_or(Reason::CANCEL)));
        }
        self.notify();
    }

    /// Fails the upload, unless it is complete.
    pub fn disconnect(&mut self) {
        self.fill();
        self.end.get_or_insert(Err(Reason::CANCEL));
        self.notify();
    }

    fn notify(&mut self) {
        if (self.unread > 0 || self.end.is_some())
            && let Some(reader) = self.reader.take()
        {
            reader.wake();
        }
    }

    fn take_frames(&mut self) -> Poll<Result<Option<HeaderMap>, h2::Error>> {
        let cx = &mut Context::from_waker(Waker::noop());
        while let Some(data) = ready!(self.stream.poll_data(cx)) {
            self.push(&data?);
        }
        self.stream.poll_trailers(cx)
    }

    /// Copies `data`, which would otherwise keep the whole read buffer alive.
    fn push(&mut self, data: &[u8]) {
        self.unread += data.len();
        self.received += data.len() as u64;
        if let Some(last) = self.chunks.back_mut().filter(|last| last.len() < CHUNK) {
            last.extend_from_slice(data);
            if last.len() >= CHUNK {
                last.shrink_to_fit();
            }
        } else if !data.is_empty() {
            self.chunks.push_back(data.to_vec());
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        let _ = self.stream.flow_control().release_capacity(self.unread);
    }
}

/// The reading end of an [`Inbox`], which it owns.
pub struct InboxBody {
    inbox: Arc<Mutex<Inbox>>,
    /// The bytes still to be read, if the request has declared its length.
    left: Option<u64>,
    _loan: Arc<dyn Send + Sync>,
}

impl InboxBody {
    /// Holds `loan` for as long as the data.
    pub fn new(stream: RecvStream, length: Option<u64>, loan: Arc<dyn Send + Sync>) -> Self {
        let inbox = Inbox {
            end: stream.is_end_stream().then_some(Ok(None)),
            stream,
            chunks: VecDeque::new(),
            unread: 0,
            received: 0,
            reader: None,
        };
        Self {
            inbox: Arc::new(Mutex::new(inbox)),
            left: length,
            _loan: loan,
        }
    }

    pub fn inbox(&self) -> Weak<Mutex<Inbox>> {
        Arc::downgrade(&self.inbox)
    }
}

impl Body for InboxBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let this = self.get_mut();
        let mut inbox = this.inbox.lock();
        if let Some(chunk) = inbox.chunks.pop_front() {
            inbox.unread -= chunk.len();
            let _ = inbox.stream.flow_control().release_capacity(chunk.len());
            this.left = this.left.map(|it| it.saturating_sub(chunk.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from(chunk)))));
        }
        match &mut inbox.end {
            Some(Ok(trailers)) => Poll::Ready(trailers.take().map(Frame::trailers).map(Ok)),
            Some(Err(reason)) => Poll::Ready(Some(Err(h2::Error::from(*reason)))),
            None => {
                inbox.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let inbox = self.inbox.lock();
        inbox.unread == 0 && matches!(inbox.end, Some(Ok(None)))
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}
