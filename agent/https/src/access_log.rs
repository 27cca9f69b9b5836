//! Counts the requests, and writes one JSON line for each. A slow disk delays no request.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use http::{HeaderValue, Method, Uri, Version};
use jiff::fmt::temporal::DateTimePrinter;
use parking_lot::Mutex;
use swarm_proto::v1::{ProxyMetrics, ProxyRequests};
use tokio::time::Instant;

use crate::headers::Scheme;
use crate::limits::{LOG_DELAY, LOG_FIELD_MAX, LOG_FILE_MAX, LOG_QUEUE_MAX};
use crate::route::Route;
use crate::traffic::Answered;

/// What is known about one request.
pub struct Entry {
    pub started: Instant,
    pub client: IpAddr,
    pub client_text: HeaderValue,
    pub scheme: Scheme,
    pub method: Method,
    pub host: String,
    pub uri: Uri,
    pub version: Version,
    pub route: Option<Arc<Route>>,
    pub backend: Option<Arc<str>>,
    pub retries: u32,
    pub status: u16,
    /// Why the proxy has refused the request, or could not serve it.
    pub error: Option<&'static str>,
    pub bytes: u64,
}

pub struct AccessLog {
    queue: Mutex<Queue>,
    path: Mutex<PathBuf>,
    wake: SyncSender<()>,
}

/// The service that a request was routed to, and the class of its status.
type ServiceAndClass = (Option<Arc<str>>, u16);

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    /// The number of requests and their microseconds.
    requests: BTreeMap<ServiceAndClass, (u64, u64)>,
    retries: u64,
    dropped: u64,
}

/// Appends fields to a JSON object. Unlike a derived `Serialize`, it does not scan the keys for
/// characters to escape, once for each request.
macro_rules! fields {
    ($line:ident, $($key:ident: $value:expr),* $(,)?) => {{$(
        $line.extend_from_slice(concat!(",\"", stringify!($key), "\":").as_bytes());
        // Serializing into memory cannot fail.
        let _ = serde_json::to_writer(&mut $line, &$value);
    )*}};
}

impl Entry {
    /// Returns the line of the log. The query is left out, because it often carries tokens.
    fn line(&self, micros: u64) -> Vec<u8> {
        const TIME: DateTimePrinter = DateTimePrinter::new().precision(Some(3));
        let protocol = match self.version {
            Version::HTTP_10 => "HTTP/1.0",
            Version::HTTP_2 => "HTTP/2.0",
            _ => "HTTP/1.1",
        };
        let mut line = Vec::with_capacity(320);
        line.extend_from_slice(b"{\"time\":\"");
        let _ = TIME.print_timestamp(&jiff::Timestamp::now(), &mut line);
        line.push(b'"');
        fields! {
            line,
            client: self.client_text.to_str().ok(),
            scheme: self.scheme.name(),
            protocol: protocol,
            method: shortened(self.method.as_str()),
            host: shortened(&self.host),
            path: shortened(self.uri.path()),
            status: self.status,
            bytes: self.bytes,
            micros: micros,
            service: self.route.as_ref().map(|it| &*it.service),
            backend: self.backend.as_deref(),
            retries: self.retries,
        }
        if let Some(error) = self.error {
            fields! { line, error: error }
        }
        line.extend_from_slice(b"}\n");
        line
    }
}

fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(LOG_FIELD_MAX)]
}

impl AccessLog {
    /// Starts the thread that writes `access.log` in `dir`. It ends when the log is dropped.
    pub fn start(dir: &Path) -> io::Result<Arc<Self>> {
        let (wake, woken) = sync_channel(1);
        let log = Arc::new(Self {
            queue: Mutex::default(),
            path: Mutex::new(dir.join("access.log")),
            wake,
        });
        let weak = Arc::downgrade(&log);
        std::thread::Builder::new().spawn(move || {
            for () in woken {
                std::thread::sleep(LOG_DELAY);
                weak.upgrade().inspect(|log| log.flush());
            }
        })?;
        Ok(log)
    }

    pub fn record(&self, entry: &Entry) {
        let at = Instant::now();
        let took = at - entry.started;
        if let Some(route) = &entry.route {
            route.traffic.count(&Answered {
                at,
                took,
                client: entry.client,
                path: entry.uri.path(),
                query: entry.uri.query(),
                status: entry.status,
                error: entry.error,
            });
        }
        let micros = took.as_micros() as u64;
        let service = entry.route.as_ref().map(|it| &it.service);
        let text = entry.line(micros);
        let mut queue = self.queue.lock();
        let key = (service.cloned(), entry.status / 100);
        let (count, total) = queue.requests.entry(key).or_default();
        (*count, *total) = (*count + 1, *total + micros);
        queue.retries += u64::from(entry.retries);
        if queue.lines.is_empty() {
            let _ = self.wake.try_send(());
        }
        if queue.lines.len() < LOG_QUEUE_MAX {
            queue.lines.extend_from_slice(&text)
        } else {
            queue.dropped += 1
        }
    }

    /// Writes the waiting lines. Blocks.
    pub fn flush(&self) {
        let path = self.path.lock();
        let lines = std::mem::take(&mut self.queue.lock().lines);
        if !lines.is_empty() && append(&path, &lines).is_err() {
            self.queue.lock().dropped += lines.split_inclusive(|it| *it == b'\n').count() as u64;
        }
    }

    /// Drops the counters of the services that are no longer routed.
    pub fn retain_services(&self, is_routed: impl Fn(&str) -> bool) {
        let requests = &mut self.queue.lock().requests;
        requests.retain(|(service, _), _| service.as_deref().is_none_or(&is_routed));
    }

    pub fn metrics(&self) -> ProxyMetrics {
        let queue = self.queue.lock();
        let requests = queue
            .requests
            .iter()
            .map(|((service, class), (count, micros))| ProxyRequests {
                service: service.as_deref().unwrap_or_default().to_owned(),
                status_class: (*class).into(),
                count: *count,
                micros: *micros,
            });
        ProxyMetrics {
            requests: requests.collect(),
            retries: queue.retries,
            dropped_log_lines: queue.dropped,
            ..ProxyMetrics::default()
        }
    }
}

fn append(path: &Path, lines: &[u8]) -> io::Result<()> {
    let mut file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(lines)?;
    if file.metadata()?.len() >= LOG_FILE_MAX {
        fs::rename(path, path.with_extension("log.1"))
    } else {
        Ok(())
    }
}
