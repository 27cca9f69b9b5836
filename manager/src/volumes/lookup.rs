//! Resolves the names and IDs by which users refer to volumes.
//!
//! A node is matched against the records, not only against the cluster's members. A volume
//! therefore stays addressable after its node is removed, or joins again under the same hostname.

use swarm_proto::directories::record_name;
use swarm_proto::v1::{ClusterVolume, ObjectKind, VolumeRef};
use swarm_store::{ResolveError, State};
use tonic::Status;

use super::record;

/// Maximum number of candidates in an error message.
const CANDIDATES_MAX: usize = 10;

/// Returns the volumes that match, in ID order. An empty `reference` or `node` matches all.
pub(crate) fn matching<'a>(
    state: &'a State,
    reference: &str,
    node: &str,
) -> Result<Vec<&'a ClusterVolume>, Status> {
    let mut found: Vec<_> = match state.volume(reference) {
        Some(volume) => vec![volume],
        None => state
            .volumes_named(&record_name(reference.to_owned()))
            .collect(),
    };
    if found.is_empty() {
        let later = state.volumes_after(reference);
        found.extend(later.take_while(|volume| volume.id.starts_with(reference)));
    }
    on_node(state, found.into_iter().map(|one| &**one).collect(), node)
}

/// Keeps the volumes on the node with this hostname, ID or ID prefix. An empty `node` keeps all.
pub(super) fn on_node<'a>(
    state: &State,
    mut volumes: Vec<&'a ClusterVolume>,
    node: &str,
) -> Result<Vec<&'a ClusterVolume>, Status> {
    if node.is_empty() {
        return Ok(volumes);
    }
    let is_on =
        |volume: &ClusterVolume| volume.node_id == node || record::hostname(state, volume) == node;
    let member = state.resolve(ObjectKind::Node, node);
    if let Err(unknown @ ResolveError::NotFound { .. }) = &member
        && !state.volumes_after("").any(|volume| is_on(volume))
    {
        return Err(Status::not_found(unknown.to_string()));
    }
    volumes.retain(|volume| is_on(volume) || member.as_ref() == Ok(&volume.node_id));
    Ok(volumes)
}

/// Returns the one volume that `wanted` identifies. If one hostname has had several volumes of the
/// name, returns the one for which `is_preferred` is true. `node_option` is the command-line option
/// that an error suggests for giving the node.
pub(crate) fn resolve<'a>(
    state: &'a State,
    wanted: &VolumeRef,
    node_option: &str,
    is_preferred: impl Fn(&ClusterVolume) -> bool,
) -> Result<&'a ClusterVolume, Status> {
    let (name, node) = (&wanted.r#ref, &wanted.node);
    if name.is_empty() {
        return Err(Status::invalid_argument("the volume's name is missing"));
    }
    let found = matching(state, name, node)?;
    let Some(first) = found.first() else {
        return Err(Status::not_found(if node.is_empty() {
            format!("volume {name} not found")
        } else {
            format!("volume {name} not found on node {node}")
        }));
    };
    let place = |volume: &'a ClusterVolume| (volume.name(), record::hostname(state, volume));
    let is_one_place = found.iter().all(|other| place(other) == place(first));
    let preferred: Vec<_> = found.iter().filter(|one| is_preferred(one)).collect();
    match (&found[..], &preferred[..]) {
        ([only], _) => Ok(only),
        (_, [only]) if is_one_place => Ok(only),
        _ => Err(Status::invalid_argument(format!(
            "volume {name} is ambiguous: choose one with {node_option}, or by its ID ({})",
            candidates(state, &found)
        ))),
    }
}

/// Lists volumes for a user to choose from: "ID on h1, ID on h2".
pub(super) fn candidates(state: &State, volumes: &[&ClusterVolume]) -> String {
    let shown = volumes.iter().take(CANDIDATES_MAX);
    let mut parts: Vec<String> = shown
        .map(|volume| format!("{} on {}", volume.id, record::hostname(state, volume)))
        .collect();
    if volumes.len() > CANDIDATES_MAX {
        parts.push(format!("and {} more", volumes.len() - CANDIDATES_MAX));
    }
    parts.join(", ")
}
