//! The source's side of a move: connects to the target and sends the passes that it requests.

use std::io;
use std::time::Duration;

use swarm_identity::net::BoxStream;
use swarm_proto::v1::{MovePhase, MovedVolume, TransferOffer, TransferRequest, Volume, VolumeRole};
use tokio::time::{Instant, timeout};

use super::attempt::{Attempt, MoveState};
use super::link::Link;
use super::move_error::{MoveError, Retries};
use super::transfer::{Mode, TransferError};
use super::wire;
use crate::timing::LINK_BACKOFF;

/// How long a volume may take to get its role: a stopped container must release it first.
const ROLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long connections may keep failing while the tasks are stopped.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Serves the target until the loop is aborted. Returns only why the move cannot succeed.
pub(super) async fn run(attempt: &Attempt) -> Result<(), MoveError> {
    let Attempt { node, moving, .. } = attempt;
    let mut size_bytes = 0_u64;
    for volume in wait_for_roles(attempt, Mode::Live).await? {
        let size = node
            .transfer
            .measure(&node.copies.data_dir(&volume.name))
            .await;
        let size = size.map_err(|error| MoveError::Measure(volume.name.clone(), error))?;
        size_bytes = size_bytes.saturating_add(size);
    }
    let (mut backoff, mut outage) = (LINK_BACKOFF, None);
    let mut retries = Retries::default();
    loop {
        let Err(error) = serve(attempt, size_bytes).await;
        if !retries.allow(&error) {
            return Err(error);
        }
        tracing::info!(
            target_node = moving.target,
            error = error.to_string(),
            "no connection to the target"
        );
        if attempt.stops_tasks() && outage.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX {
            return Err(MoveError::TargetUnreachable(Box::new(error)));
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn serve(attempt: &Attempt, size_bytes: u64) -> Result<!, MoveError> {
    let Attempt { node, moving, .. } = attempt;
    let mut peer = connect(attempt).await.map_err(TransferError::connection)?;
    loop {
        let offer = TransferOffer {
            volumes: wait_for_roles(attempt, Mode::Live).await?,
            size_bytes,
        };
        let exchange = async {
            wire::write(&mut peer, &offer).await?;
            wire::read::<TransferRequest>(&mut peer).await
        };
        let request = exchange.await.map_err(TransferError::connection)?;
        let MovedVolume { name, .. } = moving
            .volumes
            .iter()
            .find(|moved| moved.id == request.volume_id)
            .ok_or(MoveError::ForeignRequest)?;
        let mode = if request.frozen {
            Mode::Final
        } else {
            Mode::Live
        };
        if mode == Mode::Final {
            let is_finishing = |state: &MoveState| state.moving.phase() == MovePhase::Finishing;
            attempt
                .wait_for(|state| is_finishing(state).then_some(()))
                .await;
            wait_for_roles(attempt, mode).await?;
        }
        let data = node.copies.data_dir(name);
        let sent = node.transfer.send(&data, mode, peer).await;
        (_, peer) = sent.map_err(|error| error.in_volume(name))?;
    }
}

/// Waits until the move's volumes have a role that allows a pass in `mode`. Returns their records,
/// in the move's order.
async fn wait_for_roles(attempt: &Attempt, mode: Mode) -> Result<Vec<Volume>, MoveError> {
    let allows =
        |role| role == VolumeRole::Frozen || (role, mode) == (VolumeRole::Moving, Mode::Live);
    let records = |state: &MoveState| {
        let record = |moved: &MovedVolume| {
            let copy = state.copies.iter().find(|copy| copy.id() == moved.id);
            let copy = copy.filter(|copy| allows(copy.role())).cloned();
            copy.ok_or_else(|| match &state.refusal {
                Some(refusal) => MoveError::Store(refusal.clone()),
                None => MoveError::MissingVolume(moved.name.clone()),
            })
        };
        attempt.moving.volumes.iter().map(record).collect()
    };
    let settled = attempt.wait_for(|state| match records(state) {
        // Only a refusal to freeze is temporary.
        Err(_) if state.refusal.is_none() || state.moving.phase() == MovePhase::Finishing => None,
        settled => Some(settled),
    });
    let settled = timeout(ROLE_TIMEOUT, settled).await;
    settled.unwrap_or_else(|_| records(&attempt.state.borrow()))
}

/// Connects to the target's latest endpoint.
async fn connect(attempt: &Attempt) -> io::Result<BoxStream> {
    let link = Link::from(&attempt.moving);
    loop {
        let endpoint = attempt
            .wait_for(|state| state.moving.endpoint.clone())
            .await;
        let replaced = attempt
            .wait_for(|state| (state.moving.endpoint.as_ref() != Some(&endpoint)).then_some(()));
        tokio::select! {
            connected = link.connect(&attempt.node, &endpoint) => return connected,
            () = replaced => {}
        }
    }
}
