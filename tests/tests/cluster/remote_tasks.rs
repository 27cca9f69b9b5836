//! `exec`, `logs`, `cp`, `attach`, `stats` and `top` for tasks on other nodes, and the conveniences
//! of the command line that need a cluster.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::{Commands as _, quote};

/// Starts the manager h1, which accepts remote users, and the worker h2, which runs both tasks of
/// `far`. Each task prints its slot, and reports SIGUSR1.
fn cluster_with_far_tasks() -> Result<Cluster> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.stop("h1")?;
    let setting = "echo 'docker-listen = \"0.0.0.0:2376\"' >>/etc/swarm/swarmd.toml";
    cluster.host_sh("h1", setting)?;
    cluster.start("h1")?;
    cluster.wait_ready_nodes("h1", 2)?;
    let script = "trap 'echo signalled' USR1; echo slot $SLOT; while :; do sleep 1 & wait; done";
    let flags = "--init --label team=a --constraint node.hostname==h2 --env SLOT={{.Task.Slot}}";
    let line = format!("--replicas 2 {flags} {} sh -c {}", busybox(), quote(script));
    cluster.create_service("h1", "far", 2, &line)?;
    Ok(cluster)
}

/// Scripts for a manager, with the expected exit code and last line of output.
const ON_A_MANAGER: &[(&str, i32, &str)] = &[
    ("swarm exec far.2 sh -c 'echo $SLOT; exit 5'", 5, "2"),
    ("swarm exec far sh -c 'echo $SLOT'", 0, "1"),
    (
        "swarm exec far true 2>&1",
        0,
        "Using far.1, one of several tasks of service far.",
    ),
    (
        "swarm exec $(swarm service ps -q -f name=far.2 far) sh -c 'echo $SLOT'",
        0,
        "2",
    ),
    (
        "head -c 5000000 /dev/zero | swarm exec -i far.1 cat | wc -c",
        0,
        "5000000",
    ),
    (
        "script -qec 'swarm exec -it far.1 tty' /dev/null </dev/null | grep -c /dev/",
        0,
        "1",
    ),
    ("timeout 3 swarm exec far.1 sleep 31415", 124, ""),
    ("swarm logs far.2", 0, "slot 2"),
    (
        "swarm logs --format json far.2 | cut -d, -f2-",
        0,
        r#""Stream":"stdout","Message":"slot 2","Partial":false}"#,
    ),
    (
        "swarm service logs --format json far | grep -c '\"Task\":\"far\\.'",
        0,
        "2",
    ),
    (
        "d=$(mktemp -d); echo data >$d/a; swarm cp $d/a far.2:/tmp/b && swarm cp far.2:/tmp/b $d/c; \
         cat $d/c; rm -r $d",
        0,
        "data",
    ),
    ("swarm exec far.1 test -e /tmp/b", 1, ""),
    ("swarm top far.1 | grep -m 1 -o signalled", 0, "signalled"),
    (
        "swarm top far.1 --format json | grep -cm 1 '\"PID\":'",
        0,
        "1",
    ),
    (
        "swarm stats --no-stream --format '{{.Name}}' far | cut -d. -f1,2 | xargs",
        0,
        "far.1 far.2",
    ),
    (
        "(for _ in $(seq 20); do swarm exec far.1 kill -USR1 1; sleep 0.5; done >/dev/null 2>&1 &); \
         timeout 40 swarm attach --sig-proxy=false far.1 | head -n 1",
        0,
        "signalled",
    ),
    // Misspelt names.
    (
        "swarm exec fra true 2>&1",
        1,
        "Error response from daemon: no such task, service or container: fra; did you mean far?",
    ),
    (
        "swarm service scale fra=1 2>&1",
        1,
        "Error response from daemon: service fra not found; did you mean far?",
    ),
    (
        "swarm service ps fra 2>&1",
        1,
        "no such service: fra; did you mean far?",
    ),
    (
        "swarm top far.3 2>&1",
        1,
        "Error response from daemon: No such container: far.3; did you mean far.1 or far.2?",
    ),
    (
        "COMPLETE=fish swarm -- swarm exec far. | xargs",
        0,
        "far.1 far.2",
    ),
    (
        "swarm version --format '{{.Client.Os}} {{.Server.Os}}'",
        0,
        "linux linux",
    ),
];

