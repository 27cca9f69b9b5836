//! Builds the references by which a finding names the objects that it affects.

use swarm_proto::v1::{AffectedObject, ClusterVolume, Network, Node, ObjectKind, Service, Task};
use swarm_store::State;

use crate::display;

fn object(kind: ObjectKind, id: &str, name: impl Into<String>) -> AffectedObject {
    AffectedObject {
        kind: kind.into(),
        id: id.to_owned(),
        name: name.into(),
    }
}

pub(super) fn node(node: &Node) -> AffectedObject {
    object(ObjectKind::Node, &node.id, node.hostname())
}

pub(super) fn service(service: &Service) -> AffectedObject {
    object(ObjectKind::Service, &service.id, service.name())
}

pub(super) fn task(state: &State, task: &Task) -> AffectedObject {
    object(ObjectKind::Task, &task.id, display::task(state, task))
}

pub(super) fn network(network: &Network) -> AffectedObject {
    object(ObjectKind::Network, &network.id, network.name())
}

pub(super) fn volume(volume: &ClusterVolume) -> AffectedObject {
    object(ObjectKind::ClusterVolume, &volume.id, volume.name())
}
