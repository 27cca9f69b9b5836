//! Execs another build of swarmd, or supervises a new build while it runs on trial as a child
//! process.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stdin, execve};
use serde::{Deserialize, Serialize};
use swarm_proto::level::LEVEL;
use tokio::signal::unix::{SignalKind, signal};

use super::builds::{Builds, check_executable};

/// Environment variable that is set when stdin holds a [`Handover`].
const VARIABLE: &str = "SWARM_HANDOVER";

/// A trial run of a new swarmd binary, which is rolled back unless it is confirmed in time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Trial {
    /// The name of the new binary: its SHA-256 in hex, or empty for the installed binary.
    pub build: String,
    /// Time after which the new swarmd is killed, unless the upgrade was confirmed or rejected
    /// earlier.
    pub within: Duration,
}

/// The role of a swarmd process in an upgrade. The serialized names are fixed, because different
/// builds exchange them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ProcessRole {
    /// Runs the node normally.
    Node,
    /// Runs the node with the new swarmd binary, as a child process of the old one, until the
    /// upgrade is confirmed. The value is the old binary's feature level.
    #[serde(rename = "OnTrial")]
    Candidate(u32),
    /// Runs the new swarmd binary as a child process, and waits for it to exit.
    #[serde(rename = "Watch")]
    Supervisor(Trial),
}

/// State that one swarmd binary passes to the next through a memfd during an upgrade. Other
/// versions must be able to read it, so only add fields, and give them defaults.
#[derive(Clone, Serialize, Deserialize)]
pub struct Handover {
    /// The swarmd binaries stored on this node.
    pub builds: Builds,
    /// Name of the swarmd binary that receives this state.
    pub build: String,
    /// The role of the process that receives this state.
    #[serde(rename = "part")]
    pub role: ProcessRole,
    /// Outcome of the last trial run of a new swarmd binary.
    pub last_trial: String,
    /// The unlock key, so that an unlocked manager stays unlocked.
    pub unlock_key: Option<String>,
    /// The soft and hard `RLIMIT_NOFILE` that swarmd was started with. swarmd raises its own
    /// limits, and releases up to 0.5.0 give these original ones to containers.
    open_files: (u64, u64),
}

impl Handover {
    /// Reads the state passed by the previous swarmd process. On a fresh start there is none; if an
    /// uploaded binary then overrides the installed one, this execs it and does not return.
    ///
    /// # Errors
    /// Fails if the state cannot be read or the uploaded binary cannot be started.
    pub fn take(builds: Builds) -> Result<Self> {
        if std::env::var_os(VARIABLE).is_some() {
            let state = serde_json::from_reader(io::stdin())
                .context("cannot read the state passed by the previous swarmd process")?;
            dup2_stdin(File::open("/dev/null")?)?;
            return Ok(state);
        }
        let open_files = getrlimit(Resource::RLIMIT_NOFILE)?;
        let first = Self {
            build: builds.current(),
            builds,
            role: ProcessRole::Node,
            last_trial: String::new(),
            unlock_key: None,
            open_files,
        };
        if first.build.is_empty() {
            Ok(first)
        } else {
            Err(first.exec())
        }
    }

