//! Restores the volumes and images in a directory or a bucket.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_backup::destination::Destination;
use swarm_backup::encryption::Keyring;
use swarm_proto::v1::{Cluster, RestoreVolumeRequest};

use super::catalog::{self, Backup};
use super::order::Order;
use super::place::{Place, Places};
use super::selection::{self, Restoration, Scope, Skip, Step};
use super::{explain, images, reports, slots, upload};
use crate::backup::inventory::{self, Inventory};
use crate::backup::record::record;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;
use crate::volume::locations::Locations;

/// The backups in one destination, and the keys for them.
pub struct Archive {
    pub destination: Destination,
    pub inventory: Inventory,
    keys: Arc<Keyring>,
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
    /// The names of the services whose slots have got a volume.
    pub services: BTreeSet<String>,
    /// One for each volume that a slot still lacks, or that could not be restored.
    pub errors: Vec<Failure>,
}

impl Survey {
    pub fn plan<'a>(&'a self, scope: Scope<'a>) -> Vec<Step<'a>> {
        selection::plan(&self.known, &self.cluster, &self.backups, scope)
    }
}

impl Archive {
    pub async fn open(destination: Destination, passphrase: &str) -> Result<Self> {
        Ok(Self {
            inventory: inventory::read(&destination).await?,
            destination,
            keys: Arc::new(Keyring::new(passphrase)),
        })
    }

    /// Reads the backups that `scope` may need.
    pub async fn survey(&self, daemon: &Daemon, scope: Scope<'_>) -> Result<Survey> {
        let names = self.inventory.volumes.iter().map(|it| &*it.file.name);
        reports::wait(daemon, &names.collect()).await?;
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
        steps.sort_by_key(|step| !matches!(step, Step::Restore(it) if places.has_host(it)));
        let order = Order::of(steps.iter().filter_map(|step| match step {
            Step::Restore(wanted) => Some(wanted),
            _ => None,
        }));
        let (late, early): (Vec<_>, Vec<_>) =
            (steps.iter()).partition(|step| matches!(step, Step::Restore(it) if order.is_late(it)));
        for (index, &step) in early.iter().chain(&late).enumerate() {
            if index == early.len() && survey.known.own.control_available {
                order.wait_for_majorities(daemon).await;
            }
            let (done, slots) = match step {
                Step::Restore(wanted) => {
                    if let Some(location) = step.newer_elsewhere() {
                        let name = &wanted.backup.file.name;
                        output::warn(&format!(
                            "WARNING: a newer backup of {name} was written to {location}"
                        ));
                    }
                    let place = places.choose(wanted, node);
                    let restored = async {
                        let node_id = self.node_for(daemon, wanted, place, scope).await?;
                        self.restore(daemon, &survey.known, wanted, &node_id)
                            .await?;
                        Result::Ok(node_id)
                    };
                    let restored = restored.await;
                    (
                        restored.map(|node_id| places.add(wanted, node_id)),
                        &wanted.slots[..],
                    )
                }
                Step::Adopt(volume, slot) => {
                    output::line(&explain::step(step, &self.destination))?;
                    let slots = std::slice::from_ref(slot);
                    (slots::adopt(daemon, &volume.id, slots, None).await, slots)
                }
                Step::Skip(..) => (
                    output::line(&explain::step(step, &self.destination)),
                    &[][..],
                ),
                Step::Lost(..) | Step::Unreadable(_) | Step::Diverged(..) | Step::NoHost(..) => {
                    (Err(explain::step(step, &self.destination).into()), &[][..])
                }
            };
            match done {
                Ok(()) => (outcome.services).extend(slots.iter().map(|it| it.service_name.clone())),
                Err(failure) => outcome.errors.push(failure),
            }
        }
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
            if let Step::Restore(wanted) = step {
                let place = places.choose(&wanted, None);
                failures.extend(self.node_for(daemon, &wanted, place, scope).await.err());
            }
        }
        failures
    }

    /// Returns the ID of the node that gets a volume.
    async fn node_for(
        &self,
        daemon: &Daemon,
        wanted: &Restoration<'_>,
        place: Option<Place<'_>>,
        scope: Scope<'_>,
    ) -> Result<String> {
        let (name, host) = (&wanted.backup.file.name, &wanted.backup.file.hostname);
        // These commands also start the tasks, and a misplaced volume would have to be moved first.
        let must_run = matches!(scope, Scope::Node(_) | Scope::Cluster) && !wanted.slots.is_empty();
        match (place, wanted.instead_of) {
            (Some(Place::Default(id)), Some(lost)) => match slots::best_node(daemon, lost, id).await? {
                None if must_run => Err(explain::no_node(wanted, &self.destination).into()),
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
        let restored = upload::send(daemon, first, file, &shown, &self.keys).await?;
        slots::hand_over(daemon, known, (name, &restored), slots, *instead_of).await?;
        // Until its next one, this is the volume's last backup.
        let file = (&self.destination, &*backup.path);
        record(
            daemon,
            &restored.id,
            file,
            backup.file.time.into(),
            String::new(),
        )
        .await;
        Ok(())
    }
}
