//! The life cycle of tasks' containers: updates, exits, hangs, log floods and limits.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};

use crate::support::Commands as _;

#[test]
fn an_update_replaces_every_task_and_keeps_the_slots() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let before = cluster.create_service(
        "h1",
        "web",
        3,
        &format!(
            "--replicas 3 --env COLOR=red --stop-grace-period 1s --update-parallelism 2 \
         --update-monitor 500ms {} sleep 1000000",
            busybox()
        ),
    )?;
    let output = cluster.cli("h1", "service update --env-add COLOR=blue web")?;
    ensure!(output.contains("converged"), "{output}");
    let after = cluster.wait_running("h1", "web", 3)?;
    ensure!(
        before
            .iter()
            .map(|t| &t.name)
            .eq(after.iter().map(|t| &t.name)),
        "{after:?}"
    );
    ensure!(
        before
            .iter()
            .all(|old| after.iter().all(|new| new.id != old.id)),
        "{after:?}"
    );
    for task in &after {
        let color = cluster.sh(&task.node, &task.name, "echo $COLOR")?;
        ensure!(color.trim() == "blue", "{} has {color}", task.name);
    }
    // A service label replaces no task.
    cluster.cli("h1", "service update --detach --label-add a=b web")?;
    ensure!(cluster.wait_running("h1", "web", 3)? == after);
    Ok(())
}

#[test]
fn container_that_exits_at_once_is_restarted_with_backoff() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli(
        "h1",
        &format!(
            "service create --detach --name ends --restart-delay 100ms {} sh -c 'exit 3'",
            busybox()
        ),
    )?;
    wait_until(
        WAIT_TIMEOUT,
        "the task was restarted and reports its exit code",
        || {
            let text = cluster.cli("h1", "service ps --no-trunc ends")?;
            Ok((text.matches("non-zero exit (3)").count() >= 3).then_some(()))
        },
    )?;
    // History is bounded.
    wait_until(WAIT_TIMEOUT, "old tasks are pruned", || {
        let text = cluster.cli("h1", "service ps -q ends")?;
        Ok((text.lines().count() <= 6).then_some(()))
    })?;
    // The restart condition "none" never restarts.
    cluster.cli(
        "h1",
        &format!(
            "service create --detach --name once --restart-condition none {} true",
            busybox()
        ),
    )?;
    wait_until(WAIT_TIMEOUT, "it is complete", || {
        Ok(cluster
            .cli("h1", "service ps once")?
            .contains("Complete")
            .then_some(()))
    })?;
    ensure!(cluster.cli("h1", "service ps -q once")?.lines().count() == 1);
    Ok(())
}

#[test]
fn a_container_that_ignores_its_stop_signal_is_killed_after_the_grace_period() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service(
        "h1",
        "stubborn",
        1,
        &format!(
            "--stop-grace-period 1s {} sh -c \"trap '' TERM; while :; do sleep 1; done\"",
            busybox()
        ),
    )?;
    let start = Instant::now();
    cluster.cli("h1", "service rm stubborn")?;
    wait_until(WAIT_TIMEOUT, "it is gone", || {
        Ok((cluster
            .host_sh("h1", "ls /run/swarm/netns 2>/dev/null | wc -l")?
            .trim()
            == "0")
            .then_some(()))
    })?;
    let elapsed = start.elapsed();
    ensure!(
        elapsed >= Duration::from_secs(1),
        "killed after {elapsed:?}, before its grace period"
    );
    Ok(())
}

#[test]
fn log_flood_is_bounded_and_its_tail_is_readable() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service("h1", "loud", 1, &format!("{} sh \
         -c 'yes 0123456789012345678901234567890123456789 | head -c 80000000; echo the-end; sleep 1000000'", busybox()))?;
    wait_until(WAIT_TIMEOUT, "the end of the output is there", || {
        Ok(cluster
            .cli("h1", "logs --tail 1 loud.1")?
            .contains("the-end")
            .then_some(()))
    })?;
    let used = cluster.host_sh(
        "h1",
        "du -sk /var/lib/swarm/runtime/containers/*/log | awk '{n += $1} END {print n}'",
    )?;
    ensure!(used.trim().parse::<u64>()? < 64 << 10, "{used} KiB of logs");
    Ok(())
}

