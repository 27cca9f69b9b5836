//! Recovery from a lost quorum, lost managers, changed addresses and expired certificates.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::acme_ca::Ca;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use super::Workload;
use crate::address_changes::readdress;
use crate::https::{create_certificate, curl};
use crate::pushed_images::write_archive;
use crate::support::Commands as _;

/// Prints the state that a recovery must preserve.
const PRESERVED_STATE: &str = "swarm service inspect -f '{{.ID}} {{json .Endpoint}} {{json .Spec.Mode}}' web; swarm network inspect -f '{{json .IPAM}}' net; swarm secret ls -q";

fn destroy_disk(cluster: &mut Cluster, host: &str) -> Result<()> {
    cluster.kill(host)?;
    cluster
        .script(host, "swarmd --down; rm -rf /var/lib/swarm/*")
        .map(drop)
}

#[test]
fn survivor_recovers_alone_and_the_old_majority_returns_as_workers() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    cluster.script("h1", "swarm node drain h2; swarm node drain h3")?;
    let workload = Workload::start(&cluster, &["h4", "h1"], "--replicas 4")?;
    cluster.script_fails("h1", "swarm recover --yes", "has a quorum")?;
    cluster.kill("h2")?;
    cluster.kill("h3")?;
    cluster.script_fails("h1", "swarm recover", "unreachable: ")?;
    cluster.script(
        "h1",
        "swarm recover --yes; swarm network create -d overlay after",
    )?;
    cluster.wait_ready_nodes("h1", 2)?;
    // The old majority forms a quorum, and the worker can reach only those managers.
    for host in ["h2", "h3"] {
        cluster.cut("h1", host)?;
        cluster.start(host)?;
    }
    cluster.wait_script("h2", "swarm service rm web")?;
    cluster.kill("h1")?;
    cluster.wait_script("h4", "swarm info | grep 'not connected to any manager'")?;
    // One of them is promoted again before it learns of the recovery.
    cluster.start("h1")?;
    cluster.script("h1", "swarm node promote h3")?;
    cluster.heal()?;
    cluster.wait_ready_nodes("h1", 4)?;
    cluster.wait_script("h2", "swarm node ls 2>&1 | grep 'Worker nodes'")?;
    cluster.wait_script(
        "h3",
        "swarm network inspect after; swarm service inspect web",
    )?;
    // Recover again, with Docker's command.
    cluster.kill("h3")?;
    cluster.script(
        "h1",
        "docker swarm init --force-new-cluster --autolock | grep SWMKEY; swarm network rm after",
    )?;
    cluster.wait_ready_nodes("h1", 3)?;
    workload.ensure_undisturbed(&cluster)
}

#[test]
fn thirty_tasks_are_adopted_from_their_agents() -> Result<()> {
    let mut cluster = Cluster::up(4, 1)?;
    cluster.script("h4", "swarm leave")?;
    cluster.script(
        "h1",
        "swarm node rm -f h4; swarm node drain h1; printf hunter2 | swarm secret create key -
        swarm service create -d --name each --mode global busybox sleep 1000000",
    )?;
    let workload = Workload::start(
        &cluster,
        &["h2", "h3"],
        "--replicas 27 --secret key -p 8080:80",
    )?;
    cluster.script(
        "h1",
        "swarm service create -d --name idle --replicas 0 --network net nginx",
    )?;
    let (facts, tasks) = (
        cluster.script("h1", PRESERVED_STATE)?,
        cluster.wait_running("h1", "web", 27)?,
    );
    let accept = cluster.script("h4", "swarm recover --from-agents | grep -- --accept")?;
    cluster.script_fails("h2", &accept, "this node is connected to the manager")?;
    destroy_disk(&mut cluster, "h1")?;
    cluster.wait_script("h2", &accept)?;
    cluster.script_fails("h4", "swarm recover --finish", "has not been run on h3")?;
    cluster.script_fails(
        "h4",
        "swarm network create -d overlay early",
        "being recovered",
    )?;
    cluster.kill("h4")?;
    cluster.start("h4")?;
    cluster.wait_script("h3", &accept)?;
    let output = cluster.script("h4", "swarm recover --finish")?;
    ensure!(
        output.contains("30 tasks") && output.contains("Lost: service idle"),
        "{output}"
    );
    cluster.wait_ready_nodes("h4", 3)?;
    assert_eq!(cluster.script("h4", PRESERVED_STATE)?, facts);
    assert_eq!(cluster.wait_running("h4", "web", 27)?, tasks);
    // The recovered cluster works normally.
    cluster.script(
        "h4",
        "swarm service scale web=28; curl -sf -m 10 172.30.99.4:8080; swarm net check",
    )?;
    assert_eq!(
        cluster.sh("h4", "web.28", "cat /run/secrets/key")?,
        "hunter2"
    );
    workload.ensure_undisturbed(&cluster)
}

