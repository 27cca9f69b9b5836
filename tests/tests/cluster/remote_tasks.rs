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
        "Using far.1, one of several tasks of service far: `swarm service ps far` lists all.",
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
        "swarm stack history none 2>&1 >/dev/null",
        0,
        "nothing found in stack: none",
    ),
    (
        "swarm restart far 2>&1",
        1,
        "Error response from daemon: No such container: far (`swarm restart` takes a container of this node, not a task or service: see `swarm ps --all-nodes`)",
    ),
    (
        "COMPLETE=fish swarm -- swarm why node '' | grep -v ^- | xargs",
        0,
        "h1 h2",
    ),
    (
        "swarm events --filter service=far --filter node=none",
        0,
        "",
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
        "for line in 'rebalance' 'recover' 'stack deploy -c - s'; do \
         echo 'services: {a: {image: none.invalid/a, pull_policy: never}}' | \
         swarm $line --dry-run --format json | jq -r 'keys[0]'; done | xargs",
        0,
        "Moves Managers Steps",
    ),
    // Progress goes to a log too, and stays out of the data.
    (
        "(sleep 7; tar -cC /etc passwd) | swarm cp - far.1:/tmp 2>&1 | grep -cm 1 '^Copying ([0-9]*s)$'",
        0,
        "1",
    ),
    (
        "swarm version --format '{{.Client.Os}} {{.Server.Os}}'",
        0,
        "linux linux",
    ),
];

/// Completes `line` in Bash, which splits it into `words` and replaces the text `replaced`.
fn completed(cluster: &Cluster, line: &str, words: &str, replaced: &str) -> Result<String> {
    let script = format!(
        "source <(swarm completion bash); COMP_LINE='{line}' COMP_POINT={} COMP_WORDS=({words})
        COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); _swarm_complete swarm '{replaced}'; echo ${{COMPREPLY[*]}}",
        line.len()
    );
    cluster.script("h1", &format!("bash -c {}", quote(&script)))
}

#[test]
fn bash_completes_words_with_colons_and_equals_signs() -> Result<()> {
    let cluster = cluster_with_far_tasks()?;
    cluster.cli("h1", "cert create -o /etc/swarm/u u")?;
    let addr = cluster.addr("h1")?;
    let remote = format!("--socket /none --cert-path /etc/swarm/u -H tcp://{addr}:2376");
    cluster.wait_script("h1", &format!("swarm {remote} version"))?;
    let remote = format!("swarm {remote} service rm f");
    for (line, replaced, expected) in [
        (remote.as_str(), "f", "far"),
        ("swarm node update --role=m", "m", "manager"),
        ("swarm cp far.1", "far.1", "far.1:"),
        ("swarm service scale far=", "", ""),
        ("swarm exec far.2", "far.2", "far.2"),
        ("swarm exec far far", "far", ""),
        ("swarm exec far ls far", "far", ""),
    ] {
        let words = line.replace(':', " : ").replace('=', " = ");
        let found = completed(&cluster, line, &words, replaced)?;
        ensure!(found == expected, "{line}: {found}");
    }
    Ok(())
}

#[test]
fn a_followed_log_loses_no_line_of_a_node_that_was_just_cut_off() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let count = "i=0; while :; do echo $((i += 1)); sleep 0.2; done";
    // The node does not count as down, so each request to it has to time out.
    cluster.cli("h1", "cluster update --dispatcher-heartbeat 60s")?;
    let flags = "--init --label com.docker.stack.namespace=shop --constraint node.hostname==h2";
    let line = format!("{flags} {} sh -c {}", busybox(), quote(count));
    cluster.create_service("h1", "count", 1, &line)?;
    let directory = cluster.script("h1", "mktemp -d")?;
    cluster.cut("h1", "h2")?;
    let commands = [("service", "count"), ("stack", "shop")];
    for (kind, name) in commands {
        let follow = format!("timeout 300 swarm {kind} logs -f -t --raw --tail 1 {name}");
        cluster.script(
            "h1",
            &format!("{follow} >{directory}/{kind} 2>&1 </dev/null &"),
        )?;
    }
    let mut starts = Vec::new();
    for (kind, _) in commands {
        let remark = format!("grep -m1 'cannot read the task' {directory}/{kind}");
        let remark = cluster.wait_script("h1", &remark)?;
        let start = remark.split(' ').next().unwrap_or_default().to_owned();
        // The remark has the time of the request, not that of the timeout.
        let age = format!("[ $(($(date +%s) - $(date -d {start} +%s))) -ge 4 ]");
        cluster.script("h1", &age)?;
        starts.push((kind, start));
    }
    cluster.heal()?;
    for (kind, start) in starts {
        let lines = cluster.wait_script("h2", &format!("swarm logs --since {start} count"))?;
        let next = lines.lines().next().unwrap_or_default();
        cluster.wait_script("h1", &format!("grep -q 'Z {next}$' {directory}/{kind}"))?;
    }
    Ok(())
}

