//! The `Upgrade` gRPC service, documented in `upgrade.proto`.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use sha2::{Digest as _, Sha256};
use swarm_identity::principal_of;
use swarm_node_client::{Nodes, channel};
use swarm_proto::level::Gate;
use swarm_proto::v1::upgrade_client::UpgradeClient;
use swarm_proto::v1::upgrade_server::{Upgrade, UpgradeServer};
use swarm_proto::v1::{
    BeginTrialRequest, BuildChunk, BuildStatus, EndTrialRequest, NodeRole, ProbeRequest,
};
use swarm_runtime::shim_program;
use swarm_space::Guard;
use swarm_store::Consensus as _;
use tempfile::TempPath;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::builds::check_executable;
use super::level::{check_build, jump_problem};
use super::process::{Handover, ProcessRole, Trial};
use crate::manager::RunningManager;
use crate::node::{Node, failed};
use crate::timing::{CHECK_TIMEOUT, QUORUM_TIMEOUT, TRIAL_MAX};

/// Size limit of an uploaded swarmd binary in bytes; enough for one with full debug information.
const BUILD_MAX: usize = 2 << 30;

/// Implements the `Upgrade` service for this process.
pub struct Service {
    node: Arc<Node>,
    nodes: Arc<dyn Nodes>,
    process: Handover,
    config: PathBuf,
    start: u64,
    staging: Mutex<()>,
    stop: mpsc::Sender<Option<Trial>>,
}

type StatusResult = Result<Response<BuildStatus>, Status>;

impl Service {
    /// Creates the server. `config` is the path of the configuration file. The server sends on
    /// `stop` to request a shutdown, optionally followed by a trial run of a new build.
    pub fn server(
        node: Arc<Node>,
        nodes: Arc<dyn Nodes>,
        process: Handover,
        config: PathBuf,
        stop: mpsc::Sender<Option<Trial>>,
    ) -> UpgradeServer<Self> {
        UpgradeServer::new(Self {
            node,
            nodes,
            process,
            config,
            start: rand::random(),
            staging: Mutex::default(),
            stop,
        })
    }

    /// Returns a client for the node that a request names, or `None` for a local request. Clears
    /// `node_id`, so that the target does not forward the request again.
    async fn forward_to(
        &self,
        node_id: &mut String,
    ) -> Result<Option<UpgradeClient<Channel>>, Status> {
        if node_id.is_empty() {
            return Ok(None);
        }
        let reached = channel(&*self.nodes, &std::mem::take(node_id)).await;
        Ok(Some(UpgradeClient::new(reached.map_err(|status| {
            Status::unavailable(status.message())
        })?)))
    }

    fn status(&self) -> BuildStatus {
        BuildStatus {
            build: self.process.build.clone(),
            on_trial: matches!(self.process.role, ProcessRole::Candidate(_)),
            start: self.start,
            last_trial: self.process.last_trial.clone(),
            ..BuildStatus::default()
        }
    }

    /// Checks that a swarmd binary may be uploaded or tried now, and returns its path.
    fn path(&self, build: &str) -> Result<PathBuf, Status> {
        if self.status().on_trial {
            return Err(Status::failed_precondition(
                "an upgrade is in progress on this node: wait for it to finish",
            ));
        }
        // A rollback restarts the running binary, so that binary must still be on disk.
        if self.process.builds.is_replaced() {
            return Err(Status::failed_precondition(
                "the installed swarmd binary was replaced while swarmd was running: restart swarmd first",
            ));
        }
        crate::config::File::load(&self.config).map_err(|error| {
            Status::failed_precondition(format!("cannot upgrade: a rollback would fail because the running swarmd cannot load its configuration: {error}"))
        })?;
        self.process.builds.path(build).ok_or_else(|| {
            Status::invalid_argument("the build name must be a SHA-256 digest in hex")
        })
    }

    fn stop_for(&self, trial: Option<Trial>) -> StatusResult {
        self.stop
            .try_send(trial)
            .map_err(|_| Status::failed_precondition("swarmd is already restarting"))?;
        Ok(Response::new(self.status()))
    }

    /// Stores an upload: a swarmd binary, or during a trial the shim of the running one.
    async fn receive(&self, first: BuildChunk, rest: Streaming<BuildChunk>) -> Result<(), Status> {
        let _guard = self.staging.try_lock().map_err(|_| {
            Status::failed_precondition(
                "another swarmd build is being uploaded to this node; try again later",
            )
        })?;
        let builds = &self.process.builds;
        let shim = builds.shim_path(&self.process.build);
        let (file, path) = if let Some(path) = shim.filter(|_| self.status().on_trial) {
            let file = self.download(first, rest).await?;
            check_shim(&file).await?;
            (file, path)
        } else {
            let path = self.path(&first.build)?;
            builds.prune(&self.process.build)?;
            let file = self.download(first, rest).await?;
            check_build(level_of(&file).await?, self.cluster_level().await)?;
            check_config(&file, &self.config).await?;
            (file, path)
        };
        let dir = path.parent().unwrap_or(&path);
        fs::create_dir_all(dir)?;
        file.persist(&path).map_err(failed)?;
        Ok(File::open(dir)?.sync_all()?)
    }

