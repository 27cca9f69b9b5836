//! Test fixture: volumes on a few nodes, and their backups and copies.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use swarm_proto::v1::{
    ClaimedSlot, Cluster, ClusterVolume, CopyState, DataCopy, Node, NodeDescription, NodeState,
    NodeStatus, SlotClaim, StandbyCopy, VolumeBinding, VolumeDetails,
};

use crate::Inventory;

/// h1 and h2 are Ready, h3 is down, and all other hosts are gone.
#[derive(Default)]
pub struct Known {
    pub volumes: Vec<ClusterVolume>,
    pub nodes: BTreeMap<String, Node>,
    pub stored: Vec<DataCopy>,
    pub removed_services: BTreeSet<String>,
}

impl Known {
    /// Each of `hosts` has a volume "db", which is bound to the slot db.1.
    pub fn on(hosts: &[&str]) -> Self {
        let states = [NodeState::Ready, NodeState::Ready, NodeState::Down];
        let nodes = (1..).zip(states).map(|(number, state)| Node {
            id: format!("id-h{number}"),
            description: Some(NodeDescription {
                hostname: format!("h{number}"),
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus {
                state: state.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        });
        Self {
            volumes: hosts.iter().map(|host| volume(host)).collect(),
            nodes: nodes.map(|node| (node.id.clone(), node)).collect(),
            ..Self::default()
        }
    }

    /// Gives the first volume a standby.
    pub fn with_standby(mut self, host: &str, serial: u64) -> Self {
        self.volumes[0].epoch = restored().epoch;
        self.volumes[0].standby_copies.push(StandbyCopy {
            node_id: format!("id-{host}"),
            hostname: host.to_owned(),
            serial,
            time: at(1000 + serial),
            ..StandbyCopy::default()
        });
        self
    }

    pub fn inventory(&self) -> Inventory {
        Inventory::new(
            restored(),
            self.nodes.clone(),
            self.volumes.clone(),
            self.stored.clone(),
            self.removed_services.clone(),
        )
    }
}

pub fn at(seconds: u64) -> Option<Timestamp> {
    Some(Timestamp {
        seconds: seconds.try_into().unwrap(),
        nanos: 0,
    })
}

pub fn slot(slot: u64) -> ClaimedSlot {
    let service_name = "db".to_owned();
    ClaimedSlot { service_name, slot }
}

fn volume(host: &str) -> ClusterVolume {
    ClusterVolume {
        id: format!("db-{host}"),
        node_id: format!("id-{host}"),
        hostname: host.to_owned(),
        details: Some(VolumeDetails {
            name: "db".to_owned(),
            last_used_at: at(1),
            ..VolumeDetails::default()
        }),
        bindings: vec![VolumeBinding::from(slot(1))],
        ..ClusterVolume::default()
    }
}

/// A cluster that was restored from the state at index 10.
pub fn restored() -> Cluster {
    Cluster {
        epoch: 100,
        earlier_epochs: Cluster::default().epochs_until(10),
        ..Cluster::default()
    }
}

/// The backup of "db" on `host`, as an earlier release wrote it.
pub fn legacy(host: &str) -> DataCopy {
    DataCopy {
        state: CopyState::Backup.into(),
        volume_name: "db".to_owned(),
        volume_id: format!("db-{host}"),
        hostname: host.to_owned(),
        name: host.to_owned(),
        time: at(1),
        ..DataCopy::default()
    }
}

/// The backup of the volume that slot `number` of "db" used at `index`, before the restore.
pub fn claiming(host: &str, number: u64, index: u64) -> DataCopy {
    DataCopy {
        name: format!("{host}@{index}"),
        serial: Some(index),
        claim: Some(SlotClaim {
            slots: vec![slot(number)],
            as_of: Some(Cluster::default().point(index)),
            ..SlotClaim::default()
        }),
        ..legacy(host)
    }
}

/// A standby of the volume on `of` that `host` has renamed.
pub fn set_aside(host: &str, of: &str, serial: u64) -> DataCopy {
    DataCopy {
        id: format!("aside-{host}"),
        state: CopyState::Standby.into(),
        node_id: format!("id-{host}"),
        hostname: host.to_owned(),
        name: "db.superseded-0".to_owned(),
        local_id: "renewed".to_owned(),
        time: at(1000 + serial),
        ..claiming(of, 1, serial)
    }
}
