//! Logs of tasks whose containers are gone.
//!
//! What a crashed task said matters most when the next one runs already. Each log is a directory
//! `logs/NUMBER-TASK`, numbered in the order in which they came, with the log's files and the task that it is of.
//! As many are kept for a slot of a service as people see of its tasks, and all of them have a bound together.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use prost::Message as _;
use swarm_proto::TaskId;
use swarm_proto::defaults::TASK_HISTORY;
use swarm_proto::v1::Task;

use crate::runtime::shim::record::names;
use crate::runtime::tree::remove_tree;

/// Bytes of all kept logs together. The newest one is kept whatever its size.
const TOTAL: u64 = 1 << 30;
/// The task, in the directory of its log.
const TASK: &str = "task";

#[derive(Debug)]
struct Kept {
    number: u64,
    task: Task,
    bytes: u64,
}

/// The kept logs of one node.
#[derive(Debug)]
pub(crate) struct KeptLogs {
    root: PathBuf,
    /// Oldest first.
    kept: Mutex<Vec<Kept>>,
}

impl KeptLogs {
    /// Finds those of an earlier life of the agent. Blocking, like all that follows.
    pub fn open(root: &Path) -> io::Result<Self> {
        use std::os::unix::fs::PermissionsExt;
        let root = root.join("logs");
        fs::create_dir_all(&root)?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o700))?;
        let mut kept = Vec::new();
        for entry in fs::read_dir(&root)? {
            let path = entry?.path();
            match read(&path) {
                Some(found) => kept.push(found),
                // Half-made, or half-removed.
                None => remove_tree(&path)?,
            }
        }
        kept.sort_by_key(|kept| kept.number);
        Ok(Self {
            root,
            kept: Mutex::new(kept),
        })
    }

    fn path(&self, number: u64, task: &str) -> PathBuf {
        self.root.join(format!("{number}-{task}"))
    }

    /// Takes the log out of the directory of a container that has ended. Does nothing if that was done before.
    pub fn keep(&self, container: &Path, task: &Task) -> io::Result<()> {
        let log = container.join(names::LOG);
        let mut kept = self.kept.lock();
        if kept.iter().any(|kept| kept.task.id == task.id) || !log.exists() {
            return Ok(());
        }
        let number = kept.last().map_or(1, |last| last.number + 1);
        let path = self.path(number, &task.id);
        remove_tree(&path)?;
        fs::create_dir(&path)?;
        fs::write(path.join(TASK), task.encode_to_vec())?;
        fs::rename(log, path.join(names::LOG))?;
        let bytes = size(&path.join(names::LOG))?;
        let task = task.clone();
        kept.push(Kept {
            number,
            task,
            bytes,
        });
        let surplus = surplus(&kept, TOTAL);
        self.remove(&mut kept, |kept| surplus.contains(&kept.number))
    }

    /// Drops those that `doomed` says.
    fn remove(&self, kept: &mut Vec<Kept>, doomed: impl Fn(&Kept) -> bool) -> io::Result<()> {
        let gone: Vec<Kept> = kept.extract_if(.., |kept| doomed(kept)).collect();
        for kept in gone {
            remove_tree(&self.path(kept.number, &kept.task.id))?;
        }
        Ok(())
    }

    /// Drops the logs of these tasks.
    pub fn drop_of(&self, tasks: &[String]) -> io::Result<()> {
        self.remove(&mut self.kept.lock(), |kept| tasks.contains(&kept.task.id))
    }

    /// The directory that holds a task's log.
    pub fn find(&self, task: &TaskId) -> Option<PathBuf> {
        let kept = self.kept.lock();
        let found = kept.iter().find(|kept| kept.task.id == **task)?;
        Some(self.path(found.number, &found.task.id))
    }

    /// The tasks that there are logs of, the oldest first.
    pub fn tasks(&self) -> Vec<Task> {
        let kept = self.kept.lock();
        kept.iter().map(|kept| kept.task.clone()).collect()
    }
}

fn read(path: &Path) -> Option<Kept> {
    let (number, _) = path.file_name()?.to_str()?.split_once('-')?;
    Some(Kept {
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

/// A slot of a replicated service, or a global service's place on this node.
fn slot(task: &Task) -> (&str, u64) {
    (&task.service_id, task.slot)
}

/// The numbers of those that are too many or too much, given the oldest first.
fn surplus(kept: &[Kept], total: u64) -> Vec<u64> {
    let (mut slots, mut bytes) = (BTreeMap::new(), 0);
    let mut surplus = Vec::new();
    for (newer, log) in kept.iter().rev().enumerate() {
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

    fn kept(number: u64, slot: u64, bytes: u64) -> Kept {
        let task = task(&number.to_string(), slot);
        Kept {
            number,
            task,
            bytes,
        }
    }

    #[test]
    fn a_slot_has_its_newest_and_all_have_a_bound() {
        let many: Vec<Kept> = (1..=8).map(|number| kept(number, 1, 10)).collect();
        assert_eq!(surplus(&many, 1000), [3, 2, 1]);
        let slots: Vec<Kept> = (1..=8).map(|number| kept(number, number, 10)).collect();
        assert_eq!(surplus(&slots, 1000), [0; 0]);
        assert_eq!(surplus(&slots, 50), [3, 2, 1]);
        // One alone may be larger than the bound; a large one does not drive out smaller ones that are older.
        assert_eq!(surplus(&[kept(1, 1, 5), kept(2, 2, 900)], 50), [1]);
        let mixed = [kept(1, 1, 5), kept(2, 2, 900), kept(3, 3, 5)];
        assert_eq!(surplus(&mixed, 50), [2]);
    }

    #[test]
    fn logs_are_found_again_after_a_restart_and_dropped_with_their_tasks() {
        let root = tempfile::tempdir().unwrap();
        let logs = KeptLogs::open(root.path()).unwrap();
        for (id, slot) in [("a", 1), ("b", 2), ("c", 1)] {
            let container = root.path().join(id);
            fs::create_dir_all(container.join(names::LOG)).unwrap();
            fs::write(container.join(names::LOG).join("0"), id).unwrap();
            logs.keep(&container, &task(id, slot)).unwrap();
            // Again, as after a crash in between.
            logs.keep(&container, &task(id, slot)).unwrap();
        }
        fs::create_dir(root.path().join("logs/9-half")).unwrap();
        let logs = KeptLogs::open(root.path()).unwrap();
        let text = |id: &str| {
            let dir = logs.find(&TaskId::from(id))?;
            Some(fs::read_to_string(dir.join(names::LOG).join("0")).unwrap())
        };
        assert_eq!(text("a").as_deref(), Some("a"));
        let ids = |logs: &KeptLogs| -> Vec<String> {
            logs.tasks().into_iter().map(|task| task.id).collect()
        };
        assert_eq!(ids(&logs), ["a", "b", "c"]);
        logs.drop_of(&["a".to_owned(), "c".to_owned(), "x".to_owned()])
            .unwrap();
        assert_eq!(ids(&logs), ["b"]);
        assert!(text("a").is_none());
        logs.drop_of(&ids(&logs)).unwrap();
        assert_eq!(fs::read_dir(root.path().join("logs")).unwrap().count(), 0);
    }
}
