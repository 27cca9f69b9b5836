//! Measures moves of volumes: a busy PostgreSQL, the copy speed against rsync, and memory.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{REGISTRY, host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Background, Bench, resident_megabytes};

/// The two workers between which the volumes move.
const ENDS: [&str; 2] = ["h2", "h3"];
const VOLUMES: &str = "/var/lib/swarm/volumes";
/// Rows of 1 KiB that fill a gigabyte.
const ROWS: u64 = 920_000;
const FILES: u64 = 1_000_000;

/// Commits numbered rows as fast as it can, each with an update of a random old row, and logs the
/// numbers that the server has acknowledged. A second client opens a connection for each commit.
const WRITER: &str = r#"export PGPASSWORD=secret PGCONNECT_TIMEOUT=2; echo 0 >/tmp/acknowledged
while :; do psql -h db -U postgres -qc "insert into visits default values" 2>/dev/null; sleep 0.05; done &
while :; do
  awk -v n=$(tail -n 1 /tmp/acknowledged) -v rows=$ROWS 'BEGIN { srand(n); while (1) printf "with old as (update big set n = n + 1 where id = %d) insert into log values (%d) on conflict (n) do update set n = log.n returning n;\n", rand() * rows, ++n }' |
    psql -h db -U postgres -qAt -v ON_ERROR_STOP=1 >>/tmp/acknowledged 2>/dev/null
  sleep 0.05
done"#;

/// Runs the benchmark.
///
/// # Errors
/// Fails if a move fails, or loses a row or a file.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut section = Section::with_percentiles("Moving volumes");
    let cluster = Cluster::up(3, 1)?;
    let mut host = start_database(&cluster)?;
    host = move_database(&cluster, host, bench.rounds, &mut section)?;
    cluster.host_sh("h1", "swarm service rm db writer")?;
    compare_with_rsync(&cluster, host, bench.rounds, &mut section)?;
    add_peak_memory(&cluster, "peak memory of swarmd, MB", &mut section)?;
    move_many_files(&cluster, &mut section)?;
    section.note(
        "PostgreSQL with 1 GB and a client that commits without pause. The copy is of the stopped database: \
         the whole `swarm volume move`, with TLS, verification and sync, against `rsync -a` to an rsync daemon, with none of them.",
    );
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

fn other(host: &str) -> &'static str {
    ENDS[usize::from(host == ENDS[0])]
}

fn query(cluster: &Cluster, sql: &str) -> Result<String> {
    let script = format!("PGPASSWORD=secret psql -h db -U postgres -qAt -c \"{sql}\"");
    Ok(cluster.sh("h1", "writer.1", &script)?.trim().to_owned())
}

/// Starts the database and its writer, and returns the database's host.
fn start_database(cluster: &Cluster) -> Result<&'static str> {
    let image = format!("{REGISTRY}/postgres");
    cluster.host_sh(
        "h1",
        &format!(
            "set -e; printf secret | swarm secret create password -; swarm network create -d overlay net
            swarm service create -q --name db --network net --constraint node.role==worker \
                --secret password -e POSTGRES_PASSWORD_FILE=/run/secrets/password \
                --mount source=pgdata,target=/var/lib/postgresql {image}"
        ),
    )?;
    let rows = format!("--env=ROWS={ROWS}");
    let flags = [
        "--network=net",
        "--constraint=node.hostname==h1",
        "--init",
        &rows,
    ];
    cluster.service(
        "h1",
        "writer",
        1,
        &[&flags[..], &[&image, "sh", "-c", WRITER]].concat(),
    )?;
    wait_until(WAIT_TIMEOUT, "the database responds", || {
        query(cluster, "alter system set max_wal_size = '64MB'").map(Some)
    })?;
    query(cluster, "select pg_reload_conf()")?;
    query(
        cluster,
        &format!(
            "create table big as select id, 0 as n, repeat(md5(id::text), 32) as text from generate_series(1, {ROWS}) id;
            alter table big add primary key (id);
            create table visits (at timestamptz default clock_timestamp());
            create table log (n int primary key, at timestamptz default clock_timestamp())"
        ),
    )?;
    let task = cluster.wait_running("h1", "db", 1)?.remove(0);
    Ok(other(other(&task.node)))
}

/// Waits for the writer to commit more rows, and returns the number of the last one.
fn wait_for_commits(cluster: &Cluster) -> Result<u64> {
    let last = || -> Result<u64> {
        Ok(cluster
            .sh("h1", "writer.1", "tail -n 1 /tmp/acknowledged")?
            .trim()
            .parse()?)
    };
    let before = last()?;
    wait_until(WAIT_TIMEOUT, "the writer commits", || {
        Ok(Some(last()?).filter(|now| *now > before + 1000))
    })
}

/// Moves the running database back and forth, and returns its last host.
fn move_database(
    cluster: &Cluster,
    mut host: &'static str,
    rounds: usize,
    section: &mut Section,
) -> Result<&'static str> {
    let [mut whole, mut outage, mut beyond] = std::array::from_fn(|_| Samples::default());
    for _ in 0..rounds {
        let first = wait_for_commits(cluster)?;
        whole.push(move_volume(cluster, "pgdata", host)?);
        host = other(host);
        let last = wait_for_commits(cluster)?;
        let found = query(
            cluster,
            &format!("select count(*) from log where n <= {last}"),
        )?;
        ensure!(
            found == last.to_string(),
            "{found} of {last} committed rows are left"
        );
        let since = format!("(select at from log where n = {first})");
        let gaps =
            format!("select at - lag(at) over (order by at) as gap from visits where at > {since}");
        let gap: f64 = query(
            cluster,
            &format!("select extract(epoch from max(gap)) from ({gaps}) gaps"),
        )?
        .parse()?;
        outage.push(gap);
        beyond.push(gap - own_stop_and_start(cluster)?);
    }
    section.add_samples("busy database: whole move, s", &whole, None);
    section.add_samples(
        "busy database: downtime for new connections, s",
        &outage,
        None,
    );
    let goal = Some(Goal::AtMost(3.0));
    section.add_samples(
        "busy database: the same without its own stop and start, s",
        &beyond,
        goal,
    );
    Ok(host)
}

