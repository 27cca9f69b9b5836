//! Measures the standby of a busy PostgreSQL: the pause, the traffic, memory, and a promotion.

use std::fs::{self, File};
use std::io::{BufReader, Read as _};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{REGISTRY, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use super::backups::{IS_BALANCED, MEGABYTES_PER_SCALE};
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Bench, resident_megabytes};

const MEGABYTE: f64 = 1e6;
/// The size of PostgreSQL's pages.
const PAGE: usize = 8192;
/// On h3: the tree that has just received a round, and a clone of that of the round before.
const INBOX: &str = "volumes/.standby/*/inbox/_data";
const EARLIER: &str = "earlier";

/// Runs the benchmark.
///
/// # Errors
/// Fails if a promoted database is damaged, or lacks a row from before the last round.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let small = bench.database_megabytes / 4;
    for (kind, megabytes) in [("xfs", small), ("ext4", small), ("xfs", small * 10)] {
        let mut conditions = Conditions::default();
        conditions.sample()?;
        let mut section =
            Section::with_percentiles(&format!("A standby of {megabytes} MB on {kind}"));
        let mut add = |name: &str, goal: Option<f64>, values: &[f64]| {
            let mut samples = Samples::default();
            values.iter().for_each(|it| samples.push(*it));
            let name = format!("{kind}, {megabytes} MB: {name}");
            section.add_samples(&name, &samples, goal.map(Goal::AtMost));
        };
        let mut site = Site::start(kind, megabytes)?;
        let resident = site.memory("VmRSS:")?;
        let [first, idle] = site.first_rounds()?;
        add("first round, s", None, &[first]);
        add(
            "read by both nodes in a round without changes, MB",
            None,
            &[idle],
        );
        let rounds = site.busy_rounds(bench.rounds)?;
        let column = |at: usize| Vec::from_iter(rounds.iter().map(|it| it[at]));
        add(
            "longest wait between two commits, s",
            (kind == "xfs").then_some(1.0),
            &column(0),
        );
        add("duration of a round, s", None, &column(1));
        add("sent in a round, MB", None, &column(2));
        add(
            "sent, relative to the changed pages and WAL",
            Some(2.0),
            &column(3),
        );
        let peak = site.memory("VmHWM:")?;
        add(
            "growth of swarmd, MB",
            Some(64.0),
            &[peak[0] - resident[0], peak[1] - resident[1]],
        );
        add(
            "`node restore` → the task RUNNING, s",
            Some(5.0),
            &[site.promote()?],
        );
        section.note(
            "PostgreSQL on a loop device, under pgbench at 200 transactions a second, with an interval of 1 minute. \
             After a power cut, the promoted database has had every row from before the last round, and has passed \
             `pg_amcheck --heapallindexed`.",
        );
        conditions.sample()?;
        section.set_conditions(conditions);
        report.add(section);
    }
    Ok(())
}

/// The service "db" on h2, whose standby is on h3.
struct Site(Cluster);

impl Site {
    fn start(kind: &str, megabytes: u64) -> Result<Self> {
        let mut cluster = Cluster::up(3, 1)?;
        for host in ["h2", "h3"] {
            match kind {
                "xfs" => cluster.add_xfs_disk(host, 3 * megabytes + 4000)?,
                _ => cluster.add_disk(host, 4 * megabytes + 4000)?,
            }
        }
        cluster.wait_ready(WAIT_TIMEOUT)?;
        let (site, scale) = (Self(cluster), megabytes.div_ceil(MEGABYTES_PER_SCALE));
        site.script(&format!(
            "swarm service create -q --name db --constraint node.role==worker --constraint node.hostname==h2 --stop-grace-period 5m \
                -e PGHOST=/tmp -e PGUSER=postgres -e POSTGRES_PASSWORD_FILE=/etc/hostname --update-monitor 1ms \
                --mount src=pgdata,dst=/var/lib/postgresql {REGISTRY}/postgres"
        ))?;
        site.await_database()?;
        site.query("alter system set max_wal_size = '256MB'")?;
        // The image lacks LLVM, which queries of a large table would load.
        site.query("alter system set jit = off")?;
        site.query("select pg_reload_conf()")?;
        site.script(&format!(
            "swarm exec db pgbench --initialize --init-steps dtGvp --quiet --scale {scale}; swarm service scale db=0"
        ))?;
        Ok(site)
    }

