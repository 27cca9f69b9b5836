//! A slot stays with the data in its bind mounts, and keeps the hostname under which it stores data.

use anyhow::{Result, ensure};
use serde_json::json;
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// Logs the hostname of each task.
const PROGRAM: &str = "hostname >>/data/log; trap exit TERM; sleep 9999 & wait";

fn deploy(cluster: &Cluster, service: &str, source: &str, flags: &str) -> Result<String> {
    cluster.script("h1", &deployment(service, source, flags))
}

fn deployment(service: &str, source: &str, flags: &str) -> String {
    let at_path = json!({"driver_opts": {"type": "none", "o": "bind", "device": "/run/data"}});
    let file = json!({
        "services": {service: {
            "image": "redis",
            "command": ["sh", "-c", PROGRAM],
            "volumes": [format!("{source}:/data")],
            "deploy": {"update_config": {"monitor": "100ms"}},
        }},
        "volumes": {"rows": {}, "other": {}, "first": at_path, "second": at_path},
    });
    format!("swarm stack deploy --detach=false {flags} -c - app 2>&1 <<'END'\n{file}\nEND\n")
}

/// Returns two nodes that both have `/run/data`, after `create` has placed its tasks on the worker.
fn on_worker(create: impl FnOnce(&Cluster) -> Result<String>) -> Result<Cluster> {
    let cluster = Cluster::up(2, 1)?;
    for host in ["h1", "h2"] {
        cluster.script(host, "mkdir /run/data")?;
    }
    cluster.cli("h1", "node update --availability pause h1")?;
    create(&cluster)?;
    cluster.cli("h1", "node update --availability active h1")?;
    Ok(cluster)
}

/// Checks that the service's data has seen at least `tasks` tasks, all with one hostname.
fn expect_log(cluster: &Cluster, service: &str, tasks: usize) -> Result<()> {
    let read = format!(
        "log=$(swarm exec {service} cat /data/log); set -- $log; [ $# -ge {tasks} ]; echo $log"
    );
    let log = cluster.wait_script("h1", &read)?;
    ensure!(log.split(' ').all(|name| log.starts_with(name)), "{log}");
    Ok(())
}

#[test]
fn a_database_in_a_bind_mount_waits_for_its_node_until_it_is_released() -> Result<()> {
    let mut cluster = on_worker(|it| deploy(it, "db", "/run/data", ""))?;
    cluster.script("h1", "swarm backup --volumes /run/backups")?;
    cluster.kill("h2")?;
    cluster.wait_output(
        "h1",
        "service ps --no-trunc app_db",
        "its volumes are on h2",
    )?;
    for flag in ["--dry-run", "--yes"] {
        let restore = format!("swarm node restore {flag} h2 /run/backups");
        cluster.script_fails(
            "h1",
            &restore,
            "no backup includes the bind mount of app_db.1:",
        )?;
    }
    cluster.start("h2")?;
    cluster.wait_ready_nodes("h1", 2)?;
    deploy(&cluster, "renamed", "/run/data/", "--prune")?;
    expect_log(&cluster, "app_renamed", 2)?;

    let join = cluster.script("h1", "swarm join-token worker | grep SWMTKN")?;
    cluster.cli("h2", "leave")?;
    cluster.wait_script("h1", "swarm node rm h2")?;
    cluster.script("h2", &join)?;
    expect_log(&cluster, "app_renamed", 3)?;

    cluster.script(
        "h1",
        "swarm backup --volumes /run/backups 2>&1 | grep '/run/data.* is not backed up'",
    )?;
    let release = "volume forget /run/data --node h2";
    let (code, warning) = cluster.try_cli("h1", "node drain h2")?;
    ensure!(
        code == Some(0)
            && warning.contains("app_renamed.1 keeps running")
            && warning.contains(release),
        "{warning}"
    );
    for flag in ["--wait", "--detach=false", "--move-volumes"] {
        cluster.cli_fails("h1", &format!("node drain {flag} h2"), release)?;
    }
    cluster.script("h1", "[ ! -e /run/data/log ]")?;
    cluster.cli("h1", &format!("{release} -f"))?;
    cluster.wait_script("h1", "[ -e /run/data/log ]").map(drop)
}