    /// Writes an upload to a temporary executable, verifies its digest and syncs it.
    async fn download(
        &self,
        first: BuildChunk,
        rest: Streaming<BuildChunk>,
    ) -> Result<TempPath, Status> {
        let expected = first.build.clone();
        let (mut file, mut digest, mut size) = (self.process.builds.scratch()?, Sha256::new(), 0);
        let mut space = Guard::default();
        let mut chunks = stream::iter([Ok(first)]).chain(rest);
        while let Some(chunk) = chunks.next().await.transpose()? {
            size += chunk.data.len();
            if size > BUILD_MAX {
                return Err(Status::invalid_argument(
                    "the swarmd binary exceeds the limit of 2 GiB",
                ));
            }
            digest.update(&chunk.data);
            let admitted = space.take(&file, chunk.data.len() as u64);
            admitted.map_err(|error| {
                Status::resource_exhausted(format!("cannot store the build: {error}"))
            })?;
            file.write_all(&chunk.data)?;
        }
        if hex::encode(digest.finalize()) != expected {
            return Err(Status::data_loss(
                "the uploaded binary does not match its SHA-256 digest",
            ));
        }
        file.as_file()
            .set_permissions(Permissions::from_mode(0o755))?;
        // Close the file: the kernel refuses to execute a file that is open for writing.
        let file = file.into_temp_path();
        let durable =
            tokio::task::spawn_blocking(move || File::open(&file)?.sync_all().map(|()| file));
        Ok(durable.await.map_err(failed)??)
    }

    /// Returns the cluster's feature level, if this node runs a manager.
    async fn cluster_level(&self) -> Option<u32> {
        self.node.query_manager(RunningManager::feature_level).await
    }

    /// Returns the feature level that the manager of the current session reports.
    fn session_level(&self) -> Option<u32> {
        self.node.with_membership(|member| {
            let session = member.agent.session();
            let session = session.borrow();
            // Without a session, the information may be from an earlier process.
            session.manager.as_ref()?;
            Some(session.info.as_ref()?.feature_level)
        })?
    }

    /// Returns why the node is unhealthy. `swarm upgrade` shows the first reason.
    async fn problems(&self) -> Vec<String> {
        let info = self.node.info();
        let mut troubles = Vec::new();
        if let ProcessRole::Candidate(former) = self.process.role {
            let is_manager = info.role() == NodeRole::Manager;
            troubles.extend(jump_problem(former, is_manager, self.session_level()));
        }
        if !info.error.is_empty() {
            troubles.push(info.error.clone());
        }
        if self
            .node
            .with_membership(|member| member.agent.session().borrow().has_leader())
            != Some(true)
        {
            troubles.push("the node's heartbeats are not reaching a leader".to_owned());
        }
        if info.role() == NodeRole::Manager {
            let read = async { self.node.raft().await.ok()?.read().await.ok() };
            let limit = QUORUM_TIMEOUT + self.node.allowance() / 4;
            if !matches!(timeout(limit, read).await, Ok(Some(_))) {
                troubles.push("the node's manager cannot complete a quorum read".to_owned());
            }
        }
        troubles
    }
}

/// Returns the feature level of `program`. Fails unless it is a swarmd that runs on this host.
async fn level_of(program: &Path) -> Result<u32, Status> {
    check_executable(program).map_err(Status::failed_precondition)?;
    let printed = run(program, &["--feature-level".as_ref()]).await;
    let printed = printed.map_err(|why| {
        Status::failed_precondition(format!("the uploaded file is not a working swarmd: {why}"))
    })?;
    printed.trim().parse().map_err(|_| {
        Status::failed_precondition(
            "the uploaded file is not a swarmd binary that supports upgrades",
        )
    })
}

/// Checks that the swarmd `program` accepts the configuration.
async fn check_config(program: &Path, config: &Path) -> Result<(), Status> {
    run(
        program,
        &[
            "--check-config".as_ref(),
            "--config".as_ref(),
            config.as_ref(),
        ],
    )
    .await
    .map(drop)
    .map_err(|why| {
        Status::failed_precondition(format!(
            "the new swarmd does not accept the node's settings: {why}"
        ))
    })
}

