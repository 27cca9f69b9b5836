//! A slot that has data keeps the `VOLUME`s of its image too.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// Gives every host the image "store:VERSION". It has the empty `VOLUME /log`, and the `VOLUME /static`
/// with a file that has its version.
pub fn import_store(cluster: &Cluster, version: &str) -> Result<()> {
    let script = format!(
        "docker run --name base busybox sh -c 'mkdir /log /static; echo {version} >/static/version'
        docker export base | docker import -c 'VOLUME /log /static' -c 'ENV PATH=/bin:/usr/bin' -c 'CMD [\"sleep\", \"9999\"]' -c 'STOPSIGNAL KILL' - store:{version}
        docker rm base"
    );
    let hosts = cluster.hosts();
    hosts
        .iter()
        .try_for_each(|host| cluster.script(host, &script).map(drop))
}

fn store(version: &str, volumes: &[&str]) -> Value {
    json!({
        "image": format!("store:{version}"),
        "volumes": volumes,
        "deploy": {"update_config": {"monitor": "100ms"}},
    })
}

/// Returns a mount of a volume that allows several writers.
pub(super) fn shared(source: &str, target: &str) -> Value {
    json!({"type": "volume", "source": source, "target": target, "consistency": "overlap"})
}

fn deployment(flags: &str, services: &Value) -> String {
    let file =
        json!({"services": services, "volumes": {"rows": {}, "wal": {}, "more": {}, "hook": {}}});
    let flags = format!("--detach=false --resolve-image never {flags}");
    format!("swarm stack deploy {flags} -c - app 2>&1 <<'END'\n{file}\nEND\n")
}

fn deploy(cluster: &Cluster, services: &Value) -> Result<String> {
    cluster.script("h1", &deployment("--prune", services))
}

/// Appends `word` to the service's log, which must then be `expected`.
fn append(cluster: &Cluster, service: &str, word: &str, expected: &str) -> Result<()> {
    let script = format!("swarm exec {service} sh -c 'echo -n {word} >>/log/all; cat /log/all'");
    let found = cluster.wait_script("h1", &script)?;
    let name = service.split('.').next().unwrap_or(service);
    let tasks = || cluster.cli("h1", &format!("service ps --no-trunc {name}"));
    ensure!(
        found == expected,
        "{found} instead of {expected}\n{}",
        tasks()?
    );
    Ok(())
}

fn other_node(cluster: &Cluster, service: &str) -> Result<&'static str> {
    let nodes = format!("swarm service ps --format '{{{{.Node}}}}' {service} | head -n 1");
    let is_on_first = cluster.script("h1", &nodes)? == "h1";
    Ok(if is_on_first { "h2" } else { "h1" })
}

#[test]
fn a_kept_volume_follows_its_slot_through_updates_moves_renames_and_a_new_mount() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    import_store(&cluster, "1")?;
    import_store(&cluster, "2")?;
    let said = deploy(&cluster, &json!({"db": store("1", &["rows:/data"])}))?;
    ensure!(!said.contains("VOLUME"), "{said}");
    append(&cluster, "app_db", "a", "a")?;

    deploy(&cluster, &json!({"db": store("2", &["rows:/data"])}))?;
    append(&cluster, "app_db", "b", "ab")?;
    assert_eq!(cluster.cli("h1", "exec app_db cat /static/version")?, "2\n");
    cluster.script("h1", "! swarm status | grep volume-not-kept")?;

    let target = other_node(&cluster, "app_db")?;
    cluster.cli("h1", &format!("volume move app_rows {target}"))?;
    append(&cluster, "app_db", "c", "abc")?;

    cluster.cli("h1", "stack rm --detach=false app")?;
    deploy(&cluster, &json!({"db": store("2", &["rows:/data"])}))?;
    append(&cluster, "app_db", "d", "abcd")?;

    deploy(&cluster, &json!({"new": store("2", &["rows:/data"])}))?;
    append(&cluster, "app_new", "e", "abcde")?;

    let both = json!({"new": store("2", &["rows:/data", "wal:/log"])});
    deploy(&cluster, &both)?;
    append(&cluster, "app_new", "f", "abcdef")?;
    cluster.cli("h1", "service rollback app_new")?;
    append(&cluster, "app_new", "g", "abcdefg")?;
    deploy(&cluster, &both)?;
    append(&cluster, "app_new", "h", "abcdefgh")?;

    cluster.cli("h1", "exec app_new cp /log/all /static/copy")?;
    cluster.wait_output("h1", "status", "the VOLUME /static without a mount")?;
    cluster.cli(
        "h1",
        "service update --mount-add src=more,dst=/static app_new",
    )?;
    cluster.cli("h1", "service rollback app_new")?;
    assert_eq!(
        cluster.cli("h1", "exec app_new cat /static/copy")?,
        "abcdefgh"
    );
    Ok(())
}

