//! Finds the programs to install for an architecture. All functions block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use tempfile::{NamedTempFile, TempPath};

const UNITS: [(&str, &str); 2] = [
    ("swarmd", include_str!("../../../../deploy/swarmd.service")),
    (
        "swarmd-shutdown",
        include_str!("../../../../deploy/swarmd-shutdown.service"),
    ),
];
/// The values of `e_machine` in an ELF header, each with the kernel's name for it.
const MACHINES: [(u16, &str); 2] = [(62, "x86_64"), (183, "aarch64")];

/// Archives as `deploy/archive` makes them, by architecture.
#[derive(Default)]
pub struct Archives {
    paths: BTreeMap<String, PathBuf>,
    /// The archive of this machine's own programs, which is deleted at the end.
    packed: Option<TempPath>,
}

impl Archives {
    /// Reads the architecture of each archive.
    pub fn open(paths: &[PathBuf]) -> Result<Self, String> {
        let mut archives = Self::default();
        for path in paths {
            let found = File::open(path).and_then(architecture);
            let found = found
                .map_err(|error| format!("cannot use the archive {}: {error}", path.display()))?;
            archives.paths.insert(found.to_owned(), path.clone());
        }
        Ok(archives)
    }

    /// Returns the archive for an architecture. Packs this machine's programs if none was given.
    pub fn get(&mut self, architecture: &str) -> Result<PathBuf, String> {
        if let Some(path) = self.paths.get(architecture) {
            return Ok(path.clone());
        }
        let remedy =
            format!("pass --archive with the result of `deploy/archive --arch {architecture}`");
        if !self.paths.is_empty() && self.packed.is_none() || architecture != std::env::consts::ARCH
        {
            return Err(format!(
                "there are no programs for its architecture: {remedy}"
            ));
        }
        let packed = std::env::current_exe().and_then(|own| pack(&own));
        let packed = packed.map_err(|error| {
            format!("cannot pack this machine's swarm and swarmd ({error}): {remedy}")
        })?;
        let path = self.packed.insert(packed).to_path_buf();
        self.paths.insert(architecture.to_owned(), path.clone());
        Ok(path)
    }
}

/// Returns the architecture of the swarmd in an archive.
fn architecture(archive: impl Read) -> io::Result<&'static str> {
    let mut archive = tar::Archive::new(GzDecoder::new(archive));
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if path.strip_prefix(".").unwrap_or(&path) == Path::new("bin/swarmd") {
            let mut header = [0; 20];
            entry.read_exact(&mut header)?;
            let machine = u16::from_le_bytes([header[18], header[19]]);
            let known = MACHINES.iter().find(|(number, _)| *number == machine);
            return known
                .map(|it| it.1)
                .ok_or_else(|| io::Error::other("its swarmd is for an unsupported architecture"));
        }
    }
    Err(io::Error::other(
        "it has no bin/swarmd; make one with deploy/archive",
    ))
}

/// Packs the program `own` and the daemon next to it.
fn pack(own: &Path) -> io::Result<TempPath> {
    let file = NamedTempFile::new()?;
    let mut archive = tar::Builder::new(GzEncoder::new(file.as_file(), Compression::fast()));
    archive.mode(tar::HeaderMode::Deterministic);
    archive.append_path_with_name(own.with_file_name("swarmd"), "bin/swarmd")?;
    archive.append_path_with_name(own, "bin/swarm")?;
    if own.with_file_name("swarm-shim").exists() {
        archive.append_path_with_name(own.with_file_name("swarm-shim"), "bin/swarm-shim")?;
    }
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    for (name, unit) in UNITS {
        header.set_size(unit.len() as u64);
        let path = format!("lib/systemd/system/{name}.service");
        archive.append_data(&mut header, path, unit.as_bytes())?;
    }
    archive.into_inner()?.finish()?;
    Ok(file.into_temp_path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_chosen_by_the_program_in_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut header = [0; 64];
        header[18] = 183;
        for name in ["swarm", "swarmd"] {
            std::fs::write(dir.path().join(name), header).unwrap();
        }
        let packed = pack(&dir.path().join("swarm")).unwrap();
        let mut archives = Archives::open(&[packed.to_path_buf()]).unwrap();
        assert_eq!(archives.get("aarch64"), Ok(packed.to_path_buf()));
        assert!(
            archives
                .get("x86_64")
                .unwrap_err()
                .contains("--arch x86_64")
        );
        let error = Archives::open(&[dir.path().join("swarm")]).err().unwrap();
        assert!(error.contains("cannot use the archive"), "{error}");
    }
}
