//! What the cluster knows about volumes, with each copy of their data as a [`DataCopy`].

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::{
    Cluster, ClusterVolume, CopyReach, CopyState, DataCopy, Node, StandbyCopy, SupersededCopy,
};

/// Some or all volumes of a cluster, and all copies of them on its nodes. Empty on a worker.
#[derive(Debug, Default)]
pub struct Inventory {
    pub(crate) cluster: Cluster,
    /// By ID.
    pub(crate) nodes: BTreeMap<String, Node>,
    /// The names in bindings and claims that no service has.
    pub(crate) removed_services: BTreeSet<String>,
    /// The IDs of the volumes whose services exist, and mount them only after a rollback.
    pub(crate) unmounted: BTreeSet<String>,
    /// By name.
    volumes: BTreeMap<String, Vec<ClusterVolume>>,
    /// By ID, the index of each among those of its name.
    indexes: BTreeMap<String, usize>,
    /// By the name of their volume.
    copies: BTreeMap<String, Vec<DataCopy>>,
}

/// Whether `reference` is the hostname of a node, its ID or a prefix of that ID.
#[must_use]
pub fn refers_to_node(reference: &str, id: &str, hostname: &str) -> bool {
    /// A shorter prefix could be the hostname of another node.
    const PREFIX_MIN: usize = 6;
    let is_prefix = reference.len() >= PREFIX_MIN && id.starts_with(reference);
    reference == hostname || reference == id || is_prefix
}

impl Inventory {
    /// Describes the records in `volumes`, the copies that those list, and the `stored` copies. `nodes`
    /// includes at least the members that have any of these.
    #[must_use]
    pub fn new(
        cluster: Cluster,
        nodes: BTreeMap<String, Node>,
        volumes: Vec<ClusterVolume>,
        stored: Vec<DataCopy>,
        removed_services: BTreeSet<String>,
    ) -> Self {
        let mut inventory = Self {
            cluster,
            nodes,
            removed_services,
            ..Self::default()
        };
        for volume in volumes.into_iter().filter(|it| !it.is_directory()) {
            let named = inventory.volumes.entry(volume.name().to_owned());
            let named = named.or_default();
            inventory.indexes.insert(volume.id.clone(), named.len());
            named.push(volume);
        }
        let mut spares: BTreeMap<String, DataCopy> =
            stored.into_iter().map(|it| (it.id.clone(), it)).collect();
        let mut copies = Vec::new();
        for volume in inventory.volumes() {
            copies.push(inventory.describe(volume));
            copies.extend(inventory.as_restored(volume));
            for listed in &volume.superseded {
                let copy = superseded(volume, listed);
                spares.entry(copy.id.clone()).or_insert(copy);
            }
            for listed in &volume.standby_copies {
                let copy = standby(volume, listed);
                let known = spares.entry(copy.id.clone()).or_insert(copy);
                // A restored state does not show the rounds since its backup. Release 0.5.0 does not
                // mark its entries.
                let may_be_current =
                    volume.epoch >= inventory.cluster.epoch || inventory.is_ready(&listed.node_id);
                if may_be_current && !listed.unconfirmed {
                    (known.serial, known.time) = (Some(listed.serial), listed.time);
                }
                known.size_bytes = Some(listed.size_bytes);
            }
        }
        for mut copy in spares.into_values() {
            copy.set_reach(inventory.reach(&copy.node_id));
            copies.push(copy);
        }
        for copy in copies {
            let named = inventory.copies.entry(copy.volume_name.clone());
            named.or_default().push(copy);
        }
        inventory
    }

    /// Notes the IDs of the volumes that their slots do not mount now. No task waits for those.
    #[must_use]
    pub fn with_unmounted(self, unmounted: BTreeSet<String>) -> Self {
        Self { unmounted, ..self }
    }

