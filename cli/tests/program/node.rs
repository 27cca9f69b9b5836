//! Runs the `swarm` binary against a mock worker, which serves NodeLocal but no Control API.

use std::path::Path;
use std::pin::Pin;
use std::process::Stdio;
use std::task::{Context, Poll};

use swarm_proto::v1::node_local_server::{NodeLocal, NodeLocalServer};
use swarm_proto::v1::{
    self, CheckNodeRequest, CheckNodeResponse, ExecRequest, ExecResponse, InfoRequest,
    InfoResponse, InitRequest, InitResponse, JoinClusterRequest, JoinClusterResponse,
    LeaveClusterRequest, LeaveClusterResponse, ListLocalNetworksRequest, ListLocalNetworksResponse,
    LocalNetwork, LocalState, LogLine, LogsRequest, LogsResponse, NodeRole, ResolveImageRequest,
    ResolveImageResponse, exec_request, exec_response,
};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_stream::{Stream, iter};
use tonic::body::Body;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use tower::Service;

const NETWORK: &str = "abcdefghijklmnopqrstuvwxy";

/// The error that a worker's local socket returns for every service except NodeLocal.
const NOT_A_MANAGER: &str = "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager.";

/// A middleware that rejects requests to manager-only services.
#[derive(Clone)]
struct WorkerOnly<S>(S);

impl<S> Service<http::Request<Body>> for WorkerOnly<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path().starts_with("/swarm.v1.NodeLocal/") {
            return Box::pin(self.0.call(request));
        }
        Box::pin(async { Ok(Status::unavailable(NOT_A_MANAGER).into_http()) })
    }
}

struct Worker;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl NodeLocal for Worker {
    async fn init(&self, _: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        Err(Status::failed_precondition(
            "This node is already part of a swarm. Use \"swarm leave\" to leave this swarm and join another one.",
        ))
    }

    async fn join(
        &self,
        request: Request<JoinClusterRequest>,
    ) -> Result<Response<JoinClusterResponse>, Status> {
        assert_eq!(request.get_ref().remotes, ["10.0.0.1:2377"]);
        Ok(Response::new(JoinClusterResponse {
            node_id: "n1".to_owned(),
            role: NodeRole::Worker.into(),
            warning: String::new(),
        }))
    }

    async fn leave(
        &self,
        _: Request<LeaveClusterRequest>,
    ) -> Result<Response<LeaveClusterResponse>, Status> {
        Ok(Response::new(LeaveClusterResponse::default()))
    }

    async fn info(&self, _: Request<InfoRequest>) -> Result<Response<InfoResponse>, Status> {
        Ok(Response::new(InfoResponse {
            state: LocalState::Active.into(),
            node_id: "n1".to_owned(),
            role: NodeRole::Worker.into(),
            ..InfoResponse::default()
        }))
    }

    async fn list_calls(
        &self,
        _: Request<v1::ListCallsRequest>,
    ) -> Result<Response<v1::ListCallsResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn get_usage_history(
        &self,
        _: Request<v1::GetUsageHistoryRequest>,
    ) -> Result<Response<v1::GetUsageHistoryResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn get_route_traffic(
        &self,
        _: Request<v1::GetRouteTrafficRequest>,
    ) -> Result<Response<v1::GetRouteTrafficResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    type RouteLogsStream = ResponseStream<v1::RouteLogsResponse>;

    async fn route_logs(
        &self,
        _: Request<v1::RouteLogsRequest>,
    ) -> Result<Response<Self::RouteLogsStream>, Status> {
        Ok(Response::new(Box::pin(iter([]))))
    }

    async fn open_dashboard(
        &self,
        _: Request<v1::OpenDashboardRequest>,
    ) -> Result<Response<v1::OpenDashboardResponse>, Status> {
        Err(Status::unavailable("This node is not a swarm manager."))
    }

    async fn shut_down(
        &self,
        _: Request<v1::ShutDownRequest>,
    ) -> Result<Response<v1::ShutDownResponse>, Status> {
        Err(Status::unimplemented("the CLI does not call this"))
    }

