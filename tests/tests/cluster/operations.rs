//! Recovery, key rotation, upgrades and node maintenance while a service handles requests.

mod keys;
mod nodes;
mod recovery;
mod upgrade;

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;
use swarm_tests::load::Fetcher;

use crate::support::Commands as _;

/// The service `web` on the network `net`, with a client that sends requests continuously.
struct Workload {
    hosts: &'static [&'static str],
    fetcher: Fetcher,
    processes: Vec<String>,
}

impl Workload {
    /// Starts the client on the first of `hosts`, and records the containers of all of them.
    fn start(cluster: &Cluster, hosts: &'static [&'static str], flags: &str) -> Result<Self> {
        cluster.script("h1", "swarm network create -d overlay net")?;
        cluster.client("h1", "client", hosts[0], "net")?;
        cluster.script(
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

    fn ensure_no_request_failed(self, cluster: &Cluster) -> Result<()> {
        self.fetcher.finish(cluster, self.hosts[0], 1)?;
        Ok(())
    }

    fn ensure_undisturbed(self, cluster: &Cluster) -> Result<()> {
        let now = processes(cluster, self.hosts)?;
        ensure!(now == self.processes, "{:?} became {now:?}", self.processes);
        self.ensure_no_request_failed(cluster)
    }
}

fn processes(cluster: &Cluster, hosts: &[&str]) -> Result<Vec<String>> {
    hosts
        .iter()
        .map(|host| {
            cluster.script(
                host,
                "docker inspect -f '{{.Name}} {{.State.Pid}}' $(docker ps -q | sort)",
            )
        })
        .collect()
}