/// Removes the kernel state that the build of `trial` is too old to manage. If the trial fails,
/// this build creates that state again.
pub async fn prepare_downgrade(process: &Handover, trial: &Trial) {
    let Some(program) = process.builds.path(&trial.build) else {
        return;
    };
    if let Ok(level) = level_of(&program).await
        && !Gate::PacketFilters.is_open(level)
        && let Err(error) = swarm_network::remove_newer_tables()
    {
        tracing::warn!(%error, "cannot remove the nftables tables swarm-vxlan and swarm-resets for an older release; delete them with `nft`");
    }
}

/// Checks that `program` is the small shim of this build.
async fn check_shim(program: &Path) -> Result<(), Status> {
    match run(program, &[shim_program::ID_FLAG.as_ref()]).await {
        Ok(printed) if printed.trim() == shim_program::ID => Ok(()),
        _ => Err(Status::failed_precondition(
            "an upgrade is in progress on this node, and the uploaded file is not the swarm-shim of the new build",
        )),
    }
}

async fn run(program: &Path, args: &[&OsStr]) -> Result<String, String> {
    let output = tokio::process::Command::new(program)
        .args(args)
        .kill_on_drop(true)
        .output();
    let output = timeout(CHECK_TIMEOUT, output).await;
    let output = output.map_err(|_| format!("it did not finish within {CHECK_TIMEOUT:?}"))?;
    let output = output.map_err(|error| format!("it cannot be executed on the node: {error}"))?;
    if !output.status.success() {
        let printed = String::from_utf8_lossy(&output.stderr);
        return Err(match printed.lines().next() {
            Some(line) => line.to_owned(),
            None => format!("it ended with {}", output.status),
        });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Upgrade for Service {
    async fn stage(&self, request: Request<Streaming<BuildChunk>>) -> StatusResult {
        let mut chunks = request.into_inner();
        let mut first = chunks.message().await?.unwrap_or_default();
        if let Some(mut node) = self.forward_to(&mut first.node_id).await? {
            // If the upload is cut short, the target node rejects it because the digest does not
            // match.
            let rest = tokio_stream::StreamExt::map_while(chunks, Result::ok);
            return node.stage(stream::iter([first]).chain(rest)).await;
        }
        self.receive(first, chunks).await?;
        Ok(Response::new(self.status()))
    }

    async fn begin_trial(&self, request: Request<BeginTrialRequest>) -> StatusResult {
        principal_of(&request).log(&format!(
            "try build {:?} on node {:?}",
            request.get_ref().build,
            request.get_ref().node_id
        ));
        let mut request = request.into_inner();
        if let Some(mut node) = self.forward_to(&mut request.node_id).await? {
            return node.begin_trial(request).await;
        }
        let program = self.path(&request.build)?;
        if !program.exists() {
            return Err(Status::failed_precondition(
                "the requested swarmd build has not been uploaded to the node",
            ));
        }
        // The level may have risen since the upload. A worker may return to any build that it had.
        if let Some(cluster) = self.cluster_level().await {
            check_build(level_of(&program).await?, Some(cluster))?;
        }
        let within = request
            .within
            .and_then(|within| Duration::try_from(within).ok())
            .filter(|within| *within <= TRIAL_MAX);
        let within = within.ok_or_else(|| {
            Status::invalid_argument("invalid upgrade trial duration: expected at most one hour")
        })?;
        self.stop_for(Some(Trial {
            build: request.build,
            within,
        }))
    }

    async fn end_trial(&self, request: Request<EndTrialRequest>) -> StatusResult {
        let mut request = request.into_inner();
        if let Some(mut node) = self.forward_to(&mut request.node_id).await? {
            return node.end_trial(request).await;
        }
        if !self.status().on_trial {
            return Err(Status::failed_precondition(
                "no upgrade trial is in progress",
            ));
        }
        if request.keep {
            self.process.builds.record(&self.process.build)?;
        }
        self.stop_for(None)
    }

    async fn probe(&self, request: Request<ProbeRequest>) -> StatusResult {
        let mut request = request.into_inner();
        if let Some(mut node) = self.forward_to(&mut request.node_id).await? {
            return node.probe(request).await;
        }
        let mut troubles = self.problems().await;
        let tasks = self.node.with_membership(|member| member.agent.tasks());
        troubles.extend(
            tasks
                .is_none()
                .then(|| "the node's agent is not running".to_owned()),
        );
        let running = tasks
            .into_iter()
            .flatten()
            .filter(|view| view.running)
            .map(|view| view.task.id.clone());
        Ok(Response::new(BuildStatus {
            troubles,
            running: running.collect(),
            ..self.status()
        }))
    }
}
