//! The cluster setting that encrypts all overlays.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CloneFlags, setns};
use swarm_lab::{Lab, LabConfig, Nat, host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};
use swarm_tests::load::{ExternalClients, Fetcher};

use super::{Running, Steps as _, firewall, form};
use crate::https::{create_certificate, curl};
use crate::support::Commands as _;

const SWITCH_ON: &str = "cluster update --encrypt-overlays";
const SWITCH_OFF: &str = "cluster update --encrypt-overlays=false";

/// Forms a cluster with the service a on h1 and b on h2.
fn site(init_flags: &str) -> Result<Cluster> {
    let cluster = Cluster::unformed(2)?;
    form(
        &cluster,
        &format!("--dispatcher-heartbeat 20s {init_flags}"),
        cluster.addr("h1")?,
    )?;
    cluster.cli("h1", "network create --opt encrypted=false back")?;
    cluster.server("a", "h1", "--network back")?;
    cluster.server("b", "h2", "--network back --publish 8080:80")?;
    cluster.reaches("a", "b")?;
    Ok(cluster)
}

/// Runs `work` in the switch's network namespace.
fn on_switch<T: Send>(
    cluster: &Cluster,
    work: impl FnOnce() -> std::io::Result<T> + Send,
) -> Result<T> {
    let netns = cluster.switch_netns()?;
    let entered = move || -> Result<T> {
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        Ok(work()?)
    };
    std::thread::scope(|scope| scope.spawn(entered).join().expect("no panic"))
}

/// Whether the switch sees VXLAN or b's page between the nodes, on `back` or on the ingress network.
fn leaks(cluster: &Cluster) -> Result<bool> {
    leaks_during(cluster, || {
        let h1 = cluster.addr("h1")?;
        ensure!(cluster.fetch("a", "b")? == "page-of-b");
        ensure!(cluster.in_switch(&format!("curl -sSm 5 {h1}:8080"))? == "page-of-b\n");
        Ok(())
    })
}

/// Whether the switch sees VXLAN or b's page in h1's UDP traffic during `work`.
fn leaks_during(cluster: &Cluster, work: impl FnOnce() -> Result<()>) -> Result<bool> {
    let (file, h1) = (host_dir("h1").join("captured"), cluster.addr("h1")?);
    let mut tcpdump = Command::new("tcpdump");
    tcpdump.args(["-i", "h1", "-s", "600", "-nlA", "--immediate-mode", "udp"]);
    tcpdump
        .stdout(std::fs::File::create(&file)?)
        .stderr(Stdio::piped());
    let mut tcpdump = Running(on_switch(cluster, || tcpdump.spawn())?);
    let mut output = BufReader::new(tcpdump.0.stderr.take().context("a pipe")?).lines();
    ensure!(output.any(|line| line.is_ok_and(|line| line.contains("listening on"))));
    work()?;
    let seen = wait_until(WAIT_TIMEOUT, "all is captured", || {
        cluster.in_switch(&format!("bash -c 'echo the-last-packet >/dev/udp/{h1}/9'"))?;
        let text = String::from_utf8_lossy(&std::fs::read(&file)?).into_owned();
        Ok(text.contains("the-last-packet").then_some(text))
    })?;
    Ok(seen.contains("page-of-b") || seen.contains(".4789: "))
}

/// Sends full-size segments in both directions.
fn echo(mut stream: &TcpStream) -> Result<()> {
    let mut data = vec![b'x'; 30_000];
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(&data)?;
    stream.read_exact(&mut data).context("no echo")
}

#[test]
fn switching_encryption_on_and_off_fails_no_request_and_keeps_connections() -> Result<()> {
    let cluster = site("--encrypt-overlays=false")?;
    let h1 = cluster.addr("h1")?;
    let on_h2 = "--stop-signal KILL --constraint node.hostname==h2";
    cluster.create_service(
        "h1",
        "web",
        1,
        &format!("{on_h2} --publish 8081:80 {}", nginx()),
    )?;
    cluster.create_service(
        "h1",
        "echo",
        1,
        &format!("{on_h2} --publish 8082:7 {} nc -ll -p 7 -e cat", busybox()),
    )?;
    let stream = wait_until(WAIT_TIMEOUT, "both answer", || {
        cluster.in_switch(&format!("curl -sSm 5 {h1}:8081"))?;
        Ok(Some(on_switch(&cluster, || {
            TcpStream::connect((h1, 8082))
        })?))
    })?;
    echo(&stream)?;
    ensure!(leaks(&cluster)?, "the capture sees nothing");

    let inside = Fetcher::start(&cluster, "h1", "a.1", "http://b")?;
    let outside = ExternalClients::start(&cluster, &[format!("{h1}:8081")])?;
    for (command, is_on) in [(SWITCH_ON, true), (SWITCH_OFF, false)] {
        cluster.cli("h1", command)?;
        ensure!(leaks(&cluster)? != is_on, "after {command}");
        echo(&stream)?;
        ensure!(cluster.fetch("a", "b/large")?.len() == 1_000_000);
        ensure!(
            cluster
                .cli("h1", "network inspect ingress")?
                .contains("\"encrypted\"")
                == is_on
        );
    }
    outside.finish(1)?;
    inside.finish(&cluster, "h1", 1)?;
    Ok(())
}

