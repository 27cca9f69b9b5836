//! Injected faults: killed processes, paused hosts and cut links.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};
use swarm_tests::load::{Fetcher, Writer};

use crate::support::Commands as _;

#[test]
fn scaling_updating_and_draining_fail_no_request() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    // Only healthy tasks get requests.
    let args = format!(
        "--network net --replicas 4 --constraint node.hostname!=h3 \
         --health-cmd 'wget -qO /dev/null http://127.0.0.1/' --health-interval 100ms \
         --health-start-period 1m {}",
        nginx()
    );
    cluster.create_service("h1", "web", 4, &args)?;
    cluster.client("h1", "client", "h3", "net")?;
    let fetcher = Fetcher::start(&cluster, "h3", "client.1", "http://web")?;
    // The client's node learns of the change late: a task stopped at once would still get requests.
    cluster.pause("h3")?;
    cluster.cli("h1", "service scale --detach web=1")?;
    std::thread::sleep(Duration::from_secs(1));
    cluster.resume("h3")?;
    cluster.wait_running("h1", "web", 1)?;
    for replicas in [4, 1, 4] {
        cluster.cli("h1", &format!("service scale web={replicas}"))?;
        cluster.wait_running("h1", "web", replicas)?;
    }
    cluster.cli("h1", "service update --env-add A=1 web")?;
    cluster.wait_running("h1", "web", 4)?;
    cluster.cli("h1", "node update --availability drain h2")?;
    wait_until(WAIT_TIMEOUT, "all tasks run on h1", || {
        let tasks = cluster.wait_running("h1", "web", 4)?;
        Ok(tasks.iter().all(|task| task.node == "h1").then_some(()))
    })?;
    fetcher.finish(&cluster, "h3", 100)?;
    Ok(())
}

#[test]
fn killing_every_swarmd_in_turn_fails_no_request() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.create_service(
        "h1",
        "web",
        2,
        &format!(
            "--network net --replicas 2 --constraint node.hostname!=h3 {}",
            nginx()
        ),
    )?;
    cluster.client("h1", "client", "h3", "net")?;
    let before = cluster.wait_running("h1", "web", 2)?;
    let fetcher = Fetcher::start(&cluster, "h3", "client.1", "http://web")?;
    for (host, fetches) in [("h1", 10), ("h2", 40), ("h3", 70)] {
        fetcher.wait_for(fetches)?;
        cluster.kill(host)?;
        let until = Instant::now() + Duration::from_secs(5);
        cluster.start(host)?;
        cluster.wait_ready(WAIT_TIMEOUT)?;
        // This paces the faults; it does not wait for their effect.
        std::thread::sleep(until.saturating_duration_since(Instant::now()));
    }
    fetcher.finish(&cluster, "h3", 100)?;
    let after = cluster.wait_running("h1", "web", 2)?;
    ensure!(
        before == after,
        "the tasks are the same ones: {before:?} {after:?}"
    );
    Ok(())
}

#[test]
fn losing_the_leader_loses_no_acknowledged_write() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.create_service(
        "h1",
        "web",
        2,
        &format!("--network net --replicas 2 {}", nginx()),
    )?;
    cluster.client("h1", "client", "h3", "net")?;
    let leader = cluster.leader("h1")?;
    let other = ["h1", "h2", "h3"]
        .into_iter()
        .find(|host| *host != leader)
        .context("no other host")?;
    let fetcher = Fetcher::start(&cluster, "h3", "client.1", "http://web")?;

    let writer = Writer::start(&cluster, &[other]);
    writer.wait_for(10)?;
    let victim = cluster.swarmd(&leader)?;
    nix::sys::signal::kill(victim, nix::sys::signal::Signal::SIGKILL)?;
    writer.wait_for(20)?;
    let written = writer.stop()?;
    ensure!(
        written.gap < Duration::from_secs(2),
        "writes stalled for {:?}",
        written.gap
    );
    written.check(&cluster, other)?;
    fetcher.finish(&cluster, "h3", 10)?;
    cluster.start(&leader)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    Ok(())
}

