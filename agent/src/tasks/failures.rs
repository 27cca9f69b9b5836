//! Tells the data plane which of this node's endpoints have stopped serving, so that all nodes can
//! skip them without waiting for a manager.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_engine::attachments::Attachments;
use swarm_network::failover::Transitions;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::driver::Deps;
use crate::manager_link::attachments::AttachmentLink;

/// Passes on the failed tasks and the attachments of stopped containers, until cancelled.
pub(crate) async fn report_failures(
    deps: Arc<Deps>,
    attachments: Attachments,
    link: AttachmentLink,
    cancel: CancellationToken,
) {
    let mut tasks = deps.status_cache.failed();
    let (sender, mut unused) = watch::channel(BTreeSet::new());
    let watch_unused = attachments.watch_unused(&link, |ids| drop(sender.send_replace(ids)));
    let report = async {
        loop {
            let mut failed = tasks.borrow_and_update().clone();
            failed.extend(
                unused
                    .borrow_and_update()
                    .iter()
                    .map(|id| (id.clone(), Transitions::ENDED)),
            );
            deps.dataplane.set_failed_endpoints(failed);
            // Neither call can fail: both senders outlive this loop.
            tokio::select! {
                _ = tasks.changed() => {}
                _ = unused.changed() => {}
            }
        }
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        () = watch_unused => {}
        () = report => {}
    }
}
