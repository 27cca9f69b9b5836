//! The loop that reports this node's volumes to the managers, in each session and after each change.

use std::sync::Arc;

use swarm_proto::v1::VolumeReport;
use swarm_sys::retry::pause;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::manager_link::volumes::VolumeLink;
use crate::timing::VOLUME_REPORT_DELAY;

/// Keeps the managers' records of this node's volumes current until `cancel` is cancelled.
pub(crate) async fn keep_reported(link: Arc<VolumeLink>, cancel: CancellationToken) {
    let reporting = async {
        let mut failures = 0;
        loop {
            let session = link.manager.session().await;
            let reported = report(&link).await;
            let waiting = async {
                match reported {
                    Ok(known) => {
                        failures = 0;
                        tokio::select! {
                            biased;
                            () = link.promoted.notified() => {}
                            () = is_due(&link, &known) => {}
                        }
                    }
                    Err(status) => {
                        tracing::info!(%status, "cannot report the node's volumes; retrying");
                        failures += 1;
                        pause(failures, &cancel).await;
                    }
                }
            };
            link.manager.during(Some(&session), waiting).await;
        }
    };
    cancel.run_until_cancelled(reporting).await;
}

/// Sends a report and acts on the response. Returns the report that needs no repeating.
async fn report(link: &VolumeLink) -> Result<VolumeReport, Status> {
    let (mut report, response) = link.report().await?;
    let removed = std::mem::take(&mut report.removed);
    if !removed.is_empty() {
        let acknowledged = link.copies.acknowledge_removed(&removed).await;
        acknowledged.map_err(|error| Status::internal(error.message))?;
    }
    let renewed = link.renew_identities(&response.duplicates).await;
    renewed.map_err(|error| Status::internal(error.message))?;
    Ok(report)
}

/// Waits until a binding or a change needs a report.
async fn is_due(link: &VolumeLink, known: &VolumeReport) {
    tokio::select! {
        () = link.bound.notified() => sleep(VOLUME_REPORT_DELAY).await,
        () = differs_from(link, known) => {}
    }
}

/// Waits until the node's report is no longer `known`.
async fn differs_from(link: &VolumeLink, known: &VolumeReport) {
    let mut changes = link.copies.changes();
    loop {
        sleep(VOLUME_REPORT_DELAY).await;
        changes.mark_unchanged();
        if link.copies.report() != *known {
            return;
        }
        if changes.changed().await.is_err() {
            // The volume store has closed, so the agent is stopping.
            return std::future::pending().await;
        }
    }
}
