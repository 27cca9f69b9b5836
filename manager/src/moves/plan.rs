//! Decides whether a move may start, and chooses the targets of a node's volumes. Pure.
//!
//! Each check fails with a reason that completes the sentence "cannot move volume NAME: ".

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::v1::{
    ClusterVolume, Departure, MovedVolume, Node, NodeAvailability, VolumeMove, VolumeScope,
};
use swarm_store::State;

use super::users::{MoveSet, Users};
use crate::scheduler::reservations::Reservations;
use crate::scheduler::volume_affinity::mounts::is_plain;
use crate::volumes::data_rule;
use crate::volumes::spread::least_crowded;

/// Maximum number of active moves in the cluster. Each writes its progress to the Raft log.
pub(super) const ACTIVE_MAX: usize = 64;
/// Maximum number of volumes in one move. Their records change in one transaction.
pub(crate) const VOLUMES_MAX: usize = 64;
/// Maximum number of nodes for which a message says why they are unsuitable.
const REASONS_SHOWN: usize = 3;

/// The plan for all local volumes of a node.
#[derive(Debug, Default)]
pub(crate) struct Evacuation {
    /// The moves to create. They have no IDs yet.
    pub(crate) moves: Vec<VolumeMove>,
    /// One sentence for each volume that cannot move.
    pub(crate) skipped: Vec<String>,
    /// One sentence for each volume that need not move.
    pub(crate) unused: Vec<String>,
}

/// Returns the move, without an ID, of the volume and of those that are mounted together with it.
///
/// # Errors
/// Fails with the reason if the move is not possible.
pub(crate) fn start(
    state: &State,
    volume: &ClusterVolume,
    target: &Node,
) -> Result<VolumeMove, String> {
    let source = source_of(state, volume)?;
    let set = Users::of(state, source).set_of(vec![volume]);
    let mut planner = Planner::new(state, None);
    planner.check_set(&set)?;
    planner.add(&set, source, target)
}

/// Checks that an active move could still start. Services and nodes may have changed while it
/// copied, and its tasks must not stop unless they can run on the target.
pub(super) fn recheck(state: &State, moving: &VolumeMove) -> Result<(), String> {
    let (Some(set), Some(target)) = (current_set(state, moving), state.node(&moving.target)) else {
        return Err("one of its nodes was removed from the cluster".to_owned());
    };
    if let Some(added) = set.volumes.iter().find(|one| !moving.includes(&one.id)) {
        return Err(format!(
            "a service has begun to mount volume {} as well: start the move again",
            added.name()
        ));
    }
    let mut planner = Planner::new(state, Some(&moving.id));
    planner.check_set(&set)?;
    planner.check_target(&set, target)
}

/// Plans a move for each local volume of the node that a service uses and that is not moving yet.
pub(crate) fn evacuate(state: &State, source: &Node, now: Duration) -> Evacuation {
    let users = Users::of(state, source);
    let mut planner = Planner::new(state, None);
    let mut plan = Evacuation::default();
    for volume in state.volumes_on_node(&source.id) {
        if volume.scope() != VolumeScope::Local
            || state.active_move_of(&volume.id).is_some()
            || plan.moves.iter().any(|moving| moving.includes(&volume.id))
        {
            continue;
        }
        let (name, set) = (volume.name(), users.set_of(vec![volume]));
        let host = source.hostname();
        if set.followers.is_empty() {
            plan.unused.extend((!volume.missing && !volume.is_directory()).then(|| format!(
                "volume {name} stays on {host}: no service uses it; to move it anyway, run `swarm volume move {name} NODE --from {host}`"
            )));
            continue;
        }
        match source_of(state, volume).and_then(|_| planner.place(&set, source, now)) {
            Ok(moving) => plan.moves.push(moving),
            Err(reason) => plan
                .skipped
                .push(format!("volume {name} stays on {host}: {reason}")),
        }
    }
    plan
}

/// Checks moves against the state and against each other.
struct Planner<'a> {
    state: &'a State,
    reservations: Reservations<'a>,
    /// The active and the planned moves.
    moves: Vec<VolumeMove>,
}

