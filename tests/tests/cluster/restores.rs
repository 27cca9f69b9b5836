//! A restore decides nothing by itself, and weighs every copy of the data.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::disasters::{add_row, create, ensure_rows};
use crate::support::Commands as _;

/// Returns a script that deploys a database, which takes 4 s to become healthy, and a job that needs it.
fn deploy(release: u32, flags: &str) -> String {
    let image = busybox();
    let file = format!(
        r#"
services:
  db:
    image: {image}
    init: true
    command: sh -c 'sleep 4; touch /tmp/up; exec httpd -f -h /etc'
    environment: {{RELEASE: "{release}"}}
    healthcheck: {{test: test -e /tmp/up, interval: 500ms, start_period: 1m}}
    volumes: [data:/data]
    deploy:
      update_config: {{failure_action: rollback, monitor: 1s}}
      placement: {{constraints: [node.role==worker]}}
  migrate:
    image: {image}
    command: sh -c 'until wget -qO- db/hostname; do [ -e /tmp/tried ] && exit 1; touch /tmp/tried; sleep 6; done; echo {release}'
    deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}
volumes:
  data:
"#
    );
    format!("swarm stack deploy -q -c - {flags} shop <<'END'{file}END\n")
}

#[test]
fn a_deployment_in_the_backup_goes_on_without_its_timeout_and_failure_actions() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 1)?;
    cluster.script("h1", &deploy(1, "--detach=false"))?;
    cluster.script("h1", &format!("swarm backup --volumes {dir}"))?;
    cluster.script(
        "h1",
        &deploy(2, "--detach --rollback-on-failure --timeout 25s"),
    )?;
    cluster.script(
        "h1",
        &format!("swarm backup {dir}; swarm stack history shop | grep running"),
    )?;
    drop(cluster);

    // The worker joins only after the timeout, and after the update would have given up on a node.
    let cluster = Cluster::unformed(2)?;
    let restore = format!("swarm restore {dir} && echo exit 0 || echo exit $?");
    cluster.script("h1", &format!("({restore}) >{dir}/log 2>&1 &"))?;
    cluster.wait_script("h1", "swarm node ls | grep 'h2 *Down'")?;
    cluster.wait_script(
        "h1",
        "swarm service ps shop_db | grep -E 'Pending (3[5-9]|[45][0-9]) seconds'",
    )?;
    cluster.script(
        "h2",
        &cluster.script("h1", &format!("grep 'swarm join --token' {dir}/log"))?,
    )?;
    let log = cluster.wait_script("h1", &format!("grep -q ^exit {dir}/log; cat {dir}/log"))?;
    ensure!(log.ends_with("exit 0"), "{log}");
    cluster.wait_script(
        "h1",
        "(swarm stack history shop; swarm stack ps --no-trunc shop; swarm service logs -t shop_migrate) >&2
        swarm stack history shop | grep '^2 .*succeeded'",
    )?;
    cluster.script(
        "h1",
        "swarm exec shop_db.1 env | grep RELEASE=2; [ $(swarm node ls -q | wc -l) = 2 ]",
    )?;
    // The job has waited for the database, so its first attempt has succeeded.
    let log = cluster.cli_output("h1", "service logs -t shop_migrate")?;
    let errors = String::from_utf8_lossy(&log.stderr);
    ensure!(!errors.contains("wget"), "{errors}");
    Ok(())
}

/// Saves the state in `dir` while the job `migrate` runs on the last of `hosts`. That job fails once
/// the file `hold` is gone, and the service `web` is healthy while the file `healthy` exists.
fn back_up_during_a_job(dir: &str, hosts: usize) -> Result<()> {
    let flags = format!("--init --mount type=bind,src={dir},dst=/host,ro");
    let image = busybox();
    let cluster = Cluster::up(hosts, 1)?;
    let create = format!(
        "mkdir {dir}/backups; touch {dir}/hold {dir}/healthy
        swarm service create -q --name web --health-cmd 'test -e /host/healthy' {flags} \
            --health-start-period 5m --health-start-interval 500ms {image} sleep 600
        [ {hosts} = 1 ] || swarm node update --availability pause h1
        swarm service create -d --name migrate --mode replicated-job --restart-condition none {flags} \
            {image} sh -c 'while [ -e /host/hold ]; do sleep 1; done; exit 3'"
    );
    cluster.script("h1", &create)?;
    cluster.wait_script("h1", &job_is("Running"))?;
    let back_up = format!("swarm node update --availability active h1; swarm backup {dir}/backups");
    cluster.script("h1", &back_up).map(drop)
}

