//! Creates the lab's switch, registry, DNS server and hosts, and forms the cluster.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::processes::{hold, reap_later, run_script};
use super::{
    Host, IMAGE_DIR, INTERRUPTED, Lab, LabConfig, Nat, PUBLIC_SUBNET, REGISTRY, SUBNET, cgroup,
    host_dir, lab_dir, wait_until,
};

/// The size of each of [`LabConfig::disks`], whose images are sparse.
const DISK_MEGABYTES: u64 = 4096;

impl LabConfig {
    /// Checks the hosts that `nat` and `links` name.
    pub(super) fn check_networks(&self) -> Result<()> {
        let is_among = |name: &str, count| (1..=count).any(|it: usize| name == format!("h{it}"));
        let homes: Vec<_> = self.nat.iter().map(|(name, _)| name).collect();
        let linked: Vec<_> = self.links.iter().map(|(name, _)| name).collect();
        for names in [&homes, &linked] {
            for (index, name) in names.iter().enumerate() {
                ensure!(
                    is_among(name, self.hosts),
                    "the lab has no host {name:?}; it has h1 to h{}",
                    self.hosts
                );
                ensure!(
                    !names[..index].contains(name),
                    "{name} is named twice; a host has one router and one link"
                );
            }
        }
        for name in homes {
            ensure!(
                !(self.form && is_among(name, self.managers)),
                "no node could reach the manager {name} behind NAT; choose a worker, or use --no-cluster"
            );
        }
        Ok(())
    }
}

impl Lab {
    pub(super) fn build(&mut self, config: &LabConfig) -> Result<()> {
        self.switch = hold("switch", &[])?;
        self.save()?;
        // Without an address of its own, the bridge would change it when a host is disconnected.
        self.in_switch(
            "ip link set lo up && ip link add br0 address 02:00:00:00:00:fe type bridge && ip link set br0 up \
             && ip addr add 172.30.99.254/24 dev br0",
        )?;
        if self.public {
            self.in_switch(&format!("ip addr add {}/24 dev br0", self.gateway()))?;
        }
        self.start_dns()?;
        self.start_registry()?;
        for number in 1..=config.hosts {
            ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
            let name = format!("h{number}");
            let nat = config.nat.iter().find(|(host, _)| *host == name);
            self.add_host(number, nat.map(|(_, nat)| *nat))?;
        }
        for (host, link) in &config.links {
            self.set_link(host, *link)?;
        }
        let names: Vec<String> = self.hosts();
        let begin = Instant::now();
        for name in &names {
            self.start(name)?;
        }
        for host in BTreeSet::from_iter(&config.disks) {
            self.add_disk(host, DISK_MEGABYTES)?;
        }
        if config.form {
            self.form()?;
            self.formed_in = Some(begin.elapsed());
        }
        Ok(())
    }

    fn form(&self) -> Result<()> {
        let names = self.hosts();
        let first = &names[0];
        let addr = self.addr(first)?.to_owned();
        self.swarm(first, &["init", "--advertise-addr", &addr])?;
        for (number, name) in names.iter().enumerate().skip(1) {
            let role = if number < self.managers {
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
        self.wait_ready(Duration::from_secs(60))
    }

    /// Creates and boots a host, and returns its name.
    pub(super) fn add_host(&mut self, number: usize, nat: Option<Nat>) -> Result<String> {
        let name = format!("h{number}");
        let dir = host_dir(&name);
        fs::create_dir_all(dir.join("etc"))?;
        let mirror = if self.short_names {
            format!("registry-mirrors = [\"http://{REGISTRY}\"]\n")
        } else {
            String::new()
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
        let host = Host {
            holder: 0,
            swarmd: None,
            addr: format!("{}.{number}", self.subnet()),
            bin_dir: None,
            is_clone: false,
            router: None,
        };
        self.hosts.insert(name.clone(), host);
        if let Some(nat) = nat {
            self.add_router(&name, nat)?;
        }
        self.boot(&name)?;
        Ok(name)
    }

    /// Creates a host's namespaces and connects it to the switch or to its router.
    pub(super) fn boot(&mut self, name: &str) -> Result<()> {
        let dir = host_dir(name);
        let mut binds = Vec::new();
        for (own, place) in [
            ("run", "/run/swarm"),
            ("lib", "/var/lib/swarm"),
            ("etc", "/etc/swarm"),
            // For `ip netns` on a host: it names namespaces by files there.
            ("netns", "/run/netns"),
        ] {
            fs::create_dir_all(dir.join(own))?;
            // Mount points outside /run are empty directories of the machine itself.
            if !place.starts_with("/run") {
                fs::create_dir_all(place)?;
            }
            binds.push((dir.join(own), PathBuf::from(place)));
        }
        binds.push((dir.join("resolv.conf"), PathBuf::from("/etc/resolv.conf")));
        let host = self.hosts.get_mut(name).context("no such host")?;
        host.holder = hold(name, &binds)?;
        let (holder, addr, router) = (host.holder, host.addr.clone(), host.router);
        self.save_host(name)?;
        match router {
            Some(router) => router.plug_in(holder),
            None => self.plug_in(name, holder, &addr),
        }
    }

    /// Configures `eth0` in the namespace of `holder`.
    pub(super) fn set_address(holder: i32, addr: &str, gateway: &str) -> Result<()> {
        let script = format!(
            "ip link set lo up && ip link set eth0 up && ip addr add {addr}/24 dev eth0 && \
             ip route add default via {gateway}"
        );
        run_script(holder, &script).map(drop)
    }

    fn subnet(&self) -> &'static str {
        if self.public { PUBLIC_SUBNET } else { SUBNET }
    }

    /// The switch's address in the hosts' subnet.
    pub(super) fn gateway(&self) -> String {
        format!("{}.254", self.subnet())
    }

    /// Starts the registry, and waits until it responds.
    ///
    /// # Errors
    /// Fails if the registry cannot be started or does not respond.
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
        self.spawn_on_switch(
            "docker-registry",
            "docker-registry",
            &["serve", &config.to_string_lossy()],
        )?;
        wait_until(Duration::from_secs(20), "the registry answers", || {
            Ok(self
                .in_switch(&format!("curl -sf -o /dev/null http://{REGISTRY}/v2/"))
                .is_ok()
                .then_some(()))
        })
    }

    /// Kills the registry, and waits until it has ended.
    ///
    /// # Errors
    /// Fails if it does not end.
    pub fn stop_registry(&self) -> Result<()> {
        wait_until(Duration::from_secs(20), "the registry has ended", || {
            let running = self.processes_on_switch("docker-registry")?;
            for &pid in &running {
                let pid = nix::unistd::Pid::from_raw(pid);
                nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL)?;
            }
            Ok(running.is_empty().then_some(()))
        })
    }

    fn start_dns(&self) -> Result<()> {
        // DNS server for names outside the cluster.
        self.spawn_on_switch(
            "dnsmasq",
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

    /// Starts a program whose output goes to `name.log`.
    pub(super) fn spawn_on_switch(&self, name: &str, program: &str, args: &[&str]) -> Result<()> {
        let log = fs::File::create(lab_dir().join(format!("{name}.log")))?;
        let mut command = self.switch_command(program)?;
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
