//! The proxy's side in `swarmd`: binds its ports, and passes them to its process.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::control::{Connection, Publisher, Reply, Request, VERSION};
use super::port::ProxyPort;
use crate::config::DataplaneConfig;
use crate::error::{NetworkError, failed_to};
use crate::helper::Supervisor;
use crate::host::Host;
use crate::host::ports::{PROXY_SOCKET, reserve};
use crate::sync::blocking;

type Listeners = BTreeMap<ProxyPort, (Publisher, OwnedFd)>;

/// The node's IPv6 listening sockets, and the helper process that serves them.
#[derive(Debug)]
pub struct Proxy {
    /// The lock also serialises requests to the helper, and calls of `helper`.
    listeners: Mutex<Listeners>,
    /// Has a process while there is a port.
    helper: Supervisor,
}

impl Proxy {
    /// Takes over the ports of a running helper, if any.
    pub fn new(config: &DataplaneConfig) -> Self {
        let proxy = Self {
            listeners: Mutex::default(),
            helper: Supervisor::new(config, "IPv6 proxy", PROXY_SOCKET),
        };
        // After a failure, `run` restarts it with the ports received; publishers reopen the rest.
        let adopt = |connection| proxy.adopt(connection, &mut proxy.listeners.lock());
        proxy.helper.adopt_proxy(adopt);
        proxy
    }

    fn adopt(&self, connection: Connection, listeners: &mut Listeners) -> io::Result<()> {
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
        let (socket, number) = self.helper.in_host(|| port.bind())?;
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
            self.helper.kill();
        }
        if listeners.is_empty() {
            self.helper.release();
        }
    }

    /// Restarts the helper whenever it exits while it has ports, until cancelled.
    pub async fn run(self: Arc<Self>, cancel: CancellationToken) {
        let supervise = self.helper.run(|| blocking(&self, Self::recover));
        cancel.run_until_cancelled(supervise).await;
    }

    /// Starts a successor to the helper, unless it has one already.
    fn recover(&self) -> Result<(), NetworkError> {
        let listeners = self.listeners.lock();
        if self.helper.is_running() {
            return Ok(());
        }
        self.start(&listeners)
            .map_err(failed_to("open published ports to IPv6 clients"))
    }

    /// Sends one request, and returns whether a running helper has carried it out.
    fn send(&self, request: &Request, socket: Option<&OwnedFd>) -> bool {
        let call = |connection: Connection| connection.call(request, socket.map(AsFd::as_fd));
        self.helper.connect().and_then(call).is_ok()
    }

    /// Kills the helper, if any, and starts another.
    fn restart(&self, listeners: &Listeners) -> io::Result<()> {
        self.helper.kill();
        self.start(listeners)
    }

    /// Starts a helper that serves `listeners`, unless there are none.
    fn start(&self, listeners: &Listeners) -> io::Result<()> {
        if listeners.is_empty() {
            self.helper.release();
            return Ok(());
        }
        let command = self.helper.command("proxy");
        self.helper.start_proxy(command, |connection| {
            for (port, (publisher, socket)) in listeners {
                connection.call(&Request::Open(*port, *publisher), Some(socket.as_fd()))?;
            }
            Ok(())
        })
    }
}