#[test]
fn one_of_the_workers_can_be_the_new_manager() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.script("h1",
        "swarm node drain h1; swarm network create --attachable --ipv6 -o encrypted -d overlay open",
    )?;
    cluster.script("h3", "swarm run -d --name own --network open nginx")?;
    let workload = Workload::start(
        &cluster,
        &["h2", "h3"],
        "--replicas 2 --network open -p 8080:80",
    )?;
    let facts = cluster.script("h1", PRESERVED_STATE)?;
    destroy_disk(&mut cluster, "h1")?;
    let accept = cluster.wait_script("h2", "swarm recover --from-agents | grep -- --accept")?;
    // A recovery started by mistake on a second node yields to the first.
    cluster.wait_script("h3", "swarm recover --from-agents")?;
    cluster.script("h3", &accept)?;
    // Accepting twice is harmless.
    cluster.script("h3", &accept)?;
    // A node's tasks stay in the network tables until it registers.
    cluster.pause("h3")?;
    cluster.script("h2", "swarm recover --finish")?;
    cluster.wait_ready_nodes("h2", 1)?;
    cluster.script(
        "h2",
        "swarm run --rm --network open busybox nslookup own.
        for n in 1 2 3 4; do curl -fsS -m 5 172.30.99.2:8080 172.30.99.3:8080; done",
    )?;
    cluster.resume("h3")?;
    cluster.wait_ready_nodes("h2", 2)?;
    assert_eq!(cluster.script("h2", PRESERVED_STATE)?, facts);
    cluster.script("h2", "swarm run --rm --network open busybox ping -c 1 own")?;
    workload.ensure_undisturbed(&cluster)
}

#[test]
fn a_recovery_from_agents_keeps_certificates_and_images_and_starts_no_slot_empty() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let ca = Ca::start(&cluster, "h3", 86_400)?;
    let own_root = create_certificate(&cluster, "create")?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    cluster.script("h1", &format!(
        "swarm cluster update {}; swarm image push -q {archive}; swarm network create -d overlay net
        swarm service create -q --name db --replicas 3 --network net --mount 'src=s-{{{{.Task.Slot}}}},dst=/d' nginx
        swarm service create -q --name web --constraint node.hostname==h3 --init --route acme.example:80 \
            --route host=shop.example,port=80,tls-secret=pem own:1 httpd -f -h /",
        ca.flags()
    ))?;
    let tasks = cluster.wait_running("h1", "db", 3)?;
    let lost = tasks.iter().find(|task| task.node == "h1");
    let lost = &lost.context("db has no task on h1")?.name;
    cluster.sh("h1", lost, "echo row >/d/row; sync")?;
    let mut fetch = String::from("true");
    for via in ["h2", "h3"] {
        for (host, root) in [("shop", &own_root), ("acme", &ca.root())] {
            let curl = curl(&cluster, via, root)?;
            fetch += &format!("; {curl} https://{host}.example/version | grep -x one");
        }
    }
    cluster.wait_script("h2", &fetch)?;
    cluster.stop("h1")?;
    // After a restart, only the proxies have the certificates.
    for host in ["h2", "h3"] {
        cluster.kill(host)?;
        cluster.start(host)?;
    }
    let accept = cluster.wait_script("h2", "swarm recover --from-agents | grep -- --accept")?;
    cluster.wait_script("h3", &accept)?;
    let (code, text) = cluster.try_cli_merged("h2", "recover --finish")?;
    let named = format!("Without data: {lost}: volume s-");
    ensure!(code == Some(1) && text.contains(&named), "{text}");
    cluster.wait_ready_nodes("h2", 2)?;
    cluster.wait_output("h2", "service ps --no-trunc db", "its volumes are on h1")?;
    cluster.wait_script("h2", "swarm image ls | grep 'own:1.*h2,h3$'")?;
    cluster.script("h2", &fetch)?;

    // A new task gets the image, and no certificate is ordered before the CA is named.
    let constraints = "--constraint-rm node.hostname==h3 --constraint-add node.hostname==h2";
    cluster.cli("h2", &format!("service update -q {constraints} web"))?;
    cluster.wait_script("h2", "swarm status | grep -- --acme-directory")?;
    cluster.wait_script("h2", &fetch)?;
    ensure!(ca.issued()? == 1);
    cluster.cli("h2", &format!("cluster update {}", ca.flags()))?;
    wait_until(WAIT_TIMEOUT, "the certificate is renewed", || {
        Ok((ca.issued()? == 2).then_some(()))
    })?;

    // The lost host comes back, and its slot gets its data.
    cluster.start("h1")?;
    let join = cluster.script("h2", "swarm join-token worker | grep SWMTKN")?;
    cluster.script("h1", &format!("swarm leave --force; {join}"))?;
    cluster.wait_script("h1", &format!("swarm exec {lost} grep -x row /d/row"))?;
    cluster.wait_script("h2", &fetch).map(drop)
}

