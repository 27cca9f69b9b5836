//! `swarm upgrade`: from node to node, and back if one is not well.
//!
//! A node that is left alone in its trial goes back by itself, so this command may end at any time, and be run again.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use swarm_proto::level;
use swarm_proto::v1::{
    BeginTrialRequest, BuildChunk, BuildStatus, CheckNetworksRequest, EndTrialRequest,
    GetTaskRequest, Hop, HopState, Node, NodeRole, NodeSpec, NodeState, ProbeRequest, TaskState,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use crate::daemon::{Daemon, chunks};
use crate::failure::{Failure, Result};
use crate::output::human::parse_duration;
use crate::{node, output};

/// Between two probes. A node that restarts cannot be watched.
const LOOK: Duration = Duration::from_millis(200);
/// For one call to a node: a build may hang.
const CALL_MAX: Duration = Duration::from_secs(15);
/// For swarmd to stop and start again with a build that is known to work.
const RESTART_MAX: Duration = Duration::from_secs(60);

/// Replace swarmd on all nodes, one after the other, while containers run; goes back if a node is not well with it
#[derive(clap::Args, Debug)]
pub struct Upgrade {
    /// The new swarmd
    #[arg(long)]
    binary: PathBuf,
    /// Only check the swarm, and that the binary runs on every node
    #[arg(long)]
    dry_run: bool,
    /// How long a node may take to be well with it (ns|us|ms|s|m|h)
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,
    /// How long it must then stay well (ns|us|ms|s|m|h)
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    monitor: Duration,
    /// Only these nodes (default: all)
    nodes: Vec<String>,
}

fn text(failure: impl Into<Failure>) -> String {
    match failure.into() {
        Failure::Daemon(status) => status.message().to_owned(),
        other => other.text().unwrap_or_default(),
    }
}

fn is_ready(node: &Node) -> bool {
    node.status
        .iter()
        .any(|status| status.state() == NodeState::Ready)
}

/// One worker, the managers with the leader last, then the other workers.
fn in_order(mut nodes: Vec<Node>) -> Vec<Node> {
    let canary = nodes
        .iter()
        .find(|node| node.role() == NodeRole::Worker)
        .map(|node| node.id.clone());
    nodes.sort_by_key(|node| {
        (
            Some(&node.id) != canary.as_ref(),
            node.role() == NodeRole::Worker,
            node.manager_status.iter().any(|status| status.leader),
        )
    });
    nodes
}

/// The nodes that are asked for. They must be ready, and so must all managers: one of them is away at a time.
async fn chosen(daemon: &Daemon, named: &[String]) -> Result<Vec<Node>> {
    let mut ids = Vec::new();
    for reference in named {
        ids.push(node::get(daemon, reference).await?.id);
    }
    let is_chosen = |node: &Node| ids.is_empty() || ids.contains(&node.id);
    let all = daemon.nodes(Default::default()).await?;
    for node in all
        .iter()
        .filter(|node| is_chosen(node) || node.role() == NodeRole::Manager)
    {
        let name = node.hostname();
        if !is_ready(node) {
            return Err(format!(
                "{name} is not ready: bring it back or remove it; a worker can be left out by \
                 naming the others"
            )
            .into());
        }
        if node
            .description
            .iter()
            .any(|known| known.feature_level < level::OPERATIONS)
        {
            return Err(format!(
                "the swarmd of {name} is too old for this command: replace it there, and restart \
                 it"
            )
            .into());
        }
    }
    Ok(in_order(all.into_iter().filter(is_chosen).collect()))
}

pub async fn run(flags: Upgrade, daemon: &Daemon) -> Result {
    let file = Bytes::from(
        std::fs::read(&flags.binary)
            .map_err(|error| format!("cannot read {}: {error}", flags.binary.display()))?,
    );
    let build = hex::encode(Sha256::digest(&file));
    // A person without the right is told at once.
    daemon.upgrade().probe(ProbeRequest::default()).await?;
    let nodes = chosen(daemon, &flags.nodes).await?;
    let rollout = Rollout {
        daemon,
        own: daemon.info().await?.node_id,

        flags,
    };
    let mut due = Vec::new();
    for node in &nodes {
        let staged = rollout.stage(node, &build, &file).await;
        let before = staged.map_err(|failure| {
            Failure::Lines(vec![
                format!("{}: {}", node.hostname(), text(failure)),
                "Nothing was changed.".to_owned(),
            ])
        })?;
        output::line(&format!(
            "{}: {}",
            node.hostname(),
            if before == build {
                "has it already"
            } else {
                "checked"
            }
        ))?;
        due.extend((before != build).then_some((node, before)));
    }
    if rollout.flags.dry_run {
        return Ok(());
    }
    for (at, (node, _)) in due.iter().enumerate() {
        if let Err(failure) = rollout.replace(node, &build).await {
            output::warn(&format!("{}: {}", node.hostname(), text(failure)));
            return rollout.go_back(&due[..=at]).await;
        }
        output::line(&format!("{}: upgraded", node.hostname()))?;
    }
    output::line(&format!(
        "Build {} runs on {} of the swarm's nodes.",
        output::short(&build),
        if rollout.flags.nodes.is_empty() {
            "all"
        } else {
            "these"
        }
    ))
}

/// What is wrong with the networks, on all nodes.
async fn broken_hops(daemon: &Daemon) -> Result<Vec<Hop>> {
    let checked = daemon
        .insight()
        .check_networks(CheckNetworksRequest::default())
        .await?
        .into_inner();
    Ok(checked
        .paths
        .into_iter()
        .flat_map(|path| path.hops)
        .filter(|hop| hop.state() == HopState::Broken)
        .collect())
}

/// Tries until it succeeds or the time is over. The error is the last one.
async fn until<T>(within: Duration, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let last = RefCell::new(Failure::from("it does not answer"));
    let attempts = async {
        loop {
            match timeout(CALL_MAX, attempt()).await {
                Ok(Ok(done)) => return done,
                Ok(Err(failure)) => drop(last.replace(failure)),
                Err(_) => {}
            }
            sleep(LOOK).await;
        }
    };
    let done = timeout(within, attempts).await;
    done.map_err(|_| last.into_inner())
}

/// A call after which the node restarts, so that its answer may be lost. Only a refusal is an error.
async fn restarting(
    call: impl Future<Output = std::result::Result<Response<BuildStatus>, Status>>,
) -> Result {
    match timeout(CALL_MAX, call).await {
        Ok(Err(status))
            if matches!(
                status.code(),
                Code::FailedPrecondition | Code::InvalidArgument
            ) =>
        {
            Err(status.into())
        }
        _ => Ok(()),
    }
}

struct Rollout<'a> {
    daemon: &'a Daemon,
    /// ID of the node that is spoken to.
    own: String,
    flags: Upgrade,
}

