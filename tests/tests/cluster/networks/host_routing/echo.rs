//! A TCP and UDP server that tells each client its address, and the client for it.

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use rustix::net::{AddressFamily, SocketType, sockopt};
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Runtime;

pub(super) const PORT: u16 = 7;
/// The length of a TCP response: several packets, so that a wrong MTU shows.
const RESPONSE: usize = 20_000;
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Tcp,
    Udp,
}

/// Listens on the IPv4 wildcard address until dropped.
pub(super) struct EchoServer {
    _runtime: Runtime,
}

impl EchoServer {
    pub(super) fn start(netns: &File) -> Result<Self> {
        let any = (Ipv4Addr::UNSPECIFIED, PORT);
        let (tcp, udp) = inside(netns, || {
            Ok((TcpListener::bind(any)?, UdpSocket::bind(any)?))
        })?;
        tcp.set_nonblocking(true)?;
        udp.set_nonblocking(true)?;
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_io().build()?;
        let _entered = runtime.enter();
        let tcp = tokio::net::TcpListener::from_std(tcp)?;
        let udp = tokio::net::UdpSocket::from_std(udp)?;
        runtime.spawn(async move {
            while let Ok((mut stream, client)) = tcp.accept().await {
                let response = format!("{:RESPONSE$}", client.ip().to_string());
                tokio::spawn(async move { stream.write_all(response.as_bytes()).await });
            }
        });
        runtime.spawn(async move {
            while let Ok((_, client)) = udp.recv_from(&mut [0]).await {
                let _ = udp
                    .send_to(client.ip().to_string().as_bytes(), client)
                    .await;
            }
        });
        Ok(Self { _runtime: runtime })
    }
}

/// Calls `server` from the address `client` in `netns`, and returns the address that it saw.
pub(super) fn call(
    netns: &File,
    protocol: Protocol,
    client: IpAddr,
    server: SocketAddr,
) -> Result<IpAddr> {
    let client = SocketAddr::new(client, 0);
    let response = inside(netns, || match protocol {
        Protocol::Tcp => call_tcp(client, server),
        Protocol::Udp => call_udp(client, server),
    })?;
    Ok(response.trim().parse()?)
}

fn call_tcp(client: SocketAddr, server: SocketAddr) -> Result<String> {
    let family = match client {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = rustix::net::socket(family, SocketType::STREAM, None)?;
    // The send timeout also limits `connect`.
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(TIMEOUT))?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(TIMEOUT))?;
    rustix::net::bind(&socket, &client)?;
    rustix::net::connect(&socket, &server)?;
    let mut response = String::new();
    TcpStream::from(socket).read_to_string(&mut response)?;
    ensure!(response.len() == RESPONSE, "{} bytes", response.len());
    Ok(response)
}

fn call_udp(client: SocketAddr, server: SocketAddr) -> Result<String> {
    let socket = UdpSocket::bind(client)?;
    // A connected socket accepts a reply only from the address that it called.
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(b"?")?;
    let mut buffer = [0; 64];
    let length = socket.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

fn inside<T: Send>(netns: &File, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let enter = || {
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    let ended = std::thread::scope(|scope| scope.spawn(enter).join());
    ended.map_err(|_| anyhow!("a thread panicked"))?
}
