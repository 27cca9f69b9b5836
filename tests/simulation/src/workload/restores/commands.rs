//! The commands that back up and restore, as the CLI runs them: plan, start, upload, watch.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::v1::volume_control_client::VolumeControlClient;
use swarm_proto::v1::{
    AdoptVolumeRequest, BackupRecord, ClusterVolume, DataCopy, FailRestoreRequest,
    PlanRestoreRequest, RecordBackupRequest, RemoveServiceRequest, RestorePhase, RestoreScope,
    RestoreStep, RestoreStepKind, StartRestoresRequest, VolumeBinding, VolumeRef, VolumeRestore,
    WantedData, WatchRestoreRequest,
};
use swarm_store::State;
use tokio::time::timeout;

use super::super::{Client, Outcome, REQUEST_TIMEOUT};
use super::{Operation, SERVICES, begin, on_host, wait_for};
use crate::units::{MILLI, SECOND};
use crate::volumes::backups;
use crate::volumes::content::{self, Backups};
use crate::volumes::ledger::host_named;
use crate::{check, scenario, world};

/// Mean time to send a backup, in nanoseconds.
const UPLOAD_DURATION: u64 = 300 * MILLI;
/// How long the user waits for a hand-over.
const WATCH_TIMEOUT: Duration = Duration::from_secs(15);
/// How a step says that it passes over a backup, so that a task's volumes are from one instant.
const NEWER_BACKUP: &str = "is newer, but";

/// Returns a request that has the whole catalogue.
pub(super) fn with_catalogue(scope: RestoreScope) -> PlanRestoreRequest {
    PlanRestoreRequest {
        scope: scope.into(),
        backups: backups::catalogue(),
        location: "/backups".to_owned(),
        keep_nodes: true,
        ..PlanRestoreRequest::default()
    }
}

/// Returns the request of `node restore HOST`, if a slot waits for a volume of such a node.
pub(super) fn for_node(state: &State, hostname: &str) -> Option<PlanRestoreRequest> {
    let mut volumes = state.volumes_after("");
    let lost = volumes.find(|it| {
        it.hostname == hostname && !it.bindings.is_empty() && !content::is_reachable(state, it)
    })?;
    Some(PlanRestoreRequest {
        node: lost.node_id.clone(),
        ..with_catalogue(RestoreScope::Node)
    })
}

/// Returns the request of `volume restore NAME FILE`.
pub(super) fn for_file(backup: DataCopy) -> PlanRestoreRequest {
    PlanRestoreRequest {
        scope: RestoreScope::Backup.into(),
        name: backup.volume_name.clone(),
        backups: vec![backup],
        ..PlanRestoreRequest::default()
    }
}

/// Returns the request of `volume adopt NAME NODE`.
pub(super) fn for_copy(name: &str, node: &str) -> PlanRestoreRequest {
    PlanRestoreRequest {
        scope: RestoreScope::Copy.into(),
        name: name.to_owned(),
        node: node.to_owned(),
        ..PlanRestoreRequest::default()
    }
}

impl Client {
    pub(super) async fn back_up(&mut self, volume: &ClusterVolume) -> Option<()> {
        let host = host_named(&volume.hostname)?;
        let store = Arc::clone(&scenario::machine_of(host).volumes);
        let name = volume.name().to_owned();
        let created = on_host(host, async move { backups::create(&store, &name).await });
        let entry = created.await?.ok()?;
        tracing::info!(
            entry.name,
            entry.volume_id,
            entry.serial,
            "a volume is backed up"
        );
        let request = RecordBackupRequest {
            volume_id: entry.volume_id,
            backup: Some(BackupRecord {
                time: entry.time,
                location: entry.name,
                ..BackupRecord::default()
            }),
        };
        self.write_on_channel(async |to| VolumeControlClient::new(to).record_backup(request).await)
            .await;
        Some(())
    }

    /// Picks a backup of a volume with this one's name.
    pub(super) fn some_backup(&mut self, volume: &ClusterVolume) -> Option<DataCopy> {
        let mut all = backups::all();
        all.retain(|it| it.entry.volume_name == volume.name());
        Some(self.rng.pick(&all)?.entry.clone())
    }

