//! Restores the volumes and images in a directory or a bucket.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_backup::destination::Destination;
use swarm_backup::inventory::{self, Inventory};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    BackupRecord, ClaimedSlot, ClusterVolume, PlanRestoreRequest, RestoreScope, RestoreStep,
    RestoreStepKind, VolumeRestore, WantedData,
};
use swarm_restore::Wording;

use super::catalog::{self, Backup};
use super::operation::{NOT_STARTED, Restorer};
use super::order::Order;
use super::reruns::{self, Restored};
use super::shown::Shown;
use super::upload::Upload;
use super::{images, reports};
use crate::backup::record::record;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::keys::Keys;
use crate::output::{self, human};
use crate::volume::locations::Locations;

/// The backups in one destination, and the keys for them.
pub struct Archive {
    pub destination: Destination,
    pub inventory: Inventory,
    pub keys: Arc<Keys>,
}

/// Which data the slots get, and the backups that were considered.
pub struct Plan<'a> {
    pub steps: Vec<RestoreStep>,
    backups: Vec<Backup>,
    restorer: Restorer<'a>,
    request: PlanRestoreRequest,
}

/// The result of a restore.
#[derive(Default)]
pub struct Outcome {
    pub restored: Vec<Restored>,
    /// The slots that have got a volume.
    pub served: Vec<ClaimedSlot>,
    /// The slots that have not.
    pub failed: Vec<ClaimedSlot>,
    /// The backups for which a rehearsal has no host, and their slots.
    pub unplaced: Vec<Backup>,
    pub hostless: Vec<ClaimedSlot>,
    /// One for each volume that a slot still lacks, or that could not be restored.
    pub errors: Vec<Failure>,
}

impl Plan<'_> {
    /// Returns the backup that the data comes from.
    pub fn backup(&self, wanted: &WantedData) -> Option<&Backup> {
        let source = wanted.source.as_ref().filter(|it| it.is_backup())?;
        self.backups.iter().find(|it| it.copy.name == source.name)
    }

    /// Returns what the steps give to slots, except where the user has yet to choose.
    pub fn changes(&self) -> impl Iterator<Item = &WantedData> {
        let steps = self.steps.iter();
        steps
            .filter(|it| it.kind() == RestoreStepKind::Change)
            .flat_map(|it| &it.data)
    }

    /// Fails if the managers would no longer plan what was `shown`.
    pub async fn check_unchanged(&self, shown: &Shown) -> Result {
        let Err(outdated) = shown.check(&self.restorer, self.request.clone()).await else {
            return Ok(());
        };
        // The managers' objections to the earlier plan say what has changed.
        let mut failures = self.refusals().await.unwrap_or_default();
        failures.push(outdated);
        output::list::finish(&failures)
    }

    /// Records that the user has seen the choices, and has decided for the older data.
    pub fn accept_choices(&mut self) {
        for step in self
            .steps
            .iter_mut()
            .filter(|it| it.kind() == RestoreStepKind::Choice)
        {
            step.set_kind(RestoreStepKind::Change);
            step.message.clear();
        }
    }

    /// Returns a failure for each change that would be refused at present.
    pub async fn refusals(&self) -> Result<Vec<Failure>> {
        let all = Vec::from_iter(self.changes().cloned());
        let mut failures = Vec::new();
        for started in self.restorer.start_all(&all, true).await? {
            failures.extend(started.restore.is_none().then(|| started.refusal.into()));
        }
        Ok(failures)
    }
}

impl Outcome {
    fn fail(&mut self, wanted: &WantedData, failure: Failure) {
        self.failed.extend_from_slice(&wanted.slots);
        self.errors.push(failure);
    }

    fn leave_unplaced(&mut self, wanted: &WantedData, backup: &Backup) {
        self.unplaced.push(backup.clone());
        self.hostless.extend_from_slice(&wanted.slots);
    }
}

impl Archive {
    pub async fn open(destination: Destination, keys: Arc<Keys>) -> Result<Self> {
        Ok(Self {
            inventory: inventory::read(&destination).await?,
            destination,
            keys,
        })
    }

    /// Returns an archive without backups.
    pub fn empty(destination: Destination) -> Self {
        Self {
            inventory: Inventory::default(),
            destination,
            keys: Arc::new(Keys::new(Vec::new())),
        }
    }

