//! Places one group of pending tasks, which have the same service and spec: first those that are
//! tied to a node by their own or their stack's data, then those that prefer the holder of a volume,
//! and the rest by spreading.

mod followers;
mod imported;
mod parties;
mod successors;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::template::Input;
use swarm_proto::v1::{Task, TaskState};
use swarm_store::State;

use super::{PASS_MAX, Pass, explain_to};
use crate::orchestrator::node_down::awaited_nodes;
use crate::orchestrator::view::{
    WAITS_FOR_ROOM, has_slot_addresses, is_live, is_pending_with, is_wanted,
};
use crate::scheduler::HashMap;
use crate::scheduler::explain::{self, Tally, Unplaced};
use crate::scheduler::filter::{Needs, Obstacle};
use crate::scheduler::placement::predecessors::Predecessors;
use crate::scheduler::placement::{GroupKey, Scheduler, is_free, waits};
use crate::scheduler::volume_affinity::sharers::{Party, Stacks};
use crate::scheduler::volume_affinity::{Affinities, Affinity, Holder, mounts, vacancies};
use crate::volumes::siblings::siblings;
use crate::volumes::spread::holders;

type Tasks = Vec<Arc<Task>>;

/// The names of the shared volumes that restrict a task to the nodes that have them.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SharedNames {
    /// The volumes that the slot has used.
    required: Vec<String>,
    /// All of the task's; they are ignored if no node with them fits.
    preferred: Vec<String>,
}

/// The placement of one group in one pass.
struct Group<'a> {
    scheduler: &'a mut Scheduler,
    key: &'a GroupKey,
    state: &'a State,
    now: Duration,
    pass: &'a mut Pass,
    needs: Needs,
    predecessors: Predecessors<'a>,
    /// The CPUs and memory that waiting successors need beyond their predecessors', by node index.
    promised: HashMap<u32, (i64, i64)>,
    /// The party for which each task chooses a node, by task ID.
    parties: HashMap<String, Party>,
    unplaced: Tasks,
}

impl Scheduler {
    pub(super) fn decide_group<'s>(
        &mut self,
        key: &GroupKey,
        state: &'s State,
        stacks: &mut Stacks<'s>,
        now: Duration,
        pass: &mut Pass,
    ) {
        let Some(waiting) = self.waiting.get_mut(key) else {
            return;
        };
        let (mut tasks, mut free) = (Vec::new(), 0);
        while free < PASS_MAX
            && let Some(task) = waiting.queue.pop_front()
        {
            if waits(&self.tasks, &task) {
                free += usize::from(is_free(&task));
                tasks.push(task);
            }
        }
        tasks.sort_by_key(|task| !is_pending_with(task, WAITS_FOR_ROOM));
        let more = !waiting.queue.is_empty();
        let Some(first) = tasks.first() else { return };
        if let Some(info) = self
            .services
            .get_mut(&key.0)
            .filter(|it| it.failed_version < key.1)
        {
            info.failures.clear();
        }
        let (count, affinities) = (tasks.len(), Affinities::of(state, first));
        let siblings = state.service(&key.0).map(|it| siblings(state, it));
        let siblings = siblings.unwrap_or_default();
        let bound = siblings.iter().flat_map(|it| holders(state, it, &[]));
        let mut group = Group {
            needs: Needs {
                siblings: siblings.iter().map(|it| it.id.clone()).collect(),
                bound_siblings: bound
                    .filter_map(|node| self.by_id.get(node.id.as_str()).copied())
                    .collect(),
                ..Needs::of(first)
            },
            predecessors: Predecessors::of(state, &key.0),
            promised: HashMap::default(),
            parties: HashMap::default(),
            scheduler: self,
            key,
            state,
            now,
            pass,
            unplaced: Vec::new(),
        };
        group.discount_succeeded();
        let free = group.place_tied(tasks, &affinities, stacks);
        let tied = group.unplaced.len();
        for (shared, tasks) in free {
            group.place_in_rounds(&shared, tasks);
        }
        let unplaced = group.unplaced;
        let Some(waiting) = self.waiting.get_mut(key) else {
            return;
        };
        waiting.live -= count - unplaced.len();
        if waiting.live == 0 {
            self.waiting.remove(key);
            return;
        }
        let is_cluster_full = unplaced.len() > tied;
        waiting.fresh |= more && !is_cluster_full;
        for task in unplaced.into_iter().rev() {
            waiting.queue.push_front(task);
        }
    }
}

