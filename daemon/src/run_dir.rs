//! The run directory, which holds swarmd's sockets.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use nix::unistd::Gid;
use swarm_proto::id::{is_id, random_id};

/// Name of the gRPC socket.
pub(crate) const GRPC_SOCKET: &str = "swarm.sock";

/// Returns the ID of this boot, which is kept in `dir`. The kernel's own is not enough: hosts that
/// are containers share it. If the ID cannot be saved, a restart of swarmd counts as a reboot.
pub(crate) fn boot_id(dir: &Path) -> String {
    let path = dir.join("boot-id");
    let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let saved = fs::read_to_string(&path).unwrap_or_default();
    if let Some(id) = saved.strip_prefix(&kernel).filter(|id| is_id(id)) {
        return id.to_owned();
    }
    let id = random_id();
    let make_private = |()| fs::set_permissions(&path, Permissions::from_mode(0o600));
    if let Err(error) = fs::write(&path, kernel + &id).and_then(make_private) {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
    id
}

/// Lets `group` reach the sockets in `dir` without listing it. Leaves the directory alone unless
/// only its owner has access, as after swarmd created it.
pub(crate) fn admit(dir: &Path, group: Gid) -> io::Result<()> {
    if fs::metadata(dir)?.mode() & 0o7777 != 0o700 {
        return Ok(());
    }
    chown(dir, None, Some(group.as_raw()))?;
    fs::set_permissions(dir, Permissions::from_mode(0o710))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_private_directory_is_opened_to_the_group() {
        for (before, after) in [(0o700, 0o710), (0o755, 0o755), (0o1777, 0o1777)] {
            let dir = tempfile::tempdir().unwrap();
            fs::set_permissions(&dir, Permissions::from_mode(before)).unwrap();
            admit(dir.path(), Gid::effective()).unwrap();
            assert_eq!(fs::metadata(&dir).unwrap().mode() & 0o7777, after);
        }
    }
}
