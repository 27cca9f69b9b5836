//! The whole cluster as one engine: `docker` against a manager's `cluster.sock`.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};

use crate::support::Commands as _;

/// Runs `docker` against a host's cluster socket.
fn docker(cluster: &Cluster, host: &str, line: &str) -> Result<String> {
    let socket = "unix:///run/swarm/cluster.sock";
    cluster.host_sh(host, &format!("exec 2>&1; docker -H {socket} {line}"))
}

/// Runs `docker` against a host's node socket.
fn docker_on_node(cluster: &Cluster, host: &str, line: &str) -> Result<String> {
    let socket = "unix:///run/swarm/docker.sock";
    cluster.host_sh(host, &format!("exec 2>&1; docker -H {socket} {line}"))
}

/// Like [`docker`], on a terminal.
fn docker_on_tty(cluster: &Cluster, host: &str, line: &str) -> Result<String> {
    let socket = "unix:///run/swarm/cluster.sock";
    cluster.host_sh(
        host,
        &format!("script -qec 'docker -H {socket} {line}' /dev/null"),
    )
}

#[test]
fn dockers_walk_through_runs_on_the_cluster_as_one_engine() -> Result<()> {
    let cluster = Cluster::up(3, 2)?;
    let (nginx, busybox) = (nginx(), busybox());
    let info = docker(&cluster, "h1", "info")?;
    ensure!(
        info.contains("Nodes: 3") && info.contains("  h3: "),
        "{info}"
    );
    let create = "network create --driver overlay --subnet=10.0.9.0/24 my-net";
    let id = docker(&cluster, "h1", create)?;
    let list = "network ls --no-trunc --filter name=my-net --format '{{.ID}}'";
    ensure!(docker(&cluster, "h1", list)? == id);
    // A node's own socket shows the same network.
    ensure!(docker_on_node(&cluster, "h2", list)? == id);

    let web = format!("run -itd --name=web --network=my-net --env=constraint:node==h1 {nginx}");
    docker(&cluster, "h1", &web)?;
    let get = format!(
        "run -it --rm --network=my-net --env=constraint:node==h3 {busybox} wget -O- http://web"
    );
    let page = docker_on_tty(&cluster, "h1", &get)?;
    ensure!(page.contains("Welcome to nginx!"), "{page}");
    let links = docker(&cluster, "h2", "exec web ip addr")?;
    ensure!(
        links.contains("inet 10.0.9.") && links.contains("mtu 1370") && links.contains("eth1"),
        "{links}"
    );
    let more = "network create --driver overlay --subnet 10.0.10.0/24 my-multi-host-network";
    docker(&cluster, "h1", more)?;
    let service = format!(
        "service create --detach --replicas 2 --network my-multi-host-network --name my-web {nginx}"
    );
    docker(&cluster, "h1", &service)?;
    cluster.wait_running("h1", "my-web", 2)?;
    Ok(())
}

