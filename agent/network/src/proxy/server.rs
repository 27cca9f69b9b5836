//! The proxy's process (`swarmd proxy`). Its main thread serves the control socket, and an async
//! runtime relays the traffic.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZero;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::{TcpListener, UdpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::control::{Connection, Publisher, Reply, Request, VERSION};
use super::port::ProxyPort;
use super::{tcp, udp};
use crate::timing::PROXY_ACCEPT_RETRY;

/// Maximum number of sockets for clients on all ports: two per TCP connection, and one per UDP
/// session.
const SOCKETS_MAX: u32 = 32_768;
/// Maximum number of threads that relay traffic.
const THREADS_MAX: usize = 4;

struct Listener {
    publisher: Publisher,
    /// A duplicate of the listening socket, for the next `swarmd` process.
    socket: OwnedFd,
    relay: JoinHandle<()>,
}

struct Server {
    runtime: Runtime,
    listeners: BTreeMap<ProxyPort, Listener>,
    /// One permit for each socket that may still be opened for clients.
    sockets: Arc<Semaphore>,
}

/// Runs the proxy until it has no port and no connection left. Standard input is the listening
/// control socket.
pub fn main() -> io::Result<()> {
    let control = io::stdin();
    // Listen again, so that clients see this process's PID in the peer credentials.
    rustix::net::listen(&control, libc::SOMAXCONN)?;
    let (_, descriptors) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, descriptors, descriptors)?;
    // Clients get at most half of the descriptors, so that they cannot prevent new ports.
    let sockets_max = SOCKETS_MAX.min(u32::try_from(descriptors / 2).unwrap_or(u32::MAX));
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let mut server = Server {
        runtime: Builder::new_multi_thread()
            .worker_threads(cpus.min(THREADS_MAX))
            .enable_all()
            .build()?,
        listeners: BTreeMap::new(),
        sockets: Arc::new(Semaphore::new(sockets_max as usize)),
    };
    loop {
        match Connection::accept(control.as_fd()) {
            Ok(connection) => server.serve(&connection),
            Err(_) => std::thread::sleep(PROXY_ACCEPT_RETRY),
        }
        if server.listeners.is_empty() {
            break;
        }
    }
    // Refuse further control connections, so that `swarmd` starts a new proxy for the next port.
    rustix::net::shutdown(&control, rustix::net::Shutdown::Both)?;
    let drained = server
        .runtime
        .block_on(server.sockets.acquire_many(sockets_max));
    drained.map(drop).map_err(io::Error::other)
}

impl Server {
    /// Carries out requests until the connection ends or one of them fails.
    fn serve(&mut self, connection: &Connection) {
        while let Ok((request, socket)) = connection.receive() {
            if let Err(error) = self.handle(connection, &request, socket) {
                eprintln!("swarmd proxy: {request:?} failed: {error}");
                return;
            }
        }
    }

    fn handle(
        &mut self,
        connection: &Connection,
        request: &Request,
        socket: Option<OwnedFd>,
    ) -> io::Result<()> {
        match *request {
            Request::List => {
                for (port, listener) in &self.listeners {
                    let reply = Reply::Listener(*port, listener.publisher);
                    connection.send(&reply, Some(listener.socket.as_fd()))?;
                }
            }
            Request::Open(port, publisher) => {
                let socket = socket.ok_or_else(|| io::Error::other("no socket was received"))?;
                self.close(port);
                let relay = self.spawn_relay(port, socket.try_clone()?)?;
                self.listeners.insert(
                    port,
                    Listener {
                        publisher,
                        socket,
                        relay,
                    },
                );
            }
            Request::Close(port) => self.close(port),
        }
        connection.send(&Reply::Done { version: VERSION }, None)
    }

    fn spawn_relay(&self, port: ProxyPort, socket: OwnedFd) -> io::Result<JoinHandle<()>> {
        let _runtime = self.runtime.enter();
        let (upstream, sockets) = (port.upstream(), Arc::clone(&self.sockets));
        Ok(if port.is_tcp() {
            tokio::spawn(tcp::serve(
                TcpListener::from_std(socket.into())?,
                upstream,
                sockets,
            ))
        } else {
            tokio::spawn(udp::serve(
                UdpSocket::from_std(socket.into())?,
                upstream,
                sockets,
            ))
        })
    }

    /// Closes a port, and returns once another program can bind it.
    fn close(&mut self, port: ProxyPort) {
        if let Some(listener) = self.listeners.remove(&port) {
            listener.relay.abort();
            // The result only says that the task was aborted.
            let _ = self.runtime.block_on(listener.relay);
        }
    }
}
