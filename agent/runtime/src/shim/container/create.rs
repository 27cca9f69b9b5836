//! Completes the container's OCI spec and creates the container from it.

use std::fs;
use std::path::Path;

use nix::sys::signal::SigSet;
use nix::sys::wait::WaitPidFlag;
use oci_spec::runtime::{LinuxResources, Spec};
use swarm_sys::process::Process;
use swarm_sys::tree::remove_tree;

use crate::overwrite::overwrite;
use crate::shim::children::{self, in_child};
use crate::shim::engine::{self, Stdio3};
use crate::shim::error::{ShimError, cannot_at, syscall_cannot};
use crate::shim::record::{ShimConfig, names};
use crate::shim::{bound_dev, docker_init, mount_points, rootfs, secret_env};
use crate::spec::devices;
use crate::spec::parts::{self, SpecExt};
use crate::spec::user::Credentials;
use crate::{cgroup, limits};

/// Creates the container without starting its program, and returns its init process. After a
/// failure, no process or cgroup of the container remains.
pub(super) fn create(config: &ShimConfig, dir: &Path, stdio: Stdio3) -> Result<Process, ShimError> {
    let pid_file = config.run_dir.join(names::INIT_PID);
    let made = in_child(|| create_in_child(config, dir, &pid_file, stdio));
    if let Err(reason) = made {
        let _ = cgroup::kill(&config.cgroup);
        while children::reap(WaitPidFlag::empty()).is_some() {}
        let _ = cgroup::remove(&config.cgroup);
        let _ = remove_tree(&config.engine_root.join(&config.id));
        return Err(reason);
    }
    let init = Process::find(engine::read_pid(&pid_file)?);
    init.ok_or(ShimError::ExitedEarly)
}

fn create_in_child(
    config: &ShimConfig,
    dir: &Path,
    pid_file: &Path,
    stdio: Stdio3,
) -> Result<(), ShimError> {
    // Clear the signal mask, because the container's PID 1 inherits it. If the stop signal were
    // blocked, the agent would consider the process ready for it (see `signal_readiness.rs`) and
    // could send it before the container's program runs, where it would be lost.
    let none = SigSet::empty();
    none.thread_set_mask()
        .map_err(syscall_cannot("reset the signal mask"))?;
    let mut spec = parts::read(dir)?;
    let identity = complete_spec(&mut spec, config, dir)?;
    // On cgroup v2, libcontainer does not enforce device rules, and does not say which block I/O
    // limit the kernel lacks. The shim therefore applies both itself after creating the container.
    let is_builtin_v2 = config.engine.is_none() && cgroup::unified(&config.cgroup).is_some();
    let block_io = spec
        .edit_resources()
        .block_io_mut()
        .take_if(|_| is_builtin_v2);
    let path = dir.join(parts::FILE);
    let json = serde_json::to_vec(&spec).map_err(std::io::Error::other);
    json.and_then(|json| overwrite(&path, json))
        .map_err(cannot_at("write", &path))?;
    secret_env::write_bundle(config, dir, &spec)?;
    engine::create(config, dir, identity, pid_file, stdio)?;
    if let (None, Some(group)) = (&config.engine, cgroup::unified(&config.cgroup)) {
        let rules = spec.edit_resources().devices().as_deref();
        devices::restrict(&group, rules.unwrap_or_default())
            .map_err(cannot_at("restrict device access in cgroup", &group))?;
        let mut deferred = LinuxResources::default();
        deferred.set_block_io(block_io);
        limits::update(&config.cgroup, &deferred, None).map_err(ShimError::Limits)?;
    }
    match config.swap {
        Some(bytes) => cgroup::limit_swap(&config.cgroup, bytes).map_err(ShimError::Limits),
        None => Ok(()),
    }
}

/// Completes the OCI spec with the values that need the mounted root file system. Returns the
/// credentials of the init process.
fn complete_spec(
    spec: &mut Spec,
    config: &ShimConfig,
    dir: &Path,
) -> Result<Credentials, ShimError> {
    let root = dir.join(names::ROOTFS);
    let identity = rootfs::resolve_user(&root, &config.user)?;
    // Set the user only for an external OCI runtime. With libcontainer, the process starts as root
    // and switches user later, in `entry.rs`.
    if config.engine.is_some() {
        spec.edit_process().set_user(identity.to_oci());
    }
    mount_points::prepare(&root, dir, spec.edit_mounts())?;
    if config.init {
        docker_init::install(spec, dir)?;
    }
    if config.engine.is_none() {
        bound_dev::stage(spec.edit_mounts());
    }
    rootfs::complete(&root)?;
    // Check that each namespace exists, because libcontainer's error would not name the missing
    // one.
    for namespace in spec.edit_linux().namespaces().iter().flatten() {
        if let Some(path) = namespace.path() {
            fs::metadata(path).map_err(cannot_at("access namespace", path))?;
        }
    }
    Ok(identity)
}
