//! The run directory, which holds swarmd's sockets.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use nix::unistd::Gid;

/// Name of the gRPC socket.
pub(crate) const GRPC_SOCKET: &str = "swarm.sock";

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
