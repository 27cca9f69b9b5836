//! Exit statuses are true, and no failure stays quiet.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

#[test]
fn every_command_fails_for_a_service_that_crashes_on_its_data() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    // A name of one letter is valid for a service, but not for a container.
    cluster.script("h1", "swarm node update --availability pause h2
        swarm service create -d --name c --mount src=rows,dst=/d --init --restart-delay 1s --update-monitor 30s \
            busybox sh -c '[ -e /d/used ] && sleep 1 && exit 3; touch /d/used; sleep 9999'")?;
    cluster.wait_script("h1", "swarm exec c ls /d/used")?;
    cluster.script(
        "h1",
        "swarm node update --availability active h2; swarm backup --volumes /run/backups",
    )?;
    for command in [
        "volume move rows h2",
        "node drain --move-volumes h2",
        "node update --availability active h2; swarm volume move rows h2",
    ] {
        cluster.script_fails("h1", &format!("swarm {command}"), "non-zero exit (3)")?;
    }
    cluster.wait_script(
        "h1",
        "swarm volume prune -f; ! swarm volume inspect rows | grep Mountpoint",
    )?;
    cluster.kill("h2")?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.script_fails(
        "h1",
        "swarm node restore -y h2 /run/backups",
        "non-zero exit (3)",
    )?;
    cluster.script_fails(
        "h1",
        "timeout 100 swarm service create --restart-delay 1s --update-monitor 30s busybox false",
        "non-zero exit (1)",
    )
}

fn deploy(database: &str, version: u8) -> String {
    let service = |program: &str, depends_on: &[&str]| -> Value {
        json!({
            "image": "busybox", "init": true, "command": ["sh", "-c", program], "depends_on": depends_on,
            "environment": {"VERSION": version}, "deploy": {"restart_policy": {"delay": "1s"}},
        })
    };
    let query = "wget -qO/dev/null db:3306/passwd";
    let mut migrating = service("sleep 9999", &["db"]);
    migrating["pre_start"] = json!([{"command": query}]);
    let worker = service(&format!("{query} && exec sleep 9999"), &["db"]);
    let file = json!({"services": {"db": service(database, &[]), "worker": worker, "migrating": migrating}});
    format!(
        "swarm stack deploy --detach=false --rollback-on-failure --timeout 5m -c - a <<'END'\n{file}\nEND"
    )
}

#[test]
fn a_stack_may_restart_until_its_database_listens() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let error = cluster
        .script("h1", &deploy("exit 7", 0))
        .err()
        .map(|it| format!("{it:#}"))
        .unwrap_or_default();
    let verdict = error
        .lines()
        .find(|it| it.contains("of a rolled back"))
        .unwrap_or_default();
    ensure!(
        verdict.contains("a_db") && !verdict.contains("timed out"),
        "{error}"
    );
    for version in [1, 2] {
        cluster.script(
            "h1",
            &deploy("sleep 8; exec httpd -f -p 3306 -h /etc", version),
        )?;
    }
    Ok(())
}

#[test]
fn the_steps_for_adding_and_removing_a_manager_work_in_a_script() -> Result<()> {
    let cluster = Cluster::up(3, 2)?;
    cluster.script(
        "h1",
        "swarm node promote h3; swarm node ls | grep -E 'h3.*(Reachable|Leader)'",
    )?;
    cluster.wait_script("h3", "swarm node ls")?;
    cluster.script("h1", "swarm node demote h1; swarm leave")?;
    cluster.cli("h3", "node demote h2")?;
    cluster.cli("h2", "leave")?;
    cluster.cli("h3", "node rm h1 h2")?;
    // The leader needs this long to record the node as Ready.
    cluster.slow_disk("h3", std::time::Duration::from_millis(300))?;
    let join = cluster.script("h3", "swarm join-token worker | grep SWMTKN")?;
    cluster.script("h2", &join)?;
    cluster
        .script("h3", "swarm node ls | grep 'h2 *Ready'")
        .map(drop)
}

#[test]
fn a_demotion_ends_a_promotion_that_is_under_way() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    // h2 can ask to join, but gets no log.
    cluster.script("h2", "nft 'add table ip closed; add chain ip closed input { type filter hook input priority 0; }; add rule ip closed input tcp dport 2377 drop'")?;
    cluster.script("h1", "swarm node promote h2 >/dev/null 2>&1 &")?;
    cluster.wait_script("h2", "[ -e /var/lib/swarm/raft/member ]")?;
    cluster.cli("h1", "node demote h2")?;
    cluster.wait_script("h2", "swarm node ls 2>&1 | grep 'Worker nodes'")?;
    let log = std::fs::read_to_string(swarm_lab::host_dir("h2").join("swarmd.log"))?;
    ensure!(!log.contains("no other manager has contacted"), "{log}");
    cluster.script("h2", "nft delete table ip closed")?;
    cluster.cli("h1", "node promote h2").map(drop)
}

#[test]
fn killed_processes_are_reported() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "service create --name app --limit-memory 32m --stop-grace-period 1s --update-monitor 1ms busybox sleep 9999")?;
    let since = || {
        cluster.script(
            "h1",
            "swarm inspect --type task -f '{{.Status.Timestamp}}' $(swarm service ps -q app)",
        )
    };
    let before = since()?;
    cluster.try_cli(
        "h1",
        "exec app dd if=/dev/zero of=/dev/null bs=500M count=1",
    )?;
    let reports = [
        "status",
        "service ps --no-trunc app",
        "events --since 1h --until 0s",
    ];
    for command in reports {
        cluster.wait_output("h1", command, "the kernel has killed a process")?;
    }
    let docker = "export DOCKER_HOST=unix:///run/swarm/docker.sock
        echo $(docker inspect -f '{{.State.OOMKilled}}' $(docker ps -q)) $(docker events --since 1h --until $(date +%s.%N) -f type=container -f event=oom --format '{{.Action}}')";
    assert_eq!(
        [cluster.script("h1", docker)?, since()?],
        ["true oom".to_owned(), before]
    );
    cluster.cli("h1", "service update --force app")?;
    for command in reports {
        cluster.wait_output("h1", command, "killed after its stop grace period of 1s")?;
    }
    Ok(())
}

#[test]
fn a_kill_for_memory_is_reported_for_a_job_that_succeeds() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let create = "service create --name job --mode replicated-job --limit-memory 32m busybox sh -c 'tail /dev/zero | cat'";
    cluster.cli("h1", create)?;
    for command in [
        "status",
        "service ps --no-trunc job",
        "events --since 1h --until 0s",
    ] {
        cluster.wait_output("h1", command, "the kernel has killed a process")?;
    }
    Ok(())
}

#[test]
fn a_forced_run_of_a_scheduled_job_is_awaited() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "service create --name job --mode replicated-job --schedule '0 0 29 2 *' --restart-condition none busybox sh -c 'sleep 2; exit 4'")?;
    cluster.cli_fails("h1", "service update --force job", "non-zero exit (4)")
}

#[test]
fn a_scale_that_another_command_overrides_fails() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli(
        "h1",
        "service create --name web --replicas 0 --constraint node.labels.none==x busybox sleep 9999",
    )?;
    let overridden = "{ until swarm service ps -q web | grep -q .; do sleep 0.1; done; swarm service scale -d web=0; } &
        swarm service scale web=2";
    cluster.script_fails("h1", overridden, "another command has scaled it to 0")?;
    cluster.cli("h1", "service scale web=1 web=0").map(drop)
}
