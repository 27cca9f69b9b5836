//! Writes the directories and files that a container's shim reads at start-up. All functions block.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use oci_spec::runtime::{LinuxSeccomp, Spec};

use super::etc;
use crate::overwrite::overwrite;
use crate::shim::record::{ShimConfig, names};
use crate::spec::parts;
use crate::spec::seccomp::{Compiled, FilterError, UNCONFINED};

/// Why a container's directory is incomplete.
#[derive(Debug, thiserror::Error)]
pub(super) enum DirectoryError {
    #[error("{}: {}", .0.display(), .1)]
    File(PathBuf, io::Error),
    #[error(transparent)]
    Filter(#[from] FilterError),
}

/// The contents of a container's directory.
pub(super) struct Contents {
    pub spec: Spec,
    pub shim: ShimConfig,
    /// The seccomp filter that the shim loads when it uses libcontainer; `None` allows all system
    /// calls. An external OCI runtime ignores this field and uses the filter in `spec`.
    pub filter: Option<LinuxSeccomp>,
    pub hostname: String,
    /// The file for the hostname, relative to the directory.
    pub hostname_file: PathBuf,
    pub hosts: String,
    pub resolv_conf: String,
}

impl Contents {
    /// Creates or updates the container's directory `dir`, and creates its run directory.
    pub fn write(&self, dir: &Path, filters: &Compiled) -> Result<(), DirectoryError> {
        let parts = ["work", names::ROOTFS, names::LOG].map(|part| dir.join(part));
        let hostname_file = dir.join(&self.hostname_file);
        for dir in [dir, &self.shim.run_dir]
            .into_iter()
            .chain(parts.iter().map(PathBuf::as_path))
            .chain(hostname_file.parent())
        {
            private_dir(dir).map_err(|err| named(dir, err))?;
        }
        // Set up the overlayfs upper directory only for a new container. Its mode is the mode of
        // the container's `/`, which an existing container may have changed.
        if !dir.join(names::ROOTFS_CREATED).exists() {
            let upper = dir.join("upper");
            let made = private_dir(&upper).and_then(|()| set_mode(&upper, 0o755));
            made.map_err(|err| named(&upper, err))?;
        }
        for (name, text) in [
            (etc::HOSTS, &self.hosts),
            (etc::RESOLV_CONF, &self.resolv_conf),
        ] {
            let path = dir.join(name);
            let written = etc::write(dir, name, text).and_then(|()| set_mode(&path, 0o644));
            written.map_err(|err| named(&path, err))?;
        }
        for (path, mode, text) in [
            (
                dir.join(parts::FILE),
                0o600,
                serde_json::to_string(&self.spec),
            ),
            (hostname_file, 0o644, Ok(format!("{}\n", self.hostname))),
            (
                dir.join(names::CONFIG),
                0o600,
                serde_json::to_string(&self.shim),
            ),
        ] {
            let written = text
                .map_err(io::Error::other)
                .and_then(|text| overwrite(&path, text));
            written
                .and_then(|()| set_mode(&path, mode))
                .map_err(|err| named(&path, err))?;
        }
        if self.shim.engine.is_none() {
            let path = dir.join(names::FILTER);
            let written = match &self.filter {
                Some(filter) => overwrite(&path, filters.program(filter)?),
                None => overwrite(&path, UNCONFINED),
            };
            written.map_err(|err| named(&path, err))?;
        }
        Ok(())
    }
}

/// Creates a directory that only root can access, or restricts it if it exists.
pub(super) fn private_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    set_mode(dir, 0o700)
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

fn named(path: &Path, err: io::Error) -> DirectoryError {
    DirectoryError::File(path.to_owned(), err)
}