#[test]
fn only_a_writable_local_directory_holds_its_slot_and_the_command_says_so() -> Result<()> {
    let mut cluster = on_worker(|cluster| {
        for (name, mount, stays) in [
            ("shared", "src=/run/shared,consistency=shared", false),
            ("read", "src=/run/read,readonly", false),
            ("host", "src=/run/lock/host", false),
            ("bound", "src=/run/bound", true),
        ] {
            let create = format!(
                "service create -d --name {name} --mount type=bind,bind-create-src,dst=/d,{mount} busybox sleep 9999"
            );
            let (_, warnings) = cluster.try_cli("h1", &create)?;
            let said = warnings
                .lines()
                .filter(|it| it.contains("stays on its node"));
            let said = said.filter(|it| it.contains("consistency=shared")).count();
            ensure!(said == usize::from(stays), "{name}: {warnings}");
            cluster.wait_running("h1", name, 1)?;
        }
        Ok(String::new())
    })?;
    for command in ["status", "whatif --down h2"] {
        let (_, text) = cluster.try_cli_merged("h1", command)?;
        ensure!(!text.contains("behind the data"), "{text}");
    }
    cluster.kill("h2")?;
    cluster.wait_script(
        "h1",
        "[ -d /run/shared -a -d /run/read -a -d /run/lock/host -a ! -d /run/bound ]",
    )?;
    cluster.cli("h1", "node rm --force h2")?;
    cluster.wait_output(
        "h1",
        "service ps --no-trunc bound",
        "no longer in the cluster",
    )?;
    cluster.script(
        "h1",
        "[ ! -d /run/bound ]; swarm volume forget -f /run/bound --node h2",
    )?;
    cluster.wait_script("h1", "[ -d /run/bound ]").map(drop)
}

#[test]
fn a_slot_keeps_its_hostname_with_its_volume() -> Result<()> {
    let cluster = on_worker(|it| deploy(it, "db", "rows", ""))?;
    cluster.cli("h1", "service update --force app_db")?;
    cluster.cli("h1", "node drain --move-volumes h2")?;
    expect_log(&cluster, "app_db", 3)?;
    cluster.wait_script(
        "h1",
        "swarm exec app_db sh -c 'nslookup -type=a $(hostname).'",
    )?;
    // The new cluster has only the backup.
    cluster.script("h1", "swarm volume backup app_rows -o /run/rows.age; swarm leave --force; swarm volume rm app_rows
        swarm init; swarm volume restore app_rows /run/rows.age")?;
    deploy(&cluster, "renamed", "rows", "")?;
    expect_log(&cluster, "app_renamed", 4)?;
    // The backup replaces a volume that has been used under another hostname.
    cluster.script("h1", "swarm stack rm --detach=false app")?;
    cluster.wait_script("h1", "swarm volume rm app_rows")?;
    deploy(&cluster, "db", "rows", "")?;
    cluster.cli("h1", "service scale app_db=0")?;
    cluster.wait_script(
        "h1",
        "swarm volume restore --replace app_rows /run/rows.age",
    )?;
    cluster.cli("h1", "service scale app_db=1")?;
    expect_log(&cluster, "app_db", 4)
}

#[test]
fn a_rename_is_refused_without_prune_and_keeps_the_data_with_it() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    deploy(&cluster, "db", "rows", "")?;
    let rename = |flags| deployment("renamed", "rows", flags);
    for script in [
        rename("--dry-run"),
        rename(""),
        rename("").replace("swarm stack deploy", "swarm deploy"),
    ] {
        cluster.script_fails("h1", &script, "both would write to app_rows")?;
    }
    let twin = format!("service create -d --mount src=app_rows,dst=/data redis sh -c '{PROGRAM}'");
    cluster.cli_fails("h1", &twin, "app_db runs the same program on app_rows")?;
    assert_eq!(
        cluster.cli("h1", "service ls --format {{.Name}}")?,
        "app_db\n"
    );

    let text = cluster.script("h1", &rename("--prune"))?;
    ensure!(!text.contains("corrupt"), "{text}");
    expect_log(&cluster, "app_renamed", 2)
}

