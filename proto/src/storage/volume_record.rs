//! The identity and scope of a volume, and the volumes that a task names. Managers and agents must
//! agree on these.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use crate::directories::record_name;
use crate::template::{Placeholders, SPEC_MAX};
use crate::v1::{
    ClusterVolume, Mount, MountType, MovePhase, Node, Task, Volume, VolumeCopy, VolumeDetails,
    VolumeImport, VolumeMove, VolumeRole, VolumeScope,
};

/// The volume label with which a user declares a volume's scope: "local" or "shared".
pub const SCOPE_LABEL: &str = "swarm.scope";

/// Reason code of a task that got a new, empty volume although other nodes have one of that name.
pub const EMPTY_COPY: &str = "empty-volume-copy";

/// Reason code of a task whose mount has other options than the existing volume.
pub const OPTIONS_DIFFER: &str = "volume-options-differ";

/// The reservation of a copy that may hold the only record of a write, and that no service uses.
pub const RECOVERY: &str = "recovery";

/// Network and cluster file systems, whose data other hosts reach too.
const NETWORK_FILE_SYSTEMS: [&str; 8] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "lustre",
    "beegfs",
];

/// Further such types. A volume whose options name one of them needs [`SCOPE_LABEL`].
const CLUSTER_FILE_SYSTEMS: [&str; 8] = [
    "afs", "gfs2", "gpfs", "ocfs2", "panfs", "pvfs2", "vxfs", "wekafs",
];

/// FUSE drivers whose data is on other hosts. Only a host can mount them, not a volume's options.
const NETWORK_FUSE_DRIVERS: [&str; 12] = [
    "ceph-fuse",
    "gcsfuse",
    "lizardfs",
    "mfs",
    "moosefs",
    "quobyte",
    "glusterfs",
    "juicefs",
    "rclone",
    "s3fs",
    "seaweedfs",
    "sshfs",
];

/// Whether other hosts may mount the same data. `kind` is the type in a host's mount table.
#[must_use]
pub fn is_network_file_system(kind: &str) -> bool {
    match kind.strip_prefix("fuse.") {
        Some(driver) => NETWORK_FUSE_DRIVERS.contains(&driver),
        None => NETWORK_FILE_SYSTEMS.contains(&kind) || CLUSTER_FILE_SYSTEMS.contains(&kind),
    }
}

/// Returns the public ID of the volume with this secret identity.
#[must_use]
pub fn volume_id(identity: &str) -> String {
    let digest = Sha256::digest(identity);
    let number = digest
        .iter()
        .take(16)
        .fold(0, |number, byte| (number << 8) | u128::from(*byte));
    crate::id::encode(number)
}

/// Returns the scope that follows from a named volume's labels and options, if any does.
fn declared_scope(
    labels: &BTreeMap<String, String>,
    driver: &str,
    options: &BTreeMap<String, String>,
) -> Option<VolumeScope> {
    match labels.get(SCOPE_LABEL).map(String::as_str) {
        Some("shared") => return Some(VolumeScope::Shared),
        Some("local") => return Some(VolumeScope::Local),
        _ => {}
    }
    let kind = options.get("type").filter(|_| is_built_in(driver));
    match kind?.as_str() {
        "tmpfs" | "ramfs" => Some(VolumeScope::Ephemeral),
        kind if NETWORK_FILE_SYSTEMS.contains(&kind) => Some(VolumeScope::Shared),
        _ => None,
    }
}

/// Whether `driver` is the built-in volume driver, as opposed to a plugin.
#[must_use]
pub fn is_built_in(driver: &str) -> bool {
    matches!(driver, "" | "local")
}

/// Whether `name` can be the name of a volume plugin, which is part of its socket's path.
#[must_use]
pub fn is_plugin_name(name: &str) -> bool {
    crate::names::is_container_name(name)
}

/// Checks the value of [`SCOPE_LABEL`], if the labels have it.
///
/// # Errors
/// Returns a message for the user.
pub fn check_scope_label(labels: &BTreeMap<String, String>) -> Result<(), String> {
    match labels.get(SCOPE_LABEL).map(String::as_str) {
        None | Some("local" | "shared") => Ok(()),
        Some(other) => Err(format!(
            "invalid volume label {SCOPE_LABEL}={:?}: use \"local\" or \"shared\"",
            format!("{other:.100}")
        )),
    }
}

impl Mount {
    /// Returns the scope of the mount's volume, if the mount alone determines it. Otherwise the
    /// scope depends on the existing volume or on its plugin.
    #[must_use]
    pub fn volume_scope(&self) -> Option<VolumeScope> {
        if self.source.is_empty() {
            return Some(VolumeScope::Ephemeral);
        }
        declared_scope(
            &self.volume_labels,
            &self.volume_driver,
            &self.volume_options,
        )
    }
}

impl Volume {
    /// Returns the volume's scope.
    #[must_use]
    pub fn scope(&self) -> VolumeScope {
        match declared_scope(&self.labels, &self.driver, &self.options) {
            _ if self.anonymous => VolumeScope::Ephemeral,
            Some(scope) => scope,
            None if self.global => VolumeScope::Shared,
            None => VolumeScope::Local,
        }
    }

    /// Returns the ID of the cluster's record of this volume.
    #[must_use]
    pub fn id(&self) -> String {
        volume_id(&self.identity)
    }

