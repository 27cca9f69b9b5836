//! A rehearsal beside a running production, and two clusters on one location.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};
use swarm_tests::s3::{self, ADMIN, S3};
use swarm_tests::webhook::Receiver;

use crate::disasters::{add_row, create};
use crate::support::Commands as _;

/// Returns a cluster of h1 and h2, and the spare host h3.
fn production() -> Result<Cluster> {
    let cluster = Cluster::up(3, 1)?;
    cluster.script("h3", "swarm leave")?;
    cluster.wait_script("h1", "swarm node rm h3")?;
    create(&cluster, "db", "--constraint node.hostname==h2")?;
    add_row(&cluster, "db", "real")?;
    Ok(cluster)
}

#[test]
fn a_rehearsal_brings_the_data_back_and_sends_nothing_but_downloads() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = production()?;
    let (server, receiver) = (S3::start(&cluster)?, Receiver::start(&cluster)?);
    let (admin, url, image) = (server.env(ADMIN), &receiver.url, busybox());
    cluster.script("h1", &format!(
        "swarm cluster update --allow privileged --acme-directory https://172.30.99.254:1/directory
        swarm network create -d overlay net
        add() {{ swarm service create -q --update-monitor 1ms --init --name \"$@\"; }}
        loud='while :; do echo log; nslookup outside.example; nc -w 1 172.30.99.254 81; sleep 1; done'
        add bare --log-driver syslog --log-opt syslog-address=udp://172.30.99.254:82 {image} sh -c \"$loud\"
        add web --network net -p 8080:80 --route shop.example.com:80 {image} sh -c \"httpd -h /etc; $loud\"
        add bound --mount type=bind,src={dir},dst=/d {image} sleep 9999
        add hosted --network host {image} sleep 9999
        add mighty --privileged {image} sleep 9999
        swarm service create -q --name nightly --mode replicated-job --schedule '0 3 1 1 *' {image} true
        echo {url} | swarm notify add --after 1s ops -; swarm notify heartbeat --every 1s {url}
        {admin}; swarm backup --every 6h --volumes s3://backups/prod"
    ))?;
    cluster.wait_output("h1", "status", "(oldest volume: ")?;
    // Production keeps its containers, but must not be what changes the bucket.
    cluster.pause("h1")?;
    let objects = format!("{}'?list-type=2'", s3::curl(""));
    let before = cluster.script("h2", &objects)?;

    // Only the bucket and the registry may be contacted.
    let spare = cluster.addr("h3")?;
    cluster.script("h3", &format!(
        "nft 'add table inet watch; add set inet watch seen {{ type ipv4_addr . inet_service; flags dynamic; }}
        add chain inet watch out {{ type filter hook postrouting priority 200; }}
        add rule inet watch out ip saddr {spare} oif != lo ct direction original meta l4proto {{ tcp, udp }} th dport != {{ 8333, 5000 }} add @seen {{ ip daddr . th dport }}'"
    ))?;
    let rehearse = format!("{admin}; swarm restore --rehearse s3://backups/prod 2>&1");
    let report = cluster.script("h3", &rehearse)?;
    for part in [
        "volume db from",
        "service web: 1/1",
        "service bound: it has the writable bind mount",
        "service hosted: it uses the host's network",
        "service mighty: it is privileged",
        "service nightly: it is a scheduled job",
        "The oldest data is from",
        "The rehearsal took",
    ] {
        ensure!(report.contains(part), "{part}: {report}");
    }
    cluster.script(
        "h3",
        "swarm exec db.1 sh -c 'grep real /data/rows && echo TEST >>/data/rows'
        [ $(swarm ps -q | wc -l) = 3 ]; swarm status | grep rehearsal",
    )?;
    cluster.script("h2", &format!("curl -fsS -m 10 {spare}:8080/hostname"))?;
    cluster.wait_script(
        "h3",
        "[ $(swarm service logs bare 2>&1 | grep -c log$) -ge 3 ]",
    )?;
    cluster.script_fails(
        "h3",
        "swarm service run hosted true",
        "a rehearsal runs no task",
    )?;
    for command in [
        "--every 1h s3://backups/prod",
        "--volumes s3://backups/prod",
    ] {
        cluster.script_fails(
            "h3",
            &format!("{admin}; swarm backup {command}"),
            "is a rehearsal",
        )?;
    }
    let join = cluster.script("h3", "swarm join-token worker | grep SWMTKN")?;
    cluster.script("h2", &format!("! {join}; swarm ps | grep db.1"))?;
    let seen = cluster.script("h3", "nft list set inet watch seen")?;
    ensure!(!seen.contains("elements"), "{seen}");
    ensure!(cluster.script("h2", &objects)? == before);

    // The spare host then serves for the real thing.
    let restore = format!("{admin}; swarm restore s3://backups/prod");
    cluster.script_fails("h3", &restore, "runs a rehearsal")?;
    cluster.script(
        "h3",
        "swarm leave --force; [ -z \"$(swarm volume ls -q)\" ]; swarm volume create db",
    )?;
    cluster.script_fails("h3", &rehearse, "use a spare host")
}

#[test]
fn a_restore_takes_the_location_over_and_both_clusters_notice_the_other() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = production()?;
    let schedule = format!("swarm backup --every 3s --volumes {dir} 2>&1");
    cluster.script("h1", &schedule)?;
    cluster.wait_output("h1", "status", "(oldest volume: ")?;
    cluster.pause("h1")?;
    let newest = format!("$(ls {dir}/swarm-*.backup | tail -n 1)");
    cluster.script(
        "h3",
        &format!("swarm restore --force --forget-nodes {newest}"),
    )?;
    cluster.wait_script("h3", &format!("ls {dir}/.owner-2-*"))?;
    cluster.script("h3", "! swarm status | grep backup-location-shared")?;

    cluster.resume("h1")?;
    for host in ["h1", "h3"] {
        cluster.wait_output(host, "status", "[backup-location-shared]")?;
    }
    cluster.script_fails("h2", &format!("swarm restore --dry-run {dir}"), "--state")?;
    cluster.script("h1", "swarm backup --off")?;
    cluster.script("h3", &schedule)?;
    cluster.wait_script("h3", &format!("ls {dir}/.owner-3-*; swarm status | grep 'Last backup'; ! swarm status | grep backup-location"))?;

    // Another cluster is warned, and replaces no state of this one.
    cluster.script("h3", &format!("swarm backup {dir}"))?;
    cluster.script(
        "h2",
        &format!(
            "swarm leave --force; swarm init --advertise-addr {}",
            cluster.addr("h2")?
        ),
    )?;
    let other = cluster.script(
        "h2",
        &format!("swarm backup {dir} 2>&1; ls {dir}/*-manual.backup; {schedule}"),
    )?;
    ensure!(other.matches("another swarm").count() == 2, "{other}");
    Ok(())
}

#[test]
fn a_rehearsal_fails_for_a_volume_without_a_backup_and_still_judges_the_rest() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = production()?;
    // It works only in production. Elsewhere it runs for a moment, which its monitor period outlasts.
    let needy = format!(
        "--name needy --restart-delay 100ms {} sh -c 'nc 172.30.99.254 5000 </dev/null && exec sleep 9999'",
        busybox()
    );
    cluster.script(
        "h1",
        &format!(
            "swarm service create -q --init {needy} & needy=$!
        swarm service create -q --init --name fine {} sleep 9999; wait $needy; swarm backup {dir}",
            busybox()
        ),
    )?;
    let report = cluster.script(
        "h3",
        &format!("swarm restore --rehearse {dir} 2>&1 || echo exit $?"),
    )?;
    let (back, rest) = report.split_once("Does not run:").unwrap_or_default();
    ensure!(
        back.contains("service fine: 1/1 converged")
            && [
                "service db: it lacks",
                "service needy: 0/1",
                "has no backup in",
                "exit 1"
            ]
            .iter()
            .all(|it| rest.contains(it)),
        "{report}"
    );
    Ok(())
}
