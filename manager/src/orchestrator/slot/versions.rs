//! Reconciles single slots with an earlier version of their service.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{Endpoint, Service, Task};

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
            return self.settle_tasks(place, tasks, may_start);
        };
        // The restart policy must not mistake a failed replacement for the slot's last task.
        tasks.retain(|task| {
            is_wanted(task) || !has_ended(task) || task.spec_version == earlier.spec_version
        });
        let (service, endpoint) = (self.service, self.endpoint);
        self.switch_to(earlier, earlier.endpoint.as_ref());
        let slot = self.settle_tasks(place, tasks, may_start);
        let departs = slot.moves
            && slot
                .dirty
                .is_some_and(|it| on_departing_node(self.state, it));
        if departs && slot.clean.is_none() && !slot.touched && !self.has_given_up(&slot) {
            self.renew(&slot);
        }
        self.switch_to(service, endpoint);
        // To the rest of the pass, the slot's task is outdated.
        Slot {
            clean: None,
            dirty: slot.dirty.or(slot.clean),
            moves: false,
            touched: slot.touched || departs,
            ..slot
        }
    }

    pub(crate) fn earlier_version(&self, place: SlotKey<'a>) -> Option<&'a Arc<Service>> {
        self.earlier?.get(&place)
    }

    fn switch_to(&mut self, service: &'a Arc<Service>, endpoint: Option<&'a Endpoint>) {
        self.service = service;
        self.endpoint = endpoint;
        self.constraints = enforcer::constraints(service.placement());
        self.protection = overlap::protection(self.state, service);
        self.policy = restart::policy(service);
        self.compared = dirty::SpecCache::default();
    }
}
