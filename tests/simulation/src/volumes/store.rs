//! The volume store of one machine. Like the real one, it makes each change atomic and durable.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use parking_lot::{Mutex, MutexGuard};
use swarm_disk::memory::FaultInjector as _;
use swarm_engine::copies::records::{self, Aside, Source};
use swarm_engine::copies::{Assignment, Staged, VolumeCopies};
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_engine::{ContainerError, Ending};
use swarm_proto::standby;
use swarm_proto::v1::{
    Mount, MountConsistency, PromotedCopy, StoredStandby, Task, TransferReceipt, Volume,
    VolumeReport, VolumeRole,
};
use swarm_runtime::ContainerState;
use swarm_runtime::fake::FakeRuntime;
use tokio::sync::watch;

use super::standbys::SimStandby;
use crate::check;
use crate::rng::Rng;
use crate::seams::DiskFaults;
use crate::units::HostId;

/// One copy of a volume.
#[derive(Clone, Debug, Default)]
pub struct SimCopy {
    /// Its identity, generation and role.
    pub volume: Volume,
    /// Its data, in ascending order.
    pub records: Vec<u64>,
    /// The receipt of a staged copy.
    pub receipt: Option<TransferReceipt>,
}

/// A task that has acquired volumes.
#[derive(Clone, Debug, Default)]
pub struct User {
    /// The name of its service.
    pub service: String,
    /// Its slot; 0 in a global service.
    pub slot: u64,
    /// The names of its volumes.
    pub volumes: BTreeSet<String>,
    /// Whether it has a mount with `consistency=overlap`.
    pub may_overlap: bool,
}

/// The contents of a store.
#[derive(Debug, Default)]
pub struct Contents {
    /// The volumes, by name.
    pub copies: BTreeMap<String, SimCopy>,
    /// The volumes that are being received, by name.
    pub staged: BTreeMap<String, SimCopy>,
    /// The tasks that have acquired volumes, by ID.
    pub users: BTreeMap<String, User>,
    /// The standby copies, by volume ID.
    pub standbys: BTreeMap<String, SimStandby>,
    /// The names of the volumes that standalone containers use.
    pub pinned: BTreeSet<String>,
    /// Whether the volumes of the standbys are so large that the disk has room for only one tree of each.
    pub is_crowded: bool,
    /// IDs of removed volumes, until the managers have recorded the removal.
    removed: BTreeSet<String>,
}

impl Contents {
    /// Returns the volume of this name.
    pub fn copy(&mut self, name: &str) -> Result<&mut SimCopy, String> {
        self.copies
            .get_mut(name)
            .ok_or_else(|| format!("no such volume: {name}"))
    }

    /// Returns the staged copy of this name.
    pub fn staged_copy(&mut self, name: &str) -> Result<&mut SimCopy, String> {
        self.staged
            .get_mut(name)
            .ok_or_else(|| format!("no such staged volume: {name}"))
    }

    fn users_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a String> {
        let users = self.users.iter();
        users.filter_map(move |(task, user)| user.volumes.contains(name).then_some(task))
    }

    /// Returns whether a container uses the volume.
    pub fn is_used(&self, name: &str) -> bool {
        self.pinned.contains(name) || self.users_of(name).next().is_some()
    }

    /// Returns whether no volume or staged copy has this name.
    pub fn is_free(&self, name: &str) -> bool {
        !self.copies.contains_key(name) && !self.staged.contains_key(name)
    }

    /// Adds a volume.
    pub fn insert(&mut self, volume: Volume, records: Vec<u64>) {
        let (name, receipt) = (volume.name.clone(), None);
        let copy = SimCopy {
            volume,
            records,
            receipt,
        };
        self.copies.insert(name, copy);
    }

    /// Gives the volume the serial number of a new backup or round, and returns it.
    pub fn numbered(&mut self, name: &str) -> Result<SimCopy, String> {
        let copy = self.copy(name)?;
        let as_of = copy.volume.claim.as_ref().and_then(|it| it.as_of.as_ref());
        copy.volume.serial = (copy.volume.serial + 1).max(as_of.map_or(0, |it| it.index));
        Ok(copy.clone())
    }

    /// Returns the entries of the complete standbys, by volume ID.
    pub fn stored_standbys(&self) -> BTreeMap<String, StoredStandby> {
        let all = self.standbys.iter();
        all.filter_map(|(id, it)| Some((id.clone(), it.stored.clone()?)))
            .collect()
    }

