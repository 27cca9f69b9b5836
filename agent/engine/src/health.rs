//! Runs a standalone container's health check. [`super::machine`] interprets the results.

use swarm_proto::v1::{Container, ContainerPhase, ContainerProgress};
use swarm_runtime::health::health_check;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::machine::Event;
use crate::probe::Prober;
use crate::registry::Snapshot;

/// Runs the health check until cancelled and sends each result as an event. Returns immediately if
/// the container has no health check.
pub(crate) async fn watch(
    prober: Prober<'_>,
    container: &Container,
    mut snapshot: watch::Receiver<Snapshot>,
    events: mpsc::Sender<Event>,
) {
    // The image's health check was copied into the record at creation.
    let spec = container.spec.as_ref();
    let Some(check) = health_check(spec.and_then(|spec| spec.healthcheck.as_ref()), None) else {
        return;
    };
    let begin = Instant::now();
    let mut passed = false;
    loop {
        let starting = !passed && begin.elapsed() < check.start_period;
        tokio::time::sleep(if starting {
            check.start_interval
        } else {
            check.interval
        })
        .await;
        // Do not probe a paused container.
        let runs = |snapshot: &Snapshot| {
            let progress = snapshot.container.progress.as_ref();
            progress.map(ContainerProgress::phase) == Some(ContainerPhase::Running)
        };
        if snapshot.wait_for(runs).await.is_err() {
            return;
        }
        let counts = passed || begin.elapsed() >= check.start_period;
        let result = prober.probe(&check).await;
        passed |= result.exit_code == 0;
        let event = Event::Probed {
            result,
            counts,
            retries: check.retries,
        };
        if events.send(event).await.is_err() {
            return;
        }
    }
}
