//! Finds the images, layers and host paths that are in use on this node, by reading each
//! container's shim configuration (its record) from disk.
//!
//! All code that deletes image layers or volumes consults this module first. The records exist
//! whether or not the agent is running. All functions block.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use swarm_image::ImagesInUse;
use swarm_proto::id::docker_id;
use swarm_sys::owner::Owner;

use crate::shim::record;
use crate::shim::record::names;

/// The resources that must not be deleted.
#[derive(Debug, Default)]
pub(super) struct InUse {
    /// The image configurations and layers of all containers.
    pub images: ImagesInUse,
    /// The host paths that each container mounts.
    pub bind_sources: BTreeMap<Owner, Vec<PathBuf>>,
}

impl InUse {
    /// Reads the shim configuration of every container in the directory `containers`.
    ///
    /// # Errors
    /// Fails if the configuration of a fully created container is unreadable, because that
    /// container could be using any image or volume.
    pub fn read(containers: &Path) -> io::Result<Self> {
        let mut used = Self::default();
        for entry in fs::read_dir(containers)? {
            let entry = entry?;
            let dir = entry.path();
            let was_complete = is_complete(&dir);
            let shim = match record::load(&dir) {
                Ok(shim) => shim,
                Err(reason) if was_complete && is_complete(&dir) => {
                    let id = docker_id(&entry.file_name().to_string_lossy());
                    return Err(io::Error::other(format!(
                        "cannot determine which images and volumes container {id} uses ({reason}): remove that container first"
                    )));
                }
                // The container is being created or removed.
                Err(_) => continue,
            };
            let volumes = shim.parts.iter().map(|(volume, _)| volume);
            let sources = shim.binds.iter().chain(volumes).map(PathBuf::from);
            used.bind_sources.insert(shim.owner(), sources.collect());
            used.images.configs.insert(shim.image_config);
            used.images.layers.extend(shim.diff_ids);
        }
        Ok(used)
    }
}

/// Returns whether the container in `dir` was created completely.
pub(super) fn is_complete(dir: &Path) -> bool {
    dir.join(names::READY).exists() || dir.join(names::ROOTFS_CREATED).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_record_counts_only_in_a_complete_container() {
        let containers = tempfile::tempdir().unwrap();
        let dir = containers.path().join("abc");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join(names::CONFIG), "").unwrap();
        assert!(
            InUse::read(containers.path())
                .unwrap()
                .images
                .layers
                .is_empty()
        );
        fs::write(dir.join(names::ROOTFS_CREATED), "").unwrap();
        let error = InUse::read(containers.path()).unwrap_err().to_string();
        assert!(error.contains(&docker_id("abc")), "{error}");
    }
}
