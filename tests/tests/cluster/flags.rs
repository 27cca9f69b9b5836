//! The effect of the flags of `service create` and `network create` on containers, placement and
//! restarts.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};

use crate::support::{Commands as _, quote};

/// Creates a service with `--detach`. `args` is split like a command line.
fn create(cluster: &Cluster, name: &str, args: &str) -> Result<String> {
    cluster.cli(
        "h1",
        &format!("service create --detach --name {name} {args}"),
    )
}

/// Waits until the file that a service's containers write has `count` lines, and returns them.
fn lines_of(cluster: &Cluster, file: &str, count: usize) -> Result<Vec<String>> {
    wait_until(WAIT_TIMEOUT, &format!("{file} has {count} lines"), || {
        let text = cluster.host_sh(
            "h1",
            &format!("cat /run/swarm/in/{file} 2>/dev/null || true"),
        )?;
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        Ok((lines.len() >= count).then_some(lines))
    })
}

#[test]
fn service_flags_take_effect_in_the_container() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.host_sh(
        "h1",
        "mkdir -m 777 /run/swarm/in; echo data >/run/swarm/in/file",
    )?;
    // Report from the main process: an exec could have different settings.
    let script = "{ echo ids $(id -u) $(id -G); echo dir $(pwd); echo host $(hostname); echo env \"$A|$B\"; \
                  echo arg $0 $1; grep Cap /proc/self/status; echo pid $$; \
                  echo x >/in/self; echo x >/ro/x && echo writable; echo x >/etc/x && echo writable; echo x >/scratch/x; \
                  dd if=/dev/zero of=/scratch/big bs=1M count=3; stat -c 'mode %a' /scratch; \
                  grep -E ' /(scratch|in|ro) ' /proc/mounts; ulimit -n; cat /etc/hosts /etc/resolv.conf; echo end; } 2>&1; \
                  trap 'echo told >/in/told; exit 0' USR1; while :; do sleep 0.05; done";
    let image = busybox();
    let args = format!(
        "--env 'A=b c' --env B=1 --label com.example.service=s1 \
         --container-label com.example.container=c1 --hostname boxed --user 65534:4711 \
         --group 4712 --workdir /made/for/me --entrypoint /bin/sh \
         --mount type=bind,source=/run/swarm/in,target=/in \
         --mount type=bind,source=/run/swarm/in,target=/ro,readonly \
         --mount type=tmpfs,target=/scratch,tmpfs-size=2m,tmpfs-mode=1777 \
         --limit-cpu 0.25 --limit-memory 48M --limit-pids 40 --reserve-cpu 0.1 \
         --reserve-memory 16M --stop-signal USR1 --stop-grace-period 50s \
         --cap-add SYS_TIME --cap-drop NET_RAW --read-only --init \
         --host elsewhere:192.0.2.7 --dns-search example.test {image} -c {} zero one",
        quote(script)
    );
    let task = cluster.create_service("h1", "all", 1, &args)?.remove(0);
    let output = wait_until(WAIT_TIMEOUT, "the program has printed everything", || {
        let output = cluster.cli("h1", "logs all.1")?;
        Ok(output.lines().any(|line| line == "end").then_some(output))
    })?;
    // 25 = SYS_TIME, 13 = NET_RAW. A non-root user has them only in the bounding set.
    let bounding = output
        .lines()
        .find_map(|line| line.strip_prefix("CapBnd:"))
        .context("no capabilities")?;
    let bounding = u64::from_str_radix(bounding.trim(), 16)?;
    ensure!(
        bounding & (1 << 25) != 0 && bounding & (1 << 13) == 0,
        "{bounding:x}"
    );
    for expected in [
        "ids 65534 4711 4712",
        "dir /made/for/me",
        "host boxed",
        "env b c|1",
        "arg zero one",
        "mode 1777",
        "No space left on device",
        "Read-only file system",
        "192.0.2.7\telsewhere",
        "search example.test",
    ] {
        ensure!(output.contains(expected), "{expected:?} is not in {output}");
    }
    ensure!(
        !output.contains("writable") && !output.contains("pid 1\n"),
        "{output}"
    );
    ensure!(
        output.matches("Read-only file system").count() == 2,
        "{output}"
    );
    ensure!(cluster.host_sh("h1", "cat /run/swarm/in/self")? == "x\n");
    // The limits in the kernel, for cgroup v1 or v2.
    let limits = cluster.sh(
        "h1",
        "all.1",
        "cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes memory.max 2>/dev/null; \
         cat pids/pids.max pids.max 2>/dev/null; \
         cat cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us cpu.max 2>/dev/null; true",
    )?;
    let limits: Vec<&str> = limits.split_whitespace().collect();
    ensure!(
        limits == ["50331648", "40", "25000", "100000"],
        "{limits:?}"
    );
    let reserved = "docker inspect -f '{{.HostConfig.MemoryReservation}}' $(docker ps -q)";
    let reserved = cluster.script("h1", reserved)?;
    ensure!(reserved.trim() == "16777216", "{reserved}");
    let spec = cluster.cli("h1", "service inspect all")?;
    for expected in [
        "\"com.example.service\": \"s1\"",
        "\"com.example.container\": \"c1\"",
        "\"NanoCPUs\": 100000000",
        "\"MemoryBytes\": 16777216",
    ] {
        ensure!(spec.contains(expected), "{expected} is not in {spec}");
    }
    let by_label = "service ls -q --filter label=com.example.service=s1";
    ensure!(cluster.cli("h1", by_label)?.lines().count() == 1);
    // The stop signal arrives through the init process, long before the grace period ends.
    cluster.cli("h1", "service rm all")?;
    ensure!(lines_of(&cluster, "told", 1)? == ["told"]);
    wait_until(WAIT_TIMEOUT, "its container is gone", || {
        let gone = format!("test ! -e /var/lib/swarm/runtime/containers/{}", task.id);
        Ok(cluster.host_sh("h1", &gone).is_ok().then_some(()))
    })
}