    /// Fails if a volume that is not superseded has this name.
    pub fn check_vacant(&self, name: &str) -> Result<(), String> {
        match self.copies.get(name).map(|copy| copy.volume.role()) {
            None | Some(VolumeRole::Superseded) => Ok(()),
            Some(_) => Err(format!("this node already has a volume {name}")),
        }
    }
}

/// The volumes of one machine. They outlive its process.
pub struct SimVolumes {
    /// The machine's host ID.
    pub host: HostId,
    this: Weak<Self>,
    contents: Mutex<Contents>,
    changed: watch::Sender<()>,
    /// Number of identities that the machine has generated.
    identities: AtomicU64,
    disk: Arc<DiskFaults>,
    runtime: Arc<FakeRuntime>,
}

impl SimVolumes {
    /// Creates an empty store that shares the faults of `disk`.
    pub fn new(host: HostId, disk: Arc<DiskFaults>, runtime: Arc<FakeRuntime>) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            host,
            this: this.clone(),
            contents: Mutex::default(),
            changed: watch::Sender::default(),
            identities: AtomicU64::default(),
            disk,
            runtime,
        })
    }

    /// Gives access to the contents without simulating the disk or notifying the agent.
    pub fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }

    /// Applies a change between two syncs, so that a crash can come before or after it.
    pub async fn change<T>(
        &self,
        change: impl FnOnce(&mut Contents) -> Result<T, String>,
    ) -> Result<T, ContainerError> {
        let synced = self.disk.sync(Path::new("volumes")).await;
        synced.map_err(|error| error.to_string())?;
        let result = change(&mut self.contents())?;
        self.changed.send_replace(());
        // The change has taken effect, so this sync only takes time.
        let _ = self.disk.sync(Path::new("volumes")).await;
        Ok(result)
    }

    /// Returns whether the task's container is running.
    pub fn is_running(&self, task: &str) -> bool {
        matches!(self.container(task), Some(ContainerState::Running { .. }))
    }

    fn container(&self, task: &str) -> Option<ContainerState> {
        self.runtime
            .look(|state| Some(state.containers.get(task)?.state.clone()))
    }

    /// Releases the volumes of tasks that have no container, as a starting process does.
    pub fn reopen(&self) {
        self.contents()
            .users
            .retain(|task, _| self.container(task).is_some());
    }

    /// Ends the reservations and moves of the cluster that the node has left.
    pub fn leave_cluster(&self) {
        self.reopen();
        let contents = &mut *self.contents();
        for id in Vec::from_iter(contents.standbys.keys().cloned()) {
            self.end_standby(contents, &id, Ending::Supersede);
        }
        for copy in contents.copies.values_mut() {
            copy.volume = records::left(&copy.volume);
        }
    }

    /// Removes a standby copy from `contents`.
    pub fn end_standby(&self, contents: &mut Contents, id: &str, ending: Ending) {
        let standby = contents.standbys.remove(id).unwrap_or_default();
        let Some((stored, data)) = standby.complete() else {
            return;
        };
        if ending == Ending::Supersede {
            let is_free = |name: &str| contents.is_free(name);
            let volume = records::ended_standby(stored, self.new_identity(), is_free);
            contents.insert(volume, data.clone());
        } else if stored.diverged {
            check::report_violation(format!("h{} deletes a diverged standby", self.host));
        }
    }

    /// Frees the name of a superseded copy by renaming the copy.
    pub fn set_superseded_aside(&self, contents: &mut Contents, name: &str, why: Aside) {
        if contents.check_vacant(name).is_ok() {
            self.set_aside(contents, name, why);
        }
    }

    fn set_aside(&self, contents: &mut Contents, name: &str, why: Aside) {
        if let Some(copy) = contents.copies.remove(name) {
            let is_free = |name: &str| contents.is_free(name);
            let volume = records::set_aside(&copy.volume, why, self.new_identity(), is_free);
            contents.insert(volume, copy.records);
        }
    }

    /// Applies a power cut: a staged copy without a receipt loses some of its data.
    pub fn lose_power(&self, rng: &mut Rng) {
        for copy in self.contents().staged.values_mut() {
            if copy.receipt.is_none() {
                let kept = rng.between(0, copy.records.len() as u64);
                copy.records.truncate(kept as usize);
            }
        }
    }

    /// Removes an unused volume that no move needs, like `swarm volume rm`.
    pub fn remove(&self, name: &str) -> Option<Volume> {
        let mut contents = self.contents();
        let role = contents.copies.get(name)?.volume.role();
        let is_moving = matches!(role, VolumeRole::Moving | VolumeRole::Frozen);
        if is_moving || contents.is_used(name) {
            return None;
        }
        let volume = contents.copies.remove(name)?.volume;
        if role != VolumeRole::Superseded {
            contents.removed.insert(volume.id());
        }
        self.changed.send_replace(());
        Some(volume)
    }

    /// Returns a string that no machine has returned before.
    pub fn new_identity(&self) -> String {
        format!("h{}-{}", self.host, self.identities.fetch_add(1, Relaxed))
    }
}

