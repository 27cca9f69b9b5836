//! How this process becomes another build, or watches over one.

use std::convert::Infallible;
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

use super::builds::Builds;

/// Set when the standard input has a [`Handover`].
const VARIABLE: &str = "SWARM_HANDOVER";

/// A build that is tried.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Trial {
    /// Its name.
    pub build: String,
    /// It is killed after so long.
    pub within: Duration,
}

/// What a process is there for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Part {
    /// It is the node.
    Node,
    /// It is the node, as the child of one that watches and has this feature level.
    OnTrial(u32),
    /// It starts another build, and waits for its end.
    Watch(Trial),
}

/// What one build tells the next, in memory. Later builds must read it: fields are only added, with defaults.
#[derive(Clone, Serialize, Deserialize)]
pub struct Handover {
    /// Those of the node.
    pub builds: Builds,
    /// The one that runs.
    pub build: String,
    /// What it is to do.
    pub part: Part,
    /// How the last trial has ended.
    pub last_trial: String,
    /// A manager that was unlocked stays so.
    pub unlock_key: Option<String>,
    /// The soft and hard limit that swarmd was started with: containers get those, and swarmd raises its own.
    open_files: (u64, u64),
}

impl Handover {
    /// What the build before has said. A process that nobody has told anything becomes the recorded build first.
    ///
    /// # Errors
    /// It cannot be read, or the recorded build cannot be started.
    pub fn take(builds: Builds) -> Result<Self> {
        if std::env::var_os(VARIABLE).is_some() {
            let told = serde_json::from_reader(io::stdin())
                .context("reading what the build before has handed over")?;
            dup2_stdin(File::open("/dev/null")?)?;
            return Ok(told);
        }
        let open_files = getrlimit(Resource::RLIMIT_NOFILE)?;
        let first = Self {
            build: builds.current(),
            builds,
            part: Part::Node,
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

    /// The feature level to tell the managers. On trial, nothing must be written that the build before could not read.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        match self.part {
            Part::OnTrial(before) => before.min(LEVEL),
            _ => LEVEL,
        }
    }

    /// Returns the program of this build and its standard input. Puts back the limit of open files.
    fn prepare(&self) -> Result<(PathBuf, File)> {
        let mut told = File::from(memfd_create("handover", MFdFlags::MFD_CLOEXEC)?);
        serde_json::to_writer(&mut told, self)?;
        told.rewind()?;
        setrlimit(
            Resource::RLIMIT_NOFILE,
            self.open_files.0,
            self.open_files.1,
        )?;
        let program = self.builds.path(&self.build);
        Ok((program.context("there is no such build")?, told))
    }

    fn command(&self) -> Result<Command> {
        let (program, told) = self.prepare()?;
        let mut command = Command::new(program);
        command
            .args(std::env::args_os().skip(1))
            .env(VARIABLE, "1")
            .stdin(told);
        Ok(command)
    }

    /// Not `Command::exec`: that makes SIGPIPE fatal first, while other threads still write to closing connections.
    fn try_exec(&self) -> Result<Infallible> {
        let (program, told) = self.prepare()?;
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
        dup2_stdin(told)?;
        Ok(execve(&args[0], &args, &environment)?)
    }

    /// Makes this process that build, with the same arguments. Returns only if that fails.
    #[must_use]
    pub fn exec(&self) -> anyhow::Error {
        let Err(error) = self.try_exec();
        error.context(format!(
            "starting {}",
            self.builds.path(&self.build).unwrap_or_default().display()
        ))
    }

    /// Runs a trial, then becomes the recorded build. Returns only if it is told to stop, or that fails.
    ///
    /// # Errors
    /// The recorded build cannot be started.
    pub async fn watch(self, trial: Trial) -> Result<()> {
        let last_trial = match self.run(trial).await {
            Ok(None) => return Ok(()),
            Ok(Some(end)) => end,
            Err(error) => format!("it did not start: {error:#}"),
        };
        let next = Self {
            build: self.builds.current(),
            part: Part::Node,
            last_trial,
            ..self
        };
        tracing::info!(
            end = next.last_trial,
            goes_on = next.build,
            "the trial of a build is over"
        );
        Err(next.exec())
    }

    /// Returns how the trial has ended; `None` if this process is to end with it.
    async fn run(&self, trial: Trial) -> Result<Option<String>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut command = Self {
            build: trial.build,
            part: Part::OnTrial(LEVEL),
            ..self.clone()
        }
        .command()?;
        // SAFETY: prctl is async-signal-safe, and touches no memory.
        unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
        let mut child = tokio::process::Command::from(command)
            .env_remove("NOTIFY_SOCKET")
            .spawn()?;
        let pid = Pid::from_raw(child.id().context("it has no PID")?.cast_signed());
        tokio::select! {
            status = child.wait() => Ok(Some(format!("it has ended with {}", status?))),
            () = tokio::time::sleep(trial.within) => {
                child.kill().await?;
                Ok(Some(format!("it was not found well within {:?}", trial.within)))
            }
            _ = terminate.recv() => {
                kill(pid, Signal::SIGTERM)?;
                child.wait().await?;
                Ok(None)
            }
        }
    }
}

/// Waits for the children that this process has from its time as another build. To be called before it starts any.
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