    /// Removes the volume's service, replaces the data with a backup, and deploys the service again.
    pub(super) async fn restore_in_place(
        &mut self,
        volume: &ClusterVolume,
        state: &State,
    ) -> Option<()> {
        let name = &volume.bindings.first()?.service_name;
        let template = SERVICES.into_iter().find(|it| it.0 == name)?;
        let request = PlanRestoreRequest {
            replace: true,
            node: volume.node_id.clone(),
            ..for_file(self.some_backup(volume)?)
        };
        begin(Operation::RestoreInPlace);
        if let Some(service) = state.service_by_name(name) {
            let r#ref = service.id.clone();
            self.write(|mut client| async move {
                client
                    .remove_service(RemoveServiceRequest { r#ref, version: 0 })
                    .await
            })
            .await;
        }
        let is_unused =
            |state: &State| (!state.volume(&volume.id)?.details.as_ref()?.in_use).then_some(());
        wait_for(5 * SECOND, is_unused).await;
        self.restore(request).await;
        self.deploy(template, &*check::newest()?).await;
        Some(())
    }

    /// Gives any copy to the slots of its volume.
    pub(super) async fn adopt_any(&mut self, state: &State) -> Option<()> {
        let unused = state.volumes_after("").filter(|it| it.bindings.is_empty());
        let unused = unused.map(|it| (&it.id, &it.hostname));
        let copies = state.data_copies().map(|it| (&it.id, &it.hostname));
        let (id, host) = *self.rng.pick(&Vec::from_iter(copies.chain(unused)))?;
        begin(Operation::Adopt);
        self.restore(for_copy(id, host)).await;
        Some(())
    }

    /// Runs `volume adopt` for a volume that has its slots already, in dispute. No plan is needed.
    pub(super) async fn settle_dispute(&mut self, volume: &ClusterVolume, state: &State) {
        let data = WantedData {
            name: volume.name().to_owned(),
            slots: volume.bindings.iter().map(VolumeBinding::claimed).collect(),
            ..WantedData::default()
        };
        // `swarm restore` has shown the backups.
        content::accept_loss(state, &data, Backups::Ignored);
        let request = AdoptVolumeRequest {
            volume: Some(VolumeRef {
                r#ref: volume.id.clone(),
                ..VolumeRef::default()
            }),
            ..AdoptVolumeRequest::default()
        };
        self.write_on_channel(async |to| VolumeControlClient::new(to).adopt_volume(request).await)
            .await;
    }

    /// Runs a command, and returns the restores that it has started.
    pub(super) async fn restore(&mut self, request: PlanRestoreRequest) -> Vec<VolumeRestore> {
        let steps = self.plan(&request).await.unwrap_or_default();
        let wanted = self.agree(&request, steps);
        let restores = self.start(wanted).await.unwrap_or_default();
        self.complete(&restores).await;
        restores
    }

    pub(super) async fn plan(&mut self, request: &PlanRestoreRequest) -> Option<Vec<RestoreStep>> {
        let mut client = VolumeControlClient::new(self.channel()?);
        let planning = async {
            let messages = futures::stream::iter([request.clone()]);
            let (mut stream, mut steps) = (
                client.plan_restore(messages).await?.into_inner(),
                Vec::new(),
            );
            while let Some(step) = stream.message().await? {
                let (scope, kind) = (request.scope(), step.kind());
                tracing::info!(?scope, ?kind, step.message, ?step.warnings, "a step is planned");
                steps.push(step);
            }
            Ok(tonic::Response::new(steps))
        };
        let response = timeout(REQUEST_TIMEOUT, planning).await;
        match self.classify(response) {
            Outcome::Done(steps) => Some(steps),
            _ => None,
        }
    }

    /// Decides about each step, and tells the judge what the user gives up.
    pub(super) fn agree(
        &mut self,
        request: &PlanRestoreRequest,
        steps: Vec<RestoreStep>,
    ) -> Vec<WantedData> {
        let (Some(state), mut wanted) = (check::newest(), Vec::new()) else {
            return Vec::new();
        };
        let is_named = matches!(request.scope(), RestoreScope::Backup | RestoreScope::Copy);
        for step in steps {
            let (kind, Some(data)) = (step.kind(), step.data) else {
                continue;
            };
            let mut replaced = state.volume(&data.instead_of).into_iter();
            let replaces_intact = replaced.any(|it| content::is_reachable(&state, it));
            let is_chosen = match kind {
                RestoreStepKind::Choice if self.rng.once_in(2) => true,
                RestoreStepKind::Change => {
                    request.replace || !request.from.is_empty() || (is_named && replaces_intact)
                }
                _ => continue,
            };
            if is_chosen {
                content::choose(&state, &data);
            }
            let mut shown = step.warnings.iter().chain([&step.message]);
            let backups = if is_named || shown.any(|it| it.contains(NEWER_BACKUP)) {
                Backups::Ignored
            } else {
                Backups::Weighed
            };
            content::accept_loss(&state, &data, backups);
            content::expect_nothing_if_released(&data.source());
            wanted.push(data);
        }
        wanted
    }

    pub(super) async fn start(&mut self, volumes: Vec<WantedData>) -> Option<Vec<VolumeRestore>> {
        if volumes.is_empty() {
            return None;
        }
        let request = StartRestoresRequest {
            volumes,
            ..StartRestoresRequest::default()
        };
        let mut client = VolumeControlClient::new(self.channel()?);
        let response = timeout(REQUEST_TIMEOUT, client.start_restores(request)).await;
        let mut restores = Vec::<VolumeRestore>::new();
        for result in response.ok()?.ok()?.into_inner().results {
            match result.restore {
                Some(it) if it.id.is_empty() || restores.iter().all(|other| other.id != it.id) => {
                    tracing::info!(phase = ?it.phase(), volumes = it.names(), it.hostname, "a restore starts");
                    restores.push(it);
                }
                Some(_) => {}
                None => tracing::info!(result.refusal, "a restore is refused"),
            }
        }
        Some(restores)
    }

    /// Sends the backups that the restores wait for, and watches until their slots are handed over.
    pub(super) async fn complete(&mut self, restores: &[VolumeRestore]) {
        for restore in restores {
            if restore.phase() == RestorePhase::Receiving
                && let Err(message) = self.upload(restore).await
            {
                tracing::info!(message, "an upload has failed");
                let id = restore.id.clone();
                let request = FailRestoreRequest { id, message };
                self.write_on_channel(async |to| {
                    VolumeControlClient::new(to).cancel_restore(request).await
                })
                .await;
            }
        }
        for restore in restores.iter().filter(|it| !it.id.is_empty()) {
            // The user gives up waiting, and looks at the tasks' advice.
            let _ = timeout(WATCH_TIMEOUT, self.watch_restore(restore.id.clone())).await;
        }
    }

    async fn upload(&mut self, restore: &VolumeRestore) -> Result<(), String> {
        world::sleep(self.rng.around(UPLOAD_DURATION)).await;
        let host = host_named(&restore.hostname).ok_or("the restore names no host")?;
        for wanted in restore.wanted().cloned() {
            let mut all = backups::all().into_iter();
            let backup = all.find(|it| it.entry.name == wanted.source().name);
            let backup = backup.ok_or("the backup is gone")?;
            let store = Arc::clone(&scenario::machine_of(host).volumes);
            let node_id = restore.node_id.clone();
            let restoring = async move {
                if super::nodes::node_id(host) != Some(node_id) {
                    return Err("the node has left".to_owned());
                }
                let restored = backups::restore(&store, backup, &wanted.name, wanted.replace);
                restored.await.map_err(|error| error.message)
            };
            on_host(host, restoring).await.ok_or("the node is down")??;
        }
        Ok(())
    }

    async fn watch_restore(&mut self, id: String) -> Option<()> {
        let mut client = VolumeControlClient::new(self.channel()?);
        let watching = client.watch_restore(WatchRestoreRequest { id }).await;
        let mut stream = watching.ok()?.into_inner();
        while stream.message().await.ok()??.is_pending() {}
        Some(())
    }
}
