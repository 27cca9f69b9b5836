//! Test fixture: a lab that is removed on drop, with helpers for common cluster operations.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{Lab, LabConfig, REGISTRY, host_dir, wait_until};
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::{GetClusterRequest, UpdateClusterRequest};
use tonic::transport::{Channel, Endpoint};

/// Timeout for operations that normally take a second; generous because the machine may be busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A lab for one test: removed when dropped, also after a failure.
pub struct Cluster {
    lab: Lab,
}

/// A line of `service ps`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskLine {
    /// Full ID.
    pub id: String,
    /// Task name, such as "web.1".
    pub name: String,
    /// Host name.
    pub node: String,
    /// Current state, such as "Running".
    pub state: String,
}

impl Cluster {
    /// `hosts` hosts, the first `managers` of them managers, all Ready.
    ///
    /// # Errors
    /// Fails if a setup step fails, after removing the partial lab.
    pub fn up(hosts: usize, managers: usize) -> Result<Self> {
        Ok(Self {
            lab: Lab::up(&LabConfig::new(hosts, managers)?)?,
        })
    }

    /// Like [`Self::up`], with the encryption of all overlays turned off.
    ///
    /// # Errors
    /// Fails if a setup step fails, after removing the partial lab.
    pub fn unencrypted(hosts: usize, managers: usize) -> Result<Self> {
        let cluster = Self::up(hosts, managers)?;
        cluster.swarm("h1", &["cluster", "update", "--encrypt-overlays=false"])?;
        Ok(cluster)
    }

    /// Takes ownership of an existing lab.
    #[must_use]
    pub fn of(lab: Lab) -> Self {
        Self { lab }
    }

    /// Hosts on which swarmd runs, in no cluster yet.
    ///
    /// # Errors
    /// Fails if a setup step fails, after removing the partial lab.
    pub fn unformed(hosts: usize) -> Result<Self> {
        let mut config = LabConfig::new(hosts, 1)?;
        config.form = false;
        Ok(Self {
            lab: Lab::up(&config)?,
        })
    }

    /// Starts one manager whose data directory is a file system of `kind`, such as "xfs", with
    /// `megabytes` MiB.
    ///
    /// # Errors
    /// Fails if the machine has no loop devices, or cannot create that file system.
    pub fn on_file_system(kind: &str, megabytes: u64) -> Result<Self> {
        let mut cluster = Self::unformed(1)?;
        cluster.stop("h1")?;
        let disk = swarm_lab::host_dir("h1").join(kind);
        let (disk, options) = (disk.display(), if kind == "ext4" { "-m 0" } else { "" });
        let script = format!(
            "set -e; truncate -s {megabytes}M {disk}; mkfs.{kind} -q {options} {disk}
            mount -o loop {disk} /var/lib/swarm"
        );
        cluster.host_sh("h1", &script)?;
        cluster.start("h1")?;
        cluster.swarm("h1", &["init"])?;
        Ok(cluster)
    }

    /// Restarts `host` with its data directory on a file system of its own, of `size` (such as
    /// `24m`), so that a test does not depend on how full or fast the machine's disk is.
    ///
    /// # Errors
    /// Fails if the data does not fit, or the node does not stop or start.
    pub fn use_own_disk(&mut self, host: &str, size: &str) -> Result<()> {
        self.stop(host)?;
        let script = format!(
            "set -e; cp -a /var/lib/swarm /run/kept; mount -t tmpfs -o size={size} own /var/lib/swarm
            cp -a /run/kept/. /var/lib/swarm/; rm -r /run/kept"
        );
        self.host_sh(host, &script)?;
        self.start(host)
    }

    /// Lists a service's tasks with desired state running, as seen from `host`.
    ///
    /// # Errors
    /// Fails if `swarm` failed.
    pub fn tasks(&self, host: &str, service: &str) -> Result<Vec<TaskLine>> {
        let text = self.swarm(
            host,
            &[
                "service",
                "ps",
                service,
                "--no-trunc",
                "--filter",
                "desired-state=running",
                "--format",
                "{{.ID}}|{{.Name}}|{{.Node}}|{{.CurrentState}}",
            ],
        )?;
        text.lines()
            .map(|line| {
                let mut parts = line.split('|').map(str::to_owned);
                let mut next = || {
                    parts
                        .next()
                        .with_context(|| format!("a line of service ps: {line}"))
                };
                Ok(TaskLine {
                    id: next()?,
                    name: next()?,
                    node: next()?,
                    state: next()?.split(' ').next().unwrap_or_default().to_owned(),
                })
            })
            .collect()
    }

