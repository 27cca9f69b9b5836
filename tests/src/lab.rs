//! The lab: hosts as namespaces, joined by a switch that also carries an image registry.
//!
//! Each host has a network, mount and UTS namespace of its own, held by one
//! sleeping process; `/run/swarm`, `/var/lib/swarm`, `/etc/swarm` and
//! `/etc/resolv.conf` are its own. The host's mounts stay visible, cgroups among them
//! (`ip netns exec` would hide them). Nothing is put into the root network
//! namespace, and [`Lab::down`] ends the processes of the lab only: those that
//! are in one of its namespaces, or descend from one that is.

mod processes;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nix::sys::signal::{SigHandler, Signal, kill, signal};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

pub use self::processes::alive;
use self::processes::{
    Namespaces, enter, hold, is_holder, namespaces_of, processes_in, reap_later, remove_cgroups,
};
use crate::faults::{self, Skew};

/// The images, kept between labs because making them takes a while.
pub const IMAGE_DIR: &str = "/var/cache/swarm-lab";
/// First three bytes of the hosts' addresses.
const SUBNET: &str = "172.30.99";
/// The registry, on the switch.
pub const REGISTRY: &str = "172.30.99.254:5000";
/// Names a lab, so that several can be up side by side. Unset or empty: the one that has no name.
pub const NAME_VARIABLE: &str = "SWARM_LAB";

/// A running lab, as remembered on disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lab {
    bin_dir: PathBuf,
    managers: usize,
    switch: i32,
    hosts: BTreeMap<String, Host>,
    /// As in [`LabConfig`].
    #[serde(default)]
    short_names: bool,
    /// How long forming took, for whoever made it.
    #[serde(skip)]
    formed_in: Option<Duration>,
}

/// One host.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Host {
    /// The process that holds the namespaces.
    holder: i32,
    /// The host's swarmd, if it was started.
    swarmd: Option<i32>,
    addr: String,
    /// Where its `swarm` and `swarmd` are, if not where the lab's are.
    #[serde(default)]
    bin_dir: Option<PathBuf>,
}

/// What `up` makes.
#[derive(Debug, Clone)]
pub struct LabConfig {
    /// How many hosts: 1 to 50.
    pub hosts: usize,
    /// How many of them are managers: the first ones.
    pub managers: usize,
    /// Where `swarm` and `swarmd` are.
    pub bin_dir: PathBuf,
    /// Form the cluster; otherwise swarmd only runs on each host.
    pub form: bool,
    /// The hosts ask the lab's registry for "nginx". Early versions of swarmd have no setting for it.
    pub short_names: bool,
}

impl LabConfig {
    /// `hosts` hosts, the first `managers` of them managers, with the binaries of [`bin_dir`].
    ///
    /// # Errors
    /// The binaries are not built.
    pub fn new(hosts: usize, managers: usize) -> Result<Self> {
        Ok(Self {
            hosts,
            managers,
            bin_dir: bin_dir()?,
            form: true,
            short_names: true,
        })
    }
}

/// The directory of the binaries: `SWARM_BIN_DIR`, or the release build of this workspace.
///
/// # Errors
/// They are not there.
pub fn bin_dir() -> Result<PathBuf> {
    let dir = match std::env::var_os("SWARM_BIN_DIR") {
        Some(dir) => PathBuf::from(dir),
        None => match std::env::var_os("CARGO_TARGET_DIR") {
            Some(target) => PathBuf::from(target).join("release"),
            None => Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/release"),
        },
    };
    ensure!(
        dir.join("swarmd").exists() && dir.join("swarm").exists(),
        "no swarm and swarmd in {}; run `cargo build --release` first, or set SWARM_BIN_DIR",
        dir.display()
    );
    Ok(dir.canonicalize()?)
}

/// Set by Ctrl-C: whatever is being made is removed again.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);
/// Removing is not interrupted.
static REMOVING: AtomicBool = AtomicBool::new(false);