    /// Reads the backups that the request's scope may need, and has the managers decide.
    pub async fn plan<'a>(
        &self,
        daemon: &'a Daemon,
        request: PlanRestoreRequest,
    ) -> Result<Plan<'a>> {
        let known = Locations::fetch(daemon, "").await?;
        let names = self.inventory.volumes.iter().map(|it| &*it.file.name);
        let lost = known
            .volumes
            .iter()
            .filter(|it| known.problem(it).is_some());
        reports::wait(daemon, &names.chain(lost.map(|it| it.name())).collect()).await?;
        let mut files = self.inventory.volumes.clone();
        if request.scope() == RestoreScope::Node {
            // The managers may know the host under several IDs.
            let own = known.volumes.iter().find(|it| it.node_id == request.node);
            let is_there = |it: &ClusterVolume| own.is_some_and(|own| own.hostname == it.hostname);
            // A recovery from the agents knows only those volumes that a spec names or a copy shows.
            let is_presumed = own.is_some_and(|it| it.presumed);
            files.retain(|it| is_presumed || known.named(&it.file.name).any(is_there));
        }
        let backups = catalog::read(&self.destination, &files, &self.keys).await?;
        let request = PlanRestoreRequest {
            backups: backups.iter().map(|it| it.copy.clone()).collect(),
            location: self.destination.show(""),
            ..request
        };
        let restorer = Restorer::connect(daemon).await?;
        Ok(Plan {
            steps: restorer.plan(request.clone()).await?,
            backups,
            restorer,
            request,
        })
    }

    /// Restores the content of the pushed images that no Ready node has. Returns the failures.
    pub async fn restore_images(&self, daemon: &Daemon) -> Result<Vec<Failure>> {
        images::restore(
            daemon,
            &self.destination,
            &self.inventory.images,
            &self.keys,
        )
        .await
    }

    /// Carries out the plan, and continues after a failure.
    pub async fn restore_volumes(&self, plan: &Plan<'_>) -> Result<Outcome> {
        let (restorer, daemon) = (&plan.restorer, plan.restorer.daemon());
        let is_manager = daemon.info().await?.control_available;
        let is_rehearsal = is_manager && daemon.cluster().await?.rehearsal;
        let all = Vec::from_iter(plan.changes().cloned());
        // The managers complete the promotions among these even if this command is killed.
        let mut started = restorer.start_all(&all, false).await?.into_iter();
        let mut outcome = Outcome::default();
        let mut changes = Vec::new();
        for step in &plan.steps {
            let wanted = step.data.clone().unwrap_or_default();
            match (step.kind(), plan.backup(&wanted)) {
                (RestoreStepKind::Change, _) => changes.push((step, wanted, started.next())),
                (RestoreStepKind::Note, _) => output::line(&step.message)?,
                (RestoreStepKind::NoHost, Some(backup)) if is_rehearsal => {
                    outcome.leave_unplaced(&wanted, backup);
                }
                _ => outcome.fail(&wanted, step.message.as_str().into()),
            }
        }
        let order = Order::of(all.iter().filter(|it| plan.backup(it).is_some()));
        let is_late = |wanted: &WantedData| plan.backup(wanted).is_some() && order.is_late(wanted);
        changes.sort_by_key(|(_, wanted, _)| is_late(wanted));
        let first_late = changes.iter().position(|(_, wanted, _)| is_late(wanted));
        let mut done = Vec::new();
        for (index, (step, wanted, started)) in changes.into_iter().enumerate() {
            if first_late == Some(index) && is_manager {
                order.wait_for_majorities(daemon).await;
            }
            let restored = match (started, plan.backup(&wanted)) {
                (Some(it), Some(backup)) if it.lacks_node && is_rehearsal => {
                    outcome.leave_unplaced(&wanted, backup);
                    continue;
                }
                (Some(it), _) => match it.restore {
                    Some(restore) => {
                        let completed = self.complete(plan, step, &wanted, &restore).await;
                        completed.map(|id| (restore, id))
                    }
                    None => Err(it.refusal.into()),
                },
                (None, _) => Err(NOT_STARTED.into()),
            };
            match restored {
                Ok(restored) => {
                    outcome.served.extend_from_slice(&wanted.slots);
                    outcome.restored.extend(Restored::of(&wanted));
                    done.push(restored);
                }
                Err(failure) => outcome.fail(&wanted, failure),
            }
        }
        for (restore, id) in &done {
            outcome
                .errors
                .extend(restorer.relocate(restore, id).await.err());
        }
        reruns::warn(daemon, &outcome.restored).await?;
        Ok(outcome)
    }

    /// Announces a step, and does the client's part of its restore. Returns the ID of the volume.
    async fn complete(
        &self,
        plan: &Plan<'_>,
        step: &RestoreStep,
        wanted: &WantedData,
        restore: &VolumeRestore,
    ) -> Result<String> {
        let (restorer, name) = (&plan.restorer, &wanted.name);
        if !step.newer_backup.is_empty() {
            let location = &step.newer_backup;
            output::warn(&format!(
                "WARNING: a newer backup of {name} was written to {location}"
            ));
        }
        for warning in &step.warnings {
            output::warn(&format!("WARNING: {warning}"));
        }
        let Some(Backup { path, copy }) = plan.backup(wanted) else {
            output::lines(Some(&step.message).filter(|it| !it.is_empty()))?;
            return restorer.complete(restore, name, None).await;
        };
        let words = Wording {
            inventory: &swarm_restore::Inventory::default(),
            now: Some(human::now()),
        };
        output::line(&format!("Restoring {}.", words.backup(copy)))?;
        let file = (&self.destination, path.as_str());
        let sent = async {
            let opened = Upload::open(file, &copy.name, &self.keys).await;
            let upload = restorer.or_cancel(restore, opened).await?;
            restorer.complete(restore, name, Some(upload)).await
        };
        let id = sent.await.map_err(|failure| {
            if copy.problem.is_empty() {
                return failure;
            }
            format!(
                "{}; to do without the newest backup, restore an older one with `swarm volume restore {name} FILE`, or use a standby or a copy with `swarm volume adopt {name} NODE`",
                failure.reason()
            )
            .into()
        })?;
        // Until its next one, this is the volume's last backup.
        let time = SystemTime::UNIX_EPOCH + since_epoch(&copy.time.unwrap_or_default());
        record(restorer.daemon(), &id, file, time, BackupRecord::default()).await;
        Ok(id)
    }
}
