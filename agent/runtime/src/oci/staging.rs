//! Decides which mount sources the shim must verify, or mount at an intermediate (staging) path,
//! before it creates the container. Does no I/O.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use swarm_proto::docker_paths;
use swarm_proto::v1::{ContainerSpec, Mount, MountType};

use crate::ContainerConfig;
use crate::shim::record::names;

/// Mount sources that the shim mounts at intermediate staging paths. The container's mounts then
/// use the staging paths as their sources.
#[derive(Default)]
pub(super) struct Staged {
    /// Volume subpaths, as (volume, subpath). They must be resolved without leaving the volume,
    /// because other containers can create symlinks in it.
    pub parts: Vec<(String, String)>,
    /// Bind mounts with shared propagation, as (source, staging path). The shim clones them before
    /// it leaves the host's mount namespace, because its own mounts do not propagate to the host.
    pub shared: Vec<(String, PathBuf)>,
}

/// Redirects the sources of volume subpaths and shared bind mounts to intermediate paths under
/// `dir`. Returns the changed configuration, and the original sources for the shim to mount there.
pub(super) fn staged<'a>(
    config: &'a ContainerConfig,
    dir: &Path,
) -> (Cow<'a, ContainerConfig>, Staged) {
    let mut config = Cow::Borrowed(config);
    let (mut parts, mut shared) = (Vec::new(), Vec::new());
    let is_part = |mount: &Mount| !mount.sub_path.is_empty();
    let is_shared = |mount: &Mount| matches!(&*mount.bind_propagation, "shared" | "rshared");
    if !config
        .spec
        .mounts
        .iter()
        .any(|mount| is_part(mount) || is_shared(mount))
    {
        return (config, Staged::default());
    }
    let at = dir.join(names::PARTS);
    for mount in &mut config.to_mut().spec.mounts {
        if is_part(mount) {
            let place = at.join(parts.len().to_string());
            let place = place.to_string_lossy().into_owned();
            let volume = std::mem::replace(&mut mount.source, place);
            parts.push((volume, std::mem::take(&mut mount.sub_path)));
        } else if is_shared(mount) {
            let place = at.join(format!("shared{}", shared.len()));
            let source = place.to_string_lossy().into_owned();
            shared.push((std::mem::replace(&mut mount.source, source), place));
        }
    }
    (config, Staged { parts, shared })
}

/// Redirects the bind mounts of Docker's socket to `socket`, if that is set.
pub(super) fn with_docker_socket<'a>(
    config: &'a ContainerConfig,
    socket: Option<&Path>,
) -> Cow<'a, ContainerConfig> {
    let mut redirected = Cow::Borrowed(config);
    for (index, mount) in config.spec.mounts.iter().enumerate() {
        if let Some(socket) = socket
            && mount.r#type() == MountType::Bind
            && docker_paths::is_socket(&mount.source)
        {
            redirected.to_mut().spec.mounts[index].source = socket.to_string_lossy().into_owned();
        }
    }
    redirected
}

/// Returns the host paths of the container's bind mounts.
pub(super) fn binds(spec: &ContainerSpec) -> Vec<String> {
    let binds = spec.mounts.iter();
    let binds = binds.filter(|mount| mount.r#type() == MountType::Bind);
    binds.map(|mount| mount.source.clone()).collect()
}
