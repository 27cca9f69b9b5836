//! Backups in S3: the schedule, `backup ls` and `backup verify`, and the ways in which a bucket fails.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::s3::{self, ADMIN, APPEND_ONLY, S3};

use crate::pushed_images::write_archive;
use crate::support::Commands as _;

/// Returns a script that prints the paths of the backups of one kind, newest first.
fn paths(kind: &str, place: &str) -> String {
    format!("swarm backup ls --format json {place} | jq -r 'select(.Kind == \"{kind}\").ID'")
}

#[test]
fn a_schedule_keeps_the_state_volumes_and_images_in_a_bucket() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let server = S3::start(&cluster)?;
    let (admin, append) = (server.env(ADMIN), server.env(APPEND_ONLY));
    let schedule = "swarm backup --every 1h --volumes s3://backups/prod";
    let wrong = format!("{admin}; AWS_SECRET_ACCESS_KEY=wrong {schedule}");
    cluster.script_fails("h1", &wrong, "check the access key")?;
    cluster.script_fails("h1", schedule, "no credentials for S3")?;
    cluster.script("h1", "swarm backup | grep 'No backups are scheduled'")?;

    // A deployment prompts an early state, although the next regular one is an hour away.
    cluster.script("h1", &format!("{admin}; {schedule}"))?;
    cluster.wait_output("h1", "status", "Last backup: ")?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    cluster.cli("h1", &format!("image push {archive}"))?;
    let create =
        "--mount source=data,target=/data --constraint node.role==worker --init own:1 sleep 9999";
    cluster.create_service("h1", "db", 1, create)?;
    let (states, volumes) = (paths("state", ""), paths("volume", ""));
    cluster.wait_script("h1", &format!("{states} | grep -c early | grep -x 1"))?;
    cluster.wait_script("h1", &format!("{} | wc -l | grep -x 1", paths("image", "")))?;

    // The stored credentials serve a new schedule and the CLI, and are shown nowhere.
    let often = "swarm backup --every 2s --keep 1 --volumes s3://backups/prod";
    let typo = format!("SWARM_PASSPHRASE=sesam {schedule}-typo");
    let warns = |script: &str| {
        let output = cluster.script("h1", &format!("{script} 2>&1"))?;
        anyhow::Ok(output.contains("the passphrase differs"))
    };
    ensure!(warns(&typo)?);
    let newest = format!("{} | head -n 1", paths("state", "s3://backups/prod"));
    let former = cluster.script("h1", &newest)?;
    ensure!(warns(schedule)?);
    // A restore must not bring back the former schedule.
    cluster.wait_script("h1", &format!("{newest} | grep -v {former}"))?;
    ensure!(!warns(often)?);
    cluster.wait_output("h1", "status", "(oldest volume: ")?;
    for list in [&states, &volumes] {
        let first = cluster.script("h1", &format!("{list} | tail -n 1"))?;
        cluster.wait_script("h1", &format!("all=$({list}); ! echo $all | grep {first}"))?;
    }
    let shown = "swarm backup --format json; swarm events --since 1h; docker info; swarm status";
    let shown = cluster.script("h1", shown)? + &cluster.log("h1")?;
    ensure!(
        !shown.contains("admin-secret") && !shown.contains("[no-backup]"),
        "{shown}"
    );
    cluster.script("h1", "swarm cluster update --task-history-limit 3")?;

    cluster.script("h1", &format!("{append}; {often}"))?;
    cluster.wait_output("h1", "status", "[backups-not-pruned]")?;
    cluster.script("h1", "! swarm status | grep backup-failed")?;
    cluster.wait_script("h1", &format!("[ $({volumes} | wc -l) -ge 3 ]"))?;
    cluster.script("h1", &format!("{admin}; {often}"))?;
    cluster.wait_script("h1", &format!("[ $({states} | wc -l) = 1 ]"))?;
    cluster.script("h1", "swarm backup --off")?;

    // Neither command needs a daemon.
    let alone = format!("{admin}; export SWARM_SOCKET=/nonexistent");
    let verified = cluster.script(
        "h2",
        &format!("{alone}; swarm backup verify s3://backups/prod"),
    )?;
    for part in ["swarm-", "volumes/data/", "images/"] {
        ensure!(verified.contains(part), "{verified}");
    }

    // A cluster that is restored from the bucket prunes its own backups, and none of its origin's.
    let all = format!("{admin}; swarm backup ls -q s3://backups/prod");
    let origin = cluster.script("h1", &all)?;
    let newest = cluster.script(
        "h1",
        &format!(
            "{admin}; {} | head -n 1",
            paths("state", "s3://backups/prod")
        ),
    )?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("state").display().to_string();
    cluster.script(
        "h1",
        &format!("{} -o {file}", s3::curl(&format!("prod/{newest}"))),
    )?;
    cluster.script("h2", "swarm leave --force")?;
    cluster.script(
        "h1",
        &format!("swarm leave --force; swarm restore --forget-nodes {file}"),
    )?;
    let newer =
        |than: &str| cluster.wait_script("h1", &format!("{states} | head -n 1 | grep -v {than}"));
    // The first one may date from the second of the restore, and then counts as the origin's.
    let first = newer(&newer(&newest)?)?;
    cluster.wait_script(
        "h1",
        &format!("all=$({states}); ! echo $all | grep {first}"),
    )?;
    let after = cluster.script("h1", &all)?;
    ensure!(
        origin.lines().all(|path| after.contains(path)),
        "{origin}\n\n{after}"
    );
    Ok(())
}

