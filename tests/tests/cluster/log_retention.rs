//! The logs of tasks that have left the task history.

use anyhow::{Context as _, Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

const CREATE: &str = "swarm service create -q --name web --init --constraint node.hostname==h2";
const PROGRAM: &str = "busybox sh -c 'echo $SAY; exec sleep 1000000'";

fn configure(cluster: &mut Cluster, host: &str, setting: &str) -> Result<()> {
    cluster.stop(host)?;
    cluster.host_sh(host, &format!("echo '{setting}' >>/etc/swarm/swarmd.toml"))?;
    cluster.start(host)
}

/// Leaves the service "web" without tasks, after one has printed "one" and the next "two". Returns
/// the ID of the first.
fn run_two_tasks(cluster: &Cluster) -> Result<String> {
    cluster.cli("h1", "cluster update --task-history-limit 0")?;
    cluster.script(
        "h1",
        &format!("{CREATE} -d --label team=shop -e SAY=one {PROGRAM}"),
    )?;
    cluster.wait_script("h1", "swarm service logs --raw web | grep -x one")?;
    let first = cluster.cli("h1", "service ps -q --no-trunc web")?;
    cluster.cli("h1", "service update -d --env-add SAY=two web")?;
    cluster.wait_script("h1", "swarm service logs --raw web | grep -x two")?;
    cluster.cli("h1", "service scale -d web=0")?;
    cluster.wait_script("h1", "test -z \"$(swarm service ps -q web)\"")?;
    cluster.wait_script("h1", "swarm service logs --raw web | grep -x two")?;
    Ok(first.trim().to_owned())
}

/// Docker loses the logs in an update (<https://github.com/moby/moby/issues/39647>), and when a
/// service is scaled to 0 (<https://github.com/moby/moby/issues/39429>).
#[test]
fn logs_outlive_the_task_history_for_the_users_of_their_service() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    configure(&mut cluster, "h1", "docker-listen = \"0.0.0.0:2376\"")?;
    cluster.wait_ready_nodes("h1", 2)?;
    let first = run_two_tasks(&cluster)?;
    let url = format!("tcp://{}:2376", cluster.addr("h1")?);
    let user = |team: &str| -> Result<String> {
        let dir = format!("/etc/swarm/{team}");
        cluster.cli(
            "h1",
            &format!("cert create --out {dir} --role deploy --limit team={team} {team}"),
        )?;
        let env = format!(
            "DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={dir} DOCKER_HOST={url} SWARM_HOST={url}"
        );
        cluster.wait_script("h1", &format!("{env} docker version"))?;
        Ok(env)
    };
    let (shop, blog) = (user("shop")?, user("blog")?);
    let short = &first[..12];
    for client in ["swarm", "docker"] {
        for (reference, lines) in [(short, 1), ("web", 2), (first.as_str(), 1)] {
            let command = format!("{client} service logs {reference}");
            let log = cluster.host_sh("h1", &format!("{shop} {command}"))?;
            let expected = format!("web.1.{short}@h2    | one\n");
            ensure!(
                log.starts_with(&expected) && log.lines().count() == lines,
                "{command}: {log}"
            );
            cluster.script_fails("h1", &format!("{blog} {command}"), reference)?;
        }
    }
    let last = cluster.cli("h1", "service logs --raw -t --tail 1 web")?;
    let time = last.strip_suffix(" two\n").context("the last line")?;
    for (flags, expected) in [
        ("--until", "one\n"),
        ("-f --until", "one\n"),
        ("--since", "two\n"),
    ] {
        let log = cluster.cli("h1", &format!("service logs --raw {flags} {time} web"))?;
        ensure!(log == expected, "{flags}: {log}");
    }
    cluster.cli_fails("h1", "service logs --until soon web", "until")?;

    // A team that takes over the service gets no logs from before that.
    cluster.cli("h1", "service update -d --label-add team=blog web")?;
    let log = cluster.host_sh("h1", &format!("{blog} swarm service logs web"))?;
    ensure!(log.is_empty(), "{log}");
    cluster.script_fails("h1", &format!("{blog} swarm service logs {first}"), &first)?;

    cluster.cli("h1", "service rm web")?;
    cluster.script("h1", &format!("{CREATE} -d --replicas 0 {PROGRAM}"))?;
    ensure!(cluster.cli("h1", "service logs web")?.is_empty());
    cluster.cli_fails(
        "h1",
        &format!("service logs {first}"),
        "no such task either",
    )?;
    cluster.cli_fails("h1", &format!("service logs {first}"), &first)
}

#[test]
fn logs_survive_a_restart_and_expire_at_the_configured_age() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    run_two_tasks(&cluster)?;
    configure(&mut cluster, "h2", "log-retention-size = 1048576")?;
    cluster.wait_output("h1", "service logs --raw web", "one\ntwo\n")?;
    configure(&mut cluster, "h2", "log-retention = \"1ms\"")?;
    cluster.wait_script("h2", "test -z \"$(ls /var/lib/swarm/runtime/logs)\"")?;
    cluster.stop("h2")?;
    cluster.wait_script(
        "h1",
        "swarm service logs web 2>&1 | grep '^web .*logs of ended tasks'",
    )?;
    Ok(())
}

#[test]
fn the_log_that_failed_a_deployment_outlives_the_rollback_of_its_new_service() -> Result<()> {
    const FILE: &str = "services: {job: {image: busybox, command: cat /absent, deploy: {mode: replicated-job, restart_policy: {condition: none}}}}";
    let cluster = Cluster::up(1, 1)?;
    let deploy = "swarm stack deploy --detach=false --rollback-on-failure -c - shop";
    let output = cluster.script("h1", &format!("! echo '{FILE}' | {deploy} 2>&1"))?;
    let (_, excerpt) = output
        .split_once("Last log lines of task ")
        .with_context(|| output.clone())?;
    let (task, lines) = excerpt.split_once(':').context("the task's ID")?;
    ensure!(lines.contains("/absent"), "{output}");
    ensure!(cluster.cli("h1", "service ls -q")?.is_empty());
    cluster.wait_script(
        "h1",
        &format!("swarm service logs {task} 2>&1 | grep /absent"),
    )?;
    Ok(())
}
