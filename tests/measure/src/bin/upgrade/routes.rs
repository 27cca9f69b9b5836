//! Checks that a site outlives an upgrade, and that the old build opens no protected path.

use std::path::Path;

use anyhow::{Result, ensure};
use swarm_lab::{Lab, LabConfig, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

const CERTIFICATE: &str = "cd /var/lib/swarm
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=site -keyout site.key -out site.crt \
        -addext subjectAltName=DNS:a.example,DNS:b.example
    cat site.crt site.key | swarm secret create pem -";

/// Upgrades the manager h1, and then the worker h2, of a cluster of its own.
pub fn check(config: &LabConfig, to: &Path) -> Result<()> {
    let mut config = config.clone();
    (config.hosts, config.managers) = (2, 1);
    let mut cluster = Cluster::of(Lab::up(&config)?);
    let help = cluster.host_sh("h1", "swarm service create --help || true")?;
    if !help.contains("--route") {
        println!("the old build has no routes");
        return Ok(());
    }
    let addr = cluster.addr("h1")?;
    cluster.swarm("h1", &["init", "--advertise-addr", addr])?;
    let join = cluster.host_sh("h1", "swarm join-token worker | grep SWMTKN")?;
    cluster.host_sh("h2", &join)?;
    cluster.host_sh("h1", CERTIFICATE)?;
    let [a, b] = ["a", "b"].map(|it| format!("--route=host={it}.example,port=80,tls-secret=pem"));
    let serve = "echo ok >/tmp/index.html; exec httpd -f -h /tmp";
    cluster.service(
        "h1",
        "site",
        1,
        &[&a, &b, "--init", &busybox(), "sh", "-c", serve],
    )?;
    wait_for(&cluster, "200 200 200 200")?;

    cluster.upgrade("h1", to)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    wait_for(&cluster, "200 200 200 200")?;
    let protect = "--route-add host=a.example,port=80,tls-secret=pem,allow=192.0.2.1";
    let said = cluster.host_sh(
        "h1",
        &format!("swarm service update -d {protect} site 2>&1"),
    )?;
    // An old node enforces the rule if it can, and otherwise serves nothing of that host name.
    let level: u32 = cluster
        .host_sh("h2", "swarmd --feature-level")?
        .trim()
        .parse()?;
    let has_rules = level >= swarm_proto::level::SITES;
    ensure!(
        said.contains("serves no route of a.example") != has_rules,
        "{said}"
    );
    let at_old = if has_rules { 403 } else { 404 };
    wait_for(&cluster, &format!("403 200 {at_old} 200"))?;
    let old = config.bin_dir.join("swarm");
    let update = format!("'{}' service update -d --label-add a=b site", old.display());
    cluster.host_sh("h1", &update)?;

    cluster.upgrade("h2", to)?;
    wait_for(&cluster, "403 200 403 200")?;
    println!("neither an old node nor an old CLI opened a protected route");
    Ok(())
}

/// Waits for these statuses of both host names at h1, and then at h2.
fn wait_for(cluster: &Cluster, expected: &str) -> Result<()> {
    let (first, second) = (cluster.addr("h1")?, cluster.addr("h2")?);
    let script = format!(
        "for node in {first} {second}; do for host in a b; do
            curl -s -m 10 -o /dev/null -w '%{{http_code}} ' --cacert /var/lib/swarm/site.crt \
                --connect-to ::$node: https://$host.example || true
        done; done"
    );
    wait_until(WAIT_TIMEOUT, expected, || {
        let found = cluster.host_sh("h1", &script)?;
        ensure!(found.trim() == expected, "the routes answer {found}");
        Ok(Some(()))
    })
}
