//! What becomes of connections that only wait to read, when their node returns from an outage.

use std::time::Duration;

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

/// A client without a timeout or keepalive, which connects again when its connection ends. It
/// adds a line to `log` for each connection.
fn subscriber(channel: &str, server: &str, log: &str) -> String {
    format!(
        "while :; do busybox nc {server} 6379 -e sh -c \"echo SUBSCRIBE {channel}; echo connected >>{log}; cat >/dev/null\" || true; sleep 0.2; done"
    )
}

/// Starts Redis on h1, and a task on h2 that subscribes to each of `channels` at its server.
/// That task is replaced in an outage, but stays because its replacement needs ten minutes.
fn start(network_options: &str, channels: &[(&str, &str)]) -> Result<Cluster> {
    let cluster = Cluster::up(3, 1)?;
    let loops = channels.iter().map(|(channel, server)| {
        subscriber(&format!("{channel}-$NODE"), server, "/dev/null") + " & "
    });
    let loops = String::from_iter(loops);
    let create = "swarm service create -q --network net --update-monitor 1ms";
    cluster.script(
        "h1",
        &format!(
            "swarm network create -d overlay {network_options} net
            {create} --name db --constraint node.hostname==h1 redis redis-server --protected-mode no --tcp-keepalive 0
            {create} --name worker --init -e 'NODE={{{{.Node.Hostname}}}}' --constraint node.hostname==h2 busybox sh -c '{loops} wait'
            swarm service update -d --update-monitor 10m --constraint-rm node.hostname==h2 worker"
        ),
    )?;
    for (channel, _) in channels {
        await_subscribers(&cluster, &format!("{channel}-h2"), 1)?;
    }
    Ok(cluster)
}

fn await_subscribers(cluster: &Cluster, channel: &str, count: usize) -> Result<()> {
    let script = format!("swarm exec db redis-cli publish {channel} job | grep -x {count}");
    cluster.wait_script("h1", &script).map(drop)
}

fn isolate(cluster: &Cluster, host: &str) -> Result<()> {
    let others = cluster.hosts().into_iter().filter(|other| other != host);
    for other in others {
        cluster.cut(host, &other)?;
    }
    Ok(())
}

fn container_on(cluster: &Cluster, host: &str, service: &str) -> Result<String> {
    cluster.script(host, &format!("swarm ps -q -f name={service} | grep ."))
}

fn await_single_worker(cluster: &Cluster) -> Result<()> {
    let states = "swarm service ps --format '{{.CurrentState}}' worker";
    let script = format!("[ $({states} | grep -cvE 'Shutdown|Failed') = 1 ]");
    cluster.wait_script("h1", &script).map(drop)
}

#[test]
fn a_task_that_stays_learns_that_its_connections_were_reset() -> Result<()> {
    let own_ipv6 =
        "$(nslookup -type=aaaa tasks.db | awk \"/^Address/ { it = \\$2 } END { print it }\")";
    let channels = [("vip", "db"), ("direct", "tasks.db"), ("ipv6", own_ipv6)];
    let mut cluster = start("--ipv6", &channels)?;
    let original = container_on(&cluster, "h2", "worker")?;
    let await_all = |cluster: &Cluster, count| {
        channels.iter().try_for_each(|(channel, _)| {
            await_subscribers(cluster, &format!("{channel}-h2"), count)
        })
    };
    type Change = fn(&mut Cluster) -> Result<()>;
    let outages: [(&str, Change, Change); 3] = [
        (
            "the task's node is cut off",
            |cluster| isolate(cluster, "h2"),
            |cluster| cluster.heal(),
        ),
        (
            "the task's node is suspended, and so notices no outage",
            |cluster| cluster.pause("h2").and_then(|()| isolate(cluster, "h2")),
            |cluster| cluster.heal().and_then(|()| cluster.resume("h2")),
        ),
        (
            "both daemons have forgotten the outage",
            |cluster| cluster.kill("h2").and_then(|()| isolate(cluster, "h2")),
            |cluster| {
                cluster.kill("h1")?;
                cluster.heal()?;
                cluster.start("h1")?;
                cluster.start("h2")
            },
        ),
    ];
    for (outage, begin, end) in outages {
        eprintln!("{outage}");
        begin(&mut cluster)?;
        await_all(&cluster, 0)?;
        end(&mut cluster)?;
        await_all(&cluster, 1)?;
        await_single_worker(&cluster)?;
        ensure!(container_on(&cluster, "h2", "worker")? == original);
    }
    Ok(())
}