/// From now on SIGINT, SIGTERM and SIGHUP end the making of a lab as a failure of a step does, instead of ending the process.
///
/// # Errors
/// The kernel refuses.
pub fn undo_when_interrupted() -> Result<()> {
    extern "C" fn interrupted(_: i32) {
        INTERRUPTED.store(!REMOVING.load(Ordering::Relaxed), Ordering::Relaxed);
    }
    for ending in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        // SAFETY: the handler reads and writes atomic values and does nothing else.
        unsafe { signal(ending, SigHandler::Handler(interrupted)) }?;
    }
    Ok(())
}

impl Lab {
    /// Makes the hosts, starts swarmd on each, forms the cluster, and returns when all are Ready.
    /// What was made is removed again when a step fails.
    ///
    /// # Errors
    /// There is a lab already, or a step failed.
    pub fn up(config: &LabConfig) -> Result<Self> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "the lab makes namespaces: it needs root"
        );
        ensure!(
            (1..=50).contains(&config.hosts) && (1..=config.hosts).contains(&config.managers),
            "the lab has 1 to 50 hosts and at least one manager among them"
        );
        ensure!(
            lab_name()
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-'),
            "{NAME_VARIABLE} may have letters, digits and '-' only"
        );
        if state_file().exists() && std::env::var_os(NAME_VARIABLE).is_none() && slot().is_some() {
            // Nobody else has this slot: it is of a test that was killed.
            Self::open()?.down()?;
        }
        ensure!(
            !state_file().exists(),
            "a lab is up already; remove it with `deploy/lab down`"
        );
        ensure!(
            Path::new(IMAGE_DIR).join("registry").exists(),
            "the images are not made yet: run `deploy/images`"
        );
        fs::create_dir_all(lab_dir())?;
        let mut lab = Self {
            bin_dir: config.bin_dir.clone(),
            managers: config.managers,
            switch: 0,
            hosts: BTreeMap::new(),
            short_names: config.short_names,
            formed_in: None,
        };
        let made = lab.build(config);
        if let Err(error) = made {
            REMOVING.store(true, Ordering::Relaxed);
            INTERRUPTED.store(false, Ordering::Relaxed);
            if std::env::var_os("SWARM_LAB_KEEP").is_none() {
                lab.down().context("removing what was made of the lab")?;
            }
            return Err(error);
        }
        Ok(lab)
    }

    fn build(&mut self, config: &LabConfig) -> Result<()> {
        self.switch = hold("switch", &[])?;
        self.save()?;
        self.in_switch(
            "ip link set lo up && ip link add br0 type bridge && ip link set br0 up \
             && ip addr add 172.30.99.254/24 dev br0",
        )?;
        self.start_names()?;
        self.start_registry()?;
        for number in 1..=config.hosts {
            ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
            self.add_host(number)?;
        }
        let names: Vec<String> = self.hosts();
        let begin = Instant::now();
        for name in &names {
            self.start(name)?;
        }
        if !config.form {
            return Ok(());
        }
        let first = &names[0];
        let addr = self.addr(first)?.to_owned();
        self.swarm(first, &["init", "--advertise-addr", &addr])?;
        for (number, name) in names.iter().enumerate().skip(1) {
            let role = if number < config.managers {
                "manager"
            } else {
                "worker"
            };
            let token = self.swarm(first, &["join-token", "-q", role])?;
            self.swarm(
                name,
                &["join", "--token", token.trim(), &format!("{addr}:2377")],
            )?;
        }
        self.wait_ready(Duration::from_secs(60))?;
        self.formed_in = Some(begin.elapsed());
        Ok(())
    }

    /// From the start of the first swarmd until all nodes were Ready; `None` if this process has
    /// not formed the cluster.
    #[must_use]
    pub fn formed_in(&self) -> Option<Duration> {
        self.formed_in
    }

    /// The lab that is up.
    ///
    /// # Errors
    /// There is none.
    pub fn open() -> Result<Self> {
        let text = fs::read_to_string(state_file())
            .map_err(|_| anyhow!("no lab is up; make one with `deploy/lab up`"))?;
        serde_json::from_str(&text).context("reading the lab's state")
    }

    /// Names of the hosts: h1, h2…
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        let mut names: Vec<String> = self.hosts.keys().cloned().collect();
        names.sort_by_key(|name| name[1..].parse::<usize>().unwrap_or(0));
        names
    }

    /// How many of the first hosts are managers.
    #[must_use]
    pub fn managers(&self) -> usize {
        self.managers
    }

    /// Address of a host on the switch.
    ///
    /// # Errors
    /// There is no such host.
    pub fn addr(&self, host: &str) -> Result<&str> {
        Ok(&self.host(host)?.addr)
    }

    /// A command in a host's namespaces, not yet started. `swarm` and `swarmd` are on its PATH.
    ///
    /// # Errors
    /// There is no such host.
    pub fn command(&self, host: &str, program: &str) -> Result<Command> {
        let host = self.host(host)?;
        let mut command = Command::new(program);
        enter(&mut command, host.holder)?;
        let bin_dir = host.bin_dir.as_ref().unwrap_or(&self.bin_dir);
        let path = std::env::var("PATH").unwrap_or_default();
        let path = format!(
            "{}:/usr/local/sbin:/usr/sbin:/sbin:{path}",
            bin_dir.display()
        );
        command.env("PATH", path);
        Ok(command)
    }

    /// Runs a command on a host to its end and returns what it printed.
    ///
    /// # Errors
    /// It could not be started. (A bad exit status is in the output.)
    pub fn run(&self, host: &str, argv: &[&str]) -> Result<Output> {
        let (program, args) = argv.split_first().context("an empty command")?;
        self.command(host, program)?
            .args(args)
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("running {argv:?} on {host}"))
    }

    /// Runs `swarm …` on a host and returns its standard output.
    ///
    /// # Errors
    /// It fails; the error has its standard error.
    pub fn swarm(&self, host: &str, args: &[&str]) -> Result<String> {
        let mut argv = vec!["swarm"];
        argv.extend(args);
        let output = self.run(host, &argv)?;
        ensure!(
            output.status.success(),
            "swarm {} on {host}: {}{}",
            args.join(" "),
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns when every host is Ready in the eyes of the first one that answers.
    ///
    /// # Errors
    /// Not within `limit`.
    pub fn wait_ready(&self, limit: Duration) -> Result<()> {
        let first = &self.hosts()[0];
        time_until(limit, "every node is Ready", || {
            let listing = self.swarm(
                first,
                &[
                    "node",
                    "ls",
                    "--format",
                    "{{.Hostname}} {{.Status}} {{.ManagerStatus}}",
                ],
            )?;
            let ready = listing
                .lines()
                .filter(|l| l.split(' ').nth(1) == Some("Ready"))
                .count();
            let managing = listing
                .lines()
                .filter(|l| l.ends_with("Leader") || l.ends_with("Reachable"))
                .count();
            Ok((ready == self.hosts.len() && managing == self.managers).then_some(()))
        })
    }

    /// SIGKILL to the host's swarmd. Its containers go on.
    ///
    /// # Errors
    /// It does not run.
    pub fn kill(&mut self, host: &str) -> Result<()> {
        let pid = self.swarmd(host)?;
        kill(pid, Signal::SIGKILL).with_context(|| format!("killing swarmd of {host}"))?;
        self.wait_ended(host, pid, Duration::from_secs(10))
    }

    /// Graceful stop of the host's swarmd. Its containers go on.
    ///
    /// # Errors
    /// It does not run, or does not end within 30 s.
    pub fn stop(&mut self, host: &str) -> Result<()> {
        let pid = self.swarmd(host)?;
        kill(pid, Signal::SIGTERM).with_context(|| format!("stopping swarmd of {host}"))?;
        self.wait_ended(host, pid, Duration::from_secs(30))
    }

    fn wait_ended(&mut self, host: &str, pid: Pid, limit: Duration) -> Result<()> {
        wait_until(limit, &format!("swarmd of {host} has ended"), || {
            Ok((!alive(pid.as_raw())).then_some(()))
        })?;
        if let Some(host) = self.hosts.get_mut(host) {
            host.swarmd = None;
        }
        self.save()
    }

    /// Stops the host's swarmd and starts that of another build in its place.
    ///
    /// # Errors
    /// As [`Lab::stop`] and [`Lab::start`].
    pub fn upgrade(&mut self, host: &str, bin_dir: &Path) -> Result<()> {
        self.stop(host)?;
        if let Some(host) = self.hosts.get_mut(host) {
            host.bin_dir = Some(bin_dir.to_owned());
        }
        self.start(host)
    }

    /// Starts swarmd on a host and returns when it answers on its socket.
    ///
    /// # Errors
    /// It runs already, or ends at once; the error has the end of its log.
    pub fn start(&mut self, host: &str) -> Result<()> {
        if let Ok(pid) = self.swarmd(host) {
            bail!("swarmd of {host} runs already, as process {pid}");
        }
        let log_path = host_dir(host).join("swarmd.log");
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log_path)?;
        let mut command = self.command(host, "swarmd")?;
        // Binaries built without the library run without it; then its faults are refused.
        if let Ok(library) = faults::library(&self.bin_dir) {
            faults::prepare(&faults_file(host))?;
            command
                .env("LD_PRELOAD", library)
                .env(faults::control::VARIABLE, faults_file(host));
        }
        command
            .env(
                "RUST_LOG",
                std::env::var("SWARM_LAB_LOG").unwrap_or_else(|_| "info".into()),
            )
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        // SAFETY: setsid is async-signal-safe and touches no memory of the parent.
        unsafe {
            command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(Into::into));
        }
        let child = command
            .spawn()
            .with_context(|| format!("starting swarmd of {host}"))?;
        let pid = i32::try_from(child.id())?;
        let end = reap_later(child);
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.swarmd = Some(pid);
        }
        self.save()?;
        // A process that has ended will never answer: no need to go on waiting.
        let answers = time_until(
            Duration::from_secs(20),
            &format!("swarmd of {host} answers"),
            || {
                let info = self.run(host, &["swarm", "info"])?;
                // Pending: still going on where the process before it ended.
                let pending = String::from_utf8_lossy(&info.stdout).contains("Swarm: pending");
                let answers = info.status.success() && !pending;
                Ok((answers || !alive(pid)).then_some(answers))
            },
        )?;
        ensure!(
            answers,
            "swarmd of {host} has ended ({}); its log ends with:\n{}",
            end.join().map_err(|_| anyhow!("waiting for swarmd"))??,
            tail(&log_path, 20)
        );
        Ok(())
    }

    /// SIGSTOP to the host's swarmd.
    ///
    /// # Errors
    /// It does not run.
    pub fn pause(&self, host: &str) -> Result<()> {
        Ok(kill(self.swarmd(host)?, Signal::SIGSTOP)?)
    }

    /// SIGCONT to the host's swarmd.
    ///
    /// # Errors
    /// It does not run.
    pub fn resume(&self, host: &str) -> Result<()> {
        Ok(kill(self.swarmd(host)?, Signal::SIGCONT)?)
    }

    /// Drops every packet between two hosts, both ways.
    ///
    /// # Errors
    /// There is no such host.
    pub fn cut(&self, a: &str, b: &str) -> Result<()> {
        self.cut_one_way(a, b)?;
        self.cut_one_way(b, a)
    }

    /// Drops every packet that `from` sends to `to`; the other way stays open.
    ///
    /// # Errors
    /// There is no such host.
    pub fn cut_one_way(&self, from: &str, to: &str) -> Result<()> {
        self.host(from)?;
        self.host(to)?;
        ensure!(from != to, "a host cannot be cut off from itself");
        self.in_switch(&format!(
            "nft add table bridge lab && \
             nft add chain bridge lab forward '{{ type filter hook forward priority 0; }}' && \
             nft add rule bridge lab forward iifname {from} oifname {to} drop"
        ))
        .map(drop)
    }

    /// Loses this share (see [`faults::parse_percent`]) of the packets that a host sends,
    /// and of those it is sent, at random. Takes the place of an earlier share.
    ///
    /// # Errors
    /// There is no such host.
    pub fn lose(&self, host: &str, share: u32) -> Result<()> {
        self.host(host)?;
        ensure!(
            (1..=10_000).contains(&share),
            "a share is between 1 and 10000"
        );
        // Not netem, which many kernels are built without.
        let lost = format!("numgen random mod 10000 <= {} drop", share - 1);
        let mut script = "nft add table bridge lab".to_owned();
        for (hook, way) in [("prerouting", "iifname"), ("postrouting", "oifname")] {
            let chain = format!("{hook}-{host}");
            script += &format!(
                " && nft add chain bridge lab {chain} '{{ type filter hook {hook} priority 0; }}' \
                  && nft flush chain bridge lab {chain} \
                  && nft add rule bridge lab {chain} {way} {host} '{lost}'"
            );
        }
        self.in_switch(&script).map(drop)
    }

    /// Lets each fsync and fdatasync of the host's swarmd take so much longer.
    ///
    /// # Errors
    /// There is no such host, the delay is above a minute, or the library is not built.
    pub fn slow_disk(&self, host: &str, delay: Duration) -> Result<()> {
        faults::set_sync_delay(&self.faults(host)?, delay)
    }

    /// Lets the host's state directory have no space left: every write to a file in it fails.
    ///
    /// # Errors
    /// There is no such host, or the library is not built.
    pub fn full_disk(&self, host: &str) -> Result<()> {
        faults::set_full(&self.faults(host)?, true)
    }

    /// Lets the wall clock of the host's swarmd be wrong.
    ///
    /// # Errors
    /// There is no such host, or the library is not built.
    pub fn skew(&self, host: &str, skew: Skew) -> Result<()> {
        faults::set_skew(&self.faults(host)?, skew)
    }

    /// The control file of the faults inside a host's swarmd.
    fn faults(&self, host: &str) -> Result<PathBuf> {
        self.host(host)?;
        faults::library(&self.bin_dir)?;
        let path = faults_file(host);
        ensure!(
            path.exists(),
            "swarmd of {host} was started without the library of faults: stop and start it"
        );
        Ok(path)
    }

    /// Undoes all cuts, losses, and faults of disks and clocks.
    ///
    /// # Errors
    /// `nft` failed, or a file cannot be written; the rest is undone all the same.
    pub fn heal(&self) -> Result<()> {
        let network = self.in_switch("nft add table bridge lab && nft delete table bridge lab");
        let hosts = self.hosts();
        let files = hosts.iter().map(|host| faults_file(host));
        let cleared: Vec<_> = files
            .filter(|file| file.exists())
            .map(|file| faults::clear(&file))
            .collect();
        cleared.into_iter().collect::<Result<()>>()?;
        network.map(drop)
    }

    /// PID of the host's swarmd.
    ///
    /// # Errors
    /// It does not run.
    pub fn swarmd(&self, host: &str) -> Result<Pid> {
        match self.host(host)?.swarmd {
            Some(pid) if alive(pid) => Ok(Pid::from_raw(pid)),
            _ => bail!("swarmd of {host} does not run"),
        }
    }

    /// PID of the process that holds the host's namespaces.
    ///
    /// # Errors
    /// There is no such host.
    pub fn holder(&self, host: &str) -> Result<i32> {
        Ok(self.host(host)?.holder)
    }

    /// Lines for people: what runs.
    ///
    /// # Errors
    /// A host is gone.
    pub fn status(&self) -> Result<String> {
        let mut text = format!("registry  {REGISTRY}\n");
        for name in self.hosts() {
            let host = self.host(&name)?;
            let state = match self.swarmd(&name) {
                Ok(pid) => format!("swarmd {pid}"),
                Err(_) => "no swarmd".into(),
            };
            text += &format!("{name:9} {:15} {state}\n", host.addr);
        }
        Ok(text)
    }

    /// Ends and removes everything the lab made, and only that.
    ///
    /// # Errors
    /// Something resists; the rest is removed all the same.
    pub fn down(&self) -> Result<()> {
        let mut holders: Vec<i32> = self.hosts.values().map(|host| host.holder).collect();
        if self.switch != 0 {
            holders.push(self.switch);
        }
        // After a lab was killed, or the machine restarted, these numbers may be of other processes.
        holders.retain(|&pid| is_holder(pid));
        // What is killed may have forked meanwhile: look until nothing is left. By then nobody holds the
        // namespaces any more that tell whose it is.
        let mut namespaces = Namespaces::new();
        wait_until(
            Duration::from_secs(20),
            "the lab's processes have ended",
            || {
                namespaces.append(&mut namespaces_of(&holders)?);
                let processes = processes_in(&namespaces)?;
                for &pid in &processes {
                    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                }
                Ok(processes.is_empty().then_some(()))
            },
        )?;
        drop(namespaces);
        remove_cgroups()?;
        // `fs::remove_dir_all` recurses, and containers can nest directories deeper than a stack.
        let removed = Command::new("rm").arg("-rf").arg(lab_dir()).status()?;
        ensure!(removed.success(), "removing {}", lab_dir().display());
        Ok(())
    }

    fn host(&self, name: &str) -> Result<&Host> {
        self.hosts.get(name).ok_or_else(|| {
            anyhow!(
                "the lab has no host {name}; it has {}",
                self.hosts().join(", ")
            )
        })
    }

    /// A line for a shell that has `docker`, and `swarm`, speak to a host; or, if `cluster`, to the whole cluster by it.
    ///
    /// # Errors
    /// There is no such host.
    pub fn env(&self, name: &str, cluster: bool) -> Result<String> {
        self.host(name)?;
        let run = host_dir(name).join("run");
        let socket = if cluster {
            "cluster.sock"
        } else {
            "docker.sock"
        };
        Ok(format!(
            "unset DOCKER_TLS_VERIFY DOCKER_CERT_PATH DOCKER_CONTEXT\n\
             export DOCKER_HOST='unix://{run}/{socket}'\n\
             export SWARM_SOCKET='{run}/swarm.sock'\n",
            run = run.display()
        ))
    }

    fn save(&self) -> Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(lab_dir())?;
        file.write_all(serde_json::to_string_pretty(self)?.as_bytes())?;
        file.persist(state_file())?;
        Ok(())
    }

    /// What a script writes that is run on the switch, at 172.30.99.254: outside of the cluster.
    ///
    /// # Errors
    /// It fails; the error has what it said.
    pub fn in_switch(&self, script: &str) -> Result<String> {
        let mut command = Command::new("sh");
        enter(&mut command, self.switch)?;
        let output = command.args(["-c", script]).output()?;
        ensure!(
            output.status.success(),
            "on the switch: {script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The switch's network namespace.
    ///
    /// # Errors
    /// The lab is not up.
    pub fn switch_netns(&self) -> Result<fs::File> {
        let path = format!("/proc/{}/ns/net", self.switch);
        fs::File::open(&path).with_context(|| format!("opening {path}"))
    }

    fn add_host(&mut self, number: usize) -> Result<()> {
        let name = format!("h{number}");
        let addr = format!("{SUBNET}.{number}");
        let dir = host_dir(&name);
        let mut binds = Vec::new();
        for (own, place) in [
            ("run", "/run/swarm"),
            ("lib", "/var/lib/swarm"),
            ("etc", "/etc/swarm"),
            // For `ip netns` on a host: it names namespaces by files there.
            ("netns", "/run/netns"),
        ] {
            fs::create_dir_all(dir.join(own))?;
            // Mount points; empty directories of the machine itself.
            fs::create_dir_all(place)?;
            binds.push((dir.join(own), PathBuf::from(place)));
        }
        let mirror = match self.short_names {
            true => format!("registry-mirrors = [\"http://{REGISTRY}\"]\n"),
            false => String::new(),
        };
        fs::write(
            dir.join("etc/swarmd.toml"),
            format!(
                "insecure-registries = [\"{REGISTRY}\"]\n{mirror}cgroup-parent = \"{}\"\n",
                cgroup(&name)
            ),
        )?;
        fs::write(
            dir.join("resolv.conf"),
            format!("nameserver {SUBNET}.254\n"),
        )?;
        binds.push((dir.join("resolv.conf"), PathBuf::from("/etc/resolv.conf")));
        let holder = hold(&name, &binds)?;
        self.hosts.insert(
            name.clone(),
            Host {
                holder,
                swarmd: None,
                addr: addr.clone(),
                bin_dir: None,
            },
        );
        self.save()?;
        self.in_switch(&format!(
            "ip link add {name} type veth peer name eth0 netns {holder} && \
             ip link set {name} master br0 up"
        ))?;
        let script = format!(
            "ip link set lo up && ip link set eth0 up && ip addr add {addr}/24 dev eth0 && \
             ip route add default via {SUBNET}.254"
        );
        let output = self.run(&name, &["sh", "-c", &script])?;
        ensure!(
            output.status.success(),
            "setting up {name}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// PIDs of the programs of this name that run on the switch: "docker-registry", "dnsmasq".
    ///
    /// # Errors
    /// `/proc` cannot be read.
    pub fn processes_on_switch(&self, program: &str) -> Result<Vec<i32>> {
        let named = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| {
                // The kernel keeps fifteen characters.
                comm.trim_end() == &program[..program.len().min(15)]
            })
        };
        let all = processes_in(&namespaces_of(&[self.switch])?)?;
        Ok(all.into_iter().filter(named).collect())
    }

    /// Starts the registry, and returns when it answers.
    ///
    /// # Errors
    /// It runs already, or does not answer.
    pub fn start_registry(&self) -> Result<()> {
        let config = lab_dir().join("registry.yml");
        fs::write(
            &config,
            format!(
                "version: 0.1\nlog: {{level: warn}}\n\
                 storage: {{filesystem: {{rootdirectory: {IMAGE_DIR}/registry}}}}\n\
                 http: {{addr: {REGISTRY}}}\n"
            ),
        )?;
        self.spawn_on_switch("docker-registry", &["serve", &config.to_string_lossy()])?;
        wait_until(Duration::from_secs(20), "the registry answers", || {
            Ok(self
                .in_switch(&format!("curl -sf -o /dev/null http://{REGISTRY}/v2/"))
                .is_ok()
                .then_some(()))
        })
    }

    fn start_names(&self) -> Result<()> {
        // Answers for the names outside the cluster.
        self.spawn_on_switch(
            "dnsmasq",
            &[
                "--keep-in-foreground",
                "--no-resolv",
                "--no-hosts",
                "--pid-file=",
                "--user=root",
                "--bind-interfaces",
                "--listen-address=172.30.99.254",
                "--address=/registry.lab/172.30.99.254",
            ],
        )
    }

    fn spawn_on_switch(&self, program: &str, args: &[&str]) -> Result<()> {
        let log = fs::File::create(lab_dir().join(format!("{program}.log")))?;
        let mut command = Command::new(program);
        enter(&mut command, self.switch)?;
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .args(args)
            .env("PATH", format!("/usr/sbin:/sbin:{path}"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        // SAFETY: setsid is async-signal-safe and touches no memory of the parent.
        unsafe {
            command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(Into::into));
        }
        let child = command
            .spawn()
            .with_context(|| format!("starting {program}; is its Debian package installed?"))?;
        reap_later(child);
        Ok(())
    }
}

/// Names and references of the images that the registry serves.
///
/// # Errors
/// The images are not made yet.
pub fn images() -> Result<Vec<String>> {
    let text = fs::read_to_string(Path::new(IMAGE_DIR).join("images"))
        .map_err(|_| anyhow!("the images are not made yet: run `deploy/images`"))?;
    Ok(text
        .lines()
        .map(|name| format!("{REGISTRY}/{name}"))
        .collect())
}

/// Calls `look` until it returns a value. Its errors are retried.
///
/// A call usually starts a program, so the pause grows with the wait, up to a quarter of a second. Use [`time_until`]
/// where the duration is measured.
///
/// # Errors
/// Nothing was found within `limit`; the error has `what` and the last failure.
pub fn wait_until<T>(
    limit: Duration,
    what: &str,
    look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(limit, what, Duration::from_millis(250), look)
}

/// Like [`wait_until`], with the shortest pause throughout.
///
/// # Errors
/// As [`wait_until`].
pub fn time_until<T>(
    limit: Duration,
    what: &str,
    look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(limit, what, POLL_PAUSE_MIN, look)
}

const POLL_PAUSE_MIN: Duration = Duration::from_millis(20);

fn poll<T>(
    limit: Duration,
    what: &str,
    pause_max: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let begin = Instant::now();
    let end = begin + limit;
    loop {
        ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        let last = match look() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) => Some(error),
        };
        if Instant::now() > end {
            return match last {
                Some(error) => Err(error.context(format!("waited {limit:?} until {what}"))),
                None => Err(anyhow!("waited {limit:?} in vain until {what}")),
            };
        }
        std::thread::sleep((begin.elapsed() / 4).clamp(POLL_PAUSE_MIN, pause_max));
    }
}

