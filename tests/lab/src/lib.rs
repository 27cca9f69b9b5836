//! The lab: hosts as namespaces, joined by a switch that also carries an image registry.
//!
//! Each host has its own network, mount and UTS namespaces, kept alive by a sleeping holder
//! process, and its own `/run`, `/var/lib/swarm`, `/etc/swarm` and `/etc/resolv.conf`. The
//! machine's mounts stay visible, including cgroups (`ip netns exec` would hide them). Nothing is
//! added to the root network namespace. [`Lab::down`] kills only processes in the lab's namespaces
//! and their descendants.

mod daemon;
mod fault_injection;
pub mod faults;
mod links;
mod nat;
mod power;
mod processes;
mod relay;
mod setup;
mod shaper;
mod wait;
mod writeback;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

pub use self::nat::Nat;
use self::nat::Router;
pub use self::processes::alive;
use self::processes::{
    enter, is_holder, kill_all, namespaces_of, processes_in, remove_cgroups, run_script,
};
pub use self::relay::run_relay;
pub use self::shaper::Link;
pub use self::wait::{time_until, wait_until};

/// The images, kept between labs because making them takes a while.
pub const IMAGE_DIR: &str = "/var/cache/swarm-lab";
/// First three bytes of the hosts' addresses.
const SUBNET: &str = "172.30.99";
/// The same with [`LabConfig::public`]: a documentation range.
const PUBLIC_SUBNET: &str = "198.51.100";
const HOSTS_MAX: usize = 50;
/// The registry, on the switch.
pub const REGISTRY: &str = "172.30.99.254:5000";
/// Environment variable that names a lab, so that several can run. Unset or empty: the default lab.
pub const NAME_VARIABLE: &str = "SWARM_LAB";

/// A running lab, as saved in its state file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lab {
    bin_dir: PathBuf,
    managers: usize,
    switch: i32,
    hosts: BTreeMap<String, Host>,
    /// As in [`LabConfig`].
    #[serde(default)]
    short_names: bool,
    /// As in [`LabConfig`].
    #[serde(default)]
    public: bool,
    /// Time taken to form the cluster; known only to the process that formed it.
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
    /// Directory of this host's `swarm` and `swarmd`, if it differs from the lab's.
    #[serde(default)]
    bin_dir: Option<PathBuf>,
    /// Whether it is a copy of another host, and so no node of its own.
    #[serde(default)]
    is_clone: bool,
    /// Its NAT router, if it is behind one.
    #[serde(default)]
    router: Option<Router>,
}

/// Configuration for [`Lab::up`].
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
    /// Whether short image names such as "nginx" resolve to the lab's registry. Early versions of
    /// swarmd lack the required setting.
    pub short_names: bool,
    /// The hosts that are each behind a router of their own. Faults and links act on its uplink.
    pub nat: Vec<(String, Nat)>,
    /// The links that are set before the cluster forms.
    pub links: Vec<(String, Link)>,
    /// The hosts whose data directory is on a disk of its own.
    pub disks: Vec<String>,
    /// Whether hosts and routers use 198.51.100.N, which swarmd takes for public addresses.
    pub public: bool,
}

impl LabConfig {
    /// `hosts` hosts, the first `managers` of them managers, with the binaries of [`bin_dir`].
    ///
    /// # Errors
    /// Fails if the binaries are not built.
    pub fn new(hosts: usize, managers: usize) -> Result<Self> {
        Ok(Self {
            hosts,
            managers,
            bin_dir: bin_dir()?,
            form: true,
            short_names: true,
            nat: Vec::new(),
            links: Vec::new(),
            disks: Vec::new(),
            public: false,
        })
    }

    /// Puts any two hosts `round_trip` apart.
    #[must_use]
    pub fn apart(mut self, round_trip: Duration) -> Self {
        let link = Link {
            delay: round_trip / 2,
            ..Link::default()
        };
        let numbers = (1..=self.hosts).filter(|_| !round_trip.is_zero());
        self.links = numbers.map(|number| (format!("h{number}"), link)).collect();
        self
    }
}

/// The directory of the binaries: `SWARM_BIN_DIR`, or that of the running program.
///
/// # Errors
/// Fails if the binaries are missing.
pub fn bin_dir() -> Result<PathBuf> {
    let dir = match std::env::var_os("SWARM_BIN_DIR") {
        Some(dir) => PathBuf::from(dir),
        None => own_dir()?,
    };
    ensure!(
        dir.join("swarmd").exists() && dir.join("swarm").exists(),
        "no swarm and swarmd in {}; run `deploy/build` first, or set SWARM_BIN_DIR",
        dir.display()
    );
    Ok(dir.canonicalize()?)
}

