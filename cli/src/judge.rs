//! Asks the managers whether services run. No command decides that by itself.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use prost_types::Timestamp;
use swarm_proto::v1::{
    AssessServicesRequest, AssessServicesResponse, AssessedService, ObjectKind, RunVerdict,
    ServiceAssessment,
};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::human::show_duration;
use crate::retry;

/// The questions of one wait.
pub struct Judge<'a> {
    daemon: &'a Daemon,
    any_version: bool,
    since: Cell<Option<Timestamp>>,
    last_answer: RefCell<Vec<ServiceAssessment>>,
}

/// Names all slots of a service.
pub fn whole(reference: &str) -> AssessedService {
    AssessedService {
        r#ref: reference.to_owned(),
        ..AssessedService::default()
    }
}

/// Slots, each with the name of its service.
pub type Slots = BTreeSet<(String, u64)>;

/// Names these slots.
pub fn slots(slots: &Slots) -> Vec<AssessedService> {
    let mut services = BTreeMap::new();
    for (service, slot) in slots {
        services
            .entry(service)
            .or_insert_with(|| whole(service))
            .slots
            .push(*slot);
    }
    services.into_values().collect()
}

/// Returns when to ask again if nothing changes.
pub fn recheck(response: &AssessServicesResponse) -> Option<Duration> {
    response.recheck_after?.try_into().ok()
}

impl<'a> Judge<'a> {
    /// For a change of services, which must come to run their current versions.
    pub fn of_update(daemon: &'a Daemon) -> Self {
        Self {
            daemon,
            any_version: false,
            since: Cell::new(None),
            last_answer: RefCell::default(),
        }
    }

    /// For tasks that start again with the versions that they had.
    pub fn of_restart(daemon: &'a Daemon) -> Self {
        Self {
            any_version: true,
            ..Self::of_update(daemon)
        }
    }

    /// Lets the failures from before the first question count too.
    pub fn with_past(self) -> Self {
        self.since.set(Some(Timestamp::default()));
        self
    }

    pub async fn ask(&self, services: &[AssessedService]) -> Result<AssessServicesResponse> {
        let request = AssessServicesRequest {
            services: services.to_vec(),
            any_version: self.any_version,
            since: self.since.get(),
        };
        let ask = async || {
            let response = self
                .daemon
                .control()
                .assess_services(request.clone())
                .await?;
            Ok(response.into_inner())
        };
        let response = retry::across_failover(ask).await?;
        self.since.set(response.since);
        self.last_answer.replace(response.services.clone());
        Ok(response)
    }

    /// Returns how the services stood when a wait ended. Another question could contradict its
    /// result, because a service that keeps crashing runs between its crashes.
    pub fn last_answer(&self) -> Vec<ServiceAssessment> {
        self.last_answer.borrow().clone()
    }

    /// Waits until the services run. The error for a failure, or after `limit`, says what is `done`.
    /// The monitor period may outlast the limit.
    pub async fn wait(
        &self,
        services: &[AssessedService],
        done: &str,
        limit: Duration,
        quiet: bool,
    ) -> Result {
        let error = |problem: &str, details: Vec<String>| {
            let mut lines = vec![format!("{done}, but not all tasks are running{problem}:")];
            lines.extend(details.iter().map(|it| format!("  {it}")));
            lines.push("`swarm why SERVICE` has details.".to_owned());
            Failure::Lines(lines)
        };
        let began = Instant::now();
        let check = async || {
            let response = self.ask(services).await?;
            if response.verdict() == RunVerdict::Fails {
                return Err(error("", vec![response.failure]));
            }
            let pending = || {
                response
                    .services
                    .iter()
                    .filter(|it| it.verdict() != RunVerdict::Runs)
            };
            let (lines, left) = (
                pending().map(|it| it.text.clone()).collect(),
                limit.checked_sub(began.elapsed()),
            );
            if left.is_none() && !pending().all(|it| it.verifying) {
                return Err(error(&format!(" after {}", show_duration(limit)), lines));
            }
            Ok((lines, recheck(&response).into_iter().chain(left).min()))
        };
        let kinds = [ObjectKind::Service, ObjectKind::Task, ObjectKind::Node];
        retry::across_failover(async || self.daemon.follow_timed(&kinds, quiet, &check).await).await
    }
}
