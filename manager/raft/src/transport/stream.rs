//! Sends entries and heartbeats over one long-lived gRPC stream per follower and lane.
//!
//! A unary call costs both sides its headers, its trailers and a task. A stream is opened only after
//! the follower has said in a unary response that it accepts one. Whenever there is none, as
//! after an error, requests are unary.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::v1::RaftMessage;
use swarm_proto::v1::raft_client::RaftClient;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

/// Maximum number of requests on one stream that have no response yet.
pub(crate) const IN_FLIGHT_MAX: usize = 256;

/// The requests that await their responses, by number.
#[derive(Default)]
struct Awaited {
    last: u64,
    responses: HashMap<u64, oneshot::Sender<Result<RaftMessage, Status>>>,
}

/// A stream of append requests to one follower. Clones share it.
#[derive(Clone)]
pub(super) struct AppendStream {
    requests: mpsc::Sender<RaftMessage>,
    awaited: Arc<Mutex<Awaited>>,
    closed: CancellationToken,
}

impl AppendStream {
    /// Opens a stream. It ends at the first error, when it is closed, or with its last clone.
    pub(super) fn open(mut client: RaftClient<Channel>) -> Self {
        let (requests, mut queued) = mpsc::channel(IN_FLIGHT_MAX);
        let stream = Self {
            requests,
            awaited: Arc::default(),
            closed: CancellationToken::new(),
        };
        let (awaited, closed) = (Arc::clone(&stream.awaited), stream.closed.clone());
        drop(tokio::spawn(async move {
            // A closed stream sends nothing more, like a unary call that was cancelled.
            let is_closed = closed.clone();
            let outgoing = futures::stream::poll_fn(move |context| {
                queued
                    .poll_recv(context)
                    .map(|request| request.filter(|_| !is_closed.is_cancelled()))
            });
            let receive = async {
                let mut responses = client.append_stream(outgoing).await?.into_inner();
                while let Some(response) = responses.message().await? {
                    if let Some(caller) = awaited.lock().responses.remove(&response.number) {
                        drop(caller.send(Ok(response)));
                    }
                }
                Ok(())
            };
            let ended: Option<Result<(), Status>> = closed.run_until_cancelled(receive).await;
            closed.cancel();
            let error = ended.and_then(Result::err).unwrap_or_else(has_ended);
            for (_, caller) in awaited.lock().responses.drain() {
                drop(caller.send(Err(error.clone())));
            }
        }));
        stream
    }

    pub(super) fn is_open(&self) -> bool {
        !self.closed.is_cancelled()
    }

    /// Ends the stream, and fails the requests in flight.
    pub(super) fn close(&self) {
        self.closed.cancel();
    }

    /// Sends a request and waits for its response.
    pub(super) async fn call(&self, mut request: RaftMessage) -> Result<RaftMessage, Status> {
        let (caller, response) = oneshot::channel();
        {
            // The stream's task takes this lock after it has closed the stream, so no request is
            // left waiting.
            let mut awaited = self.awaited.lock();
            awaited.last += 1;
            request.number = awaited.last;
            let number = request.number;
            let has_room = awaited.responses.len() < IN_FLIGHT_MAX;
            if !self.is_open() || !has_room || self.requests.try_send(request).is_err() {
                self.close();
                return Err(has_ended());
            }
            awaited.responses.insert(number, caller);
        }
        response.await.map_err(|_| has_ended())?
    }
}

fn has_ended() -> Status {
    Status::aborted("the stream to the follower has ended")
}
