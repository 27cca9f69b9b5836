//! The application's services, and their containers as the hosts list them.

use std::fmt;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Deserialize;

use crate::operator::site::{CONSOLE, Site};

/// A long-running service. It is displayed with the stack's prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Service {
    Web,
    Db,
    Cache,
    Etcd,
}

impl Service {
    pub(super) const ALL: [Self; 4] = [Self::Web, Self::Db, Self::Cache, Self::Etcd];
    pub(super) const STORES: [Self; 3] = [Self::Db, Self::Cache, Self::Etcd];
    /// The stores with one replica. Their volumes are named like the services.
    pub(super) const UNREPLICATED: [Self; 2] = [Self::Db, Self::Cache];

    /// Returns the name in the Compose file.
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Db => "db",
            Self::Cache => "cache",
            Self::Etcd => "etcd",
        }
    }

    fn replicas(self) -> usize {
        match self {
            Self::Db | Self::Cache => 1,
            Self::Web => 2,
            Self::Etcd => 3,
        }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shop_{}", self.key())
    }
}

/// A running container. After a restart, it differs in `pid`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Container {
    pub(super) service: Service,
    /// SERVICE.SLOT.TASK
    pub(super) name: String,
    pub(super) host: &'static str,
    pub(super) pid: i32,
    pub(super) is_healthy: bool,
}

impl Container {
    /// Kills the first process, as the kernel does when it is out of memory.
    pub(super) fn crash(&self) -> Result<()> {
        Ok(kill(Pid::from_raw(self.pid), Signal::SIGKILL)?)
    }
}

/// Lists the application's containers on one host.
pub(super) fn on_host(site: &Site, host: &'static str) -> Result<Vec<Container>> {
    let script = "names=$(swarm ps -q); [ -z \"$names\" ] || swarm inspect $names \
        -f '{{.Name}} {{.State.Pid}} {{if .State.Health}}{{.State.Health.Status}}{{end}}'";
    let parse = |line: &str| {
        let mut fields = line.trim_start_matches('/').split(' ');
        let name = fields.next()?.to_owned();
        let mut services = Service::ALL.into_iter();
        Some(Container {
            service: services.find(|service| name.starts_with(&format!("{service}.")))?,
            name,
            host,
            pid: fields.next()?.parse().ok().filter(|pid| *pid > 1)?,
            is_healthy: fields.next() == Some("healthy"),
        })
    };
    Ok(site.sh(host, script)?.lines().filter_map(parse).collect())
}

/// Lists all containers. Fails unless each service has exactly its replicas, and the managers and
/// the hosts agree that they run.
pub(super) fn converged(site: &Site) -> Result<Vec<Container>> {
    let format = "--format={{.ID}} {{.CurrentState}}";
    let args = [
        "stack",
        "ps",
        "--no-trunc",
        "--filter=desired-state=running",
        format,
        "shop",
    ];
    let listing = site.cluster.swarm(CONSOLE, &args)?;
    let replicas: usize = Service::ALL.map(Service::replicas).iter().sum();
    ensure!(
        listing.matches(" Running").count() == replicas,
        "not all tasks run"
    );
    let mut containers = Vec::new();
    for host in site.hosts {
        containers.extend(on_host(site, host)?);
    }
    for container in &containers {
        let (_, task) = container.name.rsplit_once('.').context("a task's name")?;
        ensure!(
            listing.contains(&format!("{task} Running")),
            "{container:?} has no running task"
        );
    }
    ensure!(containers.len() == replicas, "the hosts run {containers:?}");
    containers.sort();
    Ok(containers)
}