fn assign(volume: &mut Volume, assignment: Assignment) {
    volume.set_role(assignment.role);
    volume.reserved_for = assignment.reserved_for;
    volume.moved_to = assignment.moved_to;
    volume.claim = assignment.claim.or(volume.claim.take());
    volume.thawed = false;
}

fn staged(volume: &Volume) -> Staged {
    Staged {
        volume: volume.clone(),
        data: PathBuf::new(),
        scratch: PathBuf::new(),
    }
}

#[async_trait::async_trait]
impl TaskVolumes for SimVolumes {
    fn find(&self, name: &str) -> Option<Volume> {
        Some(self.contents().copies.get(name)?.volume.clone())
    }

    async fn ensure(&self, task: &Task, mount: &Mount) -> Result<Volume, ContainerError> {
        let (name, mut labels) = (&mount.source, mount.volume_labels.clone());
        labels.remove(standby::LABEL);
        self.change(|contents| {
            self.set_superseded_aside(contents, name, Aside::Replaced);
            if contents.staged.contains_key(name) {
                return Err(format!("this node is receiving volume {name}"));
            }
            let copy = contents
                .copies
                .entry(name.clone())
                .or_insert_with(|| SimCopy {
                    volume: Volume {
                        name: name.clone(),
                        identity: self.new_identity(),
                        driver: "local".to_owned(),
                        labels,
                        options: mount.volume_options.clone(),
                        created_at: Some(SystemTime::now().into()),
                        created_for: task.id.clone(),
                        ..Volume::default()
                    },
                    ..SimCopy::default()
                });
            match copy.volume.role() {
                VolumeRole::Frozen => Err(format!("volume {name} is frozen")),
                _ => Ok(copy.volume.clone()),
            }
        })
        .await
    }

    async fn acquire(&self, task: &Task, volume: &Volume) -> Result<PathBuf, ContainerError> {
        let name = &volume.name;
        self.change(|contents| {
            let volume = &mut contents.copy(name)?.volume;
            if matches!(volume.role(), VolumeRole::Frozen | VolumeRole::Superseded) {
                return Err(format!("volume {name} is {:?}", volume.role()));
            }
            volume.last_used_at = Some(SystemTime::now().into());
            let user = contents.users.entry(task.id.clone()).or_default();
            (user.service, user.slot) = (task.service_name().to_owned(), task.slot);
            user.volumes.insert(name.clone());
            let mut mounts = task.named_volumes();
            user.may_overlap = mounts.any(|it| it.consistency() == MountConsistency::Overlap);
            Ok(self.data_dir(name))
        })
        .await
    }

    async fn release(&self, task: &Task) {
        let mut contents = self.contents();
        if let Some(user) = contents.users.remove(&task.id) {
            for name in &user.volumes {
                if let Ok(copy) = contents.copy(name) {
                    copy.volume.last_used_at = Some(SystemTime::now().into());
                }
            }
            self.changed.send_replace(());
        }
    }

    fn copies(&self) -> Option<Arc<dyn VolumeCopies>> {
        Some(self.this.upgrade()?)
    }
}

#[async_trait::async_trait]
impl VolumeCopies for SimVolumes {
    fn volumes(&self) -> Vec<Volume> {
        let contents = self.contents();
        contents
            .copies
            .values()
            .map(|copy| copy.volume.clone())
            .collect()
    }

