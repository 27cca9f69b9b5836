//! Input, output and logs: much of it, none of it, and clients that go away.

use std::io::Read as _;

use anyhow::{Context as _, Result, ensure};
use swarm_tests::cluster::{Cluster, PATIENCE, busybox};
use swarm_tests::lab::wait_until;

/// A script on the host, how it ends, and the last line that it says.
const EXECS: &[(&str, i32, &str)] = &[
    // Much input, and more output than input.
    (
        "head -c 20000000 /dev/urandom > /etc/swarm/dump; sha256sum < /etc/swarm/dump > /etc/swarm/sum; \
         swarm exec -i box.1 sha256sum < /etc/swarm/dump | cmp - /etc/swarm/sum && echo same",
        0,
        "same",
    ),
    (
        "head -c 3000000 /dev/zero | swarm exec -i box.1 hexdump -vC | wc -l",
        0,
        "187501",
    ),
    (
        "swarm exec -i box.1 cat < /etc/swarm/dump | sha256sum | cmp - /etc/swarm/sum && echo same",
        0,
        "same",
    ),
    // Nobody reads the input; it is closed; it ends long before the output.
    ("cat /dev/zero | swarm exec -i box.1 sh -c 'exit 3'", 3, ""),
    (
        "cat /dev/zero | swarm exec -i box.1 sh -c 'exec 0<&-; sleep 0.2; echo closed'",
        0,
        "closed",
    ),
    (
        "printf abc | swarm exec -i box.1 sh -c 'cat; sleep 0.2; echo def'",
        0,
        "abcdef",
    ),
    ("swarm exec box.1 cat", 0, ""),
    // A slow reader, and one that has enough.
    (
        "swarm exec box.1 head -c 9000000 /dev/zero | (sleep 0.5; wc -c)",
        0,
        "9000000",
    ),
    ("swarm exec box.1 yes | head -n 1", 0, "y"),
    // What stays behind does not hold up the end, and goes on.
    (
        "swarm exec box.1 sh -c 'sleep 27182 & echo started'",
        0,
        "started",
    ),
    (
        "swarm exec box.1 sh -c 'yes >&2 & echo loud' 2>/dev/null",
        0,
        "loud",
    ),
    // It ends by itself if it writes when nobody reads any more.
    (
        "swarm exec box.1 sh -c 'kill $(pidof yes) 2>/dev/null; true'",
        0,
        "",
    ),
    (
        "swarm exec box.1 sh -c 'ps | grep -c \"[s]leep 27182\"'",
        0,
        "1",
    ),
    // Exit codes are Docker's.
    ("swarm exec box.1 sh -c 'kill -9 $$'", 137, ""),
    ("swarm exec box.1 no-such-program 2>/dev/null", 126, ""),
    ("swarm exec box.1 /etc/hosts 2>/dev/null", 126, ""),
    ("swarm exec -w /nowhere box.1 true 2>/dev/null", 126, ""),
    ("swarm exec -u nobody-knows box.1 true 2>/dev/null", 126, ""),
    // Everything that people type.
    ("swarm exec box echo by service", 0, "by service"),
    (
        "swarm exec $(swarm service ps -q box | cut -c 1-8) echo by prefix",
        0,
        "by prefix",
    ),
    // Whatever ends at once is heard all the same.
    (
        "for i in $(seq 100); do swarm exec box.1 echo heard; done | uniq -c | tr -d ' '",
        0,
        "100heard",
    ),
    (
        "HERE='a b' swarm exec -e HERE -e B=c box.1 sh -c 'echo $HERE $B'",
        0,
        "a b c",
    ),
    // Clients that are killed: with input on its way, without, with a terminal.
    ("yes | timeout 1 swarm exec -i box.1 sleep 31415", 124, ""),
    (
        "timeout -s KILL 1 swarm exec box.1 sh -c 'sleep 31415; true'; echo killed",
        0,
        "killed",
    ),
    (
        "timeout -s INT 1 swarm exec box.1 sh -c 'setsid sleep 31415 & wait'",
        124,
        "",
    ),
    (
        "timeout -s KILL 1 script -qec \"swarm exec -it box.1 sh -c 'set -m; sleep 31415 & wait'\" /dev/null </dev/null >/dev/null; echo killed",
        0,
        "killed",
    ),
];

#[test]
fn exec_carries_what_it_is_given_and_leaves_nothing_behind() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.service("h1", "box", 1, &["--init", &busybox(), "sleep", "1000000"])?;
    let by_container_id = "id=$(swarm ps -q) && swarm logs $id && swarm exec $id echo reached";
    ensure!(cluster.host_sh("h1", by_container_id)? == "reached\n");
    // Somebody reads the first page for longer than connections may be silent elsewhere.
    let pager = "swarm exec box.1 head -c 30000000 /dev/zero | (sleep 35; wc -c)";
    let pager = cluster
        .command("h1", "bash")?
        .args(["-c", pager])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    cluster.expect("h1", EXECS)?;
    let read = String::from_utf8(pager.wait_with_output()?.stdout)?;
    ensure!(read.trim() == "30000000", "of 30000000 bytes {read}");
    // At any moment of its start, too.
    for wait in 1..20 {
        let wait = format!("0.0{wait:02}");
        let argv = ["timeout", "-s", "KILL", &wait, "swarm", "exec", "box.1"];
        cluster.run("h1", &[&argv[..], &["sleep", "31415"]].concat())?;
    }
    wait_until(PATIENCE, "what nobody wants has ended", || {
        let left = cluster.sh("h1", "box.1", "ps | grep -c '[s]leep 31415' || true")?;
        Ok((left.trim() == "0").then_some(()))
    })?;
    wait_until(PATIENCE, "nobody looks after it any more", || {
        let left = cluster.host_sh("h1", "pgrep -fc '[e]xec-shim' || true")?;
        Ok((left.trim() == "0").then_some(()))
    })
}

