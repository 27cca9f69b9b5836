//! Records what a node reports about standbys, and tells it which copies it may end. Pure.

use std::collections::BTreeMap;

use prost::Message as _;
use swarm_proto::v1::{
    ClusterVolume, Node, StandbyCopy, StandbyReport, StandbyReportResponse, StoreAction,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::State;
use tonic::Status;

use super::plan::needs;
use crate::moves::phases::{ENDPOINT_MAX, MESSAGE_MAX};
use crate::volumes::copy::is_valid_time;
use crate::volumes::record;

/// Maximum number of standby copies in one record.
const COPIES_MAX: usize = 16;

/// Returns the transactions for the report of `node`, and the response.
///
/// # Errors
/// Fails if the endpoint is too large.
pub(crate) fn decide(
    state: &State,
    node: &Node,
    report: &StandbyReport,
) -> Result<(Vec<Vec<StoreAction>>, StandbyReportResponse), Status> {
    if report
        .endpoint
        .iter()
        .any(|it| it.encoded_len() > ENDPOINT_MAX)
    {
        return Err(Status::invalid_argument(format!(
            "the node's addresses exceed the limit of {ENDPOINT_MAX} bytes"
        )));
    }
    let mut response = StandbyReportResponse::default();
    let mut copies = BTreeMap::new();
    for held in &report.copies {
        let (id, reported) = (
            volume_id(&held.identity),
            held.copy.clone().unwrap_or_default(),
        );
        let copy = StandbyCopy {
            node_id: node.id.clone(),
            hostname: node.hostname().to_owned(),
            time: reported.time.filter(is_valid_time),
            unconfirmed: false,
            ..reported
        };
        match state.volume(&id) {
            None => response.unknown.push(id),
            Some(volume) if !needs(state, volume, &copy) => response.obsolete.push(id),
            Some(_) => drop(copies.insert(id, copy)),
        }
    }
    let concerned = state
        .volumes_on_node(&node.id)
        .filter(|it| it.standby.is_some())
        .chain(state.volumes_with_standby_on(&node.id))
        .chain(copies.keys().filter_map(|id| state.volume(id)));
    let concerned = BTreeMap::from_iter(concerned.map(|it| (&it.id, it)));
    // A group's copies change together, so that a promotion finds them at one instant.
    let mut groups = BTreeMap::<&str, Vec<StoreAction>>::new();
    for known in concerned.into_values() {
        let mut volume = ClusterVolume::clone(known);
        list_copy(&mut volume, node, copies.get(&known.id));
        if let Some(standby) = volume.standby.as_mut().filter(|it| !it.node_id.is_empty()) {
            if standby.node_id == node.id {
                standby.endpoint.clone_from(&report.endpoint);
            } else if known.node_id == node.id {
                let problem = report.problems.get(&standby.group).into_iter();
                standby.problem = problem
                    .flat_map(|it| it.chars())
                    .take(MESSAGE_MAX)
                    .collect();
            }
        }
        let group = known.standby.as_ref().map_or(&known.id, |it| &it.group);
        groups
            .entry(group)
            .or_default()
            .extend(record::save(state, volume));
    }
    Ok((groups.into_values().collect(), response))
}

/// Makes the record's entry for `node` say what that has reported.
fn list_copy(volume: &mut ClusterVolume, node: &Node, reported: Option<&StandbyCopy>) {
    let copies = &mut volume.standby_copies;
    copies.retain(|it| it.node_id != node.id);
    copies.extend(reported.filter(|_| copies.len() < COPIES_MAX).cloned());
    copies.sort_by(|a, b| a.node_id.cmp(&b.node_id));
}
