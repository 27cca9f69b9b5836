//! The cluster's records of volumes, and the placement that follows from them.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

const IDLE: &str = "--init --restart-delay 100ms busybox sleep 1000000";

/// Creates the service `db` on a worker, with a file in the volume `data`, and returns its host.
fn database(cluster: &Cluster) -> Result<String> {
    let line = format!("--mount source=data,target=/d --constraint node.role==worker {IDLE}");
    let host = cluster.create_service("h1", "db", 1, &line)?.remove(0).node;
    cluster.sh(&host, "db.1", "echo kept >/d/file")?;
    Ok(host)
}

#[test]
fn services_find_a_volume_by_its_record_and_get_no_empty_copy() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let home = database(&cluster)?;
    let listing = "volume ls --all-nodes --format '{{.Name}} {{.Node}} {{.Scope}}'";
    assert_eq!(cluster.cli("h1", listing)?, format!("data {home} local\n"));
    assert_eq!(cluster.cli("h1", "volume ls -q")?, "");

    // A job goes to the holder, although that node is the busiest.
    let job =
        "--mode replicated-job --restart-condition none --mount source=data,target=/d,readonly";
    cluster.cli(
        "h1",
        &format!("service create -q --name dump {job} busybox cat /d/file"),
    )?;
    cluster.wait_output("h1", "service logs --raw dump", "kept")?;

    // A service or a job that cannot run there is refused.
    for flags in ["--mount source=data,target=/d", job] {
        let create =
            format!("service create -d --name other --constraint node.hostname==h1 {flags} {IDLE}");
        let refusal = format!("volume data is on {home}, which its constraints exclude");
        cluster.cli_fails("h1", &create, &refusal)?;
    }
    assert_eq!(cluster.cli("h1", listing)?, format!("data {home} local\n"));

    // Options that differ from the existing volume's are refused.
    let tmpfs = "volume-opt=type=tmpfs,volume-opt=device=tmpfs";
    let create =
        format!("service create -d --name clash --mount source=data,target=/d,{tmpfs} {IDLE}");
    cluster.cli_fails("h1", &create, "option type is unset")?;

    // A service that is created again waits for the node with its data.
    cluster.power_off(&home)?;
    cluster.wait_output("h1", "node ls", "Down")?;
    cluster.script(
        "h1",
        &format!("swarm service rm db; swarm service create -d --name db --mount source=data,target=/d {IDLE}"),
    )?;
    cluster.wait_output("h1", "service ps --no-trunc db", &format!("are on {home}"))?;
    cluster.power_on(&home)?;
    cluster.wait_running("h1", "db", 1)?;
    assert_eq!(cluster.sh(&home, "db.1", "cat /d/file")?, "kept\n");
    Ok(())
}

#[test]
fn a_volume_follows_its_identity_and_not_its_name() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    let home = database(&cluster)?;
    let other = if home == "h2" { "h3" } else { "h2" };
    cluster.cli(other, "volume create data")?;

    // The host keeps its volume when it joins as a new node.
    let join = cluster.script("h1", "swarm join-token worker | grep SWMTKN")?;
    let old = cluster.cli("h1", &format!("node inspect -f {{{{.ID}}}} {home}"))?;
    cluster.cli(&home, "leave")?;
    cluster.wait_script("h1", &format!("swarm node rm {old}"))?;
    cluster.wait_output("h1", "service ps --no-trunc db", "Pending")?;
    cluster.script(&home, &join)?;
    assert_eq!(cluster.wait_running("h1", "db", 1)?[0].node, home);
    assert_eq!(cluster.sh(&home, "db.1", "cat /d/file")?, "kept\n");

    // A volume that has vanished is not replaced by an empty one, until an admin chooses one.
    cluster.cli("h1", "service scale db=0")?;
    cluster.wait_script(&home, "[ -z \"$(swarm ps -q)\" ]")?;
    cluster.script(&home, "rm -r /var/lib/swarm/volumes/data")?;
    cluster.cli("h1", "service scale -d db=1")?;
    cluster.wait_output("h1", "service ps --no-trunc db", "missing")?;
    cluster.cli_fails("h1", "status", "db")?;
    cluster.cli("h1", &format!("volume adopt data {other}"))?;
    let task = cluster.tasks("h1", "db")?.remove(0);
    assert_eq!([&*task.node, &*task.state], [other, "Running"]);
    Ok(())
}

#[test]
fn shared_and_ephemeral_volumes_tie_no_task_to_a_node() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let shared = tempfile::tempdir()?;
    let bind = format!(
        "volume-opt=type=none,volume-opt=o=bind,volume-opt=device={}",
        shared.path().display()
    );
    cluster.cli("h1", "node update --availability pause h1")?;
    let mounts = [
        (
            "shared",
            format!("source=files,{bind},volume-label=swarm.scope=shared"),
        ),
        (
            "memory",
            "source=scratch,volume-opt=type=tmpfs,volume-opt=device=tmpfs".to_owned(),
        ),
        ("unnamed", "type=volume".to_owned()),
        ("local", format!("source=own,{bind}")),
    ];
    for (name, mount) in &mounts {
        cluster.create_service("h1", name, 1, &format!("--mount {mount},target=/d {IDLE}"))?;
    }
    cluster.cli("h1", "node update --availability active h1")?;
    cluster.cli_fails("h1", "node drain --wait h2", "local.1")?;
    for name in ["shared", "memory", "unnamed"] {
        assert_eq!(cluster.wait_running("h1", name, 1)?[0].node, "h1");
    }
    cluster.wait_output("h1", "why h2", "local.1").map(drop)
}

#[test]
fn a_mount_that_only_names_a_shared_volume_gets_it_on_any_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 1)?;
    let options = format!("-o type=none -o o=bind -o device={dir} --label swarm.scope=shared");
    cluster.cli("h2", &format!("volume create {options} films"))?;
    cluster.wait_output("h1", "volume ls --all-nodes", "films")?;
    let said = cluster.script(
        "h1",
        "swarm service create -q --update-monitor 1ms --init --name app --constraint node.hostname==h2 --mount src=films,dst=/d busybox sleep 9999
        swarm exec app sh -c 'echo film >/d/list'
        swarm service update -q --constraint-rm node.hostname==h2 --constraint-add node.hostname==h1 app 2>&1",
    )?;
    ensure!(!said.contains("empty"), "{said}");
    assert_eq!(cluster.sh("h1", "app.1", "cat /d/list")?, "film\n");
    Ok(())
}