#[test]
fn clients_of_an_isolated_manager_learn_of_resets_and_keep_their_other_connections() -> Result<()> {
    let cluster = start("--opt encrypted", &[("vip", "db")])?;
    let create =
        "swarm service create -q --network net --update-monitor 1ms --constraint node.hostname==h2";
    cluster.script(
        "h1",
        &format!(
            "{create} --name pinned --init busybox sh -c '{}'
            {create} --name cache -p 6379:6379 redis redis-server --protected-mode no --tcp-keepalive 0
            swarm service update -d --constraint-rm node.hostname==h2 cache",
            subscriber("kept", "db", "/kept")
        ),
    )?;
    let outside = subscriber("outside", cluster.addr("h1")?, "/dev/null");
    cluster.script("h3", &format!("({outside}) >/dev/null 2>&1 </dev/null &"))?;
    let has_outside_client = "swarm exec cache redis-cli publish outside job | grep -x 1";
    cluster.wait_script("h1", has_outside_client)?;
    await_subscribers(&cluster, "kept", 1)?;

    isolate(&cluster, "h1")?;
    await_subscribers(&cluster, "vip-h2", 0)?;
    cluster.wait_script(
        "h1",
        "swarm service ps cache | grep 'h2 *Shutdown *Running'",
    )?;
    cluster.heal()?;
    await_subscribers(&cluster, "vip-h2", 1)?;
    cluster.wait_script(
        "h1",
        "swarm service ps cache | grep 'h2 *Shutdown *Shutdown'",
    )?;
    cluster.wait_script("h1", has_outside_client)?;
    await_subscribers(&cluster, "kept", 1)?;
    let connections = cluster.script("h2", "swarm exec pinned cat /kept")?;
    ensure!(connections.lines().count() == 1, "{connections}");
    Ok(())
}

#[test]
fn connections_that_their_server_gives_up_in_an_outage_or_after_it_end() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let create = "swarm service create -q --update-monitor 1ms --constraint";
    let inside = subscriber("inside", "db", "/dev/null");
    let on_host = [cluster.addr("h1")?, cluster.addr("h2")?, "127.0.0.1"]
        .map(|server| subscriber("host", server, "/dev/null"))
        .join(" & ");
    cluster.script(
        "h1",
        &format!(
            "swarm network create -d overlay --subnet 10.77.0.0/24 net
            {create} node.hostname==h1 --name db --network net -p 6379:6379 redis redis-server --protected-mode no --tcp-keepalive 0
            {create} node.hostname==h2 --name inside --network net --init busybox sh -c '{inside}'
            {create} node.hostname==h2 --name host --network host --init busybox sh -c '{on_host}'"
        ),
    )?;
    await_subscribers(&cluster, "inside", 1)?;
    await_subscribers(&cluster, "host", 3)?;
    let [in_db, in_client] = ["db", "inside"].map(|name| {
        format!(
            "nsenter -n -t $(docker inspect -f '{{{{.State.Pid}}}}' $(swarm ps -q -f name={name}))"
        )
    });
    // TCP gives up a FIN long after its last attempt. Here no FIN gets through, and the server gives
    // up about 13 s after it has closed the connection.
    cluster.script("h2", &format!(
        "{in_client} nft 'add table inet test; add chain inet test in {{ type filter hook input priority 0; }}
            add rule inet test in tcp flags & fin == fin drop'"
    ))?;
    cluster.script(
        "h1",
        &format!("{in_db} sysctl net.ipv4.tcp_orphan_retries=5"),
    )?;
    let is_acknowledged = format!("! {in_db} ss -Htno state established | grep timer:.on");
    cluster.wait_script("h1", &is_acknowledged)?;
    isolate(&cluster, "h2")?;
    wait_until(WAIT_TIMEOUT, "h1 has noticed the outage", || {
        Ok(cluster
            .log("h1")?
            .contains("node is unreachable")
            .then_some(()))
    })?;
    // The server forgets the connections of the host's network, and closes the other one.
    cluster.script(
        "h1",
        &format!(
            "{in_db} ss -K state established not dst 10.77.0.0/24
        swarm exec db redis-cli client kill type pubsub"
        ),
    )?;
    cluster.heal()?;
    await_subscribers(&cluster, "inside", 1)?;
    await_subscribers(&cluster, "host", 3)
}

#[test]
fn an_orderly_close_in_an_outage_does_not_wait_for_the_next_retransmission() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let create = "swarm service create -q --update-monitor 1ms --constraint";
    let ipv6 =
        "$(nslookup -type=aaaa tasks.db | awk \"/^Address/ { it = \\$2 } END { print it }\")";
    let inside = ["db", ipv6]
        .map(|server| subscriber("jobs", server, "/dev/null"))
        .join(" & ");
    let on_host = subscriber("jobs", "127.0.0.1", "/dev/null");
    cluster.script(
        "h1",
        &format!(
            "swarm network create -d overlay --ipv6 net
            {create} node.hostname==h1 --name db --network net -p 6379:6379 redis redis-server --protected-mode no --tcp-keepalive 0
            {create} node.hostname==h2 --name inside --network net --init busybox sh -c '{inside}'
            {create} node.hostname==h2 --name host --network host --init busybox sh -c '{on_host}'"
        ),
    )?;
    await_subscribers(&cluster, "jobs", 3)?;
    isolate(&cluster, "h2")?;
    // The close follows a message. After seven retransmissions, the next one is 26 s away.
    let in_db =
        "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' $(swarm ps -q -f name=db[.]1[.]))";
    cluster.script(
        "h1",
        "swarm exec db sh -c 'redis-cli publish jobs last; redis-cli client kill type pubsub'",
    )?;
    let backed_off = format!("[ $({in_db} ss -Hti state fin-wait-1 | grep -c backoff:7) = 3 ]");
    cluster.wait_script("h1", &backed_off)?;
    cluster.heal()?;
    wait_until(Duration::from_secs(20), "all have subscribed again", || {
        let count = cluster.script("h1", "swarm exec db redis-cli publish jobs next")?;
        Ok((count.trim() == "3").then_some(()))
    })
}