/// Name of the lab's directory, and of the cgroup (in each hierarchy) that its containers are in:
/// `swarm-lab`, with the lab's own name behind it if it has one.
fn lab_name() -> String {
    match (std::env::var(NAME_VARIABLE), slot()) {
        (Ok(name), _) if !name.is_empty() => format!("swarm-lab-{name}"),
        (_, Some(slot)) => format!("swarm-lab-test{slot}"),
        _ => "swarm-lab".to_owned(),
    }
}

/// Set by nextest: tests that run side by side have different numbers.
fn slot() -> Option<String> {
    let slot = std::env::var("NEXTEST_TEST_GROUP_SLOT").ok();
    slot.filter(|slot| slot != "none")
}

/// A cgroup that [`Lab::down`] removes, in each hierarchy.
pub(crate) fn cgroup(name: &str) -> String {
    format!("/{}/{name}", lab_name())
}

/// Everything of the lab is below this directory.
fn lab_dir() -> PathBuf {
    Path::new("/var/lib").join(lab_name())
}

fn state_file() -> PathBuf {
    lab_dir().join("lab.json")
}

/// Where a host's files are, seen from outside: `run`, `lib`, `etc`, `swarmd.log`.
#[must_use]
pub fn host_dir(host: &str) -> PathBuf {
    lab_dir().join(host)
}

/// What the host's swarmd reads its faults from.
fn faults_file(host: &str) -> PathBuf {
    host_dir(host).join("faults")
}

/// The last lines of a file.
pub(crate) fn tail(path: &Path, lines: usize) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
