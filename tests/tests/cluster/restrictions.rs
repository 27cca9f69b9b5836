//! Options that restrict a container are applied or refused, through every interface.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Prints a container's interfaces, its number of routes, and whether it resolves the stack's `db`.
const NETWORK: &str =
    "echo $(ls /sys/class/net) $(ip route | wc -l) $(nslookup db >/dev/null 2>&1 && echo resolved)";

fn exec(cluster: &Cluster, service: &str, script: &str) -> Result<String> {
    let output = cluster.cli("h1", &format!("exec {service} sh -c '{script}'"))?;
    Ok(output.trim().to_owned())
}

#[test]
fn a_task_without_a_network_has_only_loopback() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let image = busybox();
    let file = format!(
        "services:
  db: {{image: {image}, init: true, command: sleep 1000000}}
  parser:
    image: {image}
    init: true
    command: sh -c 'echo up >/index.html; httpd -f -h /'
    network_mode: none
    healthcheck: {{x-http: 80/, interval: 1s}}"
    );
    let flags = format!("--network none --init {image} sleep 1000000");
    cluster.host_sh(
        "h1",
        &format!(
            "set -e
swarm stack deploy --detach=false -c - s <<'END'
{file}
END
swarm service create --detach --name ours {flags}
docker service create --detach --name theirs {flags}"
        ),
    )?;
    let open = exec(&cluster, "s_db", NETWORK)?;
    ensure!(
        open.contains("eth0") && open.ends_with("resolved"),
        "{open}"
    );
    for service in ["s_parser", "ours", "theirs"] {
        cluster.wait_running("h1", service, 1)?;
        assert_eq!(exec(&cluster, service, NETWORK)?, "lo 0", "{service}");
    }
    let one_off = cluster.cli("h1", &format!("service run ours sh -c '{NETWORK}'"))?;
    assert_eq!(one_off.trim(), "lo 0");

    cluster.host_sh(
        "h1",
        "docker service update --quiet --ulimit-add nofile=99 theirs",
    )?;
    assert_eq!(
        exec(&cluster, "theirs", &format!("ulimit -n; {NETWORK}"))?,
        "99\nlo 0"
    );
    cluster.cli(
        "h1",
        "service update --network-rm none --network-add s_default ours",
    )?;
    ensure!(exec(&cluster, "ours", NETWORK)?.ends_with("resolved"));
    Ok(())
}

#[test]
fn security_profiles_are_applied_or_refused() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    let deploy = "swarm stack deploy --detach=false -c /tmp/s.yaml s";
    // Real profiles are far longer than any other security option.
    let rule = r#"{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "comment": "$(seq -s ' ' 2000)"}"#;
    let files = format!(
        r#"cat >/tmp/profile.json <<END
{{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{rule}]}}
END
echo 'services: {{a: {{image: {image}, init: true, command: sleep 1000000, ipc: none, security_opt: [seccomp=profile.json]}}}}' >/tmp/s.yaml"#
    );
    cluster.host_sh("h1", &files)?;
    let fails = |command: &str, error: &str| {
        let (code, output) = cluster.attempt("h1", &["sh", "-c", command])?;
        ensure!(
            code != Some(0) && output.contains(error),
            "{command}: {output}"
        );
        Ok(())
    };
    fails(deploy, "--allow security-opt")?;
    cluster.cli("h1", "cluster update --allow security-opt")?;
    cluster.host_sh("h1", deploy)?;
    fails("swarm exec s_a mkdir /a", "not permitted")?;
    ensure!(!exec(&cluster, "s_a", "cat /proc/mounts")?.contains("/dev/shm"));
    cluster.host_sh(
        "h1",
        "docker service update --quiet --ulimit-add nofile=99 s_a",
    )?;
    fails("swarm exec s_a mkdir /a", "not permitted")?;

    let run =
        |flags: &str| format!("swarm run --rm {flags} {image} grep Seccomp: /proc/self/status");
    let filtered = run("--privileged --security-opt seccomp=builtin");
    assert_eq!(cluster.host_sh("h1", &filtered)?, "Seccomp:\t2\n");
    for (flags, error) in [
        ("--privileged --cap-drop ALL", "remove one of them"),
        ("--security-opt label=type:a_t", "no SELinux labels"),
        ("--network host -p 127.0.0.1:80:80", "cannot be applied"),
        // The wording depends on whether the kernel has AppArmor.
        ("--security-opt apparmor=absent", "rmor"),
    ] {
        fails(&run(flags), error)?;
    }
    Ok(())
}

#[test]
fn the_update_of_a_container_accepts_only_the_ulimits_that_it_has() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let create = format!("docker create --name box --ulimit nofile=99 {}", busybox());
    cluster.script("h1", &create)?;
    let update = |limit: u32| {
        let body =
            format!(r#"{{"Ulimits": [{{"Name": "nofile", "Soft": {limit}, "Hard": {limit}}}]}}"#);
        let curl = "curl -s -w '%{http_code}' --unix-socket /run/swarm/docker.sock";
        cluster.script(
            "h1",
            &format!("{curl} --json '{body}' http://docker/containers/box/update"),
        )
    };
    let same = update(99)?;
    let lower = update(50)?;
    ensure!(same.ends_with("200"), "{same}");
    ensure!(
        lower.ends_with("400") && lower.contains("ulimits"),
        "{lower}"
    );
    Ok(())
}

#[test]
fn docker_stack_deploy_lifts_no_restriction() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    for (stack, key) in [
        ("a", "network_mode: none"),
        ("b", "security_opt: ['no-new-privileges:true']"),
    ] {
        let script = format!(
            r#"cd /run/swarm; printf '%s\n' "version: '3.8'" "services: {{s: {{image: '{}', {key}}}}}" >c.yaml
            swarm stack deploy -d -c c.yaml {stack}
            docker service update --detach --env-add A=1 {stack}_s
            if docker stack deploy -c c.yaml {stack} 2>error; then exit 1; fi
            grep 'would remove' error"#,
            busybox()
        );
        cluster.script("h1", &script)?;
    }
    Ok(())
}