/// The directory with the programs of this build.
fn own_dir() -> Result<PathBuf> {
    let mut own = std::env::current_exe()?;
    own.pop();
    // Cargo puts test binaries in `build/PACKAGE/HASH/out`, below the programs.
    let levels = if own.ends_with("out") { 4 } else { 0 };
    Ok(own.ancestors().nth(levels).unwrap_or(&own).to_owned())
}

/// Set by the signal handler to abort setup and remove the partial lab.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);
/// Set during cleanup, which signals must not interrupt.
static REMOVING: AtomicBool = AtomicBool::new(false);

/// Installs handlers so that SIGINT, SIGTERM and SIGHUP abort lab setup with an error, which
/// triggers cleanup, instead of killing the process.
///
/// # Errors
/// Fails if a handler cannot be installed.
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
    /// Creates the hosts, starts swarmd on each, forms the cluster and waits until all nodes are
    /// Ready. Removes the partial lab if a step fails.
    ///
    /// # Errors
    /// Fails if there is a lab already, or a step failed.
    pub fn up(config: &LabConfig) -> Result<Self> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "the lab makes namespaces: it needs root"
        );
        ensure!(
            (1..=HOSTS_MAX).contains(&config.hosts)
                && (1..=config.hosts).contains(&config.managers),
            "the lab has 1 to {HOSTS_MAX} hosts and at least one manager among them"
        );
        config.check_networks()?;
        ensure!(
            lab_name()
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-'),
            "{NAME_VARIABLE} may have letters, digits and '-' only"
        );
        if state_file().exists() && std::env::var_os(NAME_VARIABLE).is_none() && slot().is_some() {
            // This test owns the slot, so the existing lab was left by a killed test.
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
            public: config.public,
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

    /// From the start of the first swarmd until all nodes were Ready; `None` if this process has
    /// not formed the cluster.
    #[must_use]
    pub fn formed_in(&self) -> Option<Duration> {
        self.formed_in
    }

    /// Loads the running lab from its state file.
    ///
    /// # Errors
    /// Fails if no lab is running.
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

    /// A host's own address. Behind NAT, it differs from [`Lab::public_addr`].
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub fn addr(&self, host: &str) -> Result<&str> {
        Ok(&self.host(host)?.addr)
    }

    /// A command in a host's namespaces, not yet started. `swarm` and `swarmd` are on its PATH.
    ///
    /// # Errors
    /// Fails if there is no such host.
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
        // After `lab env`, these would send the commands of every host to one.
        for name in ["SWARM_SOCKET", "DOCKER_HOST"] {
            if std::env::var(name).is_ok_and(|it| it.contains(&*lab_dir().to_string_lossy())) {
                command.env_remove(name);
            }
        }
        Ok(command)
    }

    /// Runs a command on a host to completion and returns its output.
    ///
    /// # Errors
    /// Fails if the command cannot be started. A non-zero exit status is not an error.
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
    /// Fails if the command fails; the error includes its standard error.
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

    /// Waits until the first host reports all nodes Ready and all managers reachable.
    ///
    /// # Errors
    /// Fails if `limit` expires.
    pub fn wait_ready(&self, limit: Duration) -> Result<()> {
        let first = &self.hosts()[0];
        let nodes = self.hosts.values().filter(|host| !host.is_clone).count();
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
            Ok((ready == nodes && managing == self.managers).then_some(()))
        })
    }

    /// PID of the host's swarmd.
    ///
    /// # Errors
    /// Fails if swarmd is not running.
    pub fn swarmd(&self, host: &str) -> Result<Pid> {
        match self.host(host)?.swarmd {
            Some(pid) if alive(pid) => Ok(Pid::from_raw(pid)),
            _ => bail!("swarmd of {host} does not run"),
        }
    }

    /// PID of the process that holds the host's namespaces.
    ///
    /// # Errors
    /// Fails if there is no such host.
    pub fn holder(&self, host: &str) -> Result<i32> {
        Ok(self.host(host)?.holder)
    }

    /// Returns a table of the hosts and their swarmd processes.
    ///
    /// # Errors
    /// Fails if a host is gone.
    pub fn status(&self) -> Result<String> {
        let mut text = format!("registry  {REGISTRY}\n");
        for name in self.hosts() {
            let host = self.host(&name)?;
            let state = match self.swarmd(&name) {
                Ok(pid) => format!("swarmd {pid}"),
                Err(_) => "no swarmd".into(),
            };
            let mut facts = vec![state];
            if let Some(router) = host.router {
                let kind = format!("{:?}", router.nat).to_lowercase();
                facts.push(format!("behind {kind} NAT at {}", self.public_addr(&name)?));
            }
            facts.extend(self.describe_link(&name)?);
            text += &format!("{name:9} {:15} {}\n", host.addr, facts.join(", "));
        }
        Ok(text)
    }

    /// Kills the lab's processes and removes its cgroups and files.
    ///
    /// # Errors
    /// Fails if a process, cgroup or file cannot be removed.
    pub fn down(&self) -> Result<()> {
        let mut holders: Vec<i32> = self.hosts.values().map(|host| host.holder).collect();
        let routers = self.hosts.values().filter_map(|host| host.router);
        holders.extend(routers.map(|router| router.holder));
        if self.switch != 0 {
            holders.push(self.switch);
        }
        // The PIDs may have been reused if the lab was killed or the machine restarted.
        holders.retain(|&pid| is_holder(pid));
        kill_all(&holders)?;
        remove_cgroups(&lab_name())?;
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

    /// Returns shell commands that point `docker` and `swarm` at a host. With `cluster`, `docker`
    /// uses the host's cluster-wide socket.
    ///
    /// # Errors
    /// Fails if there is no such host.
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

    /// Stores one host's entry. Other processes may be changing other hosts.
    fn save_host(&self, name: &str) -> Result<()> {
        let dir = fs::File::open(lab_dir())?;
        dir.lock()?;
        let mut stored = Self::open()?;
        stored.hosts.remove(name);
        stored.hosts.extend(
            self.hosts
                .get(name)
                .map(|host| (name.to_owned(), host.clone())),
        );
        stored.save()?;
        // A child that another thread has forked would keep the lock.
        Ok(dir.unlock()?)
    }

    fn save(&self) -> Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(lab_dir())?;
        file.write_all(serde_json::to_string_pretty(self)?.as_bytes())?;
        file.persist(state_file())?;
        Ok(())
    }

    /// A command on the switch, not yet started.
    pub fn switch_command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new(program);
        enter(&mut command, self.switch)?;
        Ok(command)
    }

    /// Runs a script on the switch (172.30.99.254, outside the cluster) and returns its output.
    ///
    /// # Errors
    /// Fails if the script fails; the error includes its standard error.
    pub fn in_switch(&self, script: &str) -> Result<String> {
        run_script(self.switch, script).map_err(|error| anyhow!("on the switch: {error:#}"))
    }

    /// Runs a script on a host.
    fn on_host(&self, host: &str, script: &str) -> Result<()> {
        let output = self.run(host, &["sh", "-c", script])?;
        ensure!(
            output.status.success(),
            "on {host}: {script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Opens a file as a host sees it, such as one of its network namespaces.
    ///
    /// # Errors
    /// Fails if there is no such host or file.
    pub fn open_file(&self, host: &str, path: &str) -> Result<fs::File> {
        let outside = format!("/proc/{}/root{path}", self.holder(host)?);
        fs::File::open(outside).with_context(|| format!("opening {path} on {host}"))
    }

    /// The switch's network namespace.
    ///
    /// # Errors
    /// Fails if the lab is not up.
    pub fn switch_netns(&self) -> Result<fs::File> {
        let path = format!("/proc/{}/ns/net", self.switch);
        fs::File::open(&path).with_context(|| format!("opening {path}"))
    }

    /// PIDs of the programs of this name that run on the switch: "docker-registry", "dnsmasq".
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read.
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
}

/// Names and references of the images that the registry serves.
///
/// # Errors
/// Fails if the images are not made yet.
pub fn images() -> Result<Vec<String>> {
    let text = fs::read_to_string(Path::new(IMAGE_DIR).join("images"))
        .map_err(|_| anyhow!("the images are not made yet: run `deploy/images`"))?;
    Ok(text
        .lines()
        .map(|name| format!("{REGISTRY}/{name}"))
        .collect())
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
pub fn cgroup(name: &str) -> String {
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

/// Returns the path of the host's fault control file.
fn faults_file(host: &str) -> PathBuf {
    host_dir(host).join("faults")
}

/// The last lines of a file.
pub fn tail(path: &Path, lines: usize) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
