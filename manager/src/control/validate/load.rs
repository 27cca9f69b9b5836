//! How a service may answer its load, and the silence of a node.

use std::time::Duration;

use swarm_proto::v1::{ReplicatedMode, ServiceSpec, SilenceAction, SilencePolicy};

use super::{Invalid, duration};

/// Less, and an election or the change to another manager would stop tasks.
const STOP_AFTER_MIN: Duration = Duration::from_secs(5);

pub(super) fn autoscale(mode: &ReplicatedMode, most: u64) -> Result<(), Invalid> {
    let Some(range) = mode.autoscale else {
        return Ok(());
    };
    duration("scale down delay", range.down_delay.as_ref())?;
    match [1, range.min, mode.replicas.unwrap_or(1), range.max, most].is_sorted() {
        true => Ok(()),
        false => Err(Invalid::argument(format!(
            "invalid replicas {}..{}: the first number must be at least 1, the second from that to {most}, and the replicas between them",
            range.min, range.max
        ))),
    }
}

pub(super) fn silence(policy: &SilencePolicy, spec: &ServiceSpec) -> Result<(), Invalid> {
    let after = duration("time of silence", policy.after.as_ref())?.unwrap_or_default();
    match SilenceAction::try_from(policy.action) {
        Err(_) => Err(Invalid::argument(format!(
            "unknown action {} on silence",
            policy.action
        ))),
        Ok(_) if spec.is_job() => Err(Invalid::argument(
            "the tasks of a job are replaced when their node is down: leave out --on-silence",
        )),
        Ok(SilenceAction::Stop) if after < STOP_AFTER_MIN => Err(Invalid::argument(format!(
            "a task can be stopped after {STOP_AFTER_MIN:?} of silence at the earliest: a node may need as long to find another manager"
        ))),
        Ok(_) => Ok(()),
    }
}
