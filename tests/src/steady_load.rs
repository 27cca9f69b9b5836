//! A client that opens new connections at a fixed rate, however slowly they are answered.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use nix::sched::{CloneFlags, setns};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// The time between two connections: 200 per second.
pub const INTERVAL: Duration = Duration::from_millis(5);

/// The outcome of one request to the lab's nginx.
#[derive(Clone, Debug)]
pub struct Request {
    /// When the connection was opened.
    pub started: Instant,
    /// The hostname of the container that answered; `None` if the request failed or timed out.
    pub backend: Option<String>,
}

/// What a client calls.
#[derive(Clone, Copy, Debug)]
pub enum Server {
    /// It responds to `GET /host` with its hostname.
    Http(SocketAddr),
    /// It answers each datagram with its hostname.
    Udp(SocketAddr),
}

impl Server {
    async fn ask(self) -> io::Result<String> {
        match self {
            Self::Http(addr) => fetch(addr).await,
            Self::Udp(addr) => exchange(addr).await,
        }
    }
}

/// A running client.
#[derive(Debug)]
pub struct SteadyLoad {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Result<Vec<Request>>>,
}

impl SteadyLoad {
    /// Starts sending requests from the network namespace `netns`. Each has `timeout` to finish.
    #[must_use]
    pub fn start(netns: File, server: SocketAddr, timeout: Duration) -> Self {
        Self::every(netns, Server::Http(server), timeout, INTERVAL)
    }

    /// Like [`Self::start`], with `interval` between two connections.
    #[must_use]
    pub fn every(netns: File, server: Server, timeout: Duration, interval: Duration) -> Self {
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            setns(netns, CloneFlags::CLONE_NEWNET)?;
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build()?;
            Ok(runtime.block_on(send(interval, server, timeout, stopped)))
        });
        Self { stop, thread }
    }

    /// Waits for the open requests, and returns all requests in the order in which they started.
    /// There is at least one.
    ///
    /// # Errors
    /// Fails if the client could not enter its namespace.
    pub fn stop(self) -> Result<Vec<Request>> {
        drop(self.stop);
        let ended = self.thread.join();
        ended.map_err(|_| anyhow!("the client panicked"))?
    }
}

async fn send(
    interval: Duration,
    server: Server,
    timeout: Duration,
    mut stopped: oneshot::Receiver<()>,
) -> Vec<Request> {
    let (mut ticks, mut requests) = (tokio::time::interval(interval), JoinSet::new());
    loop {
        tokio::select! {
            _ = &mut stopped, if !requests.is_empty() => break,
            _ = ticks.tick() => requests.spawn(async move {
                let started = Instant::now();
                let answer = tokio::time::timeout(timeout, server.ask()).await;
                Request { started, backend: answer.ok().and_then(Result::ok) }
            }),
        };
    }
    let mut requests = requests.join_all().await;
    requests.sort_by_key(|request| request.started);
    requests
}

async fn fetch(server: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(b"GET /host HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    if head.split(' ').nth(1) != Some("200") {
        return Err(io::Error::other(head));
    }
    Ok(body.trim().to_owned())
}

async fn exchange(server: SocketAddr) -> io::Result<String> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(server).await?;
    socket.send(b"host").await?;
    let mut answer = [0; 256];
    let length = socket.recv(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
}

/// Returns the time from the start of the first failed request to that of the last one.
#[must_use]
pub fn outage(requests: &[Request]) -> Duration {
    let mut failed = requests.iter().filter(|request| request.backend.is_none());
    let Some(first) = failed.next() else {
        return Duration::ZERO;
    };
    failed.next_back().unwrap_or(first).started - first.started + INTERVAL
}

/// Returns the length of the longest run of requests of which none reached `backend`.
#[must_use]
pub fn longest_run_without(requests: &[Request], backend: &str) -> usize {
    let runs = requests.split(|request| request.backend.as_deref() == Some(backend));
    runs.map(<[_]>::len).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One request per character; '-' is a failure.
    fn requests(backends: &str) -> Vec<Request> {
        let begin = Instant::now();
        let request = |(backend, number): (char, u32)| Request {
            started: begin + INTERVAL * number,
            backend: (backend != '-').then(|| backend.to_string()),
        };
        backends.chars().zip(0..).map(request).collect()
    }

    #[test]
    fn an_outage_spans_all_failures() {
        assert_eq!(outage(&requests("abab")), Duration::ZERO);
        assert_eq!(outage(&requests("a-ab")), INTERVAL);
        assert_eq!(outage(&requests("a-a-aa")), INTERVAL * 3);
    }

    #[test]
    fn a_skipped_backend_shows_as_a_long_run() {
        assert_eq!(longest_run_without(&requests("abab"), "b"), 1);
        assert_eq!(longest_run_without(&requests("abaa-ab"), "b"), 4);
        assert_eq!(longest_run_without(&requests("aaa"), "b"), 3);
    }
}
