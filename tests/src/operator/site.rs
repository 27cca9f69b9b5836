//! The operator's lab, and the procedures that do not depend on the workload.

use std::path::PathBuf;

use anyhow::Result;
use swarm_lab::{Lab, LabConfig, wait_until};
use tempfile::TempDir;

use crate::cluster::{Cluster, WAIT_TIMEOUT};

/// The lab's hosts. The first ones are managers, and the last is a worker.
pub(super) const HOSTS: [&str; 4] = ["h1", "h2", "h3", "h4"];
/// The hosts of a lab that has a second worker.
const MORE_HOSTS: [&str; 5] = ["h1", "h2", "h3", "h4", "h5"];
/// The manager on which the operator works.
pub(super) const CONSOLE: &str = HOSTS[0];
const IS_WORKER: &str = "swarm node ls 2>&1 | grep 'Worker nodes'";
/// Describes the cluster.
pub(super) const DIAGNOSIS: &str = "exec 2>&1; for command in status 'node ls' 'volume ls --all-nodes'; do timeout 10 swarm $command; done
    timeout 10 sh -c 'swarm service ps --no-trunc $(swarm service ls -q) \\
        --format \"{{.Name}} {{.ID}} {{.Node}} {{.DesiredState}}/{{.CurrentState}} {{.Error}}\"'; true";

/// The file system of the hosts' disks.
#[derive(Clone, Copy, Debug)]
pub(super) enum FileSystem {
    Ext4,
    Xfs,
}

/// A cluster whose hosts have disks of their own, so that a power cut loses what was not synced.
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) hosts: &'static [&'static str],
    /// The hosts that clients can reach.
    pub(super) entrances: Vec<&'static str>,
    /// Files that all hosts can reach.
    dir: TempDir,
}

impl Site {
    pub(super) fn start(
        config: &LabConfig,
        disk_megabytes: u64,
        file_system: FileSystem,
    ) -> Result<Self> {
        let mut cluster = Cluster::of(Lab::up(config)?);
        let hosts = &MORE_HOSTS[..config.hosts];
        for host in hosts {
            match file_system {
                FileSystem::Ext4 => cluster.add_disk(host, disk_megabytes)?,
                FileSystem::Xfs => cluster.add_xfs_disk(host, disk_megabytes)?,
            }
        }
        cluster.wait_ready(WAIT_TIMEOUT)?;
        let dir = tempfile::tempdir()?;
        let is_open = |host: &&str| config.nat.iter().all(|(hidden, _)| hidden != host);
        let entrances = hosts.iter().copied().filter(is_open).collect();
        Ok(Self {
            cluster,
            hosts,
            entrances,
            dir,
        })
    }

    pub(super) fn managers(&self) -> &'static [&'static str] {
        &HOSTS[..self.cluster.managers()]
    }

    /// Returns a path that all hosts can reach.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a script on a host, with the backup passphrase set.
    pub(super) fn sh(&self, host: &str, script: &str) -> Result<String> {
        self.cluster.host_sh(host, &with_prelude(script))
    }

    /// Repeats a script until it succeeds.
    pub(super) fn wait_sh(&self, host: &str, script: &str) -> Result<String> {
        wait_until(WAIT_TIMEOUT, script, || self.sh(host, script).map(Some))
    }

    /// Cuts a host off from all other hosts.
    pub(super) fn isolate(&self, host: &str) -> Result<()> {
        let mut others = HOSTS.iter().filter(|other| **other != host);
        others.try_for_each(|other| self.cluster.cut(host, other))
    }

    fn demote(&self, host: &str) -> Result<()> {
        self.wait_sh(CONSOLE, &format!("swarm node demote {host}"))?;
        self.wait_sh(host, IS_WORKER).map(drop)
    }

    /// Makes the console the only manager, and writes the backup for [`Self::restore_cluster`].
    pub(super) fn back_up_cluster(&self) -> Result<()> {
        for host in &self.managers()[1..] {
            self.demote(host)?;
        }
        let file = self.path("cluster.backup");
        self.wait_sh(CONSOLE, &format!("swarm backup {}", file.display()))
            .map(drop)
    }

    /// Replaces the cluster's state with the backup, and promotes the former managers.
    pub(super) fn restore_cluster(&self) -> Result<()> {
        let (addr, file) = (self.cluster.addr(CONSOLE)?, self.path("cluster.backup"));
        let file = file.display();
        let restore = format!("swarm leave --force; swarm restore --advertise-addr {addr} {file}");
        self.sh(CONSOLE, &restore)?;
        self.promote_again()
    }

    fn promote_again(&self) -> Result<()> {
        let all = HOSTS.len();
        self.wait_sh(
            CONSOLE,
            &format!("[ $(swarm node ls | grep -c Ready) = {all} ]"),
        )?;
        let others = self.managers()[1..].join(" ");
        if !others.is_empty() {
            self.wait_sh(CONSOLE, &format!("swarm node promote {others}"))?;
        }
        self.cluster.wait_ready(WAIT_TIMEOUT)
    }

    /// Describes the cluster, for the report of a failure.
    pub(super) fn diagnosis(&self) -> String {
        self.cluster
            .host_sh(CONSOLE, DIAGNOSIS)
            .unwrap_or_else(|error| format!("{error:#}"))
    }
}

/// Makes a script stop at the first error, and gives `swarm` the backup passphrase and a time limit.
pub(super) fn with_prelude(script: &str) -> String {
    // The limit only ends a hang. A backup derives a key for each file, which is slow on a busy machine.
    let limit = WAIT_TIMEOUT.as_secs() * 6;
    format!(
        "set -e; export SWARM_PASSPHRASE=sesame; swarm() {{ timeout -v {limit} swarm \"$@\"; }}\n{script}"
    )
}
