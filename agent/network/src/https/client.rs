//! The HTTPS proxy's side in `swarmd`: binds its ports, and configures and upgrades its process.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use swarm_proto::routes::PORTS;
use swarm_proto::v1::{HostCertificates, ProxyMetrics, ProxyRoutes};
use swarm_sys::process::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::control::{self, Reply, Request, VERSION};
use crate::config::DataplaneConfig;
use crate::control_socket::Connection;
use crate::error::NetworkError;
use crate::helper::{self, Supervisor};
use crate::host::ports::{HTTPS_SOCKET, program_at};
use crate::sync::blocking;
use crate::timing::{HTTPS_CHECK_INTERVAL, HTTPS_END_TIMEOUT, HTTPS_RETRY};

/// Lets each thread's cache hold the small blocks of a batch of requests. The fast bins would be merged
/// at each large block, of which every request has several.
const ALLOCATOR: &str = "glibc.malloc.tcache_count=128:glibc.malloc.mxfast=0";

/// The process that serves this node's routes.
#[derive(Debug)]
pub struct Https {
    /// The lock also serialises requests to the process, and calls of `helper`.
    state: Mutex<State>,
    /// Has a process while there is a route.
    helper: Supervisor,
    /// Why routes are not served, or only on one port.
    problems: watch::Sender<Vec<String>>,
    addr: Option<IpAddr>,
    log_dir: PathBuf,
}

#[derive(Debug, Default)]
struct State {
    /// `None` until this `swarmd` has them. The process keeps its own until then.
    routes: Option<ProxyRoutes>,
    certificates: Option<HostCertificates>,
    listeners: BTreeMap<u16, OwnedFd>,
    /// Whether the process has another version. It gets no routes, since it could ignore their
    /// access rules, and serves those that it has until it is replaced.
    is_outdated: bool,
    /// The last process that was told to stop. It may still be finishing its requests.
    stopped: Option<Arc<Handle>>,
}

/// Why a port for routes is not open.
#[derive(Debug, thiserror::Error)]
enum PortError {
    #[error(
        "routes need port {port}, which is in use by {program}: stop it, or set https-listen in swarmd.toml"
    )]
    InUse { port: u16, program: String },
    #[error("cannot open port {port} for routes: {source}")]
    Other { port: u16, source: std::io::Error },
}

impl Https {
    /// Takes over a running proxy, if any.
    pub fn new(config: &DataplaneConfig) -> Self {
        let https = Self {
            state: Mutex::default(),
            helper: Supervisor::new(config, "HTTPS proxy", HTTPS_SOCKET),
            problems: watch::Sender::default(),
            addr: config.https_addr,
            log_dir: config.https_log_dir.clone(),
        };
        https
            .helper
            .adopt_proxy(|connection| https.adopt(connection));
        https
    }

    fn adopt(&self, connection: Connection) -> io::Result<()> {
        let mut state = self.state.lock();
        for port in PORTS {
            connection.send(&Request::GetListener(port), None)?;
            let (Reply { version }, socket) = connection.receive()?;
            state.is_outdated = version != VERSION;
            state.listeners.extend(socket.map(|socket| (port, socket)));
        }
        drop(connection);
        let is_wanted = |socket: &OwnedFd| {
            let bound = net::getsockname(socket)
                .ok()
                .and_then(|it| SocketAddr::try_from(it).ok());
            let (bound, wanted) = (bound.map(|it| it.ip()), self.addr);
            bound.zip(wanted).is_some_and(|(bound, wanted)| {
                bound == wanted || (bound.is_unspecified() && wanted.is_unspecified())
            })
        };
        if !state.listeners.values().all(is_wanted) {
            self.stop(&mut state);
        }
        Ok(())
    }

    /// Whether the node serves routes at all.
    pub fn is_enabled(&self) -> bool {
        self.addr.is_some()
    }

    /// Returns one sentence for each reason why routes are not served.
    pub fn problems(&self) -> watch::Receiver<Vec<String>> {
        self.problems.subscribe()
    }