#[test]
fn the_advice_for_a_written_volume_keeps_its_files_and_a_restore_returns_the_rest() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(2, 1)?;
    import_store(&cluster, "1")?;
    cluster.cli("h1", "node update --availability pause h1")?;
    let db = store("1", &["rows:/data"]);
    deploy(&cluster, &json!({"cache": store("1", &[]), "db": db}))?;
    cluster.cli("h1", "node update --availability active h1")?;
    append(&cluster, "app_db", "x", "x")?;
    append(&cluster, "app_cache", "a", "a")?;
    cluster.wait_output("h1", "status", "mount a named volume there")?;

    deploy(
        &cluster,
        &json!({"cache": store("1", &["wal:/log"]), "db": db}),
    )?;
    append(&cluster, "app_cache", "b", "ab")?;
    cluster.script("h1", "! swarm status | grep volume-not-kept")?;

    cluster.script("h1", &format!("swarm backup --volumes {dir}"))?;
    cluster.kill("h2")?;
    cluster.wait_output(
        "h1",
        "service ps --no-trunc app_db",
        "its volumes are on h2",
    )?;
    cluster.script("h1", &format!("swarm node restore --yes h2 {dir}"))?;
    append(&cluster, "app_db", "y", "xy")?;
    append(&cluster, "app_cache", "c", "abc")
}

#[test]
fn services_of_one_file_share_a_volume_without_a_finding() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    let service = store("1", &["rows:/data"]);
    let said = deploy(&cluster, &json!({"web": service, "cron": service}))?;
    let (_, status) = cluster.try_cli_merged("h1", "status")?;
    ensure!(
        !format!("{said}{status}").contains("both write"),
        "{said}{status}"
    );
    append(&cluster, "app_web", "a", "a")?;
    append(&cluster, "app_cron", "b", "b")
}

#[test]
fn a_hook_gets_a_first_volume_only_after_the_old_task_has_written_its_last() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    let program = "trap 'echo -n z >>/log/all; exit' USR1; sleep 9999 & wait";
    let mut cache = store("1", &[]);
    (cache["command"], cache["stop_signal"]) = (json!(["sh", "-c", program]), json!("USR1"));
    deploy(&cluster, &json!({"cache": cache}))?;
    append(&cluster, "app_cache", "a", "a")?;
    cluster.wait_output("h1", "status", "mount a named volume there")?;
    cache["volumes"] = json!(["wal:/log"]);
    cache["pre_start"] = json!([{"command": ["sh", "-c", "echo -n h >>/log/all"]}]);
    deploy(&cluster, &json!({"cache": cache}))?;
    append(&cluster, "app_cache", "b", "azhb")
}

#[test]
fn a_forgotten_directory_lets_its_kept_volume_move() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    import_store(&cluster, "1")?;
    for host in cluster.hosts() {
        cluster.script(&host, "mkdir /run/db")?;
    }
    deploy(&cluster, &json!({"db": store("1", &["/run/db:/data"])}))?;
    append(&cluster, "app_db", "a", "a")?;
    let target = other_node(&cluster, "app_db")?;
    let kept = "$(swarm volume ls --all-nodes | grep -o 'app_db.1.log-[0-9a-f]*')";
    cluster.script(
        "h1",
        &format!(
            "swarm service scale app_db=0; swarm service update -d --constraint-add node.hostname=={target} app_db
            swarm volume forget -f /run/db; swarm volume move {kept} {target}; swarm service scale app_db=1"
        ),
    )?;
    append(&cluster, "app_db", "b", "ab")
}

