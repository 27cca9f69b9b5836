//! Sends the response to one HTTP/2 request, as fast as the client reads it.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::{CONTENT_LENGTH, DATE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;
use parking_lot::Mutex;

use crate::client::Client;
use crate::exchange::ResponseBody;
use crate::limits::HINTS_MAX;
use crate::unread::ClientBody;
use crate::{headers, request};

/// Handles `request`, until its response is complete or the client cancels it.
pub async fn serve(
    client: Arc<Client>,
    mut request: Request<ClientBody>,
    respond: SendResponse<Bytes>,
) {
    let (is_head, respond) = (
        request.method() == Method::HEAD,
        Arc::new(Mutex::new(respond)),
    );
    pass_on_hints(&mut request, &respond);
    let handled = tokio::select! {
        biased;
        handled = request::handle(client, request) => handled,
        _ = poll_fn(|cx| respond.lock().poll_reset(cx)) => return,
    };
    let Ok(response) = handled;
    let (mut head, mut body) = response.into_parts();
    if let Some(reason) = head.extensions.get::<Reason>() {
        return respond.lock().send_reset(*reason);
    }
    if !head.headers.contains_key(DATE)
        && let Ok(now) = DateTimePrinter::new().timestamp_to_rfc9110_string(&Timestamp::now())
        && let Ok(now) = HeaderValue::try_from(now)
    {
        head.headers.insert(DATE, now);
    }
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        head.headers
            .entry(CONTENT_LENGTH)
            .or_insert(HeaderValue::from(length));
    }
    let is_empty = is_head || body.is_end_stream();
    let sent = respond
        .lock()
        .send_response(Response::from_parts(head, ()), is_empty);
    let Ok(mut stream) = sent else {
        respond.lock().send_reset(Reason::INTERNAL_ERROR);
        return;
    };
    if !is_empty && let Err(error) = send_body(&mut body, &mut stream).await {
        stream.send_reset(error.reason().unwrap_or(Reason::INTERNAL_ERROR));
    }
}

/// Makes the backend's connection send its Early Hints (RFC 8297) to the client.
fn pass_on_hints(request: &mut Request<ClientBody>, respond: &Arc<Mutex<SendResponse<Bytes>>>) {
    let (respond, count) = (Arc::downgrade(respond), AtomicUsize::new(0));
    hyper::ext::on_informational(request, move |received| {
        if received.status() == StatusCode::EARLY_HINTS
            && count.fetch_add(1, Ordering::Relaxed) < HINTS_MAX
            && let Some(respond) = respond.upgrade()
        {
            let mut hints = Response::new(());
            *hints.status_mut() = received.status();
            hints.headers_mut().clone_from(received.headers());
            headers::remove_hop_by_hop(hints.headers_mut());
            let _ = respond.lock().send_informational(hints);
        }
    });
}

async fn send_body(
    body: &mut ResponseBody,
    stream: &mut SendStream<Bytes>,
) -> Result<(), h2::Error> {
    loop {
        let frame = tokio::select! {
            biased;
            _ = poll_fn(|cx| stream.poll_reset(cx)) => return Ok(()),
            frame = body.frame() => frame,
        };
        let Some(frame) = frame else {
            return stream.send_data(Bytes::new(), true);
        };
        let data = match frame.map_err(|error| reason_of(&error))?.into_data() {
            Ok(data) => data,
            Err(frame) => return stream.send_trailers(frame.into_trailers().unwrap_or_default()),
        };
        // One byte of capacity shows that the earlier data fits into the window and the send buffer.
        stream.reserve_capacity(data.len().min(1));
        while !data.is_empty() && stream.capacity() == 0 {
            let capacity = poll_fn(|cx| stream.poll_capacity(cx)).await;
            capacity.ok_or(Reason::CANCEL)??;
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

/// Returns the code with which a gRPC backend has reset its stream, or else `INTERNAL_ERROR`.
fn reason_of(error: &(dyn std::error::Error + 'static)) -> Reason {
    std::iter::successors(Some(error), |&error| error.source())
        .find_map(|error| error.downcast_ref::<h2::Error>()?.reason())
        .unwrap_or(Reason::INTERNAL_ERROR)
}
