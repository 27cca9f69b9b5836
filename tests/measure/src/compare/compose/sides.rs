//! The two labs that run the stacks: Compose on one Docker Engine, and three managers of `swarm`.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::engine::Engine;

use super::stack::{COMPOSE, Service, Stack};

/// The host on which commands run.
const CONSOLE: &str = "h1";

/// How a host goes down.
#[derive(Clone, Copy, Debug)]
pub(super) enum Outage {
    Reboot,
    PowerCut,
}

pub(super) trait Side: Sync {
    fn name(&self) -> &'static str;

    /// Creates or updates a stack, with this version of its images.
    fn deploy(&self, stack: &Stack, version: u32) -> Result<()>;

    /// Runs a script in the container of a service, and returns its output.
    fn exec(&self, stack: &Stack, service: &Service, script: &str) -> Result<String>;

    /// Takes each host down and boots it, one after the other.
    fn interrupt_hosts(&mut self, outage: Outage) -> Result<()>;

    /// Lists the containers of a stack, for an error message.
    fn describe(&self, stack: &Stack) -> String;
}

/// Creates the stack's directories on every host, and runs `command` beside its `compose.yaml`.
fn run_beside_file(lab: &Cluster, stack: &Stack, version: u32, command: &str) -> Result<()> {
    let own = stack.directory();
    let directories = stack.directories.iter().chain([&own]);
    let directories = shlex::try_join(directories.filter_map(|path| path.to_str()))?;
    for host in lab.hosts() {
        lab.host_sh(&host, &format!("mkdir -p {directories}"))?;
    }
    let script = format!(r#"cd "$1" && printf %s "$2" >compose.yaml && timeout 600 {command}"#);
    let (own, file) = (own.to_string_lossy(), stack.file(version).to_string());
    let output = lab.run(CONSOLE, &["sh", "-c", &script, "sh", &own, &file])?;
    ensure!(
        output.status.success(),
        "{command}: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

pub(super) struct Compose {
    /// Before the lab, so that it is dropped first.
    engine: Engine,
    lab: Cluster,
}

impl Compose {
    pub(super) fn start() -> Result<Self> {
        let mut lab = Cluster::unformed(1)?;
        lab.stop(CONSOLE)?;
        let engine = Engine::start(&lab, CONSOLE)?;
        Ok(Self { engine, lab })
    }
}

impl Side for Compose {
    fn name(&self) -> &'static str {
        "compose"
    }

    fn deploy(&self, stack: &Stack, version: u32) -> Result<()> {
        let socket = self.engine.socket().display();
        let command = format!(
            "{COMPOSE} --host unix://{socket} --project-name {} up --detach",
            stack.name
        );
        run_beside_file(&self.lab, stack, version, &command)
    }

    fn exec(&self, stack: &Stack, service: &Service, script: &str) -> Result<String> {
        let container = format!("{}-{}-1", stack.name, service.name);
        self.engine
            .docker(&["exec", &container, "sh", "-c", script])
    }

    fn interrupt_hosts(&mut self, outage: Outage) -> Result<()> {
        take_down(&mut self.lab, CONSOLE, outage)?;
        self.lab.power_on(CONSOLE)?;
        self.lab.stop(CONSOLE)?;
        self.engine = Engine::start(&self.lab, CONSOLE)?;
        Ok(())
    }

    fn describe(&self, stack: &Stack) -> String {
        let filter = format!("label=com.docker.compose.project={}", stack.name);
        let listing = self.engine.docker(&["ps", "--all", "--filter", &filter]);
        listing.unwrap_or_else(|error| error.to_string())
    }
}

pub(super) struct Nodes(Cluster);

impl Nodes {
    pub(super) fn start() -> Result<Self> {
        Ok(Self(Cluster::up(3, 3)?))
    }
}

impl Side for Nodes {
    fn name(&self) -> &'static str {
        "swarm"
    }

    fn deploy(&self, stack: &Stack, version: u32) -> Result<()> {
        let command = format!(
            "swarm stack deploy --detach=false -c compose.yaml {}",
            stack.name
        );
        run_beside_file(&self.0, stack, version, &command)
    }

    fn exec(&self, stack: &Stack, service: &Service, script: &str) -> Result<String> {
        let task = format!("{}_{}.1", stack.name, service.name);
        self.0.sh(CONSOLE, &task, script)
    }

    fn interrupt_hosts(&mut self, outage: Outage) -> Result<()> {
        let hosts = self.0.hosts();
        for (host, witness) in hosts.iter().zip(hosts.iter().cycle().skip(1)) {
            take_down(&mut self.0, host, outage)?;
            // Only then are its tasks replaced on other nodes.
            wait_until(WAIT_TIMEOUT, &format!("{host} is down"), || {
                Ok((self.0.status_of(witness, host)? == "Down").then_some(()))
            })?;
            self.0.power_on(host)?;
            self.0.wait_ready(WAIT_TIMEOUT)?;
        }
        Ok(())
    }

    fn describe(&self, stack: &Stack) -> String {
        let args = ["stack", "ps", "--no-trunc", &stack.name];
        let listing = self.0.swarm(CONSOLE, &args);
        listing.unwrap_or_else(|error| error.to_string())
    }
}

fn take_down(lab: &mut Cluster, host: &str, outage: Outage) -> Result<()> {
    match outage {
        Outage::Reboot => lab.shut_down(host),
        Outage::PowerCut => lab.power_off(host),
    }
}
