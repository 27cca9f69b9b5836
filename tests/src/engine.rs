//! Runs a stock Docker Engine on a lab host.
//!
//! Each engine has process, mount and IPC namespaces of its own on top of the host's, and a `/run` of its
//! own: two engines that see the same `/run` or the same socket are one engine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use swarm_lab::{Lab, REGISTRY, wait_until};

use crate::cluster::WAIT_TIMEOUT;

/// Script that sets up private mounts and then executes `dockerd`.
const START: &str = r#"set -e
mount -t tmpfs -o mode=755 tmpfs /run
for dir in /etc/docker /opt; do if [ -d $dir ]; then mount -t tmpfs -o mode=755 tmpfs $dir; fi; done
exec docker-init -- dockerd "$@"
"#;

/// A running engine. It ends, with all its containers, when this is dropped.
#[derive(Debug)]
pub struct Engine {
    process: Child,
    socket: PathBuf,
}

impl Engine {
    /// Starts an engine on a host on which `swarmd` does not run, and returns when it answers.
    ///
    /// # Errors
    /// Fails if `dockerd` is not installed (Debian: `docker.io`), or it ends; the error has the end
    /// of its log.
    pub fn start(lab: &Lab, host: &str) -> Result<Self> {
        let dir = swarm_lab::host_dir(host).join("docker");
        fs::create_dir_all(&dir)?;
        let (socket, log) = (dir.join("docker.sock"), dir.join("dockerd.log"));
        let output = fs::File::create(&log)?;
        let mut command = lab.command(host, "unshare")?;
        command
            .args([
                "--pid",
                "--mount",
                "--ipc",
                "--fork",
                "--kill-child",
                "--mount-proc",
            ])
            .args(["sh", "-c", START, "sh"])
            .arg(format!("--data-root={}", dir.join("data").display()))
            .arg(format!("--host=unix://{}", socket.display()))
            .args(["--exec-root=/run/docker", "--pidfile=/run/docker.pid"])
            .arg(format!(
                "--cgroup-parent={}",
                swarm_lab::cgroup(&format!("docker-{host}"))
            ))
            .arg(format!("--insecure-registry={REGISTRY}"))
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        let process = command.spawn().context("starting unshare")?;
        let mut engine = Self { process, socket };
        let answers = wait_until(WAIT_TIMEOUT, "the engine answers", || {
            if engine.process.try_wait()?.is_some() {
                return Ok(Some(false));
            }
            engine.docker(&["version"]).map(|_| Some(true))
        });
        if answers.as_ref().is_ok_and(|answers| *answers) {
            return Ok(engine);
        }
        bail!(
            "Docker Engine on {host} does not answer; its log ends with:\n{}",
            swarm_lab::tail(&log, 20)
        )
    }

    /// Returns a `docker` command that points at this engine.
    #[must_use]
    pub fn client(&self) -> Command {
        client(&self.socket)
    }

    /// Returns the PID of `dockerd`, which is the child of its namespace's init.
    ///
    /// # Errors
    /// Fails if the engine has ended.
    pub fn pid(&self) -> Result<i32> {
        let first_child = |pid: i32| -> Result<i32> {
            let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
            let first = children.split_whitespace().next();
            Ok(first.context("the engine has ended")?.parse()?)
        };
        first_child(first_child(self.process.id().try_into()?)?)
    }

    /// Returns the path of the API socket.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Runs `docker …` and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command fails; the error includes its standard error.
    pub fn docker(&self, args: &[&str]) -> Result<String> {
        let output = self
            .client()
            .args(args)
            .stdin(Stdio::null())
            .output()
            .context("running docker")?;
        ensure!(
            output.status.success(),
            "docker {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Docker's client for the engine that listens at `socket`.
#[must_use]
pub fn client(socket: &Path) -> Command {
    // A follower's API hangs, and gives no error, while there is no leader.
    let mut command = Command::new("timeout");
    command
        .args(["120", "docker"])
        .env("DOCKER_HOST", format!("unix://{}", socket.display()))
        // The newest version that Debian's engine supports, so all client versions behave alike.
        .env("DOCKER_API_VERSION", "1.41");
    command
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Killing `unshare` kills PID 1 of the engine's namespace, and with it all other processes.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
