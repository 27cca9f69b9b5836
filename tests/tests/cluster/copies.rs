//! Every way to recover knows every copy, and gives a slot older data only by the user's choice.

use anyhow::{Context as _, Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::disasters::{add_row, ensure_rows};
use crate::standbys::await_round;
use crate::support::Commands as _;

/// Returns the command that creates the service "db", whose volume "data" has a standby.
fn create(flags: &str) -> String {
    format!(
        "swarm service create --name db --init --update-monitor 1ms {flags} \
            --mount src=data,dst=/data,volume-label=swarm.standby=2s {} sleep 9999",
        busybox()
    )
}

/// Creates "db" on `host`, and then lets it run anywhere.
fn create_on(cluster: &Cluster, host: &str, flags: &str) -> Result<()> {
    let pin = format!("node.hostname=={host}");
    cluster.script("h1", &create(&format!("-q --constraint {pin} {flags}")))?;
    cluster.cli("h1", &format!("service update -q --constraint-rm {pin} db"))?;
    Ok(())
}

fn lose(cluster: &mut Cluster, host: &str) -> Result<()> {
    cluster.power_off(host)?;
    cluster.wait_script("h1", &format!("swarm node ls | grep '{host} *Down'"))?;
    Ok(())
}

/// Runs a command that must fail, and returns what it prints.
fn refused(cluster: &Cluster, command: &str) -> Result<String> {
    cluster.script("h1", &format!("if {command} 2>&1; then exit 1; fi"))
}

/// Returns the first command in `advice` that begins with `start`.
fn advised<'a>(advice: &'a str, start: &str) -> Result<&'a str> {
    let mut commands = advice.split('`').skip(1).step_by(2);
    commands
        .find(|it| it.starts_with(start))
        .context(advice.to_owned())
}

#[test]
fn the_survivor_of_two_nodes_gets_its_standby_although_an_older_copy_has_the_name() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(2, 1)?;
    create_on(&cluster, "h2", "")?;
    add_row(&cluster, "db", "monday")?;
    cluster.cli("h1", "volume move -q data h1")?;
    add_row(&cluster, "db", "tuesday")?;
    cluster.script("h1", &format!("swarm backup create --volumes {dir}"))?;
    add_row(&cluster, "db", "wednesday")?;
    await_round(&cluster, "h2")?;
    cluster.power_off("h1")?;

    let log = cluster.script(
        "h2",
        &format!("swarm leave; swarm restore --nodes 1 {dir} 2>&1"),
    )?;
    let rows = cluster.sh("h2", "db.1", "xargs </data/rows")?;
    ensure!(rows.trim() == "monday tuesday wednesday", "{rows}{log}");
    cluster.wait_script(
        "h2",
        "swarm volume ls --all-nodes | grep 'data.superseded-.* h2 .*superseded'",
    )?;
    Ok(())
}

#[test]
fn after_a_recovery_from_agents_a_slot_waits_for_its_standby() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    create_on(&cluster, "h1", "")?;
    add_row(&cluster, "db", "monday")?;
    await_round(&cluster, "h2")?;
    cluster.power_off("h1")?;

    cluster.wait_script("h2", "swarm recover --from-agents")?;
    let log = cluster.wait_script("h2", "swarm recover --finish")?;
    ensure!(log.contains("h2 has a copy"), "{log}");
    cluster.script("h2", &create("-d"))?;
    let advice = cluster.wait_script(
        "h2",
        "swarm service ps --no-trunc db | grep 'standby of data on h2 from'",
    )?;
    cluster.script(
        "h2",
        &format!("{} -y", advised(&advice, "swarm node restore")?),
    )?;
    cluster.script("h2", "swarm exec db.1 grep monday /data/rows")?;
    Ok(())
}

#[test]
fn after_a_forced_removal_of_its_node_a_slot_waits_for_its_standby() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    create_on(&cluster, "h2", "")?;
    add_row(&cluster, "db", "monday")?;
    await_round(&cluster, "h1")?;
    cluster.power_off("h2")?;

    cluster.script("h1", "docker node rm --force h2")?;
    let advice = cluster.wait_script(
        "h1",
        "swarm service ps --no-trunc db | grep 'standby of data on h1 from'",
    )?;
    cluster.script("h1", "[ ! -e /var/lib/swarm/volumes/data ]")?;
    let restore = advised(&advice, "swarm node restore")?;
    cluster.script("h1", &format!("{restore} -y"))?;
    ensure_rows(&cluster, "db", "h1", "monday")
}

