//! Store logic for tasks: creation, assignment, updates and status reports.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use swarm_proto::bug_injection::Bug;
use swarm_proto::names::task_position;
use swarm_proto::network::is_ipv6;
use swarm_proto::task_model::{Phase, is_wanted};
use swarm_proto::task_state::{is_terminal, may_advance};
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    AssignTasks, CreateTasks, Endpoint, Listening, NodeState, ObjectKind, Readiness, Rejection,
    Service, Task, TaskAssignment, TaskSpec, TaskState, TaskStatus, TaskStatusUpdate,
};
use swarm_proto::{ServiceId, Shared, TaskId};

use super::service::endpoint_of;
use crate::allocator::{Exhausted, Waiter};
use crate::draft::addresses::wants_addresses;
use crate::draft::{Draft, Kind};
use crate::index::{add_to_index, remove_from_index};
use crate::migrations::{self, old_rules};
use crate::objects::after;
use crate::ports::ingress_of;
use crate::rejection::{not_found, reject};
use crate::state::State;

impl Kind for Task {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        // Reject a task whose service was removed in the meantime; it would have no owner.
        if !self.service_id.is_empty() {
            let service = draft.state.service(&self.service_id);
            let service = service.ok_or_else(|| not_found("service", &self.service_id))?;
            share_spec(&mut self.spec, service);
            old_rules::settle_task_flags(&draft.state, service, &mut self);
            let is_kept = draft.state.images_kept_for(&self).next().is_some();
            self.image_kept = is_kept;
            self.isolated = draft.state.is_rehearsal();
            if self.endpoint.is_none() {
                self.endpoint = Some(endpoint_of_task(service));
            }
        }
        for network in networks_of_task(&self) {
            draft.check_network_exists(network)?;
        }
        check_state(self.status.as_ref().map_or(0, |status| status.state))?;
        check_state(self.desired_state)?;
        draft.check_wanted_addresses(&self)?;
        self.meta = draft.created_meta();
        self.networks.clear();
        self.running_since = None;
        let status = self.status.get_or_insert_default();
        if status.timestamp.is_none() {
            status.timestamp = draft.at();
        }
        if wants_addresses(&self)
            && let Err(Exhausted(network)) = draft.allocate_task(&mut self, false)
        {
            if self.state() != TaskState::New {
                let message = draft.exhausted_message(&network);
                return Err(reject(Code::PoolExhausted, message));
            }
            draft.keep_waiting(&mut self, network);
        }
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        let fixed = |what: &str| {
            let message = format!("the {what} of task {} cannot be changed", old.id);
            Err(reject(Code::Invalid, message))
        };
        if self.spec.is_some() && self.spec != old.spec {
            return fixed("spec");
        }
        if self.service_id != old.service_id {
            return fixed("service");
        }
        if self.slot != old.slot || self.is_one_off() != old.is_one_off() {
            return fixed("slot");
        }
        if self.node_id != old.node_id && !old.node_id.is_empty() {
            return fixed("node");
        }
        check_state(self.desired_state)?;
        if self.desired_state < old.desired_state {
            let message = format!("the desired state of task {} cannot move backwards", old.id);
            return Err(reject(Code::Invalid, message));
        }
        check_state(self.status.as_ref().map_or(0, |status| status.state))?;
        let (before, after) = (old.state(), self.state());
        if after != before && !may_advance(before, after) {
            let message = format!(
                "task {} cannot go from {} to {}",
                old.id,
                swarm_proto::task_state::name(before),
                swarm_proto::task_state::name(after)
            );
            return Err(reject(Code::Invalid, message));
        }
        // The specs are equal, so keep sharing one copy in memory.
        self.spec.clone_from(&old.spec);
        self.networks.clone_from(&old.networks);
        self.running_since = old.running_since;
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }

    fn update_derived(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>) {
        let Some(task) = new.or(old) else { return };
        let id = TaskId::from(&task.id);
        if old.is_some() && !new.is_some_and(wants_addresses) {
            draft.state.ipam.stop_waiting(&Waiter::Task(id.clone()));
        }
        if let Some(old) = old {
            unindex(draft, old, new);
        }
        if let Some(new) = new {
            if old.is_none() {
                let index = draft.state.service_index(new);
                add_to_index(index, &new.service_id, id.clone());
            }
            draft.state.index_node_and_networks(&id, new, old);
        }
    }

    /// Restores the task without adding it to `tasks_by_service`; the caller does that in bulk.
    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        if holds_addresses(&self) {
            for attachment in &self.networks {
                let network = &attachment.network_id;
                let mut wanted = self.spec.iter().flat_map(|spec| &spec.networks);
                let wanted = wanted.find(|wanted| wanted.target == *network);
                for address in &attachment.addresses {
                    match wanted.and_then(|wanted| wanted.slot_address(self.slot, is_ipv6(address)))
                    {
                        Some(_) => state.restore_slot_address(
                            network,
                            address,
                            (&self.service_id, self.slot),
                        )?,
                        None => state.restore_address("task", &self.id, network, address)?,
                    }
                }
            }
        }
        state.index_node_and_networks(&TaskId::from(&self.id), &self, None);
        state.insert_restored(self)
    }

    /// Resolves a task name. "service.slot" matches the task that should be running in that slot;
    /// "service.slot.id" matches the task with that ID, whatever its state.
    fn named(state: &State, name: &str) -> Vec<String> {
        // A service name may itself contain dots, so try splitting at every dot.
        let splits = name
            .match_indices('.')
            .map(|(at, _)| (&name[..at], &name[at + 1..]));
        splits
            .filter_map(|(service, rest)| Some((state.id_of(ObjectKind::Service, service)?, rest)))
            .flat_map(|(service, rest)| {
                state.all_tasks_of_service(service).filter(move |task| {
                    let slot_name = task_position(task);
                    let meant = is_wanted(task)
                        && task.phase() != Phase::Covered
                        && state.original_of(task).is_none();
                    (meant && rest == slot_name)
                        || rest
                            .strip_prefix(&slot_name)
                            .and_then(|r| r.strip_prefix('.'))
                            == Some(task.id.as_str())
                })
            })
            .map(|task| task.id.clone())
            .collect()
    }
}