    async fn close_dashboard(
        &self,
        _: Request<v1::CloseDashboardRequest>,
    ) -> Result<Response<v1::CloseDashboardResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn check_node(
        &self,
        _: Request<CheckNodeRequest>,
    ) -> Result<Response<CheckNodeResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn list_local_networks(
        &self,
        _: Request<ListLocalNetworksRequest>,
    ) -> Result<Response<ListLocalNetworksResponse>, Status> {
        let network = |id: &str, name: &str, driver: &str, scope: &str| LocalNetwork {
            id: id.to_owned(),
            name: name.to_owned(),
            driver: driver.to_owned(),
            scope: scope.to_owned(),
            ..LocalNetwork::default()
        };
        Ok(Response::new(ListLocalNetworksResponse {
            networks: vec![
                network(&"f".repeat(64), "swarm_gwbridge", "bridge", "local"),
                network(NETWORK, "my-net", "overlay", "swarm"),
            ],
        }))
    }

    async fn resolve_image(
        &self,
        _: Request<ResolveImageRequest>,
    ) -> Result<Response<ResolveImageResponse>, Status> {
        Err(Status::unavailable("no registry"))
    }

    type PortForwardStream = ResponseStream<v1::PortForwardResponse>;

    async fn port_forward(
        &self,
        _: Request<Streaming<v1::PortForwardRequest>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        Err(Status::unimplemented("no ports"))
    }

    type ExecStream = ResponseStream<ExecResponse>;

    /// Echoes its input, then exits with status 7.
    async fn exec(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let mut input = request.into_inner();
        let Some(exec_request::Message::Start(start)) =
            input.message().await?.and_then(|first| first.message)
        else {
            return Err(Status::invalid_argument("no start"));
        };
        if start.task != "web.1" {
            return Err(Status::not_found(format!("task {} not found", start.task)));
        }
        let response = |message| {
            Ok(ExecResponse {
                message: Some(message),
            })
        };
        let mut responses = vec![response(exec_response::Message::Stderr(
            format!("{:?}", start.command).into(),
        ))];
        while let Some(next) = input.message().await? {
            match next.message {
                Some(exec_request::Message::Stdin(bytes)) => {
                    responses.push(response(exec_response::Message::Stdout(bytes)));
                }
                Some(exec_request::Message::StdinClosed(_)) => break,
                _ => {}
            }
        }
        responses.push(response(exec_response::Message::ExitCode(7)));
        Ok(Response::new(Box::pin(iter(responses))))
    }

    async fn list_retained_logs(
        &self,
        _: Request<v1::ListRetainedLogsRequest>,
    ) -> Result<Response<v1::ListRetainedLogsResponse>, Status> {
        Ok(Response::new(v1::ListRetainedLogsResponse::default()))
    }

    type LogsStream = ResponseStream<LogsResponse>;

    async fn logs(
        &self,
        request: Request<LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let line = |text: &str, stderr| LogLine {
            stderr,
            data: text.to_owned().into(),
            ..LogLine::default()
        };
        let tail = request.get_ref().tail;
        let first = format!("tail {tail:?}\n");
        let lines = vec![line(&first, false), line("oops\n", true)];
        Ok(Response::new(Box::pin(iter([Ok(LogsResponse { lines })]))))
    }
}

struct CommandOutput {
    code: Option<i32>,
    out: String,
    err: String,
}