#[test]
fn a_manager_reaches_the_tasks_of_other_nodes() -> Result<()> {
    let mut cluster = cluster_with_far_tasks()?;
    cluster.expect("h1", ON_A_MANAGER)?;
    // The process of the client that was killed has ended.
    cluster.wait_script("h1", "swarm exec far.1 sh -c '! ps | grep [3]1415'")?;

    // A container of this node comes first.
    let run = format!(
        "run -d --name far --init -e SLOT=own {} sleep 600",
        busybox()
    );
    cluster.cli("h1", &run)?;
    ensure!(cluster.cli("h1", "exec far sh -c 'echo $SLOT'")? == "own\n");
    cluster.cli("h1", "rm -f far")?;

    // A task that has ended has logs, and one that never ran has a reason.
    let create = "service create -d --restart-condition none --constraint";
    let image = busybox();
    let once = format!("{create} node.hostname==h2 --name once {image} echo done");
    cluster.cli("h1", &once)?;
    cluster.wait_output("h1", "service ps once", "Complete ")?;
    ensure!(cluster.cli("h1", "logs once")? == "done\n");
    cluster.cli_fails("h1", "exec once true", "task once.1 is not running")?;
    cluster.cli(
        "h1",
        &format!("{create} node.hostname==h9 --name no {image}"),
    )?;
    cluster.wait_output("h1", "logs no.1", "`swarm why no` shows the reason")?;

    // A node reaches its own tasks without a manager, but no others.
    cluster.stop("h1")?;
    ensure!(cluster.cli("h2", "exec far.2 sh -c 'echo $SLOT'")? == "2\n");
    ensure!(cluster.cli("h2", "top far.2")?.contains("signalled"));
    cluster.cli_fails("h2", "logs no.1", "only a manager reaches")?;
    cluster.start("h1")?;
    cluster.stop("h2")?;
    cluster.wait_output("h1", "exec once true", "on node h2, which is down")?;
    Ok(())
}

#[test]
fn roles_and_limits_apply_to_the_tasks_of_other_nodes() -> Result<()> {
    let cluster = cluster_with_far_tasks()?;
    let reading = ["logs far.2", "stats --no-stream far.2"];
    let others = [
        "exec far.2 true",
        "top far.2",
        "cp far.2:/etc/hostname -",
        "cp /etc/passwd far.2:/tmp",
    ];
    let all = [&reading[..], &others].concat();
    for (user, rights, allowed) in [
        ("admin", "--role admin", &all[..]),
        ("deployer", "--role deploy", &reading),
        ("reader", "--role read", &reading),
        ("own", "--role deploy --limit team=a", &reading[..1]),
        ("other", "--role deploy --limit team=b", &[]),
    ] {
        let directory = format!("/etc/swarm/{user}");
        cluster.cli("h1", &format!("cert create -o {directory} {rights} {user}"))?;
        let remote = format!(
            "-H tcp://{}:2376 --cert-path {directory}",
            cluster.addr("h1")?
        );
        cluster.wait_script("h1", &format!("swarm version {remote}"))?;
        for line in &all {
            let (verb, rest) = line.split_once(' ').unwrap_or_default();
            let remote_line = format!("{verb} {remote} {rest}");
            if allowed.contains(line) {
                cluster.cli("h1", &remote_line)?;
            } else {
                cluster.cli_fails("h1", &remote_line, "permission denied")?;
            }
        }
        if user != "admin" {
            cluster.cli_fails("h1", &format!("attach far.2 {remote}"), "permission denied")?;
        }
        if user == "other" {
            // Neither the error nor a suggestion reveals another team's service.
            for name in ["far", "fra"] {
                let (_, error) =
                    cluster.try_cli("h1", &format!("service scale {name}=1 {remote}"))?;
                ensure!(
                    error.trim().ends_with(&format!("service {name} not found")),
                    "{error}"
                );
            }
        }
    }
    Ok(())
}
