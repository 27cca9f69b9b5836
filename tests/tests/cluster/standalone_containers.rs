//! Standalone containers through `swarm run` and related commands, and Docker's API over TLS.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

/// Host scripts, run in order, with the expected exit code and last line of output.
const RUNS: &[(&str, i32, &str)] = &[
    // Short image names; the first use pulls the image.
    ("swarm run --rm busybox echo hello", 0, "hello"),
    (
        "swarm images --format '{{.Repository}}:{{.Tag}}'",
        0,
        "busybox:latest",
    ),
    ("swarm pull -q nginx", 0, "docker.io/library/nginx:latest"),
    ("swarm run --rm -u nobody busybox id -u", 0, "65534"),
    // Exit codes are Docker's.
    ("swarm run --rm busybox sh -c 'exit 7'", 7, ""),
    (
        "swarm run --rm busybox no-such-program 2>/dev/null",
        127,
        "",
    ),
    ("swarm run --rm busybox /etc/hosts 2>/dev/null", 126, ""),
    ("swarm run --rm no-such-image 2>/dev/null", 125, ""),
    ("swarm run --no-such-flag busybox 2>/dev/null", 125, ""),
    (
        "swarm run --network nowhere --rm busybox true 2>/dev/null",
        125,
        "",
    ),
    // None of these containers is left.
    ("swarm ps -aq | wc -l", 0, "0"),
    // Input and output.
    (
        "head -c 9000000 /dev/zero | swarm run -i --rm busybox wc -c",
        0,
        "9000000",
    ),
    (
        "swarm run --rm busybox head -c 9000000 /dev/zero | wc -c",
        0,
        "9000000",
    ),
    // The reader exits early, and the program still runs to completion.
    (
        "swarm run --rm --name loud busybox sh -c 'yes | head -n 100000' | head -n 1; swarm wait loud >/dev/null 2>&1; true",
        0,
        "y",
    ),
    (
        "swarm run --rm busybox sh -c 'echo no; echo yes >&2' 2>&1 >/dev/null",
        0,
        "yes",
    ),
    (
        "script -qec \"stty rows 45 cols 123; swarm run --rm -it busybox stty size\" /dev/null < <(sleep 3) | tr -d '\\r'",
        0,
        "45 123",
    ),
    (
        "swarm run -it --rm busybox true </dev/null 2>&1",
        125,
        "the input device is not a TTY",
    ),
    // A user detaches and attaches again.
    (
        "printf ab | script -qec 'swarm run -it --name left --detach-keys a,b busybox cat' /dev/null >/dev/null; \
         swarm inspect -f '{{.State.Status}}' left",
        0,
        "running",
    ),
    ("swarm rm -f left", 0, "left"),
    (
        "swarm run -di --name talk busybox sh -c 'read x; echo got $x; exit 4' >/dev/null; echo it | swarm attach talk",
        4,
        "got it",
    ),
    ("swarm start -a -i talk <<<again", 4, "got again"),
    ("swarm rm talk", 0, "talk"),
    // Signals are forwarded.
    (
        "swarm run --rm busybox sh -c 'trap \"exit 9\" TERM; echo ready; while :; do sleep 0.1; done' >/etc/swarm/said & \
         until grep -q ready /etc/swarm/said; do sleep 0.1; done; kill $!; wait $!",
        9,
        "",
    ),
    // A long-running container.
    (
        "swarm run -d --name web -p 8080:80 -v data:/data -l a=b nginx | tr -d '\\n' | wc -c",
        0,
        "64",
    ),
    (
        "curl -sf --retry 20 --retry-connrefused http://172.30.99.1:8080/host | wc -c",
        0,
        "13",
    ),
    ("swarm run --name web busybox 2>/dev/null", 125, ""),
    (
        "swarm ps --filter label=a=b --format '{{.Names}} {{.Image}} {{.State}}'",
        0,
        "web nginx running",
    ),
    ("swarm port web 80 | head -n 1", 0, "0.0.0.0:8080"),
    ("swarm exec web sh -c 'echo out; exit 5'", 5, "out"),
    ("printf abc | swarm exec -i web cat", 0, "abc"),
    (
        "script -qec \"swarm exec -it web sh -c 'test -t 0 && echo terminal'\" /dev/null < <(sleep 3) | tr -d '\\r'",
        0,
        "terminal",
    ),
    (
        "echo text >/etc/swarm/file; swarm cp /etc/swarm/file web:/data/ && swarm exec web cat /data/file",
        0,
        "text",
    ),
    (
        "rm -rf /etc/swarm/etc; swarm cp web:/etc/nginx /etc/swarm/etc && ls /etc/swarm/etc/nginx.conf",
        0,
        "/etc/swarm/etc/nginx.conf",
    ),
    (
        "swarm cp web:/etc/nginx - | tar -t | grep -c nginx.conf",
        0,
        "1",
    ),
    ("swarm cp web:/nowhere /tmp 2>/dev/null", 1, ""),
    (
        "swarm exec web touch /new; swarm diff web | grep /new",
        0,
        "A /new",
    ),
    ("swarm top web | head -n 1 | cut -c 1-3", 0, "UID"),
    ("swarm stats --no-stream --format '{{.Name}}' web", 0, "web"),
    (
        "swarm pause web && swarm inspect -f '{{.State.Status}}' web",
        0,
        "paused",
    ),
    ("swarm unpause web", 0, "web"),
    (
        "swarm update --memory 64m --memory-swap 64m web && swarm inspect -f '{{.HostConfig.Memory}}' web",
        0,
        "67108864",
    ),
    (
        "swarm rename web site && swarm restart -t 1 site",
        0,
        "site",
    ),
    ("swarm kill site && swarm wait site", 0, "137"),
    ("swarm start site && swarm stop -t 1 site", 0, "site"),
    (
        "swarm run --rm --volumes-from site busybox cat /data/file",
        0,
        "text",
    ),
    ("swarm volume rm data 2>/dev/null", 1, ""),
    ("swarm rm site", 0, "site"),
    ("swarm volume ls -q", 0, "data"),
    ("swarm volume rm data", 0, "data"),
    (
        "swarm run --name said busybox sh -c 'echo one; echo two' >/dev/null; swarm logs -n 1 said",
        0,
        "two",
    ),
    ("swarm rm said no-such 2>/dev/null", 1, "said"),
    // Images in archives.
    (
        "swarm save -o /etc/swarm/saved busybox && swarm rmi busybox | head -n 1",
        0,
        "Untagged: busybox:latest",
    ),
    (
        "swarm run --pull never --rm busybox true 2>/dev/null",
        125,
        "",
    ),
    (
        "swarm load -i /etc/swarm/saved",
        0,
        "Loaded image: busybox:latest",
    ),
    (
        "swarm tag busybox mine:1 && swarm run --pull never --rm mine:1 echo mine",
        0,
        "mine",
    ),
];

