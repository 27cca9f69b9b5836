//! Retained logs of tasks whose containers have been removed.
//!
//! The log of a crashed task is usually needed after its replacement has started. Each log is a
//! directory `logs/NUMBER-TASK` that holds the log files and the encoded task. `NUMBER` increases
//! with each retained log. Each service slot retains one log per task in its task history, and the
//! total size is limited.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use prost::Message as _;
use swarm_proto::TaskId;
use swarm_proto::defaults::TASK_HISTORY;
use swarm_proto::v1::Task;
use swarm_space::Room;
use swarm_sys::tree::remove_tree;

use crate::shim::record::names;

/// Maximum total size of all retained logs, in bytes. The newest log is retained even if it is
/// larger.
const TOTAL: u64 = 1 << 30;
/// Name of the file in each log directory that holds the encoded task.
const TASK: &str = "task";

#[derive(Debug)]
struct RetainedLog {
    number: u64,
    task: Task,
    bytes: u64,
}

/// The retained logs of one node.
#[derive(Debug)]
pub(crate) struct RetainedLogs {
    root: PathBuf,
    /// The retained logs, oldest first.
    retained: Mutex<Vec<RetainedLog>>,
}

impl RetainedLogs {
    /// Loads the logs retained before the agent restarted. All methods of this type do blocking
    /// I/O.
    pub fn open(root: &Path) -> io::Result<Self> {
        use std::os::unix::fs::PermissionsExt;
        let root = root.join("logs");
        fs::create_dir_all(&root)?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o700))?;
        let mut retained = Vec::new();
        for entry in fs::read_dir(&root)? {
            let path = entry?.path();
            match read(&path) {
                Some(found) => retained.push(found),
                // The directory was only partly created or partly deleted, so remove it.
                None => remove_tree(&path)?,
            }
        }
        retained.sort_by_key(|retained| retained.number);
        Ok(Self {
            root,
            retained: Mutex::new(retained),
        })
    }

    fn path(&self, number: u64, task: &str) -> PathBuf {
        self.root.join(format!("{number}-{task}"))
    }

    /// Moves the log out of an exited container's directory. Idempotent.
    pub fn retain(&self, container: &Path, task: &Task) -> io::Result<()> {
        let log = container.join(names::LOG);
        let mut retained = self.retained.lock();
        if retained.iter().any(|retained| retained.task.id == task.id) || !log.exists() {
            return Ok(());
        }
        // Removing a task whose log has filled the disk must free that space.
        let (bytes, room) = (size(&log)?, Room::at(&self.root));
        if bytes > room.bytes.max(room.reserve) {
            return Err(io::Error::other(
                "the log is larger than the disk's free space",
            ));
        }
        let number = retained.last().map_or(1, |last| last.number + 1);
        let path = self.path(number, &task.id);
        remove_tree(&path)?;
        fs::create_dir(&path)?;
        fs::write(path.join(TASK), task.encode_to_vec())?;
        fs::rename(log, path.join(names::LOG))?;
        let task = task.clone();
        retained.push(RetainedLog {
            number,
            task,
            bytes,
        });
        let surplus = surplus(&retained, TOTAL);
        self.remove(&mut retained, |retained| surplus.contains(&retained.number))
    }

    /// Deletes the retained logs that match the predicate `doomed`.
    fn remove(
        &self,
        retained: &mut Vec<RetainedLog>,
        doomed: impl Fn(&RetainedLog) -> bool,
    ) -> io::Result<()> {
        let gone: Vec<RetainedLog> = retained
            .extract_if(.., |retained| doomed(retained))
            .collect();
        for retained in gone {
            remove_tree(&self.path(retained.number, &retained.task.id))?;
        }
        Ok(())
    }

    /// Deletes the logs of these tasks.
    pub fn remove_tasks(&self, tasks: &[String]) -> io::Result<()> {
        self.remove(&mut self.retained.lock(), |retained| {
            tasks.contains(&retained.task.id)
        })
    }

    /// Returns the directory that holds a task's log.
    pub fn find(&self, task: &TaskId) -> Option<PathBuf> {
        let retained = self.retained.lock();
        let found = retained
            .iter()
            .find(|retained| retained.task.id == **task)?;
        Some(self.path(found.number, &found.task.id))
    }

    /// Returns the tasks that have a retained log, oldest first.
    pub fn tasks(&self) -> Vec<Task> {
        let retained = self.retained.lock();
        retained
            .iter()
            .map(|retained| retained.task.clone())
            .collect()
    }
}