    /// Returns all records.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &ClusterVolume> {
        self.volumes.values().flatten()
    }

    /// Returns the records with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> &[ClusterVolume] {
        self.volumes.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the record with this name and ID.
    pub(crate) fn record(&self, name: &str, id: &str) -> Option<&ClusterVolume> {
        let found = self.named(name).get(*self.indexes.get(id)?);
        found.filter(|it| it.id == id)
    }

    /// Returns the IDs under which records know the lost node with this ID. One that was presumed from a
    /// copy has only the node's hostname.
    pub(crate) fn aliases<'a>(&'a self, node_id: &'a str) -> BTreeSet<&'a str> {
        let own = self.volumes().find(|it| it.node_id == node_id);
        let same = self.volumes().filter(|it| {
            own.is_some_and(|own| own.hostname == it.hostname && (own.presumed || it.presumed))
                && !self.is_ready(&it.node_id)
        });
        same.map(|it| it.node_id.as_str())
            .chain([node_id])
            .collect()
    }

    /// Returns all copies on nodes.
    pub(crate) fn copies(&self) -> impl Iterator<Item = &DataCopy> {
        self.copies.values().flatten()
    }

    /// Returns the copies of the volumes with this name. A volume that was restored and not used appears
    /// twice: as itself, and then as a copy of its origin.
    #[must_use]
    pub fn copies_named(&self, name: &str) -> &[DataCopy] {
        self.copies.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the authoritative copy of a volume in the inventory.
    #[must_use]
    pub fn copy_of(&self, volume: &ClusterVolume) -> Option<&DataCopy> {
        let mut named = self.copies_named(volume.name()).iter();
        named.find(|it| it.id == volume.id)
    }

    /// Whether a Ready node has the volume's data.
    #[must_use]
    pub fn is_available(&self, volume: &ClusterVolume) -> bool {
        !volume.missing && self.is_ready(&volume.node_id)
    }

    /// Whether a Ready node has yet to say how new its standby of a lost volume is. It does so at the
    /// start of its session.
    #[must_use]
    pub fn awaits_report(&self) -> bool {
        self.copies().any(|copy| {
            let own = self.record(&copy.volume_name, &copy.volume_id);
            copy.state() == CopyState::Standby
                && copy.serial.is_none()
                && copy.is_available()
                && !copy.obsolete
                && own.is_some_and(|it| !self.is_available(it))
        })
    }

    pub(crate) fn is_ready(&self, node_id: &str) -> bool {
        self.nodes.get(node_id).is_some_and(Node::is_ready)
    }

    /// Whether a Ready node has this hostname. A worker knows no nodes, and restores on itself.
    pub(crate) fn has_host(&self, host: &str) -> bool {
        let mut nodes = self.nodes.values();
        self.nodes.is_empty() || nodes.any(|it| it.is_ready() && it.hostname() == host)
    }

    /// Returns the volume with slots that has the name which `copy` needs on its node.
    pub(crate) fn in_the_way(&self, copy: &DataCopy) -> Option<&ClusterVolume> {
        self.named(&copy.volume_name).iter().find(|it| {
            it.node_id == copy.node_id && it.id != copy.id && !it.missing && !it.bindings.is_empty()
        })
    }

    /// Whether a restore could make a volume of `copy` now.
    pub(crate) fn is_usable(&self, copy: &DataCopy) -> bool {
        copy.is_available() && self.in_the_way(copy).is_none()
    }

    fn reach(&self, node_id: &str) -> CopyReach {
        match self.nodes.get(node_id) {
            Some(node) if node.is_ready() => CopyReach::Available,
            Some(_) => CopyReach::Away,
            None => CopyReach::Gone,
        }
    }

    fn describe(&self, volume: &ClusterVolume) -> DataCopy {
        let mut others = self.named(volume.name()).iter();
        let state =
            if volume.bindings.is_empty() && others.any(|used| volume.has_diverged_from(used)) {
                CopyState::Diverged
            } else {
                CopyState::Volume
            };
        let reach = if volume.missing {
            CopyReach::Gone
        } else {
            self.reach(&volume.node_id)
        };
        let details = volume.details.as_ref();
        DataCopy {
            id: volume.id.clone(),
            state: state.into(),
            node_id: volume.node_id.clone(),
            hostname: volume.hostname.clone(),
            name: volume.name().to_owned(),
            local_id: volume.id.clone(),
            reach: reach.into(),
            generation: volume.generation,
            ancestry: Some(volume.ancestry()),
            time: details.and_then(|it| it.last_used_at),
            size_bytes: details.and_then(|it| it.size_bytes),
            ..any_copy(volume)
        }
    }

    /// Describes a volume as a copy of its origin, if nothing has used it since it was made. An
    /// interrupted restore leaves such a volume, and so does `volume revive`.
    fn as_restored(&self, volume: &ClusterVolume) -> Option<DataCopy> {
        let details = volume.details.as_ref()?;
        let origin = details.ancestry.as_ref()?.ancestors.first()?;
        let is_unused = details.last_used_at.is_none() && volume.bindings.is_empty();
        if !is_unused || origin.volume_id == volume.id {
            return None;
        }
        // A copy with this serial number has more than the backup, and only the latest one is promoted.
        let is_from_backup = details.restored_from == origin.volume_id;
        Some(DataCopy {
            state: CopyState::Restored.into(),
            volume_id: origin.volume_id.clone(),
            serial: Some(origin.serial),
            generation: if is_from_backup { 0 } else { u64::MAX },
            ancestry: None,
            ..self.describe(volume)
        })
    }
}

/// Returns what all copies of the volume have in common.
fn any_copy(volume: &ClusterVolume) -> DataCopy {
    DataCopy {
        volume_id: volume.id.clone(),
        volume_name: volume.name().to_owned(),
        created_at: volume.details.as_ref().and_then(|it| it.created_at),
        ..DataCopy::default()
    }
}

fn superseded(volume: &ClusterVolume, listed: &SupersededCopy) -> DataCopy {
    DataCopy {
        id: DataCopy::id_of_superseded(&listed.node_id, &volume.id),
        state: CopyState::Superseded.into(),
        node_id: listed.node_id.clone(),
        hostname: listed.hostname.clone(),
        name: volume.name().to_owned(),
        local_id: volume.id.clone(),
        generation: listed.generation,
        serial: listed.serial,
        time: listed.last_used_at,
        size_bytes: listed.size_bytes,
        ..any_copy(volume)
    }
}

fn standby(volume: &ClusterVolume, listed: &StandbyCopy) -> DataCopy {
    DataCopy {
        id: DataCopy::id_of_standby(&listed.node_id, &volume.id),
        state: CopyState::Standby.into(),
        node_id: listed.node_id.clone(),
        hostname: listed.hostname.clone(),
        generation: volume.generation,
        ..any_copy(volume)
    }
}
