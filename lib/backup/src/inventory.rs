//! The backups in a directory or a bucket, as their names describe them.

use std::io;

use jiff::Timestamp;

use crate::destination::{Destination, Entry};
use crate::layout::{
    CLUSTER_FILE, IMAGES, ImageFile, StateFile, VOLUMES, VolumeFile, newest_first,
};
use crate::ownership::Marks;

/// The contents of a destination.
#[derive(Debug, Default)]
pub struct Inventory {
    /// Newest first.
    pub states: Vec<Stored<StateFile>>,
    /// By name, and then newest first.
    pub volumes: Vec<Stored<VolumeFile>>,
    /// By path.
    pub images: Vec<Stored<ImageFile>>,
    /// Which clusters write there.
    pub marks: Marks,
    /// The path of the state that `swarm backup` has written into a directory. It has no date.
    pub cluster_file: Option<String>,
    /// The size of that file, in bytes.
    pub cluster_file_size: u64,
}

/// One backup.
#[derive(Clone, Debug)]
pub struct Stored<F> {
    /// What its name says.
    pub file: F,
    /// Relative to the destination.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// Whether it is in an archive storage class.
    pub is_archived: bool,
}

/// A directory of a destination that cannot be listed.
#[derive(Debug, thiserror::Error)]
#[error("cannot list {place}: {cause}")]
pub struct ListError {
    /// The directory's path or URL.
    pub place: String,
    /// Why the listing has failed.
    pub cause: io::Error,
}

/// Lists the backups, and ignores other files.
///
/// # Errors
/// Fails if the destination does not exist or cannot be listed. A path in a bucket exists if it has
/// an object.
pub async fn read(destination: &Destination) -> Result<Inventory, ListError> {
    let absent = |cause| ListError {
        place: destination.show(""),
        cause,
    };
    if let Destination::Directory(dir) = destination
        && let Err(error) = tokio::fs::read_dir(dir).await
    {
        return Err(absent(io::Error::new(
            error.kind(),
            format!(
                "{error}; a directory is read on the machine that runs this command, also with -H, so check the path and its mount, or run the command on the host that has it"
            ),
        )));
    }
    let mut entries = Vec::new();
    for (dir, is_recursive) in [("", false), (VOLUMES, true), (IMAGES, false)] {
        let listed = destination.list(dir, is_recursive).await;
        let failed = |cause| ListError {
            place: destination.show(dir),
            cause,
        };
        entries.extend(listed.map_err(failed)?);
    }
    if let Destination::S3(bucket) = destination
        && entries.is_empty()
        && !bucket.address().split().1.is_empty()
    {
        return Err(absent(io::Error::new(
            io::ErrorKind::NotFound,
            "the bucket has nothing at that path: check the URL; if the backups were deleted from a versioned bucket, see \"Deleted backups\" in docs/recovery.md",
        )));
    }
    Ok(Inventory::of(&entries, Timestamp::now()))
}

impl Inventory {
    /// Parses the names in a listing.
    #[must_use]
    pub fn of(entries: &[Entry], now: Timestamp) -> Self {
        let undated = entries.iter().find(|entry| entry.name == CLUSTER_FILE);
        let mut all = Self {
            states: parsed(entries, StateFile::parse),
            volumes: parsed(entries, VolumeFile::parse),
            images: parsed(entries, ImageFile::parse),
            marks: Marks::of(entries),
            cluster_file: undated.map(|entry| entry.name.clone()),
            cluster_file_size: undated.map_or(0, |entry| entry.size),
        };
        all.states.sort_by_key(|it| newest_first(it.file.time, now));
        all.volumes
            .sort_by_key(|it| (it.file.name.clone(), newest_first(it.file.time, now)));
        all
    }

