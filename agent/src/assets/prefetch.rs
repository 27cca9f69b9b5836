//! Downloads the images of rolling updates before these reach this node's tasks.

use futures::StreamExt as _;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use swarm_proto::v1::ContainerSpec;
use swarm_runtime::Runtime;
use tokio::sync::watch;

/// Pulls each image once when it appears in `upcoming`, and cancels its pull when it disappears.
pub(super) async fn run(
    runtime: &dyn Runtime,
    mut upcoming: watch::Receiver<Vec<ContainerSpec>>,
) -> ! {
    let mut begun: Vec<(ContainerSpec, AbortHandle)> = Vec::new();
    let mut pulls = FuturesUnordered::new();
    loop {
        let wanted = upcoming.borrow_and_update().clone();
        for (_, pull) in begun.extract_if(.., |(image, _)| !wanted.contains(image)) {
            pull.abort();
        }
        for image in wanted {
            if begun.iter().all(|(known, _)| *known != image) {
                let (pull, handle) = abortable(pull(runtime, image.clone()));
                pulls.push(pull);
                begun.push((image, handle));
            }
        }
        tokio::select! {
            Ok(()) = upcoming.changed() => {}
            Some(_) = pulls.next() => {}
            else => std::future::pending().await,
        }
    }
}

/// Pulls an image under the rules of its tasks. A failure is left for the task's own pull to report.
async fn pull(runtime: &dyn Runtime, spec: ContainerSpec) {
    let pulled = runtime.pull_with(&spec.image, spec.pull_auth.as_ref(), (&spec).into());
    if let Err(error) = pulled.await {
        tracing::info!(image = spec.image, %error, "cannot prefetch an image; its task will pull it");
    }
}
