//! Measures backups of a busy PostgreSQL to S3: the pause, the speed against standard tools, and memory.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use swarm_lab::{REGISTRY, host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::s3::{ADMIN, BUCKET, ENDPOINT, S3};

use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Bench, resident_megabytes};

/// The file systems, each with the goal for its pause in seconds.
const FILE_SYSTEMS: [(&str, f64); 2] = [("xfs", 1.0), ("ext4", 3.0)];
const DATA: &str = "/var/lib/swarm/volumes/pgdata/_data";
/// Where the standard tools restore to.
const UNPACKED: &str = "/var/lib/swarm/unpacked";
/// The size of pgbench's tables and indexes at scale 1.
pub(super) const MEGABYTES_PER_SCALE: u64 = 16;
/// Whether the changes to the accounts add up to their history, as after every transaction.
/// The image has no LLVM, which a query of this size would use.
pub(super) const IS_BALANCED: &str = "set jit=0; select sum(abalance)=(select sum(delta) from pgbench_history) from pgbench_accounts";

/// Runs the benchmark.
///
/// # Errors
/// Fails if a backup or a restore fails, or a restored database is damaged or lacks a committed row.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    for (kind, pause_goal) in FILE_SYSTEMS {
        let mut conditions = Conditions::default();
        conditions.sample()?;
        let mut section = Section::with_percentiles(&format!("Backups on {kind}"));
        let site = Site::start(kind, bench.database_megabytes)?;
        let rounds = (0..bench.rounds).map(|number| site.round(number));
        let rounds = rounds.collect::<Result<Vec<_>>>()?;
        let mut add = |name: &str, goal, of: fn(&Round) -> f64| {
            let mut samples = Samples::default();
            rounds.iter().for_each(|round| samples.push(of(round)));
            section.add_samples(&format!("{kind}: {name}"), &samples, goal);
        };
        let fast_enough = Some(Goal::AtLeast(0.8));
        add(
            "longest wait between two commits, s",
            Some(Goal::AtMost(pause_goal)),
            |it| it.pause,
        );
        add("swarm volume backup, s", None, |it| it.backup);
        add("tar, zstd, age and rclone, s", None, |it| it.tools_backup);
        add("relative speed of the backup", fast_enough, |it| {
            it.tools_backup / it.backup
        });
        add("swarm volume restore, s", None, |it| it.restore);
        add("rclone, age, zstd, tar and sync, s", None, |it| {
            it.tools_restore
        });
        add("relative speed of the restore", fast_enough, |it| {
            it.tools_restore / it.restore
        });
        add("growth of swarmd, MB", Some(Goal::AtMost(64.0)), |it| {
            it.growth
        });
        section.note(format!(
            "PostgreSQL with {} MB of tables and indexes on a loop device, under two pgbench clients throughout, \
             and SeaweedFS on the same machine. The tools read the files while they change, so their backup is \
             not consistent. Each database that swarm restored has passed `pg_amcheck --heapallindexed`.",
            bench.database_megabytes
        ));
        conditions.sample()?;
        section.set_conditions(conditions);
        report.add(section);
    }
    Ok(())
}

/// The results of one round. Times are in seconds.
struct Round {
    pause: f64,
    backup: f64,
    restore: f64,
    tools_backup: f64,
    tools_restore: f64,
    /// The peak of swarmd's resident memory above its size before the backup, in MB.
    growth: f64,
}

/// One host with the busy database "db", and the S3 server.
struct Site {
    cluster: Cluster,
    s3: S3,
}

impl Site {
    fn start(kind: &str, megabytes: u64) -> Result<Self> {
        // For the volume, two copies that may overlap, their logs, and the image.
        let cluster = Cluster::on_file_system(kind, 4 * megabytes + 4000)?;
        let s3 = S3::start(&cluster)?;
        let site = Self { cluster, s3 };
        site.serve("db", "pgdata")?;
        site.query("db", "alter system set max_wal_size = '256MB'")?;
        site.query("db", "select pg_reload_conf()")?;
        let scale = megabytes.div_ceil(MEGABYTES_PER_SCALE);
        site.script(&format!(
            "age-keygen -o key; swarm exec db pgbench --initialize --quiet --scale {scale}
            swarm exec -d db pgbench --no-vacuum --client 2 --time 1000000"
        ))?;
        Ok(site)
    }

