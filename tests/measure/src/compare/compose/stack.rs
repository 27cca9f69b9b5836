//! A stack whose services run a stand-in image, and the places in which they store files.
//!
//! Compose itself parses the mounts, so that no rule of `swarm` decides what they are.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, from_value, json};
use sha2::{Digest as _, Sha256};
use swarm_lab::{IMAGE_DIR, REGISTRY};
use swarm_tests::oci::images::Storage;

/// Where `tests/install` puts Docker Compose.
pub(super) const COMPOSE: &str = "/var/cache/swarm-lab/conda/bin/docker-compose";
/// The stacks' directories are below this one. Each lab host has its own, which outlasts a reboot.
const PROJECTS: &str = "/var/lib/swarm/projects";
/// The stand-in's program. SIGUSR1 makes it fail.
const PROGRAM: &str = "trap 'exit 1' USR1; trap exit TERM; sleep 1000000 & wait";
/// An update goes from the first version of the images to the second.
const VERSIONS: [u32; 2] = [1, 2];

/// A Compose file, and what its services mount.
#[derive(Debug)]
pub struct Stack {
    /// The name of the project.
    pub name: String,
    file: Value,
    pub(super) services: Vec<Service>,
    /// The sources of its bind mounts.
    pub(super) directories: BTreeSet<PathBuf>,
}

#[derive(Debug)]
pub(super) struct Service {
    pub(super) name: String,
    image: Image,
    pub(super) places: Vec<Place>,
}

/// A mount, or a `VOLUME` without one.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) path: String,
    kind: Kind,
    pub(super) is_read_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Named,
    Bind,
    Anonymous,
    Tmpfs,
    /// A `VOLUME` of a service that mounts a named volume or a writable directory.
    VolumeBesideData,
    StatelessVolume,
    ShippedVolume,
}

/// What a service's stand-in image declares.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Image {
    /// Empty `VOLUME`s.
    #[serde(rename = "x-volumes")]
    empty: Vec<String>,
    /// `VOLUME`s with a file that differs between the versions.
    #[serde(rename = "x-shipped-volumes")]
    shipped: Vec<String>,
}

/// A service in the output of `docker compose config`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Mounts {
    volumes: Vec<Mount>,
    tmpfs: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Mount {
    r#type: String,
    source: Option<PathBuf>,
    target: String,
    #[serde(default)]
    read_only: bool,
}

impl Stack {
    /// Takes a Compose file whose services describe their images with `x-volumes` and `x-shipped-volumes`.
    ///
    /// # Errors
    /// Fails if Compose rejects the file, or it binds a directory outside its own.
    pub fn new(name: &str, file: Value) -> Result<Self> {
        let mut stack = Self {
            name: name.to_owned(),
            file,
            services: Vec::new(),
            directories: BTreeSet::new(),
        };
        for (name, service) in stack.file["services"].as_object().context("no services")? {
            stack.services.push(Service {
                name: name.clone(),
                image: Image::deserialize(service)?,
                places: Vec::new(),
            });
        }
        let (parsed, own) = (stack.parse_mounts()?, stack.directory());
        for service in &mut stack.services {
            let mounts = parsed.get(&service.name).context("an inactive service")?;
            service.places = places(mounts, &service.image)?;
            let binds = mounts.volumes.iter().filter(|it| it.r#type == "bind");
            for source in binds.filter_map(|it| it.source.clone()) {
                // The lab's hosts share other directories with this machine.
                ensure!(
                    source.starts_with(&own) && !source.iter().any(|part| part == ".."),
                    "{} is outside the stack's directory: use a path such as ./data",
                    source.display()
                );
                stack.directories.insert(source);
            }
        }
        Ok(stack)
    }

    /// Returns the directory against which the file's paths are resolved.
    pub(super) fn directory(&self) -> PathBuf {
        Path::new(PROJECTS).join(&self.name)
    }

    /// Returns the Compose file that both sides get.
    #[must_use]
    pub fn file(&self, version: u32) -> Value {
        let mut file = self.file.clone();
        for service in &self.services {
            let entry = &mut file["services"][&service.name];
            entry["image"] = format!("{REGISTRY}/{}", service.image.name(version)).into();
            entry["restart"] = "always".into();
        }
        file
    }

    fn parse_mounts(&self) -> Result<BTreeMap<String, Mounts>> {
        let mut input = tempfile::tempfile()?;
        write!(input, "{}", self.file(VERSIONS[0]))?;
        input.rewind()?;
        let output = Command::new(COMPOSE)
            .args(["--file", "-", "--project-name", &self.name])
            .arg("--project-directory")
            .arg(self.directory())
            .args(["config", "--format", "json"])
            .stdin(input)
            .output()
            .with_context(|| format!("running {COMPOSE}, which tests/install installs"))?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let mut parsed: Value = serde_json::from_slice(&output.stdout)?;
        Ok(from_value(parsed["services"].take())?)
    }

    /// Puts the stand-in images into the lab's registry.
    pub(super) fn make_images(&self) -> Result<()> {
        let storage = Storage::new(&Path::new(IMAGE_DIR).join("registry"), Path::new(""));
        for service in &self.services {
            for version in VERSIONS {
                storage.make(&from_value(service.image.description(version))?)?;
            }
        }
        Ok(())
    }
}

impl Service {
    /// Returns the kind of the innermost place that has `file`.
    pub(super) fn kind_at(&self, file: &str) -> Option<Kind> {
        let places = self.places.iter();
        let around = places.filter(|place| Path::new(file).starts_with(&place.path));
        Some(around.max_by_key(|place| place.path.len())?.kind)
    }
}

fn places(mounts: &Mounts, image: &Image) -> Result<Vec<Place>> {
    let place = |path: &str, kind, is_read_only| Place {
        path: path.trim_end_matches('/').to_owned(),
        kind,
        is_read_only,
    };
    let mut places = Vec::new();
    for mount in &mounts.volumes {
        let kind = match (mount.r#type.as_str(), &mount.source) {
            ("volume", Some(_)) => Kind::Named,
            ("volume", None) => Kind::Anonymous,
            ("bind", _) => Kind::Bind,
            ("tmpfs", _) => Kind::Tmpfs,
            (other, _) => bail!("cannot compare a mount of the type {other}"),
        };
        places.push(place(&mount.target, kind, mount.read_only));
    }
    for entry in &mounts.tmpfs {
        let path = entry.split(':').next().unwrap_or_default();
        places.push(place(path, Kind::Tmpfs, false));
    }
    let is_data = |it: &Place| it.kind == Kind::Named || it.kind == Kind::Bind && !it.is_read_only;
    let of_empty = if places.iter().any(is_data) {
        Kind::VolumeBesideData
    } else {
        Kind::StatelessVolume
    };
    for (paths, kind) in [
        (&image.empty, of_empty),
        (&image.shipped, Kind::ShippedVolume),
    ] {
        for path in paths {
            if places.iter().all(|place| place.path != *path) {
                places.push(place(path, kind, false));
            }
        }
    }
    Ok(places)
}

impl Image {
    fn name(&self, version: u32) -> String {
        let digest = hex::encode(Sha256::digest(format!("{self:?}")));
        format!("stand-in-{}-{version}", &digest[..12])
    }