impl Rollout<'_> {
    /// The node that is spoken to answers for itself, also while its manager does not run.
    fn address(&self, node: &Node) -> String {
        if node.id == self.own {
            String::new()
        } else {
            node.id.clone()
        }
    }

    fn trial_time(&self) -> Duration {
        self.flags.timeout.saturating_add(self.flags.monitor)
    }

    async fn probe(&self, node: &Node) -> Result<BuildStatus> {
        Ok(self
            .daemon
            .upgrade()
            .probe(ProbeRequest {
                node_id: self.address(node),
            })
            .await?
            .into_inner())
    }

    /// Waits until the node answers, and is in no trial. It need not be well: another build may be the cure.
    async fn at_rest(&self, node: &Node, within: Duration) -> Result<BuildStatus> {
        until(within, async || {
            Some(self.probe(node).await?)
                .filter(|status| !status.on_trial)
                .ok_or("a build is on trial there".into())
        })
        .await
    }

    async fn takes_part(&self, node: &Node, status: &BuildStatus) -> Result {
        match status.troubles.first() {
            Some(trouble) => Err(trouble.as_str().into()),
            None if is_ready(&node::get(self.daemon, &node.id).await?) => Ok(()),
            None => Err("it is down".into()),
        }
    }

    /// Returns the build that runs there.
    async fn stage(&self, node: &Node, build: &str, file: &Bytes) -> Result<String> {
        let before = self.at_rest(node, RESTART_MAX).await?.build;
        if before != build {
            let first = BuildChunk {
                node_id: self.address(node),
                build: build.to_owned(),
                ..BuildChunk::default()
            };
            let rest = chunks(file).map(|data| BuildChunk {
                data,
                ..BuildChunk::default()
            });
            self.daemon
                .upgrade()
                .stage(tokio_stream::iter([first].into_iter().chain(rest)))
                .await?;
        }
        Ok(before)
    }

    /// For so long the node keeps its tasks, also if it is down.
    async fn excuse(&self, node: &Node, time: Option<Duration>) -> Result {
        let excused_until = time
            .and_then(|time| SystemTime::now().checked_add(time))
            .map(Into::into);
        let changed = |old: &NodeSpec| {
            Ok(Some(NodeSpec {
                excused_until,
                ..old.clone()
            }))
        };
        until(CALL_MAX, async || {
            node::change(self.daemon, &node.id, changed).await.map(drop)
        })
        .await
    }

    /// Tries a build on a node. Afterwards the node runs that, or after an error the one before.
    async fn replace(&self, node: &Node, build: &str) -> Result {
        let before = self.at_rest(node, RESTART_MAX).await?;
        if before.build == build {
            return Ok(());
        }
        // No build is blamed for these.
        let broken = until(CALL_MAX, async || broken_hops(self.daemon).await).await?;
        let within = self.trial_time().saturating_add(CALL_MAX);
        self.excuse(node, Some(within.saturating_add(RESTART_MAX)))
            .await?;
        let tried = async {
            let begin = BeginTrialRequest {
                node_id: self.address(node),
                build: build.to_owned(),
                within: within.try_into().ok(),
            };
            restarting(self.daemon.upgrade().begin_trial(begin)).await?;
            let verdict = self.judge(node, &before, &broken).await;
            let end = EndTrialRequest {
                node_id: self.address(node),
                keep: verdict.is_ok(),
            };
            verdict.and(restarting(self.daemon.upgrade().end_trial(end)).await)
        };
        let tried = tried.await;
        let after = self
            .at_rest(node, within.saturating_add(RESTART_MAX))
            .await?;
        until(RESTART_MAX, async || {
            self.takes_part(node, &self.probe(node).await?).await
        })
        .await?;
        self.excuse(node, None).await?;
        tried?;
        if after.build == build {
            Ok(())
        } else {
            Err(format!("the build was not kept: {}", after.last_trial).into())
        }
    }

    /// Whether the node becomes well with the build on trial, and stays so.
    async fn judge(&self, node: &Node, before: &BuildStatus, broken: &[Hop]) -> Result {
        let well_since = RefCell::new(None);
        let last = until(self.trial_time(), async || {
            let since = well_since.take();
            let now = self.probe(node).await.map_err(|_| "it does not answer")?;
            if now.start == before.start {
                return Err("it has not restarted".into());
            }
            if now.on_trial {
                self.is_well(node, before, &now, broken).await?;
                if well_since
                    .borrow_mut()
                    .insert(since.unwrap_or_else(Instant::now))
                    .elapsed()
                    < self.flags.monitor
                {
                    return Err("it has not stayed well for long enough".into());
                }
            }
            Ok(now)
        });
        let why = match last.await {
            Ok(now) if now.on_trial => return Ok(()),
            Ok(now) => now.last_trial,
            Err(failure) => text(failure),
        };
        Err(format!(
            "the build fails its probe: {why}; what it wrote is in the log of swarmd there"
        )
        .into())
    }

    async fn is_well(
        &self,
        node: &Node,
        before: &BuildStatus,
        now: &BuildStatus,
        broken: &[Hop],
    ) -> Result {
        self.takes_part(node, now).await?;
        for id in before.running.iter().filter(|id| !now.running.contains(id)) {
            // It may have done its work, somebody may have wanted its end, or it may have been failing before.
            if let Ok(task) = self
                .daemon
                .control()
                .get_task(GetTaskRequest { r#ref: id.clone() })
                .await
                && !matches!(
                    task.get_ref().state(),
                    TaskState::Complete | TaskState::Shutdown
                )
                && task.get_ref().restarts == 0
            {
                return Err(format!("task {id} does not run any more").into());
            }
        }
        let is_new = |hop: &Hop| {
            !broken.iter().any(|old| {
                (old.kind, &old.node, &old.peer_id) == (hop.kind, &hop.node, &hop.peer_id)
            })
        };
        match broken_hops(self.daemon).await?.into_iter().find(is_new) {
            Some(hop) => Err(format!("on {}: {}", hop.node, hop.text).into()),
            None => Ok(()),
        }
    }

    /// Gives nodes the builds that they had, the last one first. Always an error, which says how it has ended.
    async fn go_back(&self, done: &[(&Node, String)]) -> Result {
        let mut left = Vec::new();
        for (at, (node, before)) in done.iter().enumerate().rev() {
            let Err(failure) = self.replace(node, before).await else {
                output::warn(&format!("{}: runs the build from before", node.hostname()));
                continue;
            };
            output::warn(&format!("{}: {}", node.hostname(), text(failure)));
            left.push(node.hostname());
            // Another manager must not go while this one may be missing.
            if node.role() == NodeRole::Manager {
                left.extend(done[..at].iter().map(|(node, _)| node.hostname()));
                break;
            }
        }
        Err(match left.is_empty() {
            true => "The upgrade has failed, and is rolled back.".into(),
            false => format!(
                "The upgrade has failed. These nodes may still have the new build: {}",
                left.join(" ")
            )
            .into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::ManagerStatus;

    use super::*;

    #[test]
    fn one_worker_goes_first_and_the_leader_is_the_last_manager() {
        let nodes = [
            ("leader", Some(true)),
            ("w1", None),
            ("w2", None),
            ("follower", Some(false)),
        ]
        .map(|(id, leads)| Node {
            id: id.to_owned(),
            role: leads.map_or(NodeRole::Worker, |_| NodeRole::Manager).into(),
            manager_status: leads.map(|leader| ManagerStatus {
                leader,
                ..ManagerStatus::default()
            }),
            ..Node::default()
        });
        let order: Vec<String> = in_order(nodes.into())
            .into_iter()
            .map(|node| node.id)
            .collect();
        assert_eq!(order, ["w1", "follower", "leader", "w2"]);
    }
}
