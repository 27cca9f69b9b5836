//! The paths that an image declares with `VOLUME`, for which a service has no mount. Pure.
//!
//! A slot that has data keeps them. Each *kept volume* is an ordinary local volume that is bound to the
//! slot, and whose label gives its path.

use std::collections::BTreeSet;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use crate::image::ImageRef;
use crate::mount;
use crate::v1::{
    ClusterVolume, ContainerSpec, ImageVolumeKind, Mount, MountType, Node, NodeDescription, Task,
    VolumeAccess, WrittenVolume,
};

/// The label of a kept volume. Its value is the path.
pub const KEPT_LABEL: &str = "swarm.image-volume";

/// Maximum number of `VOLUME` paths of a task's image without a mount.
pub const PATHS_MAX: usize = 256;

/// Number of paths that a warning lists.
const LISTED_MAX: usize = 5;

/// Returns the `declared` paths that have no mount at or above them, normalized and sorted. Paths
/// that cannot be mount targets, such as "/", are ignored.
///
/// Docker creates a volume below a mount too. That would hide the part of a named volume in which a
/// service already keeps its data.
#[must_use]
pub fn unmounted(declared: &[String], mounts: &[Mount]) -> Vec<String> {
    let paths: BTreeSet<_> = declared
        .iter()
        .filter_map(|path| mount::target(&format!("/{path}")))
        .filter(|path| cover(path, mounts).is_none())
        .collect();
    paths
        .iter()
        .map(|path| path.display().to_string())
        .collect()
}

/// Returns the mount that holds all of `path`. An ephemeral one holds only its own target.
#[must_use]
pub fn cover<'a>(path: &Path, mounts: &'a [Mount]) -> Option<&'a Mount> {
    let above = mounts.iter().filter(|it| {
        let is_lasting = it.r#type() != MountType::Tmpfs && !it.source.is_empty();
        path == Path::new(&it.target) || (is_lasting && path.starts_with(&it.target))
    });
    above.max_by_key(|it| Path::new(&it.target).components().count())
}

/// Returns the name of a new kept volume, such as "zoo.1.datalog-3fa2c1d0". It differs for each
/// `series`; see [`crate::v1::KeptVolumes`].
#[must_use]
pub fn kept_name(task: &Task, series: &str, path: &str) -> String {
    let digest = Sha256::digest(format!("{series} {path}"));
    let suffix = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    let (service, words) = (task.service_name(), path_in_name(path));
    match task.slot {
        0 => format!("{service}{words}{suffix:08x}"),
        slot => format!("{service}.{slot}{words}{suffix:08x}"),
    }
}

/// Identifies the program of a container, whatever its version.
#[must_use]
pub fn program(container: Option<&ContainerSpec>) -> u64 {
    let container = container.cloned().unwrap_or_default();
    let image = ImageRef::parse(&container.image).ok();
    let mut hash = Sha256::new();
    hash.update(
        image
            .as_ref()
            .map(ImageRef::repository)
            .unwrap_or_default()
            .as_bytes(),
    );
    for word in container.command.iter().chain(&container.args) {
        hash.update([0]);
        hash.update(word);
    }
    let bytes = hash.finalize().into_iter().take(8);
    bytes.fold(0, |sum, byte| (sum << 8) | u64::from(byte))
}

/// Whether [`kept_name`] makes such names for `path`. A backup is listed without its volume's labels.
#[must_use]
pub fn is_kept_name(name: &str, path: &str) -> bool {
    let start = name.trim_end_matches(|it: char| it.is_ascii_hexdigit());
    name.len() - start.len() == 8 && start.ends_with(&path_in_name(path))
}

fn path_in_name(path: &str) -> String {
    let words = path.split(|it: char| !it.is_ascii_alphanumeric());
    let words = Vec::from_iter(words.filter(|it| !it.is_empty())).join("-");
    format!(".{words:.64}-")
}

/// Returns the mount of the kept volume `name`.
#[must_use]
pub fn kept_mount(name: &str, path: &str) -> Mount {
    Mount {
        r#type: MountType::Volume.into(),
        source: name.to_owned(),
        target: path.to_owned(),
        volume_labels: [(KEPT_LABEL.to_owned(), path.to_owned())].into(),
        ..Mount::default()
    }
}

impl ClusterVolume {
    /// Returns what the record knows of its node, which may have left the cluster.
    #[must_use]
    pub fn former_node(&self) -> Node {
        Node {
            id: self.node_id.clone(),
            description: Some(NodeDescription {
                hostname: self.hostname.clone(),
                ..NodeDescription::default()
            }),
            ..Node::default()
        }
    }

    /// Returns the path for which the volume was created, if it is a kept volume.
    #[must_use]
    pub fn kept_for(&self) -> Option<&str> {
        let path = self.details.as_ref()?.labels.get(KEPT_LABEL)?;
        Some(path)
    }
}