    /// Returns the image in the format of `tests/cases`.
    fn description(&self, version: u32) -> Value {
        let mut layer = vec![json!({"file": ".version", "text": format!("{version}\n")})];
        let mut volumes = serde_json::Map::new();
        for path in self.empty.iter().chain(&self.shipped) {
            layer.push(json!({"dir": path.trim_start_matches('/')}));
            volumes.insert(path.clone(), json!({}));
        }
        for path in &self.shipped {
            let file = format!("{}/shipped", path.trim_start_matches('/'));
            layer.push(json!({"file": file, "text": format!("version {version}\n")}));
        }
        json!({
            "name": self.name(version), "from": "busybox", "layers": [layer],
            "config": {"Cmd": ["sh", "-c", PROGRAM], "Volumes": volumes},
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Named => "a named volume",
            Self::Bind => "a bind mount",
            Self::Anonymous => "an anonymous volume",
            Self::Tmpfs => "a tmpfs",
            Self::VolumeBesideData => "a VOLUME of a service with data",
            Self::StatelessVolume => "a VOLUME of a stateless service",
            Self::ShippedVolume => "a VOLUME with files of the image",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind_at(mount: Value, file: &str) -> Result<Option<Kind>> {
        let image = from_value(json!({"x-volumes": ["/data"], "x-shipped-volumes": ["/app"]}))?;
        let service = Service {
            name: "db".to_owned(),
            places: places(&from_value(json!({"volumes": [mount]}))?, &image)?,
            image,
        };
        Ok(service.kind_at(file))
    }

    #[test]
    fn a_file_belongs_to_the_innermost_place() -> Result<()> {
        let inner = json!({"type": "volume", "source": "v", "target": "/data/inner"});
        for (file, kind) in [
            ("/data/inner/record", Some(Kind::Named)),
            ("/data/inner2/record", Some(Kind::VolumeBesideData)),
            ("/app/record", Some(Kind::ShippedVolume)),
            ("/record", None),
        ] {
            assert_eq!(kind_at(inner.clone(), file)?, kind, "{file}");
        }
        Ok(())
    }

    #[test]
    fn only_named_volumes_and_writable_binds_are_data() -> Result<()> {
        let bind = |read_only| json!({"type": "bind", "source": "/b", "target": "/m", "read_only": read_only});
        for (mount, kind) in [
            (bind(false), Kind::VolumeBesideData),
            (bind(true), Kind::StatelessVolume),
            (
                json!({"type": "volume", "target": "/m"}),
                Kind::StatelessVolume,
            ),
            (json!({"type": "tmpfs", "target": "/data"}), Kind::Tmpfs),
        ] {
            assert_eq!(kind_at(mount, "/data/record")?, Some(kind));
        }
        Ok(())
    }
}