fn job_is(state: &str) -> String {
    format!("swarm service ps --format '{{{{.CurrentState}}}}' migrate | grep ^{state}")
}

#[test]
fn a_restore_fails_if_a_job_that_it_has_resumed_fails() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display().to_string();
    back_up_during_a_job(&dir, 1)?;

    let cluster = Cluster::unformed(1)?;
    let restore = format!("swarm restore {dir}/backups && echo exit 0 || echo exit $?");
    cluster.script(
        "h1",
        &format!("rm {dir}/hold {dir}/healthy; ({restore}) >{dir}/log 2>&1 &"),
    )?;
    cluster.wait_script("h1", "swarm service runs migrate | grep -i failed")?;
    cluster.script("h1", &format!("touch {dir}/healthy"))?;
    let log = cluster.wait_script("h1", &format!("grep -q ^exit {dir}/log; cat {dir}/log"))?;
    ensure!(
        log.contains("swarm service update --force migrate") && log.ends_with("exit 1"),
        "{log}"
    );
    Ok(())
}

#[test]
fn a_restore_names_a_repeated_job_although_a_service_does_not_run() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display().to_string();
    back_up_during_a_job(&dir, 1)?;

    let cluster = Cluster::unformed(1)?;
    let restore = format!("rm {dir}/healthy; ! swarm restore --timeout 5s {dir}/backups 2>&1");
    let log = cluster.script("h1", &restore)?;
    ensure!(log.contains("migrate has been started since"), "{log}");
    Ok(())
}

#[test]
fn a_service_that_has_moved_since_the_backup_keeps_its_later_directories() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(4, 1)?;
    cluster.script("h4", "swarm leave")?;
    cluster.wait_script("h1", "swarm node rm h4")?;
    for host in ["h2", "h3"] {
        let fill = format!("mkdir /run/data /run/index; echo {host} >/run/data/rows");
        cluster.script(host, &fill)?;
    }
    let create_and_move = format!(
        "swarm node update --label-add db=yes h2
        swarm service create -q --name db --init --constraint node.labels.db==yes --update-monitor 1ms \
            --mount type=bind,src=/run/data,dst=/data --mount type=bind,src=/run/index,dst=/index {} sleep 600
        swarm node update --label-add db=yes h3
        swarm backup {dir}
        swarm service scale db=0
        swarm node update --label-rm db h2
        for path in /run/data /run/index; do swarm volume forget --force $path --node h2; done
        swarm service scale db=1
        swarm exec db.1 grep h3 /data/rows",
        busybox()
    );
    cluster.script("h1", &create_and_move)?;
    cluster.power_off("h1")?;

    let restore = format!("swarm restore --nodes 3 {dir} && echo exit 0 || echo exit $?");
    cluster.script("h4", &format!("({restore}) >{dir}/log 2>&1 &"))?;
    let join = cluster.wait_script("h4", &format!("grep 'swarm join --token' {dir}/log"))?;
    cluster.script("h2", &join)?;
    cluster.wait_output("h4", "service ps --no-trunc db", "on h2 was given up after")?;
    cluster.script("h3", &join)?;
    let log = cluster.wait_script("h4", &format!("grep -q ^exit {dir}/log; cat {dir}/log"))?;
    ensure!(log.ends_with("exit 0"), "{log}");
    cluster.script("h4", "swarm exec db.1 grep h3 /data/rows")?;
    Ok(())
}

#[test]
fn a_job_that_was_lost_with_its_node_fails_no_restore() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display().to_string();
    back_up_during_a_job(&dir, 2)?;

    let cluster = Cluster::unformed(1)?;
    let log = cluster.script("h1", &format!("swarm restore --nodes 1 {dir}/backups 2>&1"))?;
    ensure!(log.contains("the run of migrate has not ended"), "{log}");
    cluster.wait_script("h1", &job_is("Running"))?;
    Ok(())
}

