//! Restores the volumes and images in a directory or a bucket.

use std::sync::Arc;

use swarm_backup::destination::Destination;
use swarm_backup::inventory::{self, Inventory};
use swarm_proto::v1::{BackupRecord, ClaimedSlot, Cluster, RestoreVolumeRequest};

use super::catalog::{self, Backup};
use super::order::Order;
use super::place::{Place, Places};
use super::reruns::{self, Restored};
use super::selection::{self, Scope};
use super::steps::{Data, Restoration, Revival, Skip, Step};
use super::{explain, images, reports, slots, standbys, upload};
use crate::backup::record::record;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::keys::Keys;
use crate::output;
use crate::volume::locations::Locations;
use crate::volume::moves;

/// How to choose a standby although a backup is newer.
pub const USE_STANDBY: &str =
    "promote the older standby by giving `swarm node restore` an empty directory as the location";

/// The backups in one destination, and the keys for them.
pub struct Archive {
    pub destination: Destination,
    pub inventory: Inventory,
    pub keys: Arc<Keys>,
}

/// What the cluster and the backups say about the volumes.
pub struct Survey {
    known: Locations,
    cluster: Cluster,
    backups: Vec<Backup>,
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

impl Survey {
    pub fn plan<'a>(&'a self, scope: Scope<'a>) -> Vec<Step<'a>> {
        selection::plan(&self.known, &self.cluster, &self.backups, scope)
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

    /// Reads the backups that `scope` may need.
    pub async fn survey(&self, daemon: &Daemon, scope: Scope<'_>) -> Result<Survey> {
        let names = self.inventory.volumes.iter().map(|it| &*it.file.name);
        let recorded = Locations::fetch(daemon, "").await?;
        let lost = recorded
            .volumes
            .iter()
            .filter(|it| recorded.problem(it).is_some());
        reports::wait(daemon, &names.chain(lost.map(|it| it.name())).collect()).await?;
        let mut known = Locations::fetch(daemon, "").await?;
        let mut files = self.inventory.volumes.clone();
        if let Scope::Node(id) = scope {
            files.retain(|it| known.named(&it.file.name).any(|one| one.node_id == id));
        }
        let backups = catalog::read(&self.destination, &files, &self.keys).await?;
        let mut cluster = Cluster::default();
        if known.own.control_available {
            let claimed = backups.iter().flat_map(|it| &it.claim.slots);
            known.find_removed_services(daemon, claimed).await?;
            cluster = daemon.cluster().await?;
        }
        Ok(Survey {
            known,
            cluster,
            backups,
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

    /// Performs the plan for `scope`, and continues after a failure. `node` is the ID of the node
    /// that the user has chosen.
    pub async fn restore_volumes(
        &self,
        daemon: &Daemon,
        survey: &Survey,
        scope: Scope<'_>,
        node: Option<&str>,
    ) -> Result<Outcome> {
        let (mut outcome, mut places) = (Outcome::default(), Places::of(&survey.known));
        let mut steps = survey.plan(scope);
        // Each earlier restore has left such a series of backups.
        steps.retain(|it| {
            scope != Scope::Cluster || !matches!(it, Step::Skip(_, Skip::Succeeded(_)))
        });
        // A slot's other volumes follow the first, and a standby is of use only where it is.
        steps.sort_by_key(|step| match step {
            Step::Revive(it) if it.copy.is_standby => 0,
            Step::Restore(it) if places.has_host(it) => 1,
            _ => 2,
        });
        let order = Order::of(steps.iter().filter_map(|step| match step {
            Step::Restore(wanted) => Some(wanted),
            _ => None,
        }));
        let (late, early): (Vec<_>, Vec<_>) =
            (steps.iter()).partition(|step| matches!(step, Step::Restore(it) if order.is_late(it)));
        let mut misplaced = Vec::new();
        for (index, &step) in early.iter().chain(&late).enumerate() {
            if index == early.len() && survey.known.own.control_available {
                order.wait_for_majorities(daemon).await;
            }
            if let (Some(location), Some(lost)) = (step.newer_elsewhere(), step.replaced()) {
                let name = lost.name();
                output::warn(&format!(
                    "WARNING: a newer backup of {name} was written to {location}"
                ));
            }
            let hostless = match step {
                Step::Restore(it) if places.choose(it, node).is_none() => Some(it.backup),
                Step::NoHost(backup, ..) => Some(*backup),
                _ => None,
            };
            if let Some(backup) = hostless.filter(|_| survey.cluster.rehearsal) {
                outcome.unplaced.push(backup.clone());
                outcome.hostless.extend_from_slice(step.slots());
                continue;
            }
            let (known, described) = (&survey.known, explain::step(step, &self.destination));
            let done = async {
                match step {
                    Step::Restore(wanted) => {
                        let place = places.choose(wanted, node);
                        let node_id = self.node_for(daemon, survey, wanted, place, scope).await?;
                        self.restore(daemon, known, wanted, &node_id).await?;
                        places.add(wanted, node_id);
                    }
                    Step::Revive(it) => {
                        let node_id = self.node_for_copy(daemon, it, node).await?;
                        output::line(&described)?;
                        let companion = standbys::surviving_companion(known, it.lost);
                        if let Some(other) = companion.filter(|_| it.copy.is_standby) {
                            output::warn(&format!(
                                "WARNING: {} is not lost, and stays newer than {}; the two may not fit together",
                                other.name(),
                                it.lost.name()
                            ));
                        }
                        let together = standbys::promoted_with(it, &steps);
                        let id = slots::revive(daemon, known, it, together).await?;
                        places.add_revived(it, node_id.clone());
                        misplaced.extend((node_id != it.copy.node_id).then_some((id, node_id)));
                    }
                    Step::Adopt(volume, _) => {
                        output::line(&described)?;
                        slots::adopt(daemon, &volume.id, step.slots(), None).await?;
                    }
                    Step::Skip(..) | Step::Kept(_) => output::line(&described)?,
                    _ => return Err(described.into()),
                }
                Ok(())
            };
            match done.await {
                Ok(()) => {
                    outcome.served.extend_from_slice(step.slots());
                    outcome.restored.extend(restored(step));
                }
                Err(failure) => {
                    outcome.failed.extend_from_slice(step.slots());
                    outcome.errors.push(failure);
                }
            }
        }
        // The volumes of one task move together, so all must be back first.
        for (id, target) in misplaced {
            (outcome.errors).extend(moves::move_to(daemon, &id, &target).await.err());
        }
        reruns::warn(daemon, &outcome.restored).await?;
        Ok(outcome)
    }

    /// Returns a failure for each volume in the plan for which there is no node at present.
    pub async fn unplaceable(
        &self,
        daemon: &Daemon,
        survey: &Survey,
        scope: Scope<'_>,
    ) -> Vec<Failure> {
        let (places, mut failures) = (Places::of(&survey.known), Vec::new());
        for step in survey.plan(scope) {
            failures.extend(match &step {
                Step::Restore(wanted) => {
                    let place = places.choose(wanted, None);
                    (self.node_for(daemon, survey, wanted, place, scope).await).err()
                }
                Step::Revive(it) => self.node_for_copy(daemon, it, None).await.err(),
                _ => None,
            });
        }
        failures
    }

    /// Returns the ID of the node on which a revived copy is to be used: its own, if its slots can run there.
    async fn node_for_copy(
        &self,
        daemon: &Daemon,
        it: &Revival<'_>,
        chosen: Option<&str>,
    ) -> Result<String> {
        let best = match chosen {
            Some(id) => Some(id.to_owned()),
            None => slots::best_node(daemon, it.lost, it.copy.node_id).await?,
        };
        let data = Data::Spare(it.lost, it.copy);
        best.ok_or_else(|| explain::no_node(data, &it.slots, &self.destination).into())
    }

    /// Returns the ID of the node that gets a volume.
    async fn node_for(
        &self,
        daemon: &Daemon,
        survey: &Survey,
        wanted: &Restoration<'_>,
        place: Option<Place<'_>>,
        scope: Scope<'_>,
    ) -> Result<String> {
        let (name, host) = (&wanted.backup.file.name, &wanted.backup.file.hostname);
        // These commands also start the tasks, and a misplaced volume would have to be moved first.
        let must_run = matches!(scope, Scope::Node(_) | Scope::Cluster)
            && !wanted.slots.is_empty()
            && !survey.cluster.rehearsal;
        match (place, wanted.instead_of) {
            (Some(Place::Default(id)), Some(lost)) => match slots::best_node(daemon, lost, id).await? {
                None if must_run => Err(explain::no_node(Data::Backup(wanted.backup), &wanted.slots, &self.destination).into()),
                best => Ok(best.unwrap_or_else(|| id.to_owned())),
            },
            (Some(Place::Default(id) | Place::Required(id)), _) => Ok(id.to_owned()),
            (None, _) => Err(format!(
                "cannot restore volume {name} of {host}: no available node is without a volume of that name; join another node, and run the command again"
            ).into()),
        }
    }

    async fn restore(
        &self,
        daemon: &Daemon,
        known: &Locations,
        wanted: &Restoration<'_>,
        node_id: &str,
    ) -> Result {
        let Restoration {
            backup,
            slots,
            instead_of,
            ..
        } = wanted;
        let name = &backup.file.name;
        output::line(&format!("Restoring {}.", explain::backup(backup)))?;
        let first = RestoreVolumeRequest {
            name: name.clone(),
            node_id: known.address(node_id),
            replace: instead_of.is_some_and(|it| known.problem(it).is_none()),
            ..RestoreVolumeRequest::default()
        };
        let (file, shown) = (
            self.destination.open(&backup.path).await,
            self.destination.show(&backup.path),
        );
        let restored = upload::send(daemon, first, file, &shown, &self.keys).await;
        let restored = restored.map_err(|failure| match backup.problem {
            Some(_) => format!(
                "{}; to do without the newest backup, restore an older one with `swarm volume restore {name} FILE`{}",
                failure.reason(),
                match instead_of.and_then(|it| standbys::newest(known, it)) {
                    Some(_) => format!(", or {USE_STANDBY}"),
                    None => String::new(),
                }
            )
            .into(),
            None => failure,
        })?;
        slots::hand_over(daemon, known, (name, &restored), slots, *instead_of).await?;
        // Until its next one, this is the volume's last backup.
        let file = (&self.destination, &*backup.path);
        record(
            daemon,
            &restored.id,
            file,
            backup.file.time.into(),
            BackupRecord::default(),
        )
        .await;
        Ok(())
    }
}

/// Describes the data that a step has brought back.
fn restored(step: &Step<'_>) -> Option<Restored> {
    let (name, time, as_of) = match step {
        Step::Restore(Restoration { backup: it, .. }) => {
            (&*it.file.name, it.file.time, &it.claim.as_of)
        }
        Step::Revive(it) => {
            let seconds = it.copy.time.map_or(0, |at| at.seconds);
            (
                it.lost.name(),
                jiff::Timestamp::from_second(seconds).ok()?,
                &None,
            )
        }
        _ => return None,
    };
    Some(Restored {
        name: name.to_owned(),
        slots: step.slots().to_vec(),
        time,
        index: as_of.as_ref().map_or(0, |at| at.index),
    })
}
