//! The proxy's side in `swarmd`: binds its ports, and starts, restarts and upgrades its process.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_sys::process::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::control::{self, Connection, Publisher, Reply, Request, VERSION};
use super::port::ProxyPort;
use crate::config::DataplaneConfig;
use crate::error::failed_to;
use crate::helper;
use crate::host::Host;
use crate::host::netns::run_in;
use crate::host::ports::{PROXY_SOCKET, reserve};
use crate::sync::blocking;

type Listeners = BTreeMap<ProxyPort, (Publisher, OwnedFd)>;

/// The node's IPv6 listening sockets, and the helper process that serves them.
#[derive(Debug)]
pub struct Proxy {
    /// The lock also serialises requests to the helper, and changes of `process`.
    listeners: Mutex<Listeners>,
    /// The most recently started helper; `None` while there is no port.
    process: watch::Sender<Option<Arc<Handle>>>,
    exe: PathBuf,
    socket: PathBuf,
    netns: Option<File>,
}

impl Proxy {
    /// Takes over the ports of a running helper, if any. `netns` is the host's namespace.
    pub fn new(config: &DataplaneConfig, netns: Option<File>) -> Self {
        let proxy = Self {
            listeners: Mutex::default(),
            process: watch::Sender::new(None),
            exe: config.helper_exe.clone(),
            socket: config.run_dir.join(PROXY_SOCKET),
            netns,
        };
        if let Ok(connection) = Connection::connect(&proxy.socket) {
            let mut listeners = proxy.listeners.lock();
            if let Err(error) = proxy.adopt(connection, &mut listeners) {
                // `run` restarts it with the ports that were received; publishers reopen the rest.
                tracing::warn!(%error, "cannot take over the IPv6 proxy; replacing it");
                helper::kill(proxy.process.borrow().as_deref());
            }
        }
        proxy
    }

    fn adopt(&self, connection: Connection, listeners: &mut Listeners) -> io::Result<()> {
        self.process
            .send_replace(helper::peer(&connection).map(Arc::new));
        connection.send(&Request::List, None)?;
        let version = loop {
            match connection.receive()? {
                (Reply::Listener(port, publisher), socket) => {
                    listeners.extend(socket.map(|socket| (port, (publisher, socket))));
                }
                (Reply::Done { version }, _) => break version,
            }
        };
        if version == VERSION {
            return Ok(());
        }
        // Without ports, the old helper exits after its last connection. New connections wait in
        // the sockets' backlogs until the new helper has started.
        tracing::info!("replacing the IPv6 proxy");
        for port in listeners.keys() {
            connection.call(&Request::Close(*port), None)?;
        }
        self.start(listeners)
    }

    /// Reserves a port on the host address `at`, like [`reserve`]. A port on an IPv6 address is
    /// opened in the proxy, which keeps its socket.
    pub fn reserve(
        &self,
        host: &Host,
        publisher: Publisher,
        (protocol, number): (u8, u16),
        at: Option<IpAddr>,
    ) -> io::Result<(Option<OwnedFd>, u16)> {
        match ProxyPort::of(protocol, number, at, false) {
            Some(port) => Ok((None, self.open(publisher, port)?)),
            None => reserve(host, protocol, number, at),
        }
    }

    /// Opens a port (number 0 = any free one) and returns its number. Idempotent.
    ///
    /// # Errors
    /// Fails with `EADDRINUSE` if another program or publisher has the port, and with
    /// `EADDRNOTAVAIL` if the host does not have the address or has no IPv6.
    pub fn open(&self, publisher: Publisher, port: ProxyPort) -> io::Result<u16> {
        let mut listeners = self.listeners.lock();
        if listeners
            .get(&port)
            .is_some_and(|(owner, _)| *owner == publisher)
        {
            return Ok(port.number);
        }
        let (socket, number) = run_in(self.netns.as_ref().map(AsFd::as_fd), || port.bind())?;
        let port = ProxyPort { number, ..port };
        let is_sent = self.send(&Request::Open(port, publisher), Some(&socket));
        listeners.insert(port, (publisher, socket));
        if !is_sent && let Err(error) = self.restart(&listeners) {
            listeners.remove(&port);
            return Err(error);
        }
        Ok(number)
    }

