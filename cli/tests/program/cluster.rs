//! A cluster in this process, for tests of decisions and messages. Its containers are fakes.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Deserialize;
use swarm_daemon::testing::TestNode;
use swarm_lab::wait_until;
use tokio::runtime::Runtime;

/// Limit for each wait. Only a failing test reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The manager h1, and the workers h2, h3…
pub struct Cluster {
    nodes: BTreeMap<String, TestNode>,
    runtime: Runtime,
}

#[derive(Debug, Deserialize)]
pub struct Task {
    #[serde(rename = "Node")]
    pub node: String,
    #[serde(rename = "CurrentState")]
    pub state: String,
}

impl Cluster {
    pub fn up(hosts: usize) -> Result<Self> {
        let runtime = Runtime::new()?;
        let names = (1..=hosts).map(|number| format!("h{number}"));
        let nodes = names.map(|name| (name.clone(), runtime.block_on(TestNode::start(&name))));
        let cluster = Self {
            nodes: nodes.collect(),
            runtime,
        };
        let addr = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        cluster.cli(
            "h1",
            &format!("init --advertise-addr {addr} --listen-addr {addr}"),
        )?;
        // No node fails here, however busy the machine is.
        cluster.cli("h1", "cluster update --dispatcher-heartbeat 30s")?;
        let token = cluster.cli("h1", "join-token -q worker")?;
        let join = format!("join --advertise-addr 127.0.0.1 {addr} --token {token}");
        for worker in cluster.nodes.keys().skip(1) {
            cluster.cli(worker, &join)?;
        }
        wait_until(WAIT_TIMEOUT, "every node is Ready", || {
            Ok((cluster.cli("h1", "node ls")?.matches("Ready").count() == hosts).then_some(()))
        })?;
        Ok(cluster)
    }

    /// Starts the node `name`, which is in no cluster and calls itself `hostname`.
    pub fn start_node(&mut self, name: &str, hostname: &str) {
        let node = self.runtime.block_on(TestNode::start(hostname));
        self.nodes.insert(name.to_owned(), node);
    }

    /// Starts the node `name` with a copy of the data of `original`.
    pub fn copy_node(&mut self, original: &str, name: &str) -> Result<()> {
        let dir = tempfile::tempdir()?;
        self.script(original, &format!("cp -r data {}", dir.path().display()))?;
        let node = self.runtime.block_on(TestNode::start_in(dir, name));
        self.nodes.insert(name.to_owned(), node);
        Ok(())
    }

    /// The directory with the node's sockets, in which its scripts run.
    pub fn dir(&self, host: &str) -> &Path {
        self.nodes[host].dir.path()
    }

    /// Runs a script in which `swarm` and `docker` use the node.
    fn output(&self, host: &str, script: &str) -> Result<Output> {
        let dir = self.dir(host);
        let programs = Path::new(env!("CARGO_BIN_EXE_swarm")).with_file_name("");
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(dir).env_clear();
        shell.env(
            "PATH",
            format!("{}:{}", programs.display(), std::env::var("PATH")?),
        );
        shell
            .env("HOME", dir)
            .env("SWARM_SOCKET", dir.join("swarm.sock"));
        shell.env(
            "DOCKER_HOST",
            format!("unix://{}/docker.sock", dir.display()),
        );
        Ok(shell.output()?)
    }

    /// Returns a script's exit code and stderr.
    pub fn attempt(&self, host: &str, script: &str) -> Result<(Option<i32>, String)> {
        let output = self.output(host, script)?;
        Ok((output.status.code(), String::from_utf8(output.stderr)?))
    }

    /// Runs a script, which must succeed, and returns its stdout.
    pub fn script(&self, host: &str, script: &str) -> Result<String> {
        let output = self.output(host, script)?;
        ensure!(output.status.success(), "{script}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    pub fn cli(&self, host: &str, line: &str) -> Result<String> {
        self.script(host, &format!("swarm {line}"))
    }

    pub fn cli_output(&self, host: &str, line: &str) -> Result<Output> {
        self.output(host, &format!("swarm {line}"))
    }

    /// Lists the tasks that should run, with the first word of their state.
    pub fn tasks(&self, host: &str, service: &str) -> Result<Vec<Task>> {
        let list = format!("service ps -f desired-state=running --format json {service}");
        let parse = |line| {
            let mut task: Task = serde_json::from_str(line)?;
            task.state
                .truncate(task.state.find(' ').unwrap_or(usize::MAX));
            Ok(task)
        };
        self.cli(host, &list)?.lines().map(parse).collect()
    }

    /// Waits until exactly `count` tasks should run, and all do.
    pub fn wait_running(&self, host: &str, service: &str, count: usize) -> Result<Vec<Task>> {
        wait_until(
            WAIT_TIMEOUT,
            &format!("{count} tasks of {service} run"),
            || {
                let tasks = self.tasks(host, service)?;
                ensure!(
                    tasks.len() == count && tasks.iter().all(|it| it.state == "Running"),
                    "{tasks:?}"
                );
                Ok(Some(tasks))
            },
        )
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        while let Some((_, node)) = self.nodes.pop_last() {
            self.runtime.block_on(node.stop());
        }
    }
}
