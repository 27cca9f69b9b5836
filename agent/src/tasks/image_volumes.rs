//! Decides which volumes a task gets for the `VOLUME`s of its image, and which files they start from.
//! Pure.

use std::path::{Path, PathBuf};

use prost::Message;
use swarm_engine::tasks::spec::image_volume_mount;
use swarm_proto::image_volumes::{cover, kept_mount, kept_name};
use swarm_proto::v1::{KeptVolume, KeptVolumes, Mount, MountType, Task};

/// A `VOLUME` of the image without a mount.
#[derive(Clone, Debug)]
pub(crate) struct Declared {
    pub path: String,
    /// The image has files there, which an update must renew.
    pub has_files: bool,
}

/// Returns the mounts that the task gets beyond those of its spec.
///
/// A volume that the slot has kept stays, whatever a later image declares.
pub(crate) fn mounts(task: &Task, declared: &[Declared], kept: &KeptVolumes) -> Vec<Mount> {
    let explicit = task.spec.as_ref().map_or(&[][..], |it| it.mounts());
    let mut all = Vec::<Mount>::new();
    let own = kept.own.iter();
    for KeptVolume { name, path } in own.filter(|it| cover(it.path.as_ref(), explicit).is_none()) {
        if all.iter().all(|it| it.target != *path) {
            all.push(kept_mount(name, path));
        }
    }
    for Declared { path, has_files } in declared {
        if all.iter().any(|it| it.target == *path) {
            continue;
        }
        all.push(match kept.vacant.iter().find(|it| it.path == *path) {
            Some(vacant) => kept_mount(&vacant.name, path),
            None if kept.may_create && !has_files => {
                kept_mount(&kept_name(task, &kept.series, path), path)
            }
            None => image_volume_mount(path),
        });
    }
    all
}

/// A volume in which an earlier task of the slot had one of its `VOLUME`s.
#[derive(Clone, Debug)]
pub(crate) struct Earlier {
    pub name: String,
    pub path: String,
}

/// A copy that must be made after the task's predecessor has exited, and before the task starts.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Seed {
    /// The name of the earlier volume.
    #[prost(string, tag = "1")]
    pub from: String,
    /// The directory in that volume.
    #[prost(string, tag = "2")]
    pub from_path: String,
    /// The name of the volume that the task mounts.
    #[prost(string, tag = "3")]
    pub to: String,
    /// The directory in that volume.
    #[prost(string, tag = "4")]
    pub to_path: String,
    /// The path of the `VOLUME`, if the mount covers all of it; otherwise empty.
    #[prost(string, tag = "5")]
    pub covered: String,
    /// The target is new, but another service may have begun to write to it.
    #[prost(bool, tag = "6")]
    pub joins: bool,
}

/// Returns the copies that give the task's `mounts` the files that they hide of `earlier`. A mount
/// below it gets its part only if it `is_new`, because that part remains in a kept volume.
pub(crate) fn seeds(
    earlier: &Earlier,
    mounts: &[Mount],
    is_new: impl Fn(&Mount) -> bool,
) -> Vec<Seed> {
    let path = Path::new(&earlier.path);
    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    let seed = |mount: &Mount| {
        let target = Path::new(&mount.target);
        let covers = cover(path, mounts) == Some(mount);
        let (from, to) = if covers {
            (Path::new(""), path.strip_prefix(target).ok()?)
        } else if is_new(mount) {
            (target.strip_prefix(path).ok()?, Path::new(""))
        } else {
            return None;
        };
        Some(Seed {
            from: earlier.name.clone(),
            from_path: text(from.to_owned()),
            to: mount.source.clone(),
            to_path: text(Path::new(&mount.sub_path).join(to).components().collect()),
            covered: if covers {
                earlier.path.clone()
            } else {
                String::new()
            },
            joins: false,
        })
    };
    let named = mounts.iter().filter(|it| {
        it.r#type() == MountType::Volume && !it.source.is_empty() && it.source != earlier.name
    });
    named.filter_map(seed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(declared: &[(&str, bool)], explicit: &[Mount], kept: &KeptVolumes) -> Vec<String> {
        let mut task = Task {
            slot: 1,
            ..Task::default()
        };
        task.service_annotations.get_or_insert_default().name = "db".to_owned();
        let spec = task.spec.get_or_insert_default();
        spec.container.get_or_insert_default().mounts = explicit.to_vec();
        let declared = declared.iter().map(|&(path, has_files)| Declared {
            path: path.to_owned(),
            has_files,
        });
        let all = mounts(&task, &Vec::from_iter(declared), kept);
        let start = |it: &Mount| it.source.split('-').next().unwrap().to_owned();
        all.iter().map(start).collect()
    }

    fn kept(name: &str, path: &str) -> Vec<KeptVolume> {
        let (name, path) = (name.to_owned(), path.to_owned());
        vec![KeptVolume { name, path }]
    }

    #[test]
    fn only_a_slot_with_data_keeps_a_volume_and_only_if_the_image_has_no_files_there() {
        let declared = [("/log", false), ("/static", true)];
        let mut slot = KeptVolumes::default();
        assert_eq!(sources(&declared, &[], &slot), ["", ""]);
        slot.may_create = true;
        assert_eq!(sources(&declared, &[], &slot), ["db.1.log", ""]);
    }

    #[test]
    fn an_own_volume_stays_with_any_image_and_a_vacant_one_needs_its_declaration() {
        let slot = KeptVolumes {
            own: kept("own", "/log"),
            vacant: kept("left", "/wal"),
            may_create: true,
            ..KeptVolumes::default()
        };
        assert_eq!(sources(&[], &[], &slot), ["own"]);
        let declared = [("/log", true), ("/wal", false)];
        assert_eq!(sources(&declared, &[], &slot), ["own", "left"]);
        assert!(sources(&[], &[image_volume_mount("/log")], &slot).is_empty());
    }

    #[test]
    fn a_named_volume_gets_the_files_that_it_hides() {
        let earlier = Earlier {
            name: "old".to_owned(),
            path: "/var/db".to_owned(),
        };
        let seed = |name: &str, target: &str, is_new: bool| {
            let all = seeds(&earlier, &[kept_mount(name, target)], |_| is_new);
            let seed = all.first()?;
            Some(format!(
                "{}>{} {}",
                seed.from_path,
                seed.to_path,
                !seed.covered.is_empty()
            ))
        };
        assert_eq!(seed("new", "/var/db/", false).as_deref(), Some("> true"));
        assert_eq!(seed("new", "/var", false).as_deref(), Some(">db true"));
        assert_eq!(seed("new", "/var/db/1", true).as_deref(), Some("1> false"));
        assert_eq!(seed("new", "/var/db/1", false), None);
        assert_eq!(seed("new", "/var/db2", true), None);
        assert_eq!(seed("old", "/var/db", true), None);
        assert_eq!(seed("", "/var/db", true), None);
    }
}