#[test]
fn restarts_follow_condition_delay_and_attempts() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.host_sh("h1", "mkdir -m 777 /run/swarm/in")?;
    let image = busybox();
    let run = |name: &str, policy: &str, then: &str| -> Result<String> {
        let script = format!("cut -d' ' -f1 /proc/uptime >>/in/{name}; {then}");
        let mount = "--mount type=bind,source=/run/swarm/in,target=/in";
        let args = format!("{policy} {mount} {image} sh -c {}", quote(&script));
        create(&cluster, name, &args)
    };
    let twice = "--restart-max-attempts 2 --restart-delay 700ms";
    run("attempts", twice, "exit 3")?;
    run(
        "success",
        "--restart-condition on-failure --restart-delay 100ms",
        "exit 0",
    )?;
    run(
        "failure",
        "--restart-condition on-failure --restart-delay 100ms",
        "exit 1",
    )?;
    run(
        "any",
        "--restart-condition any --restart-delay 100ms",
        "exit 0",
    )?;
    run(
        "none",
        "--restart-condition none --restart-delay 100ms",
        "exit 1",
    )?;
    run("later", twice, "sleep 1; exit 1")?;
    lines_of(&cluster, "failure", 3)?;
    lines_of(&cluster, "any", 3)?;
    let attempts: Vec<f64> = lines_of(&cluster, "attempts", 3)?
        .iter()
        .map(|line| line.parse())
        .collect::<Result<_, _>>()?;
    for pair in attempts.windows(2) {
        ensure!(pair[1] - pair[0] >= 0.7, "restarted too soon: {attempts:?}");
    }
    // These runs take a second each: any further restart of the others has happened by then.
    lines_of(&cluster, "later", 3)?;
    for (name, count) in [("attempts", 3), ("success", 1), ("none", 1)] {
        let lines = lines_of(&cluster, name, count)?;
        ensure!(lines.len() == count, "{name} was run {} times", lines.len());
    }
    Ok(())
}