#[test]
fn logs_and_stats_continue_after_the_node_restarts_swarmd() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let count = "i=0; while :; do echo $((i += 1)); sleep 0.2; done";
    let flags = "--init --mode global --constraint node.hostname==h2";
    let line = format!("{flags} {} sh -c {}", busybox(), quote(count));
    cluster.create_service("h1", "count", 1, &line)?;
    let directory = cluster.script("h1", "mktemp -d")?;
    // A global task is also named after its host.
    let commands = [
        ("task", "logs -f count.h2"),
        ("all", "service logs -f --raw count"),
    ];
    let stats = ("stats", "stats --format {{.Name}} count");
    for (file, command) in commands.into_iter().chain([stats]) {
        let file = format!("{directory}/{file}");
        let follow = format!("timeout 300 swarm {command} >{file} 2>{file}.err </dev/null &");
        cluster.script("h1", &follow)?;
        cluster.wait_script("h1", &format!("test -s {file}"))?;
    }
    cluster.kill("h2")?;
    let late = format!("{directory}/late");
    let follow = "timeout 300 swarm service logs -f --raw --tail 5 count";
    cluster.script("h1", &format!("{follow} >{late} 2>&1 </dev/null &"))?;
    cluster.wait_script("h1", &format!("grep 'cannot read the task' {late}"))?;
    cluster.start("h2")?;
    let last = cluster.wait_script("h2", "swarm logs --tail 1 count")?;
    cluster.wait_script("h1", &format!("grep -qx $(({last} + 5)) {late}"))?;
    for (file, _) in commands {
        let file = format!("{directory}/{file}");
        cluster.wait_script("h1", &format!("grep -qx $(({last} + 5)) {file}"))?;
        let check =
            format!("awk 'NR != $1 {{ exit 1 }}' {file}; grep 'log interrupted' {file}.err");
        cluster.script("h1", &check)?;
    }
    // The statistics of a service also outlast its task.
    cluster.cli("h1", "service update -d --force count")?;
    cluster.wait_script(
        "h1",
        &format!("[ $(sort -u {directory}/stats | wc -l) = 2 ]"),
    )?;
    // A wait that the client's own swarmd ends is no success.
    cluster.cli(
        "h1",
        &format!("run -d --init --name own {} sleep 600", busybox()),
    )?;
    let waits = [("wait", "wait own"), ("events", "events -f --since 1h")];
    for (file, command) in waits {
        let run = format!("(set +e; swarm {command}; echo status $?)");
        cluster.script(
            "h1",
            &format!("{run} >{directory}/{file} 2>&1 </dev/null &"),
        )?;
    }
    cluster.wait_script("h1", &format!("test -s {directory}/events"))?;
    cluster.stop("h1")?;
    for (file, _) in waits {
        cluster.wait_script("h1", &format!("grep -x 'status 1' {directory}/{file}"))?;
    }
    cluster.script("h1", &format!("rm -r {directory}"))?;
    Ok(())
}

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
    ensure!(cluster.cli("h1", "service logs --raw once.1")? == "done\n");
    for line in [
        "exec once true",
        "top once",
        "stats once",
        "attach once",
        "cp once:/a -",
    ] {
        cluster.cli_fails("h1", line, "task once.1 is not running")?;
    }
    cluster.cli(
        "h1",
        &format!("{create} node.hostname==h9 --name no {image}"),
    )?;
    cluster.wait_output("h1", "logs no.1", "`swarm why no` shows the reason")?;

    // A node reaches its own tasks without a manager, but no others.
    let token = cluster.cli("h1", "join-token -q worker")?;
    cluster.stop("h1")?;
    ensure!(cluster.cli("h2", "exec far.2 sh -c 'echo $SLOT'")? == "2\n");
    ensure!(cluster.cli("h2", "top far.2")?.contains("signalled"));
    for line in [
        "logs no.1",
        "top no.1",
        "stats no",
        "attach no",
        "cp no:/a -",
    ] {
        cluster.cli_fails("h2", line, "only a manager reaches")?;
    }
    // A token of another root CA does not lead the node to new managers.
    let mut parts: Vec<&str> = token.trim().split('-').collect();
    let digest = "0".repeat(parts[2].len());
    parts[2] = &digest;
    let join = format!("join --token {} {}", parts.join("-"), cluster.addr("h1")?);
    cluster.wait_output("h2", &join, "another root CA")?;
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
        // A role with a limit gets no findings, but still its list.
        let listed = cluster.cli("h1", &format!("service ls {remote}"))?;
        ensure!(listed.contains(" far ") == (user != "other"), "{listed}");
        if user == "other" {
            let create = format!("service create -d {remote} --name a1 {}", busybox());
            cluster.cli_fails("h1", &create, "add the label team=b")?;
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
