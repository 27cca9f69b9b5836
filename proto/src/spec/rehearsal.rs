//! What a rehearsal does not run, because it could change something outside its hosts. Pure.

use std::collections::BTreeMap;
use std::path::Path;

use crate::network::Driver;
use crate::v1::{ClusterVolume, Mount, MountType, Network, Service, TaskSpec, VolumeScope};
use crate::volume_record::is_built_in;
use crate::{privileges, rollout};

/// The capabilities with which a container can leave its namespaces.
const ESCAPES: [&str; 3] = ["ALL", "SYS_ADMIN", "SYS_MODULE"];

/// Returns why no task with this spec may start, as a phrase that follows its name.
#[must_use]
pub fn obstacle(spec: &TaskSpec) -> Option<String> {
    let mut added = spec.container.iter().flat_map(|it| &it.capability_add);
    let escapes = |name: &String| ESCAPES.contains(&name.to_uppercase().trim_start_matches("CAP_"));
    if spec.network_mode() == crate::host::HOST_NETWORK {
        Some("uses the host's network".to_owned())
    } else if spec
        .host
        .iter()
        .any(|it| !privileges::needed(it).is_empty())
        || spec.pre_start.iter().any(|hook| hook.privileged)
        || added.any(escapes)
    {
        Some("is privileged".to_owned())
    } else {
        spec.mounts().iter().find_map(outside)
    }
}

fn outside(mount: &Mount) -> Option<String> {
    let source = &mount.source;
    match mount.r#type() {
        MountType::Bind if !mount.read_only => {
            Some(format!("has the writable bind mount {source}"))
        }
        MountType::Bind if may_have_socket(source) => Some(format!(
            "binds {source}, where it could connect to programs of the host"
        )),
        MountType::Volume if is_external(&mount.volume_driver, &mount.volume_options) => {
            Some(mounts_external(source))
        }
        _ => None,
    }
}

/// A read-only mount does not keep a container from using a socket, such as Docker's.
fn may_have_socket(source: &str) -> bool {
    let path = Path::new(source);
    path.extension()
        .is_some_and(|it| it == "sock" || it == "socket")
        || ["/run", "/var/run", "/dev/log"]
            .map(Path::new)
            .iter()
            .any(|dir| path.starts_with(dir) || dir.starts_with(path))
}

/// Whether the data of a volume with this driver and these options may be outside its own directory.
#[must_use]
pub fn is_external(driver: &str, options: &BTreeMap<String, String>) -> bool {
    let is_memory = options
        .get("type")
        .is_some_and(|it| it == "tmpfs" || it == "ramfs");
    !is_built_in(driver) || !(options.is_empty() || is_memory)
}

/// The phrase for a volume that [`is_external`].
#[must_use]
pub fn mounts_external(name: &str) -> String {
    format!("mounts the volume {name}, which is shared or has a plugin or options")
}

/// The objects from which [`Self::skipped`] decides.
pub struct Rehearsal<'a> {
    /// All services.
    pub services: Vec<&'a Service>,
    /// All records of volumes.
    pub volumes: Vec<&'a ClusterVolume>,
    /// All networks.
    pub networks: Vec<&'a Network>,
}

