//! Volumes that the services of a stack share, and the advice when they have been split.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

/// Deploys the stack "s", whose services are given by name and further settings. Returns the output.
fn deploy(cluster: &Cluster, flags: &str, services: &[(&str, &str)]) -> Result<String> {
    cluster.script("h1", &deployment(flags, services)?)
}

/// Writes the stack's file, and returns the command that deploys it.
fn deployment(flags: &str, services: &[(&str, &str)]) -> Result<String> {
    let common = format!("image: '{}', init: true, command: sleep 1000000", busybox());
    let lines = services
        .iter()
        .map(|(name, rest)| format!("  {name}: {{{common}, {rest}}}\n"));
    let file = format!(
        "services:\n{}volumes: {{media: , certs: }}\n",
        String::from_iter(lines)
    );
    std::fs::write(swarm_lab::host_dir("h1").join("run/s.yaml"), file)?;
    Ok(format!(
        "swarm stack deploy {flags} -c /run/swarm/s.yaml s 2>&1"
    ))
}

/// Runs a script in the task of a service of the stack.
fn sh(cluster: &Cluster, service: &str, script: &str) -> Result<String> {
    let task = cluster
        .wait_running("h1", &format!("s_{service}"), 1)?
        .remove(0);
    cluster.sh(&task.node, &task.name, script)
}

/// Runs the commands in the line of `command`'s output that contains `topic`, up to the first alternative.
fn follow(cluster: &Cluster, command: &str, topic: &str) -> Result<()> {
    let advice = wait_until(WAIT_TIMEOUT, topic, || {
        let (_, output) = cluster.try_cli_merged("h1", command)?;
        let line = output.lines().find(|it| it.contains(topic));
        Ok(line
            .and_then(|it| it.split(". If ").next())
            .map(str::to_owned))
    })?;
    let (preface, _) = advice
        .split_once('`')
        .context("the advice has no command")?;
    ensure!(
        preface.contains("delete the data") || !advice.contains("volume rm"),
        "{advice}"
    );
    for step in advice.split("; then ") {
        let host = step
            .strip_prefix("log in on ")
            .and_then(|it| it.split(',').next());
        for command in step.split('`').skip(1).step_by(2) {
            let run = || cluster.script(host.unwrap_or("h1"), command);
            if advice.contains("repeat it") {
                wait_until(WAIT_TIMEOUT, command, || run().map(Some))?;
            } else {
                run()?;
            }
        }
    }
    Ok(())
}

const WEB: (&str, &str) = ("web", "volumes: ['media:/media']");
const CERTBOT: (&str, &str) = ("certbot", "volumes: ['certs:/certs']");
const NGINX: (&str, &str) = (
    "nginx",
    "depends_on: [web], volumes: ['media:/media:ro', 'certs:/certs:ro']",
);

fn write(cluster: &Cluster) -> Result<()> {
    sh(cluster, "web", "echo picture >/media/file")?;
    sh(cluster, "certbot", "echo key >/certs/file").map(drop)
}

fn check(cluster: &Cluster) -> Result<()> {
    let found = sh(cluster, "nginx", "cat /media/file /certs/file")?;
    ensure!(found == "picture\nkey\n", "{found}");
    Ok(())
}

#[test]
fn a_stack_gets_one_copy_of_each_volume() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    deploy(&cluster, "", &[WEB, CERTBOT, NGINX])?;
    write(&cluster)?;
    check(&cluster)
}

#[test]
fn the_advice_for_a_service_that_joins_two_nodes_works() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    deploy(&cluster, "", &[WEB, CERTBOT])?;
    write(&cluster)?;
    for flags in ["--dry-run", "--detach"] {
        let output = deploy(&cluster, flags, &[WEB, CERTBOT, NGINX])?;
        ensure!(output.contains("service s_nginx waits"), "{output}");
    }
    follow(&cluster, "why s_nginx", "To do: ")?;
    check(&cluster)
}

/// Returns a cluster in which `nginx` has an empty copy of `certs`, from constraints that it had when it
/// was imported.
fn split() -> Result<Cluster> {
    let cluster = Cluster::up(3, 1)?;
    let on = |host: &str, labels: &str, (_, rest): (&str, &str)| {
        format!(
            "{rest}, deploy: {{labels: [{labels}], placement: {{constraints: [node.hostname=={host}]}}}}"
        )
    };
    let [web, certbot, nginx] = [
        on("h2", "", WEB),
        on("h3", "", CERTBOT),
        on("h2", "", NGINX),
    ];
    let mut pinned = [("web", &*web), ("certbot", &certbot), ("nginx", &nginx)];
    for flags in ["--dry-run", ""] {
        let refusal = "no node meets the constraints of both";
        cluster.script_fails("h1", &deployment(flags, &pinned)?, refusal)?;
    }
    deploy(&cluster, "", &pinned[..2])?;
    cluster.wait_running("h1", "s_certbot", 1)?;

    let id = cluster.script("h1", "swarm node inspect -f '{{.ID}}' h2")?;
    let imported = on("h2", &format!("'swarm.slot-nodes=1={id}'"), NGINX);
    pinned[2].1 = &imported;
    let output = deploy(&cluster, "", &pinned)?;
    ensure!(output.contains("cannot all use one copy"), "{output}");
    cluster.wait_running("h1", "s_nginx", 1)?;
    cluster.cli(
        "h1",
        "service update -d --label-rm swarm.slot-nodes s_nginx",
    )?;
    deploy(&cluster, "--detach=false", &[WEB, CERTBOT, NGINX])?;
    write(&cluster)?;
    Ok(cluster)
}

#[test]
fn the_advice_about_an_empty_copy_works() -> Result<()> {
    let cluster = split()?;
    follow(&cluster, "status", "to use that data")?;
    check(&cluster)
}

#[test]
fn the_advice_for_a_slot_that_has_adopted_a_distant_volume_works() -> Result<()> {
    let cluster = split()?;
    cluster.cli("h1", "volume adopt s_certs h3 --from h2")?;
    follow(&cluster, "service ps --no-trunc s_nginx", "different nodes")?;
    check(&cluster)
}
