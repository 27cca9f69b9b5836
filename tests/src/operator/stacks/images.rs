//! The images of the stores: the lab's Redis with any `VOLUME`s, in numbered releases.

use std::path::Path;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use swarm_lab::{Lab, REGISTRY};

use crate::operator::steps::pick;

/// The directory that a store's file mounts, if it mounts any.
pub(super) const DATA: &str = "/data";
/// The directory in which each image ships a copy of its file `/release`.
pub(super) const ASSETS: &str = "/assets";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Image {
    pub(super) release: u32,
    /// The paths that it declares with `VOLUME`.
    pub(super) volumes: Vec<String>,
}

impl Image {
    /// Draws an image with no, one or two `VOLUME`s.
    pub(super) fn draw(rng: &mut StdRng) -> Self {
        let mut paths = [DATA, "/log", "/index", ASSETS].map(str::to_owned).to_vec();
        paths.shuffle(rng);
        paths.truncate(pick(rng, &[0, 1, 1, 2, 2]));
        paths.sort();
        Self {
            release: 0,
            volumes: paths,
        }
    }

    pub(super) fn declares(&self, path: &str) -> bool {
        self.volumes.iter().any(|it| it == path)
    }

    pub(super) fn reference(&self) -> String {
        let paths = self.volumes.concat().replace('/', "-");
        format!("{REGISTRY}/operator-store:r{}{paths}", self.release)
    }

    /// Pushes it to the lab's registry. Labs share that, so the same tag always gets the same digest.
    pub(super) fn publish(&self, scratch: &Path) -> Result<()> {
        let volumes = self
            .volumes
            .iter()
            .map(|it| format!(" --config.volume {it}"));
        let script = format!(
            "set -e; cd {scratch}
            [ -d layout ] || skopeo copy -q --src-tls-verify=false docker://{REGISTRY}/redis oci:layout:base
            mkdir -p files{ASSETS}; echo {release} | tee files/release >files{ASSETS}/release
            chmod -R u=rwX,go=rX files; find files -exec touch -d @0 {{}} +
            umoci insert --no-history --image layout:base --tag new files /
            umoci config --no-history --image layout:new --clear config.volume{volumes}
            skopeo copy -q --dest-tls-verify=false oci:layout:new docker://{reference}",
            scratch = scratch.display(),
            release = self.release,
            volumes = String::from_iter(volumes),
            reference = self.reference(),
        );
        Lab::open()?.in_switch(&script).map(drop)
    }
}
