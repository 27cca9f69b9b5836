//! Parses the policies for restarting and replacing a container.

use swarm_proto::v1::{SilenceAction, SilencePolicy};

use super::units::parse_duration;

/// Splits a restart policy such as "on-failure:3" into its name and its maximum retry count.
/// [`RestartRule::new`](swarm_proto::v1::RestartRule::new) validates both.
pub fn restart_policy(text: &str) -> Result<(&str, i64), String> {
    let (name, count) = text.split_once(':').unwrap_or((text, "0"));
    let count = count.parse().map_err(|_| {
        format!("invalid restart policy format {text:?}: maximum retry count must be a number")
    })?;
    Ok((name, count))
}

/// Parses `--on-silence`: "keep", "replace", "replace:5m" or "stop:30s".
pub fn silence(text: &str) -> Result<SilencePolicy, String> {
    let (action, after) = match text.split_once([':', '=']) {
        None if text == "keep" => (SilenceAction::Keep, None),
        None if text == "replace" => (SilenceAction::Replace, None),
        Some(("replace", after)) => (SilenceAction::Replace, Some(parse_duration(after)?)),
        Some(("stop", after)) => (SilenceAction::Stop, Some(parse_duration(after)?)),
        _ => return Err("the policy must be keep, replace, replace:TIME or stop:TIME".to_owned()),
    };
    Ok(SilencePolicy {
        action: action.into(),
        after: after.and_then(|after| after.try_into().ok()),
    })
}