impl<'a> Planner<'a> {
    /// Starts with the active moves, except the one with the ID `ignored`.
    fn new(state: &'a State, ignored: Option<&str>) -> Self {
        let mut reservations = Reservations::new(state);
        let moves: Vec<VolumeMove> = state
            .volume_moves()
            .filter(|moving| moving.is_active() && Some(moving.id.as_str()) != ignored)
            .map(|moving| VolumeMove::clone(moving))
            .collect();
        for moving in &moves {
            if let Some(set) = current_set(state, moving) {
                // A move whose tasks no longer fit fails before it stops them, so it needs no room.
                reservations.reserve(&set.followers, &moving.target).ok();
            }
        }
        Self {
            state,
            reservations,
            moves,
        }
    }

    /// Checks what does not depend on the target.
    fn check_set(&self, set: &MoveSet<'_>) -> Result<(), String> {
        if self.moves.len() >= ACTIVE_MAX {
            return Err(format!(
                "{ACTIVE_MAX} moves are active, which is the limit: try again when some have ended"
            ));
        }
        if set.volumes.len() > VOLUMES_MAX {
            return Err(format!(
                "tasks mount it together with other volumes, more than the limit of {VOLUMES_MAX} per move"
            ));
        }
        for (at, volume) in set.volumes.iter().enumerate() {
            self.check_volume(volume).map_err(|reason| match at {
                0 => format!("it {reason}"),
                _ => format!("it must move with volume {}, which {reason}", volume.name()),
            })?;
        }
        for follower in &set.followers {
            if let Some(service) = self.state.service(&follower.task.service_id)
                && data_rule::has_unkept_data(self.state, service)
            {
                let name = service.name();
                let remedy = data_rule::deploy_again(service);
                return Err(format!(
                    "service {name} would lose what it has written to a VOLUME of its image: first {remedy}"
                ));
            }
        }
        set.objection.clone().map_or(Ok(()), Err)
    }

    /// Fails with a predicate about the volume, such as "is missing".
    fn check_volume(&self, volume: &ClusterVolume) -> Result<(), String> {
        let moving = self.moves.iter().find(|one| one.includes(&volume.id));
        Err(match (volume.scope(), moving) {
            (VolumeScope::Shared, _) => "is shared, so it ties no task to a node".to_owned(),
            (VolumeScope::Ephemeral, _) => "is ephemeral, so it ties no task to a node".to_owned(),
            _ if volume.is_directory() => format!(
                "is a bind mount, whose data swarm does not move: {}",
                volume.release_advice()
            ),
            _ if volume.missing => format!("is missing on {}", volume.hostname),
            _ if !volume.details.iter().all(is_plain) => {
                "has a plugin or mount options, so swarm does not manage its data".to_owned()
            }
            (_, Some(moving)) => format!(
                "is already moving to {}: wait, or run `swarm volume move --cancel {}`",
                self.state.hostname_of(&moving.target),
                volume.name()
            ),
            (_, None) => return Ok(()),
        })
    }

    fn check_target(&mut self, set: &MoveSet<'_>, target: &Node) -> Result<(), String> {
        let host = target.hostname();
        if set.volumes.iter().any(|one| one.node_id == target.id) {
            return Err(format!("it is already on {host}"));
        }
        check_node(target)?;
        let closed = match target.availability() {
            NodeAvailability::Active => None,
            NodeAvailability::Pause => Some("paused"),
            NodeAvailability::Drain => Some("drained"),
        };
        if let Some(closed) = closed {
            return Err(format!(
                "node {host} is {closed}: run `swarm node update --availability active {host}` first"
            ));
        }
        for name in set.volumes.iter().map(|volume| volume.name()) {
            check_name_is_free(self.state, name, target)?;
            let arriving = self.moves.iter().filter(|one| one.target == target.id);
            if arriving
                .flat_map(|one| &one.volumes)
                .any(|volume| volume.name == name)
            {
                return Err(format!("another volume named {name} is moving to {host}"));
            }
        }
        self.reservations
            .check(&set.followers, &target.id)
            .map_err(|reason| format!("node {host} is unsuitable: {reason}"))
    }

