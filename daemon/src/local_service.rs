//! The `NodeLocal` gRPC service, which operates on this node only, over the local socket.
//!
//! Converts between protobuf messages and [`Node`] calls, and has no logic of its own.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use swarm_identity::principal::Permission;
use swarm_identity::principal_of;
use swarm_proto::v1::node_local_server::NodeLocal;
use swarm_proto::v1::{
    self, CheckNodeRequest, CheckNodeResponse, CloseDashboardRequest, CloseDashboardResponse,
    ExecRequest, ExecResponse, ExecStart, GetUsageHistoryRequest, GetUsageHistoryResponse,
    InfoRequest, InfoResponse, InitRequest, InitResponse, JoinClusterRequest, JoinClusterResponse,
    LeaveClusterRequest, LeaveClusterResponse, ListCallsRequest, ListCallsResponse,
    ListLocalNetworksRequest, ListLocalNetworksResponse, LogsRequest, LogsResponse,
    OpenDashboardRequest, OpenDashboardResponse, ResolveImageRequest, ResolveImageResponse,
    exec_request, exec_response,
};
use swarm_runtime::{ExecConfig, ExecInput, ExecOutput, LogLine, LogOptions, ResolvedImage};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::node::Node;

/// Maximum length of a media type, as in RFC 6838.
const MEDIA_TYPE_MAX: usize = 255;

/// Number of exec output chunks (up to 256 KiB each) that are buffered for a slow client.
const EXEC_QUEUE: usize = 4;

/// Limit of log lines (up to 16 KiB each) per response message.
const LOG_LINES: usize = 128;

/// Implements `NodeLocal` for one node.
pub struct LocalService {
    node: Arc<Node>,
}

impl LocalService {
    /// Creates the service for `node`.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        Self { node }
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl NodeLocal for LocalService {
    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        let node = Arc::clone(&self.node);
        let request = request.into_inner();
        // A client disconnect must not leave the cluster half-initialized.
        finish(async move { node.init(request).await }).await
    }

    async fn join(
        &self,
        request: Request<JoinClusterRequest>,
    ) -> Result<Response<JoinClusterResponse>, Status> {
        let node = Arc::clone(&self.node);
        let request = request.into_inner();
        finish(async move { node.join(request).await }).await
    }

    async fn leave(
        &self,
        request: Request<LeaveClusterRequest>,
    ) -> Result<Response<LeaveClusterResponse>, Status> {
        let node = Arc::clone(&self.node);
        let force = request.into_inner().force;
        finish(async move { node.leave(force).await }).await
    }

    async fn info(&self, request: Request<InfoRequest>) -> Result<Response<InfoResponse>, Status> {
        let mut info = self.node.info();
        // Both may name the volumes and containers of any user.
        if principal_of(&request).has(Permission::ReadAll) {
            self.node.add_disk_consumers(&mut info).await;
            info.pressure = self.node.pressure().await;
        } else {
            info.backup_error.clear();
            info.backup_audit = None;
        }
        Ok(Response::new(info))
    }

    async fn list_calls(
        &self,
        _: Request<ListCallsRequest>,
    ) -> Result<Response<ListCallsResponse>, Status> {
        Ok(Response::new(self.node.calls().await))
    }

    async fn get_usage_history(
        &self,
        request: Request<GetUsageHistoryRequest>,
    ) -> Result<Response<GetUsageHistoryResponse>, Status> {
        let samples = self.node.usage_history(request.get_ref());
        Ok(Response::new(GetUsageHistoryResponse { samples }))
    }

    async fn get_route_traffic(
        &self,
        _: Request<v1::GetRouteTrafficRequest>,
    ) -> Result<Response<v1::GetRouteTrafficResponse>, Status> {
        Ok(Response::new(self.node.route_traffic().await))
    }

    type RouteLogsStream = ResponseStream<v1::RouteLogsResponse>;

    async fn route_logs(
        &self,
        request: Request<v1::RouteLogsRequest>,
    ) -> Result<Response<Self::RouteLogsStream>, Status> {
        let messages = crate::route_logs::open(self.node.access_log_dir(), request.into_inner());
        Ok(Response::new(Box::pin(ReceiverStream::new(messages))))
    }

    async fn check_node(
        &self,
        request: Request<CheckNodeRequest>,
    ) -> Result<Response<CheckNodeResponse>, Status> {
        let (dataplane, trials) = (self.node.dataplane(), request.into_inner().trials);
        finish(async move {
            dataplane
                .check(trials)
                .await
                .map_err(|error| Status::internal(error.to_string()))
        })
        .await
    }

