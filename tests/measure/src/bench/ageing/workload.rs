//! The commands that age a cluster. After each round, it holds the same objects as before.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, Result};
use swarm_lab::host_dir;
use swarm_tests::cluster::{Cluster, busybox, nginx, noise_image};

use super::reading::Reading;
use crate::bench::Background;
use crate::bench::https::create_certificate;
use crate::bench::report::Samples;

pub(super) const DESCRIPTION: &str = "One manager and one worker run a routed site with a volume and a health check, and a crash loop. \
    Each round deploys a stack (four nginx replicas with a port and a route, and a job of four), requests its page, runs `exec`, \
    `service logs` and `status`, kills three clients that follow events and logs, and removes the stack. Its services and its route have new names each time. \
    Every 20th round also lists the last minute's events, pushes and removes a new image, and backs up the state and the volumes.";

/// The number of rounds from one push and backup to the next.
const CHORES_EVERY: usize = 20;

pub(super) struct Workload {
    pub cluster: Cluster,
    /// A `swarm` command that connects to the manager over TLS.
    remote_cli: String,
    /// The times of the commands since the last reading, in ms.
    latencies: BTreeMap<&'static str, Samples>,
}

impl Workload {
    /// Forms the cluster, and starts the services that stay.
    pub fn start() -> Result<Self> {
        let mut cluster = Cluster::up(2, 1)?;
        let remote_cli = cluster.remote_cli("h1")?;
        create_certificate(&cluster)?;
        let site = [
            "--mode=global",
            "--route=host=shop.example,port=80,tls-secret=pem",
            "--mount=src=data,dst=/var/www/html",
            "--health-cmd=true",
            "--health-interval=2s",
            &nginx(),
        ];
        cluster.service("h1", "site", 2, &site)?;
        let create = "swarm service create --detach --name crash --restart-delay 1s";
        let crash = format!("{create} {} sh -c 'echo failed; exit 1'", busybox());
        cluster.host_sh("h1", &crash)?;
        Ok(Self {
            cluster,
            remote_cli,
            latencies: BTreeMap::new(),
        })
    }

    pub fn round(&mut self, round: usize) -> Result<()> {
        std::fs::write(host_dir("h1").join("stack.yaml"), stack_file(round))?;
        let clients = self.connect_clients()?;
        let deploy = "swarm stack deploy -qc stack.yaml --detach=false app";
        self.time("stack deploy", deploy)?;
        let addr = self.cluster.addr(["h1", "h2"][round / 2 % 2])?;
        let urls = format!("https://v{round}.shop.example https://shop.example http://{addr}:8080");
        let get = format!("curl -fsSk --fail-early --connect-to ::{addr}: {urls}");
        self.time("three requests", &get)?;
        self.time("exec", &format!("swarm exec app_web{round}.1 true"))?;
        self.time(
            "service logs",
            &format!("swarm service logs app_job{round}"),
        )?;
        // The crash loop is a finding, which makes the status 2.
        self.time("status", "swarm status || [ $? = 2 ]")?;
        drop(clients);
        self.time("stack rm", "swarm stack rm --detach=false app")?;
        if round % CHORES_EVERY == 1 {
            self.chores()?;
        }
        Ok(())
    }

    /// Returns the median time of each command since the last call.
    pub fn take_latencies(&mut self) -> Reading {
        let all = std::mem::take(&mut self.latencies).into_iter();
        all.map(|(name, times)| (format!("latency in ms: {name}"), times.p50()))
            .collect()
    }

    fn chores(&mut self) -> Result<()> {
        self.time("events", "swarm events --since 1m")?;
        let image = noise_image(&host_dir("h1"), 1);
        self.cluster.host_sh("h1", &image)?;
        self.time("image push", "swarm image push -q --tag noise noise.tar")?;
        let backup = "SWARM_PASSPHRASE='a long passphrase' swarm backup --volumes \"$PWD/backups\"";
        self.time(
            "backup",
            &format!("rm -rf backups; mkdir backups; {backup}"),
        )?;
        self.time("image rm", "swarm image rm noise")
    }

    /// Starts clients of streams on the worker. Dropping one kills it, so it never says goodbye.
    fn connect_clients(&self) -> Result<Vec<Background>> {
        let commands = [
            format!("{} events --follow --since 1s", self.remote_cli),
            format!("{} service logs --follow --tail 1 site", self.remote_cli),
            "curl -sSN --unix-socket /run/swarm/docker.sock http://docker/events".to_owned(),
        ];
        let connect = |line: &String| {
            let mut command = self.cluster.command("h2", "sh")?;
            command.args(["-c", &format!("exec {line}")]);
            Ok(Background(command.stdout(Stdio::null()).spawn()?))
        };
        commands.iter().map(connect).collect()
    }

    /// Runs a script in the manager's directory, and records its time.
    fn time(&mut self, name: &'static str, script: &str) -> Result<()> {
        let script = format!("cd {}; {script}", host_dir("h1").display());
        let begin = Instant::now();
        self.cluster.host_sh("h1", &script).context(name)?;
        let times = self.latencies.entry(name).or_default();
        times.push(begin.elapsed().as_secs_f64() * 1e3);
        Ok(())
    }
}

fn stack_file(round: usize) -> String {
    format!(
        "services:
  web{round}:
    image: {}
    ports: ['8080:80']
    x-routes: [{{host: v{round}.shop.example, port: 80, tls_secret: pem}}]
    deploy: {{replicas: 4, update_config: {{monitor: 1ms}}}}
  job{round}:
    image: {}
    command: echo done
    deploy: {{mode: replicated-job, replicas: 4}}
secrets: {{pem: {{external: true}}}}
",
        nginx(),
        busybox()
    )
}