#[test]
fn limits_environment_user_and_read_only_root_are_applied() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service(
        "h1",
        "box",
        1,
        &format!(
            "--limit-memory 64M --limit-cpu 0.5 --user nobody --workdir /tmp --hostname boxed \
         --read-only --mount type=tmpfs,target=/scratch --env 'A=b c' --cap-drop ALL \
         --init {} sleep 1000000",
            busybox()
        ),
    )?;
    ensure!(
        cluster.sh("h1", "box.1", "id -u; pwd; hostname; echo $A")? == "65534\n/tmp\nboxed\nb c\n"
    );
    ensure!(
        cluster.sh("h1", "box.1", "echo x > /etc/x").is_err(),
        "the root is writable"
    );
    cluster.sh("h1", "box.1", "echo x > /scratch/x")?;
    let caps = cluster.sh("h1", "box.1", "grep CapEff /proc/self/status")?;
    ensure!(caps.contains("0000000000000000"), "{caps}");
    let first = cluster.sh("h1", "box.1", "cat /proc/1/comm")?;
    ensure!(
        first.trim() != "sleep",
        "with --init, process 1 is the init, not {first}"
    );
    // A task that exceeds its memory limit is killed, and reports it.
    cluster.cli(
        "h1",
        &format!(
            "service create --detach --name greedy --restart-condition none \
         --limit-memory 16M {} sh -c 'tail /dev/zero'",
            busybox()
        ),
    )?;
    wait_until(WAIT_TIMEOUT, "the greedy task was killed", || {
        Ok(cluster
            .cli("h1", "service ps --no-trunc greedy")?
            .contains("137")
            .then_some(()))
    })
    .with_context(|| {
        cluster
            .cli("h1", "service ps --no-trunc greedy")
            .unwrap_or_default()
    })
}

#[test]
fn host_port_is_reachable_and_allocated_once_per_node() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    // The health check keeps a task from counting as running before it responds.
    cluster.create_service(
        "h1",
        "web",
        2,
        &format!(
            "--replicas 2 --publish mode=host,published=8080,target=80 \
         --publish mode=host,published=127.0.0.1:8081,target=80 \
         --health-cmd 'wget -qO- http://127.0.0.1' --health-interval 100ms \
         --health-start-period 1m {}",
            nginx()
        ),
    )?;
    for addr in ["172.30.99.1", "172.30.99.2"] {
        for host in ["h1", "h2"] {
            let page = cluster.host_sh(host, &format!("curl -vsSf -m 5 http://{addr}:8080/"));
            let page = page.with_context(|| {
                let tasks = cluster.cli("h1", "service ps --no-trunc web");
                [tasks, cluster.log("h1"), cluster.log("h2")]
                    .map(Result::unwrap_or_default)
                    .concat()
            })?;
            ensure!(page.contains("Welcome to nginx!"), "{page}");
        }
    }
    let inside = cluster.host_sh("h1", "curl -sf -m 5 http://127.0.0.1:8081/")?;
    ensure!(inside.contains("Welcome to nginx!"), "{inside}");
    let outside = cluster.host_sh(
        "h1",
        "curl -s -m 5 http://172.30.99.1:8081/ || echo refused",
    )?;
    ensure!(outside.trim() == "refused", "{outside}");
    // A third task finds no node with the port free, and reports it.
    cluster.cli("h1", "service scale --detach web=3")?;
    wait_until(
        WAIT_TIMEOUT,
        "the third task reports why it is pending",
        || {
            let text = cluster.cli("h1", "service ps --no-trunc web")?;
            Ok(text
                .contains("no suitable node (host port 8080 in use on 2 nodes)")
                .then_some(()))
        },
    )
    .with_context(|| {
        cluster
            .cli("h1", "service ps --no-trunc web")
            .unwrap_or_default()
    })
}

