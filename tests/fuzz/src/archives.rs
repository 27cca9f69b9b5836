//! The readers of tar archives. Header checksums are corrected, so that mutations reach the parser.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use swarm_archive::{Reader, RestoreError};
use swarm_backup::manifest::{FORMAT, Manifest};
use swarm_image_format::digest::digest_of;
use swarm_image_format::load::Files;
use swarm_image_format::platform::Platforms;
use swarm_runtime::fuzzing::{self as runtime, with_checksums};
use tar::EntryType::{self, Char, Directory, Fifo, Link, Regular, Symlink};

use crate::scratch::{confined, describe, directory, fill};

/// Maximum size of the files in an image archive, in bytes.
const IMAGE_MAX: u64 = 1 << 20;

/// Checks that an image layer stays inside its directory.
pub fn layer(data: &[u8]) {
    confined(|target| runtime::layer(data, target));
}

/// Restores the backup of a volume, given with or without its compression. Checks that it stays
/// inside the volume, and that the result survives another backup and restore.
pub fn backup(data: &[u8]) {
    let archive = if data.starts_with(&zstd::zstd_safe::MAGICNUMBER.to_le_bytes()) {
        data.to_vec()
    } else {
        zstd::bulk::compress(&with_checksums(data), 1).unwrap()
    };
    confined(|volume| {
        if let Ok(manifest) = restore(&archive, volume) {
            let again = directory();
            let restored = restore(&back_up(&manifest, volume), again.path());
            assert_eq!(restored.unwrap(), manifest);
            assert_eq!(describe(again.path()), describe(volume));
        }
    });
}

fn restore(archive: &[u8], volume: &Path) -> Result<Manifest, RestoreError> {
    let reader = Reader::open(archive)?;
    let manifest = reader.manifest().clone();
    reader.unpack(volume).map(|()| manifest)
}

fn back_up(manifest: &Manifest, volume: &Path) -> Vec<u8> {
    let (root, mut archive) = (File::open(volume).unwrap().into(), Vec::new());
    let scratch = tempfile::tempfile().unwrap();
    swarm_archive::write(manifest, &root, scratch, &0.into(), &mut archive).unwrap();
    archive
}

/// Extracts an archive twice, as `swarm cp` does. Checks that it stays inside the destination, and
/// creates neither a device nor a setuid or setgid file.
pub fn copy(data: &[u8]) {
    let archive = with_checksums(data);
    // `cp` writes out the holes of a sparse file, so a small input could fill the disk.
    let mut headers = tar::Archive::new(&*archive);
    if headers
        .entries()
        .unwrap()
        .flatten()
        .any(|entry| entry.size() > 1 << 20)
    {
        return;
    }
    confined(|target| {
        for _ in 0..2 {
            let _ = swarm_cli::fuzzing::extract(&*archive, target, None);
        }
        for path in describe(target).keys() {
            let meta = target.join(path).symlink_metadata().unwrap();
            let kind = meta.file_type();
            assert!(!kind.is_block_device() && !kind.is_char_device());
            assert!(!kind.is_file() || meta.mode() & 0o6000 == 0);
        }
    });
}

/// Reads an archive as `load` and `image push` do. Checks the size limit, and that the files of each
/// image have their recorded digests.
pub fn image(data: &[u8]) {
    confined(|dir| {
        let files = Files::collect(&*with_checksums(data), dir, IMAGE_MAX);
        assert!(swarm_sys::tree::size(dir).unwrap() <= IMAGE_MAX);
        let Ok(files) = files else { return };
        let (machine, origins) = (Platforms::only("linux/amd64").unwrap(), files.origins());
        for image in files.images(&machine).unwrap_or_default() {
            let _ = files.select(&image, &origins, &machine);
            let _ = files.generate_manifest(&image, b"{}");
            let paths = image.layers.iter().chain([&image.config]);
            for file in paths.flat_map(|path| files.file(path)) {
                assert_eq!(digest_of(&fs::read(&file.place).unwrap()), file.digest);
            }
        }
    });
}

/// Builds an archive from types, paths, and contents or link targets.
fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for &(kind, path, text) in entries {
        let (content, target) = if kind == Regular {
            (text, "")
        } else {
            ("", text)
        };
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o4755);
        header.set_size(content.len() as u64);
        header.set_link_name_literal(target).unwrap();
        builder
            .append_data(&mut header, path, content.as_bytes())
            .unwrap();
    }
    builder.into_inner().unwrap()
}

/// Returns archives of the directory `data`, after the entries `first`. Some try to leave it.
fn trees(first: &[(EntryType, &str, &str)]) -> Vec<Vec<u8>> {
    let start = [(Directory, "data", ""), (Symlink, "data/up", "../victim")];
    let file = (Regular, "data/up/file", "text");
    let ends: [&[_]; 4] = [
        &[(Fifo, "data/fifo", ""), (Char, "data/device", "")],
        &[(Directory, "data/up", ""), file],
        &[file],
        &[(Regular, "data/f", "x"), (Link, "data/f", "data/up/file")],
    ];
    ends.map(|end| archive(&[first, &start, end].concat()))
        .to_vec()
}

pub fn backup_seeds() -> Vec<Vec<u8>> {
    let volume = directory();
    fill(volume.path());
    let manifest = Manifest {
        format: FORMAT,
        ..Manifest::default()
    };
    let real = back_up(&manifest, volume.path());
    let mut seeds = trees(&[(Regular, "manifest.json", r#"{"format":1}"#)]);
    seeds.extend([zstd::decode_all(&*real).unwrap(), real]);
    seeds
}

pub fn copy_seeds() -> Vec<Vec<u8>> {
    trees(&[])
}

pub fn image_seeds() -> Vec<Vec<u8>> {
    let digest = |text: &str| digest_of(text.as_bytes());
    let path = |text: &str| format!("blobs/{}", digest(text).replace(':', "/"));
    let descriptor =
        |text: &str| format!(r#"{{"digest":"{}","size":{}}}"#, digest(text), text.len());
    let config = r#"{"os":"linux","architecture":"amd64"}"#;
    let manifest = format!(
        r#"{{"schemaVersion":2,"config":{},"layers":[{}]}}"#,
        descriptor(config),
        descriptor("layer")
    );
    let index = format!(r#"{{"manifests":[{}]}}"#, descriptor(&manifest));
    let saved = r#"[{"Config":"c.json","RepoTags":["a:1"],"Layers":["b/layer.tar"]}]"#;
    vec![
        archive(&[
            (Regular, "index.json", &index),
            (Regular, &path(&manifest), &manifest),
            (Regular, &path(config), config),
            (Regular, &path("layer"), "layer"),
        ]),
        archive(&[
            (Regular, "manifest.json", saved),
            (Regular, "c.json", config),
            (Regular, "a/layer.tar", "layer"),
            (Symlink, "b/layer.tar", "../a/layer.tar"),
        ]),
    ]
}
