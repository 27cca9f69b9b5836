//! Losing managers, and changing keys, builds and nodes, while people are served.

mod keys;
mod nodes;
mod recovery;
mod upgrade;

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, PATIENCE};
use swarm_tests::lab::wait_until;
use swarm_tests::load::Fetcher;

/// Runs lines of a shell on a host until one fails. `docker` speaks to that host.
pub(crate) fn sh(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    let script = format!(
        "set -e; export DOCKER_HOST=unix:///run/swarm/docker.sock SWARM_PASSPHRASE=sesame\n{script}"
    );
    Ok(cluster.host_sh(host, &script)?.trim().to_owned())
}

/// Waits until they succeed.
pub(crate) fn soon(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    wait_until(PATIENCE, script, || sh(cluster, host, script).map(Some))
}

/// They must fail, and say this.
pub(crate) fn refused(cluster: &Cluster, host: &str, script: &str, why: &str) -> Result<()> {
    let said = sh(cluster, host, &format!("! ({script}) 2>&1"))?;
    ensure!(said.contains(why), "{script}: {said}");
    Ok(())
}

pub(crate) fn ready(cluster: &Cluster, manager: &str, count: usize) -> Result<()> {
    soon(
        cluster,
        manager,
        &format!("swarm node ls >&2; [ $(swarm node ls | grep -c Ready) = {count} ]"),
    )
    .map(drop)
}

/// The service `web` on the network `net`, with a client that calls it all the time.
struct Served {
    hosts: &'static [&'static str],
    fetcher: Fetcher,
    processes: Vec<String>,
}

impl Served {
    /// The containers of these hosts are watched. The client is on the first.
    fn start(cluster: &Cluster, hosts: &'static [&'static str], flags: &str) -> Result<Self> {
        sh(cluster, "h1", "swarm network create -d overlay net")?;
        cluster.client("h1", "client", hosts[0], "net")?;
        sh(
            cluster,
            "h1",
            &format!("swarm service create -q --name web --network net {flags} nginx"),
        )?;
        let fetcher = Fetcher::start(cluster, hosts[0], "client.1", "http://web")?;
        Ok(Self {
            hosts,
            fetcher,
            processes: processes(cluster, hosts)?,
        })
    }

    fn no_request_failed(self, cluster: &Cluster) -> Result<()> {
        let (good, bad, why) = self.fetcher.stop(cluster, self.hosts[0])?;
        ensure!(bad == 0 && good > 0, "{good} answered, {bad} failed: {why}");
        Ok(())
    }

    fn nobody_noticed(self, cluster: &Cluster) -> Result<()> {
        let now = processes(cluster, self.hosts)?;
        ensure!(now == self.processes, "{:?} became {now:?}", self.processes);
        self.no_request_failed(cluster)
    }
}

fn processes(cluster: &Cluster, hosts: &[&str]) -> Result<Vec<String>> {
    hosts
        .iter()
        .map(|host| {
            sh(
                cluster,
                host,
                "docker inspect -f '{{.Name}} {{.State.Pid}}' $(docker ps -q | sort)",
            )
        })
        .collect()
}