impl State {
    /// Returns a task by its full ID.
    #[must_use]
    pub fn task(&self, id: &str) -> Option<&Arc<Task>> {
        self.objects.tasks.get(id)
    }

    /// Returns the task that `stand_in` is to replace, until the stand-in has a node.
    #[must_use]
    pub fn original_of(&self, stand_in: &Task) -> Option<&Arc<Task>> {
        let original = self.task(stand_in.original_id()?);
        original.filter(|task| stand_in.node_id.is_empty() && is_wanted(task))
    }

    /// Returns all tasks in ID order.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.objects.tasks.values()
    }

    /// Returns the tasks whose IDs sort after `id`, in ID order.
    pub fn tasks_after(&self, id: &str) -> impl Iterator<Item = &Arc<Task>> + use<'_> {
        after(&self.objects.tasks, id)
    }

    /// Returns the tasks of a service in ID order, including terminated ones but no one-off tasks.
    pub fn tasks_of_service(&self, id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.indexed(self.tasks_by_service.get(id))
    }

    /// Returns the one-off tasks of a service in ID order, including terminated ones.
    pub fn one_offs_of_service(&self, id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.indexed(self.one_offs_by_service.get(id))
    }

    /// Returns [`Self::tasks_of_service`], followed by [`Self::one_offs_of_service`].
    pub fn all_tasks_of_service(&self, id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_of_service(id)
            .chain(self.one_offs_of_service(id))
    }

    /// Returns the index that lists the task under its service.
    pub(crate) fn service_index(&mut self, task: &Task) -> &mut OrdMap<ServiceId, OrdSet<TaskId>> {
        if task.is_one_off() {
            &mut self.one_offs_by_service
        } else {
            &mut self.tasks_by_service
        }
    }

    /// Returns the number of tasks of a service, including terminated ones.
    #[must_use]
    pub fn count_of_service(&self, id: &str) -> usize {
        self.tasks_by_service.get(id).map_or(0, OrdSet::len)
    }

    /// Returns the tasks assigned to a node in ID order, including terminated ones.
    pub fn tasks_on_node(&self, id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.indexed(self.tasks_by_node.get(id))
    }

    /// Returns the tasks that hold an address on a network, in ID order.
    pub fn tasks_on_network(&self, id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.indexed(self.tasks_by_network.get(id))
    }

    fn indexed<'a>(
        &'a self,
        ids: Option<&'a OrdSet<TaskId>>,
    ) -> impl Iterator<Item = &'a Arc<Task>> {
        let ids = ids.into_iter().flatten();
        ids.filter_map(|id| self.objects.tasks.get(id))
    }

    /// Adds the task to the node and network indexes. Skips entries that were already added for
    /// `old`, the task's previous version.
    fn index_node_and_networks(&mut self, id: &TaskId, task: &Task, old: Option<&Task>) {
        if !task.node_id.is_empty() && old.is_none_or(|old| old.node_id.is_empty()) {
            add_to_index(&mut self.tasks_by_node, &task.node_id, id.clone());
        }
        if !holds_addresses(task) {
            return;
        }
        let old = old.filter(|old| holds_addresses(old));
        let held = old.map_or(0, |old| old.networks.len());
        // Index only the new network attachments: a running task can gain one, but never loses one.
        if task.networks.len() > held {
            for attachment in &task.networks[held..] {
                let network = &attachment.network_id;
                add_to_index(&mut self.tasks_by_network, network, id.clone());
            }
        }
    }
}

