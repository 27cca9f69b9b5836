//! Container logs: retention after a task ends, following, and log drivers.

use std::io::Read as _;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::{Commands as _, quote};

#[test]
fn logs_of_ended_tasks_are_kept_until_their_service_is_removed() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let busybox = busybox();
    // The container's hostname is a prefix of its ID.
    let script = "hostname; echo why it crashed >&2; exit 1";
    let create = ["service", "create", "--detach", "--name", "bad"];
    let crashing = ["--restart-delay", "100ms", &busybox, "sh", "-c", script];
    cluster.swarm("h1", &[&create[..], &crashing].concat())?;
    // This service has no running task left when it is removed.
    let once = ["service", "create", "--detach", "--name", "once"];
    let ends = ["--restart-condition", "none", &busybox, "echo", "done"];
    cluster.swarm("h1", &[&once[..], &ends].concat())?;
    wait_until(WAIT_TIMEOUT, "it has ended", || {
        let tasks = cluster.cli("h1", "service ps once")?;
        Ok(tasks.contains("Complete ").then_some(()))
    })?;
    cluster.cli("h1", "service rm once")?;
    let past = wait_until(WAIT_TIMEOUT, "it has crashed several times", || {
        let tasks = cluster.cli("h1", "service ps -q --no-trunc bad")?;
        let tasks: Vec<String> = tasks.lines().map(str::to_owned).collect();
        Ok((tasks.len() > 4).then_some(tasks))
    })?;
    // The newest task may not have run yet. The older ones are read while they are being replaced.
    for task in &past[1..3] {
        let log = cluster.cli_output("h1", &format!("logs {task}"))?;
        let (out, err) = (
            String::from_utf8_lossy(&log.stdout),
            String::from_utf8_lossy(&log.stderr),
        );
        ensure!(
            out.trim() == &swarm_proto::id::docker_id(task)[..12] && err == "why it crashed\n",
            "{task}: {out}{err}"
        );
    }
    // Logs also survive an update that replaces their task, and a restart of swarmd.
    let sleep = "echo first; exec sleep 1000000";
    let before = cluster.create_service(
        "h1",
        "good",
        1,
        &format!("--init {busybox} sh -c {}", quote(sleep)),
    )?;
    cluster.cli("h1", "service update --env-add A=b good")?;
    cluster.cli("h1", "service rm bad")?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    cluster.wait_running("h1", "good", 1)?;
    ensure!(cluster.cli("h1", &format!("logs -f {}", before[0].id))? == "first\n");
    // The logs are removed with their services.
    cluster.cli("h1", "service rm good")?;
    wait_until(WAIT_TIMEOUT, "no log is left", || {
        let left = cluster.host_sh("h1", "ls /var/lib/swarm/runtime/logs")?;
        Ok(left.trim().is_empty().then_some(()))
    })?;
    let (code, output) = cluster.try_cli("h1", &format!("logs {}", before[0].id))?;
    ensure!(
        code == Some(1) && output.contains("no such task"),
        "{output}"
    );
    Ok(())
}

#[test]
fn following_a_log_handles_binary_data_long_lines_and_rotation() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    // Binary data, long lines, enough output for many rotations, and an unterminated last line.
    let script = "head -c 300000 /dev/zero | tr '\\0' x; echo; printf '\\377\\000\\n'; \
        i=0; while [ $i -lt 20 ]; do yes $(printf %0200d $i) | head -c 1000000; i=$((i+1)); done; echo; echo done; printf prompt; sleep 1000000";
    let place = ["--constraint", "node.hostname==h2"];
    let busybox = busybox();
    let command = [busybox.as_str(), "sh", "-c", script];
    cluster.service("h1", "loud", 1, &[&place[..], &command].concat())?;
    // `logs -f` exits with its reader, even if nothing more is written.
    let last = cluster.host_sh(
        "h2",
        "status=$(mktemp); { timeout 60 swarm logs -f loud; echo $? >$status; } |
        sed '/^done$/q' | tail -n 1; cat $status; rm $status",
    )?;
    ensure!(last == "done\n0\n", "{last:?}");
    let first = cluster.host_sh("h2", "swarm logs loud.1 | head -n 1 | wc -c")?;
    ensure!(first.trim() == "300001", "{first}");
    let binary = cluster.host_sh("h2", "swarm logs loud.1 | sed -n 2p | od -An -tx1")?;
    ensure!(binary.trim() == "ff 00 0a", "{binary}");
    let stamped = cluster.host_sh("h2", "swarm logs -t -n 1 loud.1")?;
    let (time, rest) = stamped.split_once(' ').context("a time")?;
    ensure!(time.len() == 30 && rest == "done\n", "{stamped}");
    // A manager on another node gets the same bytes.
    ensure!(cluster.host_sh("h1", "swarm logs -t -n 1 loud.1")? == stamped);
    // A task ends while it is followed: all of its output arrives.
    let mut follower = cluster
        .command("h2", "timeout")?
        .args(["60", "swarm", "logs", "-f", "-n", "1", "loud"])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    let mut output = [0; 5];
    let mut stdout = follower.stdout.take().context("a pipe")?;
    stdout.read_exact(&mut output)?;
    cluster.cli("h1", "service rm loud")?;
    let mut rest = String::new();
    stdout.read_to_string(&mut rest)?;
    ensure!(
        output == *b"done\n" && rest == "prompt",
        "{output:?} {rest:?}"
    );
    ensure!(follower.wait()?.success());
    Ok(())
}

#[test]
fn syslog_driver_forwards_logs_and_keeps_a_local_copy() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    for port in ["5514", "5515"] {
        let listen = ["nc", "-l", "-p", port];
        let name = format!("server{port}");
        let run = ["run", "-d", "--network", "host", "--name", &name, &image];
        cluster.swarm("h1", &[&run[..], &listen].concat())?;
    }
    let driver = ["--log-driver", "syslog", "--log-opt", "tag=mine"];
    let program = [image.as_str(), "sh", "-c", "echo here; sleep 1000"];
    let to = ["--log-opt", "syslog-address=tcp://127.0.0.1:5514"];
    let create = ["service", "create", "--quiet", "--name", "web"];
    cluster.swarm("h1", &[&create[..], &driver, &to, &program].concat())?;
    let to = ["--log-opt", "syslog-address=tcp://127.0.0.1:5515"];
    let run = ["run", "-d", "--name", "own"];
    cluster.swarm("h1", &[&run[..], &driver, &to, &program].concat())?;
    for server in ["server5514", "server5515"] {
        wait_until(WAIT_TIMEOUT, &format!("{server} has the line"), || {
            let lines = cluster.swarm("h1", &["logs", server])?;
            Ok((lines.contains(" mine[") && lines.contains("]: here")).then_some(()))
        })?;
    }
    // The node also keeps the logs locally, whatever the driver.
    ensure!(cluster.cli("h1", "service logs --raw web")? == "here\n");
    ensure!(cluster.cli("h1", "logs own")? == "here\n");
    Ok(())
}