    /// Runs a script on the host, with the credentials for swarm and rclone.
    fn script(&self, script: &str) -> Result<String> {
        let (credentials, dir) = (self.s3.env(ADMIN), host_dir("h1"));
        let script = format!(
            "set -eo pipefail; cd {}; {credentials}
            export SWARM_PASSPHRASE=sesame RCLONE_S3_PROVIDER=Other RCLONE_S3_ENDPOINT={ENDPOINT}
            export RCLONE_S3_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID RCLONE_S3_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY
            unset AWS_CA_BUNDLE # The server has no TLS, and rclone fails with this variable.
            {script}",
            dir.display()
        );
        let output = self.cluster.run("h1", &["bash", "-c", &script])?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{script}: {errors}");
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Returns the seconds that a script takes, without the writes that earlier ones have left.
    fn time(&self, script: &str) -> Result<f64> {
        self.script("sync")?;
        let begin = Instant::now();
        self.script(script)?;
        Ok(begin.elapsed().as_secs_f64())
    }

    fn query(&self, container: &str, sql: &str) -> Result<String> {
        self.script(&format!("swarm exec {container} psql -qAt -c \"{sql}\""))
    }

    /// Starts a server on a volume, and waits until it has recovered.
    fn serve(&self, container: &str, volume: &str) -> Result<()> {
        self.script(&format!(
            "swarm run -d --name {container} -v {volume}:/var/lib/postgresql -e PGHOST=/tmp -e PGUSER=postgres \
                -e POSTGRES_PASSWORD_FILE=/etc/hostname {REGISTRY}/postgres"
        ))?;
        wait_until(WAIT_TIMEOUT * 5, "the database responds", || {
            self.query(container, "select 1").map(|_| Some(()))
        })
    }

    /// Waits for another commit, and returns the number of all.
    fn wait_for_commit(&self) -> Result<u64> {
        let count = || {
            Ok::<u64, anyhow::Error>(
                self.query("db", "select count(*) from pgbench_history")?
                    .parse()?,
            )
        };
        let before = count()?;
        wait_until(WAIT_TIMEOUT, "pgbench commits", || {
            Ok(Some(count()?).filter(|now| *now > before))
        })
    }

    fn round(&self, number: usize) -> Result<Round> {
        let (url, swarmd) = (
            self.s3.url(&format!("{number}.tar.zst.age")),
            self.cluster.swarmd("h1")?,
        );
        let committed = self.wait_for_commit()?;
        // Resets the peak.
        fs::write(format!("/proc/{swarmd}/clear_refs"), "5")?;
        let resident = resident_megabytes(swarmd.as_raw(), "VmRSS:")?;
        self.script("sync")?;
        let since = self.query("db", "select max(mtime) from pgbench_history")?;
        let backup = self.time(&format!("swarm volume backup pgdata -o '{url}'"))?;
        self.wait_for_commit()?;
        let gaps = format!(
            "select mtime - lag(mtime) over (order by mtime) as gap from pgbench_history where mtime >= '{since}'"
        );
        let pause = self.query(
            "db",
            &format!("select extract(epoch from max(gap)) from ({gaps}) gaps"),
        )?;
        let restore = self.time(&format!("swarm volume restore restored '{url}'"))?;
        let growth = resident_megabytes(swarmd.as_raw(), "VmHWM:")? - resident;
        self.check_restored(committed)?;

        let object = format!(":s3:{BUCKET}/tools-{number}");
        // tar exits with 1 if files have changed.
        let tools_backup = self.time(&format!(
            "{{ tar cS -C {DATA} --ignore-failed-read . || [ $? = 1 ]; }} | zstd | age -e -i key | rclone rcat {object}"
        ))?;
        let tools_restore = self.time(&format!(
            "mkdir {UNPACKED}; rclone cat {object} | age -d -i key | zstd -d | tar x -C {UNPACKED}; sync -f {UNPACKED}"
        ))?;
        self.script(&format!("rm -r {UNPACKED}; rclone delete :s3:{BUCKET}"))?;
        Ok(Round {
            pause: pause.parse()?,
            backup,
            restore,
            tools_backup,
            tools_restore,
            growth,
        })
    }

    /// Checks the database in the volume "restored", and removes it.
    fn check_restored(&self, committed: u64) -> Result<()> {
        self.serve("check", "restored")?;
        self.script("swarm exec check pg_amcheck --install-missing --heapallindexed postgres")?;
        let found: u64 = self
            .query("check", "select count(*) from pgbench_history")?
            .parse()?;
        ensure!(
            found >= committed,
            "{found} of {committed} committed rows are restored"
        );
        ensure!(
            self.query("check", IS_BALANCED)? == "t",
            "a transaction is restored in part"
        );
        self.script("swarm rm -f check; swarm volume rm restored")
            .map(drop)
    }
}
