//! Retained logs of tasks whose containers have been removed.
//!
//! Each log is a directory `logs/NUMBER-TASK` that holds the log files and the encoded task.
//! `NUMBER` increases with each retained log, and the task's file has the time at which it ended.
//! A log outlives its task's entry in the cluster state, so this is the only index of such logs.
//! Until then the directory also has the record of the task's [exited container](EndedContainer).

mod ended;
mod policy;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use parking_lot::Mutex;
use prost::Message as _;
use swarm_proto::TaskId;
use swarm_proto::defaults::{MESSAGE_MAX, RETAINED_LOGS_MAX};
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{ListRetainedLogsRequest, ListRetainedLogsResponse, RetainedLog, Task};
use swarm_space::Room;
use swarm_sys::tree::remove_tree;

pub use self::ended::EndedContainer;
pub use self::policy::LogRetention;
use self::policy::{Entry, Pinned, limit_pins, surplus};
use super::file::first_time;
use crate::error::{RuntimeError, blocking};
use crate::shim::record::names;

/// Name of the file in each log directory that holds the encoded task.
const TASK: &str = "task";
/// How far a file's modification time may lag behind the clock.
const MTIME_LAG: Duration = Duration::from_secs(1);

/// The retained logs of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct RetainedLogs {
    root: PathBuf,
    limits: LogRetention,
    /// The logs, oldest first.
    index: Arc<Mutex<Vec<Entry>>>,
    listener: Arc<OnceLock<Listener>>,
}

/// Learns of each exited container that goes.
struct Listener(Box<dyn Fn(&EndedContainer) + Send + Sync>);

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Listener")
    }
}