    /// Whether there is no backup of any kind.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.states.is_empty()
            && self.cluster_file.is_none()
            && self.volumes.is_empty()
            && self.images.is_empty()
    }

    /// Returns the paths of the backups in an archive storage class.
    pub fn archived(&self) -> impl Iterator<Item = &String> {
        let states = self.states.iter().map(|it| (it.is_archived, &it.path));
        let volumes = self.volumes.iter().map(|it| (it.is_archived, &it.path));
        let images = self.images.iter().map(|it| (it.is_archived, &it.path));
        states
            .chain(volumes)
            .chain(images)
            .filter_map(|(is, path)| is.then_some(path))
    }

    /// Whether the backup at `path` is gone, and no later one has taken its place. Other names than
    /// those of the layout are never listed, and do not count.
    #[must_use]
    pub fn lacks(&self, path: &str) -> bool {
        if let Some(lost) = VolumeFile::parse(path) {
            let mut files = self.volumes.iter().map(|it| &it.file);
            !files.any(|it| it.id == lost.id && it.time >= lost.time)
        } else if let Some(lost) = StateFile::parse(path) {
            !self.states.iter().any(|it| it.file.time >= lost.time)
        } else {
            path == CLUSTER_FILE && self.cluster_file.is_none()
        }
    }
}

fn parsed<F>(entries: &[Entry], parse: fn(&str) -> Option<F>) -> Vec<Stored<F>> {
    let stored = entries.iter().filter_map(|entry| {
        Some(Stored {
            file: parse(&entry.name)?,
            path: entry.name.clone(),
            size: entry.size,
            is_archived: entry.is_archived,
        })
    });
    let mut stored: Vec<_> = stored.collect();
    stored.sort_by(|a, b| a.path.cmp(&b.path));
    stored
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_layout_is_listed_newest_first_and_other_files_are_not() {
        let names = [
            "swarm-20260101T000000Z-m1.backup",
            "swarm-20260102T000000Z-m1-early.backup",
            "volumes/db/20260101T000000Z_x_h1.tar.zst.age",
            "volumes/db/20260102T000000Z_x_h2.tar.zst.age",
            "volumes/db/key-0a.age",
            "volumes/db/.partial-x",
            "images/ab.tar.zst.age",
            "cluster.backup",
            "notes.txt",
        ];
        let entries = names.map(|name| Entry {
            name: name.to_owned(),
            ..Entry::default()
        });
        let all = Inventory::of(&entries, "2026-02-01T00:00:00Z".parse().unwrap());
        assert!(
            all.states
                .iter()
                .map(|it| &it.path)
                .eq([names[1], names[0]])
        );
        assert!(
            all.volumes
                .iter()
                .map(|it| &it.path)
                .eq([names[3], names[2]])
        );
        assert_eq!((all.images.len(), all.cluster_file.is_some()), (1, true));

        assert!(!names.iter().any(|name| all.lacks(name)));
        let lacks = |day: &str| {
            let state = format!("swarm-202601{day}T000000Z-m2.backup");
            let volume = format!("volumes/db/202601{day}T000001Z_x_h1.tar.zst.age");
            [state, volume].map(|path| all.lacks(&path))
        };
        assert_eq!((lacks("01"), lacks("03")), ([false; 2], [true; 2]));
        assert!(all.lacks("volumes/db/20260101T000000Z_y_h1.tar.zst.age"));
        assert!(Inventory::default().lacks("cluster.backup"));
    }

    #[tokio::test]
    async fn a_directory_that_cannot_be_read_does_not_count_as_empty() {
        let root = tempfile::tempdir().unwrap();
        let listed = async |path: &str| read(&Destination::Directory(root.path().join(path))).await;
        let link = |path: &str| std::os::unix::fs::symlink("/unmounted", root.path().join(path));
        assert!(listed("missing").await.is_err());
        link("latest").unwrap();
        link("latest.backup").unwrap();
        assert!(listed("").await.unwrap().is_empty());
        std::fs::create_dir(root.path().join(VOLUMES)).unwrap();
        for path in ["volumes/db", "images", "cluster.backup"] {
            link(path).unwrap();
            let error = listed("").await.unwrap_err().to_string();
            assert!(error.contains(path), "{error}");
            std::fs::remove_file(root.path().join(path)).unwrap();
        }
    }
}
