//! A lost quorum, lost managers, lost hosts, lost addresses and lost time.

use anyhow::{Context as _, Result, ensure};
use swarm_tests::cluster::Cluster;

use super::{Served, ready, refused, sh, soon};
use crate::addresses::readdress;

/// What must be the same afterwards.
const FACTS: &str = "swarm service inspect -f '{{.ID}} {{json .Endpoint}} {{json .Spec.Mode}}' web; swarm network inspect -f '{{json .IPAM}}' net; swarm secret ls -q";

fn destroy_disk(cluster: &mut Cluster, host: &str) -> Result<()> {
    cluster.kill(host)?;
    sh(cluster, host, "swarmd --down; rm -rf /var/lib/swarm/*").map(drop)
}

#[test]
fn a_survivor_goes_on_alone_and_the_old_majority_comes_back_as_workers() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    sh(&cluster, "h1", "swarm node drain h2; swarm node drain h3")?;
    let served = Served::start(&cluster, &["h4", "h1"], "--replicas 4")?;
    refused(&cluster, "h1", "swarm recover --yes", "has a quorum")?;
    cluster.kill("h2")?;
    cluster.kill("h3")?;
    refused(&cluster, "h1", "swarm recover", "unreachable: ")?;
    sh(
        &cluster,
        "h1",
        "swarm recover --yes; swarm network create -d overlay after",
    )?;
    ready(&cluster, "h1", 2)?;
    // Among themselves they are a quorum, and the worker reaches them only.
    for host in ["h2", "h3"] {
        cluster.cut("h1", host)?;
        cluster.start(host)?;
    }
    soon(&cluster, "h2", "swarm service rm web")?;
    cluster.kill("h1")?;
    soon(
        &cluster,
        "h4",
        "swarm info | grep 'not connected to any manager'",
    )?;
    // One of them is to be a manager again before it knows of anything.
    cluster.start("h1")?;
    sh(&cluster, "h1", "swarm node promote h3")?;
    cluster.heal()?;
    ready(&cluster, "h1", 4)?;
    soon(&cluster, "h2", "swarm node ls 2>&1 | grep 'Worker nodes'")?;
    soon(
        &cluster,
        "h3",
        "swarm network inspect after; swarm service inspect web",
    )?;
    // Once more, as Docker's users do it.
    cluster.kill("h3")?;
    sh(
        &cluster,
        "h1",
        "docker swarm init --force-new-cluster --autolock | grep SWMKEY; swarm network rm after",
    )?;
    ready(&cluster, "h1", 3)?;
    served.nobody_noticed(&cluster)
}

#[test]
fn thirty_tasks_are_adopted_from_their_agents() -> Result<()> {
    let mut cluster = Cluster::up(4, 1)?;
    sh(&cluster, "h4", "swarm leave")?;
    sh(
        &cluster,
        "h1",
        "swarm node rm -f h4; swarm node drain h1; printf hunter2 | swarm secret create key -
        swarm service create -d --name each --mode global busybox sleep 1000000",
    )?;
    let served = Served::start(
        &cluster,
        &["h2", "h3"],
        "--replicas 27 --secret key -p 8080:80",
    )?;
    sh(
        &cluster,
        "h1",
        "swarm service create -d --name idle --replicas 0 --network net nginx",
    )?;
    let (facts, tasks) = (
        sh(&cluster, "h1", FACTS)?,
        cluster.wait_running("h1", "web", 27)?,
    );
    let accept = sh(
        &cluster,
        "h4",
        "swarm recover --from-agents | grep -- --accept",
    )?;
    refused(&cluster, "h2", &accept, "this node is connected to the manager")?;
    destroy_disk(&mut cluster, "h1")?;
    soon(&cluster, "h2", &accept)?;
    refused(
        &cluster,
        "h4",
        "swarm recover --finish",
        "not yet been accepted by h3",
    )?;
    refused(
        &cluster,
        "h4",
        "swarm network create -d overlay early",
        "being recovered",
    )?;
    cluster.kill("h4")?;
    cluster.start("h4")?;
    soon(&cluster, "h3", &accept)?;
    let said = sh(&cluster, "h4", "swarm recover --finish")?;
    ensure!(
        said.contains("30 tasks") && said.contains("Lost: service idle"),
        "{said}"
    );
    ready(&cluster, "h4", 3)?;
    assert_eq!(sh(&cluster, "h4", FACTS)?, facts);
    assert_eq!(cluster.wait_running("h4", "web", 27)?, tasks);
    // It is a cluster like any other.
    sh(
        &cluster,
        "h4",
        "swarm service scale web=28; curl -sf -m 10 172.30.99.4:8080; swarm net check",
    )?;
    assert_eq!(
        cluster.sh("h4", "web.28", "cat /run/secrets/key")?,
        "hunter2"
    );
    served.nobody_noticed(&cluster)
}