#[test]
fn container_commands_behave_like_dockers() -> Result<()> {
    let cluster = Cluster::unformed(1)?;
    cluster.expect("h1", RUNS)
}

/// `docker` scripts for a manager, in the format of [`RUNS`].
const NAMES: &[(&str, i32, &str)] = &[
    (
        "docker network create one >/dev/null; docker network create -d overlay --attachable all >/dev/null",
        0,
        "",
    ),
    ("docker network create -d overlay one 2>/dev/null", 1, ""),
    (
        "docker run -d --name web --hostname site --network one nginx >/dev/null",
        0,
        "",
    ),
    // A container also resolves by its hostname.
    (
        "docker run --rm --network one busybox wget -qO- http://site/host",
        0,
        "site",
    ),
    // A running container resolves other containers and itself as soon as it is connected.
    (
        "docker run -d --name client busybox sleep 1000000 >/dev/null",
        0,
        "",
    ),
    (
        "docker network connect one client; docker exec client wget -qO- http://web/host",
        0,
        "site",
    ),
    (
        "docker exec client sh -c 'echo 10.1.2.3 mine >>/etc/hosts'; docker network disconnect one client; \
         docker network connect all client; docker exec client sh -c 'grep -c mine /etc/hosts; grep -c 10[.]0[.] /etc/hosts' | tr '\\n' ' '",
        0,
        "1 1 ",
    ),
    // A link is a name for one container only.
    (
        "docker run --rm --network one --link web:database busybox wget -qO- http://database/host",
        0,
        "site",
    ),
    (
        "docker run --rm --link missing busybox true 2>/dev/null",
        125,
        "",
    ),
];

