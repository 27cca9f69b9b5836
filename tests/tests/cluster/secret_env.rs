//! Secrets as environment variables.

use anyhow::{Result, ensure};
use swarm_lab::host_dir;
use swarm_tests::cluster::Cluster;

use crate::secrets::places_with;
use crate::support::Commands as _;

/// A program that runs, and is healthy, only if it has the variable `KEY`.
const NEEDS_KEY: &str = "--health-cmd 'test -n \"$KEY\"' --health-interval 1s \
    --restart-delay 0s --stop-grace-period 100ms --update-monitor 1s --rollback-monitor 1s \
    busybox sh -c 'test -n \"$KEY\" && exec sleep 9999'";

/// Podman's issues 11051 (`exec` lacked the variable) and 23788 (`inspect` showed it).
#[test]
fn a_secret_variable_is_in_its_processes_only_with_every_oci_runtime() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    for (host, engine) in [("h2", "/usr/sbin/runc"), ("h3", "/usr/bin/crun")] {
        let config = host_dir(host).join("etc/swarmd.toml");
        let plain = std::fs::read_to_string(&config)?;
        cluster.stop(host)?;
        std::fs::write(&config, format!("oci-runtime = \"{engine}\"\n{plain}"))?;
        cluster.start(host)?;
    }
    cluster.wait_ready_nodes("h1", 3)?;
    let value = "variable-4711-hunter";
    cluster.script("h1", &format!("echo {value} | swarm secret create key -"))?;
    let flags = format!("--mode global --secret source=key,env=KEY {NEEDS_KEY}");
    cluster.create_service("h1", "web", 3, &flags)?;
    let print = "$(docker ps -q) sh -c 'test ! -e /run/secrets && echo \"<$KEY>\"'";
    let (exec, expected) = (format!("docker exec {print}"), format!("<{value}>"));
    let hosts = cluster.hosts();
    for host in &hosts {
        assert_eq!(cluster.script(host, &exec)?, expected);
        let overridden = cluster.script(host, &format!("docker exec -t -e KEY=own {print}"))?;
        assert_eq!(overridden, "<own>");
        let shown = cluster.script(host, "docker inspect $(docker ps -q)")?;
        ensure!(!shown.contains(value), "{shown}");
    }
    let shown = cluster.script(
        "h1",
        "swarm service inspect web; docker service inspect web",
    )?;
    ensure!(!shown.contains(value), "{shown}");

    // Without a manager, a restarted swarmd restarts the container with its variable.
    cluster.pause("h1")?;
    cluster.kill("h2")?;
    cluster.start("h2")?;
    assert_eq!(cluster.wait_script("h2", &exec)?, expected);
    let pid = "docker inspect -f '{{.State.Pid}}' $(docker ps -q)";
    let first = cluster.script("h2", pid)?;
    cluster.script("h2", &format!("kill -9 {first}"))?;
    let restarted = format!("[ $({pid}) != {first} ]; {exec}");
    assert_eq!(cluster.wait_script("h2", &restarted)?, expected);

    let places = places_with(value, &hosts)?;
    let in_environments = places.lines().all(|place| place.ends_with("/environ"));
    ensure!(!places.is_empty() && in_environments, "{places}");
    cluster.resume("h1")
}

#[test]
fn a_secret_variable_follows_new_data_docker_updates_and_rollbacks() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.script(
        "h1",
        r#"printf one | swarm secret create key -
        echo '{{.Service.Name}}:{{secret "KEY"}}' | swarm secret create --template-driver golang URL -"#,
    )?;
    let flags = format!("--secret key,type=env,target=KEY --secret URL,type=env {NEEDS_KEY}");
    cluster.create_service("h1", "web", 1, &flags)?;
    for (change, reason) in [
        (
            "swarm service update -d --env-add KEY=a web",
            "both a secret",
        ),
        (r"printf 'a\0b' | swarm secret update key -", "NUL byte"),
    ] {
        cluster.script_fails("h1", change, reason)?;
    }
    for (change, expected) in [
        (
            "docker service update -d --env-add A=b web",
            "one web:one b",
        ),
        ("swarm service update -d --secret-rm URL web", "one b"),
        ("swarm service rollback -d web", "one web:one b"),
        ("printf two | swarm secret update key -", "two web:two b"),
    ] {
        cluster.script("h1", change)?;
        let seen = format!("swarm exec web sh -c 'echo $KEY $URL $A' | grep -x '{expected}'");
        cluster.wait_script("h1", &seen)?;
        cluster.wait_script("h1", "swarm service inspect --pretty web | grep completed")?;
    }
    Ok(())
}
