//! The PostgreSQL example, with its members on h1 to h3 and a client on h4.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{IMAGE_DIR, wait_until};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

const TESTS: &str = env!("CARGO_MANIFEST_DIR");
const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
const FAULTS: usize = 20;
/// The longest time between two acknowledged rows, in seconds, while two hosts are up.
const GAP_MAX: f64 = 45.0;
/// A former primary recovers and rewinds before it rejoins.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(240);

fn deploy(cluster: &mut Cluster) -> Result<()> {
    for host in HOSTS {
        cluster.add_disk(host, 4096)?;
    }
    cluster.wait_ready_nodes("h1", 4)?;
    cluster.script("h4", "mkdir -m 777 /run/ledger")?;
    let script = format!(
        "swarm image push --tag patroni:1 {IMAGE_DIR}/patroni/patroni.tar
        for name in pg_password pg_replication_password; do openssl rand -hex 16 | swarm secret create $name -; done
        swarm node update --availability pause h4
        swarm stack deploy --detach=false --timeout 8m -c {TESTS}/../deploy/postgresql/compose.yaml pg
        swarm node update --availability active h4
        swarm config create client {TESTS}/cases/patroni/client.py
        client() {{
            swarm service create --name $1 --constraint node.hostname==h4 --network pg_clients --config client \
                --secret source=pg_password,env=PGPASSWORD --mount type=bind,source=/run/ledger,target=/ledger \
                patroni:1 python3 /client $2
        }}
        client client write
        client visitor visit
        swarm node update --availability pause h4"
    );
    cluster.script("h1", &script).map(drop)
}

