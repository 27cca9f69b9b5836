//! The run directory, which holds swarmd's sockets.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use swarm_proto::id::{is_id, random_id};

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
