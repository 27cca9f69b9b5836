//! The ages of standbys, and the finding for one that falls behind.

use std::time::Duration;

use swarm_manager::volumes::{excluding_service, inventory};
use swarm_proto::v1::{ClusterVolume, CopyState, Severity, Standby, StandbyAge, StandbyCopy};
use swarm_restore::Wording;
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::display;
use crate::view::View;

fn is_ready(state: &State, node_id: &str) -> bool {
    state.node(node_id).is_some_and(|node| node.is_ready())
}

/// Returns the standby copy that a restore could promote.
#[must_use]
pub fn newest<'a>(state: &State, volume: &'a ClusterVolume) -> Option<&'a StandbyCopy> {
    if volume.standby_copies.is_empty() || volume.bindings.is_empty() {
        return None;
    }
    let inventory = &inventory::named(state, volume.name());
    let words = Wording {
        inventory,
        now: None,
    };
    let is_usable = |listed: &&StandbyCopy| {
        inventory.copies_named(volume.name()).iter().any(|it| {
            (&it.volume_id, &it.node_id) == (&volume.id, &listed.node_id)
                && it.state() == CopyState::Standby
                && !it.obsolete
                && words.obstacle(it).is_none()
        })
    };
    let usable = volume.valid_standbys().filter(is_usable);
    usable.max_by_key(|it| it.serial)
}

/// Returns the age of the copy that a restore could promote.
fn age(state: &State, volume: &ClusterVolume, now: Duration) -> Option<StandbyAge> {
    let copy = newest(state, volume)?;
    let node = (copy.node_id.as_str(), copy.hostname.as_str());
    Some(describe(state, volume, node, copy.age(now)))
}

/// Describes the volume's standby on the node with this ID and hostname.
pub(crate) fn describe(
    state: &State,
    volume: &ClusterVolume,
    (node_id, hostname): (&str, &str),
    age: Duration,
) -> StandbyAge {
    StandbyAge {
        volume: volume.name().to_owned(),
        node: volume.hostname.clone(),
        standby_node: hostname.to_owned(),
        age_seconds: age.as_secs(),
        pinned_service: state
            .node(node_id)
            .and_then(|node| excluding_service(state, volume, node))
            .map_or_else(String::new, |service| service.name().to_owned()),
    }
}

/// Returns the ages of all standbys, oldest first.
pub(crate) fn ages(view: &View<'_>) -> Vec<StandbyAge> {
    let volumes = view.state.volumes_after("");
    let mut ages = Vec::from_iter(volumes.filter_map(|it| age(view.state, it, view.now)));
    ages.sort_by_key(|it| std::cmp::Reverse(it.age_seconds));
    ages
}

/// Reports the standbys that are not current. That of a lost volume belongs to its node's finding.
pub(super) fn check(view: &View<'_>, found: &mut Findings) {
    let state = view.state;
    let volumes = state.volumes_after("");
    for volume in volumes.filter(|it| !it.missing && is_ready(state, &it.node_id)) {
        let Some(standby) = &volume.standby else {
            continue;
        };
        let (copy, obstacle) = (newest(state, volume), obstacle(state, volume, standby));
        let every = display::format_duration(standby.every());
        let is_behind = match copy {
            Some(copy) => copy.age(view.now) > standby.age_max(),
            None => obstacle.is_some(),
        };
        let text = match copy {
            Some(_) if !is_behind && obstacle.is_none() => continue,
            Some(copy) => format!(
                "its standby on {} is {} old, and the interval is {every}",
                copy.hostname,
                display::format_duration(copy.age(view.now))
            ),
            None => format!("has no standby for its data on {}", volume.hostname),
        };
        let host = state.hostname_of(&standby.node_id);
        let advice = obstacle.unwrap_or_else(|| match copy {
            _ if state.active_move_of(&volume.id).is_some() => "wait for the volume's move".to_owned(),
            Some(copy) if copy.node_id == standby.node_id => format!(
                "a round takes too long: check the disks, the clocks and the network of {} and {host}, or lengthen the interval",
                volume.hostname
            ),
            _ => format!("wait for the first round to {host}, which copies all data"),
        });
        let finding = found.add(Code::StandbyBehind, objects::volume(volume), text, advice);
        if !is_behind {
            found[finding].set_severity(Severity::Note);
        }
    }
}

/// Returns what keeps rounds from succeeding, with the remedy.
fn obstacle(state: &State, volume: &ClusterVolume, standby: &Standby) -> Option<String> {
    if !standby.node_id.is_empty() && !is_ready(state, &standby.node_id) {
        let host = state.hostname_of(&standby.node_id);
        return Some(format!(
            "{host} is down, and no other node can keep the standby of {}; start it, or join another node",
            volume.name()
        ));
    }
    Some(standby.problem.clone()).filter(|it| !it.is_empty())
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;

    use super::*;
    use crate::testing::{NOW, state_with, volume};

    /// Returns the severity and the advice for a standby on h2 with an interval of a minute.
    fn finding(age: Option<u64>, problem: &str) -> Option<(Severity, String)> {
        let mut data = volume("h1");
        data.standby = Some(Standby {
            interval: Duration::from_secs(60).try_into().ok(),
            node_id: "h2".to_owned(),
            problem: problem.to_owned(),
            ..Standby::default()
        });
        data.standby_copies.extend(age.map(|age| StandbyCopy {
            node_id: "h2".to_owned(),
            time: Some(timestamp(NOW - Duration::from_secs(age))),
            ..StandbyCopy::default()
        }));
        let (state, mut found) = (state_with([data]), Findings::default());
        check(&View::new(&state, NOW), &mut found);
        found.finish().pop().map(|it| (it.severity(), it.advice))
    }

    #[test]
    fn a_standby_is_a_warning_when_it_is_old_or_cannot_be_made() {
        let severity = |age, problem| finding(age, problem).map(|it| it.0);
        assert_eq!(severity(Some(150), ""), None);
        assert_eq!(severity(Some(151), ""), Some(Severity::Warning));
        assert_eq!(severity(Some(10), "disk full"), Some(Severity::Note));
        assert_eq!(severity(None, ""), Some(Severity::Note));
        let expected = (Severity::Warning, "disk full".to_owned());
        assert_eq!(finding(None, "disk full"), Some(expected));
    }
}
