//! Decides whether a task may mount a named volume or a directory, and binds the task's slot to it.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::blocker::Blocker;
use swarm_proto::directories::record_name;
use swarm_proto::level::Gate;
use swarm_proto::task_model::is_live;
use swarm_proto::template::Input;
use swarm_proto::v1::{
    BindVolumeRequest, ClusterVolume, Mount, Node, Reason, Rights, StoreAction, Task,
    VolumeBinding, VolumeDetails, VolumeScope, VolumeTakeover,
};
use swarm_proto::volume_record::{EMPTY_COPY, OPTIONS_DIFFER};
use swarm_store::State;
use tonic::Status;

use super::copy::{Quota, Relation, ReportedCopy, awaits_report};
use super::history::History;
use super::{bindings, claims, directories, hostnames, inventory, kept, options, record, uses};
use crate::scheduler::volume_affinity::mounts::{definitions, is_local_for, is_undefined};
use crate::scheduler::volume_affinity::{copies, one_copy, returns_to};

/// Reason code of a task whose slot has changed to another existing volume.
const REBOUND: &str = "volume-rebound";
/// Maximum number of hostnames in `ClusterVolume::created_beside`.
const BESIDE_MAX: usize = 10;

/// A validated `BindVolume` request.
#[derive(Debug)]
pub(crate) struct Bind {
    task_id: String,
    name: String,
    copy: Option<ReportedCopy>,
    created: bool,
    takes_hostname: bool,
    kept_at: String,
    takeover: Option<VolumeTakeover>,
}

/// The result of a request that is not refused.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The task may proceed once the actions, if any, are committed.
    Granted(Vec<StoreAction>, Option<Reason>),
    /// The copy needs a new identity.
    Duplicate,
    /// The copy is a duplicate if the node with this ID is alive.
    Contested(String),
}

impl Bind {
    pub(crate) fn new(request: BindVolumeRequest) -> Result<Self, Status> {
        let invalid = |why| Status::invalid_argument(format!("cannot record the volume: {why}"));
        let copy = request.copy.map(ReportedCopy::new).transpose();
        let copy = copy.map_err(invalid)?;
        if copy.iter().any(|copy| copy.details.name != request.name) {
            return Err(invalid("its name is not the requested one"));
        }
        Ok(Self {
            task_id: request.task_id,
            name: record_name(request.name),
            takes_hostname: request.takes_hostname,
            copy,
            created: request.created,
            kept_at: request.kept_at,
            takeover: request.takeover,
        })
    }

    /// Returns the settings with which `node` creates the volume, if the mount gives only the name of
    /// a shared one.
    pub(crate) fn definition<'a>(
        &self,
        state: &'a State,
        node: &Node,
    ) -> Option<&'a VolumeDetails> {
        if self.copy.is_some() {
            return None;
        }
        let task = state.task(&self.task_id)?;
        let mount = uses::mounts_of(task, node, &self.name).next()?;
        let mut known = definitions(state, &self.name)
            .filter(|volume| is_undefined(mount, volume) && may_mount(task, mount, volume));
        let first = known.next()?;
        let own = known.find(|it| it.is_bound_to(task.service_name(), task.slot));
        own.unwrap_or(first).details.as_ref()
    }

    /// See `BindVolumeResponse::is_recent`.
    pub(crate) fn is_recent(&self, state: &State, task: &Task) -> bool {
        let volume = self.copy.as_ref().and_then(|it| state.volume(&it.id));
        volume.is_some_and(|it| kept::is_recent(state, task, it))
    }

    /// Decides the request of `node`. `state` must include all earlier commits.
    pub(crate) fn decide(&self, state: &State, node: &Node) -> Result<Verdict, Status> {
        let task = state
            .task(&self.task_id)
            .filter(|task| task.node_id == node.id && is_live(task));
        let task = task.ok_or_else(|| {
            Status::permission_denied("the task is not assigned to this node, or has been stopped")
        })?;
        let kept = match self.kept_at.as_str() {
            "" => None,
            path => kept::mount(state, task, &self.name, path),
        };
        let mount = uses::mounts_of(task, node, &self.name).next();
        let mount = mount.or(kept.as_ref()).ok_or_else(|| {
            Status::permission_denied("the task does not mount the requested volume")
        })?;
        let name = &self.name;
        let mounting = Mounting {
            state,
            node,
            task,
            mount,
            name,
            creates: self.created || (self.copy.is_none() && !mount.may_be_local_directory()),
            takes_hostname: self.takes_hostname,
            is_kept: kept.is_some(),
            takeover: self.takeover.as_ref(),
        };
        if mount.may_be_local_directory() {
            return mounting.bind(directories::record_for(
                state,
                node,
                task,
                name,
                self.created,
            )?);
        }
        let Some(copy) = &self.copy else {
            mounting.check_moves(None)?;
            let bound = bindings::bound(state, name, &bindings::of(task), &node.id);
            let is_shared = bound.is_some_and(|it| it.scope() == VolumeScope::Shared);
            if !is_shared || self.definition(state, node).is_none() {
                mounting.previous_volume(None)?;
                mounting.check_one_copy(None)?;
            }
            return Ok(Verdict::Granted(Vec::new(), None));
        };
        match copy.relation(state, node) {
            Relation::Authoritative(mut volume) => {
                copy.describe_scope(&mut volume);
                let bindings = volume.bindings.clone();
                hostnames::learn(state, &mut volume, copy);
                let settlement = claims::settle(state, &mut volume, copy.claim.as_ref());
                if volume.bindings != bindings || !settlement.others.is_empty() {
                    return Err(Status::unavailable(format!(
                        "volume {name} has changed its slots since the backup from which the cluster \
                         was restored, and this node has not reported that yet; try again"
                    )));
                }
                mounting.bind(*volume)
            }
            Relation::Displaced(volume) => Err(Status::failed_precondition(
                copies::explain_departure(state, &volume).message,
            )),
            Relation::Undecided(holder) => Err(awaits_report(&holder)),
            Relation::Duplicate => Ok(Verdict::Duplicate),
            Relation::Contested(holder) => Ok(Verdict::Contested(holder)),
            Relation::Superseded => {
                let holder = state
                    .volume(&copy.id)
                    .map(|known| record::hostname(state, known));
                let (here, holder) = (node.hostname(), holder.unwrap_or("another node"));
                Err(Status::failed_precondition(format!(
                    "the copy of volume {name} on {here} is outdated, because the volume has moved \
                     to {holder}: run the task there, or remove the copy with `swarm volume rm \
                     {name} --node {here}`"
                )))
            }
        }
    }
}

