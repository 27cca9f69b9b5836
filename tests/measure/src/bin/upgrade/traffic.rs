//! Traffic through a published port and over an encrypted network during the upgrade.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};
use swarm_tests::load::{ExternalClients, Fetcher};

/// Fetches the published page over IPv6.
const FETCH_IPV6: &str = "curl -gsSf -m 2 -o /dev/null 'http://[::1]:8080/'";

/// Clients of the service "sealed".
pub(crate) struct Traffic {
    /// The host of the clients.
    host: &'static str,
    /// Whether the old build has opened the port on IPv6.
    was_dual_stack: bool,
    published: ExternalClients,
    encrypted: Fetcher,
}

impl Traffic {
    /// Runs the service on `server` and its clients on `host`. Returns `None` if the build has no
    /// `net check`, which came with encrypted networks.
    pub(crate) fn start(
        cluster: &Cluster,
        server: &str,
        host: &'static str,
    ) -> Result<Option<Self>> {
        if cluster.swarm("h1", &["net", "check", "--help"]).is_err() {
            return Ok(None);
        }
        cluster.swarm("h1", &["network", "create", "--opt=encrypted", "sealed"])?;
        let placed = format!("--constraint=node.hostname=={server}");
        let args = [&placed, "--network=sealed", "--publish=8080:80", &nginx()];
        cluster.service("h1", "sealed", 1, &args)?;
        cluster.client("h1", "caller", host, "sealed")?;
        let port = format!("{}:8080", cluster.addr(host)?);
        wait_until(WAIT_TIMEOUT, "the service answers", || {
            let both = format!("timeout 2 wget -qO /dev/null sealed {port}");
            cluster.sh(host, "caller.1", &both).map(Some)
        })?;
        Ok(Some(Self {
            host,
            was_dual_stack: cluster
                .host_sh(host, &format!("{FETCH_IPV6} --retry 3 --retry-all-errors"))
                .is_ok(),
            published: ExternalClients::start(cluster, &[port])?,
            encrypted: Fetcher::start(cluster, host, "caller.1", "http://sealed")?,
        }))
    }

    /// Checks that no request has failed, and that the port opens on IPv6 only when asked to.
    pub(crate) fn finish(self, cluster: &Cluster) -> Result<()> {
        self.published.finish(100)?;
        self.encrypted.finish(cluster, self.host, 100)?;

        cluster.swarm("h1", &["service", "update", "--env-add=NEW=1", "sealed"])?;
        let opened = cluster.host_sh(self.host, FETCH_IPV6).is_ok();
        ensure!(
            opened == self.was_dual_stack,
            "an update has changed an old port; open on IPv6: {opened}"
        );
        let opt_in = "--label-add=swarm.publish.ipv6=true";
        cluster.swarm("h1", &["service", "update", opt_in, "sealed"])?;
        wait_until(WAIT_TIMEOUT, "the port is open on IPv6", || {
            cluster.host_sh(self.host, FETCH_IPV6).map(Some)
        })?;
        println!("a published port and an encrypted network failed no request");
        Ok(())
    }
}
