//! `swarm image push`

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use swarm_flag_values as flag_values;
use swarm_image_format::{Bundle, archive};
use swarm_proto::architecture::canonical_arch;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::{ListNodesRequest, PushHead, PushedImage};

use super::{docker, upload};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::meter::Metered;

/// Store an image in the cluster, from the local Docker or from an archive
#[derive(clap::Args, Clone, Debug)]
pub struct Push {
    /// Name for the image in the cluster (default: its name in Docker or in the archive)
    #[arg(short, long, value_name = "NAME")]
    tag: Option<String>,
    /// Set metadata on the image; a limited user can use it if the labels match
    #[arg(short, long)]
    label: Vec<String>,
    /// Platform to take from a multi-platform image (default: that of most nodes)
    #[arg(long)]
    platform: Option<String>,
    /// Only print the name with the digest
    #[arg(short, long)]
    quiet: bool,
    /// An image of the local Docker, a `docker save` or OCI archive, or "-" for standard input
    #[arg(value_name = "NAME|ARCHIVE", value_hint = clap::ValueHint::FilePath)]
    source: String,
}

/// Where an image comes from.
pub enum Source {
    /// The local Docker, by name or ID.
    Docker(String),
    /// An archive in a regular file.
    File(File, PathBuf),
    /// An archive that can be read only once.
    Archive(Box<dyn Read + Send>),
}

/// How to push an image.
pub struct Options {
    /// Its name in the cluster, if that is not the one in the archive.
    pub name: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// The platform that the user asks for.
    pub platform: Option<String>,
    pub quiet: bool,
}

impl Push {
    /// Pushes the image and prints its name with the digest.
    pub async fn run(self, daemon: &Daemon) -> Result {
        let source = Source::named(&self.source)?;
        let own_name = matches!(source, Source::Docker(_)).then_some(self.source);
        let options = Options {
            name: self.tag.or(own_name),
            labels: flag_values::key_values(&self.label)?,
            platform: self.platform,
            quiet: self.quiet,
        };
        let architectures = Architectures::of(daemon).await;
        output::line(&push(daemon, source, options, &architectures).await?.image)
    }
}

impl Source {
    fn named(text: &str) -> Result<Self> {
        let path = Path::new(text);
        let is_archive = [".tar", ".gz", ".tgz", ".zst"]
            .iter()
            .any(|it| text.ends_with(it));
        if text == "-" {
            Ok(Self::Archive(Box::new(io::stdin())))
        } else if may_be_archive(path) || is_archive || ImageRef::parse(text).is_err() {
            let file = File::open(path).map_err(|error| format!("open {text}: {error}"))?;
            Ok(if path.is_file() {
                Self::File(file, path.to_owned())
            } else {
                Self::Archive(Box::new(file))
            })
        } else {
            Ok(Self::Docker(tagged(text)))
        }
    }
}

/// Whether `path` may hold an archive, unlike a program or a directory with the name of its image.
fn may_be_archive(path: &Path) -> bool {
    if path.is_file() {
        File::open(path).map_or(true, archive::is_archive)
    } else {
        // A pipe can be read only once.
        path.exists() && !path.is_dir()
    }
}

/// Adds the default tag to a name. Without one, `docker save` exports every tag.
fn tagged(name: &str) -> String {
    let is_id = name.len() >= 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id || name.rsplit('/').take(1).any(|last| last.contains(':')) {
        name.to_owned()
    } else {
        format!("{name}:latest")
    }
}

/// The number of nodes of each architecture; empty if the user may not list the nodes.
pub struct Architectures(BTreeMap<String, usize>);

impl Architectures {
    /// Counts the nodes of the cluster.
    pub async fn of(daemon: &Daemon) -> Self {
        let nodes = daemon.nodes(ListNodesRequest::default()).await;
        let platforms = nodes
            .into_iter()
            .flatten()
            .filter_map(|it| it.description?.platform);
        let mut counts = BTreeMap::new();
        for platform in platforms {
            *counts
                .entry(canonical_arch(&platform.architecture).to_owned())
                .or_default() += 1;
        }
        Self(counts)
    }

    /// Returns the platform of most nodes, or else that of this machine.
    pub fn usual_platform(&self) -> String {
        let most = self.0.iter().max_by_key(|(_, count)| **count);
        let own = canonical_arch(std::env::consts::ARCH);
        format!("linux/{}", most.map_or(own, |(name, _)| name))
    }

    /// Checks that some node can run images of this architecture.
    fn check(&self, architecture: &str) -> std::result::Result<(), String> {
        if self.0.is_empty() || self.0.contains_key(canonical_arch(architecture)) {
            return Ok(());
        }
        let usual = self.usual_platform();
        Err(format!(
            "the image is for {architecture}, which no node has: build it with `docker build --platform {usual}`, or push it anyway with --platform linux/{architecture}"
        ))
    }
}