/// Waits until all tasks are ready and both standbys stream, and returns the primary's host.
fn wait_primary(cluster: &Cluster) -> Result<String> {
    let script = r#"swarm stack ps --no-trunc pg >&2
        starting=$(swarm service ps pg_member --format '{{.ID}} {{.CurrentState}}' | awk '$2 == "Starting" { print $1 }')
        for task in $starting; do swarm service logs --tail 60 $task >&2; done
        [ $(swarm stack ps pg | grep -c 'Running  *Running') = 8 ]
        members=$(swarm exec pg_member curl -fsS 127.0.0.1:8008/cluster); echo "$members" >&2
        slot=$(echo "$members" | jq -er '.members
            | select(map(.role + " " + .state) | sort == ["leader running", "quorum_standby streaming", "quorum_standby streaming"])
            | .[] | select(.role == "leader") | .name | ltrimstr("member")')
        swarm service ps pg_member --filter desired-state=running --format '{{.Name}} {{.Node}}' | sed -n "s/^pg_member.$slot //p""#;
    wait_until(REJOIN_TIMEOUT, "all members have joined", || {
        cluster.script("h1", script).map(Some)
    })
}

/// Waits for new rows, and checks that the database has every acknowledged one. Returns the longest
/// gap between rows, in seconds, after the first `checked` ones, and advances `checked`.
fn expect_all_rows(cluster: &Cluster, checked: &mut usize, after: &str) -> Result<f64> {
    let count = cluster.wait_script("h4", "wc -l </run/ledger/rows")?;
    // One acknowledgement may have been in transit.
    let has_grown = format!(
        "count=$(wc -l </run/ledger/rows); [ $count -gt $(({count} + 1)) ]; head -n $count /run/ledger/rows"
    );
    let ledger = wait_until(
        REJOIN_TIMEOUT,
        &format!("writes resume after {after}"),
        || cluster.script("h4", &has_grown).map(Some),
    )?;
    let stored = cluster.wait_script("h4", "swarm exec client python3 /client read")?;
    let stored = HashSet::<&str>::from_iter(stored.lines());
    let mut times = Vec::new();
    for line in ledger.lines() {
        let (row, time) = line.split_once(' ').context("a row without a time")?;
        ensure!(stored.contains(row), "row {row} is lost after {after}");
        times.push(time.parse::<f64>()?);
    }
    let new = &times[checked.saturating_sub(1)..];
    let gaps = new.windows(2).map(|pair| pair[1] - pair[0]);
    let gap = gaps.fold(0.0, f64::max);
    *checked = times.len();
    eprintln!("{checked} rows and a gap of {gap:.1} s after {after}");
    Ok(gap)
}

fn expect_short_gap(cluster: &Cluster, checked: &mut usize, after: &str) -> Result<()> {
    let gap = expect_all_rows(cluster, checked, after)?;
    ensure!(gap <= GAP_MAX, "no writes for {gap:.1} s after {after}");
    Ok(())
}

/// Waits until a new session reaches the primary and all earlier ones have ended, and checks that none has reached a standby.
fn expect_sessions(cluster: &Cluster, after: &str) -> Result<()> {
    let count: usize = cluster
        .wait_script("h4", "wc -l </run/ledger/begun")?
        .parse()?;
    let what = format!("each session has a result after {after}");
    let ended = wait_until(REJOIN_TIMEOUT, &what, || {
        let ended = cluster.script("h4", "cat /run/ledger/ended")?;
        let mut waiting: BTreeSet<usize> = (0..count).collect();
        let mut is_serving = false;
        for line in ended.lines() {
            let (number, result) = line.split_once(' ').context("a session without a result")?;
            let number = number.parse()?;
            waiting.remove(&number);
            is_serving |= number >= count && result == "primary";
        }
        ensure!(waiting.is_empty(), "the sessions {waiting:?} hang");
        Ok(is_serving.then_some(ended))
    })?;
    ensure!(
        !ended.contains("standby"),
        "a session has reached a standby after {after}"
    );
    Ok(())
}

/// Starts to replace the tasks of `services`.
fn start_update(cluster: &Cluster, services: &str) -> Result<()> {
    let start = format!("for name in {services}; do swarm service update -d --force $name; done");
    cluster.script("h1", &start).map(drop)
}

/// Waits for the updates of `services`, and checks that two members of each cluster stay up.
fn finish_update(cluster: &Cluster, services: &str) -> Result<()> {
    wait_until(2 * REJOIN_TIMEOUT, "the updates have completed", || {
        let tasks = "service ps pg_member pg_etcd --format '{{.Name}} {{.CurrentState}}'";
        let tasks = cluster.cli("h1", tasks)?;
        for service in ["pg_member", "pg_etcd"] {
            let is_running = |line: &&str| line.contains(service) && line.contains(" Running");
            let count = tasks.lines().filter(is_running).count();
            assert!(count >= 2, "the update has stopped two members:\n{tasks}");
        }
        let format = "--format '{{.UpdateStatus.State}}'";
        let states = cluster.cli("h1", &format!("service inspect {format} {services}"))?;
        ensure!(
            states.lines().all(|it| it == "completed"),
            "{states}\n{tasks}"
        );
        Ok(Some(()))
    })
}

#[test]
fn postgresql_loses_no_row_in_power_cuts_partitions_and_an_update() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    deploy(&mut cluster)?;
    let checked = &mut 0;
    let mut primary = wait_primary(&cluster)?;
    expect_short_gap(&cluster, checked, "the deployment")?;

    for fault in 0..FAULTS {
        if fault % 2 == 0 {
            cluster.power_off(&primary)?;
            expect_short_gap(&cluster, checked, &format!("a power cut of {primary}"))?;
            cluster.power_on(&primary)?;
        } else {
            // In every second partition, the client still reaches the former primary.
            let client = (fault % 4 == 1).then_some("h4");
            for other in HOSTS.into_iter().chain(client).filter(|it| *it != primary) {
                cluster.cut(&primary, other)?;
            }
            expect_short_gap(&cluster, checked, &format!("a partition of {primary}"))?;
            cluster.heal()?;
        }
        cluster.wait_ready_nodes("h1", 4)?;
        let next = wait_primary(&cluster)?;
        ensure!(next != primary, "the primary is still on {primary}");
        expect_sessions(&cluster, &format!("the return of {primary}"))?;
        primary = next;
    }

    // A new image replaces the tasks of all three services at the same time.
    start_update(&cluster, "pg_etcd pg_member pg_primary")?;
    finish_update(&cluster, "pg_etcd pg_member pg_primary")?;
    wait_primary(&cluster)?;
    expect_short_gap(&cluster, checked, "the update")?;

    // An update leaves the majority alone while a member is away, and resumes when it returns.
    cluster.power_off("h3")?;
    expect_short_gap(&cluster, checked, "a power cut of h3")?;
    start_update(&cluster, "pg_etcd pg_member")?;
    for service in ["pg_etcd", "pg_member"] {
        let message = format!("service inspect --format '{{{{.UpdateStatus.Message}}}}' {service}");
        cluster.wait_output("h1", &message, "stops no other member")?;
    }
    expect_short_gap(&cluster, checked, "an update without h3")?;
    cluster.power_on("h3")?;
    finish_update(&cluster, "pg_etcd pg_member")?;
    wait_primary(&cluster)?;
    expect_short_gap(&cluster, checked, "the resumed update")?;
    expect_sessions(&cluster, "the updates")?;

    for is_orderly in [false, true] {
        for host in HOSTS {
            if is_orderly {
                cluster.shut_down(host)?
            } else {
                cluster.power_off(host)?
            }
        }
        for host in HOSTS {
            cluster.power_on(host)?;
        }
        expect_all_rows(&cluster, checked, "a restart of all hosts")?;
        wait_primary(&cluster)?;
        let how = if is_orderly {
            "a shutdown"
        } else {
            "a power cut"
        };
        expect_sessions(&cluster, &format!("{how} of all hosts"))?;
    }
    Ok(())
}

