//! The test driver: runs processes on disks whose power is cut at random, restarts and checks them.
//!
//! After each cut, every process must start, no acknowledged write may be missing, members must
//! have identical state, and no term may have two leaders or be led again after a restart.
//!
//! One seed determines the cuts, but not thread and kernel scheduling, so reproducing a failure may
//! take several runs with its seed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use swarm_identity::{NewKey, PeerIdentity, RootCa};
use swarm_proto::v1::NodeRole;

use crate::member::{AGENT_PIPELINE, CLUSTER, ChildConfig, Job, Pems, RaftJob};
use crate::mount::Mounted;

/// Timeout for each wait. Only a failing run reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Choices for the number of concurrent writers per member.
const WORKERS: [u64; 3] = [1, 4, 24];
/// Cuts after which a group is replaced, because its state and address usage keep growing.
const CUTS_PER_SERIES: u32 = 40;

/// The component under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One raft member.
    One,
    /// Three raft members.
    Three,
    /// The agent's local store.
    Agent,
    /// The key file.
    Keys,
    /// The database underlying the first three, with large writes between syncs.
    Database,
}

/// A negative control: a deliberate defect that the run must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// The disk acknowledges syncs but ignores them.
    LyingDisk,
    /// The code does not sync.
    UnsyncedCode,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Run {
    /// Seed for all random choices of the driver.
    pub seed: u64,
    /// Number of power cuts.
    pub cuts: u32,
    /// The negative control, if any. The run must then fail.
    pub control: Option<Control>,
    /// The binary that is started with `child`.
    pub binary: PathBuf,
    /// Whether to keep the working directory after a failure.
    pub keep: bool,
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Power cuts, counted per disk.
    pub cuts: u32,
    /// Cuts that hit a process during startup.
    pub while_starting: u32,
    /// Writes and directory changes that were unsynced at a cut.
    pub unsynced: u64,
    /// Acknowledgements that were checked.
    pub acknowledged: u64,
}

impl Stats {
    /// Returns the sum of both.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            cuts: self.cuts + other.cuts,
            while_starting: self.while_starting + other.while_starting,
            unsynced: self.unsynced + other.unsynced,
            acknowledged: self.acknowledged + other.acknowledged,
        }
    }
}

/// Moves this thread to a private mount namespace. Otherwise a namespace that another test creates meanwhile gets a copy
/// of each FUSE mount, and unmounting waits until that test ends.
fn isolate_mounts() -> nix::Result<()> {
    use nix::mount::{MsFlags, mount};
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
}

impl Run {
    /// Runs the configured number of cuts against one component.
    ///
    /// # Errors
    /// Fails if an invariant is violated. The message names the seed to replay.
    pub fn execute(&self, kind: Kind) -> Result<Stats> {
        isolate_mounts().context("creating a mount namespace: this needs root")?;
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut stats = Stats::default();
        while stats.cuts < self.cuts {
            let series = Series {
                seed: rng.random(),
                cuts: CUTS_PER_SERIES.min(self.cuts - stats.cuts),
                run: self,
            };
            let result = match kind {
                Kind::One => series.raft(1),
                Kind::Three => series.raft(3),
                Kind::Agent | Kind::Keys | Kind::Database => series.single(kind),
            };
            stats = stats.merge(result.with_context(|| {
                format!(
                    "{kind:?}: failed after {} cuts; replay with --seed {}",
                    stats.cuts, self.seed
                )
            })?);
        }
        Ok(stats)
    }
}

/// A series of cuts against one group, from its creation until it is replaced.
struct Series<'a> {
    seed: u64,
    cuts: u32,
    run: &'a Run,
}

/// Output of a child process, with the index of its host.
enum Output {
    Line(usize, String),
    End(usize),
}

struct Process {
    child: Child,
    commands: ChildStdin,
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already be dead.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A disk and the child process that uses it.
struct Host {
    number: usize,
    below: PathBuf,
    at: PathBuf,
    job: Job,
    mount: Option<Mounted>,
    process: Option<Process>,
    noisy: bool,
    /// Output lines that have not been consumed yet.
    lines: VecDeque<String>,
    ended: bool,
}

impl Host {
    fn new(number: usize, dir: &Path, job: impl FnOnce(&Path) -> Job) -> Result<Self> {
        let (below, at) = (
            dir.join(format!("below{number}")),
            dir.join(format!("disk{number}")),
        );
        std::fs::create_dir(&below)?;
        std::fs::create_dir(&at)?;
        Ok(Self {
            number,
            job: job(&at),
            below,
            at,
            mount: None,
            process: None,
            noisy: std::env::var_os("RUST_LOG").is_some(),
            lines: VecDeque::new(),
            ended: false,
        })
    }

