//! The loop that carries out this node's promotions. The managers see a success in its report.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_engine::ContainerError;
use swarm_proto::v1::{AssignedPromotion, FailRestoreRequest};
use swarm_sys::panics::try_caught;
use tokio::sync::{Notify, watch};

use super::attempt::Node;
use super::managers::Assigned;

/// Carries out each promotion in `latest` once, and notifies `promoted` after each success.
pub(super) async fn run(
    node: &Node,
    mut latest: watch::Receiver<Option<Arc<Assigned>>>,
    promoted: &Notify,
) -> ! {
    let mut begun = BTreeSet::new();
    loop {
        let assigned = latest.borrow_and_update().clone();
        begun.retain(|id: &String| is_assigned(assigned.as_deref(), id));
        let next = promotions(assigned.as_deref()).find(|it| !begun.contains(&it.id));
        let Some(AssignedPromotion { id, copies }) = next.cloned() else {
            if latest.changed().await.is_err() {
                std::future::pending::<!>().await;
            }
            continue;
        };
        begun.insert(id.clone());
        let Err(ContainerError { message, .. }) =
            try_caught(node.copies.promote_copies(&copies)).await
        else {
            promoted.notify_one();
            continue;
        };
        tracing::warn!(restore = id, error = message, "cannot promote a copy");
        let failure = FailRestoreRequest {
            id: id.clone(),
            message,
        };
        tokio::select! {
            biased;
            _ = latest.wait_for(|now| !is_assigned(now.as_deref(), &id)) => {}
            () = node.managers.fail_promotion(failure) => {}
        }
    }
}

fn promotions(assigned: Option<&Assigned>) -> impl Iterator<Item = &AssignedPromotion> {
    assigned
        .into_iter()
        .flat_map(|it| &it.assignments.promotions)
}

fn is_assigned(assigned: Option<&Assigned>, id: &str) -> bool {
    promotions(assigned).any(|it| it.id == id)
}