#[test]
fn containers_of_all_nodes_are_reached_from_every_manager() -> Result<()> {
    let cluster = Cluster::up(3, 2)?;
    let busybox = busybox();
    docker_on_node(
        &cluster,
        "h3",
        &format!("run -d --name own {busybox} sleep 1000000"),
    )?;
    let place = format!("run -d --name web --env constraint:node==h3 {busybox}");
    docker(
        &cluster,
        "h1",
        &format!("{place} sh -c 'echo hello; sleep 1000000'"),
    )?;
    let names = "ps --format '{{.Names}}'";
    let listed = docker(&cluster, "h2", names)?;
    ensure!(
        listed.lines().collect::<Vec<_>>() == ["web", "h3/own"],
        "{listed}"
    );
    // The name is taken on all nodes.
    let again = docker(
        &cluster,
        "h2",
        &format!("create --name web {busybox}; echo $?"),
    )?;
    ensure!(
        again.contains("The container name \"/web\" is already in use") && again.ends_with("1\n"),
        "{again}"
    );

    for (line, expected) in [
        ("logs web", "hello"),
        ("exec web hostname", ""),
        ("exec h3/own echo there", "there"),
        ("stats --no-stream web", "web"),
        ("top web", "sleep"),
    ] {
        let output = docker(&cluster, "h2", line)?;
        ensure!(output.contains(expected), "{line}: {output}");
    }
    let copy = "cp web:/etc/hostname /etc/swarm/it && cat /etc/swarm/it && rm /etc/swarm/it";
    let hostname = docker(&cluster, "h2", "exec web hostname")?;
    ensure!(docker(&cluster, "h2", copy)? == hostname);
    let sent = "exec -i web cat < /etc/passwd";
    ensure!(docker(&cluster, "h1", sent)?.contains("root:"));
    let ended = docker(&cluster, "h1", "exec web sh -c 'exit 7'; echo $?")?;
    ensure!(ended.trim_end().ends_with('7'), "{ended}");

    // A volume ties its containers to its node.
    let data = format!("run --rm -v data:/data --env constraint:node==h2 {busybox} touch /data/x");
    docker(&cluster, "h1", &data)?;
    for _ in 0..3 {
        let look = format!("run --rm -v data:/data {busybox} ls /data");
        ensure!(docker(&cluster, "h1", &look)?.trim() == "x");
    }
    let elsewhere = format!("run --rm -v data:/data --env constraint:node==h1 {busybox} true");
    let refused = docker(&cluster, "h1", &format!("{elsewhere}; echo $?"))?;
    ensure!(refused.contains("volume data is on node h2"), "{refused}");
    Ok(())
}

#[test]
fn unreachable_node_keeps_its_containers() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let busybox = busybox();
    let place = format!("run -d --name web --env constraint:node==h2 {busybox} sleep 1000000");
    // The ID follows the output of the image pull.
    let id = docker(&cluster, "h1", &place)?;
    let id = id.lines().last().unwrap_or_default();
    cluster.kill("h2")?;
    let status = "ps --no-trunc --format '{{.ID}} {{.Names}} {{.Status}}'";
    wait_until(
        WAIT_TIMEOUT,
        "the container is shown as unreachable",
        || {
            let listed = docker(&cluster, "h1", status)?;
            let silent = format!("{id} web Host Down (h2 is unreachable)");
            Ok((listed.trim() == silent).then_some(()))
        },
    )?;
    let refused = docker(&cluster, "h1", "exec web true; echo $?")?;
    ensure!(refused.contains("h2"), "{refused}");
    let taken = docker(
        &cluster,
        "h1",
        &format!("create --name web {busybox}; true"),
    )?;
    ensure!(taken.contains("already in use"), "{taken}");
    cluster.start("h2")?;
    wait_until(WAIT_TIMEOUT, "it runs as before", || {
        let listed = docker(&cluster, "h1", status)?;
        Ok(listed.starts_with(&format!("{id} web Up")).then_some(()))
    })
}

#[test]
fn attached_clients_that_disconnect_are_released_and_half_closed_ones_are_kept() -> Result<()> {
    let cluster = Cluster::up(3, 2)?;
    let run = "run -d --name=quiet --env=constraint:node==h3";
    docker(&cluster, "h1", &format!("{run} {} sleep 1000", busybox()))?;
    let pid = docker(&cluster, "h1", "inspect -f {{.State.Pid}} quiet")?;
    let shim = cluster.host_sh("h3", &format!("ps -o ppid= -p {pid}"))?;
    let count = format!("ls /proc/{}/fd | wc -l", shim.trim());
    let before: usize = cluster.host_sh("h3", &count)?.trim().parse()?;
    // One of the managers reaches h3 through the other.
    let paths = [("h1", "cluster"), ("h2", "cluster"), ("h3", "docker")];
    let client = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/abandoned.py");
    for (host, socket) in paths {
        let start =
            format!("/usr/bin/python3 {client} /run/swarm/{socket}.sock quiet >/run/attach 2>&1 &");
        cluster.host_sh(host, &start)?;
        cluster.wait_script(host, "grep -x attached /run/attach")?;
    }
    cluster.wait_script(
        "h3",
        &format!("[ $({count}) -le {} ]", before + paths.len()),
    )?;
    docker(&cluster, "h1", "exec quiet sh -c 'echo late >/proc/1/fd/1'")?;
    for (host, _) in paths {
        cluster.wait_script(host, "grep -x late /run/attach")?;
    }
    Ok(())
}
