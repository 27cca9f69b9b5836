//! Standby volumes: rounds, promotions, and what happens when either node is lost.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

/// Appends each number to two volumes, the first one first.
const WRITER: &str = "n=$(tail -n 1 /a/rows); while sleep 0.05; do n=$((n + 1)); echo $n >>/a/rows; echo $n >>/b/rows; done";

/// Creates the service "db" on h2. Only the first of its volumes, "data", has a label.
fn create(cluster: &Cluster, command: &str) -> Result<()> {
    let script = format!(
        "swarm service create -q --name db --init --update-monitor 1ms --constraint node.hostname==h2 --constraint node.role==worker \
            --mount src=data,dst=/a,volume-label=swarm.standby=2s --mount src=wal,dst=/b {} sh -c '{command}'
        swarm service update -q --constraint-rm node.hostname==h2 db",
        busybox()
    );
    cluster.script("h1", &script).map(drop)
}

/// Waits until `host` has a standby of "data" from an instant after this call.
pub(crate) fn await_round(cluster: &Cluster, host: &str) -> Result<()> {
    let script = "swarm volume inspect --all-nodes -f '{{range .StandbyCopies}}{{.Node}} {{.Time}}\n{{end}}' data; swarm status || true";
    let since = jiff::Timestamp::now();
    wait_until(WAIT_TIMEOUT, &format!("{host} has a new standby"), || {
        let copies = cluster.script("h1", script)?;
        let mut times = copies
            .lines()
            .filter_map(|it| it.strip_prefix(host)?.trim().parse().ok());
        let new = times.find(|time: &jiff::Timestamp| *time > since);
        new.map(|_| Some(())).context(copies.clone())
    })
}

/// Cuts the power of `host`, and returns the output of its restore.
pub(crate) fn promote_from(cluster: &mut Cluster, host: &str) -> Result<String> {
    cluster.power_off(host)?;
    cluster.wait_script("h1", &format!("swarm node ls | grep '{host} *Down'"))?;
    cluster.script("h1", &format!("swarm node restore -y {host} 2>&1"))
}

/// Returns the number of bytes that `host` has sent to the network, and that its swarmd has read.
fn traffic(cluster: &Cluster, host: &str) -> Result<[u64; 2]> {
    let sent = cluster.script(host, "awk '/eth0:/ { print $10 }' /proc/net/dev")?;
    let io = fs::read_to_string(format!("/proc/{}/io", cluster.swarmd(host)?))?;
    let read = io.split_whitespace().nth(1).context("rchar")?;
    Ok([sent.parse()?, read.parse()?])
}

/// Returns by how many MiB `work` increases the [`traffic`] of `host`.
fn cost(cluster: &Cluster, host: &str, work: impl FnOnce() -> Result<()>) -> Result<[u64; 2]> {
    let before = traffic(cluster, host)?;
    work()?;
    let after = traffic(cluster, host)?;
    Ok([0, 1].map(|at| (after[at] - before[at]) >> 20))
}

#[test]
fn a_labelled_volume_has_a_standby_that_is_promoted_after_a_loss() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let flags = "--init --mount src=data,dst=/a,volume-label=swarm.standby=2s";
    cluster.cli("h1", "node update --availability pause h1")?;
    cluster.create_service("h1", "db", 1, &format!("{flags} {} sleep 9999", busybox()))?;
    cluster.cli("h1", "node update --availability active h1")?;
    cluster.sh("h1", "db.1", "echo monday >/a/row")?;
    await_round(&cluster, "h1")?;
    let listed = "swarm volume ls --all-nodes | grep -E '^data +h1 .* standby .* ago'";
    cluster.script("h1", listed)?;
    let output = promote_from(&mut cluster, "h2")?;
    ensure!(
        output.contains("Promote the standby of data on h1 from"),
        "{output}"
    );
    cluster.sh("h1", "db.1", "grep monday /a/row").map(drop)
}

