//! Lets the user bind-mount any host directory at `/dev`, and leaves that directory unchanged.
//!
//! libcontainer needs `/dev/null`, which that directory may lack. The spec therefore gives
//! libcontainer the default tmpfs at `/dev` and moves the user's mounts to [`STAGING`].
//! Afterwards, the user's mounts are bind-mounted over `/dev`. `runc` and `crun` handle this case
//! themselves.

use std::path::Path;

use nix::mount::{MsFlags, mount};
use oci_spec::runtime::{Mount, Spec};

use super::error::{ShimError, syscall_cannot_at};
use crate::spec::mounts::default_at;
use crate::spec::parts::{self, MountExt};

const DEV: &str = "/dev";
/// The temporary mount point of the user's `/dev`, until [`reveal`] mounts it at `/dev`.
const STAGING: &str = "/dev/.bound";

/// Redirects a bind mount at `/dev`, and the mounts inside it, to [`STAGING`] in an OCI runtime
/// configuration.
pub(crate) fn stage(mounts: &mut Vec<Mount>) {
    let is_bound = |mount: &Mount| mount.destination() == Path::new(DEV) && mount.kind() == "bind";
    let Some(at) = mounts.iter().position(is_bound) else {
        return;
    };
    // Use the `pts` directory of the user's `/dev` if it has one, so that the container's terminal
    // is allocated from the `devpts` that the container ends up with.
    let pts = mounts[at].source_path().join("pts");
    let pts = if pts.join("ptmx").exists() && !pts.is_symlink() {
        Some(parts::mount("/dev/pts", "bind", pts, &["bind", "private"]))
    } else {
        default_at("/dev/pts")
    };
    for mount in &mut mounts[at..] {
        if let Ok(inside) = mount.destination().strip_prefix(DEV) {
            let staged = Path::new(STAGING).iter().chain(inside).collect();
            mount.set_destination(staged);
        }
    }
    mounts.splice(at..at, default_at(DEV).into_iter().chain(pts));
}

/// Mounts the user's directory from [`STAGING`] over `/dev`, inside the container. Returns `false`
/// if the user has no bind mount at `/dev`.
pub(crate) fn reveal(spec: &Spec) -> Result<bool, ShimError> {
    let mut mounts = spec.mounts().iter().flatten();
    if !mounts.any(|mount| mount.destination() == Path::new(STAGING)) {
        return Ok(false);
    }
    // Leave the staging mounts hidden under the new `/dev`, because unmounting a shared mount would
    // also unmount it on the host.
    let (none, flags) = (None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC);
    mount(Some(STAGING), DEV, none, flags, none)
        .map_err(syscall_cannot_at("mount", Path::new(DEV)))?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn staged(mounts: &[(&str, &str)]) -> Vec<String> {
        let mounts = mounts
            .iter()
            .map(|(kind, target)| parts::mount(target, kind, "/none", &["rw"]));
        let mut mounts = mounts.collect();
        stage(&mut mounts);
        let targets = mounts
            .iter()
            .map(|mount| mount.destination().display().to_string());
        targets.collect()
    }

    #[test]
    fn only_a_bound_dev_and_what_is_inside_it_are_staged() {
        assert_eq!(
            staged(&[("bind", "/dev"), ("bind", "/devel"), ("tmpfs", "/dev/shm")]),
            [
                "/dev",
                "/dev/pts",
                "/dev/.bound",
                "/devel",
                "/dev/.bound/shm"
            ]
        );
        assert_eq!(
            staged(&[("tmpfs", "/dev"), ("bind", "/dev/shm")]),
            ["/dev", "/dev/shm"]
        );
    }
}