#[test]
fn dns_names_and_links_behave_like_dockers() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let scripts: Vec<String> = NAMES
        .iter()
        .map(|(script, ..)| format!("export DOCKER_HOST=unix:///run/swarm/docker.sock; {script}"))
        .collect();
    let expected = scripts.iter().zip(NAMES);
    let expected: Vec<_> = expected
        .map(|(script, (_, code, last))| (script.as_str(), *code, *last))
        .collect();
    cluster.expect("h1", &expected)
}

#[test]
fn remote_docker_works_with_a_certificate_until_it_is_revoked() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let dir = tempfile::tempdir()?;
    let alice = dir.path().join("alice").display().to_string();
    for (host, settings) in [
        (
            "h1",
            "docker-listen = \"0.0.0.0:2376\"\ncluster-listen = \"0.0.0.0:3376\"",
        ),
        ("h2", "docker-listen = \"0.0.0.0:2376\""),
    ] {
        cluster.host_sh(host, &format!("echo '{settings}' >>/etc/swarm/swarmd.toml"))?;
        cluster.stop(host)?;
        cluster.start(host)?;
    }
    cluster.cli("h1", &format!("cert create --out {alice} alice"))?;
    let docker = |host: &str, line: &str| {
        cluster.in_switch(&format!(
            "exec 2>&1; unset DOCKER_HOST DOCKER_CONTEXT; \
             DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={alice} timeout 60 docker -H tcp://{host} {line}"
        ))
    };
    for (number, host) in [(1, "h1"), (2, "h2")] {
        let addr = format!("172.30.99.{number}:2376");
        wait_until(WAIT_TIMEOUT, "the node lets alice in", || {
            let name = docker(&addr, "info --format '{{.Name}}' || true")?;
            Ok((name.trim() == host).then_some(()))
        })
        .with_context(|| docker(&addr, "info").unwrap_or_default())?;
    }
    let output = docker("172.30.99.2:2376", "run --rm busybox echo hello")?;
    ensure!(output.ends_with("hello\n"), "{output}");
    // The whole cluster as one engine, at a manager.
    let there = "run --rm --env constraint:node==h2 busybox echo hello";
    let output = docker("172.30.99.1:3376", there)?;
    ensure!(output.ends_with("hello\n"), "{output}");
    let nodes = docker("172.30.99.1:3376", "info")?;
    ensure!(nodes.contains("Nodes: 2"), "{nodes}");
    // A client without a certificate is rejected.
    for port in [2376, 3376] {
        let curl = format!("curl -sk -m 5 https://172.30.99.1:{port}/_ping || echo refused");
        ensure!(cluster.in_switch(&curl)?.trim() == "refused");
    }
    // Revoking a certificate also closes its open connections.
    let events = std::thread::scope(|scope| -> Result<String> {
        let events = scope.spawn(|| docker("172.30.99.2:2376", "events || true"));
        wait_until(WAIT_TIMEOUT, "alice is connected", || {
            let script = "ss -Htn state established '( sport = :2376 )' | wc -l";
            Ok((cluster.host_sh("h2", script)?.trim() != "0").then_some(()))
        })?;
        cluster.cli("h1", "cert revoke alice")?;
        match events.join() {
            Ok(output) => output,
            Err(_) => anyhow::bail!("docker events panicked"),
        }
    })?;
    ensure!(!events.contains("Terminated"), "{events}");
    for addr in ["172.30.99.1:2376", "172.30.99.2:2376", "172.30.99.1:3376"] {
        wait_until(WAIT_TIMEOUT, "alice is refused", || {
            let output = docker(addr, "ps || echo refused")?;
            Ok(output.ends_with("refused\n").then_some(()))
        })?;
    }
    ensure!(cluster.cli("h1", "cert ls -q")?.is_empty());
    Ok(())
}
