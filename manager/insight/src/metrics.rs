//! Cluster-wide metrics for Prometheus, from the replicated state and the health model. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::task_state;
use swarm_proto::v1::{NodeState, ObjectKind, Severity, VolumeScope};
use swarm_proto::volume_state::VolumeState;
use swarm_store::State;

use crate::report::{Code, Facts, report, standbys, volume_state};
use crate::service_health::service_health;
use crate::view::View;

/// Cluster-wide counts, which are the same on every manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// Number of nodes in each state, such as "ready".
    pub nodes: BTreeMap<&'static str, u64>,
    /// Number of tasks in each state, such as "running".
    pub tasks: BTreeMap<&'static str, u64>,
    /// Number of objects of each kind, such as "service".
    pub objects: BTreeMap<&'static str, u64>,
    /// Number of tasks for which no node is suitable.
    pub waiting: u64,
    /// Desired and running task counts, by service name.
    pub services: BTreeMap<String, [u64; 2]>,
    /// Used and total address counts, by network name.
    pub networks: BTreeMap<String, [u64; 2]>,
    /// Number of copies of volumes and their measured size in bytes, by scope and state.
    pub volumes: BTreeMap<[&'static str; 2], [u64; 2]>,
    /// The age in seconds of each standby, by the volume's name and the hostname of its node.
    pub standbys: BTreeMap<[String; 2], u64>,
    /// Number of active moves of volumes.
    pub volume_moves: u64,
    /// The Unix time of the last backup of the "state", and the oldest such time of the "volumes".
    pub backups: BTreeMap<&'static str, u64>,
    /// When each ACME certificate of a route expires, in seconds since the Unix epoch, by host name.
    pub certificates: BTreeMap<String, u64>,
    /// Number of findings of the health model, by code and severity.
    pub findings: BTreeMap<[&'static str; 2], u64>,
}

/// Computes the counts from `state` and the nodes' reports.
#[must_use]
pub fn cluster(state: &State, now: Duration, facts: &Facts) -> Cluster {
    let view = View::new(state, now);
    let mut counted = Cluster::default();
    for word in ["ready", "down"] {
        counted.nodes.insert(word, 0);
    }
    for node in state.nodes() {
        let word = match node.status.as_ref().map(|status| status.state()) {
            Some(NodeState::Ready) => "ready",
            Some(NodeState::Down) => "down",
            Some(NodeState::Disconnected) => "disconnected",
            _ => "unknown",
        };
        *counted.nodes.entry(word).or_default() += 1;
    }
    for task in state.tasks() {
        *counted
            .tasks
            .entry(task_state::name(task.state()))
            .or_default() += 1;
        let reason = task.reason();
        let waits = reason.is_some_and(|reason| reason.code == NO_SUITABLE_NODE);
        counted.waiting += u64::from(waits && task.node_id.is_empty());
    }
    for kind in [
        ObjectKind::Service,
        ObjectKind::Network,
        ObjectKind::Secret,
        ObjectKind::Config,
    ] {
        counted
            .objects
            .insert(kind.word(), state.objects_of(kind).count() as u64);
    }
    for service in state.services() {
        let health = service_health(&view, service);
        let counts = [health.wanted as u64, health.running as u64];
        counted.services.insert(service.name().to_owned(), counts);
    }
    for network in state.networks().filter(|network| !network.removing) {
        let (used, all) = state.address_usage(&network.id);
        let number = |count: u128| u64::try_from(count).unwrap_or(u64::MAX);
        counted
            .networks
            .insert(network.name().to_owned(), [number(used), number(all)]);
    }
    counted.volumes = volumes(state);
    let ages = standbys::ages(&view).into_iter();
    counted.standbys = ages
        .map(|it| ([it.volume, it.node], it.age_seconds))
        .collect();
    let ordered = swarm_manager::certificates::schedule(state).into_keys();
    counted.certificates.extend(ordered.filter_map(|host| {
        let end = state.certificate_of(host)?.issued.as_ref()?.not_after?;
        Some((host.to_owned(), end.seconds.try_into().ok()?))
    }));
    counted.volume_moves = state.volume_moves().filter(|one| one.is_active()).count() as u64;
    let last = ["state", "volumes"]
        .into_iter()
        .zip(crate::report::last_backups(state));
    counted.backups.extend(
        last.filter_map(|(kind, record)| Some((kind, record?.time?.seconds.try_into().ok()?))),
    );
    counted.findings = findings(&view, facts);
    counted
}

fn findings(view: &View<'_>, facts: &Facts) -> BTreeMap<[&'static str; 2], u64> {
    let labels = |code: Code, severity| match severity {
        Severity::Note => [code.as_str(), "note"],
        Severity::Warning => [code.as_str(), "warning"],
        Severity::Error => [code.as_str(), "error"],
    };
    // Start the usual series of each code at zero, so that it exists before the first finding.
    let usual = Code::ALL
        .iter()
        .map(|code| (labels(*code, code.severity()), 0));
    let mut counts: BTreeMap<_, u64> = usual.collect();
    for finding in report(view, facts).findings {
        if let Some(code) = Code::of(&finding) {
            *counts.entry(labels(code, finding.severity())).or_default() += 1;
        }
    }
    counts
}

fn volumes(state: &State) -> BTreeMap<[&'static str; 2], [u64; 2]> {
    // Start every series at zero, so that it does not vanish with its last volume.
    let mut totals = BTreeMap::new();
    for scope in VolumeScope::ALL {
        totals.extend(VolumeState::ALL.map(|state| ([scope.word(), state.word()], [0_u64; 2])));
    }
    for volume in state.volumes_after("") {
        let size = volume
            .details
            .as_ref()
            .and_then(|details| details.size_bytes);
        let superseded = volume.superseded.iter();
        let superseded = superseded.map(|copy| (VolumeState::Superseded, copy.size_bytes));
        let standbys = volume.standby_copies.iter();
        let standbys = standbys.map(|copy| (VolumeState::Standby, Some(copy.size_bytes)));
        for (state, size) in superseded
            .chain(standbys)
            .chain([(volume_state(state, volume), size)])
        {
            let [count, bytes] = totals
                .entry([volume.scope().word(), state.word()])
                .or_default();
            *count += 1;
            *bytes = bytes.saturating_add(size.unwrap_or(0));
        }
    }
    totals
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::SupersededCopy;

    use super::*;
    use crate::testing::{NOW, state_with, volume};

    #[test]
    fn every_copy_of_a_volume_is_counted_with_its_size() {
        let mut data = volume("h1");
        data.details.get_or_insert_default().size_bytes = Some(7);
        data.superseded.push(SupersededCopy {
            size_bytes: Some(5),
            ..SupersededCopy::default()
        });
        let volumes = cluster(&state_with([data]), NOW, &Facts::default()).volumes;
        assert_eq!(volumes[&["local", "unused"]], [1, 7]);
        assert_eq!(volumes[&["local", "superseded"]], [1, 5]);
        assert_eq!(volumes[&["shared", "missing"]], [0, 0]);
    }
}