impl Group<'_> {
    /// Handles the tasks that have at most one possible node, and returns the others.
    fn place_tied<'s>(
        &mut self,
        tasks: Tasks,
        affinities: &Affinities<'s>,
        stacks: &mut Stacks<'s>,
    ) -> BTreeMap<SharedNames, Tasks> {
        let mut free: BTreeMap<SharedNames, Tasks> = BTreeMap::new();
        for task in tasks {
            let (state, affinity) = (self.state, affinities.get(&task));
            let sharing = stacks.sharing(&task, &affinity, &|it| self.scheduler.node_of(it));
            let task = match sharing {
                Some(sharing) => self.share(task, sharing),
                None => Some(task),
            };
            let Some(task) = task else { continue };
            let required = match affinity {
                Affinity::Waits(why) => {
                    self.leave_pending(task, why);
                    continue;
                }
                _ if !is_free(&task) => {
                    self.place_on(task, None, &|cause| cause);
                    continue;
                }
                Affinity::Node(holder) => {
                    self.place_on(task, Some(&holder), &|cause| {
                        holder.explain(state, &cause.message)
                    });
                    continue;
                }
                Affinity::Shared(names) => names,
                Affinity::Free => Vec::new(),
            };
            let names = SharedNames {
                required,
                preferred: mounts::known_undefined_shared(self.state, &task),
            };
            free.entry(names).or_default().push(task);
        }
        free
    }

    /// Assigns the task to the holder of its volumes, or else to the node that it was created for.
    /// `explain` completes the reason why that node does not fit.
    fn place_on(
        &mut self,
        task: Arc<Task>,
        holder: Option<&Holder<'_>>,
        explain: &dyn Fn(Unplaced) -> Unplaced,
    ) {
        let id = holder.map_or(&task.node_id, |holder| &holder.node.id);
        let node = self.scheduler.index(id);
        let room = match self.room(node) {
            Err(Obstacle::Drained) if holder.is_some_and(|one| self.restarts_on(one, &task)) => {
                let (info, of_service) = self.scheduler.node_with(node, &self.key.0);
                self.needs.room_if_open(info, of_service)
            }
            room => room,
        };
        let despite_drain = holder.is_some_and(|one| one.keeps_during_drain(&task));
        if room.is_err() && self.needs_room_of_predecessor(&task, node, despite_drain) {
            return self.wait_for_room(task);
        }
        let error = match room {
            Ok(_) if self.needs.invalid.is_none() => return self.assign(&task, node),
            Ok(_) => explain::unplaced(&self.needs, &Tally::new()),
            Err(obstacle) => explain(explain::unplaced(
                &self.needs,
                &Tally::from([(obstacle, 1)]),
            )),
        };
        self.leave_pending(task, error);
    }

    /// Whether the task starts on the drained holder of its volumes, because its slot would
    /// otherwise be down. While the slot has a task there, this one waits for the volumes to move.
    fn restarts_on(&self, holder: &Holder<'_>, task: &Task) -> bool {
        let mut there = self.state.tasks_on_node(&holder.node.id);
        holder.keeps_during_drain(task)
            && !there.any(|other| {
                other.service_id == task.service_id
                    && other.slot == task.slot
                    && is_wanted(other)
                    && !other.is_one_off()
                    && !task.is_one_off()
            })
    }

    /// Places tasks that may run on several nodes.
    fn place_free(&mut self, shared: &SharedNames, mut tasks: Tasks) {
        self.needs.nodes = mounts::shared_holders(self.state, &shared.required);
        tasks = self.place_on_awaited_nodes(tasks);
        if shared.preferred != shared.required {
            self.needs.nodes = mounts::shared_holders(self.state, &shared.preferred);
            tasks = self.place_with_volumes(tasks);
            tasks = self.spread(tasks);
        }
        self.needs.nodes = mounts::shared_holders(self.state, &shared.required);
        tasks = self.place_with_volumes(tasks);
        tasks = self.spread(tasks);
        if tasks.is_empty() {
            return;
        }
        // Build the error after placing the other tasks, so that it counts the nodes that just
        // filled up.
        let tally = self.scheduler.tally(&self.key.0, &self.needs);
        let mut error = explain::unplaced(&self.needs, &tally);
        if tally.contains_key(&Obstacle::NoVolume) {
            error.message = explain::with_shared_volumes(&error.message, &shared.required);
        }
        for task in tasks {
            let error = self.explain_party(&task).unwrap_or_else(|| error.clone());
            self.leave_pending(task, error);
        }
    }

    /// Assigns tasks to the nodes that their slots have waited for. Returns the remaining tasks.
    fn place_on_awaited_nodes(&mut self, mut tasks: Tasks) -> Tasks {
        let Some(first) = tasks.first().filter(|_| self.needs.invalid.is_none()) else {
            return tasks;
        };
        let awaited = awaited_nodes(self.state, first);
        tasks.retain(|task| {
            let node = awaited.get(&task.slot).map(|id| self.scheduler.index(id));
            let node = node.filter(|node| self.room(*node).is_ok());
            node.inspect(|node| self.assign(task, *node)).is_none()
        });
        tasks
    }

    /// Assigns tasks to nodes that hold local volumes of their names. Returns the remaining tasks.
    fn place_with_volumes(&mut self, tasks: Tasks) -> Tasks {
        let has_names = |task: &Arc<Task>| task.recorded_mounts().any(mounts::may_be_local);
        if !tasks.first().is_some_and(has_names) || self.needs.invalid.is_some() {
            return tasks;
        }
        let current = self.current_nodes();
        let mut by_names: BTreeMap<Vec<String>, Tasks> = BTreeMap::new();
        for task in tasks {
            let names = [
                mounts::local_names(&task),
                vacancies::directories(self.state, &task),
            ]
            .concat();
            by_names.entry(names).or_default().push(task);
        }
        let mut rest = Vec::new();
        for (names, mut tasks) in by_names {
            let holders = self.scheduler.holders(self.state, &names);
            // A slot's current task may be about to create its volume, so its successor joins it.
            tasks.retain(|task| {
                let node = current.get(&task.slot).copied();
                match node.filter(|node| holders.contains(node)) {
                    Some(node) if self.room(node).is_ok() => self.assign(task, node),
                    Some(node) if self.needs_room_of_predecessor(task, node, false) => {
                        self.wait_for_room(task.clone())
                    }
                    _ => return true,
                }
                false
            });
            let mut tasks = tasks.into_iter().peekable();
            for node in holders {
                while let Some(task) = tasks.next_if(|task| self.attracts(node, task)) {
                    self.assign(&task, node);
                }
            }
            rest.extend(tasks);
        }
        rest
    }

    /// Returns the node of each slot that has an assigned, live task.
    fn current_nodes(&mut self) -> HashMap<u64, u32> {
        self.state
            .tasks_of_service(&self.key.0)
            .filter(|task| is_live(task) && task.state() >= TaskState::Assigned)
            .map(|task| (task.slot, self.scheduler.index(&task.node_id)))
            .collect()
    }

    /// Whether a holder gets this task. It gets all tasks of a job, but only one replica of a
    /// service, so that the others spread. It also gets each replica for whose slot it has a volume.
    fn attracts(&self, node: u32, task: &Task) -> bool {
        let (_, replicas) = self.scheduler.node_with(node, &self.key.0);
        (task.run > 0 || replicas == 0 || self.has_own_volume(node, task))
            && self.room(node).is_ok()
    }

    /// Whether the node has a volume whose name derives from the task's slot.
    fn has_own_volume(&self, node: u32, task: &Task) -> bool {
        let own = task.named_volumes().filter(|it| it.depends_on(Input::Slot));
        let names = Vec::from_iter(own.filter_map(|it| mounts::fixed_name(task, it)));
        self.scheduler.holders(self.state, &names).contains(&node)
    }

    /// Spreads the tasks over the nodes that fit. Returns those for which no node has room.
    fn spread(&mut self, tasks: Tasks) -> Tasks {
        let tasks = self.place_imported(tasks);
        let (tasks, mut rest) = self.place_founders(tasks);
        // The room that an old task has freed belongs to its own successor, not to another slot's.
        let (entitled, mut others): (Tasks, Tasks) = tasks.into_iter().partition(|task| {
            is_pending_with(task, WAITS_FOR_ROOM) && self.predecessors.get(task).is_none()
        });
        rest.extend(self.place_on_best_nodes(entitled));
        others.retain(|task| !self.place_successor(task));
        rest.extend(self.place_on_best_nodes(others));
        rest
    }

    /// Assigns tasks regardless of their predecessors. Returns those for which no node has room.
    fn place_on_best_nodes(&mut self, mut tasks: Tasks) -> Tasks {
        if tasks.is_empty() {
            return tasks;
        }
        let chosen = self
            .scheduler
            .choose(&self.key.0, &self.needs, tasks.len(), self.now);
        let rest = tasks.split_off(chosen.len());
        for (task, node) in tasks.iter().zip(chosen) {
            self.assign(task, node);
        }
        rest
    }

    fn room(&self, node: u32) -> Result<u32, Obstacle> {
        let (info, of_service) = self.scheduler.node_with(node, &self.key.0);
        self.needs.room(info, of_service)
    }

    fn assign(&mut self, task: &Arc<Task>, node: u32) {
        // Preparing a task configures its address, which the previous task must have given up.
        if task.spec.as_deref().is_some_and(has_slot_addresses)
            && self.predecessors.get(task).is_some()
        {
            return self.wait_for_room(task.clone());
        }
        self.scheduler
            .assign(self.key, &self.needs, self.state, task, node, self.pass);
    }

    fn leave_pending(&mut self, task: Arc<Task>, error: Unplaced) {
        explain_to(
            &task,
            NO_SUITABLE_NODE,
            error,
            self.now,
            &mut self.pass.groups,
        );
        self.unplaced.push(task);
    }
}
