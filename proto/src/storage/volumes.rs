//! Volume ownership, and which users with the deploy role ("deployers") may mount a volume. No I/O.
//!
//! A node records the owners with each volume. For each volume that a deployer's service mounts,
//! managers record the deployer's access scope in a [`MountGrant`]. The task's node checks that
//! grant against the volume's owners.

use std::collections::BTreeMap;

use crate::accessors::rights::covers;
use crate::privileges;
use crate::v1::{
    MountGrant, MountType, Service, ServiceSpec, Task, Volume, VolumeAccess, VolumeOwner,
    VolumeOwnership,
};
use crate::volume_record::is_built_in;

/// Reason code of a running task that has written to a `VOLUME` which its slot does not keep. Agents
/// below feature level 15 report it for every `VOLUME` without a mount.
pub const UNMOUNTED_VOLUME: &str = "unmounted-volume";

/// Returns the names of the spec's named volumes, with templates unexpanded.
pub fn sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let containers = spec.task.iter().flat_map(|task| &task.container);
    containers
        .flat_map(|container| &container.mounts)
        .filter(|mount| mount.r#type() == MountType::Volume && !mount.source.is_empty())
        .map(|mount| mount.source.as_str())
}

/// Returns the command that an admin runs to give a volume to deployers limited to these labels.
#[must_use]
pub fn assign_command(volume: &str, limits: &BTreeMap<String, String>) -> String {
    let labels: Vec<String> = limits
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    if labels.is_empty() {
        format!("`swarm volume assign --deployers {volume}`")
    } else {
        format!(
            "`swarm volume assign --owner {} {volume}`",
            labels.join(",")
        )
    }
}

impl Service {
    /// Returns the service's mount grants to copy to a new task: only those for
    /// volumes that the current spec mounts.
    #[must_use]
    pub fn task_grants(&self) -> Vec<MountGrant> {
        let is_mounted = |grant: &&MountGrant| {
            let mut mounted = self.spec.iter().flat_map(sources);
            mounted.any(|source| source == grant.source)
        };
        self.mount_grants
            .iter()
            .filter(is_mounted)
            .cloned()
            .collect()
    }
}

impl VolumeOwnership {
    /// Whether any owner of the volume has all the labels in `limits`, a user's access scope.
    #[must_use]
    pub fn has_owner_within(&self, limits: &BTreeMap<String, String>) -> bool {
        let mut owners = self.owners.iter();
        owners.any(|owner| covers(limits, &owner.labels))
    }

    /// Checks whether a deploy-role user, limited to the labels in `limits`, may mount a volume
    /// that is admin-only or was assigned by an admin (see [`Volume::restriction`]).
    ///
    /// # Errors
    /// Returns the reason for the denial, as a phrase that the caller puts after the volume's name.
    pub fn check(&self, limits: &BTreeMap<String, String>) -> Result<(), &'static str> {
        match self.access() {
            VolumeAccess::Assigned if self.has_owner_within(limits) => Ok(()),
            VolumeAccess::Assigned => Err("is assigned to another owner"),
            _ => Err(
                "is reserved for admins (as are volumes with options or a plugin, and those of privileged services)",
            ),
        }
    }
}

impl Volume {
    /// Returns the volume's access restriction, if only admins may use it or an admin assigned it.
    #[must_use]
    pub fn restriction(&self) -> Option<VolumeOwnership> {
        match &self.ownership {
            Some(ownership) if ownership.access() != VolumeAccess::Owners => {
                Some(ownership.clone())
            }
            _ => (!self.options.is_empty() || !is_built_in(&self.driver)).then(for_admins),
        }
    }

    /// Checks whether a task of this service may mount the volume, given the access scope of the
    /// deploying user in `grant`. `standalone` is true if a standalone container also mounts it.
    ///
    /// # Errors
    /// Returns the reason for the denial, as a phrase that the caller puts after the volume's name.
    pub fn check_grant(
        &self,
        grant: &MountGrant,
        service_id: &str,
        standalone: bool,
    ) -> Result<(), &'static str> {
        if let Some(restriction) = self.restriction() {
            return restriction.check(&grant.limits);
        }
        let labelled = covers(&grant.limits, &self.labels);
        match &self.ownership {
            _ if grant.inherited => Ok(()),
            _ if self.anonymous => Err("is the anonymous volume of another container"),
            None if standalone => Err("is mounted by a standalone container"),
            None if labelled => Ok(()),
            None => Err("has no owner"),
            Some(ownership) => {
                let is_own = ownership
                    .owners
                    .iter()
                    .any(|owner| owner.service_id == service_id);
                if is_own || labelled || ownership.has_owner_within(&grant.limits) {
                    Ok(())
                } else {
                    Err("belongs to another owner")
                }
            }
        }
    }

    /// Returns the ownership that the volume has after these tasks mount it.
    ///
    /// The first services to mount a volume own it. The volume becomes admin-only if those services
    /// are all privileged, or if an owner later becomes privileged. A privileged service that is
    /// not an owner, such as a backup job, does not change the ownership.
    #[must_use]
    pub fn ownership_with(&self, tasks: &[&Task]) -> Option<VolumeOwnership> {
        let (privileged, plain): (Vec<&Task>, Vec<&Task>) = tasks.iter().partition(|task| {
            task.spec
                .as_deref()
                .and_then(privileges::host_privilege)
                .is_some()
        });
        let Some(known) = &self.ownership else {
            if plain.is_empty() {
                return (!privileged.is_empty()).then(for_admins);
            }
            let by_service: BTreeMap<&str, &Task> = plain
                .into_iter()
                .map(|task| (task.service_id.as_str(), task))
                .collect();
            return Some(VolumeOwnership {
                access: VolumeAccess::Owners.into(),
                owners: by_service.into_values().map(owner).collect(),
            });
        };
        let is_owner = |task: &Task| {
            known
                .owners
                .iter()
                .any(|owner| owner.service_id == task.service_id)
        };
        if known.access() == VolumeAccess::Owners && privileged.into_iter().any(is_owner) {
            Some(for_admins())
        } else {
            Some(known.clone())
        }
    }
}

