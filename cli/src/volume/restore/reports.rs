//! Waits until the nodes have reported their volumes.
//!
//! A node is Ready before its first report, and may have newer data than any backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_docker_api::engine::volume::{Volume, VolumeList};
use swarm_proto::restores::original_name;
use swarm_proto::v1::{ClusterVolume, DataCopy, Node, ObjectKind, SupersededCopy};

use crate::daemon::Daemon;
use crate::engine::ApiRequest;
use crate::failure::Result;
use crate::level::ClusterLevel;
use crate::volume::inventory;
use crate::volume::locations::Locations;
use crate::{output, retry};

/// How long to wait. A node that is too old may never report, and a disputed copy gets no record.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until each volume with one of these names on a Ready node has a confirmed record.
pub(super) async fn wait(daemon: &Daemon, names: &BTreeSet<&str>) -> Result {
    let info = daemon.info().await?;
    if !info.control_available {
        return Ok(());
    }
    ClusterLevel::checked(&info)?;
    let Some(engines) = daemon.engine().whole_cluster() else {
        output::warn(
            "WARNING: over TLS, the volumes of a node that has just joined may be overlooked",
        );
        return Ok(());
    };
    let pending = async || {
        let listed: VolumeList = engines.fetch(ApiRequest::get(&["volumes"])).await?;
        let known = Locations::fetch(daemon, "").await?;
        let epoch = daemon.cluster().await?.epoch;
        // A superseded copy has no record of its own, and a missing one has no data.
        let active = listed.volumes.iter().filter(|it| !is_inactive(it));
        let unreported = unreported(active.map(|it| it.name.as_str()), &known, epoch);
        let mut unreported = Vec::from_iter(unreported.chain(unnumbered(&known)));
        let copies = inventory::unlisted_copies(daemon, Default::default()).await?;
        let superseded = listed
            .volumes
            .iter()
            .filter(|it| has_state(it, "superseded"));
        unreported.extend(unreported_copies(
            superseded.map(|it| it.name.as_str()),
            &known,
            &copies,
        ));
        let unreported = unreported.into_iter().filter(|it| names.contains(it));
        let lines = unreported.map(|name| format!("a node has not reported its volume {name}"));
        Ok(Vec::from_iter(
            lines.chain(listed.warnings.iter().flatten().cloned()),
        ))
    };
    let kinds = [
        ObjectKind::ClusterVolume,
        ObjectKind::Node,
        ObjectKind::DataCopy,
    ];
    let follow = retry::across_failover(async || daemon.follow(&kinds, true, &pending).await);
    if let Ok(followed) = tokio::time::timeout(TIMEOUT, follow).await {
        return followed;
    }
    for line in pending().await? {
        output::warn(&format!(
            "WARNING: {line}; that data is kept, but not considered"
        ));
    }
    Ok(())
}

fn is_inactive(volume: &Volume) -> bool {
    has_state(volume, "superseded") || has_state(volume, "missing")
}

fn has_state(volume: &Volume, wanted: &str) -> bool {
    let state = volume.status.as_ref().and_then(|it| it.get("State"));
    state.is_some_and(|it| it == wanted)
}

/// Returns the names of the volumes of which the nodes list more superseded copies than the managers know.
fn unreported_copies<'a>(
    listed: impl Iterator<Item = &'a str>,
    known: &Locations,
    unlisted: &[DataCopy],
) -> Vec<&'a str> {
    let is_ready = |id: &String| known.nodes.get(id).is_some_and(Node::is_ready);
    let mut counts = count(listed);
    counts.retain(|name, count| {
        let recorded = known
            .named(name)
            .flat_map(|it| &it.superseded)
            .map(|it| &it.node_id);
        let others = unlisted
            .iter()
            .filter(|it| it.name == *name)
            .map(|it| &it.node_id);
        recorded.chain(others).filter(|id| is_ready(id)).count() < *count
    });
    counts
        .into_keys()
        .map(|name| original_name(name).unwrap_or(name))
        .collect()
}

/// Counts the nodes that list each name. One that is not unique has the prefix "HOST/".
fn count<'a>(listed: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for name in listed.filter_map(|it| it.rsplit('/').next()) {
        *counts.entry(name).or_default() += 1;
    }
    counts
}

/// Returns the names of the lost volumes with a superseded copy whose age its node has yet to report.
fn unnumbered(known: &Locations) -> impl Iterator<Item = &str> {
    let is_awaited = move |copy: &SupersededCopy| {
        let node = known.nodes.get(&copy.node_id);
        copy.serial.is_none() && node.is_some_and(|it| it.is_ready() && !it.is_too_old())
    };
    let lost = known
        .volumes
        .iter()
        .filter(|it| known.problem(it).is_some());
    lost.filter(move |it| it.superseded.iter().any(is_awaited))
        .map(ClusterVolume::name)
}

/// Returns the names that more nodes list than have reported.
fn unreported<'a>(
    listed: impl Iterator<Item = &'a str>,
    known: &Locations,
    epoch: u64,
) -> impl Iterator<Item = &'a str> {
    let mut counts = count(listed);
    counts.retain(|name, count| {
        let records = known.named(name);
        let confirmed = records.filter(|it| it.epoch == epoch && known.problem(it).is_none());
        confirmed.count() < *count
    });
    counts.into_keys()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::inventory::tests::{inventory, volume};

    /// h1 and h2 are Ready, and h3 is down.
    fn cluster(hosts: &[&str]) -> Locations {
        Locations {
            volumes: hosts.iter().map(|host| volume("db", host)).collect(),
            nodes: inventory(Vec::new()).nodes,
            ..Locations::default()
        }
    }

    #[test]
    fn a_renamed_copy_is_awaited_under_the_name_of_its_volume() {
        let on = |host: &str| DataCopy {
            name: "db.superseded-1".to_owned(),
            node_id: format!("id-{host}"),
            ..DataCopy::default()
        };
        let awaited =
            |copy| unreported_copies(["db.superseded-1"].into_iter(), &cluster(&[]), &[copy]);
        assert_eq!(awaited(on("h3")), ["db"]);
        assert!(awaited(on("h2")).is_empty());
    }

    #[test]
    fn each_listed_copy_needs_a_confirmed_record_on_a_ready_node() {
        let known = cluster(&["h2", "h3"]);
        let waits =
            |listed: &[&str], epoch| unreported(listed.iter().copied(), &known, epoch).eq(["db"]);
        assert!(!waits(&["db"], 0));
        assert!(waits(&["db"], 1) && waits(&["h1/db", "h2/db"], 0));
    }
}
