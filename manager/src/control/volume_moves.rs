//! The gRPC services `VolumeMoves`, for users, and `VolumeTransfers`, for the agents of a move. The
//! decisions are in [`crate::moves`].

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use swarm_proto::actions::create;
use swarm_proto::id::random_id;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::volume_moves_server::{VolumeMoves, VolumeMovesServer};
use swarm_proto::v1::volume_transfers_server::{VolumeTransfers, VolumeTransfersServer};
use swarm_proto::v1::{
    EvacuateVolumesRequest, EvacuateVolumesResponse, FailRestoreRequest, FailRestoreResponse,
    ListMovesRequest, ListMovesResponse, MovePhase, MoveRequest, MoveUpdate, MoveVolumeRequest,
    Node, ObjectKind, RelayChunk, StandbyReport, StandbyReportResponse, StoreAction, VolumeMove,
};
use swarm_store::State;
use tonic::{Code, Request, Response, Status, Streaming};

use super::attachment::node_of;
use super::{Control, bounded, error, found, written};
use crate::moves::pair::{Chunks, Pairing};
use crate::moves::{phases, plan};
use crate::standbys;
use crate::volumes::{lookup, record};

/// Number of times that a request is decided again after a concurrent write.
const CONFLICTS_MAX: usize = 10;

impl Control {
    /// Returns the gRPC service through which users move volumes.
    #[must_use]
    pub fn volume_moves(&self) -> VolumeMovesServer<Self> {
        VolumeMovesServer::new(self.clone())
    }

    /// Returns the gRPC service for the source and the target of a move.
    pub(crate) fn volume_transfers(&self) -> VolumeTransfersServer<MoveAgents> {
        VolumeTransfersServer::new(MoveAgents {
            control: self.clone(),
            pairing: Pairing::default(),
        })
    }

    /// Commits the actions that `decide` derives from the newest state, and decides again if a
    /// concurrent write conflicts. Returns the resulting state and the other result of `decide`.
    async fn change_moves<T>(
        &self,
        decide: impl Fn(&State) -> Result<(Vec<StoreAction>, T), Status>,
    ) -> Result<(Arc<State>, T), Status> {
        for _ in 0..CONFLICTS_MAX {
            let state = self.state().await?;
            let (actions, result) = decide(&state)?;
            if actions.is_empty() {
                return Ok((state, result));
            }
            match self.commit(actions).await {
                Err(status) if status.code() == Code::Aborted => {}
                committed => return Ok((committed?, result)),
            }
        }
        // Not ABORTED, which tells an agent that its move is over.
        Err(Status::unavailable(
            "concurrent requests keep changing the move or its volumes: try again",
        ))
    }

    async fn start_move(&self, request: MoveVolumeRequest) -> Result<VolumeMove, Status> {
        let reference = request.volume.unwrap_or_default();
        let decide = |state: &State| {
            let is_available = |one: &_| record::is_available(state, one);
            let volume = lookup::resolve(state, &reference, "--from", is_available)?;
            let target = resolve_node(state, &request.target)?;
            let active = state.active_move_of(&volume.id);
            if let Some(moving) = active.filter(|moving| moving.target == target.id) {
                return Ok((Vec::new(), moving.id.clone()));
            }
            let moving = plan::start(state, volume, &target).map_err(|reason| {
                let name = volume.name();
                Status::failed_precondition(format!("cannot move volume {name}: {reason}"))
            })?;
            let id = random_id();
            Ok((vec![create_move(moving, id.clone())], id))
        };
        let (state, id) = self.change_moves(decide).await?;
        written(state.volume_move(&id), "move", &id)
    }

    async fn evacuate(&self, node: &str) -> Result<EvacuateVolumesResponse, Status> {
        let decide = |state: &State| {
            let node = resolve_node(state, node)?;
            let plan = plan::evacuate(state, &node, (self.clock)());
            let active = state
                .volume_moves()
                .filter(|one| one.is_active() && one.source == node.id);
            let mut ids: Vec<String> = active.map(|moving| moving.id.clone()).collect();
            let mut actions = Vec::new();
            for moving in plan.moves {
                let id = random_id();
                actions.push(create_move(moving, id.clone()));
                ids.push(id);
            }
            Ok((actions, (ids, plan.skipped, plan.unused)))
        };
        let (state, (ids, skipped, unused)) = self.change_moves(decide).await?;
        let moves = ids
            .iter()
            .map(|id| written(state.volume_move(id), "move", id));
        Ok(EvacuateVolumesResponse {
            moves: moves.collect::<Result<_, _>>()?,
            skipped,
            unused,
        })
    }

    async fn update_move(&self, caller: &str, request: MoveUpdate) -> Result<VolumeMove, Status> {
        let MoveUpdate {
            id,
            attempt,
            update,
        } = request;
        let update = update.ok_or_else(|| Status::invalid_argument("the update is empty"))?;
        let ended = || Status::aborted("the move has ended");
        let decide = |state: &State| {
            let moving = state.volume_move(&id).ok_or_else(ended)?;
            Ok((phases::report(state, moving, caller, attempt, &update)?, ()))
        };
        let (state, ()) = self.change_moves(decide).await?;
        let moving = state.volume_move(&id).ok_or_else(ended)?;
        if moving.phase() == MovePhase::Failed && !matches!(update, Update::Failure(_)) {
            return Err(ended());
        }
        Ok(VolumeMove::clone(moving))
    }

