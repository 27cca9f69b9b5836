//! Installs the program that runs as PID 1 of a container with `--init`. Its source is in `init/`.
//!
//! Each container gets its own copy, on a tmpfs in its shim's mount namespace. So no container can
//! change another's, its mount shows no path of the host, and the data directory may be `noexec`.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use oci_spec::runtime::{Mount, Spec};
use swarm_sys::tree;

use super::error::{ShimError, cannot};
use super::record::names;
use super::{files, mount_points};
use crate::spec::mounts;
use crate::spec::parts::SpecExt as _;

/// The static executable. Empty on an architecture that it does not support.
const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/docker-init"));

/// The program's path in a container, as in Docker.
const PATH: &str = "/sbin/docker-init";
/// Its path if [`PATH`] is inside a mount, which may be read-only or belong to the host.
const FALLBACK_PATH: &str = "/.docker-init";

/// Mounts the init in the container in `dir`, and puts it before the command in `spec`. The
/// destinations of the other mounts must have been resolved.
pub(crate) fn install(spec: &mut Spec, dir: &Path) -> Result<(), ShimError> {
    if PROGRAM.is_empty() {
        return Err(ShimError::InitUnsupported);
    }
    let failed = cannot("install the init program");
    let root = dir.join(names::ROOTFS);
    let path = choose_path(&File::open(&root).map_err(failed)?, spec.edit_mounts());
    let source = dir.join(names::DOCKER_INIT).join("docker-init");
    write_copy(&dir.join(names::DOCKER_INIT), &source).map_err(failed)?;
    let mut mount = [mounts::file(&source, path)];
    mount_points::prepare(&root, dir, &mut mount)?;
    spec.edit_mounts().extend(mount);
    let process = spec.edit_process();
    let mut args = vec![path.to_owned(), "--".to_owned()];
    args.extend(process.args().iter().flatten().cloned());
    process.set_args(Some(args));
    Ok(())
}

fn choose_path(root: &File, mounts: &[Mount]) -> &'static str {
    let is_mounted = |path: &Path| {
        let path = Path::new("/").join(path);
        mounts.iter().any(|mount| *mount.destination() == path)
    };
    match tree::resolve(root, Path::new(PATH), is_mounted) {
        Ok(place) if !place.ancestors().any(is_mounted) => PATH,
        _ => FALLBACK_PATH,
    }
}

/// Mounts a tmpfs at `directory`, and writes the program to `file` in it.
fn write_copy(directory: &Path, file: &Path) -> io::Result<()> {
    let size = files::tmpfs_size([PROGRAM.len()].into_iter(), rustix::param::page_size());
    files::mount_tmpfs(directory, size)?;
    fs::write(file, PROGRAM)?;
    fs::set_permissions(file, Permissions::from_mode(0o755))
}
