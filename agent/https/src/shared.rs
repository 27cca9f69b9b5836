//! The state that all connections share.

use std::io;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::{Notify, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLog;
use crate::certificates::{Certificates, Unnamed};
use crate::limits::{CONNECTIONS_MAX, HASHES_MAX, UPLOAD_POOL};
use crate::quota::Quotas;
use crate::settings::Settings;
use crate::table::Table;

pub struct Shared {
    pub table: ArcSwap<Table>,
    /// Wakes the requests that wait for a backend.
    pub table_changed: Notify,
    pub certificates: Arc<Certificates>,
    pub settings: ArcSwap<Settings>,
    pub tls: TlsAcceptor,
    /// For trusted proxies, which may ask for no host name or for the node's.
    pub tls_for_proxies: TlsAcceptor,
    pub log: Arc<AccessLog>,
    /// The network interface that leads to the backends.
    pub device: Option<&'static str>,
    /// One permit for each client connection that may still be accepted.
    pub connections: Arc<Semaphore>,
    pub quotas: Arc<Quotas>,
    /// One permit for each password that may be hashed now.
    pub hashing: Arc<Semaphore>,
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
            settings: ArcSwap::default(),
            tls: certificates.acceptor(Unnamed::Refuse)?,
            tls_for_proxies: certificates.acceptor(Unnamed::Serve)?,
            certificates,
            log: AccessLog::start(log_dir)?,
            device,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)),
            quotas: Arc::default(),
            hashing: Arc::new(Semaphore::new(HASHES_MAX)),
            upload_pool: Arc::new(Semaphore::new(UPLOAD_POOL)),
            stopping: CancellationToken::new(),
        })
    }
}