#[test]
fn a_recovery_from_agents_keeps_a_slot_with_its_directory() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.script(
        "h1",
        "swarm node update --availability pause h3
        swarm service create -q --name db --update-monitor 1ms --constraint node.role==worker \
            --mount type=bind,bind-create-src,src=/run/db,dst=/d --init busybox sleep 9999
        swarm service create -q --name idle --update-monitor 1ms --constraint node.hostname==h2 \
            --mount type=bind,bind-create-src,src=/run/idle,dst=/d --init busybox sleep 9999
        swarm service scale idle=0; swarm node update --availability active h3",
    )?;
    cluster.stop("h1")?;
    // The recovery makes h2 a manager, which stops the task at once.
    let accept = cluster.wait_script("h2", "swarm recover --from-agents | grep -- --accept")?;
    cluster.wait_script("h3", &accept)?;
    cluster.script("h2", "swarm recover; swarm recover --finish")?;
    cluster.wait_ready_nodes("h2", 2)?;
    cluster.wait_output("h2", "service ps --no-trunc db", "its volumes are on h2")?;
    cluster.script(
        "h2",
        "swarm volume ls --all-nodes | grep '/run/idle *h2 .*idle.1'",
    )?;
    cluster.script("h3", "[ ! -e /run/db ]").map(drop)
}