#[test]
fn tasks_of_an_unreachable_node_are_rescheduled_and_stop_when_it_returns() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.create_service(
        "h1",
        "web",
        2,
        &format!(
            "--network net --replicas 2 --constraint node.hostname!=h1 {}",
            nginx()
        ),
    )?;
    let silent = Instant::now();
    cluster.pause("h2")?;
    wait_until(WAIT_TIMEOUT, "h2 is Down", || {
        Ok((cluster.status_of("h1", "h2")? == "Down").then_some(()))
    })?;
    let elapsed = silent.elapsed();
    ensure!(
        elapsed < Duration::from_secs(5),
        "a silent node was Down after {elapsed:?}"
    );
    let tasks = cluster.wait_running("h1", "web", 2)?;
    ensure!(tasks.iter().all(|task| task.node == "h3"), "{tasks:?}");
    cluster.resume("h2")?;
    wait_until(
        WAIT_TIMEOUT,
        "h2 is Ready again and has stopped what was replaced",
        || {
            let left = cluster.host_sh("h2", "ls /run/swarm/netns 2>/dev/null | wc -l")?;
            Ok((cluster.status_of("h1", "h2")? == "Ready" && left.trim() == "0").then_some(()))
        },
    )?;
    Ok(())
}

#[test]
fn a_manager_that_hangs_takes_no_agent_down_with_it() -> Result<()> {
    let cluster = Cluster::up(5, 3)?;
    // First the leader hangs, then the manager that holds a worker's session.
    for leader in [true, false] {
        let hung = if leader {
            cluster.leader("h1")?
        } else {
            manager_of(&cluster, "h4")?
        };
        let via = ["h1", "h2", "h3"].into_iter().find(|host| *host != hung);
        let via = via.context("there are three")?;
        cluster.pause(&hung)?;
        // The manager's own agent hangs with it.
        wait_until(WAIT_TIMEOUT, "the manager's node is Down", || {
            for worker in ["h4", "h5"] {
                let status = cluster.status_of(via, worker)?;
                ensure!(status == "Ready", "{worker} is {status}, {hung} hangs");
            }
            Ok((cluster.status_of(via, &hung)? == "Down").then_some(()))
        })?;
        wait_until(WAIT_TIMEOUT, "the workers have gone elsewhere", || {
            for worker in ["h4", "h5"] {
                let status = cluster.status_of(via, worker)?;
                ensure!(status == "Ready", "{worker} is {status}, {hung} hangs");
                if manager_of(&cluster, worker)? == hung {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })?;
        cluster.resume(&hung)?;
        wait_until(WAIT_TIMEOUT, "the manager's node is Ready again", || {
            Ok((cluster.status_of(via, &hung)? == "Ready").then_some(()))
        })?;
    }
    Ok(())
}

/// Returns the manager with which `host` registered last.
fn manager_of(cluster: &Cluster, host: &str) -> Result<String> {
    let log = cluster.log(host)?;
    let line = log.lines().rfind(|line| line.contains("registered"));
    let line = line.context("it has registered")?;
    let mut managers = cluster.hosts().into_iter().take(cluster.managers());
    let at = |name: &String| {
        cluster
            .addr(name)
            .is_ok_and(|addr| line.contains(&format!("{addr}:")))
    };
    managers
        .find(at)
        .with_context(|| format!("no manager in {line}"))
}

#[test]
fn partitioned_minority_serves_nothing_and_catches_up() -> Result<()> {
    let cluster = Cluster::up(3, 3)?;
    let leader = cluster.leader("h1")?;
    let others: Vec<&str> = ["h1", "h2", "h3"]
        .into_iter()
        .filter(|host| *host != leader)
        .collect();
    for other in &others {
        cluster.cut(&leader, other)?;
    }
    // The majority keeps working.
    wait_until(WAIT_TIMEOUT, "the majority writes", || {
        Ok(cluster
            .cli(others[0], "network create --driver overlay after-cut")
            .is_ok()
            .then_some(()))
    })?;
    // The minority serves no stale reads.
    let stale = cluster.run(&leader, &["timeout", "15", "swarm", "network", "ls"])?;
    ensure!(
        !stale.status.success(),
        "a manager without quorum answered: {}",
        String::from_utf8_lossy(&stale.stdout)
    );
    cluster.heal()?;
    wait_until(WAIT_TIMEOUT, "the old leader has caught up", || {
        Ok(cluster
            .cli(&leader, "network ls")?
            .contains("after-cut")
            .then_some(()))
    })?;
    cluster.wait_ready(WAIT_TIMEOUT)
}

/// Returns the manager that holds the session of `worker`.
fn session_manager(cluster: &Cluster, worker: &str, managers: &[&str]) -> Result<Option<String>> {
    let script = "ss -Htn state established '( dport = :2377 )' | awk '{print $4}'";
    let peers = cluster.host_sh(worker, script)?;
    for manager in managers {
        let addr = cluster.host_sh(manager, "hostname -I | awk '{print $1}'")?;
        if peers
            .lines()
            .any(|peer| peer == format!("{}:2377", addr.trim()))
        {
            return Ok(Some((*manager).to_owned()));
        }
    }
    Ok(None)
}

#[test]
fn shortening_the_heartbeat_period_marks_no_node_down() -> Result<()> {
    let mut cluster = Cluster::up(3, 2)?;
    cluster.host_sh("h1", "swarm cluster update --dispatcher-heartbeat 60s")?;
    // The nodes register with the long period.
    for host in ["h2", "h3"] {
        cluster.stop(host)?;
        cluster.start(host)?;
    }
    let global = format!("--mode=global {} sleep 1000000", busybox());
    cluster.create_service("h1", "everywhere", 3, &global)?;
    cluster.host_sh("h1", "swarm cluster update --dispatcher-heartbeat 1s")?;
    // The new period is in effect once a paused node is Down.
    cluster.pause("h3")?;
    let down = wait_until(WAIT_TIMEOUT, "a node is Down", || {
        let nodes = cluster.host_sh("h1", "swarm node ls --format {{.Hostname}}={{.Status}}")?;
        Ok(nodes.contains("h3=Down").then_some(nodes))
    });
    cluster.resume("h3")?;
    let down = down?;
    ensure!(down.matches("=Ready").count() == 2, "{down}");
    let tasks = cluster.host_sh(
        "h1",
        "swarm service ps everywhere --format {{.Node}}={{.DesiredState}}",
    )?;
    let elsewhere = tasks.lines().filter(|task| !task.starts_with("h3"));
    let elsewhere: Vec<&str> = elsewhere.collect();
    let all_kept = elsewhere.len() == 2 && elsewhere.iter().all(|task| task.ends_with("=Running"));
    ensure!(all_kept, "{tasks}");
    Ok(())
}

#[test]
fn agents_whose_managers_are_lost_keep_their_tasks() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    let managers = ["h1", "h2", "h3"];
    let on_worker = format!("--constraint node.hostname==h4 {} sleep 1000000", busybox());
    let ids = |cluster: &Cluster, via: &str| -> Result<Vec<String>> {
        let tasks = cluster.wait_running(via, "held", 1)?;
        Ok(tasks.into_iter().map(|task| task.id).collect())
    };
    cluster.create_service("h1", "held", 1, &on_worker)?;
    let before = ids(&cluster, "h1")?;

    // The agent's manager is cut off from the other two managers, but not from the agent.
    let cut = session_manager(&cluster, "h4", &managers)?.context("h4 has no session")?;
    let others: Vec<&str> = managers.into_iter().filter(|host| *host != cut).collect();
    for other in &others {
        cluster.cut(&cut, other)?;
    }
    let status = |host: &str| cluster.status_of(others[0], host);
    wait_until(WAIT_TIMEOUT, "the manager that is cut off is Down", || {
        Ok((status(&cut)? == "Down").then_some(()))
    })?;
    wait_until(
        WAIT_TIMEOUT,
        "h4 has a session with another manager",
        || {
            let now = session_manager(&cluster, "h4", &others)?;
            Ok(now.is_some().then_some(()))
        },
    )?;
    ensure!(status("h4")? == "Ready", "h4 is not Ready");
    ensure!(
        ids(&cluster, others[0])? == before,
        "the task on h4 was replaced"
    );
    cluster.heal()?;
    cluster.wait_ready(WAIT_TIMEOUT)?;

    // All managers are down for long enough that the agent's backoff grows.
    let attempts = |cluster: &Cluster| -> Result<usize> {
        Ok(cluster.log("h4")?.matches("no session").count())
    };
    let until = attempts(&cluster)? + 18;
    for manager in managers {
        cluster.kill(manager)?;
    }
    wait_until(
        WAIT_TIMEOUT,
        "h4 has tried all managers again and again",
        || Ok((attempts(&cluster)? >= until).then_some(())),
    )?;
    for manager in managers {
        cluster.start(manager)?;
    }
    wait_until(WAIT_TIMEOUT, "h4 has a session again", || {
        let now = session_manager(&cluster, "h4", &managers)?;
        Ok(now.is_some().then_some(()))
    })?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    ensure!(
        ids(&cluster, "h1")? == before,
        "the task on h4 was replaced"
    );
    Ok(())
}