    /// Returns once the proxy uses these routes, or has failed. Without any, stops it.
    /// An outdated proxy is replaced instead, once a manager has sent the certificates.
    pub fn set_routes(&self, routes: ProxyRoutes) {
        let mut state = self.state.lock();
        if self.is_enabled() && state.routes.as_ref() != Some(&routes) {
            let sent = control::attachment(&routes);
            state.routes = Some(routes);
            if state.is_outdated {
                self.reconcile(&mut state, self.helper.is_running());
            } else {
                self.update(&mut state, Request::SetRoutes, sent);
            }
        }
    }

    pub fn set_certificates(&self, certificates: HostCertificates) {
        let mut state = self.state.lock();
        if state.certificates.as_ref() != Some(&certificates) {
            let sent = control::attachment(&certificates);
            state.certificates = Some(certificates);
            self.update(&mut state, Request::SetCertificates, sent);
        }
    }

    /// Returns the certificates that are served, also before a manager has sent any to this `swarmd`.
    pub fn certificates(&self) -> Option<HostCertificates> {
        let state = self.state.lock();
        let ask = || control::read(self.call(Request::GetCertificates, None).ok()?).ok();
        state.certificates.clone().or_else(ask)
    }

    /// Stops the proxy, and waits for it to exit. Requests in progress get a few seconds to finish.
    pub async fn end(self: &Arc<Self>) {
        let stop = |https: &Self| {
            https.set_routes(ProxyRoutes::default());
            Ok(https.state.lock().stopped.take())
        };
        let process = blocking(self, stop).await.ok().flatten();
        let exit = || tokio::time::timeout(HTTPS_END_TIMEOUT, helper::exit_of(process.clone()));
        if exit().await.is_err() {
            helper::kill(process.as_deref());
            let _ = exit().await;
        }
    }

    pub fn metrics(&self) -> Option<ProxyMetrics> {
        let _state = self.state.lock();
        control::read(self.call(Request::GetMetrics, None).ok()?).ok()
    }

    /// Tells the process of a change of `state`.
    fn update(&self, state: &mut State, request: Request, attached: io::Result<OwnedFd>) {
        let sent = attached.and_then(|it| self.call(request, Some(&it)));
        self.reconcile(state, sent.is_ok());
    }

    /// Brings the ports and the process in line with `state`. `is_current` tells whether there is a
    /// process that has its routes and certificates.
    fn reconcile(&self, state: &mut State, mut is_current: bool) {
        let Some(routes) = &state.routes else { return };
        if routes.routes.is_empty() {
            return self.stop(state);
        }
        let mut problems = Vec::new();
        for port in PORTS {
            if state.listeners.contains_key(&port) {
                continue;
            }
            match self.helper.in_host(|| Ok(self.bind(port))) {
                Ok(Ok(socket)) => {
                    is_current =
                        is_current && self.call(Request::Listen(port), Some(&socket)).is_ok();
                    state.listeners.insert(port, socket);
                }
                Ok(Err(error)) => problems.push(error.to_string()),
                Err(error) => problems.push(format!("cannot open port {port} for routes: {error}")),
            }
        }
        // A new process would have no certificates before a manager has sent them.
        let is_replaced = state.is_outdated && state.certificates.is_some();
        if !state.listeners.is_empty() && (!is_current || is_replaced) {
            if !is_current || self.call(Request::Stop, None).is_err() {
                self.helper.kill();
            }
            state.is_outdated = false;
            let started = self.start(state).err();
            problems.extend(started.map(|error| format!("cannot start the HTTPS proxy: {error}")));
        }
        self.report(problems);
    }

    fn report(&self, problems: Vec<String>) {
        self.problems.send_if_modified(|known| {
            let is_new = *known != problems;
            *known = problems;
            is_new
        });
    }

    /// Opens a port in the calling thread's namespace.
    fn bind(&self, port: u16) -> Result<OwnedFd, PortError> {
        let addr = self.addr.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let bound = listener(SocketAddr::new(addr, port)).or_else(|error| {
            let has_no_ipv6 = addr.is_unspecified() && error != rustix::io::Errno::ADDRINUSE;
            if has_no_ipv6 {
                listener((Ipv4Addr::UNSPECIFIED, port).into())
            } else {
                Err(error)
            }
        });
        bound.map_err(|error| match program_at(libc::IPPROTO_TCP as u8, port) {
            Ok(Some(program)) => PortError::InUse { port, program },
            _ => PortError::Other {
                port,
                source: error.into(),
            },
        })
    }