#[test]
fn network_flags_take_effect() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let id = cluster.cli(
        "h1",
        "network create --driver overlay --subnet 10.70.0.0/24 --ip-range 10.70.0.64/29 \
         --gateway 10.70.0.66 --subnet 10.71.0.0/24 --gateway 10.71.0.254 \
         --opt com.docker.network.driver.mtu=1380 --attachable \
         --label com.example.team=blue several",
    )?;
    let by_label = "network ls -q --no-trunc --filter label=com.example.team=blue";
    ensure!(cluster.cli("h1", by_label)? == id);
    let inspected = cluster.cli(
        "h1",
        "network inspect \
         --format '{{json .IPAM.Config}} {{.Attachable}} {{json .Options}}' several",
    )?;
    for expected in [
        "{\"Subnet\":\"10.70.0.0/24\",\"IPRange\":\"10.70.0.64/29\",\"Gateway\":\"10.70.0.66\"}",
        "{\"Subnet\":\"10.71.0.0/24\",\"Gateway\":\"10.71.0.254\"}",
        " true ",
        "\"com.docker.network.driver.mtu\":\"1380\"",
    ] {
        ensure!(
            inspected.contains(expected),
            "{expected:?} is not in {inspected}"
        );
    }
    // The range has eight addresses, of which the gateway and the service take one each. The
    // remaining tasks get addresses from the second subnet.
    let image = busybox();
    let args = format!("--network several --replicas 10 {image} sleep 1000000");
    let tasks = cluster.create_service("h1", "box", 10, &args)?;
    let mut addresses = BTreeSet::new();
    for task in &tasks {
        let shown = cluster.sh(
            &task.node,
            &task.name,
            "ip -4 -o addr show eth0; cat /sys/class/net/eth0/mtu",
        )?;
        ensure!(shown.trim_end().ends_with("1380"), "{shown}");
        let addr = shown
            .split_once("inet ")
            .and_then(|(_, rest)| rest.split_once("/24 "))
            .with_context(|| format!("no address of a /24 in {shown}"))?
            .0;
        addresses.insert(addr.parse::<Ipv4Addr>()?);
    }
    ensure!(addresses.len() == 10, "{addresses:?}");
    let first: Vec<_> = addresses
        .iter()
        .filter(|addr| addr.octets()[1] == 70)
        .collect();
    ensure!(
        (4..=6).contains(&first.len())
            && first
                .iter()
                .all(|addr| (64..72).contains(&addr.octets()[3]) && addr.octets()[3] != 66),
        "{addresses:?}"
    );
    ensure!(
        !addresses.contains(&Ipv4Addr::new(10, 71, 0, 254)),
        "{addresses:?}"
    );
    // Every task reaches every other with full-size packets, across subnets and hosts.
    let all: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let script = format!(
        "for a in {}; do ping -c 1 -W 2 -s 1352 $a >/dev/null || echo lost $a; done",
        all.join(" ")
    );
    for task in &tasks {
        let lost = cluster.sh(&task.node, &task.name, &script)?;
        ensure!(lost.is_empty(), "{}: {lost}", task.name);
    }
    Ok(())
}

