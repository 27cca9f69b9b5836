//! The health model: one pure function from the cluster's state and the nodes' reports to findings.
//!
//! A finding is one root cause, with a stable [`Code`], a severity, the affected objects and a next
//! step. `swarm status`, `why`, `service ls`, the dashboard and the metrics all show these findings.
//!
//! The checks run from causes to effects: managers, nodes, networks and volumes first, services
//! last. A replica that is unhealthy because of an earlier finding is added to that finding, so that
//! one cause is reported once.

mod advice;
mod assets;
mod attribution;
mod backups;
mod certificates;
mod code;
mod copies;
mod disks;
mod distance;
mod encryption;
mod failover;
mod findings;
mod hosts;
mod jobs;
mod kills;
mod managers;
mod mounts;
mod networks;
mod nodes;
mod notifications;
mod objects;
mod paths;
mod pressure;
mod restores;
mod routes;
mod services;
pub mod standbys;
#[cfg(test)]
mod tests;
mod unused_data;
mod updates;
mod volumes;

use swarm_proto::v1::{Finding, Report};

pub use self::assets::certificate_host;
pub(crate) use self::backups::last_backups;
pub use self::code::Code;
use self::findings::Findings;
pub(crate) use self::services::logs_needed;
pub(crate) use self::volumes::state_of as volume_state;
pub use crate::facts::{Facts, HostFacts, Hosts};
use crate::view::View;

/// Builds the status report, except for the slow simulation of node failures, which the caller adds.
#[must_use]
pub fn report(view: &View<'_>, facts: &Facts) -> Report {
    let state = view.state;
    let mut found = Findings::default();
    nodes::check_upgrades(view, facts, &mut found);
    managers::check(state, facts, &mut found);
    distance::check(facts, &mut found);
    // No agent can have a session with the managers until `swarm recover` has finished.
    if !state.is_gathering() {
        nodes::check(state, facts, &mut found);
        copies::check(state, facts, &mut found);
        hosts::check(state, facts, &mut found);
        paths::check(state, facts, &mut found);
    }
    certificates::check(view, facts, &mut found);
    assets::check(view, &mut found);
    networks::check(state, &mut found);
    encryption::check(state, &mut found);
    volumes::check(state, &mut found);
    unused_data::check(view, &mut found);
    let running = services::check(view, facts, &mut found);
    mounts::check(state, &mut found);
    failover::check(state, &mut found);
    kills::check(view, &mut found);
    routes::check(view, facts, &mut found);
    backups::check(state, &mut found);
    restores::check(state, facts, &mut found);
    standbys::check(view, &mut found);
    notifications::check(state, &mut found);
    let [last_backup, oldest_volume_backup] = last_backups(state);

    let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let managers = state.nodes().filter(|node| node.manager_status.is_some());
    let leader = facts.leader.as_ref().filter(|_| facts.outdated.is_empty());
    Report {
        findings: found.finish(),
        worker_round_trips: facts.worker_round_trips(state),
        managers: number(managers.count()),
        nodes: number(state.nodes().count()),
        services: number(state.services().count()),
        tasks_running: number(running),
        leader: leader.map_or_else(String::new, |id| state.hostname_of(id).to_owned()),
        outdated: facts.outdated.clone(),
        manager_round_trips: distance::round_trips(state, facts),
        quorum_round_trip_micros: distance::to_quorum(&facts.members).map_or(0, distance::micros),
        last_backup,
        oldest_volume_backup,
        standbys: standbys::ages(view),
        ..Report::default()
    }
}

/// Whether a finding affects the object with this ID.
pub(crate) fn affects(finding: &Finding, id: &str) -> bool {
    finding.affected.iter().any(|object| object.id == id)
}
