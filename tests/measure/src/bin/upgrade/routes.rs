//! Checks that a site with an access rule outlives `swarm upgrade`, and when that can go back.

use std::path::Path;

use anyhow::{Result, ensure};
use swarm_lab::{Lab, LabConfig, wait_until};
use swarm_proto::level::LEVEL;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

const CERTIFICATE: &str = "cd /var/lib/swarm
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=site -keyout site.key -out site.crt \
        -addext subjectAltName=DNS:a.example,DNS:b.example
    cat site.crt site.key | swarm secret create pem -";

/// Upgrades the manager h1 and the worker h2 of a cluster of its own.
pub fn check(config: &LabConfig, to: &Path) -> Result<()> {
    let mut config = config.clone();
    (config.hosts, config.managers) = (2, 1);
    let cluster = Cluster::of(Lab::up(&config)?);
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
    let protect = "--route-add=host=a.example,port=80,tls-secret=pem,allow=192.0.2.1";
    cluster.swarm("h1", &["service", "update", protect, "site"])?;
    let [old, new] = [config.bin_dir.as_path(), to].map(Path::display);
    let upgrade = format!("'{new}/swarm' upgrade --timeout 2m --monitor 1s --binary");
    for script in [
        format!("{upgrade} '{new}/swarmd' h2"),
        format!("{upgrade} '{old}/swarmd' h2"),
        format!("{upgrade} '{new}/swarmd'"),
        format!("swarm info | grep 'Feature Level: {LEVEL}'"),
        format!("'{old}/swarm' service update -d --label-add a=b site"),
        format!("! {upgrade} '{old}/swarmd'"),
    ] {
        cluster.host_sh("h1", &script)?;
        wait_for(&cluster, "403 200 403 200")?;
    }
    println!("a site outlived `swarm upgrade`, which could go back until its end");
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
