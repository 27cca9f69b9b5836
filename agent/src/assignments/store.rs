//! The agent's persistent state: accepted assignments (tasks, and networks with their tables),
//! each task's progress, and the known managers.
//!
//! The database is in `<data>/agent`. A single writer commits all pending batches together and
//! syncs them. Values are split into 6 KiB parts under several keys, because sled stores a page
//! over 128 KiB as a blob that it never syncs. After a failed write the disk's contents are
//! unknown, so nothing more is written: the process must exit, and the next one resumes from the
//! disk. Running tasks are not affected.
//!
//! A damaged database can return old versions of some or all pages, which could start a task a
//! second time. To detect this, every commit also writes a checksum over all records and a commit
//! count, and the `mark` file next to the database records the last durable count.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use prost::Message;
use sha2::{Digest as _, Sha256};
use swarm_disk::{Changes, Database, DatabaseError, Disk, File, Threads, Tree, WorkerHandle};
use swarm_network::NetworkView;
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{EndpointEntry, Network, ServiceEntry, SessionInfo, Task, TaskStatus};
use swarm_proto::{NetworkId, ServiceId, TaskId};
use tokio::sync::{mpsc, oneshot, watch};

use super::state::AssignmentState;

/// Format version, the first byte of every value. A higher version comes from a newer swarmd.
const FORMAT: u8 = 1;
/// Maximum bytes of a value stored under one key.
const PART: usize = 6 << 10;
/// Size of the database's page cache.
const CACHE_BYTES: u64 = 16 << 20;
/// Key of the record that holds the checksum of all other records.
const SUM: &str = "m/sum";
/// Capacity of the writer's queue. Callers wait when it is full.
const PENDING_MAX: usize = 256;

/// An error from the local store.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LocalError {
    /// The store is corrupt. It was left unmodified.
    #[error(
        "{}: {reason}; move this directory away to start empty (this node's containers are then stopped)",
        path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// The store was written in a newer format.
    #[error("{} was written by a newer version (format {format}); upgrade this one", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// The format found.
        format: u8,
    },
    /// Disk I/O failed.
    #[error("{step} {}: {reason}", path.display())]
    Io {
        /// The operation that failed.
        step: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        reason: String,
    },
}

/// A task's persisted progress.
#[derive(Clone, PartialEq, Message)]
pub struct TaskRecord {
    /// The newest status.
    #[prost(message, optional, tag = "1")]
    pub status: Option<TaskStatus>,
    /// Whether the container may have been started. If true, it must never be created again.
    #[prost(bool, tag = "2")]
    pub started: bool,
}

/// A task found in the store.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredTask {
    /// The task as last assigned.
    pub task: Arc<Task>,
    /// Its persisted progress.
    pub record: TaskRecord,
    /// Whether the task is no longer assigned and must be stopped and removed.
    pub removed: bool,
}

/// The contents of the store when it was opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LocalState {
    /// The assignments.
    pub held: AssignmentState,
    /// All tasks, including those being removed.
    pub tasks: BTreeMap<TaskId, StoredTask>,
    /// The last session information received from a manager.
    pub session: Option<SessionInfo>,
    /// Number of previous starts of the agent.
    pub starts: u64,
}

/// The open store. Clones share it.
#[derive(Clone, Debug)]
pub struct LocalStore {
    writer: Arc<Writer>,
    broken: watch::Receiver<Option<LocalError>>,
}

#[derive(Debug)]
struct Writer {
    queue: Option<mpsc::Sender<Commit>>,
    worker: Option<WorkerHandle>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The writer drains its queue before it ends. `drop` can join a thread, not a Tokio task.
        drop(self.queue.take());
        if let Some(WorkerHandle::Thread(thread)) = self.worker.take()
            && thread.join().is_err()
        {
            tracing::error!("the local store's writer panicked");
        }
    }
}

struct Commit {
    batch: WriteBatch,
    done: oneshot::Sender<Result<(), LocalError>>,
}

/// Changes that are written atomically.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    writes: Vec<(String, Option<Vec<u8>>)>,
}

