//! The round trips between the managers, and the finding for those that are too long.

use std::time::Duration;

use swarm_proto::v1::ManagerRoundTrip;
use swarm_store::{Member, State};

use super::code::Code;
use super::findings::Findings;
use crate::facts::Facts;

/// The longest round trip to a quorum without a finding: 300 ms, with room for jitter and queues.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

pub(super) const ADVICE: &str = "check the links between the managers for congestion, or place a majority of the managers within 300 ms of each other";

pub(super) fn check(facts: &Facts, found: &mut Findings) {
    if let Some(cause) = excess(&facts.members).filter(|_| facts.outdated.is_empty()) {
        let text = format!("writes are slow because {cause}");
        found.add_general(Code::ManagersDistant, "managers", text, ADVICE);
    }
}

/// Describes the distance to a quorum if it is too long.
pub(super) fn excess(members: &[Member]) -> Option<String> {
    let round_trip = to_quorum(members).filter(|time| *time > ROUND_TRIP_MAX)?;
    Some(format!(
        "the distance to a quorum of managers is a round trip of {} ms",
        round_trip.as_millis()
    ))
}

/// Returns the round trip to the nearest quorum, of which the measuring manager is one member.
pub(super) fn to_quorum(members: &[Member]) -> Option<Duration> {
    let voters = members.iter().filter(|member| member.voter);
    let others = voters.clone().count() / 2;
    let mut round_trips: Vec<Duration> = voters.filter_map(measured).collect();
    round_trips.sort_unstable();
    round_trips.get(others.checked_sub(1)?).copied()
}

pub(super) fn round_trips(state: &State, facts: &Facts) -> Vec<ManagerRoundTrip> {
    let known = facts.members.iter().filter_map(|member| {
        Some(ManagerRoundTrip {
            micros: micros(measured(member)?),
            node_id: member.node_id.to_string(),
            hostname: state.hostname_of(&member.node_id).to_owned(),
        })
    });
    known.collect()
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn measured(member: &Member) -> Option<Duration> {
    member.round_trip.filter(|_| member.reachable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_distance_to_the_nearest_quorum_counts() {
        let with = |second: Option<u64>| {
            excess(&[None, second, Some(900)].map(|millis| Member {
                raft_id: 1,
                node_id: "n1".into(),
                addr: String::new(),
                voter: true,
                reachable: true,
                round_trip: millis.map(Duration::from_millis),
            }))
        };
        assert_eq!(with(Some(330)), None);
        assert!(with(Some(700)).unwrap().ends_with("700 ms"));
        assert!(with(None).unwrap().ends_with("900 ms"));
        assert_eq!(excess(&[]), None);
    }
}
