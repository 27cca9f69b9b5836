//! Requests for services: create, update, list and remove.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::{create, remove, update};
use swarm_proto::difference::respell;
use swarm_proto::host::{HOST_NETWORK, HOST_PORT_ADDRESS, NO_NETWORK};
use swarm_proto::id::random_id;
use swarm_proto::image::ImageRef;
use swarm_proto::level::Gate;
use swarm_proto::metadata::{with_field, with_warnings};
use swarm_proto::port_check::NEEDS_OWN_NETWORK;
use swarm_proto::settings::NetworkNames;
use swarm_proto::task_model::is_counted;
use swarm_proto::v1::{
    CreateServiceRequest, CreateServiceResponse, GetServiceRequest, ListServicesRequest,
    ListServicesResponse, ObjectKind, RemoveServiceRequest, RemoveServiceResponse, Service,
    ServiceSpec, ServiceStatus, StoreAction, TaskState, TaskStatus, UpdateOrder,
    UpdateServiceRequest, UpdateState, UpdateStatus, service_mode,
};
use swarm_proto::validate::host::added_security_options;
use swarm_store::State;
use tonic::{Code, Response, Status};

use super::filter::{NameMatch, any_of, check, passes};
use super::ignored;
use super::page::Page;
use super::references::Budget;
use super::{
    Control, bounded, dual_stack, error, expecting, found, ports, privileges, pull_rules, redact,
    references, revisions, routes, stale_read_after, validate, viewer, written,
};
use crate::deployments::services::unused_counter;
use crate::migrations::first_start;
use crate::orchestrator::convergence::history_mark;
use crate::orchestrator::renewal::is_paused;
use crate::orchestrator::view::{is_lost, is_serving, on_lost_node};
use crate::volumes::{data_rule, kept};

/// The valid values of the `mode` filter.
const MODES: [&str; 4] = ["replicated", "global", "replicated-job", "global-job"];