#[test]
fn a_failed_upload_costs_no_earlier_backup_and_damage_is_named() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let server = S3::start(&cluster)?;
    let admin = server.env(ADMIN);
    let run = |script: &str| cluster.script("h1", &format!("{admin}; {script}"));
    let fails =
        |script: &str, text| cluster.script_fails("h1", &format!("{admin}; {script}"), text);
    let create = format!(
        "--mount source=data,target=/data --init {} sleep 9999",
        busybox()
    );
    let task = cluster
        .create_service("h1", "db", 1, &create)?
        .remove(0)
        .name;
    // Large enough for an upload in parts.
    cluster.sh("h1", &task, "head -c 24000000 /dev/urandom >/data/noise")?;
    cluster.wait_output("h1", "status", "1 volume in use has no backup")?;
    let back_up = "swarm volume backup data -o s3://backups/once";
    run(&format!("swarm backup s3://backups/once; {back_up}"))?;
    run("! swarm status | grep no-backup")?;
    let list = "swarm backup ls --format '{{.ID}} {{.Size}}' s3://backups/once";
    let before = run(list)?;
    ensure!(before.lines().count() == 2, "{before}");
    for command in ["backup ls", "backup verify", "volume restore --all"] {
        let mistyped = format!("swarm {command} s3://backups/onc");
        fails(&mistyped, "the bucket has nothing at that path")?;
    }

    fails(
        &format!("AWS_ACCESS_KEY_ID=nobody {back_up}"),
        "check the access key",
    )?;

    // The connections break after 8 MB. An upload that is given up stores nothing.
    let cut = "nft 'add table ip cut; add quota ip cut sent { over 8 mbytes; }
        add chain ip cut in { type filter hook input priority 0; }
        add rule ip cut in tcp dport 8333 quota name sent counter reject with tcp reset'";
    let is_cut = "nft list chain ip cut in | grep 'packets [1-9]'";
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let interrupted = |name: &str| {
        cluster.in_switch(cut)?;
        let command = format!("swarm volume backup data -o s3://backups/{name}");
        run(&format!(
            "({command} & echo $! >{dir}/pid; wait $! || echo $?; echo ended) >{dir}/{name} 2>&1 &"
        ))?;
        let what = "the upload is cut";
        wait_until(WAIT_TIMEOUT, what, || cluster.in_switch(is_cut).map(Some))
    };
    interrupted("once")?;
    run(&format!("kill $(cat {dir}/pid)"))?;
    cluster.wait_script("h1", &format!("grep -x 143 {dir}/once"))?;
    cluster.in_switch("nft delete table ip cut")?;
    ensure!(run(list)? == before);
    // One whose server returns continues.
    interrupted("again")?;
    cluster.in_switch("nft delete table ip cut")?;
    cluster.wait_script("h1", &format!("grep -x ended {dir}/again"))?;
    run("swarm backup verify s3://backups/again | grep 'age: OK'")?;

    server.set_quota(&cluster, true)?;
    fails(back_up, "free space")?;
    server.set_quota(&cluster, false)?;
    ensure!(run(list)? == before);
    let verify = "swarm backup verify s3://backups/once";
    run(verify)?;

    let path = run(&paths("volume", "s3://backups/once"))?;
    let object = s3::curl(&format!("once/{path}"));
    cluster.wait_script("h1", &format!(
        "cd {dir}; {object} -o file; printf damage | dd of=file bs=1 seek=20000000 conv=notrunc; {object} -T file"
    ))?;
    let report = run(&format!("{verify} 2>&1 || echo exit $?"))?;
    let named = |line: &str| line.contains(&path) && line.contains("damaged");
    ensure!(
        report.lines().any(named) && report.ends_with("exit 1"),
        "{report}"
    );
    ensure!(report.contains("manual.backup: OK"), "{report}");

    let state = run(&paths("state", "s3://backups/once"))?;
    run(&format!("{} -X DELETE", s3::curl(&format!("once/{state}"))))?;
    fails(verify, "the file is missing")
}

#[test]
fn a_schedule_trusts_a_self_signed_server_and_spares_manual_backups() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let server = S3::start(&cluster)?;
    let image = busybox();
    let create = format!("--mount source=data,target=/data --init {image} sleep 9999");
    cluster.create_service("h1", "db", 1, &create)?;
    let (admin, endpoint) = (server.env(ADMIN), s3::TLS_ENDPOINT);
    let schedule = format!(
        "{admin} AWS_ENDPOINT_URL={endpoint}; swarm backup --every 2s --keep 1 --volumes s3://backups"
    );
    cluster.script_fails("h1", &schedule, "AWS_CA_BUNDLE")?;
    let trusted = format!("export AWS_CA_BUNDLE={}", server.certificate().display());
    cluster.script("h1", &format!("{trusted}; {schedule}"))?;
    // Another CA is added to that of the schedule.
    let other = "AWS_CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt";
    let once = format!("{other} swarm backup --volumes s3://backups");
    let volumes = paths("volume", "");
    let saved = "sed -n 's|^Volume data .*\\(volumes/data/[^?]*age\\).*|\\1|p' | grep .";
    let manual = cluster.script("h1", &format!("{once} | {saved}"))?;
    let mut seen = cluster.script("h1", &format!("{volumes} | head -n 1"))?;
    for _ in 0..2 {
        seen = cluster.wait_script("h1", &format!("{volumes} | head -n 1 | grep -v {seen}"))?;
    }
    let kept = format!("[ $({volumes} | wc -l) = 2 ]; {volumes} | grep -F {manual}");
    cluster.wait_script("h1", &kept).map(drop)
}
