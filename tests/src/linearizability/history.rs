//! Records the requests and responses for each object, with their timing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// An object's state as returned in a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    /// The value from the last write; unique within a history.
    pub value: u64,
    /// The object's ID, which changes when it is recreated under the same name.
    pub id: String,
    /// The version, which increases with every change, including the cluster's own changes.
    pub version: u64,
}

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Creates the object with this value.
    Create(u64),
    /// Updates the object from the observed state to this value.
    Update(Observed, u64),
    /// Removes the object by name.
    Remove,
    /// Reads the object.
    Get,
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The object with this ID was created, updated or removed.
    Done(String),
    /// The result of a read; `None` if the object does not exist.
    Saw(Option<Observed>),
    /// Create rejected: the name is taken.
    Exists,
    /// Update or remove rejected: the object does not exist.
    Gone,
    /// Update rejected: version conflict.
    Stale,
    /// The request may take effect now, later or never.
    Unknown,
}

/// A client and the host that it connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientId {
    /// Number of the client.
    pub client: u16,
    /// Number of the host.
    pub host: u16,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Logical time just before the request was sent.
    pub call: u64,
    /// Logical time just after the response arrived.
    pub ret: u64,
    /// The request.
    pub operation: Request,
    /// The response.
    pub response: Response,
    /// The client that sent the request.
    pub client_id: ClientId,
    /// When it was sent, from the beginning of the history.
    pub at: Duration,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = match self.response {
            Response::Unknown => "?".to_owned(),
            _ => self.ret.to_string(),
        };
        write!(
            f,
            "{:>9.3}s  [{}, {until}]  client {} at h{}: ",
            self.at.as_secs_f64(),
            self.call,
            self.client_id.client,
            self.client_id.host
        )?;
        match &self.operation {
            Request::Create(value) => write!(f, "create {value}")?,
            Request::Update(seen, value) => write!(f, "update {} to {value}", seen.value)?,
            Request::Remove => write!(f, "remove")?,
            Request::Get => write!(f, "get")?,
        }
        match &self.response {
            Response::Done(_) => write!(f, " -> done"),
            Response::Saw(None) => write!(f, " -> nothing there"),
            Response::Saw(Some(seen)) => write!(f, " -> {} (version {})", seen.value, seen.version),
            Response::Exists => write!(f, " -> the name is taken"),
            Response::Gone => write!(f, " -> there is none"),
            Response::Stale => write!(f, " -> out of sequence"),
            Response::Unknown => write!(f, " -> outcome unknown"),
        }
    }
}

/// All records of one object.
#[derive(Clone, Debug, Default)]
pub struct ObjectHistory {
    /// The object's state before the first record.
    pub start: Option<Observed>,
    /// Operations, in no particular order.
    pub records: Vec<Record>,
}

/// Collects records from many clients.
pub struct History {
    ticks: AtomicU64,
    began: Instant,
    objects: Mutex<BTreeMap<String, ObjectHistory>>,
}

impl Default for History {
    fn default() -> Self {
        Self {
            ticks: AtomicU64::new(1),
            began: Instant::now(),
            objects: Mutex::default(),
        }
    }
}

impl History {
    /// Advances the logical clock shared by all clients. If one operation returned before another
    /// was called, it has the smaller tick.
    pub fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns the time since the history began.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Sets an object's initial state.
    pub fn starts_with(&self, object: &str, seen: Observed) {
        self.objects
            .lock()
            .entry(object.to_owned())
            .or_default()
            .start = Some(seen);
    }

    /// Adds a record.
    pub fn add(&self, object: &str, record: Record) {
        let mut objects = self.objects.lock();
        match objects.get_mut(object) {
            Some(history) => history.records.push(record),
            None => {
                let history = ObjectHistory {
                    start: None,
                    records: vec![record],
                };
                objects.insert(object.to_owned(), history);
            }
        }
    }

    /// Names of the objects.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.objects.lock().keys().cloned().collect()
    }

    /// Removes and returns all histories, by object name.
    #[must_use]
    pub fn take(&self) -> BTreeMap<String, ObjectHistory> {
        std::mem::take(&mut self.objects.lock())
    }
}
