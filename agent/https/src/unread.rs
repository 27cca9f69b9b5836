//! Reads the rest of a body that is no longer wanted.
//!
//! Closing a socket with unread input resets it (RFC 9112, 9.6), and some HTTP/2 clients take a reset
//! stream for a failure. Either way, a client that is still sending would lose its response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http::header::EXPECT;
use http_body_util::{BodyExt as _, Either};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::inbox::InboxBody;
use crate::limits::{DISCARD_PAUSE, DISCARD_TIMEOUT};

/// The body of a request from an HTTP/1.1 or an HTTP/2 client.
pub type ClientBody = Either<Incoming, InboxBody>;

/// A client's body. Dropping it discards the rest.
pub struct Unread {
    /// `None` once it has ended or failed.
    body: Option<ClientBody>,
    /// Whether the client waits for "100 Continue", which hyper sends at the first read.
    is_withheld: bool,
}

impl Unread {
    pub fn new(body: ClientBody, headers: &HeaderMap) -> Self {
        Self {
            is_withheld: matches!(body, Either::Left(_)) && headers.contains_key(EXPECT),
            body: Some(body),
        }
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ()>>> {
        self.is_withheld = false;
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(body).poll_frame(cx).map_err(drop);
        if matches!(polled, Poll::Ready(None | Some(Err(())))) {
            self.body = None;
        }
        polled
    }

    pub fn has_ended(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    pub fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or(SizeHint::with_exact(0), Body::size_hint)
    }

    /// Drops the body without reading it.
    pub fn cancel(&mut self) {
        self.body = None;
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        if !self.is_withheld
            && let Some(body) = self.body.take().filter(|it| !it.is_end_stream())
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(discard(body));
        }
    }
}

/// Reads `body` for a limited time. Returns whether it has ended.
pub async fn discard(mut body: impl Body + Unpin) -> bool {
    let reading = async {
        loop {
            match timeout(DISCARD_PAUSE, body.frame()).await {
                Ok(Some(Ok(_))) => {}
                ended => return matches!(ended, Ok(None)),
            }
        }
    };
    timeout(DISCARD_TIMEOUT, reading).await == Ok(true)
}