    async fn open_dashboard(
        &self,
        request: Request<OpenDashboardRequest>,
    ) -> Result<Response<OpenDashboardResponse>, Status> {
        let caller = principal_of(&request);
        let opened = self.node.open_dashboard(&caller, request.into_inner());
        opened.await.map(Response::new)
    }

    async fn close_dashboard(
        &self,
        _: Request<CloseDashboardRequest>,
    ) -> Result<Response<CloseDashboardResponse>, Status> {
        self.node.close_dashboard().await?;
        Ok(Response::new(CloseDashboardResponse {}))
    }

    async fn shut_down(
        &self,
        _: Request<v1::ShutDownRequest>,
    ) -> Result<Response<v1::ShutDownResponse>, Status> {
        self.node.shut_down().await?;
        Ok(Response::new(v1::ShutDownResponse {}))
    }

    async fn list_local_networks(
        &self,
        request: Request<ListLocalNetworksRequest>,
    ) -> Result<Response<ListLocalNetworksResponse>, Status> {
        let rights = &principal_of(&request).rights;
        let mut networks = self.node.local_networks().await;
        // Keep only the networks that the user may see. The gateway bridge has no `network`, so it
        // is listed for everyone.
        networks.retain(|local| {
            local
                .network
                .iter()
                .all(|network| rights.see_network(network))
        });
        Ok(Response::new(ListLocalNetworksResponse { networks }))
    }

    async fn resolve_image(
        &self,
        request: Request<ResolveImageRequest>,
    ) -> Result<Response<ResolveImageResponse>, Status> {
        let rights = swarm_identity::principal_of(&request).rights.clone();
        let resolved = self.node.resolve_image(request.get_ref(), &rights).await?;
        let mut response = Response::new(ResolveImageResponse {
            image: resolved.image,
            platforms: resolved.platforms,
            volumes: resolved.volumes,
            in_cluster: resolved.in_cluster,
        });
        let metadata = response.metadata_mut();
        metadata.insert(ResolvedImage::SIZE_KEY, resolved.size.into());
        // The manifest states its own media type, which may have any length.
        let media_type = Some(resolved.media_type).filter(|it| it.len() <= MEDIA_TYPE_MAX);
        if let Some(media_type) = media_type.and_then(|it| it.parse().ok()) {
            metadata.insert(ResolvedImage::MEDIA_TYPE_KEY, media_type);
        }
        Ok(response)
    }

    type PortForwardStream = ResponseStream<v1::PortForwardResponse>;

