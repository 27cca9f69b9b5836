//! Checks, while the operator works, that `swarm status` is never healthy when a service has been
//! failing for 10 s. The ledger decides what is failing: a desired slot that acknowledges nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::Value;

use super::application::store_of;
use crate::operator::status::{Console, FAILING_MAX, Sampling, is_healthy};

/// Twice the time of a slow start. Without a health check, nothing tells it from a task that serves.
const START_MAX: Duration = Duration::from_secs(6);

/// Starts sampling, and yields the violations. Tasks acknowledge their records in `ledger`.
pub(super) fn start(ledger: &Path) -> Result<Sampling<String>> {
    let mut sampler = Sampler {
        ledger: ledger.to_owned(),
        slots: BTreeMap::new(),
    };
    Sampling::start(move |console| sampler.sample(console))
}

/// What is known about a desired slot.
struct Progress {
    /// Size of the slot's file in the ledger.
    bytes: u64,
    /// When the size last changed, or the slot became desired.
    since: Instant,
    /// Since when each status has been healthy.
    healthy_since: Option<Instant>,
    /// A status that overlooked the slot. It counts once the next sample finds the slot still silent,
    /// because a task that has just started is running before its first record.
    overlooked_by: Option<Value>,
}

struct Sampler {
    ledger: PathBuf,
    slots: BTreeMap<String, Progress>,
}

impl Sampler {
    /// Takes one sample, and describes a violation if there is one.
    fn sample(&mut self, console: &Console) -> Option<String> {
        let begin = Instant::now();
        let status = console.status();
        let listing = console.swarm(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
        if listing.is_empty() && status.is_none() {
            self.slots
                .values_mut()
                .for_each(|it| it.healthy_since = None);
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
                healthy_since: None,
                overlooked_by: None,
            });
            let silence = begin.saturating_duration_since(progress.since);
            let healthy = status.clone().filter(|it| is_healthy(it, service));
            progress.healthy_since = healthy.as_ref().and(progress.healthy_since.or(Some(begin)));
            let has_started = progress
                .healthy_since
                .is_some_and(|it| it + START_MAX <= begin);
            let now = healthy.filter(|_| silence >= FAILING_MAX && has_started);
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
        let mut words = line.split(' ');
        let (name, replicas) = (words.next()?, words.next()?);
        Some((
            name,
            store_of(name)?,
            replicas.split_once('/')?.1.parse::<u64>().ok()?,
        ))
    });
    services.flat_map(|(name, store, desired)| {
        (1..=desired).map(move |slot| (name, format!("{store}.{slot}")))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_note_about_the_service_itself_accounts_for_its_silence() {
        let slots: Vec<_> = desired_slots("a_s0-1 1/2 (max 1 per node)\na_s1-0 0/0\na_client 1/1")
            .map(|(_, slot)| slot)
            .collect();
        assert_eq!(slots, ["s0.1", "s0.2"]);
        let status = json!({"Findings": [
            {"Severity": "note", "Affected": [{"Name": "db"}]},
            {"Severity": "warning", "Code": "volume-not-kept", "Affected": [{"Name": "web"}]},
        ]});
        assert!(is_healthy(&status, "web"));
        assert!(!is_healthy(&status, "db"));
    }
}
