//! Idle connections are reset once they can no longer be served, also behind a strict firewall.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::https::{create_certificate, curl};
use crate::support::Commands as _;

/// Drops invalid packets in every chain and before it accepts `lo`, and follows no connection whose
/// handshake it has not seen.
const FIREWALL: &str = "nft -f - <<END
table inet firewall {
    chain sane { ct state invalid drop; tcp flags & syn == 0 ct state new drop; }
    chain input {
        type filter hook input priority 0; policy drop;
        jump sane; ct state established,related accept; iif lo accept;
        meta l4proto != tcp accept; tcp dport { 80, 443, 2377 } accept;
    }
    chain output { type filter hook output priority 0; jump sane; }
    chain forward { type filter hook forward priority 0; jump sane; }
}
END";

/// A web server on the ports 80 and 81, whose `/cgi-bin/stream` begins a response and never ends it.
const SERVER: &str = r##"--init busybox sh -c '
    mkdir -p /w/cgi-bin; cd /w; echo ok >index.html
    printf "#!/bin/sh\necho; echo begun; sleep 9999" >cgi-bin/stream
    chmod +x cgi-bin/*; httpd -p 81; exec httpd -f'"##;

const CREATE: &str = "swarm service create -q --network net --update-monitor 1ms";

/// A client that waits for the rest of a response.
struct Stream {
    host: &'static str,
    command: String,
    output: String,
}

impl Stream {
    /// Runs `client` on `host` for the stream of `server`, and waits for the response to begin.
    fn open(cluster: &Cluster, host: &'static str, client: &str, server: &str) -> Result<Self> {
        let command = format!("{client} {server}/cgi-bin/stream");
        cluster.wait_script(host, &format!("timeout 5 {client} {server}/ | grep ok"))?;
        let output = cluster.script(host, "mktemp -p /run")?;
        let start = format!("({command} || true; echo ended) >{output} 2>&1 </dev/null &");
        cluster.script(host, &start)?;
        cluster.wait_script(host, &format!("grep begun {output}"))?;
        Ok(Self {
            host,
            command,
            output,
        })
    }

    fn has_ended(&self, cluster: &Cluster) -> Result<bool> {
        let output = cluster.script(self.host, &format!("cat {}", self.output))?;
        Ok(output.contains("ended"))
    }
}

fn await_ends(cluster: &Cluster, streams: &[Stream]) -> Result<()> {
    streams.iter().try_for_each(|stream| {
        let what = format!("{} on {} ends", stream.command, stream.host);
        wait_until(WAIT_TIMEOUT / 2, &what, || {
            Ok(stream.has_ended(cluster)?.then_some(()))
        })
    })
}

fn ensure_open(cluster: &Cluster, streams: &[Stream]) -> Result<()> {
    for stream in streams {
        ensure!(!stream.has_ended(cluster)?, "{} has ended", stream.command);
    }
    Ok(())
}

const CURL: &str = "curl -sSNg";
/// The client in the task `user`, which has the same firewall as the hosts.
const INSIDE: &str = "swarm exec user wget -qO-";

fn start(network_options: &str) -> Result<Cluster> {
    prepare(Cluster::up(3, 1)?, network_options)
}

/// Gives the hosts firewalls and IPv6 addresses, and starts the network `net` and the task `user` on h1.
fn prepare(cluster: Cluster, network_options: &str) -> Result<Cluster> {
    for (number, host) in (1..).zip(cluster.hosts()) {
        let address = format!("ip addr add fd00:99::{number}/64 dev eth0 nodad");
        cluster.script(&host, &format!("{address}\n{FIREWALL}"))?;
    }
    cluster.cli(
        "h1",
        &format!("network create -d overlay {network_options} net"),
    )?;
    cluster.client("h1", "user", "h1", "net")?;
    let pid = "$(swarm inspect -f '{{.State.Pid}}' $(swarm ps -q -f name=user))";
    let invalid = "table inet firewall { chain input { type filter hook input priority 0; ct state invalid drop; }; }";
    cluster.script("h1", &format!("nsenter -n -t {pid} nft '{invalid}'"))?;
    Ok(cluster)
}

/// Opens a stream from each kind of client of a port that is published on h1.
fn published_streams(cluster: &Cluster, port: u16) -> Result<Vec<Stream>> {
    let ipv4 = format!("http://{}:{port}", cluster.addr("h1")?);
    let ipv6 = format!("http://[fd00:99::1]:{port}");
    let clients = [
        ("h1", CURL, &format!("http://127.0.0.1:{port}")),
        ("h1", CURL, &ipv4),
        ("h1", CURL, &ipv6),
        ("h3", CURL, &ipv4),
        ("h3", CURL, &ipv6),
        ("h1", INSIDE, &ipv4),
    ];
    let open =
        |(host, client, server): (_, _, &String)| Stream::open(cluster, host, client, server);
    clients.into_iter().map(open).collect()
}

/// Starts the service `web` on h2, from where it can move, and opens a stream by every way to it.
fn all_streams(cluster: &Cluster) -> Result<Vec<Stream>> {
    let root = create_certificate(cluster, "create")?;
    cluster.script(
        "h1",
        &format!(
            "{CREATE} --name web -p 8080:80 --route host=shop.example,port=80,tls-secret=pem \
            --constraint node.role==worker --constraint node.hostname==h2 {SERVER}
        swarm service update -q --constraint-rm node.hostname==h2 web"
        ),
    )?;
    let mut streams = published_streams(cluster, 8080)?;
    let routed = format!("{} -N -m 600", curl(cluster, "h1", &root)?);
    streams.push(Stream::open(
        cluster,
        "h3",
        &routed,
        "https://shop.example",
    )?);
    streams.push(Stream::open(cluster, "h1", INSIDE, "http://web")?);
    for (kind, left, right) in [("a", "", ""), ("aaaa", "[", "]")] {
        let addr = cluster.script("h1", &format!(
            "swarm exec user nslookup -type={kind} tasks.web | awk '/^Address/ {{ it = $2 }} END {{ print it }}'"
        ))?;
        let server = format!("http://{left}{addr}{right}");
        streams.push(Stream::open(cluster, "h1", INSIDE, &server)?);
    }
    Ok(streams)
}

#[test]
fn clients_of_a_lost_task_are_reset_behind_a_firewall_that_drops_invalid_packets() -> Result<()> {
    let mut cluster = start("--ipv6")?;
    let streams = all_streams(&cluster)?;
    // The next acknowledgement of each client is then invalid too.
    cluster.script(
        "h1",
        "echo 0 >/proc/sys/net/netfilter/nf_conntrack_tcp_loose",
    )?;
    cluster.power_off("h2")?;
    await_ends(&cluster, &streams)?;
    let reload = "for family in ip ip6; do nft list table $family swarm-resets >/run/rules; nft --check -f /run/rules; done";
    cluster.script("h1", reload)?;
    cluster.cli("h1", "leave --force")?;
    cluster
        .script("h1", "! nft list tables | grep resets")
        .map(drop)
}

/// Lets `swarmd` of h2 hang, and later the task that has been replaced there. The host's kernel and
/// its WireGuard go on answering.
fn reset_on_a_hung_host(cluster: Cluster) -> Result<()> {
    let cluster = prepare(cluster, "--ipv6")?;
    let streams = all_streams(&cluster)?;
    let pid = "swarm inspect -f '{{.State.Pid}}' $(swarm ps -q -f name=web)";
    let pid = cluster.script("h2", pid)?;
    cluster.pause("h2")?;
    let tasks = "swarm service ps --format '{{.Node}} {{.DesiredState}}' web";
    cluster.wait_script("h1", &format!("{tasks} | grep 'h2 Shutdown'"))?;
    // Long enough for a whole test of the task, which still runs.
    sleep(Duration::from_secs(16));
    ensure_open(&cluster, &streams)?;

    cluster.script("h2", &format!("pkill -STOP --ns {pid} --nslist pid"))?;
    await_ends(&cluster, &streams)
}

#[test]
fn clients_of_a_replaced_task_are_reset_only_once_it_hangs() -> Result<()> {
    reset_on_a_hung_host(Cluster::up(3, 1)?)
}

#[test]
fn clients_of_a_hung_task_are_reset_without_encryption_too() -> Result<()> {
    reset_on_a_hung_host(Cluster::unencrypted(3, 1)?)
}

#[test]
fn both_ends_are_reset_when_a_port_is_no_longer_published() -> Result<()> {
    let cluster = start("--ipv6")?;
    cluster.script(
        "h1",
        &format!(
            "{CREATE} --name web -p 8080:80 -p 8081:81 --constraint node.hostname==h2 {SERVER}"
        ),
    )?;
    let (first, second) = (
        published_streams(&cluster, 8080)?,
        published_streams(&cluster, 8081)?,
    );
    let inside = [Stream::open(&cluster, "h1", INSIDE, "http://web")?];
    let await_connections = |count: usize| {
        let script = format!("[ $(swarm exec web netstat -tn | grep -c ESTABLISHED) = {count} ]");
        cluster.wait_script("h1", &script)
    };

    cluster.cli("h1", "service update -q --publish-rm 80 web")?;
    await_ends(&cluster, &first)?;
    await_connections(second.len() + inside.len())?;
    ensure_open(&cluster, &second)?;

    // With its last port, the node leaves the ingress network.
    cluster.cli("h1", "service update -q --publish-rm 81 web")?;
    await_ends(&cluster, &second)?;
    await_connections(inside.len())?;
    ensure_open(&cluster, &inside)
}

#[test]
fn clients_are_reset_when_their_port_goes_to_another_service_or_ends_with_its_own() -> Result<()> {
    // Without IPv6 in the network, the IPv6 proxy serves those clients.
    let mut cluster = start("")?;
    cluster.script(
        "h1",
        &format!(
            "nft add rule inet firewall input tcp dport 8080 accept
        {CREATE} --name old -p 8080:80 -p 8081:81 --constraint node.hostname==h2 {SERVER}
        {CREATE} --name new --stop-grace-period 1s --constraint node.hostname==h2 {SERVER}"
        ),
    )?;
    let streams = published_streams(&cluster, 8080)?;
    cluster.cli("h1", "service update -q --publish-rm 80 old")?;
    cluster.cli("h1", "service update -q --publish-add 8080:80 new")?;
    await_ends(&cluster, &streams)?;

    // The task cannot close its connections.
    let streams = published_streams(&cluster, 8080)?;
    cluster.script("h1", "swarm service rm old")?;
    cluster.power_off("h2")?;
    cluster.script("h1", "swarm service rm new")?;
    await_ends(&cluster, &streams)
}

#[test]
fn a_stream_ends_when_its_route_is_removed() -> Result<()> {
    let cluster = start("")?;
    let root = create_certificate(&cluster, "create")?;
    let route = "--route host=shop.example,port=80,tls-secret=pem";
    let routed = format!("{} -N -m 600", curl(&cluster, "h1", &root)?);
    // The node stays on the ingress network only the first time.
    for (name, other) in [("first", "-p 8081:81"), ("second", "")] {
        let flags = format!("{other} {route} --constraint node.hostname==h2");
        cluster.script("h1", &format!("{CREATE} --name {name} {flags} {SERVER}"))?;
        let stream = Stream::open(&cluster, "h3", &routed, "https://shop.example")?;
        cluster.cli(
            "h1",
            &format!("service update -q --route-rm shop.example {name}"),
        )?;
        await_ends(&cluster, &[stream])?;
        cluster.cli("h1", &format!("service rm {name}"))?;
    }
    Ok(())
}
