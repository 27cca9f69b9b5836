//! Decides which volumes have a standby, on which node, and which copies are still needed. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_proto::standby::{LABEL, StandbySetting, setting};
use swarm_proto::v1::{
    ClusterVolume, Node, NodeAvailability, Standby, StandbyCopy, StoreAction, Task, VolumeScope,
};
use swarm_store::State;

use crate::moves::plan::VOLUMES_MAX;
use crate::moves::users::{MoveSet, Users};
use crate::scheduler::reservations::Reservations;
use crate::scheduler::volume_affinity::mounts::is_plain;
use crate::volumes::spread::least_crowded;
use crate::volumes::{record, uses};

const NO_NODE: &str = "no other node can keep it; join or activate one that meets the service's constraints, and on which no slot uses a volume of that name";

/// Returns the transactions that bring the records up to date.
pub(super) fn decide(state: &State) -> Vec<Vec<StoreAction>> {
    if state.is_rehearsal() || state.is_gathering() {
        return Vec::new();
    }
    let mut planner = Planner {
        state,
        chosen: Vec::new(),
    };
    let (mut users, mut done) = (BTreeMap::new(), BTreeSet::new());
    let mut transactions = Vec::new();
    for volume in concerned(state) {
        if done.contains(&volume.id) {
            continue;
        }
        let mut records = vec![volume.clone()];
        if volume.bindings.is_empty() {
            records[0].standby = None;
        } else if let Some(node) = state.node(&volume.node_id) {
            let users = users
                .entry(&node.id)
                .or_insert_with(|| Users::of(state, node));
            records = planner.plan(node, &users.set_of(vec![volume]));
        }
        records.retain(|it| done.insert(it.id.clone()));
        let actions = records.into_iter().filter_map(|mut new| {
            let mut copies = new.standby_copies.clone();
            copies.retain(|it| state.node(&it.node_id).is_some() && needs(state, &new, it));
            new.standby_copies = copies;
            record::save(state, new)
        });
        transactions.push(Vec::from_iter(actions));
    }
    transactions.retain(|actions| !actions.is_empty());
    transactions
}

/// Whether a node must keep its standby copy of the volume.
pub(super) fn needs(state: &State, volume: &ClusterVolume, copy: &StandbyCopy) -> bool {
    let is_wanted = |standby: &Standby| {
        let mut copies = volume.standby_copies.iter();
        let has_successor =
            copies.any(|it| it.node_id == standby.node_id && it.serial >= copy.serial);
        copy.node_id != volume.node_id && (copy.node_id == standby.node_id || !has_successor)
    };
    !is_settled(state, volume) || volume.standby.iter().any(is_wanted)
}

/// Whether the volume's node is known to have its data, and will keep it.
fn is_settled(state: &State, volume: &ClusterVolume) -> bool {
    record::is_available(state, volume)
        && volume.epoch >= state.epoch()
        && state.active_move_of(&volume.id).is_none()
}

/// Returns the volumes that have a standby, or may want one.
fn concerned(state: &State) -> impl Iterator<Item = &ClusterVolume> {
    let asking = state.services().filter(|service| {
        let mut mounts = service.container().into_iter().flat_map(|it| &it.mounts);
        mounts.any(|mount| mount.volume_labels.contains_key(LABEL))
    });
    let labelled = state.volumes_after("").filter(|it| {
        it.standby.is_some()
            || !it.standby_copies.is_empty()
            || it.details.iter().any(|it| it.labels.contains_key(LABEL))
    });
    let mounted = asking.flat_map(|service| state.volumes_of_service(service.name()));
    labelled.chain(mounted).map(|it| &**it)
}

/// Returns what the mounts of the volume ask for, or else its own label. `None` leaves it to the
/// volumes that are mounted with it.
fn setting_of(
    state: &State,
    volume: &ClusterVolume,
    set: &MoveSet<'_>,
    node: &Node,
) -> Option<StandbySetting> {
    let tasks = set.followers.iter().map(|it| &it.task);
    let mounts = Vec::from_iter(tasks.flat_map(|task| uses::mounts_of(task, node, volume.name())));
    let of_mounts = mounts
        .iter()
        .filter_map(|it| setting(&it.volume_labels).ok()?);
    let own = || setting(&volume.details.as_ref()?.labels).ok()?;
    // The data of a removed service stays protected.
    let unmounted = || {
        let mut slots = volume.bindings.iter();
        let is_orphan = slots.all(|it| state.service_by_name(&it.service_name).is_none());
        let has_node = volume.standby_nodes().next().is_some();
        let former = volume.standby.as_ref().filter(|_| is_orphan && has_node);
        former.map_or(StandbySetting::Off, |it| StandbySetting::Every(it.every()))
    };
    let mut tasks = set.followers.iter().map(|it| &it.task);
    let is_mounted = !mounts.is_empty() || tasks.any(|it| it.kept_path(volume).is_some());
    let asked = of_mounts.min().or_else(own);
    asked.or_else(|| (!is_mounted).then(unmounted))
}

struct Planner<'a> {
    state: &'a State,
    /// The nodes that have got a standby in this pass.
    chosen: Vec<String>,
}