#[test]
fn host_access_follows_flags_and_the_cluster_allow_list() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let image = busybox();
    let script = "ulimit -n; ulimit -Hn; cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/self/oom_score_adj; \
                  df -m /dev/shm | tail -n 1 | awk '{print $2}'; grep NoNewPrivs /proc/self/status; echo said; sleep 1000000";
    let args = format!(
        "--ulimit nofile=1000:2000 --sysctl net.ipv4.ip_unprivileged_port_start=0 \
         --oom-score-adj 300 --shm-size 8m --security-opt no-new-privileges \
         --log-driver json-file --log-opt max-size=1m --init {image} sh -c {}",
        quote(script)
    );
    cluster.create_service("h1", "own", 1, &args)?;
    let seen = wait_until(WAIT_TIMEOUT, "the task has printed its limits", || {
        let log = cluster.cli("h1", "service logs --raw own")?;
        Ok(log.contains("said").then_some(log))
    })?;
    ensure!(
        seen == "1000\n2000\n0\n300\n8\nNoNewPrivs:\t1\nsaid\n",
        "{seen}"
    );
    let update = "service update -q --ulimit-rm nofile \
         --sysctl-add net.ipv4.ip_unprivileged_port_start=7 own";
    cluster.cli("h1", update)?;
    wait_until(WAIT_TIMEOUT, "the next one has other limits", || {
        let log = cluster.cli("h1", "service logs --raw own")?;
        Ok(log.contains("\n7\n300\n").then_some(()))
    })?;

    // The log driver "none" stores nothing.
    create(
        &cluster,
        "silent",
        &format!("--log-driver none --init {image} sh -c 'echo secret; sleep 1000000'"),
    )?;
    cluster.wait_running("h1", "silent", 1)?;
    let log = cluster.cli("h1", "service logs silent")?;
    ensure!(log.is_empty(), "{log}");

    // Options that give root access to the node must be allowed for the cluster.
    let args = format!(
        "service create --name root --privileged --device /dev/null:/dev/nothing \
         --init {image} sleep 1000000"
    );
    let (code, output) = cluster.try_cli("h1", &args)?;
    ensure!(
        code == Some(1) && output.contains("`swarm cluster update --allow privileged`"),
        "{output}"
    );
    cluster.cli("h1", "cluster update --allow privileged --allow device")?;
    let (code, output) = cluster.try_cli("h1", &args)?;
    ensure!(code == Some(0), "{output}");
    let task = cluster.wait_running("h1", "root", 1)?.remove(0);
    let caps = cluster.sh(
        &task.node,
        &task.name,
        "test -c /dev/nothing && grep CapEff /proc/1/status",
    )?;
    let of_host = cluster.host_sh(
        &task.node,
        "grep CapBnd /proc/self/status | tr -s '[:space:]' ' ' | cut -d' ' -f2",
    )?;
    ensure!(caps.contains(of_host.trim()), "{caps} instead of {of_host}");

    // Each of a node's GPUs is assigned to one task.
    let settings = r#"mkdir -p /etc/swarm/cdi
        echo 'generic-resources = ["gpu=red", "gpu=blue"]
        cdi-spec-dirs = ["/etc/swarm/cdi"]' >>/etc/swarm/swarmd.toml
        cat >/etc/swarm/cdi/cards.yaml <<'END'
cdiVersion: 0.5.0
kind: example.com/card
devices:
- name: red
  containerEdits: {deviceNodes: [{path: /dev/red, hostPath: /dev/zero}], env: [CARD=red]}
containerEdits:
  mounts: [{hostPath: /etc/swarm/cdi, containerPath: /usr/lib/cards, options: [rbind, ro]}]
END"#;
    cluster.host_sh("h2", settings)?;
    cluster.stop("h2")?;
    cluster.start("h2")?;
    let args = format!(
        "--replicas 3 --generic-resource gpu=1 --init {image} sh \
         -c 'echo has $DOCKER_RESOURCE_GPU; sleep 1000000'"
    );
    create(&cluster, "cards", &args)?;
    let output = wait_until(
        WAIT_TIMEOUT,
        "two tasks have a GPU, and one is pending",
        || {
            let log = cluster.cli("h1", "service logs --raw cards")?;
            let tasks = cluster.cli("h1", "service ps --no-trunc cards")?;
            let waits = tasks.contains("insufficient gpu on ");
            Ok((log.lines().count() == 2 && waits).then_some(log))
        },
    )?;
    let output: BTreeSet<&str> = output.lines().collect();
    ensure!(
        output == BTreeSet::from(["has blue", "has red"]),
        "{output:?}"
    );

    // A CDI device brings its device nodes, mounts and environment.
    cluster.cli("h1", "cluster update --allow gpus")?;
    let args = format!(
        "--gpus example.com/card=red --constraint node.hostname==h2 --init {image} sh \
         -c 'head -c 4 /dev/red | wc -c; ls /usr/lib/cards; echo $CARD; sleep 1000000'"
    );
    cluster.create_service("h1", "named", 1, &args)?;
    wait_until(WAIT_TIMEOUT, "it has the card", || {
        let log = cluster.cli("h1", "service logs --raw named")?;
        Ok((log == "4\ncards.yaml\nred\n").then_some(()))
    })?;

    // A volume subpath, and a bind source that is created.
    let args = format!(
        "--mount source=all,target=/all --constraint node.hostname==h1 --init {image} sh \
         -c 'mkdir -p /all/part; ln -s / /all/out; sleep 1000000'"
    );
    cluster.create_service("h1", "whole", 1, &args)?;
    let args = format!(
        "--mount source=all,target=/part,volume-subpath=part \
         --mount type=bind,source=/run/swarm/new/dir,target=/new,bind-create-src \
         --constraint node.hostname==h1 --init {image} sh \
         -c 'echo here >/part/file; echo made >/new/file; sleep 1000000'"
    );
    cluster.create_service("h1", "part", 1, &args)?;
    wait_until(WAIT_TIMEOUT, "both have written", || {
        let script = "cat /run/swarm/new/dir/file 2>/dev/null || true";
        Ok((cluster.host_sh("h1", script)? == "made\n").then_some(()))
    })?;
    let task = cluster.wait_running("h1", "whole", 1)?.remove(0);
    ensure!(cluster.sh("h1", &task.name, "cat /all/part/file")? == "here\n");
    // A symlink in a subpath resolves within the volume, never on the node.
    let args = format!(
        "--mount source=all,target=/part,volume-subpath=out/etc \
         --constraint node.hostname==h1 --restart-condition none {image} true"
    );
    create(&cluster, "escape", &args)?;
    wait_until(WAIT_TIMEOUT, "it is refused", || {
        let tasks = cluster.cli("h1", "service ps --no-trunc escape")?;
        Ok(tasks
            .contains("cannot access path \"out/etc\"")
            .then_some(()))
    })
}