impl RetainedLogs {
    /// Loads the logs retained before the agent restarted. Blocks.
    pub(crate) fn open(root: &Path, limits: LogRetention) -> io::Result<Self> {
        use std::os::unix::fs::PermissionsExt;
        let root = root.join("logs");
        fs::create_dir_all(&root)?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o700))?;
        let mut index = Vec::new();
        for entry in fs::read_dir(&root)? {
            let path = entry?.path();
            match read_entry(&path) {
                Some(found) => index.push(found),
                // The directory was only partly created or partly deleted, so remove it.
                None => remove_tree(&path)?,
            }
        }
        index.sort_by_key(|log| log.number);
        limit_pins(&mut index);
        let index = Arc::new(Mutex::new(index));
        Ok(Self {
            root,
            limits,
            index,
            listener: Arc::default(),
        })
    }

    fn path(&self, number: u64, task: &str) -> PathBuf {
        self.root.join(format!("{number}-{task}"))
    }

    /// Moves the log out of an exited container's directory. Idempotent.
    pub(crate) async fn retain(
        &self,
        container: &Path,
        task: &Task,
        ended: Option<EndedContainer>,
    ) -> Result<(), RuntimeError> {
        let (logs, log, task) = (self.clone(), container.join(names::LOG), task.clone());
        blocking("retain log", move || logs.insert(&log, &task, ended)).await?;
        self.expire().await
    }

    fn insert(&self, log: &Path, task: &Task, ended: Option<EndedContainer>) -> io::Result<()> {
        let mut index = self.index.lock();
        if index.iter().any(|known| *known.task_id == task.id) || !log.exists() {
            return Ok(());
        }
        // Removing a task whose log has filled the disk must free that space.
        let room = Room::at(&self.root);
        if size(log)? > room.bytes.max(room.reserve) {
            return Err(io::Error::other(
                "the log is larger than the disk's free space",
            ));
        }
        let number = index.last().map_or(1, |last| last.number + 1);
        let path = self.path(number, &task.id);
        remove_tree(&path)?;
        fs::create_dir(&path)?;
        fs::write(path.join(TASK), task.encode_to_vec())?;
        ended.map_or(Ok(()), |ended| ended.write(&path))?;
        fs::rename(log, path.join(names::LOG))?;
        index.push(read_entry(&path).ok_or_else(|| io::Error::other("the log is unreadable"))?);
        limit_pins(&mut index);
        Ok(())
    }

    /// Deletes the logs whose numbers `select` returns.
    async fn remove(
        &self,
        select: impl FnOnce(&[Entry]) -> BTreeSet<u64> + Send + 'static,
    ) -> Result<(), RuntimeError> {
        let logs = self.clone();
        blocking("delete logs", move || {
            let mut index = logs.index.lock();
            let doomed = select(&index);
            let gone: Vec<Entry> = index
                .extract_if(.., |log| doomed.contains(&log.number))
                .collect();
            drop(index);
            let mut result = Ok(());
            for log in gone {
                log.container().into_iter().for_each(|it| logs.announce(it));
                result = result.and(remove_tree(&logs.path(log.number, &log.task_id)));
            }
            result
        })
        .await
    }

    /// Deletes the logs that exceed the limits, or that take space which the disk lacks.
    pub async fn expire(&self) -> Result<(), RuntimeError> {
        let (limits, root) = (self.limits, self.root.clone());
        let now = unix_time(SystemTime::now());
        self.remove(move |index| surplus(index, limits, Room::at(&root), now))
            .await
    }

    /// Deletes the logs of the services with these IDs.
    pub async fn remove_services(&self, services: Vec<String>) -> Result<(), RuntimeError> {
        let services = BTreeSet::from_iter(services);
        self.remove(move |index| {
            let logs = index
                .iter()
                .filter(|log| services.contains(&*log.service_id));
            logs.map(|log| log.number).collect()
        })
        .await
    }

    /// Returns the IDs of the services that have a retained log.
    #[must_use]
    pub fn services(&self) -> Vec<String> {
        let index = self.index.lock();
        // `collect` would first copy and sort an ID for every log.
        let mut services = BTreeSet::<&str>::new();
        services.extend(index.iter().map(|log| &*log.service_id));
        services.into_iter().map(str::to_owned).collect()
    }

    /// Returns the tasks whose logs do not expire, because they may be in the task history.
    #[must_use]
    pub fn pinned(&self) -> Vec<Task> {
        let index = self.index.lock();
        index
            .iter()
            .filter_map(|log| Some(log.pinned.as_ref()?.task.clone()))
            .collect()
    }

    /// Lets the logs of the tasks with these IDs expire.
    pub fn unpin(&self, tasks: Vec<String>) {
        let tasks = BTreeSet::from_iter(tasks);
        for log in self.index.lock().iter_mut() {
            if tasks.contains(&*log.task_id) {
                log.pinned = None;
            }
        }
    }

    /// Returns the exited containers, oldest first.
    #[must_use]
    pub fn containers(&self) -> Vec<Arc<EndedContainer>> {
        let index = self.index.lock();
        index
            .iter()
            .filter_map(|log| log.container().cloned())
            .collect()
    }

    /// Returns the exited container of a task.
    #[must_use]
    pub fn container(&self, task: &str) -> Option<Arc<EndedContainer>> {
        let index = self.index.lock();
        let found = index.iter().rfind(|log| *log.task_id == *task)?;
        found.container().cloned()
    }

    /// Removes the exited containers of the tasks with these IDs. Their logs stay.
    pub async fn remove_containers(&self, tasks: Vec<String>) -> Result<(), RuntimeError> {
        let (logs, tasks) = (self.clone(), BTreeSet::from_iter(tasks));
        blocking("remove containers", move || {
            let mut index = logs.index.lock();
            let chosen = index.iter_mut().filter(|log| tasks.contains(&*log.task_id));
            let (mut gone, mut result) = (Vec::new(), Ok(()));
            for log in chosen.filter(|log| log.container().is_some()) {
                match EndedContainer::delete(&logs.path(log.number, &log.task_id)) {
                    Ok(()) => gone.extend(log.pinned.as_mut().and_then(|it| it.container.take())),
                    Err(error) => result = Err(error),
                }
            }
            drop(index);
            gone.iter().for_each(|it| logs.announce(it));
            result
        })
        .await
    }

    /// Calls `listener` for each exited container that is removed, for whatever reason. Only the
    /// first listener counts.
    pub fn on_removal(&self, listener: impl Fn(&EndedContainer) + Send + Sync + 'static) {
        self.listener.get_or_init(|| Listener(Box::new(listener)));
    }

    fn announce(&self, removed: &EndedContainer) {
        self.listener.get().into_iter().for_each(|it| it.0(removed));
    }

    /// Returns the directory that holds a task's log.
    pub(crate) fn find(&self, task: &TaskId) -> Option<PathBuf> {
        let index = self.index.lock();
        let found = index.iter().rfind(|log| log.task_id == *task)?;
        Some(self.path(found.number, &found.task_id))
    }

    /// Whether the task with this ID has a retained log.
    #[must_use]
    pub fn contains(&self, task: &TaskId) -> bool {
        self.find(task).is_some()
    }

    /// Lists the logs that match `request`, by their first line, newest first.
    pub async fn list(
        &self,
        request: ListRetainedLogsRequest,
    ) -> Result<ListRetainedLogsResponse, RuntimeError> {
        let logs = self.clone();
        blocking("list logs", move || Ok(logs.select(&request))).await
    }

    fn select(&self, request: &ListRetainedLogsRequest) -> ListRetainedLogsResponse {
        let index = self.index.lock();
        let mut found: Vec<&Entry> = index.iter().filter(|log| is_match(log, request)).collect();
        found.sort_by_key(|log| log.first_line);
        let limit = request.limit.min(RETAINED_LOGS_MAX) as usize;
        let mut truncated = found.len() > limit;
        let newest: Vec<_> = found
            .into_iter()
            .rev()
            .take(limit)
            .map(|log| (self.path(log.number, &log.task_id), log.first_line))
            .collect();
        drop(index);
        let (mut logs, mut bytes) = (Vec::new(), 0);
        for (path, first_line) in newest {
            let Some(task) = read_task(&path) else {
                continue;
            };
            // A service's labels can be large.
            bytes += task.encoded_len();
            if bytes > MESSAGE_MAX / 2 {
                truncated = true;
                break;
            }
            logs.push(RetainedLog {
                task: Some(task),
                first_line: Some(timestamp(first_line)),
            });
        }
        ListRetainedLogsResponse { logs, truncated }
    }
}