#[test]
fn an_older_backup_needs_a_choice_and_the_standby_can_still_be_had() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(3, 1)?;
    create_on(&cluster, "h2", "--constraint node.hostname!=h1")?;
    add_row(&cluster, "db", "monday")?;
    cluster.script("h1", &format!("swarm backup create --volumes {dir}"))?;
    add_row(&cluster, "db", "tuesday")?;
    await_round(&cluster, "h3")?;
    lose(&mut cluster, "h2")?;
    cluster.cli(
        "h1",
        "service update -d --constraint-rm node.hostname!=h1 db",
    )?;
    cluster.wait_output(
        "h1",
        "service ps --no-trunc db",
        "promote the standby of data on h3",
    )?;

    let both = |text: &str| {
        text.contains("backup data of h2 from") && text.contains("standby of data on h3 from")
    };
    let refusal = refused(
        &cluster,
        &format!("swarm volume restore data {dir}/volumes/data/*.age"),
    )?;
    ensure!(both(&refusal), "{refusal}");
    lose(&mut cluster, "h3")?;
    let refusal = refused(&cluster, &format!("swarm node restore -y h2 {dir}"))?;
    ensure!(both(&refusal) && refusal.contains("start h3"), "{refusal}");

    cluster.script("h1", advised(&refusal, "swarm volume restore")?)?;
    ensure_rows(&cluster, "db", "h1", "monday")?;
    cluster.power_on("h3")?;
    cluster.wait_script("h1", "swarm node ls | grep 'h3 *Ready'")?;
    let status = "swarm status | tr -s '\\n ' '  ' | grep 'lacks changes that are in the standby'";
    let finding = cluster.wait_script("h1", status)?;
    cluster.script("h1", advised(&finding, "swarm volume adopt")?)?;
    ensure_rows(&cluster, "db", "h3", "monday tuesday")
}

#[test]
fn a_volume_is_not_forgotten_if_its_node_returns_during_the_prompt() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(2, 1)?;
    create_on(&cluster, "h2", "--on-silence keep")?;
    add_row(&cluster, "db", "monday")?;
    lose(&mut cluster, "h2")?;
    let prompt = format!(
        "mkfifo {dir}/answer
        (swarm volume forget data <>{dir}/answer && echo exit 0 || echo exit $?) >{dir}/log 2>&1 &"
    );
    cluster.script("h1", &prompt)?;
    cluster.wait_script("h1", &format!("grep 'y/N' {dir}/log"))?;
    cluster.power_on("h2")?;
    cluster.wait_ready_nodes("h1", 2)?;
    cluster.script("h1", &format!("echo y >{dir}/answer"))?;
    let log = cluster.wait_script("h1", &format!("grep -q '^exit' {dir}/log; cat {dir}/log"))?;
    ensure!(
        log.ends_with("exit 1")
            && log.contains("data on h2, used by db.1")
            && log.contains("volume data has changed since the plan was shown"),
        "{log}"
    );
    ensure_rows(&cluster, "db", "h2", "monday")?;

    lose(&mut cluster, "h2")?;
    let forgotten = cluster.script("h1", "echo y | swarm volume forget data")?;
    ensure!(
        forgotten.contains("db.1 may start with an empty volume"),
        "{forgotten}"
    );
    Ok(())
}

#[test]
fn a_restore_ends_if_the_node_returns_and_fail_back_follows_a_promotion() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(2, 1)?;
    create_on(&cluster, "h2", "--on-silence keep")?;
    add_row(&cluster, "db", "monday")?;
    await_round(&cluster, "h1")?;
    lose(&mut cluster, "h2")?;
    let prompt = format!(
        "mkfifo {dir}/answer
        (swarm node restore h2 <>{dir}/answer && echo exit 0 || echo exit $?) >{dir}/log 2>&1 &"
    );
    cluster.script("h1", &prompt)?;
    cluster.wait_script("h1", &format!("grep 'y/N' {dir}/log"))?;
    cluster.power_on("h2")?;
    cluster.wait_script(
        "h1",
        "swarm exec db.1 sh -c 'echo tuesday >>/data/rows; sync'",
    )?;
    cluster.script("h1", &format!("echo y >{dir}/answer"))?;
    let log = cluster.wait_script("h1", &format!("grep -q '^exit' {dir}/log; cat {dir}/log"))?;
    ensure!(
        log.ends_with("exit 1")
            && log.contains("keeps volume data on h2")
            && log.contains("has changed since the plan was shown"),
        "{log}"
    );
    ensure_rows(&cluster, "db", "h2", "monday tuesday")?;

    await_round(&cluster, "h1")?;
    lose(&mut cluster, "h2")?;
    cluster.cli("h1", "node restore -y --timeout 30s h2")?;
    add_row(&cluster, "db", "wednesday")?;
    cluster.power_on("h2")?;
    let status = "swarm status | tr -s '\\n ' '  ' | grep 'h2 has a diverged copy'";
    let finding = cluster.wait_script("h1", status)?;
    cluster.wait_script("h2", advised(&finding, "swarm volume rm")?)?;
    cluster.script("h1", advised(&finding, "swarm volume move")?)?;
    ensure_rows(&cluster, "db", "h2", "monday tuesday wednesday")
}
