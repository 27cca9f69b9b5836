//! Unmodified third-party clients of Docker's API, each driven by a script in `tests/clients`.

mod archives;
mod traefik;

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

/// Where `tests/run` installs what these tests need.
const INSTALLED: &str = "/var/cache/swarm-lab";
/// Where `tests/run` installs the programs from conda-forge.
const CONDA: &str = "/var/cache/swarm-lab/conda/bin";
/// Timeout of a whole script, on a busy machine.
const LIMIT: Duration = Duration::from_secs(400);

/// Runs a client script on a new one-node cluster, with `DOCKER_HOST` set to its `docker.sock`.
fn drive(program: &str, script: &str, arguments: &[&str]) -> Result<()> {
    drive_at("docker.sock", program, script, arguments)
}

/// Like [`drive`], for another socket of swarmd.
fn drive_at(socket: &str, program: &str, script: &str, arguments: &[&str]) -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let script = format!("{}/clients/{script}", env!("CARGO_MANIFEST_DIR"));
    let mut command = cluster.command("h1", "timeout")?;
    let output = command
        .args([&LIMIT.as_secs().to_string(), program, &script])
        .args(arguments)
        .env("DOCKER_HOST", format!("unix:///run/swarm/{socket}"))
        .env("NODE_PATH", format!("{INSTALLED}/node/node_modules"))
        .env_remove("PYTHONDONTWRITEBYTECODE")
        .env("PYTHONPYCACHEPREFIX", format!("{INSTALLED}/bytecode"))
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("starting {program}; tests/run installs it"))?;
    ensure!(
        output.status.success(),
        "{script} {arguments:?}: {}\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Returns the path of the `docker` CLI with this major version.
fn docker(version: &str) -> Result<String> {
    let places = ["/usr/local/bin/docker", "/usr/bin/docker"].map(str::to_owned);
    let cached = format!("{INSTALLED}/docker-{version}/docker");
    let found = places
        .into_iter()
        .chain([cached, format!("{CONDA}/docker")])
        .find(|place| {
            let printed = std::process::Command::new(place).arg("--version").output();
            printed.is_ok_and(|printed| {
                String::from_utf8_lossy(&printed.stdout)
                    .starts_with(&format!("Docker version {version}."))
            })
        });
    found.with_context(|| format!("no docker {version} is installed; tests/run installs it"))
}

#[test]
fn docker_29_cli_works() -> Result<()> {
    let docker = docker("29")?;
    drive("/usr/bin/python3", "docker_cli.py", &[&docker, &busybox()])
}

#[test]
fn docker_28_cli_works() -> Result<()> {
    let docker = docker("28")?;
    drive("/usr/bin/python3", "docker_cli.py", &[&docker, &busybox()])
}

#[test]
fn docker_20_cli_works() -> Result<()> {
    let docker = docker("20")?;
    drive("/usr/bin/python3", "docker_cli.py", &[&docker, &busybox()])
}

/// `web` stops at once. `slow` ignores its stop signal, so it still runs when its networks and files are removed.
const STACK: &str = "
version: '3.8'
services:
  web:
    image: nginx
    ports: ['8080:80']
    networks: [front, back]
    secrets: [key]
    deploy: {mode: global}
  slow:
    image: busybox
    command: sleep 1000
    stop_grace_period: 2s
    networks: [back]
    secrets: [key]
    configs: [page]
    deploy: {replicas: 3}
networks: {front: {}, back: {attachable: true}}
secrets: {key: {file: ./key}}
configs: {page: {file: ./page}}
";

#[test]
fn docker_stack_rm_removes_a_stack_whose_tasks_are_running() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    for (name, text) in [("stack.yml", STACK), ("key", "a"), ("page", "b")] {
        std::fs::write(host_dir("h1").join("run").join(name), text)?;
    }
    let run = |host: &str, script: &str| {
        let setup = "set -e; export DOCKER_HOST=unix:///run/swarm/docker.sock; cd /run/swarm";
        cluster.host_sh(host, &format!("{setup}; {script}"))
    };
    // The second deployment reuses the names while the tasks of the first are still stopping.
    for version in ["20", "28"] {
        let docker = docker(version)?;
        run("h1", &format!("{docker} stack deploy -c stack.yml shop"))?;
        for service in ["shop_web", "shop_slow"] {
            let tasks = cluster.wait_running("h1", service, 3)?;
            ensure!(tasks.iter().any(|task| task.node != "h1"), "{tasks:?}");
        }
        let output = run("h1", &format!("{docker} stack rm shop 2>&1"))?;
        let mut lines: Vec<&str> = output.lines().collect();
        lines.sort_unstable();
        let expected = [
            "Removing config shop_page",
            "Removing network shop_back",
            "Removing network shop_front",
            "Removing secret shop_key",
            "Removing service shop_slow",
            "Removing service shop_web",
        ];
        ensure!(lines == expected, "docker {version}: {output}");
        let list = format!(
            "for kind in service network secret config; do \
               {docker} $kind ls -q -f label=com.docker.stack.namespace=shop; done; \
             {docker} stack ls --format '{{{{.Name}}}}'"
        );
        let left = run("h1", &list)?;
        ensure!(left.is_empty(), "docker {version} has left {left}");
    }
    let list = format!("{} ps -aq; ls netns", docker("28")?);
    for host in cluster.hosts() {
        wait_until(WAIT_TIMEOUT, "no container or network is left", || {
            let left = run(&host, &list)?;
            ensure!(left.is_empty(), "{host} has {left}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

#[test]
fn docker_py_works() -> Result<()> {
    let python = format!("{INSTALLED}/venv/bin/python");
    drive(&python, "docker_py.py", &[&busybox()])
}

/// Runs docker-py's own integration tests, unmodified. `cases/docker-py.txt` lists the expected
/// failures with their reasons.
#[test]
fn docker_py_integration_suite_passes() -> Result<()> {
    let cluster = Cluster::unformed(1)?;
    // The tests use these image names, which the lab's registry does not have.
    let script = format!(
        "export DOCKER_HOST=unix:///run/swarm/docker.sock; docker pull -q {image} && docker tag {image} alpine:3.10 && docker tag {image} alpine:latest",
        image = busybox()
    );
    cluster.host_sh("h1", &script)?;
    let listed = include_str!("../../cases/docker-py.txt").lines();
    let listed: BTreeSet<&str> = listed
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    let left_out = ["api_build", "api_plugin", "context_api"];
    let left_out = left_out.map(|name| format!("--ignore=tests/integration/{name}_test.py"));
    let output = cluster
        .command("h1", "timeout")?
        .arg(LIMIT.as_secs().to_string())
        .args([
            "env",
            "-C",
            &format!("{INSTALLED}/docker-py"),
            "venv/bin/python",
            "-m",
            "pytest",
            "tests/integration",
            "--ignore=tests/integration/credentials",
            "-p",
            "no:cacheprovider",
            "--timeout=60",
            "--tb=line",
            "-q",
            "-rf",
        ])
        .args(left_out)
        .env("DOCKER_HOST", "unix:///run/swarm/docker.sock")
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::null())
        .output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let failed = printed.lines().filter_map(|line| {
        let test = line.strip_prefix("FAILED ")?;
        test.split_whitespace().next()?.rsplit("::").next()
    });
    let failed: BTreeSet<&str> = failed.collect();
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(printed.contains(" passed"), "{printed}{errors}");
    let unexpected: Vec<_> = failed.difference(&listed).collect();
    ensure!(unexpected.is_empty(), "{unexpected:?}\n{printed}");
    Ok(())
}

#[test]
fn dockerode_works() -> Result<()> {
    drive("node", "dockerode.js", &[&busybox()])
}

#[test]
fn docker_compose_brings_a_project_up_and_down() -> Result<()> {
    drive("/usr/bin/python3", "compose.py", &[&busybox()])
}

#[test]
fn docker_compose_2_brings_a_project_up_and_down() -> Result<()> {
    let compose = format!("{CONDA}/docker-compose");
    for socket in ["docker.sock", "cluster.sock"] {
        drive_at(
            socket,
            "/usr/bin/python3",
            "compose.py",
            &[&busybox(), &compose],
        )?;
    }
    Ok(())
}

#[test]
fn docker_compose_works_on_the_cluster_socket() -> Result<()> {
    let python = "/usr/bin/python3";
    drive_at("cluster.sock", python, "compose.py", &[&busybox()])
}

#[test]
fn stalled_and_half_closed_clients_block_no_other_client() -> Result<()> {
    drive("/usr/bin/python3", "stubborn.py", &[&busybox()])
}

#[test]
fn a_node_update_survives_concurrent_writes_that_change_nothing() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    // Each update then reads the node before another has written it.
    cluster.slow_disk("h1", std::time::Duration::from_millis(200))?;
    let script = "export DOCKER_HOST=unix:///run/swarm/docker.sock
        docker node update --availability active h1 # The first one adds empty annotations.
        seq 3 | xargs -P 3 -I{} docker node update --availability active h1";
    cluster.host_sh("h1", script).map(drop)
}

#[test]
fn a_node_update_is_out_of_sequence_only_after_a_change_that_docker_shows() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let version = "docker node inspect -f '{{.Version.Index}}' self";
    let seen = cluster.script("h1", version)?;
    // The node reports its routes to the managers.
    cluster.script("h1", "ip route add 198.51.100.0/24 dev eth0")?;
    cluster.wait_script("h1", &format!("[ $({version}) != {seen} ]"))?;
    let update = |value: &str| {
        let spec =
            format!(r#"{{"Role":"manager","Availability":"active","Labels":{{"a":"{value}"}}}}"#);
        let script = format!(
            "curl -s --unix-socket /run/swarm/docker.sock --json '{spec}' \
             http://docker/nodes/h1/update?version={seen}"
        );
        cluster.script("h1", &script)
    };
    assert_eq!(update("first")?, "");
    ensure!(update("second")?.contains("update out of sequence"));
    let label = "docker node inspect -f '{{.Spec.Labels.a}}' self";
    assert_eq!(cluster.script("h1", label)?, "first");
    Ok(())
}