/// Whether the user who deployed the task's service may mount a volume with options or a plugin.
fn may_mount(task: &Task, mount: &Mount, volume: &ClusterVolume) -> bool {
    let ownership = volume.details.as_ref().and_then(|it| it.ownership.as_ref());
    let grants = task.mount_grants.iter();
    grants
        .filter(|grant| grant.source == mount.source)
        .all(|grant| ownership.is_some_and(|it| it.check(&grant.limits).is_ok()))
}

/// A task that is about to mount a volume.
struct Mounting<'a> {
    state: &'a State,
    node: &'a Node,
    task: &'a Task,
    mount: &'a Mount,
    name: &'a str,
    /// Whether the node has created the volume for this task, or is about to.
    creates: bool,
    takes_hostname: bool,
    /// Whether the task mounts the volume for a `VOLUME` of its image.
    is_kept: bool,
    takeover: Option<&'a VolumeTakeover>,
}

impl<'a> Mounting<'a> {
    /// Binds the slot to `volume`, the record of the node's copy.
    fn bind(&self, mut volume: ClusterVolume) -> Result<Verdict, Status> {
        let state = self.state;
        self.check_moves(Some(&volume))?;
        let previous = self.previous_volume(Some(&volume))?;
        if state.volume(&volume.id).is_none() {
            if !Quota::for_task(state, &self.node.id).admit(state, &volume) {
                return Err(Status::resource_exhausted(format!(
                    "cannot record volume {}: node {host} has too many volumes; run `swarm volume \
                     prune --node {host}`",
                    self.name,
                    host = self.node.hostname()
                )));
            }
            if !self.creates && !volume.is_directory() {
                History::of(state, self.node).adopt(&mut volume);
            }
        }
        self.check_one_copy(Some(&volume))?;
        // A global service expects a directory of its own on each node.
        let is_expected = volume.is_directory() && self.task.slot == 0;
        if self.creates
            && !is_expected
            && volume.scope() == VolumeScope::Local
            && volume.created_beside.is_empty()
        {
            volume.created_beside = self.other_holders(&volume);
        }
        let mut actions = Vec::new();
        let slot = bindings::of(self.task);
        if let Some(previous) = previous {
            let mut released = previous.clone();
            released
                .bindings
                .retain(|old| !bindings::is_same_slot(old, &slot));
            actions.extend(record::save(state, released));
        }
        // A job that got a stray copy must find the real volume on its next run.
        let intended = (self.task.run > 0).then(|| copies::intended(state, &volume));
        let intended = intended.flatten();
        if intended.is_none() && !self.mount.depends_on(Input::Task) {
            if self.is_kept {
                kept::take(state, &mut volume);
            }
            let is_shared =
                !self.mount.excludes_one_offs() && Gate::DataRule.is_open(state.feature_level());
            bindings::add(state, &mut volume, VolumeBinding { is_shared, ..slot });
            if self.is_kept {
                kept::record_program(self.task, &mut volume);
            }
            if self.task.keeps_data
                && !self.is_kept
                && let Some(takeover) = self.takeover
            {
                let (task, mount) = (self.task, self.mount);
                actions.extend(kept::replace(state, task, mount, &mut volume, takeover));
            }
            actions.extend(hostnames::keep(
                state,
                self.task,
                &mut volume,
                self.takes_hostname,
            ));
        }
        let warning = self.warning(&volume, previous, intended);
        actions.extend(record::save(state, volume));
        Ok(Verdict::Granted(actions, warning))
    }

