//! Waits until the services of a restore run.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::v1::{AssessedService, ClaimedSlot, Service};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::judge::{Judge, whole};
use crate::output::human::parse_duration;
use crate::retry;

#[derive(clap::Args, Debug)]
pub struct Running {
    /// How long to wait for the tasks to run, once the data is restored
    #[arg(long, value_parser = parse_duration, default_value = "10m")]
    timeout: Duration,
}

impl Running {
    /// Fails unless all tasks run in time. Jobs do not count.
    pub async fn wait(&self, daemon: &Daemon) -> Result {
        let services =
            retry::across_failover(async || daemon.services(Default::default()).await).await?;
        let services = services.iter().filter(|it| !it.is_job());
        self.wait_with(&Judge::of_restart(daemon), services).await
    }

    /// Fails unless the tasks of these slots run in time. Other replicas may wait for other nodes.
    pub async fn wait_for_slots(&self, daemon: &Daemon, slots: &[ClaimedSlot]) -> Result {
        let services =
            retry::across_failover(async || daemon.services(Default::default()).await).await?;
        let services = Vec::from_iter(services.iter().filter_map(|it| with_slots(it, slots)));
        Judge::of_restart(daemon)
            .wait(&services, "the data is restored", self.timeout, true)
            .await
    }

    /// Fails unless `judge` finds in time that all tasks of these services run.
    pub async fn wait_with(
        &self,
        judge: &Judge<'_>,
        services: impl Iterator<Item = &Service>,
    ) -> Result {
        let services = Vec::from_iter(services.map(|it| whole(&it.id)));
        judge
            .wait(&services, "the data is restored", self.timeout, true)
            .await
    }
}

/// Names those of `slots` that belong to the service, if any do. A global service counts as a whole.
fn with_slots(service: &Service, slots: &[ClaimedSlot]) -> Option<AssessedService> {
    let own = slots.iter().filter(|it| it.service_name == service.name());
    let mut numbers = BTreeSet::from_iter(own.map(|it| it.slot));
    if numbers.is_empty() || service.is_job() {
        return None;
    }
    numbers.remove(&0);
    Some(AssessedService {
        slots: numbers.into_iter().collect(),
        ..whole(&service.id)
    })
}