#[test]
fn a_promotion_continues_from_one_instant_and_the_original_is_kept() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    for host in ["h2", "h3"] {
        cluster.add_disk(host, 256)?;
    }
    cluster.wait_ready_nodes("h1", 3)?;
    create(&cluster, WRITER)?;
    for (lost, heir) in [("h2", "h3"), ("h3", "h2")] {
        let row = cluster.wait_script("h1", "swarm exec db.1 tail -n 1 /b/rows | grep .")?;
        await_round(&cluster, heir)?;
        cluster.script(
            "h1",
            &format!(
                "swarm volume ls --all-nodes | grep -E '^wal +{heir} .* standby .* ago'
                swarm status | grep 'Standbys: 2 (oldest: .* on {heir} from'
                swarm whatif --down {lost} | grep 'swarm node restore {lost}. promotes the standby of .* on {heir}'"
            ),
        )?;
        let output = promote_from(&mut cluster, lost)?;
        ensure!(
            output.contains(&format!("Promote the standby of wal on {heir} from")),
            "{output}"
        );
        ensure!(output.contains("the changes since 20"), "{output}");
        // The instant may lie between the two writes of a number, which the second volume then lacks.
        let script = "swarm exec db.1 sh -c 'cat /b/rows >/tmp/b; head -n $(tail -n 1 /tmp/b) /a/rows | diff - /tmp/b | grep \"^[-+][0-9]\"; cat /tmp/b'";
        let rows = cluster.script("h1", script)?;
        let differences = Vec::from_iter(rows.lines().filter(|it| it.starts_with(['-', '+'])));
        ensure!(
            differences.len() <= 2 && !rows.contains('+'),
            "{differences:?}"
        );
        ensure!(
            rows.lines().any(|it| it == row),
            "row {row} is lost: {rows}"
        );

        cluster.power_on(lost)?;
        cluster.wait_output("h1", "status", &format!("{lost} has a diverged copy"))?;
        cluster.wait_script(
            "h1",
            "swarm status | tr -d '\\n' | grep 'volume adopt [a-z]* h. --from h.. and'",
        )?;
        cluster.wait_script(lost, "! swarm ps | grep db.1")?;
        let check = format!(
            "swarm volume prune -af; grep -x {row} /var/lib/swarm/volumes/wal/_data/rows || swarm volume ls | grep wal"
        );
        cluster.script(lost, &check)?;
    }
    // The second promotion needed the names of the first originals.
    cluster.script(
        "h2",
        "swarm volume prune -af; ls /var/lib/swarm/volumes/data.superseded-0/_data",
    )?;
    Ok(())
}

fn rounds_send_differences_and_a_move_continues_from_them(cluster: &Cluster) -> Result<()> {
    cluster.wait_ready_nodes("h1", 3)?;
    create(cluster, "sleep 9999")?;
    let write = |script: &str| cluster.sh("h1", "db.1", script).map(drop);
    let rounds = |count| (0..count).try_for_each(|_| await_round(cluster, "h3"));
    write("for n in 1 2; do head -c 12m /dev/urandom >/a/$n; done")?;
    rounds(3)?;
    let idle = cost(cluster, "h2", || rounds(1))?;
    ensure!(
        idle[0] == 0 && idle[1] < 6,
        "an idle round costs {idle:?} MiB"
    );
    let [sent, _] = cost(cluster, "h2", || {
        write("dd if=/dev/urandom of=/a/1 bs=1M seek=3 count=2 conv=notrunc; mv /a/2 /a/renamed")?;
        rounds(2)
    })?;
    ensure!((2..4).contains(&sent), "a change of 2 MiB costs {sent} MiB");

    let sums = || cluster.wait_script("h1", "swarm exec db.1 md5sum /a/1 /a/renamed");
    let before = sums()?;
    let [sent, _] = cost(cluster, "h2", || {
        cluster.cli("h1", "volume move -q data h3").map(drop)
    })?;
    ensure!(
        sent < 4 && sums()? == before,
        "the move has sent {sent} MiB"
    );
    await_round(cluster, "h2")?;
    cluster
        .wait_script("h3", "[ $(ls /var/lib/swarm/volumes/.standby) = index ]")
        .map(drop)
}

#[test]
fn on_ext4_rounds_send_differences() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    ["h2", "h3"]
        .iter()
        .try_for_each(|host| cluster.add_disk(host, 512))?;
    rounds_send_differences_and_a_move_continues_from_them(&cluster)
}

#[test]
fn on_xfs_rounds_send_differences() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    ["h2", "h3"]
        .iter()
        .try_for_each(|host| cluster.add_xfs_disk(host, 512))?;
    rounds_send_differences_and_a_move_continues_from_them(&cluster)
}

