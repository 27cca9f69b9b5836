//! The client of `NodeLocal.PortForward`: one TCP connection to a task.

use futures::StreamExt as _;
use swarm_proto::v1::{PortForwardRequest, PortForwardResponse};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;
use tonic::Streaming;

use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::{Failure, Result};

/// Maximum bytes per message.
const CHUNK: usize = 64 << 10;
/// Number of messages that are buffered for a slow task.
const QUEUE: usize = 2;

/// An established connection. Dropping it closes the connection.
pub struct Tunnel {
    requests: mpsc::Sender<PortForwardRequest>,
    responses: Streaming<PortForwardResponse>,
    _daemon: Daemon,
}

impl Tunnel {
    /// The port for which the node checks the user's rights and the task, and connects to nothing.
    pub const CHECK_ONLY: u16 = 0;

    /// Connects to a port of a task on the node that `target` leads to.
    pub async fn open(target: &Target, task: &str, port: u16) -> Result<Self> {
        let target = Target {
            forwarded_port: Some(port),
            ..target.clone()
        };
        let daemon = Daemon::connect(&target).await?;
        let (requests, queue) = mpsc::channel(QUEUE);
        // Cannot fail: the queue is empty.
        let _ = requests.try_send(PortForwardRequest {
            task: task.to_owned(),
            port: port.into(),
            ..PortForwardRequest::default()
        });
        let response = daemon
            .local()
            .port_forward(ReceiverStream::new(queue))
            .await?;
        Ok(Self {
            requests,
            responses: response.into_inner(),
            _daemon: daemon,
        })
    }

    /// Copies both ways until both sides have finished, or the client is gone. Fails if the task's
    /// data ends early.
    pub async fn relay(self, client: &mut TcpStream) -> Result {
        let _ = client.set_nodelay(true);
        let (reader, writer) = client.split();
        tokio::select! {
            Err(_) = upload(reader, self.requests) => Ok(()),
            result = download(self.responses, writer) => result,
        }
    }
}

async fn upload(
    client: ReadHalf<'_>,
    task: mpsc::Sender<PortForwardRequest>,
) -> std::io::Result<()> {
    let mut chunks = ReaderStream::with_capacity(client, CHUNK);
    loop {
        let chunk = chunks.next().await.transpose()?;
        let (eof, data) = (chunk.is_none(), chunk.unwrap_or_default());
        let request = PortForwardRequest {
            data,
            eof,
            ..PortForwardRequest::default()
        };
        // The responses report why a request cannot be sent.
        if task.send(request).await.is_err() || eof {
            return Ok(());
        }
    }
}

async fn download(mut task: Streaming<PortForwardResponse>, mut client: WriteHalf<'_>) -> Result {
    while let Some(response) = task.message().await? {
        if client.write_all(&response.data).await.is_err() {
            return Ok(());
        }
        if response.eof {
            let _ = client.shutdown().await;
            // The stream ends when the upload does.
            let _ = task.message().await;
            return Ok(());
        }
    }
    Err(Failure::ConnectionLost)
}