impl WriteBatch {
    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Stores a task that was assigned again after its removal.
    pub fn task(&mut self, task: &Task) {
        self.put(format!("t/{}", task.id), task);
    }

    /// Stores a task's progress.
    pub fn record(&mut self, task: &TaskId, record: &TaskRecord) {
        self.put(format!("r/{task}"), record);
    }

    /// Deletes all records of a task.
    pub fn remove_task(&mut self, task: &TaskId) {
        self.delete(format!("t/{task}"));
        self.delete(format!("r/{task}"));
        self.delete(format!("x/{task}"));
    }

    /// Stores the session information from a manager.
    pub fn session(&mut self, info: &SessionInfo) {
        self.put("m/session".to_owned(), info);
    }

    /// Stores the number of agent starts.
    pub fn starts(&mut self, starts: u64) {
        self.number("m/starts", starts);
    }

    /// Stores the difference between two assignment states. An unassigned task still has to be
    /// stopped, so it is marked as removed and kept until [`Self::remove_task`].
    pub fn assignments(&mut self, old: &AssignmentState, new: &AssignmentState) {
        if old.revision != new.revision {
            self.number("m/revision", new.revision);
        }
        for item in old.tasks.diff(&new.tasks) {
            match item {
                DiffItem::Add(id, task) => {
                    self.put(format!("t/{id}"), task.as_ref());
                    self.delete(format!("x/{id}"));
                }
                DiffItem::Update {
                    new: (id, task), ..
                } => self.put(format!("t/{id}"), task.as_ref()),
                DiffItem::Remove(id, _) => self.writes.push((format!("x/{id}"), Some(Vec::new()))),
            }
        }
        let empty = NetworkView::default();
        for item in old.networks.diff(&new.networks) {
            match item {
                DiffItem::Add(id, view) => self.network(id, &empty, view),
                DiffItem::Update {
                    old: (_, before),
                    new: (id, view),
                } => self.network(id, before, view),
                DiffItem::Remove(id, before) => {
                    self.delete(format!("n/{id}"));
                    self.rows(id, before, &empty);
                }
            }
        }
    }

    fn network(&mut self, id: &NetworkId, old: &NetworkView, new: &NetworkView) {
        if old.network != new.network {
            self.put(format!("n/{id}"), &new.network);
        }
        self.rows(id, old, new);
    }

    fn rows(&mut self, id: &NetworkId, old: &NetworkView, new: &NetworkView) {
        for item in old.endpoints.diff(&new.endpoints) {
            match item {
                DiffItem::Add(task, row)
                | DiffItem::Update {
                    new: (task, row), ..
                } => self.put(format!("e/{id}/{task}"), row.as_ref()),
                DiffItem::Remove(task, _) => self.delete(format!("e/{id}/{task}")),
            }
        }
        for item in old.services.diff(&new.services) {
            match item {
                DiffItem::Add(service, row)
                | DiffItem::Update {
                    new: (service, row),
                    ..
                } => self.put(format!("s/{id}/{service}"), row.as_ref()),
                DiffItem::Remove(service, _) => self.delete(format!("s/{id}/{service}")),
            }
        }
    }

    fn number(&mut self, key: &str, number: u64) {
        let bytes = number.to_be_bytes().to_vec();
        self.writes.push((key.to_owned(), Some(bytes)));
    }

    fn put(&mut self, key: String, value: &impl Message) {
        self.writes.push((key, Some(value.encode_to_vec())));
    }

    fn delete(&mut self, key: String) {
        self.writes.push((key, None));
    }
}

