//! A container's control group, in whatever hierarchies the host has.
//!
//! The OCI runtime makes the groups; this module asks whether the kernel killed
//! for memory, kills what is left inside and removes them. Blocking.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::RuntimeError;
use crate::process::Handle;

/// Between two looks at a group that is to stop, and how many there are.
const FREEZE_LOOK: Duration = Duration::from_millis(5);
const FREEZE_LOOKS: u32 = 2000;

/// Mount points of all cgroup hierarchies of this process.
fn hierarchies() -> io::Result<Vec<PathBuf>> {
    Ok(parse_hierarchies(&fs::read_to_string(
        "/proc/self/mountinfo",
    )?))
}

/// 36 35 98:0 /root /mount/point options - cgroup source superoptions
fn parse_hierarchies(mountinfo: &str) -> Vec<PathBuf> {
    mountinfo
        .lines()
        .filter_map(|line| {
            let (left, right) = line.split_once(" - ")?;
            let kind = right.split(' ').next()?;
            let point = left.split(' ').nth(4)?;
            (kind == "cgroup" || kind == "cgroup2").then(|| PathBuf::from(point))
        })
        .collect()
}

/// The group's directories that exist.
fn directories(group: &str) -> io::Result<Vec<PathBuf>> {
    let group = group.trim_start_matches('/');
    let all = hierarchies()?.into_iter().map(|point| point.join(group));
    Ok(all.filter(|dir| dir.is_dir()).collect())
}

/// The group's directory on a host that has the unified hierarchy alone.
pub(super) fn unified(group: &str) -> Option<PathBuf> {
    use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
    let root = Path::new("/sys/fs/cgroup");
    let is_unified = statfs(root).is_ok_and(|fs| fs.filesystem_type() == CGROUP2_SUPER_MAGIC);
    is_unified.then(|| root.join(group.trim_start_matches('/')))
}

/// Whether the kernel killed a process of the group for its memory limit.
pub(super) fn oom_killed(group: &str) -> bool {
    let count = |dir: &Path, file: &str| {
        let text = fs::read_to_string(dir.join(file)).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
        line.and_then(|count| count.trim().parse::<u64>().ok())
            .unwrap_or(0)
    };
    directories(group)
        .unwrap_or_default()
        .iter()
        .any(|dir| count(dir, "memory.oom_control") > 0 || count(dir, "memory.events") > 0)
}

/// Lets the group use that many bytes of swap beside its memory, which is limited already. Where the kernel does not
/// count swap (`swapaccount=0`), nothing can be limited.
pub(super) fn limit_swap(group: &str, bytes: i64) -> Result<(), String> {
    let named = |path: &Path, err: io::Error| format!("{}: {err}", path.display());
    for dir in directories(group).map_err(|err| named(Path::new(group), err))? {
        let (both, alone) = (
            dir.join("memory.memsw.limit_in_bytes"),
            dir.join("memory.swap.max"),
        );
        let (path, limit) = if both.exists() {
            let memory = dir.join("memory.limit_in_bytes");
            let text = fs::read_to_string(&memory).map_err(|err| named(&memory, err))?;
            let memory: i64 = text.trim().parse().unwrap_or(i64::MAX);
            (both, memory.saturating_add(bytes))
        } else if alone.exists() {
            (alone, bytes)
        } else {
            continue;
        };
        fs::write(&path, limit.to_string()).map_err(|err| named(&path, err))?;
    }
    Ok(())
}

/// What a file of the group says, in whatever hierarchy it is.
pub(super) fn read(group: &str, file: &str) -> Option<String> {
    let found = directories(group).ok()?.into_iter();
    let mut texts = found.filter_map(|dir| fs::read_to_string(dir.join(file)).ok());
    texts.next()
}

/// Writes to a file of the group. `false` if no hierarchy has it.
pub(super) fn write(group: &str, file: &str, value: &str) -> io::Result<bool> {
    let paths = directories(group)?.into_iter().map(|dir| dir.join(file));
    let Some(path) = paths.into_iter().find(|path| path.exists()) else {
        return Ok(false);
    };
    match fs::write(&path, value) {
        Ok(()) => Ok(true),
        Err(err) => {
            let text = format!("write {value:?} to {}: {err}", path.display());
            Err(io::Error::new(err.kind(), text))
        }
    }
}

/// Whether the processes of the group are stopped where they are.
pub(super) fn is_frozen(group: &str) -> bool {
    let unified = read(group, "cgroup.events");
    let frozen = unified.is_some_and(|text| text.lines().any(|line| line == "frozen 1"));
    frozen || read(group, "freezer.state").is_some_and(|state| state.trim() == "FROZEN")
}