impl<'a> Rehearsal<'a> {
    /// Returns the names of the services that do not run, each with the reason.
    #[must_use]
    pub fn skipped(&self) -> BTreeMap<&'a str, String> {
        let own = |it: &&'a Service| Some((it.name(), self.reason(it)?));
        let mut skipped = self.services.iter().filter_map(own).collect();
        self.add_dependents(&mut skipped);
        skipped
    }

    /// Adds the services that wait for one of `skipped`, directly or through others.
    pub fn add_dependents(&self, skipped: &mut BTreeMap<&'a str, String>) {
        let dependent = |skipped: &BTreeMap<_, _>| {
            let mut running = self
                .services
                .iter()
                .filter(|it| !skipped.contains_key(it.name()));
            running.find_map(|&service| {
                let mut needed = service.spec.iter().flat_map(|it| &it.depends_on);
                let other = needed.find(|it| skipped.contains_key(&*it.service))?;
                Some((service.name(), format!("depends on {}", other.service)))
            })
        };
        while let Some((name, why)) = dependent(skipped) {
            skipped.insert(name, why);
        }
    }

    fn reason(&self, service: &Service) -> Option<String> {
        let spec = service.task_spec()?;
        let is_mounted = |volume: &&&ClusterVolume| {
            let is_bound = volume
                .bindings
                .iter()
                .any(|it| it.service_name == service.name());
            let is_templated = spec.mounts().iter().any(|it| it.source.contains("{{"));
            (is_bound && is_templated) || spec.mounts().iter().any(|it| it.source == volume.name())
        };
        let is_elsewhere = |volume: &&&ClusterVolume| {
            volume.scope() == VolumeScope::Shared
                || volume
                    .details
                    .iter()
                    .any(|it| is_external(&it.driver, &it.options))
        };
        let has_egress = |network: &&&Network| {
            spec.networks.iter().any(|it| it.target == network.id)
                && network.is(|it| match it.kind() {
                    Driver::Overlay => false,
                    Driver::Bridge => !it.internal,
                    Driver::Macvlan => true,
                })
        };
        if rollout::is_scheduled(service) {
            return Some("is a scheduled job".to_owned());
        }
        let mut external = self.volumes.iter().filter(is_elsewhere);
        obstacle(spec)
            .or_else(|| Some(mounts_external(external.find(is_mounted)?.name())))
            .or_else(|| {
                let name = self.networks.iter().find(has_egress)?.name();
                Some(format!(
                    "is on the network {name}, which leads out of the host"
                ))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{Annotations, ContainerSpec, Dependency, ServiceSpec, VolumeDetails};

    fn service(name: &str, mount: Mount, needs: &[&str]) -> Service {
        let dependency = |name: &&str| Dependency {
            service: (*name).to_owned(),
            ..Dependency::default()
        };
        let container = ContainerSpec {
            mounts: vec![mount],
            ..ContainerSpec::default()
        };
        let task = TaskSpec {
            container: Some(container),
            ..TaskSpec::default()
        };
        Service {
            spec: Some(ServiceSpec {
                annotations: Some(Annotations {
                    name: name.to_owned(),
                    ..Annotations::default()
                }),
                task: Some(task.into()),
                depends_on: needs.iter().map(dependency).collect(),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        }
    }

    #[test]
    fn a_service_is_skipped_with_its_dependents_if_its_data_is_outside() {
        let mount = |kind: MountType, source: &str, read_only| Mount {
            r#type: kind.into(),
            source: source.to_owned(),
            read_only,
            ..Mount::default()
        };
        let plain = || mount(MountType::Volume, "plain", false);
        let services = [
            service("indirect", plain(), &["waits"]),
            service("waits", plain(), &["writes"]),
            service("writes", mount(MountType::Bind, "/srv", false), &[]),
            service("reads", mount(MountType::Bind, "/srv", true), &[]),
            service(
                "socket",
                mount(MountType::Bind, "/var/run/docker.sock", true),
                &[],
            ),
            service("local", plain(), &["reads"]),
            // Only the record shows what this volume is.
            service("nfs", mount(MountType::Volume, "shared", true), &[]),
        ];
        let shared = ClusterVolume {
            details: Some(VolumeDetails {
                name: "shared".to_owned(),
                options: [("type".to_owned(), "nfs".to_owned())].into(),
                ..VolumeDetails::default()
            }),
            ..ClusterVolume::default()
        };
        let rehearsal = Rehearsal {
            services: services.iter().collect(),
            volumes: vec![&shared],
            networks: Vec::new(),
        };
        assert!(
            rehearsal
                .skipped()
                .into_keys()
                .eq(["indirect", "nfs", "socket", "waits", "writes"])
        );
    }
}
