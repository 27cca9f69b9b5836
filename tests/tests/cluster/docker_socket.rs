//! `/var/run/docker.sock` and the other paths of Docker that stack files bind.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Returns a script that pings the API at `path` inside the first container named like `name`.
fn ping(name: &str, path: &str) -> String {
    format!(
        "pid=$(docker inspect -f '{{{{.State.Pid}}}}' $(docker ps -qf name={name} | head -n 1))
         curl -sf -m 5 --unix-socket /proc/$pid/root{path} http://docker/_ping"
    )
}

#[test]
fn docker_and_its_stacks_find_the_socket_also_after_a_restart() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let image = busybox();
    ensure!(cluster.host_sh("h1", "docker node ls")?.contains("Leader"));
    let bind = "--mount type=bind,source=/var/run/docker.sock,target=/api.sock,readonly";
    cluster.create_service("h1", "proxy", 1, &format!("{bind} {image} sleep 1000"))?;
    let binds = "-v /run/swarm/docker.sock:'/a b.sock' -v /run/swarm/cluster.sock:/cluster.sock";
    let run = format!("docker run -d --name alone {binds} -v /run:/host {image} sleep 1000");
    cluster.script("h1", &run)?;
    let before = cluster.script("h1", "docker ps -q --no-trunc")?;
    for is_graceful in [true, false] {
        if is_graceful {
            cluster.stop("h1")?
        } else {
            cluster.kill("h1")?
        }
        cluster.start("h1")?;
        cluster.wait_script("h1", &ping("proxy", "/api.sock"))?;
        for path in ["'/a b.sock'", "/cluster.sock", "/host/docker.sock"] {
            cluster.wait_script("h1", &ping("alone", path))?;
        }
    }
    ensure!(cluster.script("h1", "docker ps -q --no-trunc")? == before);
    let mounts = cluster.sh("h1", "proxy.1", "grep api.sock /proc/mounts")?;
    ensure!(
        mounts.lines().count() == 1 && mounts.contains(" ro,"),
        "{mounts}"
    );

    cluster.stop("h1")?;
    cluster.script("h1", "swarmd --down; [ ! -L /run/docker.sock ]")?;
    Ok(())
}

#[test]
fn the_path_stays_with_another_engine_and_a_setting_redirects_the_tasks() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    cluster.stop("h1")?;
    cluster.script(
        "h1",
        "ln -sf /run/other.sock /run/docker.sock; touch /run/other.sock",
    )?;
    cluster.start("h1")?;
    cluster.script("h1", "[ $(readlink /run/docker.sock) = /run/other.sock ]")?;
    let stack = format!(
        "echo 'services: {{proxy: {{image: {}, command: sleep 1000, stop_grace_period: 0s, \
         volumes: [/var/run/docker.sock:/api.sock]}}}}' | swarm stack deploy -c -",
        busybox()
    );
    let warning = "grep 'not swarmd.s socket on h1.*docker-socket'";
    cluster.wait_script("h1", &format!("{stack} --dry-run edge 2>&1 | {warning}"))?;
    cluster.script("h1", &format!("{stack} edge 2>&1 | {warning}"))?;

    cluster.stop("h1")?;
    cluster.script(
        "h1",
        "echo 'docker-socket = \"tasks\"' >>/etc/swarm/swarmd.toml",
    )?;
    cluster.start("h1")?;
    cluster.wait_script("h1", "swarm service update --force edge_proxy")?;
    cluster.wait_script("h1", &ping("proxy", "/api.sock"))?;
    cluster.wait_script("h1", &format!("! {stack} --dry-run edge 2>&1 | {warning}"))?;
    cluster.script("h1", "[ $(readlink /run/docker.sock) = /run/other.sock ]")?;
    Ok(())
}
