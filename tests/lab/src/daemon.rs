//! Starts, stops, pauses and upgrades the `swarmd` of a lab host.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::processes::reap_later;
use super::{Lab, alive, faults_file, host_dir, tail, time_until, wait_until};
use crate::faults;

impl Lab {
    /// Sends SIGKILL to the host's swarmd. Its containers keep running.
    ///
    /// # Errors
    /// Fails if swarmd is not running.
    pub fn kill(&mut self, host: &str) -> Result<()> {
        let pid = self.swarmd(host)?;
        kill(pid, Signal::SIGKILL).with_context(|| format!("killing swarmd of {host}"))?;
        self.wait_ended(host, pid, Duration::from_secs(10))
    }

    /// Stops the host's swarmd gracefully. Its containers keep running.
    ///
    /// # Errors
    /// Fails if swarmd is not running or does not exit within 30 s.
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
        self.save_host(host)
    }

    /// Restarts the host's swarmd with the binaries in `bin_dir`.
    ///
    /// # Errors
    /// Same as [`Lab::stop`] and [`Lab::start`].
    pub fn upgrade(&mut self, host: &str, bin_dir: &Path) -> Result<()> {
        self.stop(host)?;
        self.start_with(host, bin_dir)
    }

    /// Starts swarmd on a host, which from now on has the programs in `bin_dir`.
    ///
    /// # Errors
    /// Fails as [`Self::start`] does.
    pub fn start_with(&mut self, host: &str, bin_dir: &Path) -> Result<()> {
        if let Some(host) = self.hosts.get_mut(host) {
            host.bin_dir = Some(bin_dir.to_owned());
        }
        self.start(host)
    }

    /// Starts swarmd on a host and waits until its socket responds.
    ///
    /// # Errors
    /// Fails if swarmd is already running or exits at once; the error includes the end of its log.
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
        // The library is optional; without it, disk and clock faults return an error.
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
        self.save_host(host)?;
        // A process that has ended will never answer: no need to go on waiting.
        let answers = time_until(
            Duration::from_secs(20),
            &format!("swarmd of {host} answers"),
            || {
                let info = self.run(host, &["swarm", "info"])?;
                // "pending" means that swarmd is still restoring its previous state.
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
    /// Fails if swarmd is not running.
    pub fn pause(&self, host: &str) -> Result<()> {
        let pid = self.swarmd(host)?;
        kill(pid, Signal::SIGSTOP)?;
        // The other threads keep running until the one that has received the signal is scheduled.
        time_until(Duration::from_secs(30), "swarmd is paused", || {
            let mut threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
            let has_stopped = |thread: fs::DirEntry| {
                let status = fs::read_to_string(thread.path().join("status"));
                status.is_ok_and(|status| {
                    status.contains("T (stopped)") || status.contains("t (tracing stop)")
                })
            };
            Ok(threads.any(has_stopped).then_some(()))
        })
    }

    /// SIGCONT to the host's swarmd.
    ///
    /// # Errors
    /// Fails if swarmd is not running.
    pub fn resume(&self, host: &str) -> Result<()> {
        Ok(kill(self.swarmd(host)?, Signal::SIGCONT)?)
    }
}
