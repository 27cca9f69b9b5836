//! `swarm upgrade`: replaces swarmd node by node, and rolls back if a node fails its health check.
//!
//! Each node first runs the new build (swarmd binary) for a trial period, and reverts to the old
//! one unless the CLI confirms the new one in time. This command can therefore be interrupted at
//! any point and run again.

mod behaviour;
mod builds;
mod plan;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::json;
use swarm_proto::level::Gate;
use swarm_proto::liveness::allowance_of;
use swarm_proto::v1::{
    BeginTrialRequest, BuildChunk, BuildStatus, CheckNetworksRequest, EndTrialRequest,
    GetTaskRequest, Hop, HopState, Node, NodeRole, NodeSpec, ProbeRequest, Task, TaskState,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use self::builds::{Binary, Source};
use crate::daemon::{Daemon, chunks};
use crate::failure::{Failure, Result};
use crate::output::DryRunFormat;
use crate::output::human::parse_duration;
use crate::{node, output};

/// Interval for polling a node's status. A watch stream would break when the node restarts.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout on a LAN of one request to a node, since a faulty swarmd binary may hang.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The allowances for distance that a health check needs: two for each of its relayed requests.
const ALLOWANCES: u32 = 4;
/// Time allowed for swarmd to restart with a binary that is known to work.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the leader to raise the cluster's feature level after the last trial.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(30);

/// Upgrade swarmd node by node without stopping containers, and roll back if a node fails its
/// health check
#[derive(clap::Args, Debug)]
pub struct Upgrade {
    #[command(flatten)]
    source: Source,
    /// Only check that the swarm is ready and that the binary runs on every node, and list the
    /// services that will behave differently
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    /// Maximum time for a node to become healthy with the new binary (ns|us|ms|s|m|h)
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,
    /// Duration after each node upgrade to monitor for failure (ns|us|ms|s|m|h)
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    monitor: Duration,
    /// Nodes to upgrade (default all)
    nodes: Vec<String>,
}

/// Returns the nodes to upgrade, in upgrade order. Fails unless these nodes and all managers are
/// ready, because restarting a manager temporarily removes one Raft voter.
async fn select_nodes(daemon: &Daemon, all: &[Node], named: &[String]) -> Result<Vec<Node>> {
    let mut ids = Vec::new();
    for reference in named {
        ids.push(node::get(daemon, reference).await?.id);
    }
    let is_chosen = |node: &Node| ids.is_empty() || ids.contains(&node.id);
    for node in all
        .iter()
        .filter(|node| is_chosen(node) || node.role() == NodeRole::Manager)
    {
        let name = node.hostname();
        if !node.is_ready() {
            return Err(format!(
                "{name} is not ready: restart or remove the node; to skip a worker, list the \
                 other nodes as arguments"
            )
            .into());
        }
    }
    let mut chosen: Vec<Node> = all.iter().filter(|it| is_chosen(it)).cloned().collect();
    plan::sort(&mut chosen, |node| node);
    Ok(chosen)
}

/// Prints the services that will behave differently, each with the setting that prevents it.
async fn show_changes(daemon: &Daemon, is_json: bool) -> Result {
    let (mut services, all_tasks) = tokio::try_join!(
        daemon.services(Default::default()),
        daemon.tasks(Default::default()),
    )?;
    services.sort_by(|one, other| one.name().cmp(other.name()));
    let mut tasks = BTreeMap::<String, Vec<Task>>::new();
    for task in all_tasks {
        tasks.entry(task.service_id.clone()).or_default().push(task);
    }
    let mut changes = Vec::new();
    for service in &services {
        let own = tasks.remove(&service.id).unwrap_or_default();
        changes.extend(behaviour::changes(service, &own));
    }
    if is_json {
        return changes
            .iter()
            .try_for_each(|it| output::json(&it.as_json()));
    }
    if !changes.is_empty() {
        let release = env!("CARGO_PKG_VERSION");
        output::line(&format!(
            "Once all managers run {release}, these services will behave differently:"
        ))?;
    }
    output::lines(changes.iter().map(|it| format!("  {}", it.text())))
}

pub async fn run(flags: Upgrade, daemon: &Daemon) -> Result {
    let (info, all) = tokio::try_join!(daemon.info(), daemon.nodes(Default::default()))?;
    // Fail early if the user lacks the permission. `plan::check` explains a node without this API.
    if !all
        .iter()
        .any(|it| it.id == info.node_id && it.is_too_old())
    {
        daemon.upgrade().probe(ProbeRequest::default()).await?;
    }
    let nodes = select_nodes(daemon, &all, &flags.nodes).await?;
    let unchanged = |cause| Failure::Lines(vec![cause, "Nothing was changed.".to_owned()]);
    let (title, builds) = flags.source.load(&nodes).await.map_err(unchanged)?;
    let is_json = flags.format.is_json(flags.dry_run);
    if !Gate::DataRule.is_open(info.feature_level) {
        show_changes(daemon, is_json).await?;
    }
    let targets: Vec<_> = nodes.iter().zip(builds.iter().map(|it| it.level)).collect();
    plan::check(&all, &targets, info.feature_level)
        .map_err(|refusal| unchanged(refusal.to_string()))?;
    let rollout = Rollout {
        daemon,
        local_node_id: info.node_id,
        initial_level: info.feature_level,
        distance: Cell::default(),
        flags,
    };
    rollout.update_distance().await;
    let mut pending = Vec::new();
    for (node, build) in nodes.iter().zip(&builds) {
        let staged = rollout.stage(node, &build.swarmd).await;
        let before = staged
            .map_err(|failure| unchanged(format!("{}: {}", node.hostname(), failure.reason())))?;
        let (name, is_current) = (node.hostname(), before == build.swarmd.digest);
        output::line(&if is_json {
            json!({"Node": name, "UpToDate": is_current}).to_string()
        } else if is_current {
            format!("{name}: already up to date")
        } else {
            format!("{name}: checked")
        })?;
        pending.extend((!is_current).then_some((node, build, before)));
    }
    if rollout.flags.dry_run {
        return Ok(());
    }
    // The first or the last node may be up to date, and another must then take its place.
    plan::sort(&mut pending, |(node, ..)| node);
    let mut begun = Vec::new();
    for (node, build, before) in pending {
        begun.push((node, before));
        if let Err(failure) = rollout
            .replace(node, &build.swarmd.digest, build.shim.as_ref())
            .await
        {
            let cause = format!("{}: {}", node.hostname(), failure.reason());
            if rollout.has_level_risen().await {
                return Err(Failure::Lines(vec![
                    cause,
                    "The upgrade cannot go back, because all managers run the new release and the cluster's feature level has risen. Fix the cause, and run the command again.".to_owned(),
                ]));
            }
            output::warn(&cause);
            return rollout.roll_back(&begun).await;
        }
        output::line(&format!("{}: upgraded", node.hostname()))?;
    }
    if let Some(level) = plan::level_afterwards(&all, &targets)
        && level > rollout.initial_level
    {
        rollout.wait_for_level(level).await?;
    }
    output::line(&format!(
        "{title} runs on {} of the swarm's nodes.",
        if rollout.flags.nodes.is_empty() {
            "all"
        } else {
            "these"
        }
    ))
}

/// Runs `swarm network check` on all nodes and returns the hops (network path segments) that fail.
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

struct Rollout<'a> {
    daemon: &'a Daemon,
    /// ID of the node that the CLI is connected to.
    local_node_id: String,
    /// The cluster's feature level when the command began.
    initial_level: u32,
    /// The time that the cluster's distances add to a request or a health check.
    distance: Cell<Duration>,
    flags: Upgrade,
}