    /// Whether any port is open.
    pub fn has_ports(&self) -> bool {
        !self.listeners.lock().is_empty()
    }

    /// Closes each port of `publisher` for which `keep` returns false.
    pub fn retain(&self, publisher: Publisher, keep: impl Fn(&ProxyPort) -> bool) {
        let mut listeners = self.listeners.lock();
        let closed =
            listeners.extract_if(.., |port, (owner, _)| *owner == publisher && !keep(port));
        let closed: Vec<ProxyPort> = closed.map(|(port, _)| port).collect();
        if !closed
            .iter()
            .all(|port| self.send(&Request::Close(*port), None))
        {
            // `run` restarts it with the remaining ports.
            helper::kill(self.process.borrow().as_deref());
        }
        if listeners.is_empty() && self.process.send_replace(None).is_some() {
            // A leftover file is harmless: connecting to it fails.
            let _ = fs::remove_file(&self.socket);
        }
    }

    /// Restarts the helper whenever it exits while it has ports, until cancelled.
    pub async fn run(self: Arc<Self>, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.supervise()).await;
    }

    async fn supervise(self: &Arc<Self>) {
        let mut current = self.process.subscribe();
        let mut delay = Duration::ZERO;
        loop {
            let (process, since) = (current.borrow_and_update().clone(), Instant::now());
            let process = tokio::select! {
                _ = current.changed() => continue,
                Some(process) = helper::exit_of(process) => process,
            };
            delay = helper::restart_delay(delay, since.elapsed());
            tokio::time::sleep(delay).await;
            let restarted = blocking(self, move |proxy| {
                proxy
                    .recover(&process)
                    .map_err(failed_to("restart the IPv6 proxy"))
            });
            if let Err(error) = restarted.await {
                tracing::warn!(%error, "published ports are closed to IPv6 clients; will retry");
            }
        }
    }

    /// Starts a successor to the helper `exited`, unless it has one already.
    fn recover(&self, exited: &Arc<Handle>) -> io::Result<()> {
        let listeners = self.listeners.lock();
        let current = self.process.borrow().clone();
        if !current.is_some_and(|current| Arc::ptr_eq(&current, exited)) {
            return Ok(());
        }
        tracing::warn!("the IPv6 proxy exited");
        self.start(&listeners)
    }

    /// Sends one request, and returns whether a running helper has carried it out.
    fn send(&self, request: &Request, socket: Option<&OwnedFd>) -> bool {
        let call = |connection: Connection| connection.call(request, socket.map(AsFd::as_fd));
        let is_started = self.process.borrow().is_some();
        is_started && Connection::connect(&self.socket).and_then(call).is_ok()
    }

    /// Kills the helper, if any, and starts another.
    fn restart(&self, listeners: &Listeners) -> io::Result<()> {
        helper::kill(self.process.borrow().as_deref());
        self.start(listeners)
    }

    /// Starts a helper that serves `listeners`, unless there are none.
    fn start(&self, listeners: &Listeners) -> io::Result<()> {
        if listeners.is_empty() {
            self.process.send_replace(None);
            return Ok(());
        }
        let mut command = Command::new(&self.exe);
        // The path only identifies the process. The socket itself is its standard input.
        command
            .arg("proxy")
            .arg(&self.socket)
            .stdin(control::listen(&self.socket)?)
            .stdout(Stdio::null())
            .stderr(helper::create_log(&self.socket.with_extension("log"))?);
        // Connect first, so that the helper sees EOF and exits if this process dies now.
        let connection = Connection::connect(&self.socket)?;
        let process = helper::spawn(command, self.netns.as_ref().map(AsFd::as_fd), Vec::new())?;
        let opened = listeners
            .iter()
            .try_for_each(|(port, (publisher, socket))| {
                connection.call(&Request::Open(*port, *publisher), Some(socket.as_fd()))
            });
        if opened.is_err() {
            helper::kill(Some(&process));
        }
        self.process.send_replace(Some(Arc::new(process)));
        opened
    }
}
