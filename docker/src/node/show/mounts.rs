//! Converts a container's mounts to Docker's types. Pure.

use std::path::Path;

use swarm_docker_api::engine::container::MountPoint;
use swarm_docker_api::engine::host_config::HostConfig;
use swarm_docker_api::engine::stored::StoredRequest;
use swarm_proto::v1::{Container, Mount, MountType};

/// Converts a container's mounts for `docker inspect`. Volumes are stored under `data_dir`.
pub fn mount_points(container: &Container, mounts: &[Mount], data_dir: &Path) -> Vec<MountPoint> {
    if mounts.is_empty() {
        return Vec::new();
    }
    let requested = StoredRequest::of(container).decode_host_config();
    // Docker shows `--tmpfs` mounts only in `HostConfig`.
    let tmpfs = requested.tmpfs.as_ref();
    mounts
        .iter()
        .filter(|mount| !tmpfs.is_some_and(|tmpfs| tmpfs.contains_key(&mount.target)))
        .map(|mount| mount_point(mount, &requested, data_dir))
        .collect()
}

fn mount_point(mount: &Mount, requested: &HostConfig, data_dir: &Path) -> MountPoint {
    let mut point = MountPoint {
        r#type: mount.r#type().word().to_owned(),
        destination: mount.target.clone(),
        mode: mode(mount, requested).to_owned(),
        rw: !mount.read_only,
        propagation: mount.bind_propagation.clone(),
        ..MountPoint::default()
    };
    match mount.r#type() {
        MountType::Bind => {
            point.source.clone_from(&mount.source);
            if point.propagation.is_empty() {
                point.propagation = "rprivate".to_owned();
            }
        }
        MountType::Tmpfs => {}
        MountType::Volume => {
            let path = data_dir.join("volumes").join(&mount.source).join("_data");
            point.name = Some(mount.source.clone());
            point.source = path.to_string_lossy().into_owned();
            point.driver = match mount.volume_driver.as_str() {
                "" => "local".to_owned(),
                driver => driver.to_owned(),
            };
        }
    }
    point
}

/// Returns a bind's mode, such as "ro" in "-v data:/data:ro". Volumes default to "z".
fn mode<'a>(mount: &Mount, requested: &'a HostConfig) -> &'a str {
    let mode = requested.binds.iter().flatten().find_map(|bind| {
        let mut parts = bind.splitn(3, ':').skip(1);
        (parts.next()? == mount.target).then(|| parts.next().unwrap_or_default())
    });
    match mode {
        Some("") if mount.r#type() == MountType::Volume => "z",
        mode => mode.unwrap_or_default(),
    }
}