impl Control {
    pub(super) async fn get_service(&self, request: GetServiceRequest) -> Result<Service, Status> {
        let state = self.state().await?;
        let id = service_id(&state, &request.r#ref)?;
        found(state.service(&id), "service", &id).map(|service| self.shown(service))
    }

    pub(super) async fn list_services(
        &self,
        request: ListServicesRequest,
    ) -> Result<ListServicesResponse, Status> {
        check(request.filters.as_ref(), &[("mode", request.modes.len())])?;
        if let Some(unknown) = request
            .modes
            .iter()
            .find(|mode| !MODES.contains(&mode.as_str()))
        {
            return Err(Status::invalid_argument(format!(
                "invalid filter 'mode={}'",
                unknown.escape_debug()
            )));
        }
        let page = Page::of(request.page_size, &request.page_token)?;
        let (state, outdated) = if request.allow_stale {
            // The first page has already waited for an election.
            let gives_up = !request.page_token.is_empty()
                && self.consensus.leadership().borrow().leader.is_none();
            let patience = if gives_up {
                Duration::ZERO
            } else {
                stale_read_after(&*self.consensus)
            };
            self.state_or_stale(patience).await
        } else {
            (self.state().await?, String::new())
        };
        let found = state.services_after(page.after());
        let found = found.filter(|service| listed(service, &request));
        let shown = found.map(|service| {
            let mut shown = self.shown(Service::clone(service));
            if request.with_status {
                shown.status = Some(status(&state, service));
            }
            shown
        });
        let (mut services, next_page_token) = page.take(shown, |service| &service.id)?;
        services.sort_by(|a, b| (a.name(), &a.id).cmp(&(b.name(), &b.id)));
        bounded(ListServicesResponse {
            services,
            next_page_token,
            outdated,
        })
    }

    pub(super) async fn create_service(
        &self,
        request: CreateServiceRequest,
    ) -> Result<CreateServiceResponse, Status> {
        let mut spec = request
            .spec
            .ok_or_else(|| Status::invalid_argument("the service's spec is missing"))?;
        let annotations = spec.annotations.get_or_insert_default();
        if annotations.name.is_empty() {
            // For a user limited to one team's objects, generate a name without an underscore.
            // "a_b" would look like a service of another team's stack "a".
            let separator = if self.is_limited() { "-" } else { "_" };
            annotations.name = unused_name(&*self.state().await?, separator);
        }
        let mut warnings = ignored::strip(&mut spec);
        // Run the stateless checks before the linearizable read.
        viewer::check_placeholders(None, &spec)?;
        validate::service_spec(&spec).map_err(error::invalid)?;
        let state = self.state().await?;
        warnings.extend(pull_rules::assign(&state, &self.rights(), None, &mut spec)?.warnings);
        dual_stack::assign(None, &mut spec);
        added_security_options(None, &spec).map_err(error::invalid)?;
        let (new, network) = creation(&state, spec, &mut Budget::default())?;
        let id = new.id.clone();
        if let Some(spec) = &new.spec {
            warnings.extend(ports::unreachable_port_warnings(&state, spec));
            warnings.extend(routes::review(&state, new.name(), Some(spec))?);
        }
        warnings.extend(data_notice(&state, &new));
        let action = create(new);
        warnings.extend(self.review_certificates(&state, std::slice::from_ref(&action))?);
        let actions = Vec::from_iter(network.iter().chain([&action]).cloned());
        self.check_volumes(&state, &actions, &[])?;
        let state = self.write_published(network, action).await?;
        Ok(CreateServiceResponse {
            service: Some(self.shown(written(state.service(&id), "service", &id)?)),
            warnings,
        })
    }

    pub(super) async fn update_service(
        &self,
        request: UpdateServiceRequest,
    ) -> Result<Response<Service>, Status> {
        let mut spec = request
            .spec
            .ok_or_else(|| Status::invalid_argument("the service's spec is missing"))?;
        let mut warnings = ignored::strip(&mut spec);
        let known = |state: &State| {
            state.service(&request.service_id).is_some_and(|old| {
                old.version() == request.version && same_references(old.spec.as_ref(), &spec)
            })
        };
        let state = self.state_with(known).await?;
        let id = service_id(&state, &request.service_id)?;
        let old = found(state.service(&id), "service", &id)?;
        if let Some(old) = old.spec.as_ref().filter(|_| !request.replace_route_options) {
            routes::check_options_are_known(old.routes(), spec.routes())?;
        }
        viewer::restore(old.spec.as_ref(), &mut spec);
        // The placeholders of an earlier version may stand for nothing.
        let placeholders = viewer::check_placeholders(old.spec.as_ref(), &spec);
        if placeholders.is_ok() {
            validate::service_update(old.spec.as_ref(), &spec).map_err(error::invalid)?;
        }
        if old.version() != request.version {
            return Err(error::out_of_sequence());
        }
        placeholders?;
        if spec.routes.is_none() {
            // The client may not know routes, as the `docker` command does not.
            spec.routes = old.spec.as_ref().and_then(|old| old.routes.clone());
        }
        keep_hooks(&old, &mut spec);
        let image = pull_rules::assign(&state, &self.rights(), Some(&old), &mut spec)?;
        dual_stack::assign(Some(&old), &mut spec);
        added_security_options(old.spec.as_ref(), &spec).map_err(error::invalid)?;
        let before = old.spec.clone();
        let (mut new, network) = change(
            &state,
            old,
            spec,
            keep_client_defaults,
            (self.clock)(),
            &mut Budget::default(),
        )?;
        new.updated_unchanged = new.spec == before;
        image.check(&state, &new)?;
        warnings.extend(image.warnings);
        warnings.extend(routes::review(&state, new.name(), new.spec.as_ref())?);
        warnings.extend(data_notice(&state, &new));
        let action = update(new);
        warnings.extend(self.review_certificates(&state, std::slice::from_ref(&action))?);
        let actions = Vec::from_iter(network.iter().chain([&action]).cloned());
        self.check_volumes(&state, &actions, &[])?;
        let state = self.write_published(network, action).await?;
        let service = written(state.service(&id), "service", &id)?;
        Ok(with_warnings(self.shown(service), &warnings))
    }

    /// Returns a service as the caller may see it.
    pub(super) fn shown(&self, mut service: Service) -> Service {
        redact::service(&mut service);
        self.viewer().service(&mut service);
        service
    }

    /// Writes a service, and creates the ingress network in the same transaction if its ports need
    /// one. If a concurrent request has created that network, retries with the service alone.
    async fn write_published(
        &self,
        network: Option<StoreAction>,
        service: StoreAction,
    ) -> Result<Arc<State>, Status> {
        let Some(network) = network else {
            return self.write(vec![service]).await;
        };
        match self.write(vec![network, service.clone()]).await {
            Err(error) if error.code() == Code::AlreadyExists => {
                match self.state().await?.ingress_network() {
                    Some(_) => self.write(vec![service]).await,
                    None => Err(error),
                }
            }
            written => written,
        }
    }

    pub(super) async fn remove_service(
        &self,
        request: RemoveServiceRequest,
    ) -> Result<Response<RemoveServiceResponse>, Status> {
        let state = self.state().await?;
        let id = service_id(&state, &request.r#ref)?;
        let name = state.service(&id).map_or("", |service| service.name());
        let warnings = routes::review(&state, name, None)?;
        let service = state.service(&id);
        if let Some(service) = service {
            first_start::check_removal(&state, service)?;
        }
        let released = service.map(|it| kept::release_of_double(&state, it));
        self.write(vec![remove(ObjectKind::Service, &id, request.version)])
            .await?;
        if let Some(released) = released.filter(|it| !it.is_empty()) {
            // This follows from the removal, so it needs no right to change volumes.
            let as_manager = Self {
                principal: None,
                ..self.clone()
            };
            if let Err(status) = as_manager.write(released).await {
                tracing::warn!(name, %status, "cannot release a removed service's kept volumes");
            }
        }
        Ok(with_warnings(RemoveServiceResponse { id }, &warnings))
    }
}

/// Says what writing `new` changes about the data that the service keeps.
pub(super) fn data_notice(state: &State, new: &Service) -> Option<String> {
    let old = state.service(&new.id).map(|it| &**it);
    let text = data_rule::announce(state, old, new)?;
    Some(format!("service {}: {text}", new.name()))
}

/// Builds a new service, and the action that creates the ingress network if its ports need one.
pub(super) fn creation(
    state: &State,
    mut spec: ServiceSpec,
    budget: &mut Budget,
) -> Result<(Service, Option<StoreAction>), Status> {
    resolve_networks(state, &mut spec).map_err(error::in_field("task.networks"))?;
    references::resolve(state, &mut spec, budget)?;
    settle_default_order(&mut spec);
    check_supported(state, &spec)?;
    privileges::check(state, None, &spec)?;
    routes::resolve(state, None, &mut spec).map_err(error::in_field("routes"))?;
    let id = random_id();
    ports::check(state, &id, None, &spec).map_err(error::in_field("endpoint.ports"))?;
    let network = ports::ingress_network(state, &spec);
    let mut new = Service {
        id,
        revision: 1,
        spec: Some(spec),
        ..Service::default()
    };
    first_start::settle(state, &mut new)?;
    Ok((new, network))
}

/// Builds the update of a service to `spec`, conditional on its version, and the action that
/// creates the ingress network if its ports need one. `keep_spelling` gets the old spec and the
/// resolved new one.
pub(super) fn change(
    state: &State,
    old: Service,
    mut spec: ServiceSpec,
    keep_spelling: fn(&ServiceSpec, &mut ServiceSpec, &dyn NetworkNames),
    now: Duration,
    budget: &mut Budget,
) -> Result<(Service, Option<StoreAction>), Status> {
    if spec.name() != old.name() {
        return Err(Status::unimplemented("renaming services is not supported"));
    }
    if mode(Some(&spec)) != mode(old.spec.as_ref()) {
        return Err(with_field(
            Status::unimplemented("service mode change is not allowed"),
            "mode",
        ));
    }
    keep_credentials(old.spec.as_ref(), &mut spec);
    resolve_networks(state, &mut spec).map_err(error::in_field("task.networks"))?;
    references::resolve(state, &mut spec, budget)?;
    settle_default_order(&mut spec);
    if let Some(old) = &old.spec {
        keep_spelling(old, &mut spec, state);
    }
    check_supported(state, &spec)?;
    privileges::check(state, old.spec.as_ref(), &spec)?;
    routes::resolve(state, old.spec.as_ref(), &mut spec).map_err(error::in_field("routes"))?;
    routes::roll_out_new_ports(state, &old, &mut spec);
    ports::check(state, &old.id, old.spec.as_ref(), &spec)
        .map_err(error::in_field("endpoint.ports"))?;
    let network = ports::ingress_network(state, &spec);
    let only_scaled = revisions::is_scaled(&old, &spec);
    if !only_scaled && data_rule::has_unkept_data(state, &old) {
        let task = spec.task.get_or_insert_default();
        task.force_update = task.force_update.max(unused_counter(&old));
    }
    let revision = revisions::next(&old, &spec);
    let mut new = Service {
        spec: Some(spec),
        revision,
        rolled_back: old.rolled_back && revision == old.revision,
        // Omit the spec history from the transaction: the state machine maintains it.
        previous_spec: None,
        history: if revision == old.revision {
            Vec::new()
        } else {
            history_mark(state, &old, now)
        },
        meta: expecting(old.version()),
        update_status: status_after_change(old.update_status, only_scaled),
        ..old
    };
    first_start::settle(state, &mut new)?;
    Ok((new, network))
}

/// Returns the update status that a service keeps when a request changes it.
fn status_after_change(status: Option<UpdateStatus>, only_scaled: bool) -> Option<UpdateStatus> {
    let mut status = status?;
    match status.state() {
        // A Docker client would take the completion for that of its own request, and stop waiting.
        // The rest of the status still shows that the version has converged.
        UpdateState::Completed if only_scaled => status.set_state(UpdateState::Unspecified),
        _ if only_scaled => {}
        // A paused update continues. Scripts take a completed rollback for the change's result.
        state if is_paused(state) || state == UpdateState::RollbackCompleted => return None,
        _ => {}
    }
    Some(status)
}

/// Keeps the old spelling of the fields for which the `docker` CLI sends default values and `swarm`
/// omits them, so that no container is replaced. API clients get all other fields back as sent.
fn keep_client_defaults(old: &ServiceSpec, new: &mut ServiceSpec, names: &dyn NetworkNames) {
    let Some(old) = old.task.as_ref().filter(|_| old.task != new.task) else {
        return;
    };
    respell(new, names, |new| {
        new.task.get_or_insert_default().resources = old.resources
    });
    respell(new, names, |new| {
        let task = new.task.get_or_insert_default();
        if let (Some(old), Some(new)) = (&old.container, &mut task.container) {
            new.secrets.clone_from(&old.secrets);
            new.configs.clone_from(&old.configs);
        }
    });
    // `docker service update` sorts the mounts, and `docker stack deploy` does not.
    respell(new, names, |new| {
        let task = new.task.get_or_insert_default();
        if let (Some(old), Some(new)) = (&old.container, &mut task.container)
            && new.mounts.iter().all(|mount| old.mounts.contains(mount))
        {
            new.mounts.clone_from(&old.mounts);
        }
    });
}

/// Fails if a leader of the previous release would misread the spec.
fn check_supported(state: &State, spec: &ServiceSpec) -> Result<(), Status> {
    if spec.task.iter().any(|task| task.has_no_network()) {
        state.allows(Gate::NoNetwork)?;
    }
    Ok(())
}

/// Leaves `order_is_default` set only where it has an effect.
fn settle_default_order(spec: &mut ServiceSpec) {
    for config in spec.update.iter_mut().chain(&mut spec.rollback) {
        config.order_is_default &= config.order() == UpdateOrder::StopFirst;
    }
}

/// Keeps the hooks in an update that has none, because the client may not know them.
fn keep_hooks(old: &Service, new: &mut ServiceSpec) {
    let hooks = old.spec.as_ref().map_or(&[][..], ServiceSpec::hooks);
    if new.hooks().is_empty() && !hooks.is_empty() {
        new.task.get_or_insert_default().pre_start = hooks.to_vec();
    }
}

pub(super) fn service_id(state: &State, reference: &str) -> Result<String, Status> {
    state
        .resolve(ObjectKind::Service, reference)
        .map_err(error::resolve)
}

/// Returns the service's mode as a value of the `mode` filter.
fn mode(spec: Option<&ServiceSpec>) -> &'static str {
    match spec.and_then(|spec| spec.mode).and_then(|mode| mode.mode) {
        Some(service_mode::Mode::Global(_)) => "global",
        Some(service_mode::Mode::ReplicatedJob(_)) => "replicated-job",
        Some(service_mode::Mode::GlobalJob(_)) => "global-job",
        Some(service_mode::Mode::Replicated(_)) | None => "replicated",
    }
}

fn listed(service: &Service, request: &ListServicesRequest) -> bool {
    let mode = mode(service.spec.as_ref());
    passes(
        request.filters.as_ref(),
        NameMatch::Prefix,
        &service.id,
        service.name(),
        Some(service.labels()),
    ) && any_of(&request.modes, |wanted| wanted == mode)
}

/// Counts the running and desired tasks, and for a job the completed tasks of its current run.
fn status(state: &State, service: &Arc<Service>) -> ServiceStatus {
    let run = service.current_run().map_or(0, |run| run.number);
    let (mut running, mut desired, mut completed) = (0, 0, 0);
    let mut nodes = HashSet::new();
    // The job's total may have been lowered since the run began.
    let last = match service.mode() {
        service_mode::Mode::ReplicatedJob(job) => job.total(),
        _ => u64::MAX,
    };
    for task in state
        .tasks_of_service(&service.id)
        .filter(|task| task.run == run && task.slot <= last)
    {
        // A task that waits for its restart delay counts as desired.
        desired += u64::from(is_counted(task));
        let observed = task.status.as_ref().map(TaskStatus::state);
        // The last status of a task on a down node says nothing about the present.
        let is_down = state.node(&task.node_id).is_some_and(|node| is_lost(node));
        let is_spare = task
            .original_id()
            .and_then(|id| state.task(id))
            .is_some_and(|original| is_serving(original) && !on_lost_node(state, original));
        running += u64::from(
            task.desired_state() == TaskState::Running
                && observed == Some(TaskState::Running)
                && !is_down
                && !is_spare,
        );
        completed += u64::from(run > 0 && observed == Some(TaskState::Complete));
        nodes.insert(&task.node_id);
    }
    let desired_tasks = match service.mode() {
        service_mode::Mode::Global(_) => desired,
        service_mode::Mode::GlobalJob(_) => nodes.len() as u64,
        service_mode::Mode::Replicated(replicated) => replicated.replicas.unwrap_or(1),
        service_mode::Mode::ReplicatedJob(job) => job.at_once(),
    };
    ServiceStatus {
        running_tasks: running,
        desired_tasks,
        completed_tasks: completed,
    }
}

/// Generates a name for an unnamed service, as Docker does: "wiggly_yak".
fn unused_name(state: &State, separator: &str) -> String {
    // Append a number when most short names are taken.
    let drawn = (0..16).filter_map(|attempt| {
        let name = petname::petname(2, separator)?;
        Some(match attempt {
            0..8 => name,
            _ => format!("{name}{}", rand::random_range(0..1_000_000)),
        })
    });
    let mut unused = drawn.filter(|name| state.service_by_name(name).is_none());
    unused.next().unwrap_or_else(random_id)
}

/// Rejects the settings that contradict the network mode "host" or "none".
fn check_network_mode(spec: &ServiceSpec) -> Result<(), String> {
    let Some(task) = &spec.task else {
        return Ok(());
    };
    let other = task.networks.first().map(|network| &network.target);
    match (task.network_mode(), other) {
        (HOST_NETWORK, Some(other)) => Err(format!(
            "host networking cannot be combined with other networks: remove network {other}"
        )),
        (HOST_NETWORK, None) if task.has_port_check() => Err(NEEDS_OWN_NETWORK.to_owned()),
        (HOST_NETWORK, None) if spec.ports().iter().any(|it| it.is_on_one_address()) => {
            Err(HOST_PORT_ADDRESS.to_owned())
        }
        (NO_NETWORK, Some(other)) => Err(format!(
            "--network none cannot be combined with other networks: remove it, or network {other}"
        )),
        (NO_NETWORK, None) if !spec.ports().is_empty() => Err(
            "a service with --network none cannot publish ports: remove one or the other"
                .to_owned(),
        ),
        _ => Ok(()),
    }
}

/// Resolves network names to IDs and rejects duplicates. The names "host" and "none" select a
/// network mode.
fn resolve_networks(state: &State, spec: &mut ServiceSpec) -> Result<(), Status> {
    if let Some(task) = &mut spec.task {
        task.settle_network_mode();
    }
    check_network_mode(spec).map_err(Status::invalid_argument)?;
    let Some(task) = &mut spec.task else {
        return Ok(());
    };
    // Drop "bridge" from the list: every task is implicitly attached to its node's bridge.
    task.networks.retain(|network| network.target != "bridge");
    let mut seen = HashSet::new();
    for network in &mut task.networks {
        let id = state
            .resolve(ObjectKind::Network, &network.target)
            .map_err(error::resolve)?;
        if state.ingress_network() == Some(id.as_str()) {
            return Err(Status::invalid_argument(format!(
                "Service cannot be explicitly attached to the ingress network {:?}",
                network.target
            )));
        }
        if !seen.insert(id.clone()) {
            return Err(Status::invalid_argument(format!(
                "network {} is given more than once",
                network.target
            )));
        }
        network.target = id;
    }
    Ok(())
}

/// Whether the new spec has the same image, network IDs, secrets, configs, ports and routes as the
/// old one. If so, the update can be validated without reading other objects.
fn same_references(old: Option<&ServiceSpec>, new: &ServiceSpec) -> bool {
    let networks = |spec: &ServiceSpec| -> Vec<String> {
        let task = spec.task.as_ref();
        let networks = task.map_or(&[][..], |task| &task.networks);
        networks.iter().map(|n| n.target.clone()).collect()
    };
    let files = |spec: &ServiceSpec| {
        let container = spec.container().cloned().unwrap_or_default();
        (container.secrets, container.configs)
    };
    fn image(spec: &ServiceSpec) -> Option<&String> {
        Some(&spec.container()?.image)
    }
    old.is_some_and(|old| {
        networks(old) == networks(new)
            && files(old) == files(new)
            && ports::same_references(old, new)
            && (new.routes.is_none() || old.routes() == new.routes())
            && image(old) == image(new)
            && (new.hooks().is_empty() || old.hooks() == new.hooks())
    })
}

/// Keeps the stored registry credentials in an update that has none, unless the image moves to
/// another registry.
pub(super) fn keep_credentials(old: Option<&ServiceSpec>, new: &mut ServiceSpec) {
    let stored = old.map_or(&[][..], ServiceSpec::hooks);
    let hooks = new.task.iter_mut().flat_map(|task| &mut task.pre_start);
    for hook in hooks.filter(|hook| hook.pull_auth.is_none()) {
        let mut alike = stored.iter().filter(|old| old.has_registry_of(&hook.image));
        hook.pull_auth = alike.find_map(|old| old.pull_auth.clone());
    }
    let old = old.and_then(ServiceSpec::container);
    let new = new.task.as_mut().and_then(|task| task.container.as_mut());
    if let (Some(old), Some(new)) = (old, new)
        && new.pull_auth.is_none()
    {
        let registry = |image| ImageRef::parse(image).map(|image| image.registry().to_owned());
        if registry(&old.image) == registry(&new.image) {
            new.pull_auth.clone_from(&old.pull_auth);
        }
    }
}

#[cfg(test)]
mod tests;
