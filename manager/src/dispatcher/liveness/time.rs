//! The clock and the timeouts for node heartbeats.

use std::time::{Duration, Instant};

use swarm_proto::bug_injection::{self, Bug};
use swarm_proto::defaults::{HEARTBEAT, SESSION_PROBE_INTERVAL, SESSION_PROBE_TIMEOUT};
use swarm_proto::liveness::grace;
use swarm_proto::time::span;
use swarm_store::State;

use crate::timing::REGISTRATION_TIME;

/// Returns the cluster's heartbeat period.
#[must_use]
pub fn heartbeat_period(state: &State) -> Duration {
    let spec = state.cluster().and_then(|cluster| cluster.spec.as_ref());
    let period = span(
        spec.and_then(|spec| spec.heartbeat_period.as_ref()),
        HEARTBEAT,
    );
    // Periods below this range cause false alarms; periods above it detect failures too late.
    period.clamp(Duration::from_millis(50), Duration::from_secs(3600))
}

/// Returns the current time on the clock that is used for heartbeat timeouts.
pub(super) fn now() -> Instant {
    if Bug::LeaseByWallClock.enabled() {
        bug_injection::by_wall_clock()
    } else {
        Instant::now()
    }
}

/// Returns the extra time before a node is marked Down if its manager is also unreachable. It lets
/// the agent notice the failure and register with another manager, and allows for the last reported
/// heartbeat being up to one period old.
pub(super) fn failover_grace(period: Duration) -> Duration {
    let noticed = SESSION_PROBE_INTERVAL + SESSION_PROBE_TIMEOUT;
    (noticed + REGISTRATION_TIME).saturating_sub(grace(period) - period)
}
