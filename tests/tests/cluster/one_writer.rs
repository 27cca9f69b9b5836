//! A slot's tasks write to its data one after the other.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// A program that takes 3 s to stop. It logs its start and its end.
const WRITER: &str = r#"--constraint node.hostname==h2 --update-monitor 1ms redis sh -c '
    trap "sleep 3; echo -n \> >>$DIR/log; exit" TERM; echo -n \< >>$DIR/log; sleep 9999 & wait'"#;

/// Creates a writer, and returns what the command prints.
fn create(cluster: &Cluster, name: &str, mount: &str, dir: &str) -> Result<String> {
    let flags =
        format!("--name {name} -e DIR={dir} --mount {mount},dst={dir} --update-order start-first");
    cluster.script(
        "h1",
        &format!("swarm service create -d {flags} {WRITER} 2>&1"),
    )
}

/// Returns the writer as a service of a Compose file.
fn compose_writer(volume: &str) -> Value {
    let program = WRITER.split('\'').nth(1).unwrap().replace('$', "$$");
    json!({
        "image": "busybox",
        "command": ["sh", "-c", program],
        "environment": ["DIR=/d"],
        "volumes": [format!("{volume}:/d")],
        "deploy": {
            "placement": {"constraints": ["node.hostname==h2"]},
            "update_config": {"monitor": "1ms"},
        },
    })
}

/// Waits until the writer's log has the length of `expected`, and compares them.
fn expect_log(cluster: &Cluster, name: &str, expected: &str) -> Result<()> {
    let read = format!("log=$(swarm exec {name} sh -c 'cat $DIR/log')");
    let log = cluster.wait_script(
        "h2",
        &format!("{read}; [ ${{#log}} -ge {} ]; echo $log", expected.len()),
    )?;
    ensure!(log == expected, "{name}: {log} instead of {expected}");
    Ok(())
}

#[test]
fn a_task_waits_for_a_predecessor_that_the_managers_have_given_up() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let writers = [
        ("named", "src=data-{{.Task.Slot}}"),
        ("bound", "type=bind,bind-create-src,src=/run/data"),
    ];
    let expect = |cluster: &Cluster, log| {
        writers
            .iter()
            .try_for_each(|(name, _)| expect_log(cluster, name, log))
    };
    for log in ["<", "<><"] {
        cluster.try_cli("h1", "service rm named bound")?;
        for (name, mount) in writers {
            create(&cluster, name, mount, "/d")?;
        }
        expect(&cluster, log)?;
    }
    cluster.kill("h2")?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.cli("h1", "node update --availability drain h2")?;
    cluster.wait_script(
        "h1",
        "[ $(swarm service ps named bound | grep -c Shutdown) = 2 ]",
    )?;
    cluster.cli("h1", "node update --availability active h2")?;
    cluster.start("h2")?;
    expect(&cluster, "<><><")?;

    // The same directories have other names.
    cluster.script(
        "h2",
        "ln -s /var/lib/swarm/volumes/data-1/_data /run/link
        swarm volume create -o type=none -o o=bind -o device=/run/data alias",
    )?;
    cluster.cli("h1", "service rm named bound")?;
    create(&cluster, "named", "type=bind,src=/run/link", "/d")?;
    create(&cluster, "bound", "src=alias", "/d")?;
    expect(&cluster, "<><><><")
}

#[test]
fn a_renamed_service_waits_for_its_former_task() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let deploy = |stack: &str, service: &str| {
        let file = json!({
            "services": {service: compose_writer("rows")},
            "volumes": {"rows": {"name": "rows"}},
        });
        let script = format!("swarm stack deploy -d --prune -c - {stack} <<'END'\n{file}\nEND");
        cluster.script("h1", &script)
    };
    deploy("shop", "db")?;
    expect_log(&cluster, "shop_db", "<")?;
    deploy("shop", "postgres")?;
    expect_log(&cluster, "shop_postgres", "<><")?;
    cluster.cli("h1", "stack rollback -d shop")?;
    expect_log(&cluster, "shop_db", "<><><")?;
    cluster.cli("h1", "service rm shop_db")?;
    deploy("store", "db")?;
    expect_log(&cluster, "store_db", "<><><><")
}

#[test]
fn a_volume_passes_to_another_service_of_the_stack_and_back() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let deploy = |services: Value| {
        let file = json!({"services": services, "volumes": {"rows": {}, "cache": {}}});
        cluster.script(
            "h1",
            &format!("swarm stack deploy --detach=false -c - shop <<'END'\n{file}\nEND"),
        )
    };
    deploy(json!({"app": compose_writer("rows")}))?;
    let mut app = compose_writer("cache");
    app["depends_on"] = json!({"db": {"condition": "service_started"}});
    deploy(json!({"app": app, "db": compose_writer("rows")}))?;
    expect_log(&cluster, "shop_db", "<><")?;
    cluster.cli("h1", "stack rollback shop")?;
    expect_log(&cluster, "shop_app", "<><><")
}

#[test]
fn start_first_overlaps_only_where_that_is_safe_or_allowed() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let cases = [
        ("named", "src=named", "/d", "<><"),
        (
            "database",
            "type=bind,bind-create-src,src=/run/a",
            "/data",
            "<><",
        ),
        (
            "uploads",
            "type=bind,bind-create-src,src=/run/b,consistency=shared",
            "/d",
            "<<>",
        ),
        ("allowed", "src=allowed,consistency=overlap", "/data", "<<>"),
    ];
    for (name, mount, dir, log) in cases {
        let output = create(&cluster, name, mount, dir)?;
        ensure!(
            output.contains("consistency=overlap") == (log == "<><"),
            "{name}: {output}"
        );
    }
    for (name, .., log) in cases {
        expect_log(&cluster, name, "<")?;
        cluster.wait_running("h1", name, 1)?;
        // The option must survive a client that does not know it.
        let output = cluster.script(
            "h1",
            &format!("docker service update -d --force {name} 2>&1"),
        )?;
        ensure!(
            output.contains("consistency=overlap") == (log == "<><"),
            "{name}: {output}"
        );
    }
    for (name, .., log) in cases {
        expect_log(&cluster, name, log)?;
    }
    let refusal = "several replicas would write to /run/a";
    cluster.cli_fails("h1", "service scale -d database=2", refusal)?;
    cluster.cli("h1", "service scale -d uploads=2 allowed=2")?;
    let stack = r#"{services: {db: {image: redis, volumes: ["db:/data"],
        deploy: {update_config: {order: start-first}}}}, volumes: {db: {}}}"#;
    let dry_run = format!("echo '{stack}' | swarm stack deploy --dry-run -c - shop 2>&1");
    let output = cluster.script("h1", &dry_run)?;
    ensure!(output.contains("runs as stop-first"), "{output}");
    for (name, count) in [("database", 1), ("uploads", 2), ("allowed", 2)] {
        cluster.wait_running("h1", name, count)?;
    }
    Ok(())
}
