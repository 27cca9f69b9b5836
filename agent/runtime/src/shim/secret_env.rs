//! Keeps the values of secret environment variables off the disk.
//!
//! OCI runtimes read the environment from files, and crun copies it into its state. A container
//! with such variables therefore has a *private bundle*: a tmpfs in its shim's mount namespace that
//! holds its OCI spec, the runtime's state and the specs of `exec` processes. The spec in the
//! container's directory lacks the variables.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns};
use oci_spec::runtime::Spec;
use swarm_proto::secret_env;

use super::error::{ShimError, cannot};
use super::files;
use super::record::{self, ShimConfig, names};
use crate::spec::bundle::merge_env;
use crate::spec::parts::{self, SpecExt as _};

/// Size limit of a private bundle, in bytes. Each `exec` has a copy of the environment there while
/// it starts.
const BUNDLE_MAX: usize = 256 << 20;

/// Returns the path of the private bundle of the container in `dir`, if it has one.
pub(crate) fn private_bundle(config: &ShimConfig, dir: &Path) -> Option<PathBuf> {
    (!config.secret_env.is_empty()).then(|| dir.join(names::PRIVATE_BUNDLE))
}

/// Mounts the private bundle, if the container needs one, and writes `spec` with the secret
/// variables to it. The shim must have received the secrets.
pub(crate) fn write_bundle(config: &ShimConfig, dir: &Path, spec: &Spec) -> Result<(), ShimError> {
    let Some(bundle) = private_bundle(config, dir) else {
        return Ok(());
    };
    let failed = cannot("set the secret variables");
    let mut spec = spec.clone();
    let env = spec.edit_process().env_mut().get_or_insert_default();
    for (name, number) in &config.secret_env {
        let data = fs::read(dir.join(names::FILES).join(number.to_string())).map_err(failed)?;
        let value = secret_env::value(name, &data).map_err(ShimError::SecretValue)?;
        let entry = format!("{name}={value}");
        // The original error would quote the value.
        merge_env(env, &entry).map_err(|_| ShimError::VariableName(name.clone()))?;
    }
    files::mount_tmpfs(&bundle, BUNDLE_MAX).map_err(failed)?;
    record::write_json(&bundle.join(parts::FILE), &spec).map_err(failed)
}

/// Enters the mount namespace of the container's shim, in which its private bundle is visible.
pub(crate) fn join_shim(config: &ShimConfig) -> Result<(), ShimError> {
    let join = || -> io::Result<()> {
        let shim = record::live_process(&config.run_dir.join(names::SHIM));
        let shim = shim.ok_or_else(|| io::Error::other("its shim has exited"))?;
        let namespace = File::open(format!("/proc/{}/ns/mnt", shim.pid))?;
        Ok(setns(namespace, CloneFlags::CLONE_NEWNS)?)
    };
    join().map_err(cannot("read the container's secret variables"))
}