#[test]
fn a_backup_is_restored_on_three_new_hosts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 1)?;
    cluster.script("h2", "swarm leave")?;
    cluster.script("h1", &format!("printf hunter2 | swarm secret create key -; swarm network create -d overlay net
        swarm service create -q --name web --replicas 3 --network net --secret key --mount source=data,target=/data,consistency=overlap -p 80 nginx
        swarm backup {dir}/file; [ $(grep -c hunter2 {dir}/file) = 0 ]; swarm backup --every 1s /run/swarm/spoilt/backups
        until [ -f /run/swarm/spoilt ]; do rm -rf /run/swarm/spoilt && touch /run/swarm/spoilt || :; done"))?;
    let facts = cluster.script("h1", PRESERVED_STATE)?;
    cluster.wait_script("h1", "swarm status | grep 'scheduled backup failed'")?;
    cluster.script_fails(
        "h1",
        "echo x >/etc/swarm/mine; swarm backup /etc/swarm/mine",
        "is not a backup",
    )?;
    cluster.script(
        "h1",
        &format!("swarm backup --every 1s --keep 2 --volumes=false {dir}"),
    )?;
    let first = cluster.wait_script("h1", &format!("ls {dir}/swarm-* | grep -m 1 ."))?;
    cluster.wait_script(
        "h1",
        &format!("[ ! -e {first} ]; swarm backup --off; [ $(ls {dir} | wc -l) = 3 ]"),
    )?;
    cluster.script(
        "h1",
        &format!("swarm restore --dry-run - <$(ls {dir}/swarm-* | tail -n 1) | grep '1 secret'"),
    )?;
    cluster.script_fails(
        "h1",
        &format!("swarm restore {dir}/file"),
        "already part of a swarm",
    )?;
    cluster.script_fails(
        "h2",
        &format!("swarm restore {dir}/file"),
        "is still running",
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
    cluster.script_fails(
        "h3",
        &format!("SWARM_PASSPHRASE=other swarm restore {dir}/file"),
        "passphrase is wrong",
    )?;
    let join = cluster.script(
        "h3",
        &format!(
            "swarm restore --forget-nodes {dir}/file >&2; swarm join-token manager | grep SWMTKN"
        ),
    )?;
    for host in ["h1", "h2"] {
        cluster.script(host, &join)?;
    }
    cluster.wait_ready_nodes("h2", 3)?;
    assert_eq!(cluster.script("h2", PRESERVED_STATE)?, facts);
    // The service waits for its volume until that is restored or given up.
    cluster.wait_output(
        "h1",
        "service ps --no-trunc web",
        "no longer in the cluster",
    )?;
    cluster.cli("h1", "volume forget --force data")?;
    let task = &cluster.wait_running("h1", "web", 3)?[0];
    assert_eq!(
        cluster.sh(&task.node, &task.name, "cat /run/secrets/key")?,
        "hunter2"
    );
    cluster.script("h1", "swarm service create -q --name job --mode replicated-job --network net busybox wget -qO- http://web").map(drop)
}

#[test]
fn a_manager_comes_back_at_another_address() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.stop("h1")?;
    readdress(&cluster, "h1", "172.30.99.11")?;
    cluster.start("h1")?;
    cluster.script_fails(
        "h1",
        "swarm dashboard --listen 0.0.0.0:2378; swarm node set-address 172.30.99.11:2378",
        "cannot listen on",
    )?;
    cluster.script("h1", "swarm node set-address 172.30.99.11:2400")?;
    cluster.wait_script("h1",
        "swarm node inspect -f '{{.ManagerStatus.Addr}} {{.ManagerStatus.Reachability}}' h1 | grep '99.11:2400 reachable'",
    )?;
    cluster.wait_ready_nodes("h2", 3)?;
    // When all addresses change at once, the managers cannot find each other.
    readdress(&cluster, "h2", "172.30.99.12")?;
    readdress(&cluster, "h3", "172.30.99.13")?;
    readdress(&cluster, "h1", "172.30.99.21")?;
    let join = cluster.script("h1",
        "swarm init --force-new-cluster --advertise-addr 172.30.99.21 >&2; swarm join-token worker | grep SWMTKN",
    )?;
    cluster.script("h2", "swarm node set-address 172.30.99.12")?;
    cluster.script("h3", "swarm node set-address 172.30.99.13")?;
    for host in ["h2", "h3"] {
        cluster.wait_script(host, &join)?;
    }
    cluster.wait_ready_nodes("h1", 3)
}

#[test]
fn one_command_recovers_a_cluster_with_expired_certificates() -> Result<()> {
    let mut cluster = Cluster::up(4, 2)?;
    cluster.stop("h4")?;
    cluster.script("h1", "swarm node rm -f h4")?;
    for host in ["h1", "h2", "h3"] {
        cluster.stop(host)?;
    }
    for host in cluster.hosts() {
        cluster.skew(&host, "+2400h".parse()?)?;
        cluster.start(&host)?;
    }
    let expired = "swarm info | grep 'recover --certificates'";
    cluster.script("h3", expired)?;
    cluster.script("h1", "swarm recover --certificates")?;
    cluster.wait_script("h2", "swarm node ls")?;
    cluster.create_service("h2", "each", 3, "--mode global busybox sleep 1000")?;
    // The removed node gets no certificate.
    cluster.script("h4", expired).map(drop)
}

#[test]
fn old_majority_steps_down_even_if_removed_or_the_survivor_has_moved() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.kill("h2")?;
    cluster.kill("h3")?;
    readdress(&cluster, "h1", "172.30.99.11")?;
    let join = cluster.script("h1",
        "swarm recover --yes --advertise-addr 172.30.99.11 >&2; swarm node rm -f h3 >&2; swarm join-token worker | grep SWMTKN",
    )?;
    cluster.start("h2")?;
    cluster.start("h3")?;
    cluster.wait_script("h2", "swarm network create -d overlay old")?;
    // The removed node learns the new address, but its join fails.
    cluster.wait_script("h3", &format!("{} 2>&1 | grep 'was removed'", join.trim()))?;
    cluster.wait_script("h3", "swarm node ls 2>&1 | grep 'not a swarm manager'")?;
    cluster.wait_script("h2", &join)?;
    cluster.wait_script("h3", "swarm info | grep removed")?;
    cluster.wait_ready_nodes("h1", 2)
}