/// Returns the seconds that PostgreSQL's last shutdown and last start took, according to its log.
fn own_stop_and_start(cluster: &Cluster) -> Result<f64> {
    let log = cluster.host_sh("h1", "swarm service logs --raw db 2>&1")?;
    let time_of = |text: &str| -> Result<f64> {
        let line = log.lines().filter(|line| line.contains(text)).max();
        let time = line
            .and_then(|line| line.split_once(" ["))
            .context(text.to_owned())?
            .0;
        Ok(cluster
            .host_sh("h1", &format!("date +%s.%N -d '{time}'"))?
            .trim()
            .parse()?)
    };
    let stop = time_of("system is shut down")? - time_of("fast shutdown request")?;
    Ok(stop + time_of("ready to accept connections")? - time_of("starting PostgreSQL")?)
}

/// Moves a volume away from `host`, prunes the old copy, and returns the seconds that the move took.
fn move_volume(cluster: &Cluster, name: &str, host: &str) -> Result<f64> {
    cluster.host_sh(host, "sync")?;
    let begin = Instant::now();
    cluster.swarm("h1", &["volume", "move", "--quiet", name, other(host)])?;
    let took = begin.elapsed().as_secs_f64();
    wait_until(WAIT_TIMEOUT, "the old copy is pruned", || {
        let script = format!("swarm volume prune --force && [ ! -e {VOLUMES}/{name} ]");
        cluster.host_sh(host, &script).map(Some)
    })?;
    Ok(took)
}

fn compare_with_rsync(
    cluster: &Cluster,
    mut host: &'static str,
    rounds: usize,
    section: &mut Section,
) -> Result<()> {
    let mut daemons = Vec::new();
    for end in ENDS {
        let config = host_dir(end).join("rsyncd.conf");
        fs::write(
            &config,
            "[lib]\npath = /var/lib/swarm\nread only = no\nuid = 0\ngid = 0\n",
        )?;
        let mut daemon = cluster.command(end, "rsync")?;
        daemon
            .args(["--daemon", "--no-detach", "--config"])
            .arg(config);
        daemons.push(Background(
            daemon.stdin(std::process::Stdio::null()).spawn()?,
        ));
        wait_until(WAIT_TIMEOUT, "rsync listens, and no task runs", || {
            let script = "rsync rsync://127.0.0.1/lib && [ -z \"$(swarm ps -q)\" ]";
            cluster.host_sh(end, script).map(Some)
        })?;
    }
    let [mut ours, mut theirs, mut ratio] = std::array::from_fn(|_| Samples::default());
    for _ in 0..rounds {
        cluster.host_sh(host, "sync")?;
        let target = cluster.addr(other(host))?;
        let begin = Instant::now();
        let copy = format!("rsync -a {VOLUMES}/pgdata/_data/ rsync://{target}/lib/rsync/");
        cluster.host_sh(host, &copy)?;
        let rsync = begin.elapsed().as_secs_f64();
        cluster.host_sh(other(host), "rm -r /var/lib/swarm/rsync")?;
        let moved = move_volume(cluster, "pgdata", host)?;
        host = other(host);
        ours.push(moved);
        theirs.push(rsync);
        ratio.push(rsync / moved);
    }
    section.add_samples("copy: swarm volume move, s", &ours, None);
    section.add_samples("copy: rsync -a, s", &theirs, None);
    section.add_samples(
        "copy: speed relative to rsync",
        &ratio,
        Some(Goal::AtLeast(0.8)),
    );
    Ok(())
}

fn move_many_files(cluster: &Cluster, section: &mut Section) -> Result<()> {
    let (host, data) = (ENDS[0], format!("{VOLUMES}/many/_data"));
    let fill = format!(
        "swarm volume create many && cd {data} && seq -f file-%07.0f {FILES} | xargs touch"
    );
    cluster.host_sh(host, &fill)?;
    let mut took = Samples::default();
    took.push(move_volume(cluster, "many", host)?);
    let count = cluster.host_sh(other(host), &format!("find {data} -type f | wc -l"))?;
    ensure!(
        count.trim() == FILES.to_string(),
        "{count} files have arrived"
    );
    section.add_samples(
        "a million files in one directory: whole move, s",
        &took,
        None,
    );
    add_peak_memory(
        cluster,
        "a million files: peak memory of swarmd, MB",
        section,
    )
}

/// Adds the highest resident size that swarmd has had so far on either end.
fn add_peak_memory(cluster: &Cluster, row: &str, section: &mut Section) -> Result<()> {
    let mut peak: f64 = 0.0;
    for host in ENDS {
        peak = peak.max(resident_megabytes(
            cluster.swarmd(host)?.as_raw(),
            "VmHWM:",
        )?);
    }
    let mut samples = Samples::default();
    samples.push(peak);
    section.add_samples(row, &samples, Some(Goal::AtMost(100.0)));
    Ok(())
}
