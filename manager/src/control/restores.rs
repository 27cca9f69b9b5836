//! The methods of `VolumeControl` and `VolumeTransfers` for restores. The decisions are in
//! [`crate::restores`].

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use prost::Message as _;
use swarm_proto::v1::{
    FailRestoreRequest, PlanRestoreRequest, RestoreStep, StartRestoresRequest,
    StartRestoresResponse, VolumeRestore,
};
use swarm_store::{State, WatchError};
use tonic::{Status, Streaming};

use super::{Control, found};
use crate::restores::{phases, start};
use crate::volumes::inventory;

/// Maximum size in bytes of a catalogue. That is room for 64 backups each of 10,000 volumes.
const CATALOGUE_MAX: usize = 256 << 20;
/// How long a plan waits for a node that has just become Ready to report its standbys.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Steps = BoxStream<'static, Result<RestoreStep, Status>>;
pub(super) type Versions = BoxStream<'static, Result<VolumeRestore, Status>>;

impl Control {
    pub(super) async fn plan_restores(
        &self,
        mut messages: Streaming<PlanRestoreRequest>,
    ) -> Result<Steps, Status> {
        let mut request = messages.message().await?.unwrap_or_default();
        let mut size = request.encoded_len();
        while let Some(mut more) = messages.message().await? {
            size += more.encoded_len();
            if size > CATALOGUE_MAX {
                return Err(Status::invalid_argument(format!(
                    "the list of backups exceeds the limit of {CATALOGUE_MAX} bytes: move the older ones away"
                )));
            }
            request.backups.append(&mut more.backups);
        }
        if !request.backups.iter().all(|it| it.is_backup()) {
            return Err(Status::invalid_argument(
                "each entry of `backups` needs the state BACKUP",
            ));
        }
        let state = self.state().await?;
        let mut inventory = inventory::whole(&state, &request.backups);
        if inventory.awaits_report() {
            let reported = self.state_when(|it| !inventory::whole(it, &[]).awaits_report());
            // Without the report, the plan says that the standby may be newer.
            let _ = tokio::time::timeout(REPORT_TIMEOUT, reported).await;
            inventory = inventory::whole(&*self.state().await?, &request.backups);
        }
        let steps = swarm_restore::plan(&inventory, &request, (self.clock)());
        Ok(stream::iter(steps).map(Ok).boxed())
    }

    pub(super) async fn begin_restores(
        &self,
        request: &StartRestoresRequest,
    ) -> Result<StartRestoresResponse, Status> {
        let decide = |state: &State| {
            let (actions, results) = start::decide(state, request, (self.clock)())?;
            Ok((vec![actions], StartRestoresResponse { results }))
        };
        self.write_decided(|| async {}, decide).await
    }

    /// Ends a restore that is still pending. A node may only end its own.
    pub(super) async fn fail_restore(
        &self,
        request: &FailRestoreRequest,
        node_id: Option<&str>,
    ) -> Result<(), Status> {
        let decide = |state: &State| {
            let restore = state.volume_restore(&request.id);
            let pending =
                restore.filter(|it| it.is_pending() && node_id.is_none_or(|id| id == it.node_id));
            let failed = pending.map(|it| phases::fail(it, request.message.clone()));
            Ok((vec![Vec::from_iter(failed)], ()))
        };
        self.write_decided(|| async {}, decide).await
    }

    pub(super) async fn follow_restore(self, id: &str) -> Result<Versions, Status> {
        let permits = self.admit_watch()?;
        let first = found(self.state().await?.volume_restore(id), "restore", id)?;
        let watcher = (self, permits, first.clone());
        let later = stream::try_unfold(watcher, |(control, permits, last)| async move {
            if !last.is_active() {
                return Ok(None);
            }
            let (id, seen) = (&last.id, last.version());
            let state = control
                .state_when(|it| it.volume_restore(id).is_none_or(|it| it.version() != seen));
            let next = found(state.await?.volume_restore(id), "restore", id)?;
            Ok(Some((next.clone(), (control, permits, next))))
        });
        Ok(stream::iter([Ok(first)]).chain(later).boxed())
    }

    /// Waits until this manager's state passes `test`, and returns it.
    pub(super) async fn state_when(
        &self,
        test: impl Fn(&State) -> bool,
    ) -> Result<std::sync::Arc<State>, Status> {
        loop {
            let (state, mut watch) = self.consensus.store().watch();
            if test(&state) {
                return Ok(state);
            }
            let changed = self.stopping.run_until_cancelled(watch.next()).await;
            if matches!(changed, None | Some(Err(WatchError::Closed))) {
                return Err(Status::unavailable("this manager is stopping"));
            }
        }
    }
}