#[test]
fn a_host_that_is_restored_keeps_the_slots_whose_volumes_it_has() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.script("h1", "swarm node update --availability pause h2
        swarm service create -q --name db --mount source=data,target=/data nginx
        swarm node update --availability active h2; swarm node update --availability pause h1; swarm cluster update --autolock
        swarm backup /etc/swarm/file; swarm leave --force; swarm restore /etc/swarm/file | grep 'is locked'")?;
    cluster.wait_ready_nodes("h1", 2)?;
    cluster.wait_script("h1", "swarm service ps --no-trunc db | grep volume")?;
    cluster.script("h1", "swarm node update --availability active h1")?;
    assert_eq!(cluster.wait_running("h1", "db", 1)?[0].node, "h1");
    Ok(())
}

#[test]
fn containers_newer_than_a_backup_get_no_duplicate_address() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    // Two containers that are readdressed on one network could swap addresses, so `moves` and `six`
    // each have their own network.
    cluster.script(
        "h1",
        "net='docker network create -d overlay --attachable'
        $net --subnet 10.76.1.0/24 --ipv6 --subnet fd76:1::/64 other
        $net --subnet 10.76.0.0/24 --ipv6 --subnet fd76::/64 net; swarm backup /etc/swarm/file
        $net --subnet 10.77.1.0/24 later; $net --subnet 10.77.2.0/24 latest",
    )?;
    cluster.script("h2", "for name in keeps moves; do docker run -d --name $name --network net nginx; done
        docker run -d --name six --network other nginx
        docker run -d --name leaves --network net --ip 10.76.0.99 nginx
        for name in moves leaves; do docker network connect later $name; docker network connect latest $name; done")?;
    // Prints a container's addresses on the cluster's networks, as seen from inside.
    let addresses = |name: &str| {
        format!(
            "docker exec {name} ip address | grep -oE ' (10.7[67].|fd76:)[0-9a-f.:]*' | sort | xargs"
        )
    };
    let kept = cluster.script("h2", &addresses("keeps"))?;
    let before = cluster.script("h2", &addresses("moves"))?;
    let before: Vec<&str> = before.split(' ').collect();
    let [taken, _, _, free] = before[..] else {
        anyhow::bail!("{before:?}");
    };
    let six = cluster.script("h2", &addresses("six"))?;
    let (free4, taken6) = six.split_once(' ').context("two addresses")?;
    cluster.kill("h2")?;
    cluster.script(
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
        cluster.wait_script("h1", &format!("{ping} -4 {name}; {ping} -6 {name}"))?;
    }
    assert_eq!(cluster.script("h2", &addresses("keeps"))?, kept);
    let moved = cluster.script("h2", &addresses("six"))?;
    ensure!(
        matches!(moved.split_once(' '), Some((old, new)) if old == free4 && !new.contains(taken6)),
        "{six}, then {moved}"
    );
    let moved = cluster.script("h2", &addresses("moves"))?;
    let moved: Vec<&str> = moved.split(' ').collect();
    ensure!(
        matches!(moved[..], [new, old] if new != taken && old == free),
        "{before:?}, then {moved:?}"
    );
    cluster
        .wait_script(
            "h2",
            &format!(
                "docker exec leaves true; [ -z \"$({})\" ]",
                addresses("leaves")
            ),
        )
        .map(drop)
}

#[test]
fn containers_are_stopped_after_the_data_directory_is_wiped() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let pid = cluster.script(
        "h1",
        "swarm service create -q nginx >&2; docker inspect -f '{{.State.Pid}}' $(docker ps -q)",
    )?;
    cluster.kill("h1")?;
    cluster.script(
        "h1",
        &format!("rm -rf /var/lib/swarm/*; [ -e /proc/{pid} ]"),
    )?;
    cluster.start("h1")?;
    cluster.script_fails("h1", "swarm recover", "--from-agents")?;
    cluster
        .wait_script("h1", &format!("[ ! -e /proc/{pid} ]"))
        .map(drop)
}