#[test]
fn a_closed_tunnel_port_fails_the_switch_but_no_request() -> Result<()> {
    let mut cluster = site("--encrypt-overlays=false")?;
    firewall(&cluster, "h1", "udp dport 4790")?;
    let load = Fetcher::start(&cluster, "h1", "a.1", "http://b")?;
    cluster.cli_fails("h1", SWITCH_ON, "h1 does not reach h2: let UDP port 4790")?;
    cluster.kill("h1")?;
    cluster.start("h1")?;
    firewall(&cluster, "h1", "")?;
    cluster.wait_output("h1", SWITCH_ON, "All overlay traffic is encrypted")?;
    ensure!(!leaks(&cluster)?);
    load.finish(&cluster, "h1", 1)?;
    Ok(())
}

#[test]
fn the_switch_waits_for_the_port_of_a_node_that_has_no_overlay_yet() -> Result<()> {
    let cluster = Cluster::unencrypted(3, 1)?;
    cluster.cli("h1", "network create back")?;
    cluster.server("a", "h2", "--network back")?;
    firewall(&cluster, "h3", "udp dport 4790")?;
    cluster.cli_fails("h1", SWITCH_ON, "h3 does not reach h1: let UDP port 4790")?;
    cluster.server("b", "h3", "--network back")?;
    cluster.reaches("a", "b")?;
    cluster.cli("h1", "service rm b")?;
    firewall(&cluster, "h3", "")?;
    cluster.wait_output("h1", SWITCH_ON, "All overlay traffic is encrypted")?;
    for host in ["h1", "h3"] {
        cluster.wait_script(host, "! ss -uln | grep :4790")?;
    }
    Ok(())
}

#[test]
fn join_says_so_only_if_the_tunnel_cannot_pass_the_firewall() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.cli("h1", "init")?;
    let token = cluster.cli("h1", "join-token -q worker")?;
    let join = format!(
        "swarm join --token {} {} 2>&1 && swarm leave",
        token.trim(),
        cluster.addr("h1")?
    );
    let blocked = "UDP port 4790 is blocked between this node and the manager h1";
    for host in ["h1", "h2"] {
        firewall(&cluster, host, "udp dport 4790")?;
        let printed = cluster.script("h2", &join)?;
        ensure!(printed.contains(blocked), "{host}: {printed}");
        firewall(&cluster, host, "")?;
    }
    // Each node's own datagrams open a stateful firewall.
    for host in ["h1", "h2"] {
        cluster.script(
            host,
            "nft 'table ip stateful { chain in { type filter hook input priority 0; udp dport { 4789, 4790 } ct state new drop; }; }'",
        )?;
    }
    let printed = cluster.script("h2", &join)?;
    ensure!(!printed.contains("blocked"), "{printed}");
    // VXLAN's do not, because it sends from other ports.
    cluster.cli("h1", SWITCH_OFF)?;
    for host in ["h1", "h2"] {
        let printed = cluster.script("h2", &join)?;
        ensure!(
            printed.contains("UDP port 4789 is blocked"),
            "{host}: {printed}"
        );
        cluster.script(host, "nft delete table ip stateful")?;
    }
    let printed = cluster.script("h2", &join)?;
    ensure!(!printed.contains("blocked"), "{printed}");
    Ok(())
}

