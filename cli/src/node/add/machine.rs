//! The steps that make one machine a node.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use swarm_proto::v1::{
    Cause, GetJoinTokensRequest, InfoResponse, InitRequest, JoinClusterRequest, LocalState,
    NodeRole,
};
use tokio::time::{Instant, sleep};

use super::facts::{self, Facts};
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::{Failure, Result};
use crate::output::{self, human};
use crate::release::files;
use crate::ssh::{self, Destination, Patience};

const INSTALL: &str = concat!(
    "set -- --stdin\n",
    include_str!("../../../../deploy/install.sh")
);
const START: &str = include_str!("start.sh");
/// How long a daemon may take to learn which cluster it belongs to, and the interval for asking it.
const STARTING_TIMEOUT: Duration = Duration::from_secs(30);
const STARTING_POLL: Duration = Duration::from_millis(100);

/// A machine that is reached by SSH.
pub struct Machine {
    pub name: Destination,
    pub facts: Facts,
    /// Whether the port test has found that it can only dial out.
    pub is_behind_nat: bool,
    /// Its swarmd, if that runs.
    pub daemon: Option<(Daemon, InfoResponse)>,
}

impl Machine {
    /// Connects to a machine and collects its facts. Changes nothing.
    pub async fn examine(name: Destination) -> Result<Self> {
        // The time at a prompt must not widen the tolerance for the machine's clock.
        ssh::log_in(&name, Patience::Full)
            .await
            .map_err(|cause| format!("{name}: {cause}"))?;
        let started = human::now().as_secs();
        let text = ssh::run(&name, facts::SCRIPT, Stdio::null()).await;
        let text = text.map_err(|cause| format!("{name}: {cause}"))?;
        let facts = Facts::parse(&text, &(started..=human::now().as_secs()));
        let mut machine = Self {
            name,
            facts,
            is_behind_nat: false,
            daemon: None,
        };
        if machine.facts.is_running {
            machine.connect().await?;
        }
        Ok(machine)
    }

    async fn connect(&mut self) -> Result {
        let daemon = Daemon::connect(&Target::by_ssh(&self.name)).await?;
        let deadline = Instant::now() + STARTING_TIMEOUT;
        loop {
            let info = daemon.info().await;
            let info = info.map_err(|failure| self.failed(&failure))?;
            // A daemon that is opening its state does not know its cluster yet.
            if info.state() != LocalState::Pending || !info.cluster_id.is_empty() {
                self.daemon = Some((daemon, info));
                return Ok(());
            }
            if Instant::now() >= deadline {
                let text = format!(
                    "its swarmd is still starting, joining or leaving: check `swarm -H {} info`, then try again",
                    self.name.url()
                );
                return Err(self.about(&text).into());
            }
            sleep(STARTING_POLL).await;
        }
    }

    /// Returns what its swarmd reports, if the machine belongs to a cluster.
    pub fn membership(&self) -> Option<&InfoResponse> {
        let info = self.daemon.as_ref().map(|(_, info)| info);
        info.filter(|info| info.state() != LocalState::Inactive)
    }

    /// Prefixes a message with the machine's name.
    pub fn about(&self, text: &str) -> String {
        format!("{}: {text}", self.name)
    }

    fn failed(&self, failure: &Failure) -> Failure {
        self.about(&failure.text().unwrap_or_default()).into()
    }

    async fn install(&self, archive: &Path) -> Result {
        let file =
            File::open(archive).map_err(|error| format!("open {}: {error}", archive.display()))?;
        let installed = ssh::run(&self.name, INSTALL, file.into()).await;
        installed.map_err(|cause| self.about(&format!("cannot install swarm: {cause}")))?;
        Ok(())
    }

    /// Adds the files that an installation of an earlier release in /usr/local lacks.
    async fn complete_installation(&self) -> Result {
        const LACKS: &str = "lacks=";
        let paths = Vec::from_iter(files::paths_without_programs()).join(" ");
        let script = format!(
            r#"[ -e /usr/local/bin/swarmd ] || exit 0
            for path in {paths}; do [ -e "/usr/local/$path" ] || echo "{LACKS}$path"; done"#
        );
        let text = ssh::run(&self.name, &script, Stdio::null()).await;
        if !text.map_err(|cause| self.about(&cause))?.contains(LACKS) {
            return Ok(());
        }
        let archive = files::pack_without_programs()
            .map_err(|error| format!("cannot pack the files to install: {error}"))?;
        self.install(&archive).await?;
        output::line(&self.about("added the files that its installation lacked"))
    }

    /// Installs `archive`, if there is one, and any file that is still missing. Then starts swarmd
    /// unless it runs.
    pub async fn prepare(&mut self, archive: Option<&Path>) -> Result {
        if let Some(path) = archive {
            self.install(path).await?;
            output::line(&self.about("installed swarm in /usr/local"))?;
        }
        self.complete_installation().await?;
        if self.daemon.is_none() {
            let text = ssh::run(&self.name, START, Stdio::null()).await;
            let text = text.map_err(|cause| self.about(&cause))?;
            for warning in text
                .lines()
                .filter_map(|line| line.strip_prefix("warning="))
            {
                output::warn(&format!("WARNING: {}", self.about(warning)));
            }
            self.connect().await?;
            output::line(&self.about("started swarmd"))?;
        }
        Ok(())
    }

    /// Joins the cluster of `manager` in `role`, or creates a cluster if there is none. Returns the
    /// machine's swarmd.
    pub async fn enter(
        &self,
        manager: Option<&Daemon>,
        role: NodeRole,
        advertise: &str,
        encrypt_overlays: Option<bool>,
    ) -> Result<Daemon> {
        let (daemon, _) = self
            .daemon
            .as_ref()
            .ok_or_else(|| self.about("swarmd is not running"))?;
        let attempt = async |advertise_addr: String| -> Result {
            let Some(manager) = manager else {
                let request = InitRequest {
                    advertise_addr,
                    encrypt_overlays,
                    ..InitRequest::default()
                };
                return Ok(daemon.local().init(request).await.map(drop)?);
            };
            let tokens = manager
                .control()
                .get_join_tokens(GetJoinTokensRequest {})
                .await?
                .into_inner();
            let request = JoinClusterRequest {
                token: match role {
                    NodeRole::Manager => tokens.manager,
                    NodeRole::Worker => tokens.worker,
                },
                remotes: vec![manager.info().await?.advertise_addr],
                advertise_addr,
                ..JoinClusterRequest::default()
            };
            let joined = daemon.local().join(request).await?.into_inner();
            if !joined.warning.is_empty() {
                output::warn(&format!("WARNING: {}", self.about(&joined.warning)));
            }
            Ok(())
        };
        let is_ambiguous = |failure: &Failure| failure.cause() == Cause::AmbiguousAddress;
        let mut entered = attempt(advertise.to_owned()).await;
        // Through a tunnel, SSH reaches the machine at an address that other nodes cannot use.
        let is_usable = self
            .facts
            .address
            .parse()
            .is_ok_and(|it: std::net::IpAddr| !it.is_loopback());
        if advertise.is_empty() && is_usable && entered.as_ref().is_err_and(is_ambiguous) {
            let text = format!(
                "has several addresses, and advertises {}",
                self.facts.address
            );
            output::warn(&self.about(&text));
            entered = attempt(self.facts.address.clone()).await;
        }
        entered.map_err(|failure| self.failed(&failure))?;
        Ok(daemon.clone())
    }
}