#[test]
fn an_overlap_on_other_data_gives_a_written_volume_no_second_writer() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    let program =
        "trap 'sleep 1; echo -n z >>/log/all; exit' USR1; echo -n a >>/log/all; sleep 9999 & wait";
    let mut db = store("1", &[]);
    (db["command"], db["stop_signal"]) = (json!(["sh", "-c", program]), json!("USR1"));
    db["volumes"] = json!([shared("rows", "/data")]);
    db["deploy"]["update_config"]["order"] = json!("start-first");
    deploy(&cluster, &json!({"db": db}))?;
    cluster.wait_script(
        "h1",
        "swarm service update -d app_db 2>&1 | grep 'runs as stop-first'",
    )?;
    cluster.cli("h1", "service update --force app_db")?;
    append(&cluster, "app_db", "", "aza")?;

    db["volumes"] = json!([]);
    let said = deploy(&cluster, &json!({"db": db}))?;
    ensure!(said.contains("stays in volume app_db.1.log-"), "{said}");
    Ok(())
}

#[test]
fn a_volume_that_allows_an_overlap_gets_the_last_write_of_the_old_task() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    let program =
        "trap 'sleep 1; echo -n z >>/log/all; exit' USR1; echo -n a >>/log/all; sleep 9999 & wait";
    let mut cache = store("1", &[]);
    (cache["command"], cache["stop_signal"]) = (json!(["sh", "-c", program]), json!("USR1"));
    cache["deploy"]["update_config"]["order"] = json!("start-first");
    let mut db = cache.clone();
    db["volumes"] = json!([shared("rows", "/data")]);
    let mut all = json!({"db": db, "hooked": db, "cache": cache});
    deploy(&cluster, &all)?;
    cluster.wait_script(
        "h1",
        "swarm service update -d app_hooked 2>&1 | grep 'runs as stop-first'",
    )?;
    all["db"]["volumes"] = json!([shared("rows", "/data"), shared("wal", "/log")]);
    all["hooked"]["volumes"] = json!([shared("rows", "/data"), shared("hook", "/log")]);
    all["hooked"]["pre_start"] = json!([{"command": ["sh", "-c", "echo -n h >>/log/all"]}]);
    all["cache"]["volumes"] = json!([shared("more", "/log")]);
    deploy(&cluster, &all)?;
    append(&cluster, "app_db", "", "aza")?;
    append(&cluster, "app_hooked", "", "azha")?;
    append(&cluster, "app_cache", "", "aza")
}

#[test]
fn replicas_that_have_got_one_volume_return_to_their_own_files() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    let mut db = store("1", &[]);
    db["volumes"] = json!([shared("rows", "/data")]);
    db["deploy"]["replicas"] = json!(2);
    deploy(&cluster, &json!({"db": db}))?;
    append(&cluster, "app_db.1", "1", "1")?;
    append(&cluster, "app_db.2", "2", "2")?;
    db["volumes"] = json!([shared("rows", "/data"), shared("wal", "/log")]);
    let said = deploy(&cluster, &json!({"db": db}))?;
    ensure!(said.contains("mount app_wal-{{.Task.Slot}}"), "{said}");
    let mount = "--mount-add 'src=app_wal-{{.Task.Slot}},dst=/log'";
    cluster.script("h1", &format!("swarm service update {mount} app_db"))?;
    append(&cluster, "app_db.1", "", "1")?;
    append(&cluster, "app_db.2", "", "2")
}

#[test]
fn a_new_volume_gets_the_kept_files_although_another_service_writes_to_it_first() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    deploy(&cluster, &json!({"db": store("1", &["rows:/data"])}))?;
    append(&cluster, "app_db", "a", "a")?;

    let mut cron = store("1", &["wal:/log"]);
    cron["command"] = json!(["sh", "-c", "echo 1 >/log/lock; exec sleep 9999"]);
    cron["healthcheck"] = json!({"test": ["CMD", "test", "-s", "/log/lock"], "interval": "100ms"});
    let mut db = store("1", &["rows:/data", "wal:/log"]);
    db["depends_on"] = json!({"cron": {"condition": "service_healthy"}});
    deploy(&cluster, &json!({"db": db, "cron": cron}))?;
    append(&cluster, "app_db", "b", "ab")?;
    cluster.script("h1", "swarm exec app_db test -s /log/lock")?;
    Ok(())
}

