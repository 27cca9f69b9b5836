//! The rules by which a step is judged. No I/O.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use super::clients::Request;
use super::containers::{Container, Service};
use crate::operator::status::{FAILING_MAX, INTERVAL, is_healthy};

/// The code and the config that serve a request. It is displayed as in the application's responses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Version {
    pub(super) release: u64,
    /// The value in the config `settings`.
    pub(super) banner: u64,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "release {}, banner {}", self.release, self.banner)
    }
}

/// The disruption that a step may cause. The default is none.
#[derive(Clone, Debug, Default)]
pub(super) struct Allowed {
    /// Stores whose requests may fail.
    pub(super) failing: Vec<Service>,
    /// Services whose containers may be restarted or replaced.
    pub(super) restarted: Vec<Service>,
    /// Hosts that were off. Their containers end, and requests to their addresses fail.
    pub(super) off: Vec<&'static str>,
    /// Whether PostgreSQL may start on files that were not shut down cleanly.
    pub(super) crash_recovery: bool,
}

impl Allowed {
    /// A planned replacement of the services' tasks. Only a store with one replica may fail requests.
    pub(super) fn replacing(services: &[Service]) -> Self {
        let mut failing = services.to_vec();
        failing.retain(|service| Service::UNREPLICATED.contains(service));
        Self {
            failing,
            restarted: services.to_vec(),
            ..Self::default()
        }
    }

    /// A fault. Any request may fail, and the tasks without a volume may move.
    pub(super) fn fault() -> Self {
        Self {
            failing: Service::STORES.into(),
            restarted: vec![Service::Web],
            ..Self::default()
        }
    }

    pub(super) fn and_restarted(mut self, services: &[Service]) -> Self {
        self.restarted.extend(services);
        self
    }

    pub(super) fn and_crash_recovery(mut self) -> Self {
        self.crash_recovery = true;
        self
    }