#[test]
fn the_output_of_tasks_that_have_ended_is_kept_like_the_tasks() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let busybox = busybox();
    // The host's name is the beginning of the task's ID.
    let script = "hostname; echo why it crashed >&2; exit 1";
    let create = ["service", "create", "--detach", "--name", "bad"];
    let crashing = ["--restart-delay", "100ms", &busybox, "sh", "-c", script];
    cluster.swarm("h1", &[&create[..], &crashing].concat())?;
    // Of this one nothing is left to be stopped when its service goes.
    let once = ["service", "create", "--detach", "--name", "once"];
    let ends = ["--restart-condition", "none", &busybox, "echo", "done"];
    cluster.swarm("h1", &[&once[..], &ends].concat())?;
    wait_until(PATIENCE, "it has ended", || {
        let tasks = cluster.swarm("h1", &["service", "ps", "once"])?;
        Ok(tasks.contains("Complete ").then_some(()))
    })?;
    cluster.swarm("h1", &["service", "rm", "once"])?;
    let past = wait_until(PATIENCE, "it has crashed several times", || {
        let tasks = cluster.swarm("h1", &["service", "ps", "-q", "--no-trunc", "bad"])?;
        let tasks: Vec<String> = tasks.lines().map(str::to_owned).collect();
        Ok((tasks.len() > 4).then_some(tasks))
    })?;
    // The newest may not have run yet. Those before it are read while others take their places.
    for task in &past[1..3] {
        let log = cluster.run("h1", &["swarm", "logs", task])?;
        let (out, err) = (
            String::from_utf8_lossy(&log.stdout),
            String::from_utf8_lossy(&log.stderr),
        );
        ensure!(
            out.trim() == &task[..12] && err == "why it crashed\n",
            "{task}: {out}{err}"
        );
    }
    // An update replaces tasks that said something, too, and a restart of swarmd forgets nothing.
    let sleep = "echo first; exec sleep 1000000";
    let before = cluster.service("h1", "good", 1, &["--init", &busybox, "sh", "-c", sleep])?;
    cluster.swarm("h1", &["service", "update", "--env-add", "A=b", "good"])?;
    cluster.swarm("h1", &["service", "rm", "bad"])?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    cluster.wait_running("h1", "good", 1)?;
    ensure!(cluster.swarm("h1", &["logs", "-f", &before[0].id])? == "first\n");
    // With their services, all of that is gone.
    cluster.swarm("h1", &["service", "rm", "good"])?;
    wait_until(PATIENCE, "no log is left", || {
        let left = cluster.host_sh("h1", "ls /var/lib/swarm/runtime/logs")?;
        Ok(left.trim().is_empty().then_some(()))
    })?;
    let (code, said) = cluster.attempt("h1", &["swarm", "logs", &before[0].id])?;
    ensure!(code == Some(1) && said.contains("no such task"), "{said}");
    Ok(())
}

#[test]
fn a_log_is_followed_whatever_is_written() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    // Binary, long lines, fast enough to rotate many times, and a last line without an end.
    let script = "head -c 300000 /dev/zero | tr '\\0' x; echo; printf '\\377\\000\\n'; \
        i=0; while [ $i -lt 20 ]; do yes $(printf %0200d $i) | head -c 1000000; i=$((i+1)); done; echo; echo done; printf prompt; sleep 1000000";
    let place = ["--constraint", "node.hostname==h2"];
    let busybox = busybox();
    let command = [busybox.as_str(), "sh", "-c", script];
    cluster.service("h1", "loud", 1, &[&place[..], &command].concat())?;
    // It ends with its reader, also when nothing more is written.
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
    // Elsewhere, people are told where to look.
    for verb in [&["logs", "loud.1"][..], &["exec", "loud.1", "true"]] {
        let (code, said) = cluster.attempt("h1", &[&["swarm"][..], verb].concat())?;
        ensure!(
            code == Some(1) && said.contains("run this on node h2"),
            "{said}"
        );
    }
    // A task ends while it is followed: all that it said is seen.
    let mut follower = cluster
        .command("h2", "timeout")?
        .args(["60", "swarm", "logs", "-f", "-n", "1", "loud"])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    let mut said = [0; 5];
    let mut stdout = follower.stdout.take().context("a pipe")?;
    stdout.read_exact(&mut said)?;
    cluster.swarm("h1", &["service", "rm", "loud"])?;
    let mut rest = String::new();
    stdout.read_to_string(&mut rest)?;
    ensure!(said == *b"done\n" && rest == "prompt", "{said:?} {rest:?}");
    ensure!(follower.wait()?.success());
    Ok(())
}
