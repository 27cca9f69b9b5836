//! Tests of network features, and their shared helpers.

mod addresses;
mod check;
mod dual_stack;
mod encrypt_overlays;
mod encrypted;
mod endpoint_settings;
mod failover;
mod host_routing;
mod inside_task;
mod ipv6;
mod measurements;
mod policy;
mod relays;

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

/// A web server on ports 80 and 81, for IPv4 and IPv6. `/` returns "page-of-NAME", `/large` a
/// megabyte and `/cgi-bin/caller` the client's address.
const SERVER: &str = r#"mkdir -p /www/cgi-bin; cd /www; echo page-of-$0 >index.html; head -c 1000000 /dev/zero >large
printf '#!/bin/sh\necho; echo $REMOTE_ADDR\n' >cgi-bin/caller; chmod +x cgi-bin/caller; httpd -p 81; exec httpd -f"#;

/// Steps that the network tests share. Commands run on h1.
trait Steps {
    /// Creates a service with one [`SERVER`] task on `host`.
    fn server(&self, name: &str, host: &str, flags: &str) -> Result<()>;
    /// Runs a script with the host's programs in the network namespace of a service's first task.
    fn inside(&self, service: &str, script: &str) -> Result<String>;
    /// Fetches `url` from inside a service's first task.
    fn fetch(&self, service: &str, url: &str) -> Result<String>;
    /// Waits until one service gets the page of another by name.
    fn reaches(&self, from: &str, to: &str) -> Result<()>;
    /// Returns the addresses of a service's first task on its first network.
    fn addrs(&self, service: &str) -> Result<Vec<String>>;
}

impl Steps for Cluster {
    fn server(&self, name: &str, host: &str, flags: &str) -> Result<()> {
        let flags = format!(
            "--stop-signal KILL --constraint node.hostname=={host} {flags} {}",
            busybox()
        );
        let args: Vec<&str> = flags
            .split_whitespace()
            .chain(["sh", "-c", SERVER, name])
            .collect();
        self.service("h1", name, 1, &args)?;
        wait_until(WAIT_TIMEOUT, "it listens", || {
            self.fetch(name, "127.0.0.1").map(Some)
        })
        .map(drop)
    }

    fn inside(&self, service: &str, script: &str) -> Result<String> {
        let task = self
            .tasks("h1", service)?
            .into_iter()
            .next()
            .context("no task")?;
        self.host_sh(
            &task.node,
            &format!(
                "nsenter --net=/run/swarm/netns/{} sh -e <<'END'\n{script}\nEND",
                task.id
            ),
        )
    }

    fn fetch(&self, service: &str, url: &str) -> Result<String> {
        let task = self
            .tasks("h1", service)?
            .into_iter()
            .next()
            .context("no task")?;
        Ok(self
            .sh(
                &task.node,
                &task.id,
                &format!("timeout 5 wget -qO- 'http://{url}'"),
            )?
            .trim()
            .to_owned())
    }

    fn reaches(&self, from: &str, to: &str) -> Result<()> {
        wait_until(WAIT_TIMEOUT, &format!("{from} reaches {to}"), || {
            Ok((self.fetch(from, to)? == format!("page-of-{to}")).then_some(()))
        })
    }

    fn addrs(&self, service: &str) -> Result<Vec<String>> {
        let listed = self.inside(
            service,
            "ip -o address show eth0 scope global | awk '{print $4}' | cut -d/ -f1",
        )?;
        Ok(listed.lines().map(str::to_owned).collect())
    }
}

/// A background process, killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Captures the traffic on h1's link during `work`, as text.
fn captured(cluster: &Cluster, work: impl FnOnce() -> Result<()>) -> Result<String> {
    let file = host_dir("h1").join("captured");
    let mut tcpdump = cluster.command("h1", "tcpdump")?;
    tcpdump.args([
        "-i",
        "eth0",
        "-s",
        "2000",
        "-nlA",
        "--immediate-mode",
        "not tcp port 2377",
    ]);
    let mut tcpdump = Running(
        tcpdump
            .stdout(std::fs::File::create(&file)?)
            .stderr(Stdio::piped())
            .spawn()?,
    );
    let mut output = BufReader::new(tcpdump.0.stderr.take().context("a pipe")?).lines();
    ensure!(
        output.any(|line| line.is_ok_and(|line| line.contains("listening on"))),
        "tcpdump has ended"
    );
    work()?;
    wait_until(WAIT_TIMEOUT, "all is captured", || {
        cluster.host_sh(
            "h1",
            "bash -c 'echo the-last-packet >/dev/udp/172.30.99.254/9'",
        )?;
        let text = String::from_utf8_lossy(&std::fs::read(&file)?).into_owned();
        Ok(text.contains("the-last-packet").then_some(text))
    })
}

/// Makes `host` drop incoming packets that match the nftables `rule`; "" removes the rule.
fn firewall(cluster: &Cluster, host: &str, rule: &str) -> Result<()> {
    let verdict = if rule.is_empty() { "accept" } else { "drop" };
    let chain = "add table inet wall; add chain inet wall in { type filter hook prerouting priority -500; }; flush chain inet wall in";
    cluster
        .host_sh(
            host,
            &format!("nft '{chain}; add rule inet wall in {rule} {verdict}'"),
        )
        .map(drop)
}

/// Sends a signal to a helper of a host's swarmd: "names", "tunnel".
fn signal_helper(cluster: &Cluster, host: &str, helper: &str, signal: &str) -> Result<()> {
    let found = format!("pgrep --ns $$ --nslist net -f '^[^ ]+ {helper} '");
    cluster
        .host_sh(host, &format!("kill -{signal} $({found})"))
        .map(drop)
}

/// Forms a cluster from an unformed lab, with h1 as the manager at the address `manager`.
fn form(cluster: &Cluster, flags: &str, manager: &str) -> Result<()> {
    cluster.cli("h1", &format!("init {flags}"))?;
    let token = cluster.cli("h1", "join-token -q worker")?;
    for host in &cluster.hosts()[1..] {
        cluster.host_sh(
            host,
            &format!("swarm join --token {} {manager}:2377", token.trim()),
        )?;
    }
    cluster.wait_ready(WAIT_TIMEOUT)
}
