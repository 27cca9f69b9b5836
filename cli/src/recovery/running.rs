//! Waits until the services of a restore run.

use std::time::Duration;

use swarm_proto::v1::Service;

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
    /// Fails unless all tasks of the services that are `meant` run in time. Jobs do not count.
    pub async fn wait(&self, daemon: &Daemon, meant: impl Fn(&Service) -> bool) -> Result {
        let services =
            retry::across_failover(async || daemon.services(Default::default()).await).await?;
        let services = services.iter().filter(|it| !it.is_job() && meant(it));
        self.wait_with(&Judge::of_restart(daemon), services).await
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
