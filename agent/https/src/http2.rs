//! The HTTP/2 server for clients. Starts one task per request.
//!
//! It uses `h2` directly, because hyper fixes a connection's windows at its start and leaves unread
//! frames in `h2`, where each takes some 256 bytes however small it is. Here, the connection's task
//! moves them to an [`Inbox`] after every read, and [`Windows`] follows the client's needs.

mod paced;
mod response;
mod windows;

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong, RecvStream};
use http::Request;
use http::header::CONTENT_LENGTH;
use http_body_util::Either;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use self::paced::Allowance;
use self::windows::Windows;
use crate::client::Client;
use crate::filtered::Filtered;
use crate::inbox::{Inbox, InboxBody};
use crate::limits::{HEAD_MAX, STREAM_WINDOW, STREAMS_MAX, WINDOW};

/// Bytes of one upload after which the round trip is measured. The wider window then arrives before
/// TCP's slow start has filled the first.
const MEASURE_AFTER: u64 = 32 << 10;

/// A client's connection. As a future, it serves requests until the connection ends.
pub struct Connection<S> {
    h2: h2::server::Connection<Filtered<S, Allowance>, Bytes>,
    client: Arc<Client>,
    allowance: Allowance,
    inboxes: Vec<Weak<Mutex<Inbox>>>,
    windows: Windows,
    /// The ping that awaits its reply, and when it was sent.
    ping: Option<(PingPong, Instant)>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Waits for the client's preface.
    pub async fn accept(client: Arc<Client>, stream: S) -> Result<Self, h2::Error> {
        let allowance = Allowance::default();
        let handshake = Builder::new()
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEAD_MAX as u32)
            .initial_connection_window_size(WINDOW)
            .initial_window_size(STREAM_WINDOW)
            // The allowance bounds the frames that `h2` holds.
            .data_frame_budget(usize::MAX)
            .handshake(Filtered::new(stream, allowance.clone()));
        let h2 = handshake.await?;
        Ok(Self {
            h2,
            windows: Windows::new(Arc::clone(&client.shared.upload_pool)),
            client,
            allowance,
            inboxes: Vec::new(),
            ping: None,
        })
    }

    /// Refuses new requests, and ends the connection after the current ones.
    pub fn graceful_shutdown(self: Pin<&mut Self>) {
        self.get_mut().h2.graceful_shutdown();
    }

    fn start(&mut self, request: Request<RecvStream>, respond: SendResponse<Bytes>) {
        // `h2` resets a stream whose data contradicts this header.
        let length = request.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        let request = request.map(|stream| InboxBody::new(stream, length, self.windows.loan()));
        self.inboxes.push(request.body().inbox());
        let client = Arc::clone(&self.client);
        // The future has several kilobytes, which spawning would copy repeatedly.
        tokio::spawn(Box::pin(response::serve(
            client,
            request.map(Either::Right),
            respond,
        )));
    }

    /// Fills the inboxes, and widens the windows as needed.
    fn receive(&mut self, cx: &mut Context<'_>) {
        let (mut unread, mut largest) = (0_usize, 0_u64);
        self.inboxes.retain(|inbox| {
            let Some(inbox) = inbox.upgrade() else {
                return false;
            };
            let mut inbox = inbox.lock();
            inbox.fill();
            unread += inbox.unread;
            largest = largest.max(inbox.received);
            true
        });
        // `ping_pong` returns its handle only once.
        if largest >= MEASURE_AFTER
            && let Some(mut pings) = self.h2.ping_pong()
            && pings.send_ping(Ping::opaque()).is_ok()
        {
            self.ping = Some((pings, Instant::now()));
            cx.waker().wake_by_ref();
        }
        if let Some((pings, sent)) = &mut self.ping
            && pings.poll_pong(cx).is_ready()
        {
            let window = self.windows.widen_streams(sent.elapsed());
            // A client that has not acknowledged the first settings keeps its window.
            let _ = self.h2.set_initial_window_size(window);
            self.ping = None;
            cx.waker().wake_by_ref();
        }
        if let Some(window) = self.windows.widen_connection(unread, largest) {
            self.h2.set_target_window_size(window);
            cx.waker().wake_by_ref();
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Future for Connection<S> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        this.allowance.renew();
        while let Poll::Ready(accepted) = this.h2.poll_accept(cx) {
            let Some(Ok((request, respond))) = accepted else {
                return Poll::Ready(());
            };
            this.start(request, respond);
        }
        this.receive(cx);
        Poll::Pending
    }
}

impl<S> Drop for Connection<S> {
    fn drop(&mut self) {
        for inbox in self.inboxes.iter().filter_map(Weak::upgrade) {
            inbox.lock().disconnect();
        }
    }
}