    async fn port_forward(
        &self,
        request: Request<Streaming<v1::PortForwardRequest>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        let caller = swarm_identity::principal_of(&request);
        let responses =
            crate::port_forward::open(&self.node, &caller, request.into_inner()).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    type ExecStream = ResponseStream<ExecResponse>;

    async fn exec(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let user = principal_of(&request).author.clone();
        let mut requests = request.into_inner();
        let Some(exec_request::Message::Start(start)) =
            requests.message().await?.and_then(|first| first.message)
        else {
            return Err(Status::invalid_argument(
                "the first message of an exec stream must specify the command to start",
            ));
        };
        let task = start.task.clone();
        let session = self.node.exec(user, &task, exec_config(start)?).await?;
        let (sender, responses) = mpsc::channel(EXEC_QUEUE);
        // Forward input and output concurrently: either may block indefinitely.
        tokio::spawn(async move {
            tokio::select! {
                () = pass_input(requests, session.input) => {}
                () = pass_output(session.output, &sender) => {}
                () = sender.closed() => {}
            }
            // The exec session is dropped here, which terminates the process.
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    async fn list_retained_logs(
        &self,
        request: Request<v1::ListRetainedLogsRequest>,
    ) -> Result<Response<v1::ListRetainedLogsResponse>, Status> {
        let logs = self.node.retained_logs(request.into_inner()).await?;
        Ok(Response::new(logs))
    }

    type LogsStream = ResponseStream<LogsResponse>;

    async fn logs(
        &self,
        request: Request<LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        let options = LogOptions {
            follow: request.follow,
            tail: request.tail,
            since_nanos: request.since.as_ref().map(nanos),
            until_nanos: request.until.as_ref().map(nanos),
            tail_from_until: request.tail_from_until,
        };
        let lines = self.node.logs(&request.task, options).await?;
        // Batch the lines: the overhead of one message per line would exceed the payload.
        let messages = lines.ready_chunks(LOG_LINES).flat_map(|ready| {
            let (mut lines, mut failed) = (Vec::with_capacity(ready.len()), None);
            for line in ready {
                match line {
                    Ok(line) => lines.push(log_line(line)),
                    Err(error) => failed = Some(Err(error.into())),
                }
            }
            futures::stream::iter(log_messages(lines).into_iter().map(Ok).chain(failed))
        });
        Ok(Response::new(Box::pin(messages)))
    }
}

/// Forwards client input to the process. Returns only if the request stream fails; after a clean
/// EOF it waits forever, so that output keeps flowing.
async fn pass_input(mut requests: Streaming<ExecRequest>, input: mpsc::Sender<ExecInput>) {
    loop {
        let next = match requests.message().await {
            Ok(Some(request)) => match request.message {
                Some(exec_request::Message::Stdin(data)) => ExecInput::Stdin(data),
                Some(exec_request::Message::StdinClosed(_)) => ExecInput::Close,
                Some(exec_request::Message::Resize(size)) => {
                    let (rows, columns) = terminal_size(size.rows, size.columns);
                    ExecInput::Resize(rows, columns)
                }
                Some(exec_request::Message::Start(_)) | None => continue,
            },
            Ok(None) => break,
            Err(_) => return,
        };
        // The process closed its stdin or exited; the output stream reports the exit.
        if input.send(next).await.is_err() {
            break;
        }
    }
    let _ = input.send(ExecInput::Close).await;
    std::future::pending().await
}

/// Forwards process output to the client until the process exits or the client disconnects.
async fn pass_output(
    mut output: mpsc::Receiver<ExecOutput>,
    client: &mpsc::Sender<Result<ExecResponse, Status>>,
) {
    while let Some(next) = output.recv().await {
        let message = match next {
            ExecOutput::Stdout(data) => exec_response::Message::Stdout(data),
            ExecOutput::Stderr(data) => exec_response::Message::Stderr(data),
            ExecOutput::Exit(code) => exec_response::Message::ExitCode(code),
        };
        let last = matches!(message, exec_response::Message::ExitCode(_));
        let message = Some(message);
        if client.send(Ok(ExecResponse { message })).await.is_err() || last {
            return;
        }
    }
}

/// Runs `work` in its own task, so that it completes even if the client disconnects.
pub(crate) async fn finish<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Response<T>, Status> {
    tokio::spawn(work)
        .await
        .map_err(|error| Status::internal(format!("the request handler failed: {error}")))?
        .map(Response::new)
}

fn exec_config(start: ExecStart) -> Result<ExecConfig, Status> {
    if start.command.is_empty() {
        return Err(Status::invalid_argument(
            "cannot exec: no command specified",
        ));
    }
    let tty = start.tty.then(|| {
        let size = start.size.unwrap_or_default();
        terminal_size(size.rows, size.columns)
    });
    Ok(ExecConfig {
        command: start.command,
        env: start.env,
        user: start.user,
        dir: start.dir,
        tty,
        ..ExecConfig::default()
    })
}

/// Clamps a terminal size to 16 bits. 0 means unknown and defaults to 24 × 80.
fn terminal_size(rows: u32, columns: u32) -> (u16, u16) {
    let clamp = |value: u32, unknown: u16| match u16::try_from(value) {
        Ok(0) => unknown,
        Ok(value) => value,
        Err(_) => u16::MAX,
    };
    (clamp(rows, 24), clamp(columns, 80))
}

/// Converts a timestamp to nanoseconds since the Unix epoch.
fn nanos(time: &prost_types::Timestamp) -> i128 {
    i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos)
}

/// Puts the lines into messages that hold no more than the longest line would.
fn log_messages(lines: Vec<v1::LogLine>) -> Vec<LogsResponse> {
    let (mut messages, mut room) = (Vec::<LogsResponse>::new(), 0);
    for line in lines {
        let size = line.data.len();
        match messages.last_mut().filter(|_| size <= room) {
            Some(last) => last.lines.push(line),
            None => {
                messages.push(LogsResponse { lines: vec![line] });
                room = swarm_proto::defaults::LOG_LINE_MAX;
            }
        }
        room = room.saturating_sub(size);
    }
    messages
}

fn log_line(line: LogLine) -> v1::LogLine {
    let nanos = line.time_nanos;
    v1::LogLine {
        stderr: line.stderr,
        timestamp: Some(prost_types::Timestamp {
            seconds: i64::try_from(nanos.div_euclid(1_000_000_000)).unwrap_or_default(),
            nanos: i32::try_from(nanos.rem_euclid(1_000_000_000)).unwrap_or_default(),
        }),
        data: line.data,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_size_is_defaulted_and_clamped() {
        assert_eq!(terminal_size(0, 0), (24, 80));
        assert_eq!(terminal_size(50, 1 << 20), (50, u16::MAX));
    }

    #[test]
    fn an_exec_without_a_command_is_refused() {
        assert!(exec_config(ExecStart::default()).is_err());
    }
}