    /// Returns the feature level to report to the managers. Until an upgrade is confirmed, it is
    /// capped at the old binary's level, so that no data is written that the old binary could not
    /// read.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        match self.role {
            ProcessRole::Candidate(before) => before.min(LEVEL),
            _ => LEVEL,
        }
    }

    /// Returns the path of `self.build` and a memfd with this state, for use as its stdin. Also
    /// restores the original `RLIMIT_NOFILE`.
    fn prepare(&self) -> Result<(PathBuf, File)> {
        let mut state = File::from(memfd_create("handover", MFdFlags::MFD_CLOEXEC)?);
        serde_json::to_writer(&mut state, self)?;
        state.rewind()?;
        setrlimit(
            Resource::RLIMIT_NOFILE,
            self.open_files.0,
            self.open_files.1,
        )?;
        let program = self.builds.path(&self.build);
        Ok((program.context("invalid build name")?, state))
    }

    fn command(&self) -> Result<Command> {
        let (program, state) = self.prepare()?;
        let mut command = Command::new(program);
        command
            .args(std::env::args_os().skip(1))
            .env(VARIABLE, "1")
            .stdin(state);
        Ok(command)
    }

    /// Calls `execve` directly. `Command::exec` would first reset SIGPIPE to its fatal default,
    /// while other threads may still be writing to closed connections.
    fn try_exec(&self) -> Result<!> {
        let (program, state) = self.prepare()?;
        check_executable(&program).map_err(anyhow::Error::msg)?;
        let mut args = Vec::new();
        for arg in [program.into()]
            .into_iter()
            .chain(std::env::args_os().skip(1))
        {
            args.push(CString::new(arg.as_bytes())?);
        }
        let mut environment = vec![CString::new(format!("{VARIABLE}=1"))?];
        for (name, value) in std::env::vars_os().filter(|(name, _)| name != VARIABLE) {
            environment.push(CString::new(
                [name.as_bytes(), value.as_bytes()].join(&b'='),
            )?);
        }
        dup2_stdin(state)?;
        execve(&args[0], &args, &environment)?
    }

    /// Replaces this process with `self.build`, with the same arguments. Returns only on failure.
    #[must_use]
    pub fn exec(&self) -> anyhow::Error {
        let Err(error) = self.try_exec();
        error.context(format!(
            "cannot start {}",
            self.builds.path(&self.build).unwrap_or_default().display()
        ))
    }

    /// Runs the new build on trial, then execs it if it was confirmed, or the old build otherwise.
    /// Returns only on SIGTERM or failure.
    ///
    /// # Errors
    /// Fails if the exec fails.
    pub async fn supervise(self, trial: Trial) -> Result<()> {
        let last_trial = match self.run(trial).await {
            Ok(None) => return Ok(()),
            Ok(Some(end)) => end,
            Err(error) => format!("the new swarmd did not start: {error:#}"),
        };
        let next = Self {
            build: self.builds.current(),
            role: ProcessRole::Node,
            last_trial,
            ..self
        };
        tracing::info!(
            outcome = next.last_trial,
            active_build = next.build,
            "the trial run of the new swarmd finished"
        );
        Err(next.exec())
    }

    /// Runs the new build as a child process and returns how it ended, or `None` if this process
    /// received SIGTERM.
    async fn run(&self, trial: Trial) -> Result<Option<String>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut command = Self {
            build: trial.build,
            role: ProcessRole::Candidate(LEVEL),
            ..self.clone()
        }
        .command()?;
        // SAFETY: prctl is async-signal-safe, and touches no memory.
        unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
        let mut child = tokio::process::Command::from(command)
            .env_remove("NOTIFY_SOCKET")
            .spawn()?;
        let pid = Pid::from_raw(
            child
                .id()
                .context("the child process has no PID")?
                .cast_signed(),
        );
        tokio::select! {
            status = child.wait() => Ok(Some(format!("the new swarmd terminated with {}", status?))),
            () = tokio::time::sleep(trial.within) => {
                child.kill().await?;
                Ok(Some(format!("the new swarmd was not confirmed healthy within {:?}", trial.within)))
            }
            _ = terminate.recv() => {
                kill(pid, Signal::SIGTERM)?;
                child.wait().await?;
                Ok(None)
            }
        }
    }
}

/// Reaps the children that this process started before its exec. Call this before spawning any
/// new children.
pub fn reap_inherited() -> impl Future<Output = io::Result<()>> {
    let is_running_child =
        |pid: &Pid| waitpid(*pid, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive);
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = all
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .map(Pid::from_raw);
    let mut children: Vec<Pid> = all.filter(is_running_child).collect();
    async move {
        if children.is_empty() {
            return Ok(());
        }
        let mut ended = signal(SignalKind::child())?;
        while !children.is_empty() {
            children.retain(is_running_child);
            ended.recv().await;
        }
        Ok(())
    }
}