#[test]
fn clients_without_timeouts_get_the_primary_or_an_error_in_handovers() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    deploy(&mut cluster)?;
    let former = wait_primary(&cluster)?;
    expect_sessions(&cluster, "the deployment")?;

    cluster.script("h1", "swarm exec pg_member patronictl switchover --force")?;
    let primary = wait_primary(&cluster)?;
    ensure!(primary != former, "the primary is still on {former}");
    expect_sessions(&cluster, "a switchover")?;

    cluster.script(&primary, "swarm stop $(swarm ps -qf name=pg_member)")?;
    let primary = wait_primary(&cluster)?;
    expect_sessions(&cluster, "a stop of the primary")?;

    // The proxies read each response whole. One that is stopped, as below, may leave a check unfinished.
    let logs = cluster.script("h1", "swarm service logs pg_member 2>&1")?;
    ensure!(!logs.contains("BrokenPipeError"), "{logs}");

    let mut standbys = ["h2", "h3"].into_iter().filter(|host| *host != primary);
    let standby = standbys.next().context("no standby")?;
    cluster.shut_down(standby)?;
    cluster.script("h1", "swarm service update --force pg_primary")?;
    cluster.power_on(standby)?;
    wait_primary(&cluster)?;
    expect_sessions(&cluster, "the return of a standby to new proxies")?;
    expect_all_rows(&cluster, &mut 0, "the handovers")?;
    Ok(())
}

#[test]
fn the_haproxy_of_each_debian_release_forwards_only_to_a_confirmed_primary() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    for release in ["bookworm", "trixie"] {
        let script = format!(
            "image=$(swarm load -i {IMAGE_DIR}/patroni/haproxy-{release}.tar | awk 'END {{ print $NF }}')
            swarm run --rm --pull never --network none -v {TESTS}/cases/patroni/proxy.py:/proxy.py:ro \
                -v $(realpath {TESTS}/../deploy/postgresql/haproxy.cfg):/haproxy.cfg:ro $image python3 /proxy.py /haproxy.cfg"
        );
        cluster.script("h1", &script)?;
    }
    Ok(())
}
