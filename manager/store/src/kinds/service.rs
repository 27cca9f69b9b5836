//! Store logic for services: names, spec versions, revision history and virtual IPs.

use std::sync::Arc;

use prost::Message;
use prost_types::Timestamp;
use swarm_proto::bug_injection::Bug;
use swarm_proto::defaults::{REVISIONS, REVISIONS_BYTES};
use swarm_proto::replace::{concerns_tasks, replaces_tasks};
use swarm_proto::rollout::Objects;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    Endpoint, ObjectKind, Rejection, Service, ServiceRevision, ServiceSpec, Task,
};
use swarm_proto::{ServiceId, Shared};

use crate::allocator::Waiter;
use crate::draft::addresses::{networks_of_service, slot_addresses};
use crate::draft::{Draft, Kind};
use crate::index::{add_to_index, remove_from_index};
use crate::migrations::old_rules;
use crate::objects::after;
use crate::ports::ingress_of;
use crate::rejection::reject;
use crate::state::State;

impl Kind for Service {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        check_spec(&self, draft)?;
        draft.check_files(&self, None)?;
        self.meta = draft.created_meta();
        self.spec_version = draft.version();
        self.previous_spec = None;
        self.previous_spec_version = None;
        self.history.clear();
        self.revised_at = draft.at();
        self.status = None;
        old_rules::settle_service_flags(&draft.state, &mut self);
        self.runs.clear();
        self.pending_hook = draft.pending_hook(None, &self);
        if self.restored_revision == 0
            && self
                .spec
                .iter()
                .any(|spec| spec.is_job() && spec.schedule.is_none())
        {
            self.begin_run(draft.at(), None);
        }
        self.endpoint = Some(endpoint_of(&self));
        draft.publish(&mut self, None)?;
        draft.hold_slot_addresses(None, Some(&self))?;
        draft.allocate_vips(&mut self, false);
        let id = self.id.clone();
        draft.put(self);
        draft.connect(&id, None);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        check_spec(&self, draft)?;
        draft.check_files(&self, Some(&old))?;
        self.meta = draft.updated_meta(&old.meta);
        self.status = None;
        old_rules::settle_service_flags(&draft.state, &mut self);
        self.spec_version = old.spec_version;
        self.previous_spec.clone_from(&old.previous_spec);
        self.previous_spec_version = old.previous_spec_version;
        if let (Some(new), Some(old)) = (&mut self.spec, &old.spec) {
            // If the task spec is unchanged, as when scaling, keep sharing one copy with the tasks.
            Shared::share(&mut new.task, old.task.as_ref());
        }
        let specs = old.spec.as_ref().zip(self.spec.as_ref());
        let is_restored = self.restored_revision > old.restored_revision;
        if self.restored_revision != 0
            && !is_restored
            && specs.is_some_and(|(old, new)| concerns_tasks(old, new) || old.mode != new.mode)
        {
            self.restored_revision = 0;
        }
        let runs_again = !is_restored
            && specs.is_some_and(|(old, new)| new.is_job() && replaces_tasks(old, new));
        if self.spec != old.spec {
            self.previous_spec.clone_from(&old.spec);
            self.updated_unchanged = false;
            self.previous_spec_version = old.spec_version;
            if specs.is_none_or(|(old, new)| concerns_tasks(old, new)) {
                self.spec_version = draft.version();
            }
        }
        update_revision(&mut self, &old, draft.at());
        self.pending_hook = draft.pending_hook(Some(&old), &self);
        // An empty list of job runs means "unchanged", because the proposer may have omitted them.
        if self.runs.is_empty() {
            self.runs.clone_from(&old.runs);
        }
        if runs_again {
            self.begin_run(draft.at(), None);
        }
        let mut endpoint = endpoint_of(&self);
        if let Some(old) = &old.endpoint {
            endpoint.virtual_ips.clone_from(&old.virtual_ips);
        }
        self.endpoint = Some(endpoint);
        self.reason.clone_from(&old.reason);
        draft.publish(&mut self, Some(&old))?;
        draft.hold_slot_addresses(Some(&old), Some(&self))?;
        draft.allocate_vips(&mut self, false);
        draft.put(self);
        draft.connect(&old.id, Some(&old));
        Ok(())
    }

    fn remove(draft: &mut Draft, id: &str, expected: u64) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(id, (expected != 0).then_some(expected))?;
        for vip in old.virtual_ips() {
            draft.release_address(&vip.network_id, &vip.addr);
        }
        draft.hold_slot_addresses(Some(&old), None)?;
        let waiter = Waiter::Service(ServiceId::from(id));
        draft.state.ipam.stop_waiting(&waiter);
        draft.delete::<Self>(id);
        Ok(())
    }

    fn update_derived(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>) {
        // Rewriting an index copies a path of its tree, so leave unchanged ones alone.
        if old
            .zip(new)
            .is_some_and(|(old, new)| has_same_index_entries(old, new))
        {
            return;
        }
        let state = &mut draft.state;
        if let Some(old) = old {
            state.unindex_name(ObjectKind::Service, old.name());
            state.index_ports(old, false);
            for network in networks_of_service(old).chain(ingress_of(old)) {
                remove_from_index(&mut state.services_by_network, network, &old.id);
            }
        }
        if let Some(new) = new {
            state.index_service(new);
        }
    }

    fn unique_name(&self) -> Option<&str> {
        Some(self.name())
    }

    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        let vips = self.virtual_ips().iter();
        for vip in vips.filter(|_| !Bug::RestoreForgets.enabled()) {
            state.restore_address("service", &self.id, &vip.network_id, &vip.addr)?;
        }
        for (network, address, slot) in slot_addresses(&self) {
            state.restore_slot_address(network, address, slot)?;
        }
        state.index_service(&self);
        state.insert_restored(self)
    }
}

