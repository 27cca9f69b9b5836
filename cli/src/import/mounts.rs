//! Works out which volumes a Docker service's slots mount, and on which hosts. Pure.

use std::path::Path;

use serde_json::Value;
use swarm_docker_api::common::{Mount, read};
use swarm_proto::template::{Input, Placeholders, SPEC_MAX};
use swarm_proto::v1::{self, Annotations, MountType};

use super::hosts::Host;
use super::source::Source;

/// The directories of a host that do not outlast a boot.
const VOLATILE: [&str; 5] = ["/dev", "/proc", "/sys", "/run", "/var/run"];

/// Returns the service's mounts. Skips invalid ones, for which the service is refused anyway.
pub fn all(source: &Source) -> Vec<v1::Mount> {
    let mounts = source.spec["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array();
    let convert = |mount: &Value| read::<Mount>(mount.clone()).ok()?.try_into().ok();
    mounts.into_iter().flatten().filter_map(convert).collect()
}

/// Returns the mounts of volumes that outlive a task.
pub fn lasting(source: &Source) -> Vec<v1::Mount> {
    let mut mounts = all(source);
    mounts.retain(|mount| mount.r#type() == MountType::Volume && !is_per_task(mount));
    mounts
}

/// Returns the first mount that differs between the service's slots.
pub fn per_slot(source: &Source) -> Option<v1::Mount> {
    let mut mounts = all(source).into_iter();
    mounts.find(|mount| mount.depends_on(Input::Slot) && !is_per_task(mount))
}

/// Returns the paths that the service binds, each with whether it may write to it. Omits sockets
/// and the kernel's files, which hold no data.
pub fn binds(source: &Source) -> Vec<(String, bool)> {
    let has_data = |mount: &v1::Mount| {
        let path = Path::new(&mount.source);
        mount.r#type() == MountType::Bind && !VOLATILE.iter().any(|dir| path.starts_with(dir))
    };
    let binds = all(source).into_iter().filter(has_data);
    binds.map(|it| (it.source, !it.read_only)).collect()
}

/// Whether it matters to the service's data on which hosts its slots run.
pub fn has_host_data(source: &Source) -> bool {
    !lasting(source).is_empty() || binds(source).iter().any(|(_, writes)| *writes)
}

/// Returns a warning if the way back may start a slot on another volume than its own.
pub fn way_back_warning(source: &Source) -> Option<String> {
    Some(format!(
        "service {}: on the way back, Docker gives slot {} and later ones other numbers, and so other data in {}; check with `docker service ps`",
        source.name(),
        source.first_renumbered_slot()?,
        per_slot(source)?.source
    ))
}

/// Whether Docker has generated this volume name.
pub fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether each task gets a new volume for this mount.
pub fn is_per_task(mount: &v1::Mount) -> bool {
    mount.source.is_empty() || mount.depends_on(Input::Task)
}

/// Returns the name that Docker gives the volume in this slot on this host.
pub fn name_in_docker(source: &Source, mount: &v1::Mount, slot: u64, host: &Host) -> String {
    let names = [source.id.as_str(), &host.docker.id, host.docker.hostname()];
    expand(source, mount, slot, host, names)
}

/// Returns the name that the imported service gives the volume in this slot on this host.
pub fn name_here(source: &Source, mount: &v1::Mount, slot: u64, host: &Host) -> String {
    let names = ["NEW-ID", &host.node.id, host.node.hostname()];
    expand(source, mount, slot, host, names)
}

/// Expands the mount's source, given the service ID, node ID and hostname in one of the clusters.
fn expand(source: &Source, mount: &v1::Mount, slot: u64, host: &Host, names: [&str; 3]) -> String {
    let [service_id, node_id, hostname] = names;
    let service = Annotations {
        name: source.name().to_owned(),
        labels: read(source.spec["Labels"].clone()).unwrap_or_default(),
    };
    let platform = host
        .node
        .description
        .as_ref()
        .and_then(|it| it.platform.as_ref());
    let values = Placeholders {
        service_id,
        service: Some(&service),
        task_id: "",
        slot,
        node_id,
        hostname,
        architecture: platform.map_or("", |it| &it.architecture),
        os: platform.map_or("", |it| &it.os),
    };
    values
        .expand(&mount.source, SPEC_MAX)
        .unwrap_or_else(|| mount.source.clone())
}

/// A volume that exists on a host, and that a service mounts or may mount there.
#[derive(Debug)]
pub struct Use<'a> {
    pub host: &'a Host,
    pub name: String,
    pub writes: bool,
}

impl Use<'_> {
    /// Whether both are uses of one volume, and at least one writes to it.
    pub fn conflicts_with(&self, other: &Use<'_>) -> bool {
        (&self.host.docker.id, &self.name) == (&other.host.docker.id, &other.name)
            && (self.writes || other.writes)
    }
}

/// Returns the volumes that the service uses: those on the nodes where its slots last ran, and
/// those with options on any node, which may all be the same storage.
pub fn uses<'a>(hosts: &'a [Host], source: &Source) -> Vec<Use<'a>> {
    let mut slots: Vec<_> = source
        .slots
        .iter()
        .map(|(slot, node)| (*slot, node.as_ref()))
        .collect();
    if source.is_global() {
        slots.push((0, None));
    }
    let mut found = Vec::new();
    for mount in lasting(source) {
        for &(slot, node) in &slots {
            found.extend(hosts.iter().filter_map(|host| {
                let name = name_in_docker(source, &mount, slot, host);
                let is_mount = !host.volume(&name)?.is_plain();
                let writes = !mount.read_only;
                (is_mount || node.is_none_or(|id| *id == host.docker.id)).then_some(Use {
                    host,
                    name,
                    writes,
                })
            }));
        }
    }
    found
}