    fn mount(&mut self, seed: u64, lying: bool) -> Result<&Mounted> {
        let mounted = Mounted::new(&self.below, &self.at, seed, lying)?;
        Ok(self.mount.insert(mounted))
    }

    fn mounted(&self) -> &Mounted {
        self.mount.as_ref().expect("mounted while it is used")
    }

    fn spawn(&mut self, binary: &Path, unsynced: bool, to: &Sender<Output>) -> Result<()> {
        let mut child = Command::new(binary)
            .arg("child")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(if self.noisy {
                Stdio::inherit()
            } else {
                Stdio::null()
            })
            .spawn()
            .with_context(|| format!("starting {}", binary.display()))?;
        let mut commands = child.stdin.take().context("a pipe")?;
        let out = BufReader::new(child.stdout.take().context("a pipe")?);
        let (to, number) = (to.clone(), self.number);
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if to.send(Output::Line(number, line)).is_err() {
                    return;
                }
            }
            // Sending fails only if the run is over.
            let _ = to.send(Output::End(number));
        });
        let config = ChildConfig {
            job: self.job.clone(),
            unsynced,
        };
        writeln!(commands, "{}", serde_json::to_string(&config)?)?;
        self.lines.clear();
        self.ended = false;
        self.process = Some(Process { child, commands });
        Ok(())
    }

    fn command(&mut self, command: &str) -> Result<()> {
        let process = self
            .process
            .as_mut()
            .context("the child process is not running")?;
        writeln!(process.commands, "{command}").context("a process has ended")
    }
}

/// The hosts of one series, and the results collected from their output.
struct Harness<'a> {
    run: &'a Run,
    rng: StdRng,
    hosts: Vec<Host>,
    to: Sender<Output>,
    from: Receiver<Output>,
    acknowledged: BTreeSet<u64>,
    /// The leader of each term: its host and that host's start count.
    led: BTreeMap<u64, (usize, u32)>,
    /// How often each host was started.
    starts: Vec<u32>,
    stats: Stats,
    dir: Option<tempfile::TempDir>,
}

impl Drop for Harness<'_> {
    fn drop(&mut self) {
        // Kill each process before unmounting its disk.
        for host in &mut self.hosts {
            host.process = None;
            host.mount = None;
        }
        if self.run.keep
            && std::thread::panicking()
            && let Some(dir) = self.dir.take()
        {
            eprintln!("kept {}", dir.keep().display());
        }
    }
}

impl<'a> Harness<'a> {
    fn new(run: &'a Run, seed: u64) -> Result<Self> {
        let (to, from) = channel();
        Ok(Self {
            run,
            rng: StdRng::seed_from_u64(seed),
            hosts: Vec::new(),
            to,
            from,
            acknowledged: BTreeSet::new(),
            led: BTreeMap::new(),
            starts: Vec::new(),
            stats: Stats::default(),
            dir: Some(
                tempfile::Builder::new()
                    .prefix("swarm-powercut-")
                    .tempdir()?,
            ),
        })
    }

    fn dir(&self) -> &Path {
        self.dir.as_ref().expect("taken only by drop").path()
    }

    fn add(&mut self, job: impl FnOnce(&Path) -> Job) -> Result<usize> {
        let number = self.hosts.len();
        let host = Host::new(number, self.dir(), job)?;
        self.hosts.push(host);
        self.starts.push(0);
        Ok(number)
    }

    /// Mounts the disk of a host and starts its process.
    fn start(&mut self, number: usize) -> Result<()> {
        let (seed, control) = (self.rng.random(), self.run.control);
        self.starts[number] += 1;
        let host = &mut self.hosts[number];
        host.mount(seed, control == Some(Control::LyingDisk))?;
        let unsynced = control == Some(Control::UnsyncedCode);
        host.spawn(&self.run.binary, unsynced, &self.to)
    }