    /// Refuses a second copy of a name, and a second writer. `volume` is the node's copy, if it has one.
    fn check_one_copy(&self, volume: Option<&ClusterVolume>) -> Result<(), Status> {
        let (state, task) = (self.state, self.task);
        let is_bound = volume.is_some_and(|it| it.is_bound_to(task.service_name(), task.slot));
        if is_bound || self.is_kept {
            return Ok(());
        }
        let copy = one_copy::find(state, task, self.mount, Some(&self.node.id));
        let copy = copy.map_err(|it| Status::failed_precondition(it.explain()))?;
        // The node may not have reported a volume that it has had all along.
        let is_new = self.creates || volume.is_some_and(ClusterVolume::is_directory);
        match copy {
            Some(copy) if is_new && volume.is_none_or(|it| it.id != copy.id) => {
                Err(Status::failed_precondition(self.explain_local(copy, false)))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a volume whose tasks a move has stopped, and a new volume whose name a move to this
    /// node needs.
    fn check_moves(&self, volume: Option<&ClusterVolume>) -> Result<(), Status> {
        let mut moves = self.state.volume_moves();
        let blocking = moves.find(|moving| match volume {
            Some(volume) => moving.stops_tasks() && moving.includes(&volume.id),
            None => {
                let has_name = moving.volumes.iter().any(|moved| moved.name == self.name);
                moving.is_active() && moving.target == self.node.id && has_name
            }
        });
        let Some(moving) = blocking else {
            return Ok(());
        };
        let target = self.state.node(&moving.target);
        let target = target.map_or("another node", |node| node.hostname());
        let name = self.name;
        Err(Status::failed_precondition(format!(
            "volume {name} is moving to {target}: wait for the move to end, or run `swarm volume \
             move --cancel {name}`"
        )))
    }

    /// Returns the other volume that the slot gives up for the node's `copy`. Fails if the slot
    /// would lose its data.
    fn previous_volume(
        &self,
        copy: Option<&ClusterVolume>,
    ) -> Result<Option<&'a ClusterVolume>, Status> {
        let slot = bindings::of(self.task);
        let bound = bindings::bound(self.state, self.name, &slot, &self.node.id);
        let disputed =
            bound.and_then(|it| copies::explain_dispute(self.state, it, &slot.claimed()));
        if let Some(why) = disputed {
            return Err(Status::failed_precondition(why.message));
        }
        let Some(bound) = bound.filter(|bound| copy.is_none_or(|copy| copy.id != bound.id)) else {
            return Ok(None);
        };
        let refusal = match bound.scope() {
            VolumeScope::Local if !is_local_for(self.task, bound) => None,
            VolumeScope::Local if !returns_to(self.state, self.task, bound) => None,
            VolumeScope::Local => Some(self.explain_local(bound, copy.is_some() && !self.creates)),
            VolumeScope::Shared if copy.is_some_and(|it| it.scope() == VolumeScope::Shared) => None,
            VolumeScope::Shared if self.creates && is_undefined(self.mount, bound) => {
                Some(format!(
                    "volume {name} is shared storage on {holder}, but {here} does not have it and would \
                 create an empty local volume: create it on {here} with the same options, add them \
                 to the mount, or run `swarm volume forget {name} --node {holder}`",
                    name = self.name,
                    holder = record::hostname(self.state, bound),
                    here = self.node.hostname(),
                ))
            }
            VolumeScope::Shared | VolumeScope::Ephemeral => None,
        };
        refusal.map_or(Ok(Some(bound)), |why| Err(Status::failed_precondition(why)))
    }

    /// Explains why the slot cannot start here. `has_other` means that the node already has a
    /// different volume of that name.
    fn explain_local(&self, bound: &ClusterVolume, has_other: bool) -> String {
        let (name, here) = (self.name, self.node.hostname());
        let holder = record::hostname(self.state, bound);
        if bound.is_directory() {
            return format!("the task's data is on {holder}: {}", bound.release_advice());
        }
        let restore = || inventory::advice(self.state, bound, None);
        let (cause, remedy) = if bound.node_id == self.node.id && has_other {
            (
                format!("on {here} was replaced by another of that name"),
                restore(),
            )
        } else if bound.node_id == self.node.id || bound.missing {
            (format!("is missing on {holder}"), restore())
        } else if record::is_ready(self.state, &bound.node_id) {
            let remedy = format!("move it with `swarm volume move {name} {here} --from {holder}`");
            (format!("is on {holder}"), remedy)
        } else {
            let remedy = format!("bring that node back, or {}", restore());
            (format!("is on {holder}, which is unavailable"), remedy)
        };
        let alternative = if has_other {
            format!("use the one on {here} with `swarm volume adopt {name} {here}`")
        } else {
            format!("start empty after `swarm volume forget {name} --node {holder}`")
        };
        format!("the task's volume {name} {cause}: {remedy}, or {alternative}")
    }

    /// Returns the hostnames of the nodes with other lasting volumes of the same name.
    fn other_holders(&self, volume: &ClusterVolume) -> Vec<String> {
        // Services that their constraints keep apart often use the same path.
        let may_run_on = uses::may_run_on(self.task);
        let is_apart = |other: &ClusterVolume| {
            other.is_directory()
                && self
                    .state
                    .node(&other.node_id)
                    .is_some_and(|it| !may_run_on(it))
        };
        let hostnames: BTreeSet<&str> = self
            .state
            .volumes_named(self.name)
            .filter(|other| !is_apart(other))
            .filter(|other| other.id != volume.id && copies::is_lasting(other))
            .map(|other| record::hostname(self.state, other))
            .collect();
        let first = hostnames.into_iter().take(BESIDE_MAX);
        first.map(str::to_owned).collect()
    }

    /// Returns the most important thing that the task's status should say about its volume.
    /// `intended` is the other volume that a job probably means.
    fn warning(
        &self,
        volume: &ClusterVolume,
        previous: Option<&ClusterVolume>,
        intended: Option<&ClusterVolume>,
    ) -> Option<Reason> {
        let (name, here) = (self.name, self.node.hostname());
        let is_released = |it: &Arc<ClusterVolume>| it.bindings.is_empty() && !self.creates;
        let left = previous.filter(|old| is_local_for(self.task, old));
        let (code, message) = if let Some(left) = left {
            let holder = record::hostname(self.state, left);
            let message = format!(
                "uses {name} on {here}: the service's constraints exclude {holder}, whose copy it has waited for"
            );
            (REBOUND, message)
        } else if let Some(intended) = intended {
            let holder = record::hostname(self.state, intended);
            let message = format!(
                "uses the volume {name} on {here}, which does not share the data of the volume of \
                 that name on {holder}"
            );
            (EMPTY_COPY, message)
        } else if self.is_kept
            && let Some(message) =
                kept::shortfall(self.state, self.task, self.mount, volume, self.creates)
        {
            (if self.creates { EMPTY_COPY } else { REBOUND }, message)
        } else if self.is_kept && self.state.volume(&volume.id).is_some_and(is_released) {
            let message = format!(
                "uses volume {name} again, which lacks what was written to the mount that had replaced it at {}",
                self.mount.target
            );
            (REBOUND, message)
        } else {
            (OPTIONS_DIFFER, self.explain_options(volume)?)
        };
        Some(Reason {
            code: code.to_owned(),
            object: Blocker::Volume(&volume.id).to_string(),
            message,
            ..Reason::default()
        })
    }

    /// Says how the mount's options differ from the volume's. The values are omitted if the user
    /// who deployed the service may not see the volume.
    fn explain_options(&self, volume: &ClusterVolume) -> Option<String> {
        let details = volume
            .details
            .iter()
            .find(|it| !self.creates && !options::is_restored(it))?;
        let difference = options::difference(self.task, self.mount, self.node, details)?;
        let grants = self.task.mount_grants.iter();
        let mut own = grants.filter(|grant| grant.source == self.mount.source);
        let may_see = own.all(|grant| {
            let rights = Rights {
                labels: grant.limits.clone(),
                ..Rights::default()
            };
            record::is_visible(volume, &rights)
        });
        let summary = format!(
            "volume {} already exists on {}, so the mount's options are not used",
            self.name,
            self.node.hostname()
        );
        Some(if may_see {
            format!("{summary}: {difference}")
        } else {
            summary
        })
    }
}

#[cfg(test)]
mod tests;