#[test]
fn containers_survive_killing_each_process_of_the_node() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.create_service(
        "h1",
        "web",
        1,
        &format!("--network net --constraint node.hostname==h2 {}", nginx()),
    )?;
    cluster.client("h1", "client", "h2", "net")?;
    let before = (
        cluster.wait_running("h1", "web", 1)?,
        cluster.wait_running("h1", "client", 1)?,
    );
    for _ in 0..3 {
        cluster.kill("h2")?;
        cluster.start("h2")?;
    }
    // The DNS server is restarted after it is killed.
    cluster.host_sh("h2", "kill -9 $(pgrep -f '[s]warmd names' | while read p; do [ \"$(readlink /proc/$p/ns/mnt)\" = \"$(readlink /proc/self/ns/mnt)\" ] && echo $p; done)")?;
    wait_until(WAIT_TIMEOUT, "DNS works again", || {
        Ok(cluster
            .sh("h2", "client.1", "timeout 2 wget -qO- http://web")
            .is_ok()
            .then_some(()))
    })?;
    let after = (
        cluster.wait_running("h1", "web", 1)?,
        cluster.wait_running("h1", "client", 1)?,
    );
    ensure!(before == after, "{before:?} {after:?}");
    // When a shim is killed, its container keeps running and is tracked by its process.
    cluster.host_sh(
        "h2",
        &format!("kill -9 $(pgrep -f '[s]him.*{}')", after.0[0].id),
    )?;
    cluster.sh("h2", "client.1", "wget -qO- http://web")?;
    ensure!(cluster.wait_running("h1", "web", 1)? == after.0);
    // The task ends, and is replaced, only when its process exits.
    // Hosts share the machine's processes, so the task's cgroup tells which one is its own.
    let kill = format!(
        "for p in $(pgrep -f '[n]ginx: master'); do ! grep -qs {} /proc/$p/cgroup || kill -9 $p; done",
        after.0[0].id
    );
    cluster.host_sh("h2", &kill)?;
    wait_until(WAIT_TIMEOUT, "the task is replaced", || {
        let tasks = cluster.tasks("h1", "web")?;
        Ok(
            (tasks.len() == 1 && tasks[0].id != after.0[0].id && tasks[0].state == "Running")
                .then_some(()),
        )
    })
}

#[test]
fn other_users_of_a_node_cannot_read_container_files() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let script = "echo secret; echo secret > /tmp/file; exec sleep 1000000";
    let mut arguments = vec!["--env", "WORD=secret", "--user", "1234:1234"];
    let image = busybox();
    arguments.extend([image.as_str(), "sh", "-c", script]);
    cluster.service("h1", "hidden", 1, &arguments)?;
    // List the files that other users can read. Image metadata is public.
    let walk = "for user in 65534 1234; do setpriv --reuid $user --regid $user --clear-groups \
        find /var/lib/swarm /run/swarm /etc/swarm ! -type d -readable 2>/dev/null; done; true";
    let found = cluster.host_sh("h1", walk)?;
    let allowed = ["/etc/swarm/swarmd.toml", "/run/swarm/names.lock"];
    let open: Vec<&str> = found
        .lines()
        .filter(|path| !allowed.contains(path))
        .collect();
    ensure!(open.is_empty(), "{open:?}");
    Ok(())
}

#[test]
fn cached_images_run_without_the_registry() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.create_service("h1", "first", 1, &format!("{} sleep 1000000", busybox()))?;
    // An image that is pinned by digest and present on the node needs no registry.
    let registry = cluster.processes_on_switch("docker-registry")?;
    ensure!(registry.len() == 1, "{registry:?}");
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(registry[0]),
        nix::sys::signal::Signal::SIGKILL,
    )?;
    cluster.cli("h1", "service scale --detach first=3")?;
    cluster.wait_running("h1", "first", 3)?;
    // A task whose image is missing reports the cause and keeps retrying.
    let missing = format!("{}/nginx", swarm_lab::REGISTRY);
    let started = Instant::now();
    let (code, output) = cluster.try_cli(
        "h1",
        &format!("service create --detach --name web {missing}"),
    )?;
    ensure!(
        code == Some(0) && output.contains("could not be accessed on a registry"),
        "{output}"
    );
    ensure!(started.elapsed() < Duration::from_secs(30));
    wait_until(WAIT_TIMEOUT, "the task reports the pull error", || {
        let text = cluster.cli("h1", "service ps --no-trunc web")?;
        Ok((text.contains(swarm_lab::REGISTRY) && text.contains("refused")).then_some(()))
    })
    .with_context(|| {
        cluster
            .cli("h1", "service ps --no-trunc web")
            .unwrap_or_default()
    })?;
    cluster.start_registry()?;
    cluster.wait_running("h1", "web", 1).map(drop)
}