    /// Waits until the move has another version than `seen`, and returns it.
    async fn changed_move(&self, id: &str, seen: u64) -> Result<VolumeMove, Status> {
        let state = self.state_when(|it| it.volume_move(id).is_none_or(|it| it.version() != seen));
        found(state.await?.volume_move(id), "move", id)
    }
}

fn create_move(moving: VolumeMove, id: String) -> StoreAction {
    create(VolumeMove { id, ..moving })
}

fn resolve_node(state: &State, reference: &str) -> Result<Node, Status> {
    let id = state
        .resolve(ObjectKind::Node, reference)
        .map_err(error::resolve)?;
    found(state.node(&id), "node", reference)
}

impl VolumeMoves for Control {
    type WatchMoveStream = BoxStream<'static, Result<VolumeMove, Status>>;

    async fn move_volume(
        &self,
        request: Request<MoveVolumeRequest>,
    ) -> Result<Response<VolumeMove>, Status> {
        let control = self.changed_by(&request);
        control
            .start_move(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn evacuate_volumes(
        &self,
        request: Request<EvacuateVolumesRequest>,
    ) -> Result<Response<EvacuateVolumesResponse>, Status> {
        let control = self.changed_by(&request);
        control
            .evacuate(&request.get_ref().node)
            .await
            .map(Response::new)
    }

    async fn cancel_move(
        &self,
        request: Request<MoveRequest>,
    ) -> Result<Response<VolumeMove>, Status> {
        let (control, id) = (self.changed_by(&request), &request.get_ref().id);
        let decide = |state: &State| {
            let moving = found(state.volume_move(id), "move", id)?;
            Ok((phases::cancel(&moving)?, ()))
        };
        let (state, ()) = control.change_moves(decide).await?;
        written(state.volume_move(id), "move", id).map(Response::new)
    }

    async fn watch_move(
        &self,
        request: Request<MoveRequest>,
    ) -> Result<Response<Self::WatchMoveStream>, Status> {
        let (control, id) = (self.seen_by(&request), &request.get_ref().id);
        let permits = control.admit_watch()?;
        let first = found(control.state().await?.volume_move(id), "move", id)?;
        let watcher = (control, permits, first.clone());
        let later = futures::stream::try_unfold(watcher, |(control, permits, last)| async move {
            if !last.is_active() {
                return Ok(None);
            }
            let next = control.changed_move(&last.id, last.version()).await?;
            Ok(Some((next.clone(), (control, permits, next))))
        });
        Ok(Response::new(
            futures::stream::iter([Ok(first)]).chain(later).boxed(),
        ))
    }

    async fn list_moves(
        &self,
        request: Request<ListMovesRequest>,
    ) -> Result<Response<ListMovesResponse>, Status> {
        let state = self.seen_by(&request).state().await?;
        let moves = state
            .volume_moves()
            .map(|one| VolumeMove::clone(one))
            .collect();
        bounded(ListMovesResponse { moves }).map(Response::new)
    }
}

/// Serves the agents of moves and standbys.
pub(crate) struct MoveAgents {
    control: Control,
    pairing: Pairing,
}

impl VolumeTransfers for MoveAgents {
    type PairStream = Chunks;

    async fn update_move(
        &self,
        request: Request<MoveUpdate>,
    ) -> Result<Response<VolumeMove>, Status> {
        let node = node_of(&request)?;
        let updated = self.control.update_move(&node, request.into_inner());
        updated.await.map(Response::new)
    }

    async fn report_standbys(
        &self,
        request: Request<StandbyReport>,
    ) -> Result<Response<StandbyReportResponse>, Status> {
        let node_id = node_of(&request)?;
        let decide = |state: &State| {
            let node = state.node(&node_id).ok_or_else(|| {
                Status::permission_denied("this node is not a member of the cluster")
            })?;
            standbys::report::decide(state, node, request.get_ref())
        };
        let written = self.control.write_decided(|| async {}, decide).await;
        written.map(Response::new)
    }

    async fn fail_promotion(
        &self,
        request: Request<FailRestoreRequest>,
    ) -> Result<Response<FailRestoreResponse>, Status> {
        let node = node_of(&request)?;
        self.control
            .fail_restore(request.get_ref(), Some(&node))
            .await?;
        Ok(Response::new(FailRestoreResponse {}))
    }

    async fn pair(
        &self,
        request: Request<Streaming<RelayChunk>>,
    ) -> Result<Response<Chunks>, Status> {
        let node = node_of(&request)?;
        let state = self.control.state().await?;
        self.pairing.pair(&state, &node, request).await
    }
}

#[cfg(test)]
mod tests;