    /// Waits until `until` for one line of output and processes it. Returns false on timeout.
    fn receive(&mut self, until: Instant) -> Result<bool> {
        let wait = until.saturating_duration_since(Instant::now());
        let output = match self.from.recv_timeout(wait) {
            Ok(output) => output,
            Err(RecvTimeoutError::Timeout) => return Ok(false),
            Err(RecvTimeoutError::Disconnected) => unreachable!("we hold a sender"),
        };
        match output {
            Output::End(number) => self.hosts[number].ended = true,
            Output::Line(number, line) => {
                if let Some(write) = line.strip_prefix("ack ") {
                    self.acknowledged.insert(write.parse()?);
                    self.stats.acknowledged += 1;
                } else if let Some(term) = line.strip_prefix("leads ") {
                    self.leads(number, term.parse()?)?;
                } else if line.starts_with("failed") {
                    bail!("host {number}: {line}");
                } else {
                    self.hosts[number].lines.push_back(line);
                }
            }
        }
        Ok(true)
    }

    fn leads(&mut self, number: usize, term: u64) -> Result<()> {
        let now = (number, self.starts[number]);
        match self.led.insert(term, now) {
            // A leader repeats the line whenever its leadership status is updated.
            Some(before) if before != now => bail!(
                "host {} led term {term} in run {}, and host {number} leads it in run {}: a vote \
                 was granted twice",
                before.0,
                before.1,
                now.1
            ),
            _ => Ok(()),
        }
    }

    /// Waits for the host's next line with the prefix `start`, skipping others, and returns the
    /// rest of it. Returns `None` if the power is cut first.
    fn line(&mut self, number: usize, start: &str) -> Result<Option<String>> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            while let Some(line) = self.hosts[number].lines.pop_front() {
                if let Some(rest) = line.strip_prefix(start) {
                    return Ok(Some(rest.trim().to_owned()));
                }
                if line.starts_with("refused") && !self.is_cut(number) {
                    bail!("host {number} does not start: {line}");
                }
            }
            if self.is_cut(number) {
                return Ok(None);
            }
            ensure!(
                !self.hosts[number].ended,
                "host {number} exited unexpectedly"
            );
            ensure!(
                Instant::now() < deadline,
                "timed out waiting for host {number} to print {start:?}"
            );
            // Poll, because a power cut produces no output.
            self.receive(Instant::now() + Duration::from_millis(20))?;
        }
    }

    fn is_cut(&self, number: usize) -> bool {
        self.hosts[number].mounted().wait_cut(Duration::ZERO)
    }

    fn request(&mut self, number: usize, command: &str, prefix: &str) -> Result<String> {
        self.hosts[number].command(command)?;
        let line = self.line(number, prefix)?;
        line.ok_or_else(|| anyhow!("host {number} lost power unexpectedly"))
    }

    /// Draws the number of disk steps until the cut, log-uniformly between 1 and 10^`most`.
    fn steps(&mut self, most: f64) -> u64 {
        10f64.powf(self.rng.random_range(0.0..most)) as u64
    }

    /// Schedules a power cut on a host.
    fn arm(&mut self, number: usize, most: f64) {
        let (steps, after) = (self.steps(most), self.rng.random());
        self.hosts[number].mounted().cut_at(steps, after);
    }

    /// Waits up to `timeout` for the victims' scheduled cuts, then forces them, kills the
    /// processes and stores the surviving disk contents.
    fn cut(&mut self, victims: &[usize], timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        let tick = Duration::from_millis(10);
        while Instant::now() < deadline && victims.iter().any(|victim| !self.is_cut(*victim)) {
            self.receive(Instant::now() + tick)?;
        }
        for victim in victims {
            self.hosts[*victim].mounted().cut();
        }
        for victim in victims {
            self.hosts[*victim].process = None;
        }
        let deadline = Instant::now() + TIMEOUT;
        while victims.iter().any(|victim| !self.hosts[*victim].ended) {
            ensure!(
                self.receive(deadline)?,
                "the stdout of a killed process is still open"
            );
        }
        for victim in victims {
            let mount = self.hosts[*victim].mount.take().expect("mounted until now");
            self.stats.unsynced += mount.settle()? as u64;
            self.stats.cuts += 1;
        }
        Ok(())
    }
}

/// Counter that gives each group its own addresses. The port is outside the ephemeral range.
static GROUPS: AtomicU32 = AtomicU32::new(0);