#[test]
fn without_encryption_only_members_can_send_into_an_overlay() -> Result<()> {
    let mut cluster = site("--encrypt-overlays=false")?;
    let (a, b) = (&cluster.addrs("a")?[0], &cluster.addrs("b")?[0]);
    let h2 = cluster.addr("h2")?.to_owned();
    let mac = cluster.inside("b", "ip -o link show eth0 | grep -o '02:42[^ ]*'")?;
    cluster.in_switch(&format!(
        "ip link add forged up type vxlan id 4096 dstport 4789 remote {h2} && ip address add {a}/24 dev forged &&
         ip neighbour add {b} dev forged lladdr {}", mac.trim()
    ))?;
    let task = cluster.tasks("h1", "b")?.remove(0).id;
    let arrives = |cluster: &Cluster| -> Result<bool> {
        let count = format!("nsenter --net=/run/swarm/netns/{task} nstat -asz IcmpInEchos");
        let before = cluster.script("h2", &count)?;
        cluster.in_switch(&format!("! ping -c 2 -i 0.2 -W 0.5 {b}"))?;
        Ok(cluster.script("h2", &count)? != before)
    };
    ensure!(!arrives(&cluster)?);

    // Another program's device on the same port still receives from anywhere.
    let theirs = "ip link add theirs up type vxlan id 77 dstport 4789 remote";
    cluster.script(
        "h2",
        &format!("{theirs} 172.30.99.254; ip address add 192.168.77.2/24 dev theirs"),
    )?;
    cluster.in_switch(&format!(
        "{theirs} {h2} && ip address add 192.168.77.1/24 dev theirs && ping -c 1 -w 20 192.168.77.2"
    ))?;

    // The filter outlives swarmd, is what stops the packets, and is restored.
    cluster.kill("h2")?;
    ensure!(!arrives(&cluster)?);
    let remove = "nft delete table ip swarm-vxlan";
    cluster.script("h2", remove)?;
    ensure!(arrives(&cluster)?, "the forged packets are wrong");
    cluster.start("h2")?;
    cluster.wait_script(
        "h2",
        &format!("nft list chain ip swarm-vxlan in && {remove}"),
    )?;
    cluster.wait_script("h2", "nft list table ip swarm-vxlan | grep drop")?;
    ensure!(!arrives(&cluster)?);
    cluster.reaches("a", "b")?;

    cluster.cli("h1", SWITCH_ON)?;
    let is_closed = "! nft list tables | grep swarm-vxlan";
    cluster.wait_script("h2", is_closed).map(drop)
}

#[test]
fn a_new_cluster_is_encrypted_from_the_start() -> Result<()> {
    let cluster = site("")?;
    cluster.cli("h1", "cluster update --task-history-limit 3")?;
    cluster.wait_output("h1", "info", "Overlay Encryption: on")?;
    ensure!(!leaks(&cluster)?);
    ensure!(
        cluster
            .inside("a", "ip link show eth0")?
            .contains("mtu 1370")
    );
    let curl = curl(&cluster, "h1", &create_certificate(&cluster, "create")?)?;
    cluster.cli(
        "h1",
        "service update -d --route-add host=shop.example,port=80,tls-secret=pem b",
    )?;
    let request = format!("{curl} https://shop.example | grep page-of-b");
    ensure!(!leaks_during(&cluster, || cluster
        .wait_script("h1", &request)
        .map(drop))?);
    cluster.cli("h1", "network update --rotate-keys ingress")?;
    cluster.reaches("a", "b")
}

#[test]
fn the_switch_connects_two_workers_behind_separate_nats() -> Result<()> {
    let mut config = LabConfig::new(3, 1)?;
    config.nat = ["h2", "h3"]
        .map(|host| (host.to_owned(), Nat::Symmetric))
        .into();
    let cluster = Cluster::of(Lab::up(&config)?);
    cluster.wait_output("h1", "info", "Overlay Encryption: on")?;
    cluster.cli("h1", SWITCH_OFF)?;
    cluster.cli("h1", "network create back")?;
    cluster.server("a", "h2", "--network back")?;
    cluster.server("b", "h3", "--network back")?;
    cluster.wait_script("h1", "swarm net check | grep 'behind separate NATs'")?;
    cluster.cli("h1", SWITCH_ON)?;
    ensure!(!leaks_during(&cluster, || {
        ensure!(cluster.fetch("a", "b")? == "page-of-b");
        ensure!(cluster.fetch("b", "a/large")?.len() == 1_000_000);
        Ok(())
    })?);
    cluster.cli_fails("h1", SWITCH_OFF, "is behind NAT")?;
    ensure!(cluster.fetch("a", "b")? == "page-of-b");
    Ok(())
}