    /// Plans the move to this target.
    fn add(
        &mut self,
        set: &MoveSet<'_>,
        source: &Node,
        target: &Node,
    ) -> Result<VolumeMove, String> {
        self.check_target(set, target)?;
        self.reservations.reserve(&set.followers, &target.id)?;
        let volumes = set.volumes.iter().map(|volume| MovedVolume {
            id: volume.id.clone(),
            name: volume.name().to_owned(),
        });
        let moving = VolumeMove {
            volumes: volumes.collect(),
            source: source.id.clone(),
            target: target.id.clone(),
            ..VolumeMove::default()
        };
        self.moves.push(moving.clone());
        Ok(moving)
    }

    /// Plans the move to the node that the scheduler prefers among those that spread the slots best.
    fn place(
        &mut self,
        set: &MoveSet<'_>,
        source: &Node,
        now: Duration,
    ) -> Result<VolumeMove, String> {
        self.check_set(set)?;
        let state = self.state;
        let (mut suitable, mut reasons) = (BTreeSet::new(), Vec::new());
        for node in state.nodes().filter(|node| node.id != source.id) {
            match self.check_target(set, node) {
                Ok(()) => drop(suitable.insert(node.id.clone())),
                Err(reason) if reasons.len() < REASONS_SHOWN => reasons.push(reason),
                Err(_) => {}
            }
        }
        let best = least_crowded(state, &set.followers, &self.moves, suitable);
        // A standby has most of the data already.
        let mut copies = set.volumes.iter().flat_map(|it| &it.standby_copies);
        let standby = copies.find_map(|it| best.get(&it.node_id).cloned());
        let chosen = standby.or_else(|| self.reservations.choose(&set.followers, best, now));
        match chosen.and_then(|id| state.node(&id)) {
            Some(target) => self.add(set, source, target),
            None if reasons.is_empty() => Err("the cluster has no other node".to_owned()),
            None => Err(format!(
                "no other node can take it ({})",
                reasons.join("; ")
            )),
        }
    }
}

/// Returns the present users of an active move's volumes; `None` if its source was removed.
fn current_set<'a>(state: &'a State, moving: &VolumeMove) -> Option<MoveSet<'a>> {
    let volumes = moving
        .volumes
        .iter()
        .filter_map(|one| Some(&**state.volume(&one.id)?));
    Some(Users::of(state, state.node(&moving.source)?).set_of(volumes.collect()))
}

/// Returns the volume's node, if it can send the volume.
fn source_of<'a>(state: &'a State, volume: &ClusterVolume) -> Result<&'a Node, String> {
    let Some(source) = state.node(&volume.node_id) else {
        return Err(format!(
            "its node {} is no longer in the cluster: run `swarm volume restore`, or join that host again if it still has the data",
            volume.hostname
        ));
    };
    check_node(source)?;
    Ok(source)
}

/// Checks that the node can take part in a move.
pub(super) fn check_node(node: &Node) -> Result<(), String> {
    let host = node.hostname();
    if !node.is_ready() || node.departure() == Departure::Shutdown {
        return Err(format!("node {host} is not ready"));
    }
    if node.is_too_old() {
        return Err(format!(
            "node {host} is too old to move volumes: upgrade its swarmd"
        ));
    }
    Ok(())
}

/// Checks that a volume of this name would replace no data on the target.
pub(super) fn check_name_is_free(state: &State, name: &str, target: &Node) -> Result<(), String> {
    let host = target.hostname();
    match state
        .volumes_named(name)
        .find(|one| one.node_id == target.id)
    {
        None => Ok(()),
        Some(volume) if volume.missing => Err(format!(
            "node {host} has the record of a missing volume named {name}: run `swarm volume forget {name} --node {host}` first"
        )),
        Some(_) => Err(format!(
            "node {host} already has a volume named {name}, which a move never overwrites: remove it with `swarm volume rm {name} --node {host}`, or choose another node"
        )),
    }
}
