//! Runs one health check of a task or a standalone container: a command, a TCP connection or an HTTP
//! request.

use std::time::{Duration, SystemTime};

use http::StatusCode;
use http::header::{ACCEPT, CONNECTION, HOST, USER_AGENT};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use swarm_network::{Connection, Dataplane, Families};
use swarm_proto::port_check::PortCheck;
use swarm_proto::v1::HealthResult;
use swarm_runtime::Runtime;
use swarm_runtime::health::{
    HealthCheck, NO_EXIT_CODE, Test, outside_pauses, probe_command, timeout_message,
};
use swarm_sys::owner::Owner;
use tokio::time::timeout;

/// Maximum bytes read of a response's head, and of its body.
const RESPONSE_MAX: usize = 64 << 10;
/// Maximum time to read a response's body, which does not affect the result.
const BODY_TIMEOUT: Duration = Duration::from_millis(100);

/// Why the check of a port has failed. It quotes no text of the response, because users who may not
/// connect to a task can read its status.
#[derive(Debug, thiserror::Error)]
enum PortError {
    #[error("cannot connect to port {port} at the container's address: {source}")]
    Connect { port: u16, source: std::io::Error },
    #[error(
        "{request} returned {status}, and redirects are not followed: check a path that returns 200"
    )]
    Redirect { request: String, status: StatusCode },
    #[error("{request} returned {status}")]
    Status { request: String, status: StatusCode },
    #[error("{request} failed: {source}")]
    Request {
        request: String,
        source: RequestError,
    },
}

/// Why an HTTP request has no response.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Invalid(#[from] http::Error),
    #[error(transparent)]
    Exchange(#[from] hyper::Error),
}

/// Runs the health checks of one container.
#[derive(Clone, Copy)]
pub struct Prober<'a> {
    /// Runs commands in the container.
    pub runtime: &'a dyn Runtime,
    /// Connects to the container's ports.
    pub dataplane: &'a dyn Dataplane,
    /// The task or standalone container.
    pub owner: &'a Owner,
}

impl Prober<'_> {
    /// Runs the check once, while no backup has paused the container.
    pub async fn probe(&self, check: &HealthCheck) -> HealthResult {
        outside_pauses(self.runtime, self.owner, || self.run(check)).await
    }

    async fn run(&self, check: &HealthCheck) -> HealthResult {
        match &check.test {
            Test::Command(command) => {
                probe_command(self.runtime, self.owner, command, check.timeout).await
            }
            Test::Port(port) => self.probe_port(port, check.timeout).await,
        }
    }

    async fn probe_port(&self, check: &PortCheck, limit: Duration) -> HealthResult {
        let start = SystemTime::now();
        let (exit_code, output) = match timeout(limit, self.check_port(check)).await {
            Ok(Ok(output)) => (0, output),
            Ok(Err(error)) => (1, error.to_string()),
            Err(_) => {
                let output = format!("port {} does not respond", check.port);
                (NO_EXIT_CODE, timeout_message(limit, &output))
            }
        };
        HealthResult {
            start: Some(start.into()),
            end: Some(SystemTime::now().into()),
            exit_code,
            output,
        }
    }

    /// Returns a description of the success.
    async fn check_port(&self, check: &PortCheck) -> Result<String, PortError> {
        let port = check.port;
        let stream = self
            .dataplane
            .connect(self.owner, port, Families::Both)
            .await;
        let stream = stream.map_err(|source| PortError::Connect { port, source })?;
        match &check.path {
            Some(path) => check_http(stream, port, path).await,
            None => Ok(format!("port {port} accepts connections")),
        }
    }
}

/// Returns a description of the success.
async fn check_http(
    stream: Box<dyn Connection>,
    port: u16,
    path: &str,
) -> Result<String, PortError> {
    let request = format!("GET {path} on port {port}");
    match get(stream, port, path).await {
        Ok(status) if status.is_success() => Ok(format!("{request} returned {status}")),
        Ok(status) if status.is_redirection() => Err(PortError::Redirect { request, status }),
        Ok(status) => Err(PortError::Status { request, status }),
        Err(source) => Err(PortError::Request { request, source }),
    }
}

/// Sends one request on `stream`, and returns the status of the response.
async fn get(
    stream: Box<dyn Connection>,
    port: u16,
    path: &str,
) -> Result<StatusCode, RequestError> {
    let request = http::Request::get(path)
        .header(HOST, format!("localhost:{port}"))
        .header(USER_AGENT, "swarm-health-check")
        .header(ACCEPT, "*/*")
        .header(CONNECTION, "close")
        .body(Empty::<Bytes>::new())?;
    let mut builder = http1::Builder::new();
    builder.max_buf_size(RESPONSE_MAX).title_case_headers(true);
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    let response = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        // Closing with unread data would put a connection reset into the application's log.
        let _ = timeout(BODY_TIMEOUT, Limited::new(body, RESPONSE_MAX).collect()).await;
        Ok(head.status)
    };
    // The connection ends when `sender` and the body are dropped. Its errors also reach the response.
    tokio::join!(response, connection).0
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Checks a server that sends `head`, and then repeats `rest` until the client disconnects.
    async fn check(head: &str, rest: &str) -> Result<String, String> {
        let (client, mut server) = tokio::io::duplex(4096);
        let serve = async {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(server.read_u8().await.unwrap());
            }
            assert!(request.starts_with(b"GET /up?a HTTP/1.1\r\nHost: localhost:80\r\n"));
            server.write_all(head.as_bytes()).await.unwrap();
            while !rest.is_empty() && server.write_all(rest.as_bytes()).await.is_ok() {}
        };
        tokio::join!(check_http(Box::new(client), 80, "/up?a"), serve)
            .0
            .map_err(|error| error.to_string())
    }

    /// kubernetes/kubernetes#73172: probes followed redirects to other hosts.
    #[tokio::test]
    async fn only_a_2xx_status_passes_and_no_redirect_is_followed() {
        assert!(check("HTTP/1.1 204 Fine\r\n\r\n", "").await.is_ok());
        let moved = check("HTTP/1.1 302 Found\r\nLocation: /b\r\n\r\n", "").await;
        assert!(moved.unwrap_err().contains("redirects are not followed"));
        let failed = check("HTTP/1.0 503 private\r\n\r\nprivate", "").await;
        assert_eq!(
            failed.unwrap_err(),
            "GET /up?a on port 80 returned 503 Service Unavailable"
        );
        assert!(check("SSH-2.0\r\n", "").await.is_err());
    }

    /// kubernetes/website#52724: the status decides, whatever the size of the body.
    #[tokio::test]
    async fn an_endless_response_is_not_read_to_its_end() {
        let filler = "a".repeat(1024);
        assert!(check("HTTP/1.1 200 OK\r\n\r\n", &filler).await.is_ok());
        assert!(check("HTTP/1.1 200 OK\r\n\r\n", "").await.is_ok());
        assert!(check("HTTP/1.1 200 OK\r\nA: ", &filler).await.is_err());
    }
}