#[test]
fn mounts_propagate_through_a_shared_bind_mount() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    let script = "mkdir -p /run/swarm/own /run/swarm/shared
                  mount -t tmpfs disks /run/swarm/shared && mount --make-shared /run/swarm/shared
                  mount -t tmpfs own /run/swarm/own && mount --make-private /run/swarm/own";
    cluster.host_sh("h1", script)?;
    let args = format!(
        "--mount type=bind,source=/run/swarm/shared,target=/disks,bind-propagation=rshared \
         --cap-add SYS_ADMIN --init {image} sh \
         -c 'mkdir /disks/one && mount -t tmpfs one /disks/one && echo inside >/disks/one/file; sleep 1000000'"
    );
    cluster.create_service("h1", "disks", 1, &args)?;
    wait_until(WAIT_TIMEOUT, "the node sees the mount", || {
        let script = "cat /run/swarm/shared/one/file 2>/dev/null || true";
        Ok((cluster.host_sh("h1", script)? == "inside\n").then_some(()))
    })?;
    // Mounts also propagate from the node into the container.
    let script = "mkdir /run/swarm/shared/two && mount -t tmpfs two /run/swarm/shared/two && echo outside >/run/swarm/shared/two/file";
    cluster.host_sh("h1", script)?;
    let task = cluster.wait_running("h1", "disks", 1)?.remove(0);
    ensure!(cluster.sh("h1", &task.name, "cat /disks/two/file")? == "outside\n");
    let args = format!("run --rm -v /run/swarm/own:/own:rshared {image} true");
    let (code, output) = cluster.try_cli("h1", &args)?;
    let reason = "path /run/swarm/own is mounted on";
    ensure!(
        code == Some(125) && output.contains(reason) && output.contains("not a shared mount"),
        "{code:?} {output}"
    );
    cluster.cli("h1", "service rm disks")?;
    let script = "umount /run/swarm/shared/one /run/swarm/shared/two && umount /run/swarm/shared /run/swarm/own";
    wait_until(WAIT_TIMEOUT, "nothing holds the mounts", || {
        Ok(cluster.host_sh("h1", script).ok())
    })?;
    Ok(())
}

