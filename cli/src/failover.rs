//! Selects a manager that works, among those of a context.

use std::time::Duration;

use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::{Failure, Result};
use crate::output;
use crate::ssh::{self, Patience};

/// How long a manager has to show that it has a quorum, which is enough for an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a swarmd has to respond at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// What a host can do, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Working,
    WithoutQuorum,
    NoManager,
}

/// Points `target` at the first of its managers that has a quorum, or else at the best one that
/// responds. Says so if that is not the first. Fails if none responds.
pub async fn select(mut target: Target) -> Result<Target> {
    if target.managers.len() < 2 {
        return Ok(target);
    }
    let (mut responding, mut problems) = (Vec::new(), Vec::new());
    for (position, host) in target.managers.iter().enumerate() {
        let is_last_hope = position + 1 == target.managers.len() && responding.is_empty();
        let patience = if is_last_hope {
            Patience::Full
        } else {
            Patience::Brief
        };
        let condition = examine(host, patience).await;
        responding.extend(condition.iter().map(|condition| (*condition, position)));
        problems.push(match condition {
            Ok(Condition::Working) => break,
            Ok(Condition::WithoutQuorum) => format!("{host} has no quorum"),
            Ok(Condition::NoManager) => format!("{host} is not a running manager"),
            Err(failure) => failure.reason(),
        });
    }
    let Some((_, position)) = responding.into_iter().min() else {
        return Err(Failure::Lines(problems));
    };
    let host = target.managers[position].clone();
    if position > 0 {
        output::warn(&format!(
            "Using {host}. {}",
            problems[..position].join("; ")
        ));
    }
    target.host = Some(host);
    Ok(target)
}

/// Logs in to a host, and asks its swarmd. The command reuses the login.
async fn examine(host: &str, patience: Patience) -> Result<Condition> {
    let machine = host.parse()?;
    let login = ssh::log_in(&machine, patience).await;
    login.map_err(|cause| format!("Cannot connect to {host}: {cause}"))?;
    let asking = async {
        let daemon = Daemon::connect(&Target::by_ssh(&machine)).await?;
        let (info, quorum) = tokio::join!(daemon.info(), daemon.check_quorum(QUORUM_TIMEOUT));
        Ok(match (info?.control_available, quorum) {
            (false, _) => Condition::NoManager,
            (true, Err(_)) => Condition::WithoutQuorum,
            (true, Ok(())) => Condition::Working,
        })
    };
    let condition = tokio::time::timeout(RESPONSE_TIMEOUT, asking).await;
    condition.map_err(|_| format!("Cannot connect to {host}: its swarmd does not respond"))?
}
