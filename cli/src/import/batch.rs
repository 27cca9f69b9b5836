//! The plan for the services that move together: usually one stack.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::{
    FileSpec, ImportOutcome, NestedVolume, NetworkSpec, RegistryAuth, ServiceSpec,
};

use super::docker::Place;
use super::source::Source;
use crate::output::human::show_bytes;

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
    pub images: Vec<ImageCopy>,
    pub pulls: Vec<Pull>,
    pub volumes: Vec<Volume>,
    /// The anonymous volumes that the new tasks lack. The checks drop those that are empty.
    pub detached: Vec<Detached>,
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

/// The label of a cluster's image that an import has copied. Its value is the image's ID in Docker.
pub const DOCKER_ID: &str = "swarm.import.image";

/// An image that a node gets from the Docker Engine on its host.
#[derive(Debug, PartialEq)]
pub struct ImageCopy {
    pub place: Place,
    /// Its name or ID in Docker.
    pub image: String,
    pub id: String,
    /// The tag under which it becomes one of the cluster's images.
    pub share_as: Option<String>,
}

/// An anonymous volume that does not come with its service.
#[derive(Debug)]
pub struct Detached {
    pub volume: Volume,
    /// The start of a message about it, and what the way back does with it.
    pub subject: String,
    pub way_back: String,
    /// The user has agreed that the service starts without it.
    pub may_leave: bool,
}

/// An image that a node gets from its registry while Docker still runs the tasks.
#[derive(Debug, PartialEq)]
pub struct Pull {
    pub place: Place,
    pub image: String,
    pub auth: Option<RegistryAuth>,
}

/// One node's volume.
#[derive(Debug, Default)]
pub struct Volume {
    pub place: Place,
    pub name: String,
    /// The slots that start on it, such as "db.1".
    pub slots: BTreeSet<String>,
    /// The anonymous volumes that become its directories.
    pub nested: Vec<NestedVolume>,
    /// The services may run on a volume that exists here, instead of on Docker's data.
    pub may_keep: bool,
    /// Docker runs none of the services, so a volume that an earlier import left is not outdated.
    pub is_resumed: bool,
    /// What the node expects to do, and the size in bytes. Set by the checks.
    pub outcome: ImportOutcome,
    pub size: u64,
    /// The bytes that are still to be copied, and those that the node can take. Set by the checks.
    pub needed: u64,
    pub free: Option<u64>,
}

impl Volume {
    pub fn new(place: &Place, name: &str) -> Self {
        Self {
            place: place.clone(),
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// Whether the checks have found a volume here that Docker's data does not replace.
    pub fn is_kept(&self) -> bool {
        matches!(
            self.outcome,
            ImportOutcome::KeptUsed | ImportOutcome::KeptOther
        )
    }
}

#[derive(Debug)]
pub struct Service {
    pub source: Source,
    pub spec: ServiceSpec,
    /// The ID of the node that has each slot's volumes, by the slot's number here.
    pub volume_nodes: BTreeMap<u64, String>,
}

impl Batch {
    /// Whether the batch moves the same services as `shown`, and does nothing that `shown` lacks. It
    /// may do less, because an earlier batch can have imported the objects that both use.
    pub fn is_covered_by(&self, shown: &Self) -> bool {
        fn is_subset<T>(own: &[T], all: &[T], is_same: impl Fn(&T, &T) -> bool) -> bool {
            own.iter().all(|one| all.iter().any(|it| is_same(one, it)))
        }
        self.services.len() == shown.services.len()
            && is_subset(&self.services, &shown.services, |a, b| {
                a.source.id == b.source.id && a.source.spec == b.source.spec
            })
            && is_subset(&self.volumes, &shown.volumes, |a, b| {
                let is_same = a.place == b.place && a.name == b.name && a.slots == b.slots;
                is_same && (a.outcome == b.outcome || a.is_kept())
            })
            && is_subset(&self.detached, &shown.detached, |a, b| {
                a.subject == b.subject
            })
            && is_subset(&self.networks, &shown.networks, |a, b| a.name() == b.name())
            && is_subset(&self.configs, &shown.configs, |a, b| a == b)
            && is_subset(&self.labels, &shown.labels, |a, b| {
                a.place == b.place && a.added.iter().all(|(key, it)| b.added.get(key) == Some(it))
            })
    }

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
        self.volumes
            .iter()
            .any(|it| it.name == volume && it.place == *place)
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

/// Refuses each batch whose volumes do not fit on a node together with those of earlier batches.
pub fn check_space(batches: &mut [Batch]) {
    let mut nodes: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
    for batch in batches.iter_mut().filter(|it| it.problems.is_empty()) {
        let (mut with_batch, mut lacks) = (nodes.clone(), BTreeMap::new());
        for volume in batch.volumes.iter().filter(|it| it.needed > 0) {
            let sizes = with_batch.entry(volume.place.node_id.clone()).or_default();
            sizes.insert(volume.name.clone(), volume.needed);
            let needed = sizes.values().fold(0, |sum, it| it.saturating_add(sum));
            if let Some(free) = volume.free.filter(|free| *free < needed) {
                lacks.insert(&volume.place.hostname, [needed, free].map(show_bytes));
            }
        }
        if lacks.is_empty() {
            nodes = with_batch;
        }
        for (node, [needed, free]) in lacks {
            batch.problems.insert(format!(
                "the volumes on {node} need {needed} in all, and {free} are free there: make room"
            ));
        }
    }
}