impl LocalStore {
    /// Opens or creates the store in `<data_dir>/agent` and reads all of it. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails with a [`LocalError`] that names the file. A corrupt store is rejected and left
    /// unmodified, because starting without it would stop the node's containers.
    pub async fn open(
        disk: &dyn Disk,
        threads: Threads,
        data_dir: &Path,
    ) -> Result<(Self, LocalState), LocalError> {
        let dir = data_dir.join("agent");
        let path = dir.join("db");
        // Tasks contain registry credentials, so only root may read the directory.
        let opened = disk.database(&dir, CACHE_BYTES).await;
        let db = opened.map_err(|error| failed("open", &path, error))?;
        let tree = db.tree(None);
        let tree = tree.map_err(|error| failed("open", &path, error))?;
        let records = tree.range(Bound::Unbounded, Bound::Unbounded);
        let (state, sum) = read_all(records, &path)?;
        let mark = open_mark(disk, &dir, sum.commits).await?;
        let (queue, commits) = mpsc::channel(PENDING_MAX);
        let (breaks, broken) = watch::channel(None);
        let written = StoreFiles {
            db,
            tree,
            mark,
            sum,
        };
        let worker = threads
            .start("agent-store", write_loop(written, path, commits, breaks))
            .map_err(|error| failed("start writer of", &dir, error.into()))?;
        let store = Self {
            writer: Arc::new(Writer {
                queue: Some(queue),
                worker: Some(worker),
            }),
            broken,
        };
        Ok((store, state))
    }

    /// Watches for the first failed write, after which the store accepts no more writes.
    pub fn broken(&self) -> watch::Receiver<Option<LocalError>> {
        self.broken.clone()
    }

    /// Writes the batch and returns once it is durable.
    ///
    /// # Errors
    /// Fails with [`LocalError::Io`], after which every commit fails.
    pub async fn commit(&self, batch: WriteBatch) -> Result<(), LocalError> {
        let gone = || LocalError::Io {
            step: "write to",
            path: PathBuf::from("agent/db"),
            reason: "the writer has ended".to_owned(),
        };
        if batch.is_empty() {
            return Ok(());
        }
        let (done, result) = oneshot::channel();
        let queue = self.writer.queue.as_ref().ok_or_else(gone)?;
        queue
            .send(Commit { batch, done })
            .await
            .map_err(|_| gone())?;
        result.await.map_err(|_| gone())?
    }
}

fn failed(step: &'static str, path: &Path, error: DatabaseError) -> LocalError {
    let path = path.to_owned();
    match error {
        DatabaseError::Corrupt(reason) => LocalError::Corrupt { path, reason },
        DatabaseError::Io(error) => LocalError::Io {
            step,
            path,
            reason: error.to_string(),
        },
    }
}

fn part_key(key: &str, part: u16) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(key.len() + 3);
    bytes.extend_from_slice(key.as_bytes());
    bytes.push(0);
    bytes.extend_from_slice(&part.to_be_bytes());
    bytes
}

/// The records that a batch adds to an empty store.
#[cfg(feature = "fuzzing")]
pub(crate) fn records(batch: &WriteBatch) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut changes = Changes::new();
    for (key, value) in &batch.writes {
        if let Some(value) = value {
            put_parts(&mut changes, key, value);
        }
    }
    let written = changes.into_iter();
    written
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
}

/// Parses these records as a store, after adding the correct checksum.
#[cfg(feature = "fuzzing")]
pub(crate) fn read(mut records: BTreeMap<Vec<u8>, Vec<u8>>) -> Result<LocalState, String> {
    let name = |key: &[u8]| split_key(key).map(|(name, _)| name);
    records.retain(|key, _| name(key).as_deref() != Some(SUM));
    let mut sum = Checksum::default();
    for (key, value) in &records {
        sum.add(key, value);
    }
    let mut changes = Changes::new();
    put_parts(&mut changes, SUM, &sum.encode());
    records.extend(
        changes
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?))),
    );
    let read = read_all(records.into_iter().map(Ok), Path::new("db"));
    read.map(|(state, _)| state).map_err(|e| e.to_string())
}

/// Writes `held` to an empty store and reads it back.
#[cfg(feature = "fuzzing")]
pub(crate) fn reread(held: &AssignmentState) -> Result<LocalState, String> {
    let mut batch = WriteBatch::default();
    batch.assignments(&AssignmentState::default(), held);
    read(records(&batch))
}

