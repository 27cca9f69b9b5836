//! A name means one copy: a deployment gets that data or fails, and the edits that it offers work.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use swarm_tests::cluster::Cluster;

use super::kept::shared;
use crate::disasters::{add_row, ensure_rows, in_task};
use crate::support::Commands as _;

/// Returns an idle service with one mount.
fn service(mount: impl Into<Value>) -> Value {
    let mount: Value = mount.into();
    json!({
        "image": "busybox",
        "command": ["sleep", "9999"],
        "stop_signal": "KILL",
        "volumes": [mount],
        "deploy": {"update_config": {"monitor": "100ms"}},
    })
}

fn on(role: &str, mut service: Value) -> Value {
    service["deploy"]["placement"] = json!({"constraints": [format!("node.role=={role}")]});
    service
}

/// Returns a script that gives a file to the `swarm` command in `line`.
fn with_file(line: &str, services: &Value, volumes: &Value) -> String {
    let file = json!({"services": services, "volumes": volumes});
    format!("swarm {line} 2>&1 <<'END'\n{file}\nEND\n")
}

#[test]
fn no_deployment_starts_empty_while_the_cluster_has_the_data() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let rows = json!({"rows": {}});
    let deploy = |services: Value| with_file("deploy -c - app", &services, &rows);
    let db = on("worker", service("rows:/data"));
    cluster.script("h1", &deploy(json!({"db": db})))?;
    add_row(&cluster, "app_db", "monday")?;

    // A job that may not run on the volume's node is refused.
    let mut dump = service("rows:/data:ro");
    dump["command"] = json!(["cat", "/data/rows"]);
    dump["deploy"] = json!({"mode": "replicated-job"});
    let apart = deploy(json!({"db": db, "dump": on("manager", dump.clone())}));
    cluster.script_fails(
        "h1",
        &apart,
        "volume app_rows is on h2, which its constraints exclude",
    )?;
    cluster.script("h1", &deploy(json!({"db": db, "dump": dump})))?;
    cluster.wait_output("h1", "service logs --raw app_dump", "monday")?;

    // An external volume must exist, and another stack finds it on its node.
    let external = |name: &str| {
        let services = json!({"reader": service("rows:/data:ro")});
        let volumes = json!({"rows": {"external": true, "name": name}});
        with_file("deploy -c - other", &services, &volumes)
    };
    cluster.script_fails(
        "h1",
        &external("app_rwos"),
        "external volume app_rwos not found",
    )?;
    cluster.script("h1", &external("app_rows"))?;
    ensure_rows(&cluster, "other_reader", "h2", "monday")?;
    cluster.cli("h1", "stack rm --detach=false other")?;

    // The removal of a stack gives nothing up.
    let moved = json!({"db": on("manager", service("rows:/data"))});
    let moved = with_file(
        "stack deploy --detach=false --timeout 2s -c - app",
        &moved,
        &rows,
    );
    let remove_and_deploy_elsewhere = || -> Result<String> {
        cluster.cli("h1", "stack rm --detach=false app")?;
        ensure!(cluster.script("h1", &moved).is_err());
        cluster.wait_output(
            "h1",
            "service ps --no-trunc app_db",
            "its volumes are on h2",
        )
    };
    remove_and_deploy_elsewhere()?;
    let listing = "volume ls --all-nodes --format '{{.Name}} {{.Node}}'";
    assert_eq!(cluster.cli("h1", listing)?, "app_rows h2\n");
    cluster.script("h1", &deploy(json!({"db": db})))?;
    ensure_rows(&cluster, "app_db", "h2", "monday")?;

    let advice = remove_and_deploy_elsewhere()?;
    ensure!(
        advice.contains("`swarm volume move app_rows NODE --from h2`"),
        "{advice}"
    );
    cluster.cli("h1", "volume move app_rows h1 --from h2")?;
    ensure_rows(&cluster, "app_db", "h1", "monday")
}

#[test]
fn replicas_get_a_writable_volume_only_if_the_user_says_how() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let volumes =
        json!({"rows": {}, "apart": {}, "kv": {}, "slots": {"name": "slots-{{.Task.Slot}}"}});
    let deploy = |services: Value| with_file("deploy -c - app", &services, &volumes);
    let twice = |mut service: Value| {
        service["deploy"]["replicas"] = json!(2);
        service
    };
    let plain = deploy(json!({"web": twice(service("rows:/data"))}));
    cluster.script_fails("h1", &plain, "several replicas would write to app_rows")?;
    assert_eq!(cluster.cli("h1", "service ls -q")?, "");

    let mut apart = twice(service("apart:/data"));
    apart["deploy"]["placement"] = json!({"max_replicas_per_node": 1});
    let edited = json!({
        "web": twice(service(shared("rows", "/data"))),
        "viewer": twice(service("rows:/data:ro")),
        "apart": apart,
        "slots": twice(service("slots:/data")),
        "kv": service("kv:/data"),
    });
    cluster.script("h1", &deploy(edited))?;
    let run = |name: &str, slot: &str, script: &str| {
        cluster.sh("h1", &format!("app_{name}.{slot}"), script)
    };
    for name in ["web", "apart", "slots"] {
        for slot in ["1", "2"] {
            run(name, slot, &format!("echo -n {slot} >>/data/rows"))?;
        }
    }
    for (name, is_one_copy) in [
        ("web", true),
        ("viewer", true),
        ("apart", false),
        ("slots", false),
    ] {
        for slot in ["1", "2"] {
            let expected = if is_one_copy { "12" } else { slot };
            assert_eq!(
                run(name, slot, "cat /data/rows")?,
                expected,
                "{name}.{slot}"
            );
        }
    }

    // Scaling up and down again strands no write.
    add_row(&cluster, "app_kv", "0")?;
    for program in ["swarm", "docker"] {
        let scale = format!("{program} service scale -d app_kv=2");
        cluster.script_fails("h1", &scale, "several replicas would write to app_kv")?;
    }
    let mount = "src=app_kv,dst=/data,consistency=overlap";
    cluster.cli(
        "h1",
        &format!("service update -q --replicas 2 --mount-add {mount} app_kv"),
    )?;
    for slot in ["1", "2"] {
        run("kv", slot, &format!("echo {slot} >>/data/rows"))?;
    }
    cluster.cli("h1", "service scale app_kv=1")?;
    assert_eq!(
        in_task(&cluster, "app_kv", "cat /data/rows")?.1,
        "0\n1\n2\n"
    );
    Ok(())
}