fn read(path: &Path) -> Option<RetainedLog> {
    let (number, _) = path.file_name()?.to_str()?.split_once('-')?;
    Some(RetainedLog {
        number: number.parse().ok()?,
        task: Task::decode(fs::read(path.join(TASK)).ok()?.as_slice()).ok()?,
        bytes: size(&path.join(names::LOG)).ok()?,
    })
}

fn size(log: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for file in fs::read_dir(log)? {
        bytes += file?.metadata()?.len();
    }
    Ok(bytes)
}

/// Returns the service ID and slot number. All tasks of a global service share one slot.
fn slot(task: &Task) -> (&str, u64) {
    (&task.service_id, task.slot)
}

/// Returns the sequence numbers of the oldest logs to delete, so that no service slot has more than
/// `TASK_HISTORY` logs and all logs fit in `total` bytes. `retained` must be oldest first.
fn surplus(retained: &[RetainedLog], total: u64) -> Vec<u64> {
    let (mut slots, mut bytes) = (BTreeMap::new(), 0);
    let mut surplus = Vec::new();
    for (newer, log) in retained.iter().rev().enumerate() {
        let count = slots.entry(slot(&log.task)).or_insert(0);
        if *count >= TASK_HISTORY || (newer > 0 && bytes + log.bytes > total) {
            surplus.push(log.number);
            continue;
        }
        *count += 1;
        bytes += log.bytes;
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(id: &str, slot: u64) -> Task {
        Task {
            id: id.to_owned(),
            service_id: "web".to_owned(),
            slot,
            ..Task::default()
        }
    }

    fn retained(number: u64, slot: u64, bytes: u64) -> RetainedLog {
        let task = task(&number.to_string(), slot);
        RetainedLog {
            number,
            task,
            bytes,
        }
    }

    #[test]
    fn retention_is_limited_per_slot_and_in_total() {
        let many: Vec<RetainedLog> = (1..=8).map(|number| retained(number, 1, 10)).collect();
        assert_eq!(surplus(&many, 1000), [3, 2, 1]);
        let slots: Vec<RetainedLog> = (1..=8).map(|number| retained(number, number, 10)).collect();
        assert_eq!(surplus(&slots, 1000), [0; 0]);
        assert_eq!(surplus(&slots, 50), [3, 2, 1]);
        // The newest log may exceed the limit on its own. An oversized log in the middle does not
        // evict smaller, older ones.
        assert_eq!(surplus(&[retained(1, 1, 5), retained(2, 2, 900)], 50), [1]);
        let mixed = [retained(1, 1, 5), retained(2, 2, 900), retained(3, 3, 5)];
        assert_eq!(surplus(&mixed, 50), [2]);
    }

    #[test]
    fn logs_are_found_again_after_a_restart_and_dropped_with_their_tasks() {
        let root = tempfile::tempdir().unwrap();
        let logs = RetainedLogs::open(root.path()).unwrap();
        for (id, slot) in [("a", 1), ("b", 2), ("c", 1)] {
            let container = root.path().join(id);
            fs::create_dir_all(container.join(names::LOG)).unwrap();
            fs::write(container.join(names::LOG).join("0"), id).unwrap();
            logs.retain(&container, &task(id, slot)).unwrap();
            // Repeat, as after a crash between two steps.
            logs.retain(&container, &task(id, slot)).unwrap();
        }
        fs::create_dir(root.path().join("logs/9-half")).unwrap();
        let logs = RetainedLogs::open(root.path()).unwrap();
        let text = |id: &str| {
            let dir = logs.find(&TaskId::from(id))?;
            Some(fs::read_to_string(dir.join(names::LOG).join("0")).unwrap())
        };
        assert_eq!(text("a").as_deref(), Some("a"));
        let ids = |logs: &RetainedLogs| -> Vec<String> {
            logs.tasks().into_iter().map(|task| task.id).collect()
        };
        assert_eq!(ids(&logs), ["a", "b", "c"]);
        logs.remove_tasks(&["a".to_owned(), "c".to_owned(), "x".to_owned()])
            .unwrap();
        assert_eq!(ids(&logs), ["b"]);
        assert!(text("a").is_none());
        logs.remove_tasks(&ids(&logs)).unwrap();
        assert_eq!(fs::read_dir(root.path().join("logs")).unwrap().count(), 0);
    }
}
