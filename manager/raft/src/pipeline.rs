//! Sends entries to a distant follower without waiting for the responses to earlier messages.
//!
//! Otherwise a write would wait up to one more round trip, behind other entries or behind the
//! commit notification of the previous write. On a LAN one message is in flight at a time, which
//! makes batches larger.

mod commit_notices;

use std::collections::VecDeque;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesOrdered};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

use crate::log_database::entry_size;
use crate::types::{LogId, TypeConfig};

/// Maximum number of messages in flight to one follower.
const MESSAGES_MAX: usize = 64;
/// Bytes in flight to one follower from which no further message is sent.
const BYTES_MAX: usize = 1 << 20;

pub(crate) type Append = AppendEntriesRequest<TypeConfig>;
pub(crate) type Appended = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The connection to a follower.
pub(crate) trait Follower: Send + 'static {
    /// Sends a message. `bytes` includes the messages ahead of it, which exist if `is_pipelined`.
    fn append(
        &self,
        request: Append,
        bytes: usize,
        is_pipelined: bool,
    ) -> BoxFuture<'static, Appended>;

    /// Waits until there are entries after `sent` that should not wait for the responses.
    fn needs_more(&self, sent: Option<LogId>) -> BoxFuture<'static, ()>;
}

/// A message in flight.
struct Sent {
    last: Option<LogId>,
    bytes: usize,
    is_pipelined: bool,
}

struct Pipeline<F> {
    follower: F,
    requests: BoxStream<'static, Append>,
    has_requests: bool,
    sent: VecDeque<Sent>,
    responses: FuturesOrdered<BoxFuture<'static, Appended>>,
}

/// Sends the requests, and returns the acknowledgements in order. If the stream ends early,
/// openraft starts another one after the last acknowledged entry.
pub(crate) fn replicate(
    follower: impl Follower,
    requests: BoxStream<'static, Append>,
) -> BoxStream<'static, Appended> {
    let pipeline = Pipeline {
        follower,
        requests: commit_notices::thinned(requests),
        has_requests: true,
        sent: VecDeque::new(),
        responses: FuturesOrdered::new(),
    };
    Box::pin(futures::stream::unfold(
        pipeline,
        |mut pipeline| async move {
            let acknowledgement = pipeline.next_acknowledgement().await?;
            Some((acknowledgement, pipeline))
        },
    ))
}

impl<F: Follower> Pipeline<F> {
    async fn next_acknowledgement(&mut self) -> Option<Appended> {
        let response = self.next_response().await?;
        let sent = self.sent.pop_front()?;
        match &response {
            Ok(Ok(matching)) if *matching == sent.last => {}
            // The message may have overtaken the one before. To openraft, a conflict would mean
            // that the follower has lost acknowledged entries.
            Ok(Err(AppendError::Conflict { .. })) if sent.is_pipelined => return None,
            _ => {
                self.has_requests = false;
                self.responses = FuturesOrdered::new();
            }
        }
        Some(response)
    }

    /// Sends requests until the oldest one in flight has its response.
    async fn next_response(&mut self) -> Option<Appended> {
        loop {
            let has_room = self.sent.len() < MESSAGES_MAX && self.bytes() < BYTES_MAX;
            let may_send = self.has_requests && has_room;
            // A mere commit notification waits for the responses, which may commit more.
            let turn = self
                .sent
                .back()
                .map(|sent| self.follower.needs_more(sent.last));
            let requests = &mut self.requests;
            let next = async move {
                if let Some(turn) = turn {
                    turn.await;
                }
                requests.next().await
            };
            let request = tokio::select! {
                biased;
                Some(response) = self.responses.next() => return Some(response),
                request = next, if may_send => request,
                else => return None,
            };
            match request {
                Some(request) => self.send(request),
                None => self.has_requests = false,
            }
        }
    }

    fn send(&mut self, request: Append) {
        let is_pipelined = !self.sent.is_empty();
        self.sent.push_back(Sent {
            last: request.last_log_id(),
            bytes: request.entries.iter().map(entry_size).sum(),
            is_pipelined,
        });
        let response = self.follower.append(request, self.bytes(), is_pipelined);
        self.responses.push_back(response);
    }

    fn bytes(&self) -> usize {
        self.sent.iter().map(|sent| sent.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::types::Vote;

    type Responder = oneshot::Sender<AppendResult<TypeConfig>>;

    struct Distant(mpsc::Sender<Responder>);

    impl Follower for Distant {
        fn append(&self, _: Append, _: usize, _: bool) -> BoxFuture<'static, Appended> {
            let (responder, response) = oneshot::channel();
            assert!(self.0.try_send(responder).is_ok());
            Box::pin(async move { Ok(response.await.unwrap()) })
        }

        fn needs_more(&self, _: Option<LogId>) -> BoxFuture<'static, ()> {
            Box::pin(async {})
        }
    }

    /// Sends two requests that end at the same entry, and responds to the first.
    fn with_one_of_two_responses() -> (BoxStream<'static, Appended>, Responder) {
        let request = Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let (sender, mut in_flight) = mpsc::channel(2);
        let requests = futures::stream::iter([request.clone(), request]);
        let mut stream = replicate(Distant(sender), Box::pin(requests));
        assert!(stream.next().now_or_never().is_none());
        let [first, second] = [(); 2].map(|()| in_flight.try_recv().unwrap());
        assert!(first.send(Ok(None)).is_ok());
        (stream, second)
    }

    #[tokio::test]
    async fn each_request_is_acknowledged_by_its_own_response() {
        let (mut stream, second) = with_one_of_two_responses();
        assert!(matches!(stream.next().await, Some(Ok(Ok(None)))));
        assert!(stream.next().now_or_never().is_none());
        assert!(second.send(Ok(None)).is_ok());
        assert!(matches!(stream.next().await, Some(Ok(Ok(None)))));
        assert!(stream.next().await.is_none());
    }

    #[tokio::test]
    async fn a_message_that_overtook_another_reports_no_conflict() {
        let (mut stream, second) = with_one_of_two_responses();
        let log_id = openraft::testing::log_id::<TypeConfig>(1, 0, 1);
        assert!(
            second
                .send(Err(AppendError::Conflict { log_id, hint: None }))
                .is_ok()
        );
        assert!(matches!(stream.next().await, Some(Ok(Ok(None)))));
        assert!(stream.next().await.is_none());
    }
}
