//! The HTTPS proxy's process (`swarmd https`). Its main thread serves the control socket, and an
//! async runtime the clients.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::num::NonZero;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{self, Gid, Uid};
use swarm_https::{Proxy, Scheme};
use swarm_proto::defaults::INGRESS_LINK;
use swarm_proto::routes::PORTS;
use swarm_proto::v1::HostCertificates;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

use super::control::{self, Reply, Request, VERSION};
use crate::control_socket::Connection;
use crate::timing::PROXY_ACCEPT_RETRY;

/// Maximum number of threads that serve clients.
const THREADS_MAX: usize = 8;
/// The ID of the user and the group "nobody".
const NOBODY: u32 = 65534;

struct Server {
    runtime: Runtime,
    proxy: Proxy,
    /// Duplicates of the listening sockets by port, for the next `swarmd` process.
    listeners: BTreeMap<u16, OwnedFd>,
    /// For `swarm recover --from-agents`: after a restart of `swarmd`, no other process has them.
    certificates: HostCertificates,
}

/// Runs the proxy until it is stopped. Standard input is the listening control socket.
pub fn main(log_dir: Option<OsString>) -> io::Result<()> {
    let control = io::stdin();
    // Listen again, so that clients see this process's PID in the peer credentials.
    rustix::net::listen(&control, libc::SOMAXCONN)?;
    let (_, descriptors) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, descriptors, descriptors)?;
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    confine(Path::new(&log_dir.ok_or(io::ErrorKind::InvalidInput)?))?;
    let mut server = Server {
        runtime: Builder::new_multi_thread()
            .worker_threads(cpus.min(THREADS_MAX))
            .enable_all()
            .build()?,
        proxy: Proxy::new(Some(INGRESS_LINK), Path::new("/"))?,
        listeners: BTreeMap::new(),
        certificates: HostCertificates::default(),
    };
    server.runtime.spawn(server.proxy.clone().watch_backends());
    loop {
        match Connection::accept(control.as_fd()) {
            Ok(connection) => server.serve(&connection),
            Err(_) => std::thread::sleep(PROXY_ACCEPT_RETRY),
        }
        if server.listeners.is_empty() {
            break;
        }
    }
    // Refuse further control connections, so that `swarmd` starts a new proxy.
    rustix::net::shutdown(&control, rustix::net::Shutdown::Both)?;
    server.runtime.block_on(server.proxy.stop());
    Ok(())
}

/// Gives up root for good. The process then sees no file outside `dir`.
fn confine(dir: &Path) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    std::fs::create_dir_all(dir)?;
    unistd::chown(dir, Some(user), Some(group))?;
    unistd::chroot(dir)?;
    unistd::chdir("/")?;
    unistd::setgroups(&[])?;
    unistd::setgid(group)?;
    unistd::setuid(user)?;
    nix::sys::prctl::set_no_new_privs()?;
    // Other processes of that user must not read the keys from this one's memory.
    Ok(nix::sys::prctl::set_dumpable(false)?)
}

impl Server {
    /// Carries out requests until the connection ends or one of them fails.
    fn serve(&mut self, connection: &Connection) {
        while let Ok((request, attached)) = connection.receive() {
            let replied = self.handle(request, attached).and_then(|attached| {
                let attached = attached.as_ref().map(OwnedFd::as_fd);
                connection.send(&Reply { version: VERSION }, attached)
            });
            if let Err(error) = replied {
                eprintln!("swarmd https: {request:?} failed: {error}");
                return;
            }
            // This frees replaced tables, and with each liveness check the buffers of past load.
            swarm_sys::allocator::trim();
        }
    }

    /// Returns the descriptor to attach to the reply.
    fn handle(
        &mut self,
        request: Request,
        attached: Option<OwnedFd>,
    ) -> io::Result<Option<OwnedFd>> {
        let _runtime = self.runtime.enter();
        match request {
            Request::Listen(port) => {
                let socket = attached.ok_or(io::ErrorKind::InvalidData)?;
                let listener = std::net::TcpListener::from(socket.try_clone()?);
                listener.set_nonblocking(true)?;
                let scheme = if port == PORTS[0] {
                    Scheme::Http
                } else {
                    Scheme::Https
                };
                tokio::spawn(
                    self.proxy
                        .clone()
                        .serve(TcpListener::from_std(listener)?, scheme),
                );
                self.listeners.insert(port, socket);
            }
            Request::GetListener(port) => {
                return self
                    .listeners
                    .get(&port)
                    .map(OwnedFd::try_clone)
                    .transpose();
            }
            Request::SetRoutes => self.proxy.set_routes(&control::read(attached)?),
            Request::SetCertificates => {
                self.certificates = control::read(attached)?;
                for host in self.proxy.set_certificates(&self.certificates) {
                    eprintln!("swarmd https: the certificate of {host} is unusable");
                }
            }
            Request::GetCertificates => return control::attachment(&self.certificates).map(Some),
            Request::GetMetrics => {
                // This is also the liveness check, so a thread that serves clients must respond.
                self.runtime.block_on(self.runtime.spawn(async {}))?;
                return control::attachment(&self.proxy.metrics()).map(Some);
            }
            Request::Stop => self.listeners.clear(),
        }
        Ok(None)
    }
}
