//! Makes volumes of standbys and superseded copies. [`records::plan_promotions`] decides.

use std::sync::Arc;

use swarm_proto::v1::{PromotedCopy, StoredStandby, Volume, VolumeRole};
use swarm_proto::volume_record::RECOVERY;

use super::{Result, Volumes, cannot, rules};
use crate::copies::records::{self, Aside, PromotionError, Source};
use crate::error::ContainerError;

/// The result of a promotion.
#[derive(Debug, Default)]
pub struct Promoted {
    /// The ID of the new volume.
    pub id: String,
    /// The new names of the volumes that were in the way.
    pub set_aside: Vec<String>,
}

impl Volumes {
    /// Makes a volume of each copy, unless that has been done. A refusal changes nothing.
    pub async fn promote_copies(self: &Arc<Self>, copies: &[PromotedCopy]) -> Result<()> {
        let copies = copies.to_vec();
        self.change(move |volumes| volumes.promote_all(&copies).map(drop))
            .await
    }

    /// Makes volumes of the standby copies with these IDs, and returns the one called `name`. Succeeds
    /// also if that has been done, unless the volume has been used since or has diverged.
    pub async fn promote_standbys(
        self: &Arc<Self>,
        name: &str,
        ids: &[String],
    ) -> Result<Promoted> {
        let (name, ids) = (name.to_owned(), ids.to_vec());
        self.change(move |volumes| {
            let mut group = volumes.standbys()?;
            group.retain(|id, _| ids.contains(id));
            let set_aside = volumes.promote_all(&Vec::from_iter(group.iter().map(of_standby)))?;
            let has_diverged = group.values().any(|it| it.diverged);
            let is_heir = |it: &Volume| {
                let origin = it.ancestry.as_ref().and_then(|it| it.ancestors.first());
                origin.is_some_and(|it| ids.contains(&it.volume_id))
                    && (it.last_used_at.is_none() || has_diverged)
            };
            let gone = || ContainerError::not_found("its standby is gone; run the command again");
            let id = volumes.read(&name)?.filter(is_heir).ok_or_else(gone)?.id();
            Ok(Promoted { id, set_aside })
        })
        .await
    }

    /// Turns a superseded or a standby copy into an ordinary volume with a new identity.
    pub async fn revive(self: &Arc<Self>, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.change(move |volumes| volumes.promote_all(&[volumes.revived(&name)?]).map(drop))
            .await
    }

    /// Returns the copy that a user means by `name`: the standby of that name, unless the node has a
    /// volume of that name that is not an older, superseded copy of the same volume.
    fn revived(&self, name: &str) -> Result<PromotedCopy> {
        let (other, mut standbys) = (self.read(name)?, self.standbys()?);
        standbys.retain(|id, standby| {
            standby.volume.iter().any(|it| {
                let is_older = |old: &Volume| {
                    old.role() == VolumeRole::Superseded
                        && old.id() == *id
                        && old.serial < it.serial
                };
                it.name == name && other.iter().all(is_older)
            })
        });
        if standbys.len() > 1 {
            return Err(ContainerError::conflict(format!(
                "revive {name}: this node has several standbys of that name: choose one with `swarm volume adopt {name} NODE --from HOST` on a manager"
            )));
        }
        if let Some(standby) = standbys.first_key_value() {
            return Ok(of_standby(standby));
        }
        let volume = self.get(name)?;
        if volume.role() != VolumeRole::Superseded {
            return Err(ContainerError::conflict(format!(
                "revive {name}: the volume is not a superseded copy: `swarm volume ls` marks those"
            )));
        }
        Ok(PromotedCopy {
            name: name.to_owned(),
            volume_id: records::copy_of(&volume),
            local_name: name.to_owned(),
            local_id: volume.id(),
            displaces: String::new(),
        })
    }

    /// Returns the new names of the volumes that were in the way.
    fn promote_all(&self, copies: &[PromotedCopy]) -> Result<Vec<String>> {
        for copy in copies {
            rules::check_name(&copy.name)?;
            // A standby does not wait for a move from the node that it replaces.
            if !copy.local_name.is_empty() {
                self.check_not_staged("revive", &copy.name)?;
            }
        }
        let is_used = |name: &str| {
            let is_wanted = self.wanted.lock().contains_key(name);
            is_wanted || self.taken.lock().contains_key(name)
        };
        let present = self.present();
        let plan = records::plan_promotions(copies, &present, &self.standbys()?, is_used);
        let plan = plan.map_err(refused)?;
        for name in plan.iter().map(|it| &it.name) {
            if !present.iter().any(|it| it.name == *name) {
                let vacated = self.directory(name).remove_remains();
                vacated.map_err(|error| cannot("cannot replace the directory of", name, error))?;
            }
        }
        let in_the_way = plan.iter().flat_map(|it| &it.in_the_way);
        let renamed = in_the_way.map(|it| self.rename_aside(it, Aside::GaveWay));
        let set_aside = renamed.collect::<Result<_>>()?;
        for promotion in &plan {
            let volume = promotion.record(rules::random_hex());
            match &promotion.source {
                Source::Standby(standby) => self.expose(&promotion.volume_id, standby, &volume)?,
                Source::Volume(copy) => self.succeed(copy, &volume)?,
            }
            if let Some(id) = promotion.removed_id() {
                self.tombstones.add(id);
                self.changed.send_replace(());
            }
        }
        Ok(set_aside)
    }

    /// Turns `copy` into `volume`, whose name is free or the copy's own. Until the last step it is a
    /// superseded copy with its ID and its time of use, which another attempt finds.
    fn succeed(&self, copy: &Volume, volume: &Volume) -> Result<()> {
        let waiting = Volume {
            name: volume.name.clone(),
            role: VolumeRole::Superseded.into(),
            reserved_for: RECOVERY.to_owned(),
            ..copy.clone()
        };
        self.rename(&copy.name, &waiting)?;
        let forgotten = self.directory(&volume.name).forget_use();
        forgotten.map_err(|error| cannot("cannot activate the copy of", &volume.name, error))?;
        self.record(volume)
    }
}

fn of_standby((id, standby): (&String, &StoredStandby)) -> PromotedCopy {
    PromotedCopy {
        name: standby.volume.iter().map(|it| &*it.name).collect(),
        volume_id: id.clone(),
        ..PromotedCopy::default()
    }
}

fn refused(refusal: PromotionError) -> ContainerError {
    match refusal {
        PromotionError::Gone(_) => ContainerError::not_found(refusal.to_string()),
        _ => ContainerError::conflict(refusal.to_string()),
    }
}