#[test]
fn one_of_the_workers_can_be_the_new_manager() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    sh(
        &cluster,
        "h1",
        "swarm node drain h1; swarm network create --attachable --ipv6 -o encrypted -d overlay open",
    )?;
    sh(
        &cluster,
        "h3",
        "swarm run -d --name own --network open nginx",
    )?;
    let served = Served::start(
        &cluster,
        &["h2", "h3"],
        "--replicas 2 --network open -p 8080:80",
    )?;
    let facts = sh(&cluster, "h1", FACTS)?;
    destroy_disk(&mut cluster, "h1")?;
    let accept = soon(
        &cluster,
        "h2",
        "swarm recover --from-agents | grep -- --accept",
    )?;
    // By mistake on a second node, which then gives way.
    soon(&cluster, "h3", "swarm recover --from-agents")?;
    sh(&cluster, "h3", &accept)?;
    // Twice does no harm.
    sh(&cluster, "h3", &accept)?;
    // The tasks of a node stay in the tables while it has not registered yet.
    cluster.pause("h3")?;
    sh(&cluster, "h2", "swarm recover --finish")?;
    ready(&cluster, "h2", 1)?;
    sh(
        &cluster,
        "h2",
        "swarm run --rm --network open busybox nslookup own.
        for n in 1 2 3 4; do curl -fsS -m 5 172.30.99.2:8080 172.30.99.3:8080; done",
    )?;
    cluster.resume("h3")?;
    ready(&cluster, "h2", 2)?;
    assert_eq!(sh(&cluster, "h2", FACTS)?, facts);
    sh(
        &cluster,
        "h2",
        "swarm run --rm --network open busybox ping -c 1 own",
    )?;
    served.nobody_noticed(&cluster)
}

