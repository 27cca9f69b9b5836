//! Selects a manager that works, among those of a context.

use std::time::Duration;

use swarm_proto::v1::InfoResponse;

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
    /// It belongs to another cluster than the context does, and is never used.
    Foreign,
}

/// Points `target` at the first of its managers that has a quorum, or else at the best one that
/// responds. Says so if that is not the first. Fails if none responds, apart from those that
/// belong to another cluster.
pub async fn select(mut target: Target) -> Result<Target> {
    if target.managers.len() < 2 {
        check_first(&target).await?;
        return Ok(target);
    }
    let mut foreign = None;
    let (mut responding, mut problems) = (Vec::new(), Vec::new());
    for (position, host) in target.managers.iter().enumerate() {
        let is_last_hope = position + 1 == target.managers.len() && responding.is_empty();
        let patience = if is_last_hope {
            Patience::Full
        } else {
            Patience::Brief
        };
        let condition = examine(host, patience, &target).await;
        let usable = condition.iter().filter(|it| **it != Condition::Foreign);
        responding.extend(usable.map(|condition| (*condition, position)));
        problems.push(match condition {
            Ok(Condition::Working) => break,
            Ok(Condition::WithoutQuorum) => format!("{host} has no quorum"),
            Ok(Condition::NoManager) => format!("{host} is not a running manager"),
            Ok(Condition::Foreign) => {
                foreign.get_or_insert(host);
                foreign_cause(host)
            }
            Err(failure) => failure.reason(),
        });
    }
    let Some((_, position)) = responding.into_iter().min() else {
        problems.extend(foreign.map(|host| foreign_remedy(host)));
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
    target.is_stand_in = position > 0;
    Ok(target)
}

/// Fails if the first manager of the context belongs to another cluster. The command reuses the
/// login, and reports by itself if the host cannot be reached.
pub async fn check_first(target: &Target) -> Result {
    let (Some(host), Some(_)) = (target.remote(), &target.cluster_id) else {
        return Ok(());
    };
    let info = async { Daemon::connect(target).await?.info().await };
    match (info.await, target.managers.get(1)) {
        (Ok(info), _) if is_foreign(&info, target) => Err(Failure::Lines(vec![
            foreign_cause(host),
            foreign_remedy(host),
        ])),
        (Err(_), Some(next)) => {
            output::warn(&format!(
                "This command concerns the connected node, so it uses only {host}. To select another node, pass `-H {next}`."
            ));
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Returns whether a host is in another cluster than the context. A host in no cluster is not:
/// `init`, `join` and `restore` expect one.
fn is_foreign(info: &InfoResponse, target: &Target) -> bool {
    let expected = target.cluster_id.as_ref();
    !info.cluster_id.is_empty() && expected.is_some_and(|id| *id != info.cluster_id)
}

fn foreign_cause(host: &str) -> String {
    format!("{host} now belongs to another cluster than this context")
}

fn foreign_remedy(host: &str) -> String {
    format!(
        "To use that cluster, pass `-H {host}`, or replace the context with `swarm context create NAME {host}`. Otherwise, name a manager of the context's cluster in the same way."
    )
}

/// Logs in to a host, and asks its swarmd. The command reuses the login.
async fn examine(host: &str, patience: Patience, target: &Target) -> Result<Condition> {
    let machine = host.parse()?;
    let login = ssh::log_in(&machine, patience).await;
    login.map_err(|cause| format!("Cannot connect to {host}: {cause}"))?;
    let asking = async {
        let daemon = Daemon::connect(&Target::by_ssh(&machine)).await?;
        let (info, quorum) = tokio::join!(daemon.info(), daemon.check_quorum(QUORUM_TIMEOUT));
        let info = info?;
        if is_foreign(&info, target) {
            return Ok(Condition::Foreign);
        }
        Ok(match (info.control_available, quorum) {
            (false, _) => Condition::NoManager,
            (true, Err(_)) => Condition::WithoutQuorum,
            (true, Ok(())) => Condition::Working,
        })
    };
    let condition = tokio::time::timeout(RESPONSE_TIMEOUT, asking).await;
    condition.map_err(|_| format!("Cannot connect to {host}: its swarmd does not respond"))?
}
