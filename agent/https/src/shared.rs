//! The state that all connections share.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLog;
use crate::certificates::Certificates;
use crate::limits::{CONNECTIONS_MAX, UPLOAD_POOL};
use crate::table::Table;

pub struct Shared {
    pub table: ArcSwap<Table>,
    /// Wakes the requests that wait for a backend.
    pub table_changed: Notify,
    pub certificates: Arc<Certificates>,
    pub tls: TlsAcceptor,
    pub log: Arc<AccessLog>,
    /// The network interface that leads to the backends.
    pub device: Option<&'static str>,
    /// One permit for each client connection that may still be accepted.
    pub connections: Arc<Semaphore>,
    /// For each client, its number of connections, and one permit for each request that it may start.
    pub clients: Mutex<HashMap<IpAddr, (u32, Arc<Semaphore>)>>,
    /// One permit for each byte by which an HTTP/2 window may still grow.
    pub upload_pool: Arc<Semaphore>,
    pub stopping: CancellationToken,
}

impl Shared {
    pub fn new(device: Option<&'static str>, log_dir: &Path) -> io::Result<Self> {
        let certificates = Arc::new(Certificates::default());
        Ok(Self {
            table: ArcSwap::default(),
            table_changed: Notify::new(),
            tls: certificates.clone().acceptor().map_err(io::Error::other)?,
            certificates,
            log: AccessLog::start(log_dir)?,
            device,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)),
            clients: Mutex::default(),
            upload_pool: Arc::new(Semaphore::new(UPLOAD_POOL)),
            stopping: CancellationToken::new(),
        })
    }
}
