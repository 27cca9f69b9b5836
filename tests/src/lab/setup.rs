//! Creates the lab's switch, registry, DNS server and hosts, and forms the cluster.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::processes::{hold, reap_later};
use super::{
    Host, IMAGE_DIR, INTERRUPTED, Lab, LabConfig, REGISTRY, SUBNET, cgroup, host_dir, lab_dir,
    wait_until,
};

impl Lab {
    pub(super) fn build(&mut self, config: &LabConfig) -> Result<()> {
        self.switch = hold("switch", &[])?;
        self.save()?;
        // Without an address of its own, the bridge would change it when a host is disconnected.
        self.in_switch(
            "ip link set lo up && ip link add br0 address 02:00:00:00:00:fe type bridge && ip link set br0 up \
             && ip addr add 172.30.99.254/24 dev br0",
        )?;
        self.start_dns()?;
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
    pub(super) fn add_host(&mut self, number: usize) -> Result<String> {
        let name = format!("h{number}");
        let dir = host_dir(&name);
        fs::create_dir_all(dir.join("etc"))?;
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
        let host = Host {
            holder: 0,
            swarmd: None,
            addr: format!("{SUBNET}.{number}"),
            bin_dir: None,
            is_clone: false,
        };
        self.hosts.insert(name.clone(), host);
        self.boot(&name)?;
        Ok(name)
    }

    /// Creates a host's namespaces and connects it to the switch.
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
        let (holder, addr) = (host.holder, host.addr.clone());
        self.save_host(name)?;
        // The same MAC address at each boot, so that the other hosts' ARP caches stay valid.
        let mac = format!("02:00:00:00:00:{:0>2}", &name[1..]);
        self.in_switch(&format!(
            "ip link add {name} type veth peer name eth0 address {mac} netns {holder} && \
             ip link set {name} master br0 up"
        ))?;
        let script = format!(
            "ip link set lo up && ip link set eth0 up && ip addr add {addr}/24 dev eth0 && \
             ip route add default via {SUBNET}.254"
        );
        self.on_host(name, &script)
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
        self.spawn_on_switch("docker-registry", &["serve", &config.to_string_lossy()])?;
        wait_until(Duration::from_secs(20), "the registry answers", || {
            Ok(self
                .in_switch(&format!("curl -sf -o /dev/null http://{REGISTRY}/v2/"))
                .is_ok()
                .then_some(()))
        })
    }

    fn start_dns(&self) -> Result<()> {
        // DNS server for names outside the cluster.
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
