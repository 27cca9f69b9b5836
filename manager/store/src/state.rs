//! The replicated cluster state as a single immutable value.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use swarm_proto::settings::NetworkNames;
use swarm_proto::v1::ObjectKind;
use swarm_proto::{DataCopyId, KINDS, NetworkId, NodeId, ServiceId, TaskId, VolumeId};

use crate::allocator::{Ipam, Slot};
use crate::objects::{AnyObject, Event, Objects, Table};
use crate::ports::Ports;

/// The replicated state after one log entry. Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The cluster's feature level, which only a transaction raises.
    pub(crate) level: u32,
    pub(crate) objects: Objects,
    // The fields below are derived from the objects.
    pub(crate) names: OrdMap<ObjectKind, OrdMap<String, String>>,
    pub(crate) tasks_by_service: OrdMap<ServiceId, OrdSet<TaskId>>,
    pub(crate) one_offs_by_service: OrdMap<ServiceId, OrdSet<TaskId>>,
    pub(crate) tasks_by_node: OrdMap<NodeId, OrdSet<TaskId>>,
    pub(crate) tasks_by_network: OrdMap<NetworkId, OrdSet<TaskId>>,
    pub(crate) services_by_network: OrdMap<NetworkId, OrdSet<ServiceId>>,
    pub(crate) volumes_by_name: OrdMap<String, OrdSet<VolumeId>>,
    pub(crate) volumes_by_node: OrdMap<NodeId, OrdSet<VolumeId>>,
    /// By the nodes of their superseded copies.
    pub(crate) volumes_by_superseded: OrdMap<NodeId, OrdSet<VolumeId>>,
    pub(crate) volumes_by_standby: OrdMap<NodeId, OrdSet<VolumeId>>,
    pub(crate) copies_by_name: OrdMap<String, OrdSet<DataCopyId>>,
    pub(crate) copies_by_node: OrdMap<NodeId, OrdSet<DataCopyId>>,
    /// By the service names of their bindings.
    pub(crate) volumes_by_service: OrdMap<String, OrdSet<VolumeId>>,
    pub(crate) ports: Ports,
    /// The ID of the ingress network.
    pub(crate) ingress: Option<NetworkId>,
    pub(crate) ipam: Ipam,
}

/// The result of an applied transaction.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The state after the transaction.
    pub state: State,
    /// The changes, in the order in which they were applied.
    pub events: Vec<Event>,
}

impl NetworkNames for State {
    fn network_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.network(id).map_or(id, |network| network.name())
    }
}

impl State {
    /// Returns the index of the last applied log entry.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the highest Raft term in which a transaction was proposed.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the state after a log entry at `index` that changes no object.
    #[must_use]
    pub fn at_index(&self, index: u64) -> Self {
        let mut next = self.clone();
        next.index = next.index.max(index);
        next
    }

    /// Returns all objects, ordered by kind so that each follows the objects that it refers to.
    pub fn objects(&self) -> impl Iterator<Item = AnyObject> + Send + '_ {
        KINDS.iter().flat_map(|kind| self.objects_of(*kind))
    }

    /// Returns all objects of one kind in ID order.
    pub fn objects_of(&self, kind: ObjectKind) -> impl Iterator<Item = AnyObject> + Send + '_ {
        self.objects.of_kind(kind)
    }

    /// Returns a view with only the objects for which `is_seen` is true. The view is read-only:
    /// transactions must not be applied to it.
    #[must_use]
    pub fn only(&self, is_seen: impl Fn(&AnyObject) -> bool) -> Self {
        let mut seen = self.clone();
        for hidden in self.objects().filter(|object| !is_seen(object)) {
            seen.objects.remove(&hidden);
        }
        seen
    }

    /// Returns the number of objects.
    #[must_use]
    pub fn count(&self) -> usize {
        self.objects.len()
    }

    /// Returns one event for each object that differs from `before`, in no particular order. The
    /// cost grows with the differences, because shared structure is skipped.
    #[must_use]
    pub fn changes_since(&self, before: &Self) -> Vec<Event> {
        self.objects.changes_since(&before.objects)
    }

    /// Inserts an object from a snapshot. Fails if its ID is already present.
    pub(crate) fn insert_restored<K: Table>(&mut self, object: Arc<K>) -> Result<(), String> {
        let all = K::all_mut(&mut self.objects);
        match all.insert(K::Id::from(object.id()), object) {
            None => Ok(()),
            Some(_) => Err("the snapshot contains an object twice".to_owned()),
        }
    }

    /// Restores one reference to a replica slot's static address from a snapshot. The service and
    /// each non-terminal task in the slot hold one reference.
    pub(crate) fn restore_slot_address(
        &mut self,
        network: &str,
        address: &str,
        slot: Slot<&str>,
    ) -> Result<(), String> {
        let held = self.ipam.hold(network, address, slot).map(drop);
        held.ok_or_else(|| format!("{address} of service {} is not free", slot.0))
    }

    /// Marks an address as allocated while its owner is being restored from a snapshot.
    pub(crate) fn restore_address(
        &mut self,
        kind: &str,
        id: &str,
        network: &str,
        address: &str,
    ) -> Result<(), String> {
        if self.ipam.restore_address(network, address) {
            Ok(())
        } else {
            Err(format!("{address} of {kind} {id} is not free"))
        }
    }
}