impl State {
    /// Returns a service by its full ID.
    #[must_use]
    pub fn service(&self, id: &str) -> Option<&Arc<Service>> {
        self.objects.services.get(id)
    }

    /// Returns all services in ID order.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.objects.services.values()
    }

    /// Returns the services whose IDs sort after `id`, in ID order.
    pub fn services_after(&self, id: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        after(&self.objects.services, id)
    }

    /// Returns the service with this full name.
    #[must_use]
    pub fn service_by_name(&self, name: &str) -> Option<&Arc<Service>> {
        self.service(self.id_of(ObjectKind::Service, name)?)
    }

    /// Returns the services attached to the network with this ID. For the ingress network, these
    /// are the services with ingress ports.
    pub fn services_on_network(&self, id: &str) -> impl Iterator<Item = &Arc<Service>> {
        let ids = self.services_by_network.get(id).into_iter().flatten();
        ids.filter_map(|id| self.service(id))
    }

    fn index_service(&mut self, service: &Service) {
        self.index_name(ObjectKind::Service, service.name(), &service.id);
        self.index_ports(service, true);
        for network in networks_of_service(service).chain(ingress_of(service)) {
            let id = ServiceId::from(&service.id);
            add_to_index(&mut self.services_by_network, network, id);
        }
    }
}

impl Objects for State {
    fn all_services(&self) -> Vec<&Service> {
        self.services().map(|it| &**it).collect()
    }

    fn tasks_of(&self, service_id: &str) -> Vec<&Task> {
        self.all_tasks_of_service(service_id)
            .map(|it| &**it)
            .collect()
    }

    fn find_service(&self, reference: &str) -> Option<&Service> {
        self.service(reference)
            .or_else(|| self.service_by_name(reference))
            .map(|it| &**it)
    }

    fn is_up(&self, node_id: &str) -> bool {
        self.node(node_id).is_some_and(|it| it.is_ready())
    }

    fn down_since(&self, node_id: &str) -> Option<std::time::Duration> {
        let node = self.node(node_id).filter(|it| !it.is_ready())?;
        node.meta?
            .updated_at
            .as_ref()
            .map(swarm_proto::time::since_epoch)
    }
}

/// Whether [`State::index_service`] adds the same entries for both versions of a service.
fn has_same_index_entries(old: &Service, new: &Service) -> bool {
    old.name() == new.name()
        && old.endpoint == new.endpoint
        && networks_of_service(old).eq(networks_of_service(new))
}

fn check_spec(new: &Service, draft: &Draft) -> Result<(), Rejection> {
    if new.spec.is_none() {
        return Err(reject(Code::Invalid, "the service has no spec"));
    }
    let name = new.name();
    if name.is_empty() {
        return Err(reject(Code::Invalid, "the service has no name"));
    }
    if let Some(other) = draft.state.id_of(ObjectKind::Service, name)
        && other != new.id
    {
        let message =
            format!("name conflicts with an existing object: service {name} already exists");
        return Err(reject(Code::NameTaken, message));
    }
    let mut seen = Vec::new();
    for network in networks_of_service(new) {
        draft.check_network_exists(network)?;
        if draft.state.ingress_network() == Some(network) {
            let message = "Service cannot be explicitly attached to the ingress network";
            return Err(reject(Code::Invalid, message));
        }
        if seen.contains(&network) {
            let message = format!("service {name} names network {network} twice");
            return Err(reject(Code::Invalid, message));
        }
        seen.push(network);
    }
    Ok(())
}

/// Updates the service's revision number and spec history. A proposer requests a new revision by
/// raising the revision number; the previous spec is then appended to the history.
fn update_revision(new: &mut Service, old: &Service, at: Option<Timestamp>) {
    let (unconverged, runs_once) = (new.marks_unconverged(old), new.marks_runs_once(old));
    new.history.clone_from(&old.history);
    if new.revision <= old.revision {
        new.revision = old.revision;
        new.revised_at = old.revised_at;
        return;
    }
    // Services written by older managers have revision 0, which counts as revision 1.
    let number = old.revision.max(1);
    new.revision = number + 1;
    new.revised_at = at;
    new.history.push(ServiceRevision {
        number,
        spec: old.spec.clone().map(Shared::from),
        since: old.revised_at.or(old.meta.and_then(|meta| meta.updated_at)),
        unconverged,
        runs_once,
    });
    trim_history(new);
}

/// Drops the oldest revisions that exceed the limits. Keeps the latest one and the last that
/// converged, whatever their size.
fn trim_history(service: &mut Service) {
    let kept = [service.history.last(), service.last_converged()];
    let kept = kept.map(|revision| revision.map(|revision| revision.number));
    let mut count = service.history.len();
    let mut bytes: usize = service.history.iter().map(Message::encoded_len).sum();
    service.history.retain(|revision| {
        let is_surplus = count > REVISIONS || bytes > REVISIONS_BYTES;
        if !is_surplus || kept.contains(&Some(revision.number)) {
            return true;
        }
        count -= 1;
        bytes -= revision.encoded_len();
        false
    });
}

/// Builds the endpoint from the service's spec, without virtual IPs.
pub(super) fn endpoint_of(service: &Service) -> Endpoint {
    let spec = service.spec.as_ref().and_then(|spec| spec.endpoint.clone());
    Endpoint {
        ports: spec
            .as_ref()
            .map_or_else(Vec::new, |spec| spec.ports.clone()),
        spec,
        routes: service
            .spec
            .iter()
            .flat_map(ServiceSpec::routes)
            .cloned()
            .collect(),
        ..Endpoint::default()
    }
}