impl Task {
    /// Whether the task's slot keeps its image's `VOLUME`s if the mounts turn out to be data.
    #[must_use]
    pub fn may_keep_volumes(&self) -> bool {
        self.keeps_data && self.run == 0 && self.recorded_mounts().any(Mount::may_be_data)
    }

    /// Whether the users who have given the task its volumes may also mount `volume`.
    #[must_use]
    pub fn may_inherit(&self, volume: &ClusterVolume) -> bool {
        let ownership = volume.details.as_ref().and_then(|it| it.ownership.as_ref());
        self.mount_grants.iter().all(|grant| match ownership {
            Some(it) if it.access() == VolumeAccess::Owners => it.has_owner_within(&grant.limits),
            Some(it) => it.check(&grant.limits).is_ok(),
            None => grant.limits.is_empty(),
        })
    }

    /// Returns the path at which the task's slot keeps `volume` without naming it. That is a kept
    /// volume or its successor. If a named volume covers it, it counts until that has taken its files.
    #[must_use]
    pub fn kept_path<'a>(&self, volume: &'a ClusterVolume) -> Option<&'a str> {
        let mut bindings = volume.bindings.iter();
        let binding =
            bindings.find(|it| it.slot == self.slot && it.service_name == self.service_name())?;
        let successor = Some(binding.kept_at.as_str()).filter(|it| !it.is_empty());
        let path = successor.or(volume.kept_for())?;
        let is_used = cover(Path::new(path), self.spec.as_ref()?.mounts())
            .is_none_or(|it| it.r#type() == MountType::Volume && !it.source.is_empty());
        let node = volume.former_node();
        let is_named = self
            .named_volumes()
            .any(|it| self.volume_name_on(it, &node).as_deref() == Some(volume.name()));
        let is_allowed = binding.service_id == self.service_id || self.may_inherit(volume);
        (is_used && is_allowed && !is_named && self.may_keep_volumes()).then_some(path)
    }

    /// Returns the `VOLUME`s without a mount to which the task has written.
    pub fn written_volumes(&self) -> impl Iterator<Item = &WrittenVolume> {
        self.mount_facts().into_iter().flat_map(|it| &it.written)
    }
}

/// The remedy for a [`loss`].
pub const REMEDY: &str = "to keep it, mount a named volume there, which starts from these files; if it is not needed, mount an anonymous volume there";

/// Describes what a task has written and its successor will lack, if there is any.
pub fn loss<'a>(written: impl IntoIterator<Item = &'a WrittenVolume>) -> Option<String> {
    let lost = written
        .into_iter()
        .filter(|it| it.kind() != ImageVolumeKind::Kept);
    let listed = Vec::from_iter(lost.take(LISTED_MAX).map(|it| format!("{:.200}", it.path)));
    (!listed.is_empty()).then(|| {
        format!(
            "the image has the VOLUME {} without a mount, and the data that was written there does not outlive the task",
            listed.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_at_or_above_a_volume_covers_it() {
        let covers = |target: &str, path: &str| {
            let mount = Mount {
                source: "/srv".to_owned(),
                target: target.to_owned(),
                ..Mount::default()
            };
            unmounted(&[path.to_owned()], &[mount]).is_empty()
        };
        assert!(covers("/data/", "data") && covers("/var/lib", "/var/lib/db/"));
        assert!(!covers("/data/sub", "/data") && !covers("/dat", "/data"));
        let declared = ["/db", "/db/data"].map(str::to_owned);
        assert_eq!(unmounted(&declared, &[kept_mount("", "/db")]), ["/db/data"]);
    }

    #[test]
    fn a_kept_name_is_valid_and_tells_paths_and_series_apart() {
        let name = |series: &str, path: &str| {
            let mut task = Task {
                slot: 1,
                ..Task::default()
            };
            task.service_annotations.get_or_insert_default().name = "zoo".to_owned();
            kept_name(&task, series, path)
        };
        let long = "/ü b".repeat(500);
        let names = [("a", "/x/y"), ("a", "/x-y"), ("b", "/x/y"), ("a", &long)];
        let names = names.map(|(series, path)| name(series, path));
        assert!(names[0].starts_with("zoo.1.x-y-"), "{names:?}");
        assert!(names.iter().all(|it| crate::names::is_container_name(it)));
        assert_eq!(BTreeSet::from(names).len(), 4);
    }

    #[test]
    fn paths_are_normalized_and_invalid_ones_are_ignored() {
        let declared = ["data/", "/data", "/", "", "/a/../b", "//c"].map(str::to_owned);
        assert_eq!(unmounted(&declared, &[]), ["/c", "/data"]);
    }
}