#[test]
fn volumes_on_different_file_systems_each_get_their_own_files() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.add_xfs_disk("h2", 512)?;
    cluster.wait_ready_nodes("h1", 3)?;
    create(&cluster, "sleep 9999")?;
    cluster.sh("h1", "db.1", "echo a >/a/data; echo b >/b/wal")?;
    await_round(&cluster, "h3")?;
    // Rounds take the volumes in the order of their IDs. Only the last one will need a copy
    // that is kept from round to round, since it gets a disk without reflinks.
    let last =
        "export LC_ALL=C; ls $(ls -d /var/lib/swarm/volumes/.standby/*/ | tail -n 1)inbox/_data";
    let last = cluster.script("h3", last)?;
    cluster.cli("h1", "service scale db=0")?;
    cluster.script(
        "h2",
        &format!(
            "cd /var/lib/swarm/volumes/{last}; mkfs.ext4 -q -d _data ../../disk 32M; mount -o loop ../../disk _data"
        ),
    )?;
    cluster.cli("h1", "service scale db=1")?;
    for round in 0..2 {
        cluster.sh(
            "h1",
            "db.1",
            &format!("echo a{round} >>/a/data; echo b{round} >>/b/wal"),
        )?;
        await_round(&cluster, "h3")?;
    }
    promote_from(&mut cluster, "h2")?;
    let files = cluster.sh("h1", "db.1", "find /a /b -type f | sort | xargs grep -H .")?;
    let expected = "/a/data:a /a/data:a0 /a/data:a1 /b/wal:b /b/wal:b0 /b/wal:b1";
    ensure!(files.split_whitespace().eq(expected.split(' ')), "{files}");
    Ok(())
}

#[test]
fn a_standby_goes_elsewhere_reports_a_full_disk_and_ends_with_its_label() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.add_disk("h2", 512)?;
    cluster.add_disk("h3", 128)?;
    cluster.wait_ready_nodes("h1", 3)?;
    let invalid = format!(
        "service create --mount src=data,dst=/a,volume-label=swarm.standby=60 {}",
        busybox()
    );
    cluster.cli_fails("h1", &invalid, "such as 1m")?;
    // The nodes reach each other only through the manager.
    cluster.cut("h2", "h3")?;
    create(&cluster, "echo first >/a/row; sleep 9999")?;
    await_round(&cluster, "h3")?;
    cluster.heal()?;

    cluster.sh("h1", "db.1", "head -c 125m /dev/zero >/a/large")?;
    cluster.wait_output("h1", "status", "not enough space on the target")?;
    cluster.script(
        "h3",
        "grep first /var/lib/swarm/volumes/.standby/*/mirror/_data/row",
    )?;
    cluster.sh("h1", "db.1", "rm /a/large")?;

    cluster.cli(
        "h1",
        "service update -q --constraint-rm node.role==worker db",
    )?;
    cluster.power_off("h3")?;
    await_round(&cluster, "h1")?;
    cluster.power_on("h3")?;
    let is_gone = "[ $(ls /var/lib/swarm/volumes/.standby) = index ]";
    cluster.wait_script("h3", is_gone)?;
    cluster.script("h1", "swarm node update --availability drain h1")?;
    await_round(&cluster, "h3")?;
    cluster.wait_script("h1", is_gone)?;
    cluster.script("h1", "swarm node update --availability active h1")?;

    // A node that leaves keeps its standby as a volume that users can see.
    cluster.script(
        "h3",
        "swarm leave; swarm volume prune -af; swarm volume ls | grep 'data (superseded'",
    )?;
    await_round(&cluster, "h1")?;
    cluster.cli("h1", "service update -q --mount-add src=data,dst=/a db")?;
    cluster.wait_script("h1", is_gone)?;
    cluster.wait_script("h1", "! swarm volume ls --all-nodes | grep standby")?;
    Ok(())
}

#[test]
fn a_standby_outlives_a_rollback_and_a_loss_of_its_volume_on_a_ready_node() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    create(&cluster, "sleep 9999")?;
    let dir = "cd /var/lib/swarm";
    cluster.script("h2", &format!("{dir}; cp -a volumes snapshot"))?;
    cluster.sh("h1", "db.1", "echo newer >/a/row")?;
    await_round(&cluster, "h3")?;
    await_round(&cluster, "h3")?;
    cluster.stop("h2")?;
    cluster.stop("h3")?;
    let roll_back = "rm volumes/data/_data/row; for name in data wal; do cp snapshot/$name/record volumes/$name; done";
    cluster.script("h2", &format!("{dir}; {roll_back}"))?;
    cluster.start("h2")?;
    // Backups give the volumes higher serial numbers than their standbys have.
    let back_up = "for name in data wal; do swarm volume backup $name -o /run/$name.backup; done";
    cluster.wait_script("h1", &format!("rm -f /run/*.backup; {back_up}"))?;
    cluster.start("h3")?;
    cluster.wait_output("h1", "status", "h3 has a diverged copy")?;
    cluster.script("h3", &format!("{dir}; grep newer volumes/data/_data/row"))?;

    cluster.wait_script("h1", "swarm exec db.1 sh -c 'echo latest >/a/row'")?;
    await_round(&cluster, "h3")?;
    cluster.script("h2", &format!("{dir}; mv volumes/data volumes/wal snapshot/data; swarm volume inspect data wal || true"))?;
    cluster.wait_script(
        "h1",
        "[ $(swarm volume ls --node h2 | grep -c missing) = 2 ]",
    )?;
    let output = cluster.script("h1", "swarm node restore -y h2 2>&1")?;
    ensure!(!output.contains("WARNING"), "{output}");
    cluster
        .wait_script("h3", "swarm exec db.1 grep latest /a/row")
        .map(drop)
}

