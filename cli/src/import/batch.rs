//! The plan for the services that move together: usually one stack.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::{FileSpec, ImportOutcome, NetworkSpec, RegistryAuth, ServiceSpec};

use super::docker::Place;
use super::source::Source;

#[derive(Debug, Default)]
pub struct Batch {
    /// Such as "stack shop".
    pub title: String,
    /// The arguments that select the same services.
    pub arguments: String,
    pub labels: Vec<NodeLabels>,
    pub networks: Vec<NetworkSpec>,
    pub configs: Vec<FileSpec>,
    /// Each with Docker's ID, and without its data.
    pub secrets: Vec<(String, FileSpec)>,
    /// Each with Docker's name for it.
    pub images: Vec<(Place, String)>,
    pub pulls: Vec<Pull>,
    pub volumes: Vec<Volume>,
    pub services: Vec<Service>,
    /// What needs no import, because it is here already.
    pub present: BTreeSet<String>,
    pub warnings: BTreeSet<String>,
    /// What prevents the import, each with its remedy.
    pub problems: BTreeSet<String>,
}

#[derive(Debug)]
pub struct NodeLabels {
    pub place: Place,
    pub added: BTreeMap<String, String>,
}

/// An image that a node gets from its registry while Docker still runs the tasks.
#[derive(Debug, PartialEq)]
pub struct Pull {
    pub place: Place,
    pub image: String,
    pub auth: Option<RegistryAuth>,
}

/// One node's volume.
#[derive(Debug)]
pub struct Volume {
    pub place: Place,
    pub name: String,
    /// The slots that start on it, such as "db.1".
    pub slots: BTreeSet<String>,
    /// The services may run on a volume that exists here, instead of on Docker's data.
    pub may_keep: bool,
    /// Docker runs none of the services, so a volume that an earlier import left is not outdated.
    pub is_resumed: bool,
    /// What the node expects to do, and the size in bytes. Set by the checks.
    pub outcome: ImportOutcome,
    pub size: u64,
}

#[derive(Debug)]
pub struct Service {
    pub source: Source,
    pub spec: ServiceSpec,
}

impl Batch {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
            && self.volumes.is_empty()
            && self.labels.is_empty()
            && self.networks.is_empty()
            && self.configs.is_empty()
            && self.secrets.is_empty()
    }

    pub fn copies(&self, place: &Place, volume: &str) -> bool {
        (self.volumes.iter()).any(|it| it.name == volume && it.place == *place)
    }

    pub fn skip(&mut self, kind: &str, name: &str) {
        self.present.insert(format!("{kind} {name}"));
    }

    pub fn warn(&mut self, text: String) {
        self.warnings.insert(text);
    }

    pub fn refuse(&mut self, text: String) {
        self.problems.insert(text);
    }
}