    /// Waits until a service has exactly `count` desired tasks, all running, and returns them.
    ///
    /// # Errors
    /// Fails after [`WAIT_TIMEOUT`]; the error includes the output of `service ps`.
    pub fn wait_running(&self, host: &str, service: &str, count: usize) -> Result<Vec<TaskLine>> {
        wait_until(
            WAIT_TIMEOUT,
            &format!("{count} tasks of {service} run"),
            || {
                let mut tasks = self.tasks(host, service)?;
                tasks.sort_by(|a, b| a.name.cmp(&b.name));
                Ok(
                    (tasks.len() == count && tasks.iter().all(|task| task.state == "Running"))
                        .then_some(tasks),
                )
            },
        )
        .with_context(|| {
            self.swarm(host, &["service", "ps", "--no-trunc", service])
                .unwrap_or_default()
        })
    }

    /// Creates a service in the background and waits until `count` of its tasks run.
    ///
    /// # Errors
    /// Fails if the service is rejected or its tasks do not start.
    pub fn service(
        &self,
        host: &str,
        name: &str,
        count: usize,
        args: &[&str],
    ) -> Result<Vec<TaskLine>> {
        let mut all = vec!["service", "create", "--detach", "--name", name];
        all.extend(args);
        self.swarm(host, &all)?;
        self.wait_running(host, name, count)
    }

    /// Restarts the manager `host` with its TLS listener. Returns a `swarm` command that uses it as an
    /// admin, from any host.
    ///
    /// # Errors
    /// Fails if the manager does not return.
    pub fn remote_cli(&mut self, host: &str) -> Result<String> {
        self.stop(host)?;
        self.host_sh(
            host,
            "echo 'docker-listen = \"0.0.0.0:2376\"' >>/etc/swarm/swarmd.toml",
        )?;
        self.start(host)?;
        self.wait_ready(WAIT_TIMEOUT)?;
        let dir = swarm_lab::host_dir(host)
            .join("admin")
            .display()
            .to_string();
        self.host_sh(
            host,
            &format!("swarm cert create -o {dir} --role admin ann"),
        )?;
        let cli = format!("swarm -H tcp://{}:2376 --cert-path {dir}", self.addr(host)?);
        wait_until(WAIT_TIMEOUT, "the listener responds", || {
            self.host_sh(host, &format!("{cli} node ls")).map(Some)
        })?;
        Ok(cli)
    }

    /// Creates a service with one idle busybox task on `host`, attached to `network`.
    ///
    /// # Errors
    /// Same as [`Cluster::service`].
    pub fn client(&self, manager: &str, name: &str, host: &str, network: &str) -> Result<()> {
        let constraint = format!("node.hostname=={host}");
        self.service(
            manager,
            name,
            1,
            &[
                "--network",
                network,
                "--constraint",
                &constraint,
                &busybox(),
                "sleep",
                "1000000",
            ],
        )
        .map(drop)
    }

    /// Sets the cluster's snapshot interval, which has no CLI flag, to each value in turn. Each takes one log entry.
    ///
    /// # Errors
    /// Fails if the manager on `host` is unreachable, or an update fails.
    pub fn set_snapshot_intervals(
        &self,
        host: &str,
        intervals: impl IntoIterator<Item = u64>,
    ) -> Result<()> {
        with_socket(host, async |channel| {
            let mut control = ControlClient::new(channel);
            let cluster = control.get_cluster(GetClusterRequest {}).await?;
            let mut cluster = cluster.into_inner();
            for interval in intervals {
                let version = cluster.version();
                let mut spec = cluster.spec.unwrap_or_default();
                spec.snapshot_interval = Some(interval);
                let spec = Some(spec);
                let updated = control.update_cluster(UpdateClusterRequest { version, spec });
                cluster = updated.await?.into_inner();
            }
            Ok(())
        })
    }

    /// The name of the newest Raft snapshot file on `host`, which consists of its log index and term.
    ///
    /// # Errors
    /// Fails if the host has no snapshot.
    pub fn newest_snapshot(&self, host: &str) -> Result<String> {
        let names = self.host_sh(host, "cd /var/lib/swarm/raft/snapshots && ls *.snapshot")?;
        Ok(names.lines().last().unwrap_or_default().to_owned())
    }

    /// Returns the leader's host name, as seen from the host `via`.
    ///
    /// # Errors
    /// Fails if `swarm node ls` fails or shows no leader.
    pub fn leader(&self, via: &str) -> Result<String> {
        let listing = self.swarm(
            via,
            &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"],
        )?;
        listing
            .lines()
            .find_map(|line| line.strip_suffix(" Leader"))
            .map(str::to_owned)
            .context("node ls marks no leader")
    }

    /// Returns the status of `host` ("Ready" or "Down"), as seen from the host `via`.
    ///
    /// # Errors
    /// Fails if `swarm` failed, or there is no such node.
    pub fn status_of(&self, via: &str, host: &str) -> Result<String> {
        let listing = self.swarm(
            via,
            &["node", "ls", "--format", "{{.Hostname}} {{.Status}}"],
        )?;
        listing
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{host} ")))
            .map(str::to_owned)
            .context("no such node")
    }