fn address(member: usize, group: u32) -> String {
    let pid = std::process::id();
    let (high, low) = (1 + (pid >> 8) % 250, pid % 250);
    let last = 1 + (group * 3 + u32::try_from(member).unwrap_or(0)) % 250;
    format!("127.{high}.{low}.{last}:7373")
}

fn pems(root: &RootCa, node: &str) -> Result<Pems> {
    let key = NewKey::generate()?;
    let subject = PeerIdentity {
        node_id: node.into(),
        role: NodeRole::Manager,
        cluster_id: CLUSTER.into(),
        as_of: 0,
    };
    let day = Duration::from_secs(24 * 3600);
    Ok(Pems {
        chain: root.sign(key.csr_pem.as_bytes(), &subject, day, SystemTime::now())?,
        key: key.key_pem,
        root: root.cert_pem().to_owned(),
    })
}

impl Series<'_> {
    /// Tests a Raft group of the given size.
    fn raft(&self, members: usize) -> Result<Stats> {
        let mut harness = Harness::new(self.run, self.seed)?;
        let result = self.run_raft(&mut harness, members);
        self.end(harness, result)
    }

    fn end(&self, mut harness: Harness<'_>, result: Result<()>) -> Result<Stats> {
        if result.is_err()
            && self.run.keep
            && let Some(dir) = harness.dir.take()
        {
            for host in &mut harness.hosts {
                host.process = None;
                host.mount = None;
            }
            eprintln!("kept {}", dir.keep().display());
        }
        result.with_context(|| {
            format!("series {:#x}, after {} cuts", self.seed, harness.stats.cuts)
        })?;
        Ok(harness.stats)
    }

    fn run_raft(&self, harness: &mut Harness<'_>, members: usize) -> Result<()> {
        let root = RootCa::create(SystemTime::now())?;
        let group = GROUPS.fetch_add(1, Ordering::Relaxed);
        for number in 0..members {
            let job = RaftJob {
                dir: PathBuf::new(),
                addr: address(number, group),
                pems: pems(&root, &format!("n{}", number + 1))?,
                data_key: rand::random(),
                remote: (number > 0).then(|| address(0, group)),
                must_exist: false,
            };
            harness.add(|at| {
                Job::Raft(RaftJob {
                    dir: at.join("raft"),
                    ..job
                })
            })?;
        }
        self.form(harness)?;
        let mut next = 0;
        while harness.stats.cuts < self.cuts {
            let workers = *WORKERS
                .choose(&mut harness.rng)
                .expect("the list is not empty");
            for host in &mut harness.hosts[..members] {
                host.command(&format!("load {next} {workers}"))?;
                // Leave a gap that no host can fill in one round.
                next += 5000;
            }
            self.cut_some(harness, members)?;
            self.compare(harness)?;
        }
        Ok(())
    }

    /// Forms the group, sometimes cutting the power while the first member bootstraps.
    fn form(&self, harness: &mut Harness<'_>) -> Result<()> {
        loop {
            harness.start(0)?;
            if harness.stats.cuts < self.cuts && harness.rng.random_bool(0.5) {
                harness.arm(0, 1.7);
            }
            if harness.line(0, "up")?.is_some() {
                harness.hosts[0].mounted().cut_at(u64::MAX, false);
            }
            if !harness.is_cut(0) {
                break;
            }
            harness.stats.while_starting += 1;
            harness.cut(&[0], Duration::ZERO)?;
            // The interrupted bootstrap may start over and reuse its terms.
            harness.led.clear();
        }
        for number in 1..harness.hosts.len() {
            harness.request(0, &format!("enroll n{}", number + 1), "enrolled")?;
            harness.start(number)?;
            harness.line(number, "up")?;
            harness.request(number, "joined", "joined")?;
        }
        for host in &mut harness.hosts {
            if let Job::Raft(job) = &mut host.job {
                job.must_exist = true;
            }
        }
        Ok(())
    }

    /// Cuts the power of some or all members, and restarts them until all are up.
    fn cut_some(&self, harness: &mut Harness<'_>, members: usize) -> Result<()> {
        let mut victims: Vec<usize> = (0..members).collect();
        if members > 1 && harness.rng.random_bool(0.5) {
            let keep = harness.rng.random_range(1..members);
            for _ in 0..keep {
                let spared = harness.rng.random_range(0..victims.len());
                victims.remove(spared);
            }
        }
        // The first victim's disk triggers the cut, and the other victims lose power with it.
        harness.arm(victims[0], 2.8);
        let deadline = Instant::now() + Duration::from_millis(700);
        while Instant::now() < deadline && !harness.is_cut(victims[0]) {
            harness.receive(Instant::now() + Duration::from_millis(5))?;
        }
        harness.cut(&victims, Duration::ZERO)?;
        let mut coming = victims;
        while !coming.is_empty() {
            for number in &coming {
                harness.start(*number)?;
                if harness.stats.cuts < self.cuts && harness.rng.random_bool(0.3) {
                    harness.arm(*number, 1.8);
                }
            }
            let mut again = Vec::new();
            for number in coming {
                if harness.line(number, "up")?.is_some() {
                    harness.hosts[number].mounted().cut_at(u64::MAX, false);
                }
                if harness.is_cut(number) {
                    harness.stats.while_starting += 1;
                    harness.cut(&[number], Duration::ZERO)?;
                    again.push(number);
                }
            }
            coming = again;
        }
        Ok(())
    }

    /// Checks that all members have the same state, and that it has every acknowledged write.
    fn compare(&self, harness: &mut Harness<'_>) -> Result<()> {
        for number in 0..harness.hosts.len() {
            harness.request(number, "pause", "paused")?;
        }
        let asked = harness.rng.random_range(0..harness.hosts.len());
        let mut index = harness.request(asked, "barrier", "barrier ")?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut states = Vec::new();
            for number in 0..harness.hosts.len() {
                let state = harness.request(number, &format!("state {index}"), "state ")?;
                let mut words = state.splitn(3, ' ').map(str::to_owned);
                let mut word = || words.next().unwrap_or_default();
                states.push((word(), word(), word()));
            }
            let newest = states
                .iter()
                .map(|state| &state.0)
                .max_by_key(|index| index.parse().unwrap_or(0u64));
            let newest = newest.context("there are members")?.clone();
            if states.iter().any(|state| state.0 != newest) {
                // A new leader appended an entry; wait until all members have applied it.
                ensure!(
                    Instant::now() < deadline,
                    "members did not converge on one index"
                );
                index = newest;
                continue;
            }
            for state in &states {
                ensure!(
                    state.1 == states[0].1,
                    "members differ at index {newest}: {states:?}"
                );
                let have: BTreeSet<u64> = state
                    .2
                    .split(',')
                    .filter_map(|number| number.parse().ok())
                    .collect();
                let lost: Vec<_> = harness.acknowledged.difference(&have).collect();
                ensure!(lost.is_empty(), "acknowledged writes are lost: {lost:?}");
            }
            return Ok(());
        }
    }

    /// Tests a store that a single process writes to continuously.
    fn single(&self, kind: Kind) -> Result<Stats> {
        let mut harness = Harness::new(self.run, self.seed)?;
        let result = self.run_single(&mut harness, kind);
        self.end(harness, result)
    }

    fn run_single(&self, harness: &mut Harness<'_>, kind: Kind) -> Result<()> {
        let pems = pems(&RootCa::create(SystemTime::now())?, "n1")?;
        harness.add(|at| match kind {
            Kind::Agent => Job::Agent(at.to_owned()),
            Kind::Database => Job::Database(at.join("database")),
            _ => Job::Keys(at.to_owned(), pems),
        })?;
        let mut reached = 0;
        while harness.stats.cuts < self.cuts {
            harness.start(0)?;
            let early = harness.rng.random_bool(0.3);
            if early {
                harness.arm(0, 1.6);
            }
            match harness.line(0, "found ")? {
                None => harness.stats.while_starting += 1,
                Some(found) => {
                    let found: u64 = found.parse()?;
                    let acknowledged = harness.acknowledged.last().copied().unwrap_or(0);
                    // The child continues from the commit that it finds, even an unacknowledged
                    // one.
                    let most = acknowledged.max(reached) + AGENT_PIPELINE;
                    ensure!(
                        (acknowledged..=most).contains(&found),
                        "found commit {found}, but {acknowledged} was acknowledged and at most \
                         {most} was written"
                    );
                    reached = found;
                }
            }
            if !early {
                harness.arm(0, 2.5);
            }
            harness.cut(&[0], Duration::from_millis(700))?;
        }
        Ok(())
    }
}
