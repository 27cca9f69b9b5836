//! The application's users. They are outside the cluster, and write through every host's proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use serde::Deserialize;

use super::containers::Service;
use crate::operator::site::{CONSOLE, Site};

const SCRIPT: &str = include_str!("../../../clients/shop_clients.py");
/// The route's certificate, in the site's directory.
pub(super) const CERTIFICATE: &str = "cert.pem";

/// A client, which sends one request at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Client {
    pub(super) host: String,
    pub(super) store: Service,
    /// Whether the connections to the proxy and to the store are reused.
    pub(super) is_kept: bool,
}

/// A write that has ended.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Request {
    pub(super) client: Client,
    pub(super) key: u64,
    #[serde(skip, default = "Instant::now")]
    pub(super) ended: Instant,
    pub(super) seconds: f64,
    /// The version that has acknowledged the write, or the error.
    pub(super) result: Result<String, String>,
}

impl Request {
    pub(super) fn started(&self) -> Instant {
        self.ended - Duration::from_secs_f64(self.seconds)
    }
}

/// The running clients. They stop on drop.
pub(super) struct Clients {
    process: Child,
    count: usize,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Clients {
    pub(super) fn start(site: &Site) -> Result<Self> {
        let mut command = site.cluster.switch_command("/usr/bin/python3")?;
        command.args(["-c", SCRIPT]).arg(site.path(CERTIFICATE));
        for host in &site.entrances {
            command.arg(format!("{host}={}", site.cluster.addr(host)?));
        }
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(process.stdout.take().context("a pipe")?);
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        std::thread::spawn(move || {
            let parse = |line: std::io::Result<String>| serde_json::from_str(&line.ok()?).ok();
            for request in output.lines().map_while(parse) {
                log.lock().push(request);
            }
        });
        let count = site.entrances.len() * (Service::STORES.len() + 1);
        Ok(Self {
            process,
            count,
            requests,
        })
    }

    /// Fails unless each client's latest request has started after `since`, and has succeeded.
    pub(super) fn ensure_served(&self, since: Instant) -> Result<()> {
        let requests = self.requests.lock();
        let mut latest = BTreeMap::new();
        latest.extend(requests.iter().map(|request| (&request.client, request)));
        for (client, request) in &latest {
            ensure!(
                request.result.is_ok(),
                "{client:?} gets {:?}",
                request.result
            );
            ensure!(request.started() > since, "{client:?} waits for a response");
        }
        ensure!(latest.len() == self.count, "a client waits for a response");
        Ok(())
    }

    /// Returns what [`Self::take`] would, without removing it.
    pub(super) fn peek(&self) -> Vec<Request> {
        self.requests.lock().clone()
    }

    /// Returns the requests that have ended since the last call.
    pub(super) fn take(&self) -> Vec<Request> {
        std::mem::take(&mut self.requests.lock())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Reads all keys of a store through the route.
pub(super) fn stored_keys(site: &Site, store: Service) -> Result<BTreeSet<u64>> {
    let listing = site.cluster.in_switch(&format!(
        "curl -fsS -m 40 --noproxy '*' --cacert {} --resolve shop.example:443:{} 'https://shop.example/{}?new'",
        site.path(CERTIFICATE).display(),
        site.cluster.addr(CONSOLE)?,
        store.key(),
    ))?;
    listing
        .split_whitespace()
        .map(|key| Ok(key.parse()?))
        .collect()
}
