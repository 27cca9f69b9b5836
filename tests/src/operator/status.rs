//! Samples `swarm status` while the operator works.

use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;
use swarm_lab::{bin_dir, host_dir};

use super::site::CONSOLE;

/// How long a service may fail before `swarm status` must report it.
pub(super) const FAILING_MAX: Duration = Duration::from_secs(10);
/// Pause between two samples.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Notes that a service has while it runs well, and that therefore explain no failure.
const STANDING_NOTES: [&str; 4] = [
    "bind-left-behind",
    "hostname-changed",
    "killed-after-grace",
    "no-backup",
];

/// The warning that a service has for as long as it writes to an ephemeral `VOLUME`.
const STANDING_WARNING: &str = "volume-not-kept";

/// A thread that takes samples. It stops on drop.
pub(super) struct Sampling<T> {
    samples: Receiver<T>,
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Sampling<T> {
    pub(super) fn start(
        mut sample: impl FnMut(&Console) -> Option<T> + Send + 'static,
    ) -> Result<Self> {
        let console = Console {
            swarm: bin_dir()?.join("swarm"),
        };
        let (report, samples) = mpsc::channel();
        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new().spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Some(sample) = sample(&console) {
                    // The receiver outlives this thread.
                    let _ = report.send(sample);
                }
            }
        })?;
        Ok(Self {
            samples,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns the samples since the last call.
    pub(super) fn take(&self) -> Vec<T> {
        self.samples.try_iter().collect()
    }
}

impl<T> Drop for Sampling<T> {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A client of the manager on which the operator works.
pub(super) struct Console {
    swarm: PathBuf,
}

impl Console {
    /// Runs `swarm` outside the hosts, so that a power cut does not affect the process, and returns
    /// its stdout. That is empty while the manager is off.
    pub(super) fn swarm(&self, args: &[&str]) -> String {
        let mut command = Command::new("timeout");
        command.arg("10").arg(&self.swarm).args(args);
        command.env("SWARM_SOCKET", host_dir(CONSOLE).join("run/swarm.sock"));
        let stdout = command.output().map(|output| output.stdout);
        String::from_utf8_lossy(&stdout.unwrap_or_default()).into_owned()
    }

    /// Returns the report of `swarm status`, if the manager responds.
    pub(super) fn status(&self) -> Option<Value> {
        serde_json::from_str(&self.swarm(&["status", "--format", "json"])).ok()
    }
}

/// Whether a report has no error or warning other than the standing one, and no note about `service`.
pub(super) fn is_healthy(status: &Value, service: &str) -> bool {
    let findings = || status["Findings"].as_array().into_iter().flatten();
    let others = || findings().filter(|finding| finding["Code"] != STANDING_WARNING);
    let has_only_standing = findings().any(|finding| finding["Code"] == STANDING_WARNING)
        && others().all(|finding| finding["Severity"] == "note");
    let mut affected = others()
        .filter(|finding| !STANDING_NOTES.iter().any(|code| finding["Code"] == *code))
        .filter_map(|finding| finding["Affected"].as_array())
        .flatten();
    (status["Healthy"] == true || has_only_standing)
        && !affected.any(|object| object["Name"] == service)
}