#[test]
fn a_listing_shows_the_age_and_whatif_the_constraint_in_the_way() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let flags = "--init --constraint node.hostname==h1 --mount src=data,dst=/a,volume-label=swarm.standby=2s";
    cluster.create_service("h1", "db", 1, &format!("{flags} {} sleep 9999", busybox()))?;
    await_round(&cluster, "h2")?;
    let check = "swarm volume ls | grep ' data (standby on h2 from .* ago)'
        swarm volume ls -q | grep -x data
        swarm whatif --down h1 | grep 'which db can use once its constraints allow h2'
        swarm service update -q --constraint-rm node.hostname==h1 db
        swarm whatif --down h1 | grep 'standby of data on h2' | grep -v constraints";
    cluster.script("h1", check).map(drop)
}

#[test]
fn the_standbys_node_gets_the_image_when_the_registry_returns() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    cluster.script(
        "h3",
        "nft 'table ip away { chain out { type filter hook output priority 0; tcp dport 5000 reject with tcp reset; }; }'",
    )?;
    create(&cluster, "sleep 9999")?;
    wait_until(WAIT_TIMEOUT, "a pull has failed", || {
        let log = cluster.log("h3")?;
        Ok(log.contains("cannot pull the image").then_some(()))
    })?;
    cluster.script("h3", "nft delete table ip away")?;
    cluster
        .wait_script("h3", "docker image ls -aq | grep .")
        .map(drop)
}

#[test]
fn an_original_that_has_joined_again_gives_way_to_the_next_promotion() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    create(&cluster, "sleep 9999")?;
    cluster.sh("h1", "db.1", "echo original >/a/row; sync")?;
    await_round(&cluster, "h3")?;
    promote_from(&mut cluster, "h2")?;
    cluster.cli("h1", "node rm h2")?;
    cluster.power_on("h2")?;
    let join = cluster.script("h1", "swarm join-token worker | grep SWMTKN")?;
    cluster.wait_script("h2", &format!("swarm leave --force || true; {join}"))?;
    cluster.wait_script("h1", "swarm exec db.1 sh -c 'echo latest >/a/row'")?;
    await_round(&cluster, "h2")?;

    promote_from(&mut cluster, "h3")?;
    cluster.wait_script("h2", "swarm exec db.1 grep latest /a/row")?;
    let kept = "grep original /var/lib/swarm/volumes/data.superseded-*/_data/row";
    cluster.script("h2", kept).map(drop)
}

#[test]
fn a_restore_in_place_is_copied_at_once_and_a_move_is_no_rollback() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    let flags = "--init --constraint node.hostname==h1 --mount src=data,dst=/a,volume-label=swarm.standby=24h";
    cluster.create_service("h1", "db", 1, &format!("{flags} {} sleep 9999", busybox()))?;
    let find = "swarm volume ls | grep -Po 'standby on \\Kh.'";
    let standby = cluster.wait_script("h1", find)?;
    let expect_row = |row: &str| {
        let check = format!("grep {row} /var/lib/swarm/volumes/.standby/*/mirror/_data/row");
        cluster.wait_script(&standby, &check).map(drop)
    };
    let prepare = "swarm exec db.1 sh -c 'echo restored >/a/row'
        swarm volume backup data -o /run/data.backup
        swarm service update -q --replicas 0 --constraint-rm node.hostname==h1 db";
    cluster.script("h1", prepare)?;
    cluster.wait_script("h1", "swarm volume restore --replace data /run/data.backup")?;
    expect_row("restored")?;

    let other = if standby == "h2" { "h3" } else { "h2" };
    cluster.cli("h1", "service scale db=1")?;
    cluster.sh("h1", "db.1", "echo moved >/a/row")?;
    cluster.cli("h1", &format!("volume move -q data {other}"))?;
    expect_row("moved")?;
    cluster
        .script(&standby, "[ -z \"$(swarm volume ls -q)\" ]")
        .map(drop)
}