    fn script(&self, script: &str) -> Result<String> {
        Ok(self
            .0
            .host_sh("h1", &format!("set -e; {script}"))?
            .trim()
            .to_owned())
    }

    fn query(&self, sql: &str) -> Result<String> {
        self.script(&format!("swarm exec db psql -qAt -c \"{sql}\""))
    }

    fn await_database(&self) -> Result<()> {
        wait_until(WAIT_TIMEOUT * 5, "the database responds", || {
            self.query("select 1").map(|_| Some(()))
        })
    }

    fn set_interval(&self, interval: &str, flags: &str) -> Result<()> {
        let mount =
            format!("src=pgdata,dst=/var/lib/postgresql,volume-label=swarm.standby={interval}");
        self.script(&format!(
            "swarm service update -q --mount-add {mount} {flags} db"
        ))
        .map(drop)
    }

    /// Returns a value of both workers' swarmd, in MB.
    fn memory(&self, key: &str) -> Result<[f64; 2]> {
        let of = |host| resident_megabytes(self.0.swarmd(host)?.as_raw(), key);
        Ok([of("h2")?, of("h3")?])
    }

    /// Waits for the end of a round, and returns its instant.
    fn await_round(&self) -> Result<jiff::Timestamp> {
        let script =
            "swarm volume inspect --node h2 -f '{{range .StandbyCopies}}{{.Time}}{{end}}' pgdata";
        let before = self.script(script)?;
        wait_until(WAIT_TIMEOUT * 10, "a round ends", || {
            let now = self.script(script)?;
            ensure!(now != before, "{}", self.script("swarm status || true")?);
            Ok(Some(now.parse()?))
        })
    }

    /// Returns the seconds of the first round, and the MB that one without changes reads.
    fn first_rounds(&self) -> Result<[f64; 2]> {
        let read = || -> Result<f64> {
            let mut bytes = 0.0;
            for host in ["h2", "h3"] {
                let io = fs::read_to_string(format!("/proc/{}/io", self.0.swarmd(host)?))?;
                bytes += io
                    .split_whitespace()
                    .nth(1)
                    .context("rchar")?
                    .parse::<f64>()?;
            }
            Ok(bytes / MEGABYTE)
        };
        let begin = Instant::now();
        self.set_interval("2s", "--constraint-rm node.hostname==h2")?;
        self.await_round()?;
        let first = begin.elapsed().as_secs_f64();
        self.await_round()?;
        let before = read()?;
        self.await_round()?;
        Ok([first, read()? - before])
    }

