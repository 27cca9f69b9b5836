//! Operations on a container's cgroup, for both cgroup v1 and v2.
//!
//! The OCI runtime creates the cgroups. This module detects OOM kills, limits swap, freezes and
//! kills processes, and removes the cgroups. All functions block.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io};

use swarm_sys::process::Handle;

use super::RuntimeError;

/// Polling interval and maximum number of polls while waiting for a cgroup to freeze or thaw.
const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(5);
const FREEZE_POLLS_MAX: u32 = 2000;

/// Returns the mount points of all cgroup hierarchies. They are read once, because the mount table
/// grows with the number of containers.
fn hierarchies() -> io::Result<&'static [PathBuf]> {
    static KNOWN: OnceLock<Vec<PathBuf>> = OnceLock::new();
    if let Some(known) = KNOWN.get() {
        return Ok(known);
    }
    let found = parse_hierarchies(&fs::read_to_string("/proc/self/mountinfo")?);
    // An init script may not have mounted them yet.
    Ok(if found.is_empty() {
        &[]
    } else {
        KNOWN.get_or_init(|| found)
    })
}

/// Extracts the cgroup mount points from mountinfo lines, which have the form `36 35 98:0 /root
/// /mount/point options - cgroup source superoptions`.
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

/// Returns the cgroup's directory in each hierarchy where it exists.
fn directories(group: &str) -> io::Result<Vec<PathBuf>> {
    let group = group.trim_start_matches('/');
    let all = hierarchies()?.iter().map(|point| point.join(group));
    Ok(all.filter(|dir| dir.is_dir()).collect())
}

/// Returns the names of the cgroup's children.
pub(super) fn children(group: &str) -> BTreeSet<String> {
    let dirs = directories(group).into_iter().flatten();
    dirs.flat_map(fs::read_dir)
        .flatten()
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

/// Returns the cgroup's directory if the host uses only cgroup v2.
pub(super) fn unified(group: &str) -> Option<PathBuf> {
    use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
    let root = Path::new("/sys/fs/cgroup");
    let is_unified = statfs(root).is_ok_and(|fs| fs.filesystem_type() == CGROUP2_SUPER_MAGIC);
    is_unified.then(|| root.join(group.trim_start_matches('/')))
}

/// Returns the file that counts the cgroup's OOM kills.
pub(super) fn oom_file(group: &str) -> Option<PathBuf> {
    let all = directories(group).ok()?.into_iter();
    all.flat_map(|dir| ["memory.oom_control", "memory.events"].map(|file| dir.join(file)))
        .find(|path| path.exists())
}

/// Returns the number of OOM kills in the text of an [`oom_file`].
pub(super) fn oom_count(text: &str) -> u32 {
    let line = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
    line.and_then(|count| count.trim().parse().ok())
        .unwrap_or(0)
}

/// Returns whether the OOM killer has killed a process in the cgroup.
pub(super) fn oom_killed(group: &str) -> bool {
    oom_file(group).is_some_and(|path| oom_count(&fs::read_to_string(path).unwrap_or_default()) > 0)
}

/// Limits the cgroup to `bytes` of swap in addition to its memory limit, which must already be set.
/// Does nothing if swap accounting is disabled (`swapaccount=0`).
pub(super) fn limit_swap(group: &str, bytes: i64) -> io::Result<()> {
    let named = |path: &Path, err: io::Error| {
        io::Error::new(err.kind(), format!("{}: {err}", path.display()))
    };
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

/// Reads a cgroup file from the first hierarchy that has it.
pub(super) fn read(group: &str, file: &str) -> Option<String> {
    let group = group.trim_start_matches('/');
    let mut points = Vec::from_iter(hierarchies().ok()?);
    // With cgroup v1, a file is in the hierarchy that has the name of its controller.
    let controller = file.split('.').next()?;
    points.sort_by_cached_key(|point| {
        let names = point.file_name().unwrap_or_default().to_string_lossy();
        !names.split(',').any(|name| name == controller)
    });
    let read = |point: &PathBuf| fs::read_to_string(point.join(group).join(file)).ok();
    points.into_iter().find_map(read)
}

/// Writes to a cgroup file. Returns `false` if no hierarchy has the file.
pub(super) fn write(group: &str, file: &str, value: &str) -> io::Result<bool> {
    let paths = directories(group)?.into_iter().map(|dir| dir.join(file));
    let Some(path) = paths.into_iter().find(|path| path.exists()) else {
        return Ok(false);
    };
    match fs::write(&path, value) {
        Ok(()) => Ok(true),
        Err(err) => {
            let text = format!("cannot write {value:?} to {}: {err}", path.display());
            Err(io::Error::new(err.kind(), text))
        }
    }
}

/// Returns whether the cgroup is frozen.
pub(super) fn is_frozen(group: &str) -> bool {
    let unified = read(group, "cgroup.events");
    let frozen = unified.is_some_and(|text| text.lines().any(|line| line == "frozen 1"));
    frozen || read(group, "freezer.state").is_some_and(|state| state.trim() == "FROZEN")
}

/// Freezes or thaws the cgroup, and waits for the change to take effect.
pub(super) fn freeze(group: &str, frozen: bool) -> io::Result<()> {
    let state = if frozen { "FROZEN" } else { "THAWED" };
    let known = write(group, "freezer.state", state)?
        || write(group, "cgroup.freeze", if frozen { "1" } else { "0" })?;
    if !known {
        return Err(io::Error::other(
            "the cgroup freezer is not available on this host",
        ));
    }
    // Poll, because cgroup v1 does not notify when the freezer state changes.
    for _ in 0..FREEZE_POLLS_MAX {
        if is_frozen(group) == frozen {
            return Ok(());
        }
        std::thread::sleep(FREEZE_POLL_INTERVAL);
        if frozen {
            // Request the freeze again, because the kernel may have missed a newly forked process.
            write(group, "freezer.state", state)?;
        }
    }
    let text = "timed out freezing or thawing the cgroup: a process may be blocked on a disk or a network file system";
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

/// Returns the PIDs in one cgroup directory and its descendants.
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

/// Returns the PIDs in the cgroup and its descendants, across all hierarchies.
pub(super) fn processes(group: &str) -> io::Result<BTreeSet<i32>> {
    let mut pids = BTreeSet::new();
    for dir in directories(group)? {
        pids.extend(processes_in(&dir)?);
    }
    Ok(pids)
}

/// Kills every process in the cgroup and its descendants, even if they are frozen.
pub(super) fn kill(group: &str) -> io::Result<()> {
    kill_all(group)?;
    // In cgroup v1, frozen processes die only after they are thawed.
    write(group, "freezer.state", "THAWED").map(drop)
}

fn kill_all(group: &str) -> io::Result<()> {
    for dir in directories(group)? {
        if fs::write(dir.join("cgroup.kill"), "1").is_ok() {
            continue;
        }
        // Processes may fork while the cgroup is being read, so repeat until no new PID appears.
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
            // List the PIDs again to guard against PID reuse: if a PID is still in the cgroup after
            // its pidfd was opened, the pidfd cannot refer to an unrelated live process.
            let found = processes_in(&dir)?;
            for (_, handle) in handles.iter().filter(|(pid, _)| found.contains(pid)) {
                handle.signal(libc::SIGKILL)?;
            }
        }
    }
    Ok(())
}

/// Removes the cgroup and its descendants. Their processes must have exited.
pub(super) fn remove(group: &str) -> Result<(), RuntimeError> {
    let failed = |dir: &Path, err: io::Error| {
        RuntimeError::failed("remove cgroup", format!("{}: {err}", dir.display()))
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
