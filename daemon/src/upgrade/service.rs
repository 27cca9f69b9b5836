//! The `Upgrade` service: `upgrade.proto` says what it does.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use sha2::{Digest as _, Sha256};
use swarm_docker::nodes::{Nodes, channel};
use swarm_identity::person_of;
use swarm_proto::level;
use swarm_proto::v1::upgrade_client::UpgradeClient;
use swarm_proto::v1::upgrade_server::{Upgrade, UpgradeServer};
use swarm_proto::v1::{
    BeginTrialRequest, BuildChunk, BuildStatus, EndTrialRequest, NodeRole, ProbeRequest,
};
use swarm_store::Consensus as _;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::process::{Handover, Part, Trial};
use crate::node::{Node, failed};
use crate::timing::{CHECK_MAX, QUORUM_MAX, TRIAL_MAX};

/// Bytes of a build. One with all debug information has less.
const BUILD_MAX: usize = 2 << 30;

/// Of one process.
pub struct Service {
    node: Arc<Node>,
    nodes: Arc<dyn Nodes>,
    process: Handover,
    config: PathBuf,
    start: u64,
    staging: Mutex<()>,
    stop: mpsc::Sender<Option<Trial>>,
}

type Answer = Result<Response<BuildStatus>, Status>;

impl Service {
    /// `config` is the node's file of settings. `stop` is told when the process is to stop, and which trial comes then.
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

    /// The same service of the node that a request names, which names none afterwards.
    async fn elsewhere(
        &self,
        node_id: &mut String,
    ) -> Result<Option<UpgradeClient<Channel>>, Status> {
        if node_id.is_empty() {
            return Ok(None);
        }
        let reached = channel(&*self.nodes, &std::mem::take(node_id)).await;
        Ok(Some(UpgradeClient::new(reached.map_err(|refusal| {
            Status::unavailable(refusal.message)
        })?)))
    }

    fn status(&self) -> BuildStatus {
        BuildStatus {
            build: self.process.build.clone(),
            on_trial: matches!(self.process.part, Part::OnTrial(_)),
            start: self.start,
            last_trial: self.process.last_trial.clone(),
            ..BuildStatus::default()
        }
    }

    /// Where a build is that may be staged or tried now.
    fn path(&self, build: &str) -> Result<PathBuf, Status> {
        if self.status().on_trial {
            return Err(Status::failed_precondition(
                "a build is on trial here: wait for the end of that upgrade",
            ));
        }
        // The build that runs must be able to start again: it is the way back.
        if self.process.builds.is_replaced() {
            return Err(Status::failed_precondition(
                "another swarmd was installed here than the one that runs: restart it first",
            ));
        }
        crate::config::File::load(&self.config).map_err(|error| {
            Status::failed_precondition(format!("the build that runs could not come back: {error}"))
        })?;
        self.process
            .builds
            .path(build)
            .ok_or_else(|| Status::invalid_argument("a build is named by its SHA-256"))
    }

    fn stop_for(&self, trial: Option<Trial>) -> Answer {
        self.stop
            .try_send(trial)
            .map_err(|_| Status::failed_precondition("swarmd is restarting already"))?;
        Ok(Response::new(self.status()))
    }

    async fn receive(&self, first: BuildChunk, rest: Streaming<BuildChunk>) -> Result<(), Status> {
        let _alone = self
            .staging
            .try_lock()
            .map_err(|_| Status::failed_precondition("another build is arriving"))?;
        let (build, path) = (first.build.clone(), self.path(&first.build)?);
        self.process.builds.prune(&self.process.build)?;
        let (mut file, mut digest, mut size) = (self.process.builds.scratch()?, Sha256::new(), 0);
        let mut chunks = stream::iter([Ok(first)]).chain(rest);
        while let Some(chunk) = chunks.next().await.transpose()? {
            size += chunk.data.len();
            if size > BUILD_MAX {
                return Err(Status::invalid_argument("no swarmd has more than 2 GiB"));
            }
            digest.update(&chunk.data);
            file.write_all(&chunk.data)?;
        }
        if hex::encode(digest.finalize()) != build {
            return Err(Status::data_loss(
                "the build has not arrived as it was sent",
            ));
        }
        file.as_file()
            .set_permissions(Permissions::from_mode(0o755))?;
        // Closed: the kernel starts no file that is open for writing.
        let file = file.into_temp_path();
        let durable =
            tokio::task::spawn_blocking(move || File::open(&file)?.sync_all().map(|()| file));
        let file = durable.await.map_err(failed)??;
        check(&file, &self.config)
            .await
            .map_err(Status::failed_precondition)?;
        let dir = path.parent().unwrap_or(&path);
        fs::create_dir_all(dir)?;
        file.persist(&path).map_err(failed)?;
        Ok(File::open(dir)?.sync_all()?)
    }

