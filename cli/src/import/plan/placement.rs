//! Tells the scheduler on which node each slot starts.

use std::collections::BTreeMap;

use swarm_proto::v1::{PublishMode, ServiceSpec};

use crate::import::batch::{Batch, Service};
use crate::import::mounts;
use crate::import::snapshot::Snapshot;
use crate::import::source::STEERED_MAX;
use crate::stack::SLOT_NODES;

/// Labels each service with the nodes of its slots: those of their volumes, or else those where they
/// last ran.
pub fn add(snapshot: &Snapshot, batch: &mut Batch) {
    let mut services = std::mem::take(&mut batch.services);
    for service in &mut services {
        let mut nodes = where_they_ran(snapshot, service, batch);
        nodes.append(&mut service.volume_nodes);
        if !nodes.is_empty() {
            let entries = Vec::from_iter(nodes.iter().map(|(slot, id)| format!("{slot}={id}")));
            let labels = &mut service.spec.annotations.get_or_insert_default().labels;
            labels.insert(SLOT_NODES.to_owned(), entries.join(","));
        }
    }
    batch.services = services;
}

/// Returns our node for each slot that no volume ties. Reports the slots that cannot start there,
/// if they take anything from their hosts.
fn where_they_ran(
    snapshot: &Snapshot,
    service: &Service,
    batch: &mut Batch,
) -> BTreeMap<u64, String> {
    let (source, mut nodes) = (&service.source, BTreeMap::new());
    let (name, binds) = (source.name(), mounts::binds(source));
    let bind = binds.iter().max_by_key(|(_, writes)| writes);
    let tie = match bind {
        Some((path, _)) => Some(format!("binds {path}")),
        None => uses_address(&service.spec).then(|| "is reached at its host's address".to_owned()),
    };
    for (_, slot, home) in source.numbered_slots() {
        let Some(home) = home.filter(|_| !service.volume_nodes.contains_key(&slot)) else {
            continue;
        };
        let host = snapshot.host(home);
        let (node, is_listed) = (
            host.map_or(home, |it| it.docker.hostname()),
            nodes.len() < STEERED_MAX,
        );
        let ours = host.filter(|it| it.is_matched() && is_listed);
        nodes.extend(ours.map(|it| (slot, it.node.id.clone())));
        let (Some(tie), 1..) = (&tie, source.replicas()) else {
            continue;
        };
        if !is_listed {
            batch.warn(format!(
                "service {name} {tie}, but only its first {STEERED_MAX} slots start where they ran"
            ));
        } else if ours.is_none_or(|it| !it.takes_tasks_here()) {
            let text = format!("service {name} {tie} and ran on {node}, which takes no tasks here");
            if host.is_some() && bind.is_some_and(|(_, writes)| *writes) {
                batch.refuse(format!("{text}: make that node ready and active, or move the task and its files in Docker first"))
            } else {
                batch.warn(format!("{text}, so it starts elsewhere"))
            }
        }
    }
    nodes
}

/// Whether the service has host-mode ports or host networking.
fn uses_address(spec: &ServiceSpec) -> bool {
    let mut ports = spec.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let mut networks = spec.task.iter().flat_map(|task| &task.networks);
    ports.any(|it| it.publish_mode() == PublishMode::Host) || networks.any(|it| it.target == "host")
}