/// Whether these records, including their checksum, form a valid store.
#[cfg(feature = "fuzzing")]
pub(crate) fn is_store(records: BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
    read_all(records.into_iter().map(Ok), Path::new("db")).is_ok()
}

/// Splits a value into parts and returns their number. The first part starts with the format
/// byte and the number of parts.
fn put_parts(batch: &mut Changes, key: &str, value: &[u8]) -> u16 {
    let parts = value.len().div_ceil(PART).max(1);
    let parts = u16::try_from(parts).expect("messages are bounded far below 65,535 parts");
    let mut chunks = value.chunks(PART);
    let mut first = vec![FORMAT];
    first.extend_from_slice(&parts.to_be_bytes());
    first.extend_from_slice(chunks.next().unwrap_or_default());
    batch.push((part_key(key, 0), Some(first)));
    for (number, chunk) in (1u16..).zip(chunks) {
        batch.push((part_key(key, number), Some(chunk.to_vec())));
    }
    parts
}

/// The commit count, and a checksum over all records except the one that stores this value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Checksum {
    commits: u64,
    total: u128,
}

impl Checksum {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.total = self.total.wrapping_add(digest(key, value));
    }

    fn subtract(&mut self, key: &[u8], value: &[u8]) {
        self.total = self.total.wrapping_sub(digest(key, value));
    }

    fn encode(self) -> Vec<u8> {
        let (commits, total) = (self.commits.to_be_bytes(), self.total.to_be_bytes());
        [&commits[..], &total].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (commits, total) = bytes.split_first_chunk()?;
        Some(Self {
            commits: u64::from_be_bytes(*commits),
            total: u128::from_be_bytes(total.try_into().ok()?),
        })
    }
}

fn digest(key: &[u8], value: &[u8]) -> u128 {
    let mut hash = Sha256::new();
    hash.update((key.len() as u64).to_be_bytes());
    hash.update(key);
    hash.update(value);
    let hash = hash.finalize();
    u128::from_be_bytes(*hash.first_chunk().expect("it has 32 bytes"))
}

/// Encodes the `mark` file: the number of durable commits, followed by its digest.
fn mark(commits: u64) -> Vec<u8> {
    let commits = commits.to_be_bytes();
    [&commits[..], &digest(b"mark", &commits).to_be_bytes()].concat()
}

/// Opens the `mark` file, which records the number of durable commits. Fails if the database has
/// fewer commits than that.
async fn open_mark(disk: &dyn Disk, dir: &Path, commits: u64) -> Result<Box<dyn File>, LocalError> {
    let path = dir.join("mark");
    let io = |step, error: std::io::Error| failed(step, &path, error.into());
    let corrupt = |reason: String| LocalError::Corrupt {
        path: path.clone(),
        reason,
    };
    if disk.exists(&path) {
        let content = disk.read(&path).map_err(|error| io("read", error))?;
        let durable = content
            .first_chunk()
            .map(|bytes| u64::from_be_bytes(*bytes));
        let durable = durable.filter(|durable| mark(*durable) == content);
        let durable = durable.ok_or_else(|| corrupt("the file is damaged".to_owned()))?;
        if commits < durable {
            return Err(LocalError::Corrupt {
                path: dir.join("db"),
                reason: format!("it ends at commit {commits}, but commit {durable} was durable"),
            });
        }
    } else if commits > 0 {
        return Err(corrupt(
            "the file is missing although the database exists".to_owned(),
        ));
    } else {
        // The mark file is created atomically before the first commit. Later writes overwrite it in
        // place and stay within one disk sector.
        let aside = dir.join("mark.new");
        swarm_disk::replace(disk, &path, &aside, &[&mark(0)])
            .await
            .map_err(|error| io("write", error))?;
    }
    disk.open(&path).map_err(|error| io("open", error))
}

/// The files and running checksum that the writer owns.
struct StoreFiles {
    db: Arc<dyn Database>,
    tree: Box<dyn Tree>,
    mark: Box<dyn File>,
    sum: Checksum,
}