    fn stop(&self, state: &mut State) {
        if self.call(Request::Stop, None).is_err() {
            self.helper.kill();
        }
        state.is_outdated = false;
        state.stopped = self.helper.release().or(state.stopped.take());
        for socket in std::mem::take(&mut state.listeners).into_values() {
            // Frees the port now, although the process may not have closed its descriptor yet.
            let _ = net::shutdown(socket, net::Shutdown::Both);
        }
        self.report(Vec::new());
    }

    fn call(&self, request: Request, attached: Option<&OwnedFd>) -> io::Result<Option<OwnedFd>> {
        call(&self.helper.connect()?, request, attached)
    }

    /// Starts a process. Clients wait in the sockets' backlogs until it is configured.
    fn start(&self, state: &State) -> io::Result<()> {
        let mut command = self.helper.command("https");
        command.arg(&self.log_dir).env_clear();
        command.env("GLIBC_TUNABLES", ALLOCATOR);
        self.helper.start_proxy(command, |connection| {
            // Until it has them, the proxy tells load balancers that it is not ready.
            if let Some(certificates) = &state.certificates {
                let certificates = control::attachment(certificates)?;
                call(connection, Request::SetCertificates, Some(&certificates))?;
            }
            let routes = control::attachment(&state.routes.clone().unwrap_or_default())?;
            call(connection, Request::SetRoutes, Some(&routes))?;
            let mut listeners = state.listeners.iter();
            listeners.try_for_each(|(port, it)| {
                call(connection, Request::Listen(*port), Some(it)).map(drop)
            })
        })
    }

    /// Restarts the process whenever it exits or hangs, and retries ports that are in use, until
    /// cancelled.
    pub async fn run(self: Arc<Self>, cancel: CancellationToken) {
        let recover = || blocking(&self, Self::recover);
        let retry = async {
            let mut problems = self.problems();
            // The kernel does not report that a port has become free.
            while problems.wait_for(|all| !all.is_empty()).await.is_ok() {
                tokio::time::sleep(HTTPS_RETRY).await;
                let _ = recover().await;
            }
        };
        let check = async {
            loop {
                tokio::time::sleep(HTTPS_CHECK_INTERVAL).await;
                if self.helper.is_running() {
                    let _ = blocking(&self, Self::kill_if_hung).await;
                }
            }
        };
        let all = async { tokio::join!(self.helper.run(recover), retry, check) };
        cancel.run_until_cancelled(all).await;
    }

    /// Kills a process that misses two requests in a row. One could be missed while the host is paused.
    fn kill_if_hung(&self) -> Result<(), NetworkError> {
        let process = self.helper.process();
        let times_out = || {
            let _state = self.state.lock();
            let reply = self.call(Request::GetMetrics, None);
            reply.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        if times_out() && times_out() {
            tracing::warn!("the HTTPS proxy does not respond; replacing it");
            helper::kill(process.as_deref());
        }
        Ok(())
    }

    /// Reconciles after an exit or a problem. What still fails is reported in [`Self::problems`].
    fn recover(&self) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        let is_running = self.helper.is_running();
        if !is_running {
            self.helper.release();
        }
        self.reconcile(&mut state, is_running);
        Ok(())
    }
}

fn call(
    connection: &Connection,
    request: Request,
    attached: Option<&OwnedFd>,
) -> io::Result<Option<OwnedFd>> {
    connection.send(&request, attached.map(AsFd::as_fd))?;
    connection.receive::<Reply>().map(|(_, attached)| attached)
}

fn listener(addr: SocketAddr) -> rustix::io::Result<OwnedFd> {
    let family = if addr.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if addr.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    // A floating address may come later.
    sockopt::set_ip_freebind(&socket, true)?;
    net::bind(&socket, &addr)?;
    net::listen(&socket, libc::SOMAXCONN)?;
    Ok(socket)
}
