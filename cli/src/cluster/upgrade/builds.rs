//! Loads the programs that each node gets in an upgrade.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use swarm_proto::level::MARKER;
use swarm_proto::v1::Node;

use crate::output;
use crate::release::{Location, Release, archive};

const SHIM: &str = "swarm-shim";

// The flags that name the new programs. A doc comment would replace the command's help.
#[derive(clap::Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Source {
    /// Release directory to upgrade to; each node gets the programs for its architecture
    #[arg(long, value_name = "URL|PATH", value_hint = clap::ValueHint::DirPath)]
    release: Option<Location>,
    /// Path to the new swarmd binary; a swarm-shim in the same directory is sent with it
    #[arg(long)]
    binary: Option<PathBuf>,
}

impl Source {
    /// Returns a name for the new programs, and the build for each of `nodes`, in their order.
    pub async fn load(&self, nodes: &[Node]) -> Result<(String, Vec<Build>), String> {
        if let Some(path) = &self.binary {
            let build = Build::read(path)?;
            let name = format!("Build {}", output::short(&build.swarmd.digest));
            return Ok((name, vec![build; nodes.len()]));
        }
        let location = self.release.as_ref().ok_or("pass --release or --binary")?;
        let release = Release::open(location).await?;
        let mut fetched = BTreeMap::new();
        for node in nodes {
            if !fetched.contains_key(architecture(node)) {
                let build = Build::fetch(&release, architecture(node)).await;
                let build = build.map_err(|cause| format!("{}: {cause}", node.hostname()))?;
                fetched.insert(architecture(node), build);
            }
        }
        let builds = nodes.iter().map(|node| fetched[architecture(node)].clone());
        Ok((format!("Release {}", release.version()), builds.collect()))
    }
}

fn architecture(node: &Node) -> &str {
    let platform = node
        .description
        .as_ref()
        .and_then(|it| it.platform.as_ref());
    platform.map_or("an unknown architecture", |it| &it.architecture)
}

/// A swarmd with its shim. Clones share the contents.
#[derive(Clone)]
pub struct Build {
    pub swarmd: Binary,
    pub shim: Option<Binary>,
    /// The feature level that `swarmd` declares; `None` for an earlier release or a wrapper script.
    pub level: Option<u32>,
}

impl Build {
    fn new(swarmd: Binary, shim: Option<Binary>) -> Self {
        Self {
            level: declared_level(&swarmd.contents),
            swarmd,
            shim,
        }
    }

    fn read(swarmd: &Path) -> Result<Self, String> {
        if swarmd.is_dir() {
            return Err(format!(
                "{} is a directory: name the swarmd in it, or pass it with --release",
                swarmd.display()
            ));
        }
        let read = |path: &Path| {
            std::fs::read(path)
                .map(Binary::new)
                .map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        let shim = swarmd.with_file_name(SHIM);
        Ok(Self::new(
            read(swarmd)?,
            shim.exists().then(|| read(&shim)).transpose()?,
        ))
    }

    async fn fetch(release: &Release, architecture: &str) -> Result<Self, String> {
        let contents = release.archive(architecture).await?;
        let unpack = |name| {
            archive::program(contents.as_slice(), name)
                .map_err(|error| format!("cannot unpack the archive for {architecture}: {error}"))
        };
        Ok(Self::new(
            Binary::new(unpack("swarmd")?.ok_or("the archive has no swarmd")?),
            unpack(SHIM)?.map(Binary::new),
        ))
    }
}

/// Finds the level after a [`MARKER`]. A program may also contain that text without a level.
fn declared_level(program: &[u8]) -> Option<u32> {
    memchr::memmem::find_iter(program, MARKER).find_map(|start| {
        let rest = &program[start + MARKER.len()..];
        let digits = &rest[..memchr::memchr(b'\n', rest)?];
        std::str::from_utf8(digits).ok()?.parse().ok()
    })
}

/// A program to upload.
#[derive(Clone)]
pub struct Binary {
    /// The SHA-256 in hex, which is the name of a build.
    pub digest: String,
    pub contents: Bytes,
}

impl Binary {
    fn new(contents: Vec<u8>) -> Self {
        Self {
            digest: hex::encode(Sha256::digest(&contents)),
            contents: contents.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(architecture: &str) -> Node {
        let mut node = Node::default();
        let description = node.description.get_or_insert_default();
        description.hostname = "h1".to_owned();
        description.platform.get_or_insert_default().architecture = architecture.to_owned();
        node
    }

    #[test]
    fn a_level_is_a_number_between_the_marker_and_a_line_feed() {
        let level = |text: String| declared_level(text.as_bytes());
        assert_eq!(level(format!("\0{MARKER}text\0{MARKER}17\n18")), Some(17));
        assert_eq!(level(format!("{MARKER}17")), None);
        assert_eq!(level("#!/bin/sh\nexec swarmd\n".to_owned()), None);
    }

    #[tokio::test]
    async fn each_node_gets_the_programs_for_its_architecture() {
        let (_dir, location) = crate::release::tests::directory();
        let source = Source {
            release: Some(location),
            binary: None,
        };
        let nodes = ["x86_64", "aarch64", "x86_64"].map(node);
        let (name, builds) = source.load(&nodes).await.unwrap();
        assert_eq!((name.as_str(), builds.len()), ("Release 1.2.3", 3));
        for (build, machine) in builds.into_iter().zip([62, 183, 62]) {
            let (swarmd, shim) = (build.swarmd.contents, build.shim.unwrap().contents);
            assert_eq!((swarmd[18], shim[18]), (machine, machine));
            assert!(swarmd.ends_with(b"swarmd") && shim.ends_with(b"swarm-shim"));
        }
        let nodes = ["x86_64", "riscv64"].map(node);
        let error = source.load(&nodes).await.err().unwrap();
        assert!(
            error.starts_with("h1: ") && error.contains("riscv64"),
            "{error}"
        );
    }
}
