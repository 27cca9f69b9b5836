//! Makes the containers' memory reservations effective on cgroup v2. All functions block.
//!
//! When the host is short of memory, `memory.low` protects a cgroup only as far as each of its
//! ancestors is protected. The containers' parent and its ancestors therefore get the sum of their
//! children's values. The soft limits of cgroup v1 need no such help.

use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;

use crate::cgroup;

const LOW: &str = "memory.low";

/// Updates the protection of `group` and its ancestors, and notes it in the directory `run`. Leaves
/// alone a value that an admin has set.
pub(crate) fn propagate(group: &str, run: &Path) -> io::Result<()> {
    cgroup::unified(group).map_or(Ok(()), |dir| propagate_from(&dir, run))
}

fn propagate_from(parent: &Path, run: &Path) -> io::Result<()> {
    // A value that differs from its note would pass for an admin's.
    static WRITING: Mutex<()> = Mutex::new(());
    let _guard = WRITING.lock();
    // The root cgroup has no such file.
    let groups = parent.ancestors().take_while(|dir| dir.join(LOW).exists());
    for (height, dir) in groups.enumerate() {
        let note = run.join(format!("{LOW}.{height}"));
        let (current, wanted) = (protection(dir), sum_of_children(dir)?);
        let noted = fs::read_to_string(&note).unwrap_or_default();
        let is_ours = current == 0 || noted.split(' ').any(|own| own == current.to_string());
        if is_ours && current != wanted {
            // Note both, because this process may end between the two writes.
            fs::write(&note, format!("{current} {wanted}"))?;
            fs::write(dir.join(LOW), wanted.to_string())?;
        }
    }
    Ok(())
}

/// Returns a cgroup's `memory.low` in bytes, or 0 if the cgroup is gone.
fn protection(dir: &Path) -> u64 {
    match fs::read_to_string(dir.join(LOW)).unwrap_or_default().trim() {
        "max" => u64::MAX,
        bytes => bytes.parse().unwrap_or(0),
    }
}

/// Sums the protection of the children that have processes. The result is a whole number of pages
/// that the kernel reads back unchanged.
fn sum_of_children(dir: &Path) -> io::Result<u64> {
    /// More than any host has, and less than what the kernel shows as "max".
    const SUM_MAX: u64 = 1 << 60;
    let has_processes = |child: &Path| {
        let events = fs::read_to_string(child.join("cgroup.events")).unwrap_or_default();
        events.lines().any(|line| line == "populated 1")
    };
    let children = fs::read_dir(dir)?.flatten().map(|entry| entry.path());
    let sum = children
        .filter(|child| has_processes(child))
        .map(|child| protection(&child))
        .fold(0, u64::saturating_add);
    Ok(sum.min(SUM_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ancestors_follow_the_running_containers_unless_an_admin_has_set_them() {
        let (root, run) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let set = |group: &str, low: &str, populated: u8| {
            let dir = root.path().join(group);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join(LOW), format!("{low}\n")).unwrap();
            fs::write(
                dir.join("cgroup.events"),
                format!("populated {populated}\nfrozen 0\n"),
            )
            .unwrap();
        };
        let propagated = || {
            propagate_from(&root.path().join("top/swarm"), run.path()).unwrap();
            ["top/swarm", "top"].map(|group| protection(&root.path().join(group)))
        };
        for (group, low) in [
            ("top", "0"),
            ("top/other", "4096"),
            ("top/swarm", "0"),
            ("top/swarm/a", "8192"),
            ("top/swarm/b", "16384"),
        ] {
            set(group, low, 1);
        }
        assert_eq!(propagated(), [24576, 28672]);
        set("top/swarm/b", "16384", 0);
        assert_eq!(propagated(), [8192, 12288]);
        set("top", "max", 1);
        set("top/swarm/a", "0", 1);
        assert_eq!(propagated(), [0, u64::MAX]);
        assert!(!root.path().join(LOW).exists());
    }
}
