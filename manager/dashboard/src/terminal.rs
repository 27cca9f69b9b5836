//! Terminals in tasks. A terminal's output streams in one response; its input arrives in
//! separate requests.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use swarm_proto::v1::exec_request::Message as Input;
use swarm_proto::v1::exec_response::Message as Output;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::{ExecRequest, ExecResize, ExecStart};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// Maximum number of input messages queued for a program that is not reading.
const QUEUE_MAX: usize = 64;
/// Maximum number of open terminals.
const TERMINALS_MAX: usize = 200;
/// Starts bash if the image has it, and sh otherwise.
const SHELL: [&str; 3] = [
    "/bin/sh",
    "-c",
    "command -v bash >/dev/null && exec bash || exec sh",
];

/// The input channel of each open terminal, keyed by a name that is unique to it and its session.
#[derive(Default)]
pub struct Terminals(Arc<Mutex<HashMap<String, mpsc::Sender<ExecRequest>>>>);

/// Unregisters a terminal when its browser disconnects.
struct Open(
    Arc<Mutex<HashMap<String, mpsc::Sender<ExecRequest>>>>,
    String,
);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl Terminals {
    /// Starts a shell in a task's container and returns its output. Dropping the stream ends the
    /// shell.
    pub async fn open(
        &self,
        mut node: NodeLocalClient<Channel>,
        task: &str,
        name: &str,
        size: ExecResize,
    ) -> Result<impl Stream<Item = Bytes> + Send + use<>, Status> {
        let (keys, typed) = mpsc::channel(QUEUE_MAX);
        {
            let mut open = self.0.lock();
            if open.contains_key(name) || open.len() >= TERMINALS_MAX {
                return Err(Status::invalid_argument(
                    "cannot open a terminal: the terminal name is in use, or too many terminals are open",
                ));
            }
            open.insert(name.to_owned(), keys.clone());
        }
        let open = Open(Arc::clone(&self.0), name.to_owned());
        let start = ExecStart {
            task: task.to_owned(),
            command: SHELL.map(str::to_owned).to_vec(),
            tty: true,
            env: vec!["TERM=xterm-256color".to_owned()],
            size: Some(size),
            ..ExecStart::default()
        };
        let first = ExecRequest {
            message: Some(Input::Start(start)),
        };
        let ended = |_| Status::internal("cannot start the shell: the terminal session is closed");
        keys.send(first).await.map_err(ended)?;
        let output = node.exec(ReceiverStream::new(typed)).await?.into_inner();
        Ok(output.map(move |output| {
            // Keeps the terminal registered while the stream exists.
            let _open = &open;
            match output.map(|output| output.message) {
                Ok(Some(Output::Stdout(data) | Output::Stderr(data))) => data,
                Ok(Some(Output::ExitCode(code))) => {
                    format!("\r\n[exited with code {code}]\r\n").into()
                }
                Ok(None) => Bytes::new(),
                Err(status) => format!("\r\n[{}]\r\n", status.message()).into(),
            }
        }))
    }

    /// Forwards input or a resize to the named terminal.
    pub async fn send(&self, name: &str, message: Input) -> Result<(), Status> {
        let missing = || Status::not_found("the terminal session is closed");
        let keys = self.0.lock().get(name).cloned().ok_or_else(missing)?;
        let message = ExecRequest {
            message: Some(message),
        };
        keys.send(message).await.map_err(|_| missing())
    }
}