    /// Returns for each round the longest pause, its duration, the MB sent, and their ratio to the changes.
    fn busy_rounds(&self, count: usize) -> Result<Vec<[f64; 4]>> {
        self.set_interval("1m", "--replicas 1")?;
        self.await_database()?;
        self.script("swarm exec db sh -c 'setsid pgbench --no-vacuum --client 2 --rate 200 --time 1000000 </dev/null >/dev/null 2>&1 &'")?;
        // The bytes that h2 has sent, and those of its WAL.
        let counters = || -> Result<[f64; 2]> {
            let sent = self
                .0
                .host_sh("h2", "awk '/eth0:/ { print $10 }' /proc/net/dev")?;
            let wal = self.query("select pg_current_wal_lsn() - '0/0'")?;
            Ok([sent.trim().parse()?, wal.parse()?])
        };
        let rotate =
            format!("cd /var/lib/swarm; rm -rf {EARLIER}; cp -a --reflink=auto {INBOX} {EARLIER}");
        let (mut since, mut rounds) = (self.await_round()?, Vec::new());
        let mut before = counters()?;
        for _ in 0..count {
            self.0.host_sh("h3", &rotate)?;
            let instant = self.await_round()?;
            let took = jiff::Timestamp::now().duration_since(instant).as_secs_f64();
            let (after, disk) = (counters()?, self.0.data_dir("h3")?);
            let inbox = self
                .0
                .host_sh("h3", &format!("cd /var/lib/swarm; echo {INBOX}"))?;
            let pages = changed_pages(
                &disk.join(EARLIER).join("base"),
                &disk.join(inbox.trim()).join("base"),
            )?;
            let (sent, wal) = (after[0] - before[0], after[1] - before[1]);
            let pause = self.query(&format!(
                "select extract(epoch from max(gap)) from (select mtime - lag(mtime) over (order by mtime) as gap \
                    from pgbench_history where mtime > '{since}'::timestamptz + '5 s') gaps"
            ))?;
            rounds.push([
                pause.parse()?,
                took,
                sent / MEGABYTE,
                sent / (wal + (pages * PAGE) as f64),
            ]);
            (since, before) = (instant, after);
        }
        Ok(rounds)
    }

    /// Cuts the power of h2, checks the promoted database, and returns the seconds until its task ran.
    fn promote(&mut self) -> Result<f64> {
        let instant = self.await_round()?;
        // A transaction begins a moment before it commits.
        let older = format!(
            "select count(*) from pgbench_history where mtime < '{instant}'::timestamptz - '1 s'::interval"
        );
        let committed = self.query(&older)?;
        self.0.power_off("h2")?;
        wait_until(WAIT_TIMEOUT, "h2 is down", || {
            self.script("swarm node ls | grep 'h2 *Down'").map(Some)
        })?;
        let begin = Instant::now();
        let took = std::thread::scope(|scope| {
            let restoring = scope.spawn(|| self.script("swarm node restore -y h2"));
            let runs = "swarm service ps db | grep 'h3 *Running *Running'";
            wait_until(WAIT_TIMEOUT, "the task runs", || {
                self.script(runs).map(Some)
            })?;
            let took = begin.elapsed().as_secs_f64();
            restoring
                .join()
                .ok()
                .context("the restore has panicked")?
                .map(|_| took)
        })?;
        self.await_database()?;
        self.script("swarm exec db pg_amcheck --install-missing --heapallindexed postgres")?;
        let found = self.query(&older)?;
        ensure!(
            found == committed,
            "{found} of {committed} rows are promoted"
        );
        ensure!(
            self.query(IS_BALANCED)? == "t",
            "a transaction is promoted in part"
        );
        Ok(took)
    }
}

/// Counts the pages below `new` that differ from those below `old`.
fn changed_pages(old: &Path, new: &Path) -> Result<usize> {
    let (before, now) = (fs::metadata(old).ok(), fs::metadata(new)?);
    if now.is_dir() {
        let of = |name| changed_pages(&old.join(&name), &new.join(&name));
        let names = fs::read_dir(new)?
            .flatten()
            .map(|it| Path::new(&it.file_name()).to_owned());
        return names.map(of).sum();
    }
    let pages = now.len() as usize / PAGE;
    match before {
        None => return Ok(pages),
        Some(before) if before.modified()? == now.modified()? => return Ok(0),
        Some(_) => {}
    }
    let open = |path| File::open(path).map(|file| BufReader::with_capacity(1 << 20, file));
    let (mut old, mut new, mut changed) = (open(old)?, open(new)?, 0);
    let (mut then, mut page) = ([0; PAGE], [0; PAGE]);
    for _ in 0..pages {
        new.read_exact(&mut page)?;
        changed += usize::from(old.read_exact(&mut then).is_err() || then != page);
    }
    Ok(changed)
}