    /// Runs a command on a host and returns its exit status and standard error.
    ///
    /// # Errors
    /// Fails if the command cannot be started.
    pub fn attempt(&self, host: &str, argv: &[&str]) -> Result<(Option<i32>, String)> {
        let output = self.run(host, argv)?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        Ok((output.status.code(), stderr))
    }

    /// Spawns a process that connects to `addr`:2377, sends `first` (Python bytes syntax) and then
    /// stays idle. Returns once it is connected. The process exits when the peer responds or
    /// closes.
    ///
    /// # Errors
    /// Fails if the connection is not accepted.
    pub fn half_open(&self, host: &str, addr: &str, first: &str) -> Result<std::process::Child> {
        let script = format!(
            "import socket, sys\n\
             s = socket.create_connection(('{addr}', 2377))\n\
             s.sendall(b'{first}')\n\
             print('connected', flush=True)\n\
             try:\n    s.recv(1)\nexcept OSError:\n    pass\n"
        );
        let mut child = self
            .command(host, "/usr/bin/python3")?
            .args(["-c", &script])
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        let stdout = child.stdout.take().context("a pipe")?;
        std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut line)?;
        ensure!(line == "connected\n", "no connection to {addr}: {line}");
        Ok(child)
    }

    /// The log of a host's swarmd.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn log(&self, host: &str) -> Result<String> {
        let path = swarm_lab::host_dir(host).join("swarmd.log");
        Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
    }

    /// Runs a shell script in a task's container and returns what it prints.
    ///
    /// # Errors
    /// Fails if the script exits with a non-zero status.
    pub fn sh(&self, host: &str, task: &str, script: &str) -> Result<String> {
        self.swarm(host, &["exec", task, "sh", "-c", script])
    }

    /// Runs scripts on a host in order, and checks each one's exit status and last line of output.
    /// A script that runs for over 60 s is killed and counts as a mismatch.
    ///
    /// # Errors
    /// Fails with a list of all mismatches.
    pub fn expect(&self, host: &str, scripts: &[(&str, i32, &str)]) -> Result<()> {
        let mut wrong = Vec::new();
        for &(script, code, expected) in scripts {
            let output = self.run(host, &["timeout", "60", "bash", "-c", script])?;
            let text = String::from_utf8_lossy(&output.stdout);
            let last = text.lines().last().unwrap_or_default();
            if output.status.code() != Some(code) || last != expected {
                let errors = String::from_utf8_lossy(&output.stderr);
                wrong.push(format!("{script}: {}, {last:?}, {errors}", output.status));
            }
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        Ok(())
    }

    /// Runs a shell script on a host and returns what it prints.
    ///
    /// # Errors
    /// Fails if the script exits with a non-zero status.
    pub fn host_sh(&self, host: &str, script: &str) -> Result<String> {
        let output = self.run(host, &["sh", "-c", script])?;
        ensure!(
            output.status.success(),
            "{script} on {host}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// The image of a web server.
#[must_use]
pub fn nginx() -> String {
    format!("{REGISTRY}/nginx")
}

/// The image of a shell with tools.
#[must_use]
pub fn busybox() -> String {
    format!("{REGISTRY}/busybox")
}

/// Returns a script that writes two files in `dir`: `noise`, with random data, and `noise.tar`, an
/// archive of busybox with that file.
#[must_use]
pub fn noise_image(dir: &std::path::Path, mebibytes: u64) -> String {
    format!(
        "cd {}; rm -rf layout; head -c {mebibytes}M /dev/urandom >noise
        skopeo copy -q --src-tls-verify=false docker://{} oci:layout:1
        umoci insert --image layout:1 noise /noise; tar -C layout -cf noise.tar .",
        dir.display(),
        busybox()
    )
}

impl Deref for Cluster {
    type Target = Lab;
    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Lab {
        &mut self.lab
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in self.lab.hosts() {
                let log = swarm_lab::host_dir(&host).join("swarmd.log");
                let text = std::fs::read_to_string(log).unwrap_or_default();
                let lines: Vec<&str> = text.lines().collect();
                eprintln!("--- {host}: end of swarmd's log");
                for line in &lines[lines.len().saturating_sub(40)..] {
                    eprintln!("{line}");
                }
            }
        }
        if std::env::var_os("SWARM_LAB_KEEP").is_none()
            && let Err(error) = self.lab.down()
        {
            eprintln!("removing the lab: {error:#}");
        }
    }
}

/// Runs `calls` with a gRPC channel to the local socket of `host`.
///
/// # Errors
/// Fails if the daemon is unreachable, or `calls` fails.
pub fn with_socket<T>(host: &str, calls: impl AsyncFnOnce(Channel) -> Result<T>) -> Result<T> {
    let socket = host_dir(host).join("run/swarm.sock");
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move {
            let stream = tokio::net::UnixStream::connect(socket).await?;
            std::io::Result::Ok(hyper_util::rt::TokioIo::new(stream))
        }
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let endpoint = Endpoint::from_static("http://localhost");
        calls(endpoint.connect_with_connector(connector).await?).await
    })
}