async fn write_loop(
    mut to: StoreFiles,
    path: PathBuf,
    mut commits: mpsc::Receiver<Commit>,
    broken: watch::Sender<Option<LocalError>>,
) {
    while let Some(first) = commits.recv().await {
        let mut group = vec![first];
        while let Ok(next) = commits.try_recv() {
            group.push(next);
        }
        let before = broken.borrow().clone();
        let result = match before {
            Some(error) => Err(error),
            None => {
                let written = to.write_group(&group).await;
                written.map_err(|error| failed("write to", &path, error))
            }
        };
        if let Err(error) = &result {
            broken.send_if_modified(|known| {
                let first = known.is_none();
                known.get_or_insert_with(|| error.clone());
                first
            });
        }
        for commit in group {
            // A caller that no longer waits has dropped the receiver.
            let _ = commit.done.send(result.clone());
        }
    }
}

impl StoreFiles {
    async fn write_group(&mut self, group: &[Commit]) -> Result<(), DatabaseError> {
        for commit in group {
            self.write(&commit.batch)?;
        }
        if Bug::AgentNotSynced.enabled() {
            return Ok(());
        }
        self.db.sync().await?;
        // The mark is not synced: after a power cut it may lag the database, but is never ahead.
        Ok(self.mark.write_at(&mark(self.sum.commits), 0)?)
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), DatabaseError> {
        // The last write to a key in a batch wins.
        let writes: BTreeMap<&String, &Option<Vec<u8>>> = batch
            .writes
            .iter()
            .map(|(key, value)| (key, value))
            .collect();
        let mut changes = Changes::new();
        for (key, value) in writes {
            let before = match self.tree.get(&part_key(key, 0))? {
                Some(first) if first.len() >= 3 => u16::from_be_bytes([first[1], first[2]]),
                _ => 0,
            };
            let now = value
                .as_ref()
                .map_or(0, |value| put_parts(&mut changes, key, value));
            for part in now..before {
                changes.push((part_key(key, part), None));
            }
        }
        let mut sum = self.sum;
        for (key, value) in &changes {
            if let Some(old) = self.tree.get(key)? {
                sum.subtract(key, &old);
            }
            if let Some(new) = value {
                sum.add(key, new);
            }
        }
        sum.commits += 1;
        put_parts(&mut changes, SUM, &sum.encode());
        self.tree.apply(changes)?;
        self.sum = sum;
        Ok(())
    }
}

fn read_all(
    records: impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), DatabaseError>>,
    path: &Path,
) -> Result<(LocalState, Checksum), LocalError> {
    let corrupt = |key: &str, reason: &str| LocalError::Corrupt {
        path: path.to_owned(),
        reason: format!("record {key}: {reason}"),
    };
    let mut found = Checksum::default();
    let mut values: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut missing: Option<(String, u16, u16)> = None;
    for item in records {
        let (key, data) = item.map_err(|error| failed("read", path, error))?;
        let (name, part) = split_key(&key).ok_or_else(|| corrupt("?", "unrecognised key"))?;
        if name != SUM {
            found.add(&key, &data);
        }
        if let Some((open, next, parts)) = missing.take() {
            if open != name || part != next {
                return Err(corrupt(&open, "a part is missing"));
            }
            values
                .entry(open.clone())
                .or_default()
                .extend_from_slice(&data);
            if next + 1 < parts {
                missing = Some((open, next + 1, parts));
            }
            continue;
        }
        if part != 0 || data.len() < 3 {
            return Err(corrupt(&name, "its first part is missing"));
        }
        if data[0] > FORMAT {
            return Err(LocalError::Newer {
                path: path.to_owned(),
                format: data[0],
            });
        }
        let parts = u16::from_be_bytes([data[1], data[2]]);
        values.insert(name.clone(), data[3..].to_vec());
        if parts > 1 {
            missing = Some((name, 1, parts));
        }
    }
    if let Some((open, ..)) = missing {
        return Err(corrupt(&open, "a part is missing"));
    }
    let written = match values.remove(SUM) {
        None => Checksum::default(),
        Some(sum) => Checksum::decode(&sum).ok_or_else(|| corrupt(SUM, "wrong length"))?,
    };
    let state = build_state(&values).map_err(|(key, reason)| corrupt(&key, &reason))?;
    if found.total != written.total {
        return Err(corrupt(
            SUM,
            "checksum mismatch: some records are missing or stale",
        ));
    }
    Ok((state, written))
}