#[test]
fn a_backup_is_restored_on_three_new_hosts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 1)?;
    sh(&cluster, "h2", "swarm leave")?;
    sh(&cluster, "h1", &format!("printf hunter2 | swarm secret create key -; swarm network create -d overlay net
        swarm service create -q --name web --replicas 3 --network net --secret key --mount source=data,target=/data -p 80 nginx
        swarm backup {dir}/file; [ $(grep -c hunter2 {dir}/file) = 0 ]; swarm backup --every 1s /proc/none"))?;
    let facts = sh(&cluster, "h1", FACTS)?;
    soon(&cluster, "h1", "swarm status | grep 'scheduled backup failed'")?;
    refused(
        &cluster,
        "h1",
        "echo x >/etc/swarm/mine; swarm backup /etc/swarm/mine",
        "is not a backup",
    )?;
    sh(
        &cluster,
        "h1",
        &format!("swarm backup --every 1s --keep 2 {dir}"),
    )?;
    let first = soon(&cluster, "h1", &format!("ls {dir}/swarm-* | grep -m 1 ."))?;
    soon(
        &cluster,
        "h1",
        &format!("[ ! -e {first} ]; swarm backup --off; [ $(ls {dir} | wc -l) = 3 ]"),
    )?;
    sh(
        &cluster,
        "h1",
        &format!("swarm restore --dry-run - <$(ls {dir}/swarm-* | tail -n 1) | grep '1 secret'"),
    )?;
    refused(
        &cluster,
        "h1",
        &format!("swarm restore {dir}/file"),
        "already part of a swarm",
    )?;
    refused(
        &cluster,
        "h2",
        &format!("swarm restore {dir}/file"),
        "still answers",
    )?;
    drop(cluster);

    let cluster = Cluster::unformed(3)?;
    for (host, addr) in [
        ("h1", "172.30.99.11"),
        ("h2", "172.30.99.12"),
        ("h3", "172.30.99.13"),
    ] {
        readdress(&cluster, host, addr)?;
    }
    refused(
        &cluster,
        "h3",
        &format!("SWARM_PASSPHRASE=other swarm restore {dir}/file"),
        "passphrase is wrong",
    )?;
    let join = sh(
        &cluster,
        "h3",
        &format!(
            "swarm restore --forget-nodes {dir}/file >&2; swarm join-token manager | grep SWMTKN"
        ),
    )?;
    for host in ["h1", "h2"] {
        sh(&cluster, host, &join)?;
    }
    ready(&cluster, "h2", 3)?;
    assert_eq!(sh(&cluster, "h2", FACTS)?, facts);
    let task = &cluster.wait_running("h1", "web", 3)?[0];
    assert_eq!(
        cluster.sh(&task.node, &task.name, "cat /run/secrets/key")?,
        "hunter2"
    );
    sh(&cluster, "h1", "swarm service create -q --name job --mode replicated-job --network net busybox wget -qO- http://web").map(drop)
}

#[test]
fn a_manager_comes_back_at_another_address() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.stop("h1")?;
    readdress(&cluster, "h1", "172.30.99.11")?;
    cluster.start("h1")?;
    refused(
        &cluster,
        "h1",
        "swarm dashboard --listen 0.0.0.0:2378; swarm node set-address 172.30.99.11:2378",
        "cannot listen on",
    )?;
    sh(&cluster, "h1", "swarm node set-address 172.30.99.11:2400")?;
    soon(
        &cluster,
        "h1",
        "swarm node inspect -f '{{.ManagerStatus.Addr}} {{.ManagerStatus.Reachability}}' h1 | grep '99.11:2400 reachable'",
    )?;
    ready(&cluster, "h2", 3)?;
    // With all elsewhere at once, nobody finds anybody.
    readdress(&cluster, "h2", "172.30.99.12")?;
    readdress(&cluster, "h3", "172.30.99.13")?;
    readdress(&cluster, "h1", "172.30.99.21")?;
    let join = sh(
        &cluster,
        "h1",
        "swarm init --force-new-cluster --advertise-addr 172.30.99.21 >&2; swarm join-token worker | grep SWMTKN",
    )?;
    sh(&cluster, "h2", "swarm node set-address 172.30.99.12")?;
    sh(&cluster, "h3", "swarm node set-address 172.30.99.13")?;
    for host in ["h2", "h3"] {
        soon(&cluster, host, &join)?;
    }
    ready(&cluster, "h1", 3)
}

#[test]
fn a_cluster_whose_certificates_have_expired_starts_again_by_one_command() -> Result<()> {
    let mut cluster = Cluster::up(4, 2)?;
    cluster.stop("h4")?;
    sh(&cluster, "h1", "swarm node rm -f h4")?;
    for host in ["h1", "h2", "h3"] {
        cluster.stop(host)?;
    }
    for host in cluster.hosts() {
        cluster.skew(&host, "+2400h".parse()?)?;
        cluster.start(&host)?;
    }
    let expired = "swarm info | grep 'recover --certificates'";
    sh(&cluster, "h3", expired)?;
    sh(&cluster, "h1", "swarm recover --certificates")?;
    soon(&cluster, "h2", "swarm node ls")?;
    cluster.service(
        "h2",
        "each",
        3,
        &["--mode", "global", "busybox", "sleep", "1000"],
    )?;
    // The node that was removed gets none.
    sh(&cluster, "h4", expired).map(drop)
}

#[test]
fn an_old_majority_ends_also_if_it_was_removed_or_the_survivor_has_moved() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.kill("h2")?;
    cluster.kill("h3")?;
    readdress(&cluster, "h1", "172.30.99.11")?;
    let join = sh(
        &cluster,
        "h1",
        "swarm recover --yes --advertise-addr 172.30.99.11 >&2; swarm node rm -f h3 >&2; swarm join-token worker | grep SWMTKN",
    )?;
    cluster.start("h2")?;
    cluster.start("h3")?;
    soon(&cluster, "h2", "swarm network create -d overlay old")?;
    soon(&cluster, "h3", &join)?;
    soon(
        &cluster,
        "h3",
        "swarm node ls 2>&1 | grep 'not a swarm manager'",
    )?;
    soon(&cluster, "h2", &join)?;
    soon(&cluster, "h3", "swarm info | grep removed")?;
    ready(&cluster, "h1", 2)
}

