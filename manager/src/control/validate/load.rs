//! Validates a service's autoscaling range and its policy for unreachable nodes (`--on-silence`).

use std::time::Duration;

use swarm_proto::v1::{ReplicatedMode, ServiceSpec, SilenceAction, SilencePolicy};
use swarm_proto::validate::{Invalid, duration};

/// Minimum delay of `--on-silence stop`, after which a disconnected node stops its tasks. With a
/// shorter delay, an ordinary leader election or reconnect would stop them.
const STOP_AFTER_MIN: Duration = Duration::from_secs(5);

pub(super) fn autoscale(mode: &ReplicatedMode, most: u64) -> Result<(), Invalid> {
    let Some(range) = mode.autoscale else {
        return Ok(());
    };
    duration("scale down delay", range.down_delay.as_ref())?;
    if [1, range.min, mode.replicas.unwrap_or(1), range.max, most].is_sorted() {
        Ok(())
    } else {
        Err(Invalid::argument(format!(
            "invalid replicas {}..{}: the minimum must be at least 1, the maximum between the minimum and {most}, and the replica count within the range",
            range.min, range.max
        )))
    }
}

pub(super) fn silence(policy: &SilencePolicy, spec: &ServiceSpec) -> Result<(), Invalid> {
    let after = duration("--on-silence delay", policy.after.as_ref())?.unwrap_or_default();
    match SilenceAction::try_from(policy.action) {
        Err(_) => Err(Invalid::argument(format!(
            "unknown --on-silence action {}",
            policy.action
        ))),
        Ok(_) if spec.is_job() => Err(Invalid::argument(
            "a job's tasks are always replaced when their node is down: omit --on-silence",
        )),
        Ok(SilenceAction::Stop) if after < STOP_AFTER_MIN => Err(Invalid::argument(format!(
            "the delay of --on-silence stop must be at least {STOP_AFTER_MIN:?}: a node may need that long to reconnect to another manager"
        ))),
        Ok(_) => Ok(()),
    }
}