    async fn troubles(&self) -> Vec<String> {
        let info = self.node.info();
        let mut troubles: Vec<String> = [info.error.clone()]
            .into_iter()
            .filter(|error| !error.is_empty())
            .collect();
        if self
            .node
            .look(|member| member.agent.session().borrow().is_heard())
            != Some(true)
        {
            troubles.push("no leader hears its agent".to_owned());
        }
        if info.role() == NodeRole::Manager {
            let read = async { self.node.raft().await.ok()?.read().await.ok() };
            if !matches!(timeout(QUORUM_MAX, read).await, Ok(Some(_))) {
                troubles.push("its manager does not keep up with a quorum".to_owned());
            }
        }
        troubles
    }
}

/// Whether this is a swarmd that runs here, takes the settings, and can end its trial.
async fn check(program: &Path, config: &Path) -> Result<(), String> {
    let said = run(program, &["--feature-level".as_ref()]).await?;
    if !said
        .trim()
        .parse()
        .is_ok_and(|has: u32| has >= level::OPERATIONS)
    {
        return Err("this is not a swarmd".to_owned());
    }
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
}

async fn run(program: &Path, args: &[&OsStr]) -> Result<String, String> {
    let output = tokio::process::Command::new(program)
        .args(args)
        .kill_on_drop(true)
        .output();
    let output = timeout(CHECK_MAX, output).await.map_err(|_| {
        format!(
            "it does not answer {} within {CHECK_MAX:?}",
            args[0].display()
        )
    })?;
    let output = output.map_err(|error| format!("it does not run there: {error}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "asked for {}, it ends with {}: {}",
            args[0].display(),
            output.status,
            said.lines().next().unwrap_or_default()
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[tonic::async_trait]
impl Upgrade for Service {
    async fn stage(&self, request: Request<Streaming<BuildChunk>>) -> Answer {
        let mut chunks = request.into_inner();
        let mut first = chunks.message().await?.unwrap_or_default();
        if let Some(mut node) = self.elsewhere(&mut first.node_id).await? {
            // One that breaks off is refused there, by its digest.
            let rest = tokio_stream::StreamExt::map_while(chunks, Result::ok);
            return node.stage(stream::iter([first]).chain(rest)).await;
        }
        self.receive(first, chunks).await?;
        Ok(Response::new(self.status()))
    }

    async fn begin_trial(&self, request: Request<BeginTrialRequest>) -> Answer {
        person_of(&request).log(&format!(
            "try build {:?} on node {:?}",
            request.get_ref().build,
            request.get_ref().node_id
        ));
        let mut request = request.into_inner();
        if let Some(mut node) = self.elsewhere(&mut request.node_id).await? {
            return node.begin_trial(request).await;
        }
        if !self.path(&request.build)?.exists() {
            return Err(Status::failed_precondition("this build is not on the node"));
        }
        let within = request
            .within
            .and_then(|within| Duration::try_from(within).ok())
            .filter(|within| *within <= TRIAL_MAX);
        let within =
            within.ok_or_else(|| Status::invalid_argument("a trial takes at most an hour"))?;
        self.stop_for(Some(Trial {
            build: request.build,
            within,
        }))
    }

    async fn end_trial(&self, request: Request<EndTrialRequest>) -> Answer {
        let mut request = request.into_inner();
        if let Some(mut node) = self.elsewhere(&mut request.node_id).await? {
            return node.end_trial(request).await;
        }
        if !self.status().on_trial {
            return Err(Status::failed_precondition("no build is on trial"));
        }
        if request.keep {
            self.process.builds.record(&self.process.build)?;
        }
        self.stop_for(None)
    }

    async fn probe(&self, request: Request<ProbeRequest>) -> Answer {
        let mut request = request.into_inner();
        if let Some(mut node) = self.elsewhere(&mut request.node_id).await? {
            return node.probe(request).await;
        }
        let mut troubles = self.troubles().await;
        let tasks = self.node.look(|member| member.agent.tasks());
        troubles.extend(tasks.is_none().then(|| "its agent does not run".to_owned()));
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
