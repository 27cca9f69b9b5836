//! Finds the archive to install for an architecture.

use std::collections::BTreeMap;
use std::env::consts::{ARCH, OS};
use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;

use tempfile::{NamedTempFile, TempPath};

use crate::release::archive::architecture;
use crate::release::files::pack;
use crate::release::{Location, Release};

/// The archives that the user has named, or else those of a release or of this machine's programs.
#[derive(Default)]
pub struct Archives {
    named: BTreeMap<&'static str, PathBuf>,
    release: Option<Release>,
    /// The outcome of fetching or packing, by architecture. The files are deleted at the end.
    temporary: BTreeMap<String, Result<TempPath, String>>,
}

impl Archives {
    /// Reads the architecture of each archive, and the checksums of the release.
    pub async fn open(paths: &[PathBuf], release: Option<&Location>) -> Result<Self, String> {
        let mut archives = Self::default();
        for path in paths {
            if path.is_dir() {
                return Err(format!(
                    "{} is a directory: pass it with --release",
                    path.display()
                ));
            }
            let found = File::open(path).and_then(architecture);
            let found = found
                .map_err(|error| format!("cannot use the archive {}: {error}", path.display()))?;
            archives.named.insert(found, path.clone());
        }
        if let Some(location) = release {
            archives.release = Some(Release::open(location).await?);
        }
        Ok(archives)
    }

    /// Returns the path of the archive for an architecture.
    pub async fn get(&mut self, architecture: &str) -> Result<PathBuf, String> {
        if let Some(path) = self.named.get(architecture) {
            return Ok(path.clone());
        }
        if !self.temporary.contains_key(architecture) {
            let obtained = self.obtain(architecture).await;
            self.temporary.insert(architecture.to_owned(), obtained);
        }
        let obtained = self.temporary[architecture].as_deref();
        obtained.map(PathBuf::from).map_err(String::clone)
    }

    async fn obtain(&self, architecture: &str) -> Result<TempPath, String> {
        if let Some(release) = &self.release {
            let contents = release.archive(architecture).await?;
            return NamedTempFile::new()
                .and_then(|mut file| file.write_all(&contents).map(|()| file.into_temp_path()))
                .map_err(|error| format!("cannot write the archive to a temporary file: {error}"));
        }
        let remedy = format!(
            "pass --release with the URL or path of a release directory, which `deploy/release --arch {architecture}` builds"
        );
        if !self.named.is_empty() || (OS, ARCH) != ("linux", architecture) {
            return Err(format!(
                "there are no Linux programs for its architecture: {remedy}"
            ));
        }
        let packed = std::env::current_exe().and_then(|own| pack(&own));
        packed.map_err(|error| {
            format!("cannot pack this machine's swarm and swarmd ({error}): {remedy}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_architecture_gets_its_archive_of_a_release() {
        let (_dir, location) = crate::release::tests::directory();
        let mut archives = Archives::open(&[], Some(&location)).await.unwrap();
        for wanted in ["aarch64", "x86_64", "aarch64"] {
            let file = File::open(archives.get(wanted).await.unwrap()).unwrap();
            assert_eq!(architecture(file).unwrap(), wanted);
        }
    }

    #[tokio::test]
    async fn an_archive_is_chosen_by_the_program_in_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut header = [0; 64];
        header[18] = 183;
        for name in ["swarm", "swarmd"] {
            std::fs::write(dir.path().join(name), header).unwrap();
        }
        let packed = pack(&dir.path().join("swarm")).unwrap();
        let mut archives = Archives::open(&[packed.to_path_buf()], None).await.unwrap();
        assert_eq!(archives.get("aarch64").await, Ok(packed.to_path_buf()));
        assert!(
            archives
                .get("x86_64")
                .await
                .unwrap_err()
                .contains("--arch x86_64")
        );
        let error = Archives::open(&[dir.path().join("swarm")], None)
            .await
            .err()
            .unwrap();
        assert!(error.contains("cannot use the archive"), "{error}");
    }
}