/// Removes a changed or deleted task from the indexes that it no longer belongs in, and releases
/// the addresses that it no longer holds.
fn unindex(draft: &mut Draft, old: &Task, new: Option<&Task>) {
    let state = &mut draft.state;
    if new.is_none() {
        remove_from_index(state.service_index(old), &old.service_id, &old.id);
        remove_from_index(&mut state.tasks_by_node, &old.node_id, &old.id);
    }
    if holds_addresses(old) && !new.is_some_and(holds_addresses) {
        for attachment in &old.networks {
            let network = &attachment.network_id;
            remove_from_index(&mut draft.state.tasks_by_network, network, &old.id);
            for address in &attachment.addresses {
                draft.release_address(network, address);
            }
        }
    }
}

impl Draft {
    pub(crate) fn create_tasks(&mut self, wanted: &CreateTasks) -> Result<(), Rejection> {
        let template = wanted.template.as_ref();
        let mut template = template
            .ok_or_else(|| reject(Code::Invalid, "the template of the tasks is missing"))?
            .clone();
        // Share one copy of the spec with the service now, so that each task need not compare it.
        if let Some(service) = self.state.service(&template.service_id) {
            share_spec(&mut template.spec, service);
        }
        for task in &wanted.tasks {
            let task = Task {
                id: task.id.clone(),
                slot: task.slot,
                ..template.clone()
            };
            task.create(self)?;
        }
        Ok(())
    }

    /// Assigns tasks to nodes. A task that has changed since it was scheduled is skipped.
    pub(crate) fn assign_tasks(&mut self, decided: &AssignTasks) {
        for assignment in &decided.assignments {
            self.assign_task(assignment, decided.named_like_containers);
        }
    }

    fn assign_task(&mut self, decided: &TaskAssignment, named_like_container: bool) {
        let Ok(old) = self.get_checked::<Task>(&decided.task_id, Some(decided.expected_version))
        else {
            return;
        };
        let free = old.node_id.is_empty() || old.node_id == decided.node_id;
        let pending = old.state() == TaskState::Pending;
        let (free, pending) = if Bug::PlacedTwice.enabled() {
            (true, pending || old.state() == TaskState::Assigned)
        } else {
            (free, pending)
        };
        if !free || !pending || decided.node_id.is_empty() {
            return;
        }
        if !self.take_over_slot(&old) {
            return;
        }
        self.put(Task {
            node_id: decided.node_id.clone(),
            generic_resources: decided.generic_resources.clone(),
            named_like_container,
            status: Some(TaskStatus {
                state: TaskState::Assigned.into(),
                timestamp: self.at(),
                message: "scheduler assigned task to node".to_owned(),
                ..TaskStatus::default()
            }),
            meta: self.updated_meta(&old.meta),
            ..(*old).clone()
        });
    }

    /// Shuts down the stranded task that `new` stands in for, if there is one and `new` does not
    /// defer to it. If that task's node has returned, deletes `new` instead and returns false.
    fn take_over_slot(&mut self, new: &Task) -> bool {
        let Some(old) = self.state.original_of(new).cloned() else {
            return true;
        };
        let node = self.state.node(&old.node_id);
        let status = node.and_then(|node| node.status.as_ref());
        if is_terminal(old.state()) || status.is_some_and(|it| it.state() == NodeState::Ready) {
            self.delete::<Task>(&new.id);
            return false;
        }
        let mut old = Task {
            meta: self.updated_meta(&old.meta),
            ..(*old).clone()
        };
        if new.phase() == Phase::StandIn && !Bug::GivenUpEarly.enabled() {
            old.cover();
        } else {
            old.set_desired_state(TaskState::Shutdown);
        }
        self.put(old);
        true
    }