#[test]
fn the_end_of_a_deployment_is_saved_and_a_restore_names_its_migration() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(3, 1)?;
    cluster.script(
        "h1",
        &format!(
            "swarm node update --availability pause h3; {}",
            deploy(1, "--detach=false")
        ),
    )?;
    cluster.script(
        "h1",
        &format!(
            "swarm node update --availability active h3; swarm backup --every 6h --volumes {dir}"
        ),
    )?;
    cluster.wait_output("h1", "status", "(oldest volume: ")?;
    let replace = format!("swarm volume restore --all {dir} --replace 2>&1");
    cluster.script("h1", "swarm service scale shop_db=0")?;
    let unchanged = cluster.wait_script("h1", &replace)?;
    ensure!(!unchanged.contains("shop_migrate"), "{unchanged}");
    // The data from before that restore has the only record of the later writes.
    cluster.script(
        "h2",
        "swarm volume prune -af; swarm volume ls | grep shop_data.superseded",
    )?;

    let states = format!("cat {dir}/*.backup | md5sum");
    let before = cluster.script("h1", &states)?;
    cluster.script("h1", &deploy(2, "--detach=false"))?;
    cluster.wait_script("h1", &format!("{states} | grep -v '{before}'"))?;

    cluster.power_off("h2")?;
    cluster.wait_script("h1", "swarm node ls | grep 'h2 *Down'")?;
    let log = cluster.script("h1", "swarm node restore -y h2 2>&1")?;
    let rerun = "swarm service update --force shop_migrate";
    ensure!(
        log.contains("job shop_migrate") && log.contains(rerun),
        "{log}"
    );
    cluster.script(
        "h1",
        &format!("{rerun}; swarm service runs shop_migrate | grep -i '^3 .*complete'"),
    )?;
    Ok(())
}

#[test]
fn a_surviving_worker_keeps_its_containers_and_no_clock_chooses_the_state() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(4, 1)?;
    cluster.script("h3", "swarm leave")?;
    cluster.wait_script("h1", "swarm node rm h3")?;
    create(&cluster, "db", "--constraint node.hostname==h2")?;
    add_row(&cluster, "db", "saved")?;
    // One manager's newer state has the earlier date.
    let save = |date| {
        format!(
            "swarm backup --volumes {dir}; mv {dir}/cluster.backup {dir}/swarm-{date}T000000Z-m1.backup"
        )
    };
    cluster.script("h1", &save("20200102"))?;
    cluster.script(
        "h1",
        &format!("echo | swarm config create later -; {}", save("20200101")),
    )?;
    add_row(&cluster, "db", "unsaved")?;
    let container = cluster.script("h2", "swarm ps -q")?;
    cluster.power_off("h1")?;

    let restore = format!("swarm restore --nodes 2 {dir} && echo exit 0 || echo exit $?");
    cluster.script("h3", &format!("({restore}) >{dir}/log 2>&1 &"))?;
    let join = cluster.wait_script("h3", &format!("grep 'swarm join --token' {dir}/log"))?;
    cluster.script("h2", &join)?;
    let log = cluster.wait_script("h3", &format!("grep -q ^exit {dir}/log; cat {dir}/log"))?;
    ensure!(
        log.ends_with("exit 0") && !log.contains("Restoring db"),
        "{log}"
    );
    ensure!(cluster.script("h2", "swarm ps -q")? == container);
    cluster.script(
        "h3",
        "swarm config inspect later; swarm exec db.1 grep unsaved /data/rows",
    )?;

    // The nodes that have stayed away are removed, and the same command brings one back.
    cluster.script("h3", "[ $(swarm node ls -q | wc -l) = 2 ]")?;
    cluster.script("h4", &join)?;
    cluster.wait_ready_nodes("h3", 3)
}

