//! Checks, while the operator works, that `swarm status` is never healthy when a service has been
//! failing for 10 s. The ledger decides what is failing: a desired slot that acknowledges nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use serde_json::Value;

use super::step::HOSTS;
use crate::lab::{bin_dir, host_dir};

/// How long a slot may be silent before `swarm status` must report it.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Pause between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// The thread that samples the status. It stops on drop.
pub(super) struct StatusCheck {
    violations: Receiver<String>,
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl StatusCheck {
    /// Starts sampling. `ledger` is the directory in which tasks acknowledge their records.
    pub(super) fn start(ledger: &Path) -> Result<Self> {
        let mut sampler = Sampler {
            swarm: bin_dir()?.join("swarm"),
            ledger: ledger.to_owned(),
            slots: BTreeMap::new(),
        };
        let (report, violations) = mpsc::channel();
        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new().spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Some(violation) = sampler.sample() {
                    // The receiver outlives this thread.
                    let _ = report.send(violation);
                }
            }
        })?;
        Ok(Self {
            violations,
            stop,
            thread: Some(thread),
        })
    }

    /// Fails if the status has overlooked a failing service since the last call.
    pub(super) fn verdict(&self) -> Result<()> {
        match self.violations.try_recv() {
            Ok(violation) => bail!(violation),
            Err(_) => Ok(()),
        }
    }
}

impl Drop for StatusCheck {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// What is known about a desired slot.
struct Progress {
    /// Size of the slot's file in the ledger.
    bytes: u64,
    /// When the size last changed, or the slot became desired.
    since: Instant,
    /// A status that overlooked the slot. It counts once the next sample finds the slot still silent,
    /// because a task that has just started is running before its first record.
    overlooked_by: Option<Value>,
}

struct Sampler {
    swarm: PathBuf,
    ledger: PathBuf,
    slots: BTreeMap<String, Progress>,
}

impl Sampler {
    /// Runs `swarm` outside the hosts, so that a power cut does not affect the process, and returns
    /// its stdout. That is empty while the manager is off.
    fn swarm(&self, args: &[&str]) -> String {
        let mut command = Command::new("timeout");
        command.arg("10").arg(&self.swarm).args(args);
        command.env("SWARM_SOCKET", host_dir(HOSTS[0]).join("run/swarm.sock"));
        let stdout = command.output().map(|output| output.stdout);
        String::from_utf8_lossy(&stdout.unwrap_or_default()).into_owned()
    }

    /// Takes one sample, and describes a violation if there is one.
    fn sample(&mut self) -> Option<String> {
        let begin = Instant::now();
        let status: Option<Value> =
            serde_json::from_str(&self.swarm(&["status", "--format", "json"])).ok();
        let listing = self.swarm(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
        if listing.is_empty() && status.is_none() {
            return None;
        }
        let mut known = std::mem::take(&mut self.slots);
        let mut violation = None;
        for (service, slot) in desired_slots(&listing) {
            let bytes = fs::metadata(self.ledger.join(&slot)).map_or(0, |file| file.len());
            let unchanged = known
                .remove(&slot)
                .filter(|progress| progress.bytes == bytes);
            let mut progress = unchanged.unwrap_or_else(|| Progress {
                bytes,
                since: Instant::now(),
                overlooked_by: None,
            });
            let silence = begin.saturating_duration_since(progress.since);
            let overlooks = |status: &Value| silence >= SILENCE_MAX && is_healthy(status, service);
            let now = status.clone().filter(overlooks);
            if let Some(status) = std::mem::replace(&mut progress.overlooked_by, now) {
                violation = Some(format!(
                    "{slot} was silent for {silence:.0?}, but the status was {status}"
                ));
            }
            self.slots.insert(slot, progress);
        }
        violation
    }
}

/// Parses lines such as "web 1/2" into each desired slot's service and name.
fn desired_slots(listing: &str) -> impl Iterator<Item = (&str, String)> {
    let services = listing.lines().filter_map(|line| {
        let (name, replicas) = line.split_once(' ')?;
        Some((name, replicas.split_once('/')?.1.parse::<u64>().ok()?))
    });
    services
        .flat_map(|(name, desired)| (1..=desired).map(move |slot| (name, format!("{name}.{slot}"))))
}

/// Whether a report has no error or warning, and no note about `service`.
fn is_healthy(status: &Value, service: &str) -> bool {
    let findings = status["Findings"].as_array().into_iter().flatten();
    let mut affected = findings
        .filter_map(|finding| finding["Affected"].as_array())
        .flatten();
    status["Healthy"] == true && !affected.any(|object| object["Name"] == service)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_note_about_the_service_itself_accounts_for_its_silence() {
        let slots: Vec<_> = desired_slots("web 1/2\nidle 0/0")
            .map(|(_, slot)| slot)
            .collect();
        assert_eq!(slots, ["web.1", "web.2"]);
        let status = json!({"Healthy": true, "Findings": [{"Affected": [{"Name": "db"}]}]});
        assert!(is_healthy(&status, "web"));
        assert!(!is_healthy(&status, "db"));
    }
}