    /// Describes the volume for a report to the managers.
    #[must_use]
    pub fn to_copy(&self, in_use: bool, size_bytes: Option<u64>) -> VolumeCopy {
        VolumeCopy {
            identity: self.identity.clone(),
            generation: self.generation,
            superseded: self.role() == VolumeRole::Superseded,
            frozen: self.role() == VolumeRole::Frozen || self.thawed,
            details: Some(VolumeDetails {
                name: self.name.clone(),
                scope: self.scope().into(),
                driver: self.driver.clone(),
                options: self.options.clone(),
                labels: self.labels.clone(),
                anonymous: self.anonymous,
                ownership: self.ownership.clone(),
                created_at: self.created_at,
                size_bytes,
                in_use,
                last_used_at: self.last_used_at,
                restored_from: self.restored_from.clone(),
                ancestry: self.ancestry.clone(),
                import: (!self.imported_from.is_empty()).then(|| VolumeImport {
                    engine_id: self.imported_from.clone(),
                    time: self.imported_at,
                    nested: self.imported_nested.clone(),
                }),
            }),
            claim: self.claim.clone(),
            serial: (self.role() == VolumeRole::Superseded).then_some(self.serial),
            origin: self.origin.clone(),
            outdated: self.outdated,
        }
    }
}

impl ClusterVolume {
    /// Returns the volume's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.details.as_ref().map_or("", |details| &details.name)
    }

    /// Returns the volume's scope.
    #[must_use]
    pub fn scope(&self) -> VolumeScope {
        self.details
            .as_ref()
            .map_or(VolumeScope::Local, VolumeDetails::scope)
    }

    /// Whether this slot returns to the volume.
    #[must_use]
    pub fn is_bound_to(&self, service_name: &str, slot: u64) -> bool {
        let mut bindings = self.bindings.iter();
        bindings.any(|binding| binding.service_name == service_name && binding.slot == slot)
    }
}

impl VolumeMove {
    /// Whether the move has not ended.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.phase() == MovePhase::Copying || self.stops_tasks()
    }

    /// Whether the data is copied, but the leader has not let the tasks stop yet.
    #[must_use]
    pub fn awaits_turn(&self) -> bool {
        self.caught_up && self.phase() == MovePhase::Copying
    }

    /// Whether no task may use the move's volumes at present.
    #[must_use]
    pub fn stops_tasks(&self) -> bool {
        matches!(self.phase(), MovePhase::Stopping | MovePhase::Finishing)
    }

    /// Returns the names of the move's volumes, separated by commas.
    #[must_use]
    pub fn names(&self) -> String {
        let names: Vec<&str> = self.volumes.iter().map(|one| one.name.as_str()).collect();
        names.join(", ")
    }

    /// Whether the volume with this ID is part of the move.
    #[must_use]
    pub fn includes(&self, volume_id: &str) -> bool {
        self.volumes.iter().any(|volume| volume.id == volume_id)
    }
}

impl Task {
    /// Returns the task's mounts of named volumes, with templates unexpanded.
    pub fn named_volumes(&self) -> impl Iterator<Item = &Mount> {
        let containers = self.spec.iter().flat_map(|spec| &spec.container);
        containers
            .flat_map(|container| &container.mounts)
            .filter(|mount| mount.r#type() == MountType::Volume && !mount.source.is_empty())
    }

    /// Returns the name that the volume of `mount` has if the task runs on `node`, or `None` if the
    /// name is an invalid template.
    #[must_use]
    pub fn volume_name_on(&self, mount: &Mount, node: &Node) -> Option<String> {
        let placeholders = Placeholders::of(self, &node.id, node.description.as_ref());
        placeholders
            .expand(&mount.source, SPEC_MAX)
            .map(record_name)
    }

    /// Whether the task's slot is bound to the volume, and would mount it on `node`.
    #[must_use]
    pub fn is_held_by(&self, volume: &ClusterVolume, node: &Node) -> bool {
        let mut names = self
            .recorded_mounts()
            .filter_map(|it| self.volume_name_on(it, node));
        volume.is_bound_to(self.service_name(), self.slot)
            && (names.any(|it| it == volume.name()) || self.kept_path(volume).is_some())
    }

    /// Returns the name of the task's service; empty for an attachment.
    #[must_use]
    pub fn service_name(&self) -> &str {
        self.service_annotations
            .as_ref()
            .map_or("", |service| &service.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::is_id;

    fn pairs(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn the_scope_follows_from_the_label_the_file_system_or_the_plugin() {
        let scope = |labels, driver: &str, options, global| {
            let volume = Volume {
                labels: pairs(labels),
                driver: driver.to_owned(),
                options: pairs(options),
                global,
                ..Volume::default()
            };
            volume.scope()
        };
        let bind = &[("type", "none"), ("o", "bind")];
        let nfs = &[("type", "nfs")];
        let (shared, local) = (&[(SCOPE_LABEL, "shared")], &[(SCOPE_LABEL, "local")]);
        assert_eq!(scope(&[], "local", &[], false), VolumeScope::Local);
        assert_eq!(scope(&[], "local", bind, false), VolumeScope::Local);
        assert_eq!(scope(shared, "local", bind, false), VolumeScope::Shared);
        assert_eq!(scope(&[], "", nfs, false), VolumeScope::Shared);
        assert_eq!(scope(local, "", nfs, false), VolumeScope::Local);
        let tmpfs = &[("type", "tmpfs")];
        assert_eq!(scope(&[], "", tmpfs, false), VolumeScope::Ephemeral);
        assert_eq!(scope(&[], "plugin", tmpfs, false), VolumeScope::Local);
        assert_eq!(scope(&[], "plugin", &[], true), VolumeScope::Shared);
    }

    #[test]
    fn the_id_is_a_valid_object_id_that_depends_on_the_identity() {
        assert!(is_id(&volume_id("a")));
        assert_ne!(volume_id("a"), volume_id("b"));
    }
}
