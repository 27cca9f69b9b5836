//! Asks the managers for a plan, starts its restores, and follows them.

use std::time::Duration;

use swarm_proto::level::Gate;
use swarm_proto::v1::{
    FailRestoreRequest, PlanRestoreRequest, RestorePhase, RestoreScope, RestoreStart, RestoreStep,
    RestoredVolume, StartRestoresRequest, VolumeRestore, WantedData, WatchRestoreRequest,
};
use swarm_restore::slot_names;
use tokio_stream::StreamExt as _;

use super::unmanaged;
use super::upload::Upload;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::level::ClusterLevel;
use crate::volume::locations::Locations;
use crate::volume::moves;
use crate::{output, retry};

/// How long to wait for a node to report a volume that it has made, or is to make of a copy.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of backups in one message of a catalogue.
const CATALOGUE_CHUNK: usize = 200;
/// Number of volumes in one request. Promotions that belong together are started together within it.
const START_CHUNK: usize = 200;

/// The error if the managers' response lacks a volume of the request.
pub(super) const NOT_STARTED: &str = "the managers have not started the restore";

/// Runs restores through the connected node.
pub struct Restorer<'a> {
    daemon: &'a Daemon,
    known: Locations,
    level: ClusterLevel,
}

impl<'a> Restorer<'a> {
    pub async fn connect(daemon: &'a Daemon) -> Result<Self> {
        let known = Locations::of_nodes(daemon).await?;
        let level = ClusterLevel::checked(&known.own)?;
        Ok(Self {
            daemon,
            known,
            level,
        })
    }

