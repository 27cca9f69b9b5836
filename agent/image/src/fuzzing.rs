//! Fuzzing entry points for layers, registry responses and image references.
//!
//! Each function takes untrusted input and panics if an invariant is violated; `seeds` provides
//! valid inputs. Built only with the `fuzzing` feature. Layers are really unpacked, which needs
//! root.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use swarm_proto::image::ImageRef;
use swarm_sys::tree::remove_tree;

use crate::config::ImageConfig;
use crate::layer::{self, LayerError};
use crate::{pull, reference, registry};

/// Maximum unpacked size of one layer, in bytes.
const LAYER_MAX: u64 = 1 << 20;

/// Fuzzes layer unpacking. The first byte selects how the rest is used: unchanged, or with
/// corrected header checksums and then plain, gzip or zstd. Checks that unpacking into `target`
/// keeps to its size limit.
pub fn layer(data: &[u8], target: &Path) {
    let Some((&form, rest)) = data.split_first() else {
        return;
    };
    let archive = match form % 4 {
        0 => rest.to_vec(),
        1 => with_checksums(rest),
        2 => gzip(&with_checksums(rest)),
        _ => zstd::encode_all(&*with_checksums(rest), 1).expect("writing to memory cannot fail"),
    };
    let unpack = |diff_id: &str| {
        remove_tree(target)
            .and_then(|()| fs::create_dir(target))
            .expect("the scratch directory is accessible");
        let (result, mut left) = (
            layer::unpack(&*archive, target, diff_id, LAYER_MAX),
            LAYER_MAX,
        );
        check_tree(target, &mut left);
        result
    };
    if let Err(LayerError::WrongContents { found, .. }) = unpack("sha256:0") {
        // Only the digest was wrong, so unpacking with the right digest must succeed.
        unpack(&found).expect("the same archive again");
    }
}

/// Checks that the tree has no sockets and holds at most `left` bytes.
fn check_tree(dir: &Path, left: &mut u64) {
    let mut todo = vec![dir.to_owned()];
    while let Some(dir) = todo.pop() {
        for entry in fs::read_dir(&dir).expect("root can read every directory") {
            let path: PathBuf = entry.expect("root can read every directory").path();
            let meta = fs::symlink_metadata(&path).expect("the entry was just listed");
            let kind = meta.file_type();
            assert!(!kind.is_socket(), "{path:?}");
            if kind.is_file() {
                // Each hard link counts its share of the file's size.
                *left = left
                    .checked_sub(meta.len() / meta.nlink())
                    .expect("more was unpacked than allowed");
            }
            if kind.is_dir() {
                todo.push(path);
            }
        }
    }
}

/// Returns the archive with every header checksum corrected, so that mutated headers reach the
/// parser.
pub fn with_checksums(data: &[u8]) -> Vec<u8> {
    let mut archive = data.to_vec();
    let mut at = 0;
    while let Some(header) = archive.get_mut(at..at + 512) {
        if header.iter().all(|byte| *byte == 0) {
            at += 512;
            continue;
        }
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        let size = header[124..135]
            .iter()
            .take_while(|byte| (b'0'..=b'7').contains(byte))
            .fold(0usize, |size, byte| size * 8 + usize::from(byte - b'0'));
        at += 512 + size.min(archive.len()).next_multiple_of(512);
    }
    archive
}

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder
        .write_all(data)
        .expect("writing to memory cannot fail");
    encoder.finish().expect("writing to memory cannot fail")
}

/// Fuzzes the parsers of registry responses: manifests, indexes, image configurations, challenges,
/// tokens and errors. Returns the image configuration if `data` is one.
pub fn registry_answer(data: &[u8]) -> Option<ImageConfig> {
    if let Ok(manifest) = pull::manifest::parse_manifest(data) {
        let _ = pull::manifest::platforms(&manifest);
    }
    if let Ok(text) = std::str::from_utf8(data) {
        let _ = reference::parse(text);
        let _ = registry::auth::parse_challenges(text);
    }
    if let Ok((token, _)) = registry::auth::parse_token(data) {
        assert!(!token.is_empty());
    }
    let _ = registry::parse_errors(data);
    let image = serde_json::from_slice::<ImageConfig>(data).ok()?;
    let written = serde_json::to_vec(&image).expect("just read");
    assert!(serde_json::from_slice::<ImageConfig>(&written).is_ok());
    Some(image)
}

