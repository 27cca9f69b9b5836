//! `NodeLocal.PortForward`: relays between a gRPC stream and a TCP port inside a task's sandbox.
//! The client names a task and a port, never an address.

use std::io;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use swarm_identity::Principal;
use swarm_network::{Connection, Families};
use swarm_proto::v1::{PortForwardRequest, PortForwardResponse};
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;
use tonic::{Status, Streaming};

use crate::node::Node;

/// Timeout for connecting within the sandbox, which waits only if the task's accept queue is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum bytes per message.
const CHUNK: usize = 64 << 10;
/// Number of messages that are buffered for a slow client.
const QUEUE: usize = 2;

type Requests = stream::BoxStream<'static, Result<PortForwardRequest, Status>>;
type Reply = Result<PortForwardResponse, Status>;

/// Connects to the port that the first request names. The relay ends when the receiver is dropped.
pub async fn open(
    node: &Node,
    caller: &Principal,
    mut requests: Streaming<PortForwardRequest>,
) -> Result<mpsc::Receiver<Reply>, Status> {
    let first = requests.message().await?.unwrap_or_default();
    let (Ok(port), false) = (u16::try_from(first.port), first.task.is_empty()) else {
        return Err(Status::invalid_argument(
            "the first message of a port-forward stream must specify a task and a port up to 65535",
        ));
    };
    let owner = node.sandbox_owner(&first.task).await?;
    let (client, replies) = mpsc::channel(QUEUE);
    if port == 0 {
        return Ok(replies);
    }
    caller.log(&format!("port-forward to port {port} of task {owner}"));
    let dataplane = node.dataplane();
    let connect = dataplane.connect(&owner, port, Families::BothWithLoopback);
    let connection = tokio::time::timeout(CONNECT_TIMEOUT, connect).await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|error| {
            Status::failed_precondition(format!(
                "cannot connect to port {port} of task {owner}: {error}: check that it listens on that TCP port"
            ))
        })?;
    let requests = stream::iter([Ok(first)]).chain(requests).boxed();
    tokio::spawn(relay(connection, requests, client));
    Ok(replies)
}

/// Copies both ways until both sides have finished, or one has failed.
async fn relay(connection: Box<dyn Connection>, requests: Requests, client: mpsc::Sender<Reply>) {
    let (reader, writer) = tokio::io::split(connection);
    let both = futures::future::try_join(
        upload(requests, writer).boxed(),
        download(reader, &client).boxed(),
    );
    let result = tokio::select! {
        result = both => result.and_then(|(written, ())| written.map_err(broken)),
        () = client.closed() => return,
    };
    if let Err(status) = result {
        let _ = client.send(Err(status)).await;
    }
}

/// Fails if the client aborts. A write error is the inner result: it must not cut off what the task
/// has sent before it closed the connection.
async fn upload(
    mut requests: Requests,
    mut task: WriteHalf<Box<dyn Connection>>,
) -> Result<io::Result<()>, Status> {
    while let Some(request) = requests.next().await {
        let request = request?;
        if let Err(error) = task.write_all(&request.data).await {
            return Ok(Err(error));
        }
        if request.eof {
            return Ok(task.shutdown().await);
        }
    }
    Err(Status::aborted("the client aborted the connection"))
}

async fn download(
    task: ReadHalf<Box<dyn Connection>>,
    client: &mpsc::Sender<Reply>,
) -> Result<(), Status> {
    let mut chunks = ReaderStream::with_capacity(task, CHUNK);
    loop {
        let chunk = chunks.next().await.transpose().map_err(broken)?;
        let (eof, data) = (chunk.is_none(), chunk.unwrap_or_default());
        if client
            .send(Ok(PortForwardResponse { data, eof }))
            .await
            .is_err()
            || eof
        {
            return Ok(());
        }
    }
}

fn broken(error: io::Error) -> Status {
    Status::aborted(format!("the task ended the connection: {error}"))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    fn start(task: tokio::io::DuplexStream) -> mpsc::Receiver<Reply> {
        let request = PortForwardRequest {
            data: "question".into(),
            eof: true,
            ..PortForwardRequest::default()
        };
        let (client, replies) = mpsc::channel(QUEUE);
        tokio::spawn(relay(
            Box::new(task),
            stream::iter([Ok(request)]).boxed(),
            client,
        ));
        replies
    }

    #[tokio::test]
    async fn a_task_that_has_half_closed_still_receives_everything() {
        let (near, mut task) = tokio::io::duplex(1);
        let mut replies = start(near);
        task.shutdown().await.unwrap();
        assert!(replies.recv().await.unwrap().unwrap().eof);
        let mut received = String::new();
        task.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "question");
        assert!(replies.recv().await.is_none());
    }

    #[tokio::test]
    async fn the_response_of_a_task_that_refuses_an_upload_arrives() {
        let (near, mut task) = tokio::io::duplex(16);
        task.write_all(b"no").await.unwrap();
        drop(task);
        let mut replies = start(near);
        assert_eq!(replies.recv().await.unwrap().unwrap().data, "no");
        assert!(replies.recv().await.unwrap().unwrap().eof);
        assert!(replies.recv().await.unwrap().is_err());
    }
}