#[test]
fn service_on_the_host_network_listens_on_its_nodes() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let image = nginx();
    let args = format!("--mode global --network host --host here:host-gateway {image}");
    create(&cluster, "web", &args)?;
    wait_until(WAIT_TIMEOUT, "both nodes answer by their own port", || {
        for host in ["h1", "h2"] {
            let name = cluster.host_sh(host, "curl -fsS http://127.0.0.1:80/host")?;
            ensure!(name.trim() == host, "{name} at {host}");
        }
        Ok(Some(()))
    })?;
    let tasks = cluster.wait_running("h1", "web", 2)?;
    let seen = cluster.sh(
        &tasks[0].node,
        &tasks[0].name,
        "wget -q -O - http://here/host",
    )?;
    ensure!(seen.trim() == tasks[0].node, "{seen}");
    let sandboxes = cluster.host_sh("h2", "ls /run/swarm/netns | wc -l")?;
    ensure!(sandboxes.trim() == "0", "{sandboxes} networks were made");
    for (args, reason) in [
        (&["--network-add", "other"][..], "network other not found"),
        (&["--publish-add", "80:80"], "remove --publish"),
    ] {
        let update = [&["swarm", "service", "update", "-d"], args, &["web"]].concat();
        let (code, output) = cluster.attempt("h1", &update)?;
        ensure!(code == Some(1) && output.contains(reason), "{output}");
    }
    cluster.cli("h1", "network create own")?;
    let update = "service update -q --network-rm host --network-add own web";
    cluster.cli("h1", update)?;
    let tasks = cluster.wait_running("h1", "web", 2)?;
    let names = cluster.sh(
        &tasks[0].node,
        &tasks[0].name,
        "nslookup tasks.web | grep -c 'Address.*10\\.'",
    )?;
    ensure!(names.trim() == "2", "{names}");
    Ok(())
}

#[test]
fn health_checks_follow_their_intervals_and_timeout() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.host_sh("h1", "mkdir -m 777 /run/swarm/in")?;
    let image = busybox();
    // Healthy from the fifth check on, which only the start interval reaches in time.
    let args = format!(
        "--mount type=bind,source=/run/swarm/in,target=/in \
         --health-cmd 'echo x >>/in/checks; test $(wc -l </in/checks) -ge 5' \
         --health-interval 10m --health-start-interval 100ms --health-start-period 10m \
         --init {image} sleep 1000000"
    );
    cluster.create_service("h1", "slow", 1, &args)?;
    let args = format!(
        "--health-cmd 'sleep 100' --health-timeout 200ms --health-interval 100ms \
         --health-retries 2 --restart-condition none --init {image} sleep 1000000"
    );
    create(&cluster, "stuck", &args)?;
    wait_until(WAIT_TIMEOUT, "a check that hangs has failed", || {
        let tasks = cluster.cli("h1", "service ps --no-trunc stuck")?;
        Ok(tasks.contains("unhealthy").then_some(()))
    })
}

#[test]
fn templates_and_host_gateway_are_expanded_on_the_node() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let image = busybox();
    let args = format!(
        "--replicas 2 --replicas-max-per-node 1 --env ID={{{{.Task.Slot}}}} \
         --hostname {{{{.Node.Hostname}}}}-{{{{.Service.Name}}}} --host here:host-gateway \
         --stop-grace-period 1s {image} sleep 1000000"
    );
    for task in cluster.create_service("h1", "box", 2, &args)? {
        let script = "echo $ID $(hostname); ping -c 1 -W 2 here >/dev/null && echo reached";
        let output = cluster.sh(&task.node, &task.name, script)?;
        let slot = task.name.trim_start_matches("box.");
        let expected = format!("{slot} {}-box\nreached\n", task.node);
        ensure!(output == expected, "{output} instead of {expected}");
    }
    let wrong = "service create --env A={{.Task.Slots}}";
    let (code, output) = cluster.try_cli("h1", &format!("{wrong} {image}"))?;
    ensure!(
        code == Some(1) && output.contains("{{.Task.Slots}} is not known"),
        "{output}"
    );
    // The next argument is the flag's value, even if it looks like a flag.
    cluster.cli("h1", "service update --args \"sleep '1000001'\" box")?;
    let args = "service update --detach --args \"-x 'a b'\" box";
    cluster.cli("h1", args)?;
    let format = "{{json .Spec.TaskTemplate.ContainerSpec.Args}}";
    let output = cluster.cli("h1", &format!("service inspect --format '{format}' box"))?;
    ensure!(output.trim() == "[\"-x\",\"a b\"]", "{output}");
    Ok(())
}