#[test]
fn a_service_that_is_scaled_up_beside_its_former_self_is_reported_as_two_writers() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    deploy(&cluster, "db", "rows", "")?;
    let idle =
        deployment("renamed", "rows", "").replace(r#""deploy":{"#, r#""deploy":{"replicas":0,"#);
    cluster.script("h1", &idle)?;
    // Only their commands tell two roles of one program apart.
    let scale = "service scale app_renamed=1";
    cluster.cli_fails("h1", scale, "app_db runs the same program on app_rows")?;
    cluster.script("h1", &idle.replace(r#""sh","-c""#, r#""sh","-ac""#))?;
    cluster.cli("h1", scale)?;
    cluster.wait_output("h1", "status", "`swarm service rm app_renamed`")?;
    let former = cluster.script("h1", "swarm exec app_db hostname")?;
    let advice = format!("service update --hostname {former} app_renamed");
    let text = deploy(&cluster, "renamed", "rows", "--prune")?;
    ensure!(text.contains(&advice), "{text}");
    cluster.cli("h1", "service update --force app_renamed")?;
    cluster.wait_output("h1", "status", &advice)?;
    cluster.cli("h1", &advice)?;
    let (_, status) = cluster.try_cli_merged("h1", "status")?;
    ensure!(
        !status.contains("two-writers") && !status.contains(&advice),
        "{status}"
    );
    let running = cluster.cli("h1", "ps")?;
    ensure!(!running.contains("app_db"), "{running}");
    deploy(&cluster, "db", "rows", "--prune")?;
    assert_eq!(cluster.script("h1", "swarm exec app_db hostname")?, former);
    Ok(())
}

#[test]
fn a_restore_serves_each_name_of_a_service_and_a_second_user_of_its_volume() -> Result<()> {
    let mut cluster = on_worker(|it| deploy(it, "first", "rows", ""))?;
    expect_log(&cluster, "app_first", 1)?;
    cluster.script("h1", "swarm backup --volumes /run/backups")?;
    cluster.kill("h2")?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.cli("h1", "service create -d --name reader --mount src=app_rows,dst=/data,readonly busybox sleep 9999")?;
    cluster.wait_output(
        "h1",
        "service ps --no-trunc reader",
        "its volumes are on h2",
    )?;
    ensure!(deploy(&cluster, "second", "rows", "--prune --timeout 1s").is_err());
    cluster.wait_output("h1", "volume ls --all-nodes", "app_second.1")?;
    cluster.script("h1", "swarm node restore -y h2 /run/backups")?;
    expect_log(&cluster, "reader", 2)?;
    deploy(&cluster, "first", "rows", "--prune")?;
    expect_log(&cluster, "app_first", 3)
}

#[test]
fn a_renamed_service_does_not_start_in_the_empty_directory_of_a_replaced_host() -> Result<()> {
    let cluster = on_worker(|it| deploy(it, "db", "/run/data", ""))?;
    cluster.cli("h1", "stack rm --detach=false app")?;
    let join = cluster.script("h1", "swarm join-token worker | grep SWMTKN")?;
    cluster.cli("h2", "leave")?;
    cluster.wait_script("h1", "swarm node rm h2")?;
    cluster.script("h2", &format!("rm -f /run/data/log; {join}"))?;
    let renamed = deployment("renamed", "/run/data", "");
    cluster.script_fails("h1", &renamed, "/run/data is empty, but had")
}

#[test]
fn a_rename_without_prune_leaves_no_slot_in_an_empty_directory() -> Result<()> {
    let cluster = on_worker(|it| deploy(it, "db", "/run/data", ""))?;
    let rename = deployment("renamed", "/run/data/", "");
    cluster.script_fails("h1", &rename, "both would write to /run/data")?;
    deploy(&cluster, "renamed", "/run/data/", "--prune")?;
    cluster.wait_script("h2", "[ $(wc -l </run/data/log) = 2 ]")?;
    cluster.script("h1", "[ ! -e /run/data/log ]").map(drop)
}

#[test]
fn a_node_that_lacks_another_bind_source_gets_no_slot_bound_to_it() -> Result<()> {
    let cluster = on_worker(|cluster| {
        for (name, data) in [("bound", "type=bind,src=/run/data"), ("named", "src=rows")] {
            let mounts =
                format!("--mount {data},dst=/data --mount type=bind,src=/run/conf,dst=/conf,ro");
            cluster.script(
                "h1",
                &format!("touch /run/conf; swarm service create -d --name {name} {mounts} redis"),
            )?;
            cluster.wait_output(
                "h1",
                &format!("service ps --no-trunc {name}"),
                "bind source path does not exist: /run/conf",
            )?;
        }
        Ok(String::new())
    })?;
    cluster.wait_running("h1", "bound", 1)?;
    cluster.wait_running("h1", "named", 1).map(drop)
}

#[test]
fn a_slot_stays_with_a_directory_under_any_volume_name() -> Result<()> {
    let cluster = on_worker(|it| deploy(it, "db", "first", ""))?;
    for (tasks, source) in [(2, "second"), (3, "/run/data")] {
        // Nothing else sends the task to the worker.
        cluster.cli("h1", &format!("service create -d --name load{tasks} --constraint node.role==worker busybox sleep 9999"))?;
        cluster.cli("h1", "stack rm --detach=false app")?;
        deploy(&cluster, "db", source, "")?;
        expect_log(&cluster, "app_db", tasks)?;
    }
    Ok(())
}

#[test]
fn a_renamed_volume_is_named_with_the_data_that_it_keeps() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    deploy(&cluster, "db", "rows", "")?;
    for (flags, warns) in [("--dry-run", true), ("", true), ("", false)] {
        let text = deploy(&cluster, "db", "other", flags)?;
        ensure!(
            text.contains("stays in volume app_rows on h1") == warns,
            "{flags}: {text}"
        );
    }
    Ok(())
}

#[test]
fn advice_is_about_the_directory_that_a_task_needs() -> Result<()> {
    let mut cluster = on_worker(|cluster| {
        for name in ["a", "b", "c", "d"] {
            cluster.script("h1", &format!("swarm service create --name {name} --update-monitor 1ms --init \
                --mount type=bind,bind-create-src,src=/run/{name},dst=/data redis; [ {name} = c ] || swarm service rm {name}"))?;
        }
        cluster.script("h1", "swarm backup --volumes /run/backups")
    })?;
    let release = "`swarm volume forget /run/c --node h2`";
    cluster.cli("h1", "node update --availability drain h2")?;
    cluster.wait_output(
        "h1",
        "volume ls --all-nodes --format '{{.Name}} {{.State}}'",
        "/run/c unused",
    )?;
    cluster.wait_output("h1", "status", "to keep the tasks there; to run its service on another node, scale it to 0, copy the bound directory /run/c ")?;

    // The former node of the same hostname has only the directories of removed services.
    let join = cluster.script("h1", "swarm join-token worker | grep SWMTKN")?;
    cluster.script("h2", "touch /run/c/rows; swarm leave")?;
    cluster.wait_script("h1", "swarm node rm h2")?;
    cluster.script("h2", &join)?;
    cluster.wait_running("h1", "c", 1)?;
    cluster.kill("h2")?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.wait_output("h1", "service ps --no-trunc c", "its volumes are on h2")?;
    cluster.wait_output("h1", "status", release)?;
    cluster.script_fails("h1", "swarm node restore -y h2 /run/backups", release)
}