    pub(crate) fn merge_status(&mut self, update: &TaskStatusUpdate) -> Result<(), Rejection> {
        let reported = update.status.as_ref();
        let reported = reported.ok_or_else(|| reject(Code::Invalid, "the status is missing"))?;
        check_state(reported.state)?;
        // Ignore a removed task, so that the other reports in the transaction still apply.
        let Some(old) = self.state.task(&update.task_id).cloned() else {
            return Ok(());
        };
        let current = old.state();
        let taken = may_advance(current, reported.state())
            || (current == reported.state()
                && !is_terminal(current)
                && is_newer_report(old.status.as_ref(), reported));
        let taken = taken || (Bug::StateGoesBack.enabled() && current != reported.state());
        if taken {
            if reported.state() == TaskState::Complete {
                self.complete_hook(&old);
            }
            let runs = reported.state() == TaskState::Running;
            if runs && old.running_since.is_none() {
                migrations::note_run(self, &old);
            }
            let accepts = reported.listening() >= Listening::Accepts;
            let was_waiting = old
                .status
                .iter()
                .any(|it| it.readiness() == Readiness::AwaitsPorts);
            let ends_wait = was_waiting && reported.readiness() == Readiness::Unchecked;
            self.put(Task {
                ports_awaited_until: self.at().filter(|_| ends_wait).or(old.ports_awaited_until),
                listening_since: old.listening_since.or(self.at().filter(|_| accepts)),
                status: Some(reported.clone()),
                running_since: old.running_since.or(if runs { self.at() } else { None }),
                meta: self.updated_meta(&old.meta),
                ..(*old).clone()
            });
        }
        Ok(())
    }
}

/// Builds a task's endpoint, including the published port numbers allocated by the cluster.
fn endpoint_of_task(service: &Service) -> Endpoint {
    let requested = endpoint_of(service);
    match (ingress_of(service), &service.endpoint) {
        (Some(_), Some(given)) => Endpoint {
            ports: given.ports.clone(),
            ..requested
        },
        _ => requested,
    }
}

fn check_state(state: i32) -> Result<(), Rejection> {
    match TaskState::try_from(state) {
        Ok(_) => Ok(()),
        Err(_) => {
            let message = format!("there is no task state {state}");
            Err(reject(Code::Invalid, message))
        }
    }
}

/// Makes a task share its service's task spec in memory if the two are equal.
fn share_spec(spec: &mut Option<Shared<TaskSpec>>, service: &Service) {
    let services = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    Shared::share(spec, services);
}

/// Returns the IDs of the networks in the task's spec.
pub(super) fn networks_of_task(task: &Task) -> impl Iterator<Item = &str> {
    let networks = task.spec.iter().flat_map(|spec| spec.networks.iter());
    networks.map(|network| network.target.as_str())
}

/// Returns whether the task has allocated addresses. They are released when the task terminates.
pub(crate) fn holds_addresses(task: &Task) -> bool {
    if Bug::ReleasedEarly.enabled() && task.desired_state > TaskState::Running as i32 {
        return false;
    }
    !task.networks.is_empty() && !is_terminal(task.state())
}

/// Returns whether a status report with an unchanged task state is newer than `old` and differs in
/// content. Compares the `order` counter rather than timestamps: reports can be reordered when
/// resent through another manager, and the node's clock can be set back.
fn is_newer_report(old: Option<&TaskStatus>, new: &TaskStatus) -> bool {
    old.is_none_or(|old| new.order > old.order && !same_content(old, new))
}

fn same_content(old: &TaskStatus, new: &TaskStatus) -> bool {
    old.message == new.message
        && old.err == new.err
        && old.reason == new.reason
        && old.container == new.container
        && old.ports == new.ports
        && old.healthy == new.healthy
        && old.mounts == new.mounts
        && old.listening == new.listening
        && old.oom_kills == new.oom_kills
        && old.fenced == new.fenced
        && old.readiness == new.readiness
        && old.open_ports == new.open_ports
}