/// Stops the processes of the group where they are, or lets them go on.
pub(super) fn freeze(group: &str, frozen: bool) -> io::Result<()> {
    let state = if frozen { "FROZEN" } else { "THAWED" };
    let known = write(group, "freezer.state", state)?
        || write(group, "cgroup.freeze", if frozen { "1" } else { "0" })?;
    if !known {
        return Err(io::Error::other(
            "this host has no freezer for control groups",
        ));
    }
    // The kernel tells of it in one of the two hierarchies only.
    for _ in 0..FREEZE_LOOKS {
        if is_frozen(group) == frozen {
            return Ok(());
        }
        std::thread::sleep(FREEZE_LOOK);
        if frozen {
            // A process that was forked meanwhile may have been missed.
            write(group, "freezer.state", state)?;
        }
    }
    let text = "a process does not stop: it waits for a disk or a network file system";
    let _ = write(group, "freezer.state", "THAWED");
    let _ = write(group, "cgroup.freeze", "0");
    Err(io::Error::other(text))
}

/// Returns `dir` and all groups nested in it, each before its children.
fn nested_groups(dir: &Path) -> Vec<PathBuf> {
    let (mut groups, mut todo) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(group) = todo.pop() {
        let entries = fs::read_dir(&group).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        todo.extend(children.map(|entry| entry.path()));
        groups.push(group);
    }
    groups
}

/// The processes in a directory of a hierarchy and below it.
fn processes_in(dir: &Path) -> io::Result<BTreeSet<i32>> {
    let mut pids = BTreeSet::new();
    for group in nested_groups(dir) {
        let text = match fs::read_to_string(group.join("cgroup.procs")) {
            Err(err) if is_gone(&err) => continue,
            other => other?,
        };
        let listed = text.lines().filter_map(|line| line.parse::<i32>().ok());
        pids.extend(listed.filter(|pid| *pid > 0));
    }
    Ok(pids)
}

/// The processes in the group and those below it.
pub(super) fn processes(group: &str) -> io::Result<BTreeSet<i32>> {
    let mut pids = BTreeSet::new();
    for dir in directories(group)? {
        pids.extend(processes_in(&dir)?);
    }
    Ok(pids)
}

/// Kills every process in the group and those below it, also if they are frozen.
pub(super) fn kill(group: &str) -> io::Result<()> {
    kill_all(group)?;
    // In the old hierarchy the dead wait to be thawed.
    write(group, "freezer.state", "THAWED").map(drop)
}

fn kill_all(group: &str) -> io::Result<()> {
    for dir in directories(group)? {
        if fs::write(dir.join("cgroup.kill"), "1").is_ok() {
            continue;
        }
        // A process may fork while its group is read: until nobody new turns up.
        let mut seen = BTreeSet::new();
        loop {
            let found = processes_in(&dir)?;
            let new: Vec<i32> = found.difference(&seen).copied().collect();
            if new.is_empty() {
                break;
            }
            let mut handles = Vec::new();
            for pid in new {
                seen.insert(pid);
                handles.extend(Handle::open(pid)?.map(|handle| (pid, handle)));
            }
            // Who is still listed after it was opened belongs to the group, whoever had its number before.
            let found = processes_in(&dir)?;
            for (_, handle) in handles.iter().filter(|(pid, _)| found.contains(pid)) {
                handle.signal(libc::SIGKILL)?;
            }
        }
    }
    Ok(())
}

/// Removes the group and those below it. Its processes have ended.
pub(super) fn remove(group: &str) -> Result<(), RuntimeError> {
    let failed = |dir: &Path, err: io::Error| RuntimeError::Failed {
        step: "remove cgroup",
        reason: format!("{}: {err}", dir.display()),
    };
    let all = directories(group).map_err(|err| failed(Path::new(group), err))?;
    for dir in all {
        remove_dir(&dir).map_err(|err| failed(&dir, err))?;
    }
    Ok(())
}

fn remove_dir(dir: &Path) -> io::Result<()> {
    for group in nested_groups(dir).iter().rev() {
        match fs::remove_dir(group) {
            Err(err) if is_gone(&err) => {}
            other => other?,
        }
    }
    Ok(())
}

fn is_gone(err: &io::Error) -> bool {
    err.kind() == io::ErrorKind::NotFound || err.raw_os_error() == Some(libc::ENODEV)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hierarchies_of_both_versions_are_found() {
        let text = "30 24 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs ro\n\
                    31 30 0:27 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory\n\
                    32 30 0:28 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let points = parse_hierarchies(text);
        assert_eq!(
            points,
            ["/sys/fs/cgroup/memory", "/sys/fs/cgroup/unified"].map(PathBuf::from)
        );
    }
}
