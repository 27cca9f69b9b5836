//! Reconciles single slots with an earlier version of their service.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::replace::same_container;
use swarm_proto::v1::{Endpoint, Mount, Service, Task};

use super::{Pass, Slot, SlotKey};
use crate::orchestrator::view::{has_ended, is_wanted, on_departing_node};
use crate::orchestrator::{dirty, enforcer, restart};
use crate::volumes::overlap;

/// For some slots, the service as if the version that they keep were its current one.
pub(crate) type Versions<'a> = BTreeMap<SlotKey<'a>, Arc<Service>>;

impl<'a> Pass<'a> {
    /// Reconciles a slot that has tasks. `may_start` is false if no new task may start there, as on
    /// a paused node of a global service.
    pub(crate) fn settle(
        &mut self,
        place: SlotKey<'a>,
        mut tasks: Vec<&'a Arc<Task>>,
        may_start: bool,
    ) -> Slot<'a> {
        let Some(earlier) = self.earlier_version(place) else {
            let mut slot = self.settle_tasks(place, tasks, may_start);
            self.update_deferral(&mut slot);
            return slot;
        };
        // The restart policy must not mistake a failed replacement for the slot's last task.
        tasks.retain(|task| {
            is_wanted(task) || !has_ended(task) || task.spec_version == earlier.spec_version
        });
        let slot = self.with_version(earlier, |pass| {
            let mut slot = pass.settle_tasks(place, tasks, may_start);
            pass.update_deferral(&mut slot);
            let departs = slot.moves
                && slot
                    .dirty
                    .is_some_and(|it| on_departing_node(pass.state, it));
            if departs && slot.clean.is_none() && !slot.touched && !pass.has_given_up(&slot) {
                pass.renew(&slot);
            }
            slot.touched |= departs;
            slot
        });
        // To the rest of the pass, the slot's task is outdated.
        Slot {
            clean: None,
            dirty: slot.dirty.or(slot.clean),
            moves: false,
            ..slot
        }
    }

    pub(crate) fn earlier_version(&self, place: SlotKey<'a>) -> Option<&'a Arc<Service>> {
        self.earlier?.get(&place)
    }

    /// Creates the first task of an empty slot.
    pub(crate) fn fill(&mut self, place: SlotKey<'a>, tasks: Vec<&'a Arc<Task>>) -> Slot<'a> {
        match self.version_for_new(place) {
            Some(earlier) => {
                self.with_version(earlier, |pass| pass.add_first_task(place, tasks, false))
            }
            None => self.add_first_task(place, tasks, true),
        }
    }

    /// Returns the version that a rollback would restore, if another slot keeps it.
    fn version_for_new(&self, place: SlotKey<'a>) -> Option<&'a Arc<Service>> {
        let previous = self
            .service
            .rollback_revision()?
            .spec
            .as_ref()?
            .task
            .as_deref()?;
        let earlier = self.earlier?.values().find(|it| {
            it.task_spec()
                .is_some_and(|own| same_container(own, previous))
        })?;
        let fits = match place {
            // The number may have been used before, and its data changed by the new version.
            SlotKey::Number(_) => !previous.mounts().iter().any(Mount::is_written),
            SlotKey::Node(id) => enforcer::meets(
                self.state.node(id)?,
                &enforcer::constraints(earlier.placement()),
            ),
        };
        fits.then_some(earlier)
    }

    fn with_version<T>(
        &mut self,
        version: &'a Arc<Service>,
        work: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let (service, endpoint) = (self.service, self.endpoint);
        self.switch_to(version, version.endpoint.as_ref());
        let result = work(self);
        self.switch_to(service, endpoint);
        result
    }

    fn switch_to(&mut self, service: &'a Arc<Service>, endpoint: Option<&'a Endpoint>) {
        self.service = service;
        self.endpoint = endpoint;
        self.constraints = enforcer::constraints(service.placement());
        self.protection = overlap::protection(self.state, service);
        self.policy = restart::policy(service);
        self.version_proven = None;
        self.compared = dirty::SpecCache::default();
    }
}