#[test]
fn a_state_from_before_a_named_volume_gets_that_in_place_of_the_kept_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    deploy(&cluster, &json!({"db": store("1", &["rows:/data"])}))?;
    append(&cluster, "app_db", "a", "a")?;
    let backup = format!("swarm backup create --volumes {dir}");
    cluster.script(
        "h1",
        &format!("{backup}; cp {dir}/cluster.backup {dir}/earlier"),
    )?;
    let db = store("1", &["rows:/data", "wal:/log"]);
    deploy(&cluster, &json!({"db": db}))?;
    append(&cluster, "app_db", "b", "ab")?;

    cluster.script(
        "h1",
        &format!(
            "{backup}; mv {dir}/earlier {dir}/cluster.backup
            swarm leave --force; swarm volume rm $(swarm volume ls -q)
            swarm restore --timeout 30s {dir}"
        ),
    )?;
    append(&cluster, "app_db", "c", "abc")?;
    deploy(&cluster, &json!({"db": db}))?;
    append(&cluster, "app_db", "d", "abcd")
}

#[test]
fn the_advice_for_a_rename_without_prune_gives_the_new_service_the_kept_files() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    let db = store("1", &["rows:/data"]);
    deploy(&cluster, &json!({"db": db}))?;
    append(&cluster, "app_db", "a", "a")?;
    let rename = deployment("", &json!({"store": db}));
    cluster.script_fails("h1", &rename, "deploy with --prune")?;

    // A service with another command may be scaled up beside the former one.
    let mut idle = db.clone();
    (idle["entrypoint"], idle["command"]) = (json!(["sleep"]), json!(["9998"]));
    idle["deploy"]["replicas"] = json!(0);
    cluster.script("h1", &deployment("", &json!({"store": idle})))?;
    cluster.cli("h1", "service scale app_store=1")?;
    cluster.wait_output("h1", "status", "`swarm service rm app_store`")?;
    cluster.cli("h1", "service rm app_store")?;
    deploy(&cluster, &json!({"store": db}))?;
    append(&cluster, "app_store", "b", "ab")?;

    // An overlap lets both run on one volume, and the later rename says what is left behind.
    let mut beside = store("1", &[]);
    beside["volumes"] = json!([shared("rows", "/data")]);
    cluster.script("h1", &deployment("", &json!({"third": beside})))?;
    cluster.sh("h1", "app_store.1", "echo row >/data/rows")?;
    assert_eq!(cluster.sh("h1", "app_third.1", "cat /data/rows")?, "row\n");
    let said = deploy(&cluster, &json!({"third": db}))?;
    ensure!(
        said.contains("lacks what that has written to /log"),
        "{said}"
    );
    Ok(())
}

#[test]
fn a_lost_managers_backups_return_with_the_kept_volumes_after_a_recovery_from_agents() -> Result<()>
{
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(2, 1)?;
    import_store(&cluster, "1")?;
    let mut db = store("1", &["rows:/data"]);
    db["deploy"]["replicas"] = json!(2);
    let file =
        json!({"services": {"db": db}, "volumes": {"rows": {"name": "rows-{{.Task.Slot}}"}}});
    let flags = "--detach=false --resolve-image never";
    cluster.script(
        "h1",
        &format!("swarm stack deploy {flags} -c - app <<'END'\n{file}\nEND\n"),
    )?;
    append(&cluster, "app_db.1", "a", "a")?;
    append(&cluster, "app_db.2", "b", "b")?;
    cluster.script("h1", &format!("swarm backup create --volumes {dir}"))?;
    cluster.power_off("h1")?;
    cluster.wait_script("h2", "swarm recover --from-agents")?;
    cluster.script("h2", "if swarm recover --finish --force; then exit 1; fi")?;
    cluster.wait_script("h2", "swarm node ls | grep 'h2 *Ready'")?;
    cluster.script(
        "h2",
        &format!("swarm node restore -y --timeout 30s h1 {dir}"),
    )?;
    for (task, expected) in [("app_db.1", "a"), ("app_db.2", "b")] {
        let found = cluster.sh("h2", task, "cat /log/all")?;
        ensure!(found.trim() == expected, "{task} has {found}");
    }
    Ok(())
}
