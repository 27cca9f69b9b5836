//! The target's side of a move: makes itself reachable, receives the volumes, and commits the move.

use std::time::Duration;

use swarm_engine::copies::Staged;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::{MovePhase, MoveProgress, TransferEndpoint, TransferReceipt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::attempt::Attempt;
use super::link::Link;
use super::move_error::MoveError;
use super::receiver::Receiver;

/// Minimum time between two progress reports, each of which is a Raft write.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long the move waits for images. A task pulls whatever is still missing when it starts.
const PULL_MAX: Duration = Duration::from_secs(600);

/// Runs the attempt to its end. Fails with the reason why the move cannot succeed.
pub(super) async fn run(attempt: &Attempt) -> Result<(), MoveError> {
    let Attempt { node, moving, .. } = attempt;
    let receipt = TransferReceipt {
        cluster_id: node.identity.cluster_id().into(),
        epoch: attempt.epoch,
        node_id: moving.target.clone(),
        move_id: moving.id.clone(),
        attempt: moving.attempt,
    };
    // An earlier process may have sent `verified`, and that request may still take effect. The
    // copies must not be written to again.
    if !is_verified(attempt, &receipt).await? {
        for staged in receive(attempt).await? {
            node.transfer.write_receipt(&staged, &receipt).await?;
        }
    }
    let outcome = attempt.update(Update::Verified(true)).await;
    if outcome.is_some_and(|moving| moving.phase() == MovePhase::Complete) {
        let _changing = attempt.changing.lock().await;
        for moved in &moving.volumes {
            // The move can no longer fail. The next assignments lead to another try.
            match node.copies.promote(&moved.name).await {
                Ok(()) => tracing::info!(volume = moved.name, "the volume has moved to this node"),
                Err(error) => {
                    let error = error.message;
                    tracing::warn!(volume = moved.name, error, "cannot promote the copy");
                }
            }
        }
    }
    Ok(())
}

/// Whether the staged copies of all the move's volumes have this receipt.
async fn is_verified(attempt: &Attempt, receipt: &TransferReceipt) -> Result<bool, MoveError> {
    let Attempt { node, moving, .. } = attempt;
    let mut verified = 0;
    for staged in node.copies.staged() {
        if moving.includes(&staged.volume.id())
            && node.transfer.receipt(&staged).await?.as_ref() == Some(receipt)
        {
            verified += 1;
        }
    }
    Ok(verified == moving.volumes.len())
}

/// Returns the staged copies once they equal the frozen volumes and are on disk.
async fn receive(attempt: &Attempt) -> Result<Vec<Staged>, MoveError> {
    let port = &attempt.node.port;
    let connections = Link::from(&attempt.moving).expect(&attempt.node);
    let listener = port.open().await.inspect_err(|error| {
        tracing::warn!(%error, "cannot open the volume port; the data goes through a manager");
    });
    let direct = listener.iter().map(|open| open.addr.to_string()).collect();
    let (progress, reported) = watch::channel(attempt.moving.progress.unwrap_or_default());
    let pulled = CancellationToken::new();
    let pulling = async {
        let images = attempt.state.borrow().images.clone();
        if timeout(PULL_MAX, attempt.node.pull_images(&images))
            .await
            .is_err()
        {
            tracing::warn!("the images were not pulled within {PULL_MAX:?}");
        }
        pulled.cancel();
        std::future::pending::<!>().await
    };
    tokio::select! {
        received = Receiver::new(attempt, progress, &pulled).run(connections) => received,
        never = stay_reachable(attempt, direct) => never,
        never = report_progress(attempt, reported) => never,
        never = pulling => never,
    }
}

/// Publishes the endpoint, and keeps a `Pair` call waiting at the session's manager.
async fn stay_reachable(attempt: &Attempt, direct: Vec<String>) -> ! {
    let Attempt { node, moving, .. } = attempt;
    loop {
        let manager = node.managers.session().await;
        let serving = async {
            let endpoint = TransferEndpoint {
                direct: direct.clone(),
                manager: manager.advertised.clone(),
            };
            attempt.update(Update::Endpoint(endpoint)).await;
            Link::from(moving).accept_through(node, &manager).await
        };
        node.managers.during(Some(&manager), serving).await;
    }
}

async fn report_progress(attempt: &Attempt, mut progress: watch::Receiver<MoveProgress>) -> ! {
    while progress.changed().await.is_ok() {
        let latest = *progress.borrow_and_update();
        attempt.update(Update::Progress(latest)).await;
        sleep(PROGRESS_INTERVAL).await;
    }
    std::future::pending().await
}