#[test]
fn a_copy_that_is_newer_than_the_backup_is_restored_and_a_diverged_one_is_kept() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(4, 1)?;
    create(&cluster, "db", "--constraint node.hostname==h2")?;
    cluster.cli(
        "h1",
        "service update -q --constraint-rm node.hostname==h2 --constraint-add node.role==worker db",
    )?;
    add_row(&cluster, "db", "morning")?;
    cluster.script("h1", &format!("swarm backup --volumes {dir}"))?;
    add_row(&cluster, "db", "afternoon")?;
    // The copy's node is drained, so the data must go on from there.
    cluster.script(
        "h1",
        "swarm volume move db h3; swarm node update --availability drain h2",
    )?;
    add_row(&cluster, "db", "evening")?;
    cluster.power_off("h3")?;
    cluster.wait_script("h1", "swarm node ls | grep 'h3 *Down'")?;
    let log = cluster.script("h1", &format!("swarm node restore -y h3 {dir} 2>&1"))?;
    ensure!(
        log.contains("copy of db on h2 from") && !log.contains("WARNING"),
        "{log}"
    );
    ensure_rows(&cluster, "db", "h4", "morning afternoon")?;

    cluster.power_on("h3")?;
    cluster.wait_output("h1", "status", "h3 has a diverged copy")?;
    let pruned = "swarm volume prune -af; grep evening /var/lib/swarm/volumes/db/_data/rows";
    cluster.wait_script(
        "h3",
        "swarm volume inspect db | grep -E 'ReservedFor.*(recovery|db)'",
    )?;
    cluster.script("h3", pruned)?;

    // With the successor lost too, the returned copy is offered beside the others.
    cluster.script("h2", "swarm volume prune -f; ! swarm volume inspect db")?;
    cluster.power_off("h4")?;
    cluster.wait_script("h1", "swarm node ls | grep 'h4 *Down'")?;
    let adopt = "swarm volume adopt db h3 --from h4";
    cluster.script_fails("h1", &format!("swarm node restore -y h4 {dir}"), adopt)?;
    cluster.script("h1", adopt)?;
    ensure_rows(&cluster, "db", "h3", "morning afternoon evening")
}

#[test]
fn a_location_that_lacks_the_recorded_backup_does_not_yield_older_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(3, 1)?;
    create(&cluster, "db", "--constraint node.hostname==h2")?;
    cluster.cli(
        "h1",
        "service update -q --constraint-rm node.hostname==h2 --constraint-add node.role==worker db",
    )?;
    add_row(&cluster, "db", "morning")?;
    cluster.cli("h1", "volume move db h3")?;
    add_row(&cluster, "db", "evening")?;
    cluster.script(
        "h1",
        &format!(
            "mkdir {dir}/empty; swarm backup create {dir}/state/
            swarm volume create --label swarm.backup=false cache"
        ),
    )?;

    // A schedule does not lose a volume that only its name has included.
    let schedule = format!("swarm backup schedule --every 6h {dir}/all");
    cluster.wait_script("h1", "swarm volume ls --all-nodes | grep cache")?;
    cluster.script_fails("h1", &format!("{schedule} --volume cahce"), "volume cahce")?;
    cluster.script("h1", &format!("{schedule} --volume cache"))?;
    cluster.script_fails("h1", &schedule, "not backed up by default (cache)")?;
    cluster.script(
        "h1",
        &format!(
            "swarm backup schedule --off; {schedule} --keep 14 --keep-daily 0 --keep-weekly 0"
        ),
    )?;
    cluster.wait_output("h1", "status", "(oldest volume: ")?;

    cluster.power_off("h3")?;
    cluster.wait_script("h1", "swarm node ls | grep 'h3 *Down'")?;
    for (location, cause) in [
        ("typo", "No such file"),
        ("empty", "last backup of volume db on h3"),
        (
            "state",
            "to use the newer data, run `swarm volume restore db",
        ),
    ] {
        for command in ["node restore --dry-run h3", "node restore --yes h3"] {
            cluster.script_fails("h1", &format!("swarm {command} {dir}/{location}"), cause)?;
        }
    }
    let all = format!("swarm volume restore --all {dir}/state");
    cluster.script_fails("h1", &all, "last backup of volume db on h3")?;
    let unscheduled = "swarm backup schedule --off; swarm node restore -y h3";
    cluster.script_fails("h1", unscheduled, "may be newer")?;
    cluster.script("h1", &format!("swarm node restore -y h3 {dir}/all"))?;
    ensure_rows(&cluster, "db", "h2", "morning evening")
}
