//! Parses `--restart`.

/// Splits a restart policy such as "on-failure:3" into its name and its maximum retry count.
/// [`RestartRule::new`](swarm_proto::v1::RestartRule::new) validates both.
pub fn restart_policy(text: &str) -> Result<(&str, i64), String> {
    let (name, count) = text.split_once(':').unwrap_or((text, "0"));
    let count = count.parse().map_err(|_| {
        format!("invalid restart policy format {text:?}: maximum retry count must be a number")
    })?;
    Ok((name, count))
}