    pub(super) fn and_off(mut self, hosts: &[&'static str]) -> Self {
        self.off.extend(hosts);
        self
    }

    pub(super) fn judge_requests(&self, requests: &[Request]) -> Result<()> {
        let failed: Vec<String> = requests
            .iter()
            .filter(|request| !self.failing.contains(&request.client.store))
            .filter(|request| !self.off.contains(&request.client.host.as_str()))
            .filter_map(|request| {
                let error = request.result.as_ref().err()?;
                let at = request
                    .started()
                    .saturating_duration_since(requests[0].ended);
                Some(format!(
                    "at {at:.1?}, after {:.1}s: {:?}: {error}",
                    request.seconds, request.client
                ))
            })
            .collect();
        ensure!(
            failed.is_empty(),
            "{} of {} requests have failed in a planned change:\n{}",
            failed.len(),
            requests.len(),
            failed[..failed.len().min(8)].join("\n")
        );
        Ok(())
    }

    pub(super) fn judge_restarts(&self, before: &[Container], after: &[Container]) -> Result<()> {
        for old in before {
            ensure!(
                after.iter().any(|new| new.pid == old.pid)
                    || self.restarted.contains(&old.service)
                    || self.off.contains(&old.host),
                "{} on {} was restarted needlessly",
                old.name,
                old.host
            );
        }
        Ok(())
    }
}

/// Fails unless a store has every acknowledged key.
pub(super) fn judge_keys(
    store: Service,
    acknowledged: &BTreeSet<u64>,
    stored: &BTreeSet<u64>,
) -> Result<()> {
    let lost = acknowledged.difference(stored).count();
    ensure!(
        lost == 0,
        "{store} has lost {lost} of {} acknowledged writes",
        acknowledged.len()
    );
    Ok(())
}

/// Fails if another version than `version` has served a request that started after `since`.
pub(super) fn judge_version(requests: &[Request], version: Version, since: Instant) -> Result<()> {
    for request in requests.iter().filter(|request| request.started() > since) {
        if let Ok(served) = &request.result {
            ensure!(
                *served == version.to_string(),
                "{served} serves, but the commands have reported {version}"
            );
        }
    }
    Ok(())
}

/// Fails unless each response is from `old`, or from `new` and not earlier than `new_from`.
pub(super) fn judge_transition(
    requests: &[Request],
    old: Version,
    new: Version,
    new_from: Option<Instant>,
) -> Result<()> {
    for request in requests {
        if let Ok(served) = &request.result {
            let is_due = new_from.is_some_and(|from| from <= request.ended);
            ensure!(
                *served == old.to_string() || (is_due && *served == new.to_string()),
                "{served} has served instead of {old}: {request:?}"
            );
        }
    }
    Ok(())
}

/// Fails if a store's requests have failed over [`FAILING_MAX`] in which every report was healthy.
pub(super) fn judge_status(requests: &[Request], reports: &[(Instant, Value)]) -> Result<()> {
    for store in Service::STORES {
        let names = [store, Service::Web].map(|service| service.to_string());
        let healthy =
            reports.split(|(_, report)| !names.iter().all(|name| is_healthy(report, name)));
        // The status is unknown while the manager does not respond.
        for period in healthy.flat_map(|run| run.chunk_by(|a, b| b.0 - a.0 < INTERVAL * 3)) {
            let (from, (to, report)) = (period[0].0, &period[period.len() - 1]);
            let mut failed = requests
                .iter()
                .filter(|request| request.client.store == store && request.result.is_err())
                .filter(|request| from <= request.started() && request.ended <= *to);
            if let (Some(first), Some(last)) = (failed.next(), failed.next_back())
                && last.ended - first.started() >= FAILING_MAX
            {
                bail!(
                    "requests have failed from {first:?} to {last:?}, but the status was {report}"
                );
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::clients::Client;
    use super::*;

    fn version(number: u64) -> Version {
        Version {
            release: number,
            banner: number,
        }
    }

    /// One request to the database per second and character: a release, or '-' for a failure.
    fn requests(begin: Instant, results: &str) -> Vec<Request> {
        let request = |(result, second): (char, u32)| Request {
            client: Client {
                host: "h1".to_owned(),
                store: Service::Db,
                is_kept: true,
            },
            key: second.into(),
            ended: begin + INTERVAL * second,
            seconds: 0.0,
            result: result
                .to_digit(10)
                .map(|number| version(number.into()).to_string())
                .ok_or_else(String::new),
        };
        results.chars().zip(0..).map(request).collect()
    }

    #[test]
    fn a_request_may_fail_only_if_its_store_or_host_is_affected() {
        let requests = requests(Instant::now(), "1-1");
        let passes = |allowed: Allowed| allowed.judge_requests(&requests).is_ok();
        assert!(passes(Allowed::replacing(&[Service::Db])));
        assert!(passes(Allowed::default().and_off(&["h1"])));
        assert!(!passes(
            Allowed::replacing(&[Service::Web, Service::Cache]).and_off(&["h2"])
        ));
    }

    #[test]
    fn the_old_release_may_serve_only_until_the_command_returns() {
        let begin = Instant::now();
        assert!(judge_version(&requests(begin, "112"), version(2), begin + INTERVAL).is_ok());
        assert!(judge_version(&requests(begin, "121"), version(2), begin + INTERVAL).is_err());
    }

    #[test]
    fn a_new_release_may_serve_only_after_its_migration() {
        let begin = Instant::now();
        let passes = |results, from| {
            judge_transition(&requests(begin, results), version(1), version(2), from).is_ok()
        };
        let migrated = Some(begin + INTERVAL * 2);
        assert!(passes("11212", migrated));
        assert!(!passes("12122", migrated));
        assert!(!passes("11232", migrated));
        assert!(passes("111", None));
        assert!(!passes("121", None));
    }

    #[test]
    fn failures_over_ten_seconds_need_a_finding() {
        let begin = Instant::now();
        // One report per second: healthy, unhealthy, or none.
        let passes = |results, reports: &str| {
            let reports = reports
                .chars()
                .zip(0..)
                .filter(|(report, _)| *report != ' ');
            let reports = reports.map(|(report, second)| {
                (begin + INTERVAL * second, json!({"Healthy": report == 'h'}))
            });
            judge_status(&requests(begin, results), &reports.collect::<Vec<_>>()).is_ok()
        };
        assert!(!passes("-1-1-1-1-1-1", "hhhhhhhhhhhh"));
        assert!(passes("-1-1-1-1-111", "hhhhhhhhhhhh"));
        assert!(passes("------------", "hhhhuuuuuuhh"));
        assert!(passes("------------", "hh        hh"));
    }
}