    fn report(&self) -> VolumeReport {
        let contents = self.contents();
        let copies = contents
            .copies
            .iter()
            .map(|(name, copy)| copy.volume.to_copy(contents.is_used(name), None));
        let standbys = contents.stored_standbys();
        VolumeReport {
            copies: copies.collect(),
            removed: contents.removed.iter().cloned().collect(),
            standbys: standbys.values().map(records::reported_standby).collect(),
            ..VolumeReport::default()
        }
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    async fn acknowledge_removed(&self, ids: &[String]) -> Result<(), ContainerError> {
        self.change(|contents| {
            contents.removed.retain(|id| !ids.contains(id));
            Ok(())
        })
        .await
    }

    async fn renew_identity(&self, name: &str) -> Result<(), ContainerError> {
        self.change(|contents| {
            let volume = &mut contents.copy(name)?.volume;
            if volume.role() != VolumeRole::Superseded {
                *volume = records::renewed(volume.clone(), self.new_identity());
            }
            Ok(())
        })
        .await
    }

    async fn assign(&self, name: &str, assignment: Assignment) -> Result<(), ContainerError> {
        let may_write = |task: &&String| {
            let container = self.container(task);
            !matches!(container, Some(ContainerState::Exited(_)))
        };
        self.change(|contents| {
            let volume = &contents.copy(name)?.volume;
            let found = (volume.id(), volume.generation);
            if assignment
                .subject
                .as_ref()
                .is_some_and(|subject| *subject != found)
            {
                return Ok(());
            }
            if assignment.role == VolumeRole::Frozen
                && let Some(task) = contents.users_of(name).find(may_write)
            {
                return Err(format!("volume {name} is in use by task {task}"));
            }
            assign(&mut contents.copy(name)?.volume, assignment);
            Ok(())
        })
        .await
    }

    fn data_dir(&self, name: &str) -> PathBuf {
        Path::new("/volumes").join(name)
    }

    async fn stage(&self, mut volume: Volume) -> Result<Staged, ContainerError> {
        volume.set_role(VolumeRole::Active);
        volume.moved_to.clear();
        volume.origin = None;
        self.change(|contents| {
            let name = &volume.name;
            contents.check_vacant(name)?;
            let other = contents.staged.get(name);
            if other.is_some_and(|other| other.volume.identity != volume.identity) {
                return Err(format!("this node is receiving another volume {name}"));
            }
            contents.staged.entry(name.clone()).or_default().volume = volume.clone();
            Ok(staged(&volume))
        })
        .await
    }

    fn staged(&self) -> Vec<Staged> {
        let contents = self.contents();
        contents
            .staged
            .values()
            .map(|copy| staged(&copy.volume))
            .collect()
    }

    async fn promote(&self, name: &str) -> Result<(), ContainerError> {
        self.change(|contents| {
            contents.check_vacant(name)?;
            let copy = std::mem::take(contents.staged_copy(name)?);
            contents.staged.remove(name);
            let old = contents.copies.get(name).map(|it| &it.volume.identity);
            let why = if old == Some(&copy.volume.identity) {
                Aside::Outdated
            } else {
                Aside::Replaced
            };
            self.set_aside(contents, name, why);
            contents.removed.remove(&copy.volume.id());
            contents.copies.insert(name.to_owned(), copy);
            Ok(())
        })
        .await
    }

    async fn promote_copies(&self, copies: &[PromotedCopy]) -> Result<(), ContainerError> {
        self.change(|contents| {
            let revived = copies.iter().filter(|it| !it.local_name.is_empty());
            if let Some(name) = revived
                .map(|it| &it.name)
                .find(|it| contents.staged.contains_key(*it))
            {
                return Err(format!("this node is receiving volume {name}"));
            }
            let volumes = Vec::from_iter(contents.copies.values().map(|it| it.volume.clone()));
            let (standbys, is_used) = (contents.stored_standbys(), |it: &str| contents.is_used(it));
            let plan = records::plan_promotions(copies, &volumes, &standbys, is_used);
            for promotion in plan.map_err(|refusal| refusal.to_string())? {
                let data = match &promotion.source {
                    Source::Standby(_) => contents
                        .standbys
                        .remove(&promotion.volume_id)
                        .and_then(|it| Some(it.complete()?.1.clone())),
                    Source::Volume(it) => contents.copies.remove(&it.name).map(|it| it.records),
                };
                self.set_aside(contents, &promotion.name, Aside::GaveWay);
                let volume = promotion.record(self.new_identity());
                contents.insert(volume, data.expect("the plan names an existing copy"));
                contents.removed.extend(promotion.removed_id());
            }
            Ok(())
        })
        .await
    }

    async fn keep(&self, name: &str) -> Result<String, ContainerError> {
        self.change(|contents| {
            let copy = std::mem::take(contents.staged_copy(name)?);
            contents.staged.remove(name);
            let is_free = |name: &str| contents.is_free(name);
            let volume = records::unclaimed(&copy.volume, self.new_identity(), is_free);
            let name = volume.name.clone();
            contents.insert(volume, copy.records);
            Ok(name)
        })
        .await
    }

    async fn discard(&self, name: &str) -> Result<(), ContainerError> {
        self.change(|contents| {
            contents.staged.remove(name);
            Ok(())
        })
        .await
    }
}
