//! Measures this node's resource usage and reports it to a manager, along with the volumes that are
//! reserved for admins or were assigned by one.

use swarm_engine::Containers;
use swarm_proto::defaults::USAGE_INTERVAL;
use swarm_proto::v1::UsageReport;
use swarm_proto::v1::tasks_client::TasksClient;
use tokio::sync::watch;

use super::{Measurement, Meter};
use crate::manager_link::ManagerLink;

/// Passes a reading to `record` at every interval while the node is in a swarm, and so has a `link`.
/// Sends a report after each reading, and at once when the restricted volumes change. A failed report
/// is not retried; the next one supersedes it.
pub async fn run(
    containers: &Containers,
    link: impl Fn() -> Option<ManagerLink>,
    record: impl Fn(&Measurement),
) {
    let (latest, mut usage) = watch::channel(Default::default());
    // The services whose requests the managers want counted.
    let count_requests = parking_lot::Mutex::new(Vec::new());
    let measuring = async {
        let mut meter = Meter::default();
        loop {
            tokio::time::sleep(USAGE_INTERVAL).await;
            if link().is_some() {
                let services = count_requests.lock().clone();
                let measured = meter.read(containers, &services).await;
                record(&measured);
                latest.send_replace(measured.services);
            }
        }
    };
    let reporting = async {
        loop {
            tokio::select! {
                biased;
                Ok(()) = usage.changed() => {}
                () = containers.restricted_volumes_changed() => {}
            }
            let Some(link) = link() else { continue };
            let response = link.request(|channel| {
                let report = UsageReport {
                    usage: usage.borrow().clone(),
                    restricted_volumes: containers.restricted_volumes(),
                    ..UsageReport::default()
                };
                async { TasksClient::new(channel).report_usage(report).await }
            });
            match response.await {
                Ok(response) => *count_requests.lock() = response.count_requests,
                Err(status) => tracing::debug!(%status, "cannot report resource usage"),
            }
        }
    };
    // Side by side, so that an unresponsive manager leaves no gap in the history.
    tokio::join!(measuring, reporting);
}