fn is_match(log: &Entry, request: &ListRetainedLogsRequest) -> bool {
    log.bytes > 0
        && (request.service_id.is_empty() || *log.service_id == request.service_id)
        && log.task_id.starts_with(&request.task_prefix)
        && request
            .since
            .is_none_or(|since| since_epoch(&since) <= log.ended + MTIME_LAG)
        && request
            .until
            .is_none_or(|until| log.first_line < since_epoch(&until))
}

fn read_task(path: &Path) -> Option<Task> {
    Task::decode(fs::read(path.join(TASK)).ok()?.as_slice()).ok()
}

fn read_entry(path: &Path) -> Option<Entry> {
    let (number, id) = path.file_name()?.to_str()?.split_once('-')?;
    // A power cut can leave the file empty, which decodes as a task without an ID.
    let task = read_task(path).filter(|task| task.id == id)?;
    let log = path.join(names::LOG);
    Some(Entry {
        number: number.parse().ok()?,
        task_id: (&task.id).into(),
        service_id: (&task.service_id).into(),
        bytes: size(&log).ok()?,
        task_bytes: task.encoded_len() as u64,
        first_line: first_time(&log).unwrap_or_default(),
        ended: unix_time(fs::metadata(path.join(TASK)).ok()?.modified().ok()?),
        pinned: Some(Box::new(Pinned {
            container: EndedContainer::read(path, &task.id).map(Arc::new),
            task,
        })),
    })
}

fn unix_time(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn size(log: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for file in fs::read_dir(log)? {
        bytes += file?.metadata()?.len();
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Retains the logs "a" and "c" of service "web", and "b" of "db". They begin a second apart.
    async fn fill(root: &Path) -> RetainedLogs {
        let logs = RetainedLogs::open(root, LogRetention::default()).unwrap();
        for (second, id, service) in [(1, "a", "web"), (2, "b", "db"), (3, "c", "web")] {
            let container = root.join(id);
            fs::create_dir_all(container.join(names::LOG)).unwrap();
            let line = format!("{second}000000000 1 F {id}\n");
            fs::write(container.join(names::LOG).join("0"), line).unwrap();
            let task = Task {
                id: id.to_owned(),
                service_id: service.to_owned(),
                ..Task::default()
            };
            logs.retain(&container, &task, None).await.unwrap();
            // Repeat, as after a crash between two steps.
            logs.retain(&container, &task, None).await.unwrap();
        }
        logs
    }

    /// Returns the listed task IDs, followed by "+" if there are more.
    fn listed(logs: &RetainedLogs, change: impl FnOnce(&mut ListRetainedLogsRequest)) -> String {
        let mut request = ListRetainedLogsRequest {
            limit: 9,
            ..Default::default()
        };
        change(&mut request);
        let found = logs.select(&request);
        let ids = found.logs.into_iter().map(|log| log.task.unwrap().id);
        ids.chain(found.truncated.then(|| "+".to_owned())).collect()
    }

    #[tokio::test]
    async fn logs_and_their_age_survive_a_restart_and_go_with_their_services() {
        let root = tempfile::tempdir().unwrap();
        let old = fill(root.path()).await.find(&TaskId::from("a")).unwrap();
        fs::File::open(old.join(TASK))
            .unwrap()
            .set_modified(UNIX_EPOCH)
            .unwrap();
        fs::create_dir(root.path().join("logs/9-half")).unwrap();
        let logs = RetainedLogs::open(root.path(), LogRetention::default()).unwrap();
        logs.expire().await.unwrap();
        assert_eq!(listed(&logs, |_| ()), "cba");
        logs.unpin(vec!["a".to_owned(), "c".to_owned()]);
        logs.expire().await.unwrap();
        assert_eq!(listed(&logs, |_| ()), "cb");
        logs.remove_services(vec!["web".to_owned()]).await.unwrap();
        assert_eq!(listed(&logs, |_| ()), "b");
        logs.remove_services(logs.services()).await.unwrap();
        assert_eq!(fs::read_dir(root.path().join("logs")).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn logs_are_listed_by_service_task_and_time() {
        let root = tempfile::tempdir().unwrap();
        let logs = fill(root.path()).await;
        let at = |seconds| Some(timestamp(Duration::from_secs(seconds)));
        assert_eq!(listed(&logs, |it| it.service_id = "web".into()), "ca");
        assert_eq!(listed(&logs, |it| it.task_prefix = "b".into()), "b");
        assert_eq!(listed(&logs, |it| it.until = at(3)), "ba");
        assert_eq!(listed(&logs, |it| it.since = at(1 << 40)), "");
        assert_eq!(listed(&logs, |it| it.limit = 2), "cb+");
    }
}