fn for_admins() -> VolumeOwnership {
    VolumeOwnership {
        access: VolumeAccess::Admins.into(),
        owners: Vec::new(),
    }
}

fn owner(task: &Task) -> VolumeOwner {
    let service = task.service_annotations.as_deref();
    VolumeOwner {
        service_id: task.service_id.clone(),
        labels: service.map_or_else(BTreeMap::new, |service| service.labels.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{Annotations, ContainerSpec, TaskSpec};

    fn team(name: &str) -> BTreeMap<String, String> {
        let label = (!name.is_empty()).then(|| ("team".to_owned(), name.to_owned()));
        label.into_iter().collect()
    }

    fn task(service: &str, of: &str, capabilities: &[&str]) -> Task {
        let container = Some(ContainerSpec {
            capability_add: capabilities.iter().map(|name| (*name).to_owned()).collect(),
            ..ContainerSpec::default()
        });
        let spec = TaskSpec {
            container,
            ..TaskSpec::default()
        };
        let annotations = Annotations {
            name: service.to_owned(),
            labels: team(of),
        };
        Task {
            service_id: service.to_owned(),
            spec: Some(spec.into()),
            service_annotations: Some(annotations.into()),
            ..Task::default()
        }
    }

    fn mounted(mut volume: Volume, tasks: &[&Task]) -> Volume {
        volume.ownership = volume.ownership_with(tasks);
        volume
    }

    /// Checks access for an unlimited deployer, shop, shop with an inherited grant, and blog.
    fn permitted(volume: &Volume) -> [bool; 4] {
        [
            ("", false),
            ("shop", false),
            ("shop", true),
            ("blog", false),
        ]
        .map(|(of, inherited)| {
            let grant = MountGrant {
                source: String::new(),
                limits: team(of),
                inherited,
            };
            volume.check_grant(&grant, "new", false).is_ok()
        })
    }

    #[test]
    fn the_first_services_to_mount_a_volume_own_it() {
        let (shop, blog) = (task("db", "shop", &[]), task("web", "blog", &[]));
        assert_eq!(permitted(&Volume::default()), [true, false, true, false]);
        let volume = mounted(Volume::default(), &[&shop]);
        assert_eq!(permitted(&volume), [true, true, true, false]);
        assert_eq!(mounted(volume.clone(), &[&blog]), volume);
        let shared = mounted(Volume::default(), &[&shop, &blog]);
        assert_eq!(permitted(&shared), [true; 4]);
        let labelled = Volume {
            labels: team("blog"),
            ..Volume::default()
        };
        assert_eq!(permitted(&labelled), [true, false, true, true]);
    }

    #[test]
    fn a_privileged_service_reserves_its_own_volumes_only() {
        let (db, backup) = (task("db", "shop", &[]), task("backup", "", &["SYS_ADMIN"]));
        assert_eq!(
            permitted(&mounted(Volume::default(), &[&backup])),
            [false; 4]
        );
        let volume = mounted(mounted(Volume::default(), &[&backup, &db]), &[&backup]);
        assert_eq!(permitted(&volume), [true, true, true, false]);
        let promoted = mounted(volume, &[&task("db", "shop", &["SYS_ADMIN"])]);
        assert_eq!(permitted(&promoted), [false; 4]);
    }

    #[test]
    fn only_an_assignment_opens_a_volume_with_options() {
        let volume = Volume {
            options: [("device".to_owned(), "/etc".to_owned())].into(),
            labels: team("shop"),
            ..Volume::default()
        };
        let mut volume = mounted(volume, &[&task("db", "shop", &[])]);
        assert_eq!(permitted(&volume), [false; 4]);
        volume.ownership = Some(VolumeOwnership {
            access: VolumeAccess::Assigned.into(),
            owners: vec![VolumeOwner {
                service_id: String::new(),
                labels: team("blog"),
            }],
        });
        assert_eq!(permitted(&volume), [true, false, false, true]);
    }

    #[test]
    fn volumes_of_standalone_containers_and_anonymous_ones_cannot_be_named() {
        let grant = MountGrant::default();
        assert!(Volume::default().check_grant(&grant, "new", true).is_err());
        let anonymous = Volume {
            anonymous: true,
            ..Volume::default()
        };
        assert!(anonymous.check_grant(&grant, "new", false).is_err());
    }
}