    pub(super) fn daemon(&self) -> &'a Daemon {
        self.daemon
    }

    pub fn own_id(&self) -> &str {
        &self.known.own.node_id
    }

    /// Whether the connected node is a manager. Otherwise [`unmanaged`] stands in for one.
    fn is_managed(&self) -> bool {
        self.known.own.control_available
    }

    /// Decides which data the slots in the request's scope get.
    pub async fn plan(&self, request: PlanRestoreRequest) -> Result<Vec<RestoreStep>> {
        let names_the_data =
            request.replace || matches!(request.scope(), RestoreScope::Backup | RestoreScope::Copy);
        let steps = self.request_plan(request).await?;
        // Such a manager plans the older data without a question.
        if self.level.lacks(Gate::ConfirmedPlans)
            && !names_the_data
            && let Some(step) = steps.iter().find(|it| !it.newer_backup.is_empty())
        {
            return Err(format!(
                "a newer backup was written to {}: give its location, finish the upgrade, or name the older data with `swarm volume restore` or `swarm volume adopt`",
                step.newer_backup
            )
            .into());
        }
        Ok(steps)
    }

    async fn request_plan(&self, mut request: PlanRestoreRequest) -> Result<Vec<RestoreStep>> {
        if !self.is_managed() {
            return Ok(unmanaged::plan(&request));
        }
        let backups = std::mem::take(&mut request.backups);
        let catalogue = backups
            .chunks(CATALOGUE_CHUNK)
            .map(|some| PlanRestoreRequest {
                backups: some.to_vec(),
                ..PlanRestoreRequest::default()
            });
        let messages = Vec::from_iter([request].into_iter().chain(catalogue));
        retry::across_failover(async || {
            let mut client = self.daemon.volume_control();
            let steps = client
                .plan_restore(tokio_stream::iter(messages.clone()))
                .await?;
            Ok(steps
                .into_inner()
                .collect::<std::result::Result<_, _>>()
                .await?)
        })
        .await
    }

    /// Chooses the nodes and starts the restores, in this order.
    pub(super) async fn start_all(
        &self,
        volumes: &[WantedData],
        dry_run: bool,
    ) -> Result<Vec<RestoreStart>> {
        if !self.is_managed() {
            let start = |wanted| unmanaged::start(&self.known.own, wanted);
            return Ok(volumes.iter().map(start).collect());
        }
        let mut results = Vec::new();
        for some in volumes.chunks(START_CHUNK) {
            let request = StartRestoresRequest {
                volumes: some.to_vec(),
                preferred_node_id: self.own_id().to_owned(),
                dry_run,
            };
            let call = async || {
                Ok(self
                    .daemon
                    .volume_control()
                    .start_restores(request.clone())
                    .await?)
            };
            results.extend(retry::across_failover(call).await?.into_inner().results);
        }
        Ok(results)
    }

    /// Restores one volume, and returns its ID. A backup needs `upload`.
    pub async fn run(&self, wanted: WantedData, upload: Option<Upload>) -> Result<String> {
        let all = [wanted];
        let started = self.start_all(&all, false).await?.pop();
        let started = started.ok_or(NOT_STARTED)?;
        let restore = started.restore.ok_or(started.refusal)?;
        let id = self.complete(&restore, &all[0].name, upload).await?;
        self.relocate(&restore, &id).await?;
        Ok(id)
    }

    /// Sends the data if it is a backup, waits until the slots have the volume `name`, and reports that.
    /// Returns the volume's ID.
    pub(super) async fn complete(
        &self,
        restore: &VolumeRestore,
        name: &str,
        upload: Option<Upload>,
    ) -> Result<String> {
        let wanted = restore.wanted().find(|it| it.name == name);
        let wanted = wanted.ok_or("the managers have started another restore")?;
        let mut made = match upload {
            Some(upload) => self.send(restore, wanted, upload).await?,
            None => RestoredVolume::default(),
        };
        let (host, was_sent) = (&restore.hostname, wanted.source().is_backup());
        let handed_over = if restore.id.is_empty() {
            Ok(())
        } else {
            self.await_hand_over(restore, name, &mut made).await
        };
        handed_over.map_err(|failure| -> Failure {
            let why = failure.reason();
            if was_sent {
                format!("volume {name} is on {host}, but no slot uses it: {why}").into()
            } else {
                format!("volume {name} was not restored: {why}").into()
            }
        })?;
        self.report(wanted, host, &made).await?;
        Ok(made.id)
    }

    /// Uploads a backup. Stops as soon as the restore fails.
    async fn send(
        &self,
        restore: &VolumeRestore,
        wanted: &WantedData,
        upload: Upload,
    ) -> Result<RestoredVolume> {
        let sending = upload.send(self.daemon, wanted, self.known.address(&restore.node_id));
        let failure = async {
            let ended = self.watch(restore, |it| !it.is_pending()).await.ok()?;
            (ended.phase() == RestorePhase::Failed).then_some(ended.message)
        };
        tokio::select! {
            biased;
            sent = sending => self.or_cancel(restore, sent).await,
            Some(why) = failure, if !restore.id.is_empty() => {
                Err(format!("volume {} was not restored: {why}", wanted.name).into())
            }
        }
    }

    /// Ends the restore if the client's part of it has failed.
    pub(super) async fn or_cancel<T>(
        &self,
        restore: &VolumeRestore,
        result: Result<T>,
    ) -> Result<T> {
        if result.is_err() && !restore.id.is_empty() {
            let request = FailRestoreRequest {
                id: restore.id.clone(),
                message: "its data could not be sent".to_owned(),
            };
            // Otherwise it waits for the same command, and `swarm status` says so.
            let _ = self.daemon.volume_control().cancel_restore(request).await;
        }
        result
    }

    /// Returns the first version of the restore that passes `test`, or its last one.
    async fn watch(
        &self,
        restore: &VolumeRestore,
        test: impl Fn(&VolumeRestore) -> bool,
    ) -> Result<VolumeRestore> {
        retry::across_failover(async || {
            let request = WatchRestoreRequest {
                id: restore.id.clone(),
            };
            let versions = self.daemon.volume_control().watch_restore(request).await?;
            let mut versions = versions.into_inner();
            while let Some(version) = versions.message().await? {
                if test(&version) || !version.is_active() {
                    return Ok(version);
                }
            }
            Err(tonic::Status::unavailable("the manager has stopped").into())
        })
        .await
    }

    /// Completes `made` with what the managers have recorded.
    async fn await_hand_over(
        &self,
        restore: &VolumeRestore,
        name: &str,
        made: &mut RestoredVolume,
    ) -> Result {
        let watched = self.watch(restore, |it| !it.is_pending());
        let ended = tokio::time::timeout(HAND_OVER_TIMEOUT, watched).await;
        let ended = ended.map_err(|_| {
            let host = &restore.hostname;
            format!("{host} has not reported it yet; the slots get it when that node does, and `swarm status` shows that")
        })??;
        let mut volumes = ended.volumes.iter();
        let own = volumes.find(|it| it.wanted.iter().any(|it| it.name == name));
        let own = own
            .filter(|it| !it.volume_id.is_empty())
            .ok_or(ended.message.as_str())?;
        made.id.clone_from(&own.volume_id);
        if made.set_aside.is_empty() && !own.kept_as.is_empty() {
            made.set_aside.push(own.kept_as.clone());
        }
        Ok(())
    }

    async fn report(&self, wanted: &WantedData, host: &str, made: &RestoredVolume) -> Result {
        let (own, name) = (&self.known.own, &wanted.name);
        for kept in &made.set_aside {
            output::line(&format!(
                "The unused volume that had its name on {host} is kept as {kept} until `swarm volume rm {kept} --node {host}` removes that."
            ))?;
        }
        if wanted.source().id != made.id {
            let host = if made.hostname.is_empty() {
                host
            } else {
                &made.hostname
            };
            output::line(&format!("Volume {name} restored on {host}."))?;
        }
        if made.replaced {
            output::line(&format!(
                "Its former data is kept as a superseded volume until `swarm volume rm NAME --node {host}` removes that."
            ))?;
        } else if !own.control_available && !own.node_id.is_empty() {
            output::line(&format!(
                "If a service waits for this volume, run on a manager: swarm volume adopt {name} {host}"
            ))?;
        }
        if wanted.slots.is_empty() || !own.control_available {
            return Ok(());
        }
        let services =
            retry::across_failover(async || self.daemon.services(Default::default()).await);
        let services = services.await?;
        let (present, absent): (Vec<_>, Vec<_>) = wanted
            .slots
            .iter()
            .cloned()
            .partition(|slot| services.iter().any(|it| it.name() == slot.service_name));
        output::line(&if present.is_empty() {
            format!(
                "The service of {} does not exist; it uses the volume when it is created.",
                slot_names(&absent)
            )
        } else {
            format!("It is now used by {}.", slot_names(&present))
        })
    }

    /// Follows the move of a promoted volume whose slots cannot run on its node.
    pub(super) async fn relocate(&self, restore: &VolumeRestore, volume_id: &str) -> Result {
        if restore.destination.is_empty() {
            return Ok(());
        }
        if !restore.id.is_empty() {
            let ended = self.watch(restore, |it| !it.is_active()).await?;
            if ended.phase() == RestorePhase::Failed {
                return Err(format!("volume {}: {}", restore.names(), ended.message).into());
            }
        }
        moves::move_to(self.daemon, volume_id, &restore.destination).await
    }
}
