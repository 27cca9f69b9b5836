//! Finds the copies of some data that a stack's slots should join.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::v1::{Cause, ClusterVolume, Node, NodeAvailability, Service, Task, TaskState};
use swarm_store::State;

use super::{Member, Sharers, replicas};
use crate::orchestrator::view::{is_live, is_lost};
use crate::scheduler::explain::Unplaced;
use crate::scheduler::volume_affinity::copies::{has_local_data, home};
use crate::scheduler::volume_affinity::{Holder, mounts, vacancies};

/// Maximum number of tasks without a binding that are compared for one name.
const COMING_MAX: usize = 16;

/// Returns the ID of a task's node. The scheduler knows of assignments that are not stored yet.
pub(crate) type Assigned<'s> = &'s dyn Fn(&Task) -> Option<String>;

/// The [`Assigned`] of the stored state.
pub(crate) fn as_stored(task: &Task) -> Option<String> {
    (task.state() >= TaskState::Assigned).then(|| task.node_id.clone())
}

/// Who uses a copy. Slots join the copies with the greatest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum User {
    /// A task that reads a directory in which nothing has been written on its node.
    Reader,
    /// A slot that no longer runs or mounts it.
    Former,
    Job,
    /// One of several replicas, or a service outside the stack.
    Other,
    /// A sole replica of the stack.
    Sole,
}

/// A node on which a slot has, or is about to have, the data of one name.
#[derive(Clone, Debug)]
pub(crate) struct Site<'a> {
    pub(crate) node: &'a Node,
    pub(super) name: String,
    /// The record, if it exists yet.
    pub(super) volume: Option<&'a ClusterVolume>,
    user: User,
    /// The name of the service that is the `user`.
    service: &'a str,
}

impl<'a> Site<'a> {
    /// Returns the site of a slot's own volumes.
    pub(super) fn of(holder: &Holder<'a>) -> Self {
        let volume = holder.volumes.first().copied();
        Self {
            node: holder.node,
            name: volume.map_or("", ClusterVolume::name).to_owned(),
            volume,
            user: User::Sole,
            service: "",
        }
    }

    pub(crate) fn holder(&self) -> Holder<'a> {
        Holder {
            node: self.node,
            volumes: self.volume.into_iter().collect(),
        }
    }

    /// Explains that a task cannot join the site because of `cause`.
    pub(crate) fn explain(&self, state: &State, cause: &str) -> Unplaced {
        let (name, service, host) = (&self.name, self.service, self.node.hostname());
        let cause = format!("{cause}; it must run with {name} of service {service}");
        if self.volume.is_some() {
            return self.holder().explain(state, &cause);
        }
        let problem = format!("its volumes are on {host}: {cause}");
        Unplaced::new(Cause::VolumesOnNode, host, &problem, "")
    }

    pub(super) fn has_data(&self) -> bool {
        self.user > User::Reader
    }

    fn is_original(&self) -> bool {
        self.volume.is_some_and(|it| it.created_beside.is_empty())
    }
}

impl<'a> Sharers<'a> {
    /// Returns the sites of `name` that the slot of `task` may join, best first.
    pub(super) fn sites(
        &self,
        name: &str,
        task: &Task,
        may_run_on: &dyn Fn(&Node) -> bool,
        assigned: Assigned<'_>,
    ) -> Vec<Site<'a>> {
        let recorded = self
            .state
            .volumes_named(name)
            .filter_map(|it| self.recorded(it));
        let others = self.members_of(name).map(|it| it.1).filter(|it| {
            it.service.id != task.service_id
                || (it.task.slot != task.slot && replicas(it.service) > 1)
        });
        // Thousands of services may share a name, and a few of their tasks show where it is.
        let coming = others.filter_map(|it| self.coming(name, it, assigned));
        let coming = coming.filter(|it| may_run_on(it.node)).take(COMING_MAX);
        let mut by_node: BTreeMap<&str, Site<'a>> = BTreeMap::new();
        for site in recorded.chain(coming) {
            let known = by_node.get(site.node.id.as_str());
            if known.is_none_or(|it| it.user < site.user) && may_run_on(site.node) {
                by_node.insert(&site.node.id, site);
            }
        }
        let mut sites = Vec::from_iter(by_node.into_values());
        let rank = |it: &Site<'_>| (it.user, it.is_original(), it.volume.is_some());
        sites.sort_by_key(|it| Reverse(rank(it)));
        if let Some(best) = sites.first().map(rank) {
            // The copies of several replicas are equally good.
            sites.retain(|it| rank(it) == best || (it.user, best.0) == (User::Other, User::Other));
        }
        sites
    }

    /// Returns the site of a record to which slots are bound.
    fn recorded(&self, volume: &'a ClusterVolume) -> Option<Site<'a>> {
        let node = self.state.node(home(self.state, volume))?;
        let mut best: Option<(User, &str)> = None;
        let mut is_foreign = false;
        for slot in &volume.bindings {
            let user = match vacancies::user(self.state, &slot.service_name, slot.slot, volume) {
                // Unrelated services merely use equal paths.
                Some(service) if volume.is_directory() && !self.includes(service) => {
                    is_foreign = true;
                    continue;
                }
                Some(service) => self.user(service, slot.slot),
                None => User::Former,
            };
            best = best.max(Some((user, &slot.service_name)));
            if user == User::Sole {
                break;
            }
        }
        let (user, service) = best.filter(|it| !is_foreign || it.0 > User::Former)?;
        (has_local_data(volume) && !volume.missing).then(|| Site {
            node,
            name: volume.name().to_owned(),
            volume: Some(volume),
            user,
            service,
        })
    }

    /// Returns the site of a member's task that has a node, but no binding yet.
    fn coming(&self, name: &str, member: &Member<'a>, assigned: Assigned<'_>) -> Option<Site<'a>> {
        let (state, service) = (self.state, member.service);
        let mut tasks = state
            .all_tasks_of_service(&service.id)
            .filter(|it| is_live(it) && (it.slot == member.task.slot || replicas(service) <= 1));
        tasks.find_map(|task| {
            let node = state.node(&assigned(task)?)?;
            let volume = state.volumes_named(name).find(|it| it.node_id == node.id);
            // A running task has asked for its binding, so its record alone counts.
            let is_past = volume.is_some_and(|it| it.missing || task.state() >= TaskState::Running);
            let is_leaving = is_lost(node) || node.availability() == NodeAvailability::Drain;
            if is_past || is_leaving || !self.names(service, task).contains(name) {
                return None;
            }
            let is_reader = Path::new(name).is_absolute()
                && !task
                    .directories()
                    .any(|it| mounts::fixed_name(task, it).as_deref() == Some(name));
            Some(Site {
                node,
                name: name.to_owned(),
                volume: volume.map(|it| &**it),
                user: if is_reader {
                    User::Reader
                } else {
                    self.user(service, member.task.slot)
                },
                service: service.name(),
            })
        })
    }

    fn includes(&self, service: &Service) -> bool {
        service.labels().get(STACK_LABEL) == Some(&self.stack)
    }

    fn user(&self, service: &Service, slot: u64) -> User {
        match self.sole_slots.get(service.id.as_str()) {
            _ if service.is_job() => User::Job,
            Some(sole) if *sole == slot => User::Sole,
            Some(_) => User::Former,
            None => User::Other,
        }
    }
}