async fn swarm(socket: &Path, args: &[&str], input: &str) -> CommandOutput {
    let mut child = Command::new(env!("CARGO_BIN_EXE_swarm"))
        .args(args)
        .env("SWARM_SOCKET", socket)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    // A command that does not read its input may have ended already.
    let _ = stdin.write_all(input.as_bytes()).await;
    drop(stdin);
    let output = child.wait_with_output().await.unwrap();
    CommandOutput {
        code: output.status.code(),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

#[tokio::test]
async fn a_missing_daemon_is_reported_with_its_socket() {
    let socket = Path::new("/nonexistent/swarm.sock");
    let result = swarm(socket, &["service", "ls"], "").await;
    assert_eq!(result.code, Some(1));
    assert_eq!(
        result.err,
        "Cannot connect to the swarm daemon at unix:///nonexistent/swarm.sock. Is swarmd running?\n"
    );
    let result = swarm(socket, &["--version"], "").await;
    assert_eq!(result.code, Some(0));
    assert!(result.out.starts_with("swarm "));
    let result = swarm(socket, &["service", "create", "--nonsense", "nginx"], "").await;
    assert_eq!(result.code, Some(1));
    assert!(result.err.contains("--nonsense") && result.err.contains("--help"));
}

#[tokio::test]
async fn a_worker_serves_local_commands_but_not_cluster_commands() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("swarm.sock");
    let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
    let serve = Server::builder()
        .layer(tower::layer::layer_fn(WorkerOnly))
        .add_service(NodeLocalServer::new(Worker))
        .serve_with_incoming(incoming);
    let server = tokio::spawn(serve);
    let run = async |args: &[&str]| swarm(&socket, args, "").await;

    for args in [
        &["service", "ls"][..],
        &["node", "ls"],
        &["service", "scale", "web=2"],
        &["service", "rm", "web"],
        &["network", "rm", "n"],
    ] {
        let result = run(args).await;
        assert_eq!(result.code, Some(1));
        assert_eq!(
            result.err,
            format!("Error response from daemon: {NOT_A_MANAGER}\n"),
            "{args:?}"
        );
    }

    let result = run(&["network", "ls"]).await;
    assert_eq!(
        result.out,
        "NETWORK ID     NAME             DRIVER    SCOPE\n\
         abcdefghijkl   my-net           overlay   swarm\n\
         ffffffffffff   swarm_gwbridge   bridge    local\n"
    );
    let result = run(&["network", "ls", "--no-trunc", "-q", "-f", "scope=swarm"]).await;
    assert_eq!(result.out, format!("{NETWORK}\n"));
    let result = run(&["network", "ls", "-f", "bad=1"]).await;
    assert_eq!(
        (result.code, result.err.as_str()),
        (
            Some(1),
            "Error response from daemon: invalid filter 'bad'\n"
        )
    );
    let result = run(&["network", "inspect", "-f", "{{.Id}}", "abc"]).await;
    assert_eq!(result.out, format!("{NETWORK}\n"));
    let result = run(&["network", "inspect", "nope"]).await;
    assert_eq!((result.code, result.out.as_str()), (Some(1), "[]\n"));
    assert_eq!(
        result.err,
        "Error response from daemon: network nope not found\n"
    );

    let result = run(&["join", "--token", "t", "10.0.0.1"]).await;
    assert_eq!(result.out, "This node joined a swarm as a worker.\n");
    assert_eq!(run(&["leave"]).await.out, "Node left the swarm.\n");
    let result = run(&["init"]).await;
    assert!(
        result
            .err
            .starts_with("Error response from daemon: This node is already part of a swarm.")
    );

    let result = swarm(
        &socket,
        &["exec", "-i", "web.1", "cat", "-n", "--tty"],
        "hello",
    )
    .await;
    assert_eq!((result.code, result.out.as_str()), (Some(7), "hello"));
    assert_eq!(result.err, "[\"cat\", \"-n\", \"--tty\"]");
    let result = run(&["exec", "web.7", "true"]).await;
    assert_eq!(result.code, Some(1));
    assert_eq!(
        result.err,
        "Error response from daemon: task web.7 not found (only a manager reaches the tasks of other nodes)\n"
    );

    let result = run(&["logs", "--tail", "5", "web.1"]).await;
    assert_eq!(
        (result.out.as_str(), result.err.as_str()),
        ("tail Some(5)\n", "oops\n")
    );
    server.abort();
}

/// Serves a service, the list of nodes and a log with one line. Anything else is null.
async fn serve_one_log(listener: UnixListener) {
    let line = "com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t,slot=1 hi\n";
    let length = char::from(u8::try_from(line.len()).unwrap());
    let log = format!("\u{1}\0\0\0\0\0\0{length}{line}");
    let bodies = std::collections::HashMap::from([
        ("/services/web", r#"{"ID":"s","Spec":{"Name":"web"}}"#),
        ("/nodes", r#"[{"ID":"n","Description":{"Hostname":"h1"}}]"#),
        ("/services/s/logs", log.as_str()),
    ]);
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut lines = BufReader::new(&mut stream).lines();
        let request = lines.next_line().await.unwrap().unwrap();
        while !lines.next_line().await.unwrap().unwrap().is_empty() {}
        let path = request.split([' ', '?']).nth(1).unwrap();
        let body = bodies.get(path).copied().unwrap_or("null");
        let response = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn service_logs_names_tasks_without_a_request_per_node() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("swarm.sock");
    let _grpc = UnixListener::bind(&socket).unwrap();
    let docker = UnixListener::bind(directory.path().join("docker.sock")).unwrap();
    let server = tokio::spawn(serve_one_log(docker));
    let result = swarm(&socket, &["service", "logs", "web"], "").await;
    assert_eq!(result.out, "web.1.t@h1    | hi\n", "{}", result.err);
    server.abort();
}