/// Checks that the URLs built from any image reference point to that image's registry.
pub fn image_urls(image: &ImageRef) {
    let at = registry::url(image, "manifests", image.tag().unwrap_or("latest"));
    let at = at.expect("a reference has an address");
    assert_eq!(at.scheme(), "https");
    assert!(at.path().starts_with("/v2/") && at.query().is_none() && at.fragment().is_none());
    assert!(at.username().is_empty() && at.password().is_none());
    let host = at.host_str().expect("a registry has a name");
    let registry = image.registry().to_ascii_lowercase();
    assert!(registry == "docker.io" || registry.starts_with(host) || registry.starts_with('['));
}

/// Valid inputs that seed the fuzzer.
pub mod seeds {
    use super::*;
    use crate::digest::digest_of;

    fn archive(fill: impl FnOnce(&mut tar::Builder<Vec<u8>>) -> std::io::Result<()>) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        fill(&mut builder).expect("writing to memory cannot fail");
        builder.into_inner().expect("writing to memory cannot fail")
    }

    fn entry(
        builder: &mut tar::Builder<Vec<u8>>,
        kind: tar::EntryType,
        path: &str,
        link: &str,
        data: &[u8],
    ) -> std::io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_size(data.len() as u64);
        // Bypasses `set_path`, which rejects the malicious paths needed here.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_cksum();
        builder.append(&header, data)
    }

    /// Seeds for [`super::layer`].
    #[must_use]
    pub fn layer() -> Vec<Vec<u8>> {
        use tar::EntryType as Kind;
        let plain = archive(|it| {
            entry(it, Kind::Directory, "./", "", b"")?;
            entry(it, Kind::Directory, "etc", "", b"")?;
            entry(it, Kind::Regular, "etc/a", "", b"text")?;
            entry(it, Kind::Link, "etc/b", "etc/a", b"")?;
            entry(it, Kind::Symlink, "etc/c", "/victim", b"")?;
            entry(it, Kind::Fifo, "pipe", "", b"")
        });
        let marks = archive(|it| {
            entry(it, Kind::Regular, "d/e/x", "", b"")?;
            entry(it, Kind::Regular, "d/.wh.e", "", b"")?;
            entry(it, Kind::Regular, "d/.wh..wh..opq", "", b"")
        });
        let hostile = archive(|it| {
            entry(it, Kind::Symlink, "up", "../..", b"")?;
            entry(it, Kind::Regular, "up/victim/file", "", b"evil")?;
            entry(it, Kind::Link, "h", "../victim/file", b"")?;
            entry(it, Kind::Char, "null", "", b"")
        });
        let pax = archive(|it| {
            it.append_pax_extensions([
                ("SCHILY.xattr.user.a", &b"b"[..]),
                ("path", &b"long/name"[..]),
            ])?;
            entry(it, Kind::Regular, "x", "", b"data")?;
            entry(
                it,
                Kind::GNULongName,
                "././@LongLink",
                "",
                "n".repeat(200).as_bytes(),
            )?;
            entry(it, Kind::Regular, "x", "", b"data")
        });
        let mut all = vec![vec![0]];
        for (form, archive) in [
            (0, &plain),
            (1, &plain),
            (2, &plain),
            (3, &plain),
            (1, &marks),
            (1, &hostile),
            (1, &pax),
        ] {
            all.push([&[form], archive.as_slice()].concat());
        }
        all.push([&[0], gzip(&plain).as_slice()].concat());
        let packed = zstd::encode_all(&*plain, 1).expect("writing to memory cannot fail");
        all.push([&[0], packed.as_slice()].concat());
        all
    }

    /// Seeds for [`super::registry_answer`].
    #[must_use]
    pub fn registry_answer() -> Vec<Vec<u8>> {
        let digest = digest_of(b"x");
        vec![
            format!(
                r#"{{"schemaVersion":2,"config":{{"digest":"{digest}","size":9}},"layers":[{{"digest":"{digest}","size":9}}]}}"#
            )
            .into_bytes(),
            format!(
                r#"{{"schemaVersion":2,"manifests":[{{"digest":"{digest}","size":9,"platform":{{"os":"linux","architecture":"amd64"}}}}]}}"#
            )
            .into_bytes(),
            format!(
                r#"{{"os":"linux","architecture":"amd64","config":{{"User":"a:b","Env":["A=b"],"Entrypoint":["/x"],"Cmd":null,"WorkingDir":"/w","StopSignal":"SIGQUIT"}},"rootfs":{{"diff_ids":["{digest}"]}}}}"#
            )
            .into_bytes(),
            br#"Bearer realm="https://a.example/token",service="a",scope="x", Basic realm="y""#.to_vec(),
            br#"{"token":"t","access_token":"t","expires_in":60}"#.to_vec(),
            br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"no"}]}"#.to_vec(),
        ]
    }
}