#[test]
fn a_host_that_is_restored_keeps_the_slots_whose_volumes_it_has() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    sh(&cluster, "h1", "swarm node update --availability pause h2
        swarm service create -q --name db --mount source=data,target=/data nginx
        swarm node update --availability active h2; swarm node update --availability pause h1; swarm cluster update --autolock
        swarm backup /etc/swarm/file; swarm leave --force; swarm restore /etc/swarm/file | grep 'is locked'")?;
    ready(&cluster, "h1", 2)?;
    soon(
        &cluster,
        "h1",
        "swarm service ps --no-trunc db | grep volume",
    )?;
    sh(&cluster, "h1", "swarm node update --availability active h1")?;
    assert_eq!(cluster.wait_running("h1", "db", 1)?[0].node, "h1");
    Ok(())
}

#[test]
fn containers_that_a_backup_does_not_know_hold_no_address_twice() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    // Two that move on one network may take each other's addresses, so `moves` and `six` have one each.
    sh(
        &cluster,
        "h1",
        "net='docker network create -d overlay --attachable'
        $net --subnet 10.76.1.0/24 --ipv6 --subnet fd76:1::/64 other
        $net --subnet 10.76.0.0/24 --ipv6 --subnet fd76::/64 net; swarm backup /etc/swarm/file
        $net --subnet 10.77.1.0/24 later; $net --subnet 10.77.2.0/24 latest",
    )?;
    sh(&cluster, "h2", "for name in keeps moves; do docker run -d --name $name --network net nginx; done
        docker run -d --name six --network other nginx
        docker run -d --name leaves --network net --ip 10.76.0.99 nginx
        for name in moves leaves; do docker network connect later $name; docker network connect latest $name; done")?;
    // Those on the cluster's networks, as the container has them.
    let addresses = |name: &str| {
        format!(
            "docker exec {name} ip address | grep -oE ' (10.7[67].|fd76:)[0-9a-f.:]*' | sort | xargs"
        )
    };
    let kept = sh(&cluster, "h2", &addresses("keeps"))?;
    let before = sh(&cluster, "h2", &addresses("moves"))?;
    let before: Vec<&str> = before.split(' ').collect();
    let [taken, _, _, free] = before[..] else {
        anyhow::bail!("{before:?}");
    };
    let six = sh(&cluster, "h2", &addresses("six"))?;
    let (free4, taken6) = six.split_once(' ').context("two addresses")?;
    cluster.kill("h2")?;
    sh(
        &cluster,
        "h1",
        &format!(
            "swarm leave --force; swarm restore /etc/swarm/file
        docker run -d --name new --network net --ip {taken} --ip6 fd76::98 busybox sleep 600
        docker run -d --network net --ip 10.76.0.99 --ip6 fd76::99 nginx
        docker network connect --ip 10.76.1.98 --ip6 {taken6} other new"
        ),
    )?;
    cluster.start("h2")?;
    for name in ["keeps", "moves", "six"] {
        let ping = "docker exec new ping -c 1 -W 1";
        soon(
            &cluster,
            "h1",
            &format!("{ping} -4 {name}; {ping} -6 {name}"),
        )?;
    }
    assert_eq!(sh(&cluster, "h2", &addresses("keeps"))?, kept);
    let moved = sh(&cluster, "h2", &addresses("six"))?;
    ensure!(
        matches!(moved.split_once(' '), Some((old, new)) if old == free4 && !new.contains(taken6)),
        "{six}, then {moved}"
    );
    let moved = sh(&cluster, "h2", &addresses("moves"))?;
    let moved: Vec<&str> = moved.split(' ').collect();
    ensure!(
        matches!(moved[..], [new, old] if new != taken && old == free),
        "{before:?}, then {moved:?}"
    );
    soon(
        &cluster,
        "h2",
        &format!(
            "docker exec leaves true; [ -z \"$({})\" ]",
            addresses("leaves")
        ),
    )
    .map(drop)
}

#[test]
fn containers_whose_disk_was_wiped_do_not_run_on_unseen() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let pid = sh(
        &cluster,
        "h1",
        "swarm service create -q nginx >&2; docker inspect -f '{{.State.Pid}}' $(docker ps -q)",
    )?;
    cluster.kill("h1")?;
    sh(
        &cluster,
        "h1",
        &format!("rm -rf /var/lib/swarm/*; [ -e /proc/{pid} ]"),
    )?;
    cluster.start("h1")?;
    refused(&cluster, "h1", "swarm recover", "--from-agents")?;
    soon(&cluster, "h1", &format!("[ ! -e /proc/{pid} ]")).map(drop)
}