fn split_key(key: &[u8]) -> Option<(String, u16)> {
    let (name, part) = key.split_at_checked(key.len().checked_sub(3)?)?;
    let [0, high, low] = part else { return None };
    let name = std::str::from_utf8(name).ok()?.to_owned();
    Some((name, u16::from_be_bytes([*high, *low])))
}

type Named = (String, String);

fn build_state(values: &BTreeMap<String, Vec<u8>>) -> Result<LocalState, Named> {
    fn read<M: Message + Default>(key: &str, value: &[u8]) -> Result<M, Named> {
        M::decode(value).map_err(|error| (key.to_owned(), error.to_string()))
    }
    fn number(key: &str, value: &[u8]) -> Result<u64, Named> {
        let bytes = value.try_into();
        let bytes = bytes.map_err(|_| (key.to_owned(), "not a number".to_owned()))?;
        Ok(u64::from_be_bytes(bytes))
    }
    let mut state = LocalState::default();
    let mut networks: BTreeMap<NetworkId, NetworkView> = BTreeMap::new();
    let mut tasks: BTreeMap<TaskId, Task> = BTreeMap::new();
    let mut records: BTreeMap<TaskId, TaskRecord> = BTreeMap::new();
    let mut removed: BTreeSet<TaskId> = BTreeSet::new();
    let strange = |key: &str| (key.to_owned(), "unrecognised key".to_owned());
    // Keys "e/" sort before "n/", so rows are read before their network.
    for (key, value) in values {
        let (kind, rest) = key.split_once('/').ok_or_else(|| strange(key))?;
        match (kind, rest.split_once('/')) {
            ("m", None) if rest == "revision" => state.held.revision = number(key, value)?,
            ("m", None) if rest == "starts" => state.starts = number(key, value)?,
            ("m", None) if rest == "session" => state.session = Some(read(key, value)?),
            ("t", None) => {
                tasks.insert(TaskId::from(rest), read(key, value)?);
            }
            ("r", None) => {
                records.insert(TaskId::from(rest), read(key, value)?);
            }
            ("x", None) => {
                removed.insert(TaskId::from(rest));
            }
            ("n", None) => {
                let network: Network = read(key, value)?;
                networks.entry(NetworkId::from(rest)).or_default().network = network;
            }
            ("e", Some((network, task))) => {
                let row: EndpointEntry = read(key, value)?;
                let view = networks.entry(NetworkId::from(network)).or_default();
                view.endpoints.insert(TaskId::from(task), Arc::new(row));
            }
            ("s", Some((network, service))) => {
                let row: ServiceEntry = read(key, value)?;
                let view = networks.entry(NetworkId::from(network)).or_default();
                view.services
                    .insert(ServiceId::from(service), Arc::new(row));
            }
            _ => return Err(strange(key)),
        }
    }
    for (id, view) in networks {
        if view.network.id != *id {
            return Err((
                format!("n/{id}"),
                "the network itself is missing".to_owned(),
            ));
        }
        state.held.networks.insert(id, Arc::new(view));
    }
    for (id, task) in tasks {
        let task = Arc::new(task);
        // A task that was assigned but not yet started has no record.
        let record = records.remove(&id).unwrap_or_default();
        let removed = removed.remove(&id);
        if !removed {
            state.held.tasks.insert(id.clone(), task.clone());
        }
        let stored = StoredTask {
            task,
            record,
            removed,
        };
        state.tasks.insert(id, stored);
    }
    if let Some(id) = records.keys().next().or(removed.first()) {
        return Err((format!("r/{id}"), "its task is missing".to_owned()));
    }
    Ok(state)
}

#[cfg(test)]
mod tests;