/// Reads an image and stores it in the cluster.
pub async fn push(
    daemon: &Daemon,
    source: Source,
    options: Options,
    architectures: &Architectures,
) -> Result<PushedImage> {
    let dir = scratch_dir()?;
    let platform = options
        .platform
        .clone()
        .unwrap_or_else(|| architectures.usual_platform());
    let (path, quiet) = (dir.path().to_owned(), options.quiet);
    let bundles = tokio::task::spawn_blocking(move || match source {
        Source::Docker(image) => docker::save(&tagged(&image), &path, &platform, quiet),
        Source::File(file, place) => {
            Bundle::read_file(Metered::new(file, "Read", quiet), &place, &path, &platform)
                .map_err(|error| error.to_string())
        }
        Source::Archive(file) => Bundle::read(Metered::new(file, "Read", quiet), &path, &platform)
            .map_err(|error| error.to_string()),
    });
    let bundles = bundles.await.map_err(|error| error.to_string())??;
    let (name, bundle) = select(bundles, options.name)?;
    let architecture = canonical_arch(&bundle.platform.architecture);
    let asked = options.platform.as_deref();
    match asked.and_then(|it| it.trim_start_matches("linux/").split('/').next()) {
        None => architectures.check(architecture)?,
        Some(asked) if architecture.is_empty() || canonical_arch(asked) == architecture => {}
        Some(asked) => {
            return Err(format!("the image is for {architecture}, not for {asked}").into());
        }
    }
    let head = PushHead {
        name,
        manifest: bundle.manifest.clone().into(),
        labels: options.labels,
        restores: String::new(),
    };
    upload::send(daemon, head, &bundle, quiet).await
}

/// Creates a directory for the layers. Prefers `/var/tmp`, because `/tmp` is often in memory.
pub fn scratch_dir() -> Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("swarm-push-");
    let dir = match std::env::var_os("TMPDIR") {
        Some(_) => builder.tempdir(),
        None => builder
            .tempdir_in("/var/tmp")
            .or_else(|_| builder.tempdir()),
    };
    dir.map_err(|error| format!("cannot create a temporary directory: {error}").into())
}

/// Returns the image to push, with its name. Of several images, `name` must be a tag of one.
fn select(
    mut bundles: Vec<Bundle>,
    name: Option<String>,
) -> std::result::Result<(String, Bundle), String> {
    let all: Vec<&str> = bundles
        .iter()
        .flat_map(|it| &it.names)
        .map(String::as_str)
        .collect();
    let all = all.join(", ");
    if let [first, second, ..] = &bundles[..]
        && first.platform != second.platform
        && bundles.iter().all(|it| it.names == first.names)
    {
        let found = Vec::from_iter(bundles.iter().map(|it| it.platform.architecture.as_str()));
        return Err(format!(
            "the archive has the image only for {}: choose one with --platform, or build it for the nodes' platform",
            found.join(", ")
        ));
    }
    if bundles.len() > 1 {
        let whole = |text: &str| ImageRef::parse(text).ok().map(|it| it.whole());
        let wanted = name.as_deref().and_then(whole);
        bundles.retain(|it| {
            it.names
                .iter()
                .any(|tag| wanted.is_some() && whole(tag) == wanted)
        });
    }
    let several =
        || format!("the archive must have one image, or --tag must name one of them ({all})");
    let bundle = bundles.pop().ok_or_else(several)?;
    let name = name.or_else(|| bundle.names.first().cloned());
    let name = name.ok_or("the image in the archive has no name: give it one with --tag")?;
    Ok((name, bundle))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(
        images: &[&[&str]],
        name: Option<&str>,
    ) -> std::result::Result<(String, usize), String> {
        let bundles = images.iter().enumerate().map(|(index, names)| Bundle {
            names: names.iter().map(ToString::to_string).collect(),
            manifest: vec![0; index],
            platform: Default::default(),
            layers: Vec::new(),
            files: BTreeMap::new(),
        });
        let found = select(bundles.collect(), name.map(str::to_owned));
        found.map(|(name, bundle)| (name, bundle.manifest.len()))
    }

    #[test]
    fn a_tag_renames_a_single_image_and_selects_among_several() {
        assert_eq!(selected(&[&["a:1"]], None), Ok(("a:1".into(), 0)));
        assert_eq!(selected(&[&[]], Some("b")), Ok(("b".into(), 0)));
        assert!(selected(&[&[]], None).unwrap_err().contains("--tag"));
        let two: &[&[&str]] = &[&["a:1"], &["docker.io/library/b:latest"]];
        assert_eq!(selected(two, Some("b")), Ok(("b".into(), 1)));
        for name in [None, Some("c")] {
            assert!(selected(two, name).unwrap_err().contains("(a:1, "));
        }
    }

    #[test]
    fn a_program_with_the_name_of_its_image_is_no_archive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shop");
        assert!(!may_be_archive(&path) && !may_be_archive(dir.path()));
        assert!(!may_be_archive(&std::env::current_exe().unwrap()));
        for (start, expected) in [
            (&b"#!/bin/sh"[..], false),
            (b"", false),
            (b"\x1f\x8b", true),
            (b"BZh9", true),
        ] {
            std::fs::write(&path, start).unwrap();
            assert_eq!(may_be_archive(&path), expected, "{start:?}");
        }
    }

    #[test]
    fn an_image_that_no_node_can_run_is_rejected() {
        let nodes = Architectures([("amd64".into(), 1), ("arm64".into(), 2)].into());
        assert_eq!(nodes.usual_platform(), "linux/arm64");
        assert_eq!(nodes.check("amd64"), Ok(()));
        assert!(
            nodes
                .check("riscv64")
                .unwrap_err()
                .contains("--platform linux/arm64")
        );
    }
}