impl Rollout<'_> {
    /// Returns the `node_id` to put in a request for `node`. For the node that the CLI is connected
    /// to, the ID is empty: the request is then handled locally, which works without a manager.
    fn address(&self, node: &Node) -> String {
        if node.id == self.local_node_id {
            String::new()
        } else {
            node.id.clone()
        }
    }

    /// Follows paths that have become slower. The distance never shrinks, because a node that has
    /// just restarted has no measurements.
    async fn update_distance(&self) {
        if let Ok(Ok(info)) = timeout(self.request_timeout(), self.daemon.info()).await {
            let measured = allowance_of(info.cluster_allowance_ms) * ALLOWANCES;
            self.distance.set(self.distance.get().max(measured));
        }
    }

    fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + self.distance.get()
    }

    /// Returns the time for a node to pass the health checks before and after `--monitor`.
    fn trial_time(&self) -> Duration {
        let on_a_lan = self.flags.timeout.saturating_add(self.flags.monitor);
        on_a_lan.saturating_add(self.distance.get() * 2)
    }

    /// Retries `attempt` until it succeeds. Fails with the last error once `within` has passed.
    async fn retry_within<T>(
        &self,
        within: Duration,
        attempt: impl AsyncFn() -> Result<T>,
    ) -> Result<T> {
        let last = RefCell::new(Failure::from("the node did not respond"));
        let attempts = async {
            loop {
                match timeout(self.request_timeout(), attempt()).await {
                    Ok(Ok(done)) => return done,
                    Ok(Err(failure)) => drop(last.replace(failure)),
                    Err(_) => {}
                }
                sleep(PROBE_INTERVAL).await;
            }
        };
        let done = timeout(within, attempts).await;
        done.map_err(|_| last.into_inner())
    }

    /// Fetches the cluster's feature level. Fails while the connected manager is starting.
    async fn cluster_level(&self) -> Result<u32> {
        match self.daemon.info().await?.feature_level {
            0 => Err("the manager is not ready".into()),
            level => Ok(level),
        }
    }

    /// Returns whether the previous builds can no longer manage the cluster. If that is unknown,
    /// a rollback is tried, which a manager refuses if it is too late.
    async fn has_level_risen(&self) -> bool {
        let level = self.retry_within(self.request_timeout(), async || self.cluster_level().await);
        level.await.is_ok_and(|level| level > self.initial_level)
    }

    /// Waits until the cluster has `level`, so that it does not refuse the user's next command.
    async fn wait_for_level(&self, level: u32) -> Result {
        let raised = self.retry_within(LEVEL_TIMEOUT + self.distance.get(), async || {
            match self.cluster_level().await? {
                current if current < level => Err(format!("it is still {current}").into()),
                _ => Ok(()),
            }
        });
        raised.await.map_err(|failure| {
            format!(
                "The nodes are upgraded, but the cluster's feature level has not risen to {level}: {}; see `swarm status`",
                failure.reason()
            )
            .into()
        })
    }

    /// Sends a request that restarts the node. The response may be lost, so only an explicit
    /// rejection counts as an error.
    async fn request_restart(
        &self,
        call: impl Future<Output = std::result::Result<Response<BuildStatus>, Status>>,
    ) -> Result {
        match timeout(self.request_timeout(), call).await {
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

    /// Waits until the node responds and has no upgrade in progress. The node need not be healthy,
    /// because the upgrade may be meant to fix it.
    async fn wait_until_idle(&self, node: &Node, within: Duration) -> Result<BuildStatus> {
        self.retry_within(within, async || {
            Some(self.probe(node).await?)
                .filter(|status| !status.on_trial)
                .ok_or("another upgrade is in progress on the node".into())
        })
        .await
    }

    async fn check_ready(&self, node: &Node, status: &BuildStatus) -> Result {
        match status.troubles.first() {
            Some(trouble) => Err(trouble.as_str().into()),
            None if node::get(self.daemon, &node.id).await?.is_ready() => Ok(()),
            None => Err("the node is down".into()),
        }
    }

    /// Uploads the new swarmd binary to the node. Returns the digest of the binary it runs now.
    async fn stage(&self, node: &Node, swarmd: &Binary) -> Result<String> {
        let before = self.wait_until_idle(node, RESTART_TIMEOUT).await?.build;
        if before != swarmd.digest {
            self.upload(node, swarmd).await?;
        }
        Ok(before)
    }

    async fn upload(&self, node: &Node, binary: &Binary) -> Result {
        let first = BuildChunk {
            node_id: self.address(node),
            build: binary.digest.clone(),
            ..BuildChunk::default()
        };
        let rest = chunks(&binary.contents).map(|data| BuildChunk {
            data,
            ..BuildChunk::default()
        });
        let chunks = tokio_stream::iter([first].into_iter().chain(rest));
        self.daemon.upgrade().stage(chunks).await?;
        Ok(())
    }

    /// Uploads the small shim to a node on trial, because the previous build may not accept it. A
    /// failure is only a warning: swarmd then runs the shims from its own binary.
    async fn upload_shim(&self, node: &Node, shim: &Binary) {
        let reason = match timeout(self.request_timeout(), self.upload(node, shim)).await {
            Ok(Ok(())) => return,
            Ok(Err(failure)) => failure.reason(),
            Err(_) => "the upload timed out".to_owned(),
        };
        output::warn(&format!(
            "{}: swarm-shim was not installed, so each container needs more memory: {reason}",
            node.hostname()
        ));
    }

    /// Sets a grace period of length `time`, during which the node's tasks are not rescheduled even
    /// if the node is down. `None` ends the grace period.
    async fn set_grace_period(&self, node: &Node, time: Option<Duration>) -> Result {
        let excused_until = time
            .and_then(|time| SystemTime::now().checked_add(time))
            .map(Into::into);
        let changed = |old: &NodeSpec| {
            Ok(Some(NodeSpec {
                excused_until,
                ..old.clone()
            }))
        };
        self.retry_within(self.request_timeout(), async || {
            node::change(self.daemon, &node.id, changed).await.map(drop)
        })
        .await
    }

    /// Restarts a node with the swarmd binary `build`, and keeps that binary if the node stays
    /// healthy. Otherwise the node returns to its previous binary.
    async fn replace(&self, node: &Node, build: &str, shim: Option<&Binary>) -> Result {
        let before = self.wait_until_idle(node, RESTART_TIMEOUT).await?;
        if before.build == build {
            return Ok(());
        }
        // Record the network faults that exist already, so that they do not fail the health check.
        let broken = self
            .retry_within(self.request_timeout(), async || {
                broken_hops(self.daemon).await
            })
            .await?;
        self.update_distance().await;
        // Allow for the request that ends the trial, and for the upload of the shim before it.
        let requests = 1 + u32::from(shim.is_some());
        let within = self
            .trial_time()
            .saturating_add(requests * self.request_timeout());
        self.set_grace_period(node, Some(within.saturating_add(RESTART_TIMEOUT)))
            .await?;
        let tried = async {
            let begin = BeginTrialRequest {
                node_id: self.address(node),
                build: build.to_owned(),
                within: within.try_into().ok(),
            };
            output::warn(&format!("{}: restarting", node.hostname()));
            self.request_restart(self.daemon.upgrade().begin_trial(begin))
                .await?;
            let verdict = self.monitor_trial(node, &before, &broken).await;
            if let Some(shim) = shim.filter(|_| verdict.is_ok()) {
                self.upload_shim(node, shim).await;
            }
            let end = EndTrialRequest {
                node_id: self.address(node),
                keep: verdict.is_ok(),
            };
            verdict.and(
                self.request_restart(self.daemon.upgrade().end_trial(end))
                    .await,
            )
        };
        let tried = tried.await;
        let after = self
            .wait_until_idle(node, within.saturating_add(RESTART_TIMEOUT))
            .await?;
        self.retry_within(RESTART_TIMEOUT, async || {
            self.check_ready(node, &self.probe(node).await?).await
        })
        .await?;
        self.set_grace_period(node, None).await?;
        tried?;
        if after.build == build {
            Ok(())
        } else {
            Err(format!(
                "the node reverted to its previous build: {}",
                after.last_trial
            )
            .into())
        }
    }

    /// Checks that the node becomes healthy with the new binary and stays healthy for `--monitor`.
    async fn monitor_trial(&self, node: &Node, before: &BuildStatus, broken: &[Hop]) -> Result {
        let healthy_since = RefCell::new(None);
        let last = self.retry_within(self.trial_time(), async || {
            let since = healthy_since.take();
            let now = self
                .probe(node)
                .await
                .map_err(|_| "the node did not respond")?;
            if now.start == before.start {
                return Err("swarmd has not restarted".into());
            }
            if now.on_trial {
                self.check_health(node, before, &now, broken).await?;
                if healthy_since
                    .borrow_mut()
                    .insert(since.unwrap_or_else(Instant::now))
                    .elapsed()
                    < self.flags.monitor
                {
                    return Err("the node did not stay healthy for the --monitor period".into());
                }
            }
            Ok(now)
        });
        let why = match last.await {
            Ok(now) if now.on_trial => return Ok(()),
            Ok(now) => now.last_trial,
            Err(failure) => failure.reason(),
        };
        Err(format!(
            "the new swarmd failed its health check: {why}; read its log with `ssh root@{} journalctl -u swarmd`",
            node.hostname()
        )
        .into())
    }

    async fn check_health(
        &self,
        node: &Node,
        before: &BuildStatus,
        now: &BuildStatus,
        broken: &[Hop],
    ) -> Result {
        self.check_ready(node, now).await?;
        for id in before.running.iter().filter(|id| !now.running.contains(id)) {
            // Ignore a task that has completed, was shut down on purpose, or was already failing.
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
                return Err(format!("task {id} is no longer running").into());
            }
        }
        let is_new = |hop: &Hop| {
            !broken.iter().any(|old| {
                (old.kind, &old.node, &old.peer_id) == (hop.kind, &hop.node, &hop.peer_id)
            })
        };
        match broken_hops(self.daemon).await?.into_iter().find(is_new) {
            Some(hop) => Err(format!("network check failed on {}: {}", hop.node, hop.text).into()),
            None => Ok(()),
        }
    }

    /// Restores each node's previous binary, in reverse upgrade order. Always returns an error,
    /// which summarises the outcome.
    async fn roll_back(&self, done: &[(&Node, String)]) -> Result {
        let mut left = Vec::new();
        for (at, (node, before)) in done.iter().enumerate().rev() {
            let Err(failure) = self.replace(node, before, None).await else {
                output::warn(&format!(
                    "{}: rolled back to the previous build",
                    node.hostname()
                ));
                continue;
            };
            output::warn(&format!("{}: {}", node.hostname(), failure.reason()));
            left.push(node.hostname());
            // Do not restart another manager while this one may be down.
            if node.role() == NodeRole::Manager {
                left.extend(done[..at].iter().map(|(node, _)| node.hostname()));
                break;
            }
        }
        Err(if left.is_empty() {
            "The upgrade failed and was rolled back.".into()
        } else {
            format!(
                "The upgrade failed. These nodes may still run the new build: {}",
                left.join(" ")
            )
            .into()
        })
    }
}