impl Planner<'_> {
    /// Returns the records of volumes that are mounted together on `source`, with their standby.
    fn plan(&mut self, source: &Node, set: &MoveSet<'_>) -> Vec<ClusterVolume> {
        let mut records = Vec::from_iter(set.volumes.iter().map(|it| (*it).clone()));
        // No node confirms a directory after a restore.
        if !records
            .iter()
            .all(|it| it.is_directory() || is_settled(self.state, it))
        {
            return records;
        }
        let (mut members, mut interval) = (Vec::new(), None::<Duration>);
        for volume in set.volumes.iter().copied().filter(|it| is_eligible(it)) {
            match setting_of(self.state, volume, set, source) {
                Some(StandbySetting::Off) => continue,
                Some(StandbySetting::Every(it)) => interval = Some(it.min(interval.unwrap_or(it))),
                None => {}
            }
            members.push(volume);
        }
        let standby = interval.map(|every| {
            let target = self.target(source, set, &members);
            Standby {
                interval: every.try_into().ok(),
                group: members
                    .iter()
                    .map(|it| it.id.clone())
                    .min()
                    .unwrap_or_default(),
                node_id: target.clone().unwrap_or_default(),
                endpoint: None,
                problem: target.err().unwrap_or_default(),
            }
        });
        for record in &mut records {
            let mut new = standby
                .clone()
                .filter(|_| members.iter().any(|it| it.id == record.id));
            // The nodes report these.
            if let (Some(new), Some(old)) = (&mut new, record.standby.take())
                && !new.node_id.is_empty()
                && new.node_id == old.node_id
            {
                (new.endpoint, new.problem) = (old.endpoint, old.problem);
            }
            record.standby = new;
        }
        records
    }

    /// Returns the ID of the node for the standby of `members`, or why there is none.
    fn target(
        &mut self,
        source: &Node,
        set: &MoveSet<'_>,
        members: &[&ClusterVolume],
    ) -> Result<String, String> {
        let state = self.state;
        if source.is_too_old() {
            return Err(format!(
                "node {} is too old; upgrade its swarmd",
                source.hostname()
            ));
        }
        if let Some(objection) = &set.objection {
            return Err(format!(
                "{objection}; remove the label {LABEL}, and use backups"
            ));
        }
        if members.len() > VOLUMES_MAX {
            return Err(format!(
                "tasks mount more than {VOLUMES_MAX} volumes together; exclude some with the label {LABEL}=off"
            ));
        }
        let namesakes = |node: &Node| {
            let named = members.iter().flat_map(|it| state.volumes_named(it.name()));
            Vec::from_iter(named.filter(|it| it.node_id == node.id))
        };
        let is_assigned = |node: &Node| {
            let mut standbys = members.iter().flat_map(|it| &it.standby);
            standbys.any(|it| it.node_id == node.id)
        };
        let has_copy = |node: &Node| {
            let mut copies = members.iter().flat_map(|it| &it.standby_copies);
            copies.any(|it| it.node_id == node.id)
        };
        let allowed = Vec::from_iter(set.followers.iter().map(|it| unpinned(&it.task, source)));
        let suitable = state.nodes().filter(|node| {
            node.id != source.id
                && (node.is_ready() || is_assigned(node))
                && node.availability() != NodeAvailability::Drain
                && (!node.is_too_old() || is_assigned(node))
                && namesakes(node).iter().all(|it| it.bindings.is_empty())
                && match &allowed[..] {
                    // The constraints have gone with the service.
                    [] => is_assigned(node) || has_copy(node),
                    allowed => allowed.iter().all(|allows| allows(node)),
                }
        });
        let best = least(suitable, |node| {
            (!node.is_ready(), !has_copy(node), !is_assigned(node))
        });
        if let [only] = &best[..] {
            return Ok(only.id.clone());
        }
        let mut reservations = Reservations::new(state);
        let best = least(best, |node| {
            let fits = reservations.check(&set.followers, &node.id).is_ok();
            (!fits, !namesakes(node).is_empty())
        });
        let ids = best.into_iter().map(|node| node.id.clone()).collect();
        let spread = least_crowded(state, &set.followers, &[], ids).into_iter();
        let chosen = spread.min_by_key(|id| {
            let planned = self.chosen.iter().filter(|it| *it == id);
            state.volumes_with_standby_on(id).count() + planned.count()
        });
        self.chosen.extend(chosen.clone());
        chosen.ok_or_else(|| NO_NODE.to_owned())
    }
}

/// Returns a test of whether a node may have the task's data. Constraints also say which nodes are
/// trusted, but one that pins the task to `source` must not leave it without a standby.
fn unpinned(task: &Task, source: &Node) -> impl Fn(&Node) -> bool + use<> {
    let mut task = task.clone();
    let pins = [
        ("node.id", &*source.id),
        ("node.hostname", source.hostname()),
    ];
    let pins = pins.map(|(key, value)| format!("{key}=={value}"));
    if let Some(placement) = task.spec.as_mut().and_then(|spec| spec.placement.as_mut()) {
        let is_pin = |text: &str| pins.iter().any(|it| it.eq_ignore_ascii_case(text));
        placement
            .constraints
            .retain(|text| !is_pin(&text.replace(' ', "")));
    }
    uses::may_run_on(&task)
}

fn is_eligible(volume: &ClusterVolume) -> bool {
    volume.scope() == VolumeScope::Local
        && !volume.is_directory()
        && !volume.bindings.is_empty()
        && volume.details.iter().all(is_plain)
}

/// Returns the items with the least key.
fn least<T: Copy, K: Ord>(
    items: impl IntoIterator<Item = T>,
    mut key: impl FnMut(T) -> K,
) -> Vec<T> {
    let mut ranked = BTreeMap::<K, Vec<T>>::new();
    for item in items {
        ranked.entry(key(item)).or_default().push(item);
    }
    ranked.into_values().next().unwrap_or_default()
}
