//! `swarm service run` and `pre_start` hooks.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// In docker-archive/compose-cli#1955, the end of a one-off container stops the application.
#[test]
fn a_limited_deployer_runs_a_command_on_another_node_beside_the_replicas() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.stop("h1")?;
    let setting = "echo 'docker-listen = \"0.0.0.0:2376\"' >>/etc/swarm/swarmd.toml";
    cluster.host_sh("h1", setting)?;
    cluster.start("h1")?;
    cluster.wait_ready_nodes("h1", 2)?;
    cluster.script(
        "h1",
        "swarm network create -d overlay --label team=a net
        echo hush | swarm secret create --label team=a key -
        swarm service create --name web --label team=a --network net --secret key -e A=1 \
            --publish mode=host,published=8080,target=80 --constraint node.hostname==h2 \
            --update-monitor 1ms --init busybox sleep 9999
        for team in a b; do
            swarm cert create -o /etc/swarm/$team --role deploy --limit team=$team $team
        done",
    )?;
    let addr = cluster.addr("h1")?;
    let [own, other] =
        ["a", "b"].map(|team| format!("swarm -H tcp://{addr}:2376 --cert-path /etc/swarm/{team}"));
    cluster.wait_script("h1", &format!("{own} version"))?;
    for (arguments, expected) in [
        (
            "web sh -c 'echo $A $(cat - /run/secrets/key); exit 7'",
            "1 in hush\n7",
        ),
        ("web seq 100000 | wc -l", "100000"),
        ("-t web test -t 1 && echo terminal", "terminal"),
        ("-t web true 2>&1 | grep -c 'passes no input'", "1"),
        ("web missing 2>/dev/null", "127"),
        (
            "web sh -c 'nslookup -type=a tasks.web. | grep -c ^Name'",
            "1",
        ),
    ] {
        let script = format!("echo in | {own} service run {arguments} || echo $?");
        let shown = cluster.script("h1", &script)?;
        ensure!(shown.trim() == expected, "{arguments}: {shown}");
    }
    cluster.script_fails(
        "h1",
        &format!("{other} service run web true"),
        "permission denied",
    )?;
    let names = cluster.script("h1", "swarm service ps --format '{{.Name}}' web")?;
    ensure!(names.matches("web.1").count() == 1, "{names}");
    Ok(())
}

#[test]
fn hooks_prepare_a_volume_and_a_failed_one_keeps_the_old_version() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let deploy = |version: u32| {
        format!(
            r#"swarm stack deploy --detach=false -c - app <<'END'
services:
  web:
    image: busybox
    command: sleep 9999
    init: true
    environment: [V={version}]
    volumes: ["data:/data"]
    deploy: {{update_config: {{monitor: 1ms}}}}
    pre_start:
      - command: sh -c 'echo migrating $$V; test $$V = 1 && echo a >>/data/log'
      - image: busybox
        command: sh -c 'echo b >>/data/log'
volumes: {{data: }}
END
"#
        )
    };
    cluster.script("h1", &deploy(1))?;
    cluster.script_fails("h1", &deploy(2), "pre_start hook 1 has failed")?;
    let shown = cluster.wait_script("h1", "swarm exec app_web sh -c 'echo $V $(cat /data/log)'")?;
    ensure!(shown == "1 a b", "{shown}");
    cluster.wait_script(
        "h1",
        "swarm service logs app_web | grep 'pre_start-1.*migrating 2'",
    )?;
    cluster.cli_fails("h1", "service run app_web true", "consistency=overlap")?;
    cluster.cli("h1", "service run --no-volumes app_web true")?;
    Ok(())
}
