//! Plans the services of a stack.

use swarm_proto::actions::{create, update};
use swarm_proto::difference::{Difference, keep_spelling, topics};
use swarm_proto::replace::concerns_tasks;
use swarm_proto::settings::FORCED_UPDATES;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{
    MountGrant, ObjectKind, Service, ServiceSpec, StackAction, StackStep, StoreAction,
};
use swarm_proto::validate::host::added_security_options;
use swarm_store::State;
use tonic::Status;

use super::{Planner, about_service, addresses, of_service};
use crate::control::{dual_stack, error, pull_rules, service};
use crate::deployments::services::{needs_retry, unused_counter};
use crate::orchestrator::displaces_tasks;
use crate::orchestrator::renewal::with_new_tasks;
use crate::volumes::data_rule;

/// Maximum number of changed settings that a step lists with their values.
const CHANGES_MAX: usize = 50;

impl Planner<'_> {
    /// Plans the creation or update of a service. For an undo, `grants` are the mount grants
    /// to restore.
    pub(super) fn service(
        &mut self,
        spec: &ServiceSpec,
        grants: &[MountGrant],
    ) -> Result<(), Status> {
        let mut spec = ServiceSpec {
            annotations: self.labelled(spec.annotations.clone()),
            ..spec.clone()
        };
        let old = self.state.service_by_name(spec.name()).cloned();
        // An undo restores the addresses, ports and pull rules as they were stored.
        let image = if self.rollback.is_none() {
            self.apply_cluster_rules(old.as_deref(), &mut spec)?
        } else {
            pull_rules::Choice::default()
        };
        match old {
            None => self.create_service(spec, grants),
            Some(old) => self.update_service(&old, spec, &image, grants),
        }
    }

    /// Completes a deployed `spec` with what the cluster decides: its addresses, its pull rules and the
    /// address families of its ports.
    fn apply_cluster_rules(
        &mut self,
        old: Option<&Service>,
        spec: &mut ServiceSpec,
    ) -> Result<pull_rules::Choice, Status> {
        let id = old.map_or("", |old| &old.id);
        let mut warnings = addresses::drop_unavailable(&self.state, id, spec);
        let mut image = pull_rules::assign(&self.state, self.rights, old, spec)
            .map_err(|status| of_service(spec.name(), status))?;
        warnings.append(&mut image.warnings);
        self.planned
            .warnings
            .extend(about_service(spec.name(), warnings));
        dual_stack::assign(old, spec);
        Ok(image)
    }

    fn create_service(&mut self, spec: ServiceSpec, grants: &[MountGrant]) -> Result<(), Status> {
        let name = spec.name().to_owned();
        let named = |status| of_service(&name, status);
        self.check_security_options(None, &spec)?;
        let (mut new, network) =
            service::creation(&self.state, spec, self.budget).map_err(named)?;
        new.mount_grants = grants.to_vec();
        if let Some(rollback) = self.rollback {
            rollback.mark(&self.state, None, &mut new, self.at);
        }
        let notice = service::data_notice(&self.state, &new);
        self.planned.warnings.extend(notice);
        let actions = network.into_iter().chain([create(new)]);
        self.act(actions.collect()).map_err(named)?;
        self.step(
            StackAction::Create,
            ObjectKind::Service,
            &name,
            String::new(),
        );
        self.record_undo(ObjectKind::Service, &name, None);
        Ok(())
    }

    fn update_service(
        &mut self,
        old: &Service,
        mut spec: ServiceSpec,
        image: &pull_rules::Choice,
        grants: &[MountGrant],
    ) -> Result<(), Status> {
        let (kind, name) = (ObjectKind::Service, old.name());
        let named = |status| of_service(name, status);
        let old_spec = old.spec.clone().unwrap_or_default();
        self.check_owner(kind, name, old_spec.annotations.as_ref())?;
        keep_unstated(&old_spec, &mut spec);
        let stale_tasks = self.choose_tasks_to_keep(old, &mut spec);

        let (mut new, mut network) = self.change(old, spec.clone())?;
        let new_spec = new.spec.clone().unwrap_or_default();
        let mut step = update_step(&self.state, &old.id, &old_spec, &new_spec);
        let is_changed = step.is_some();
        if let Some(rollback) = self.rollback {
            new.stale_tasks = stale_tasks;
            rollback.mark(&self.state, Some(old), &mut new, self.at);
        } else if self.is_retry(old, &old_spec, &new_spec) {
            set_counter(&mut spec, unused_counter(old));
            (new, network) = self.change(old, spec)?;
            step.get_or_insert_with(|| plain_step(name, "retry after a failure"))
                .replaces_tasks = true;
        }
        image.check(&self.state, &new).map_err(named)?;
        restore_grants(&mut new, grants);
        let notice = service::data_notice(&self.state, &new);
        self.planned.warnings.extend(notice);

        let Some(mut step) = step else {
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        };
        // A restored job does not run.
        step.replaces_tasks &= new.restored_revision <= old.restored_revision;
        let actions = network.into_iter().chain([update(new)]);
        self.act(actions.collect()).map_err(named)?;
        self.planned.steps.push(step);
        if is_changed {
            let before = with_names(&self.state, old_spec);
            self.record_undo(kind, name, Some(Before::Service(before)));
            self.record_grants(old);
        }
        Ok(())
    }

    /// Sets the `force_update` counter of `spec`, which decides whether unchanged tasks stay. Returns
    /// the tasks that a rollback must replace nevertheless.
    fn choose_tasks_to_keep(&mut self, old: &Service, spec: &mut ServiceSpec) -> Vec<String> {
        let has_new_files = self.renewed.remove(&old.id);
        if let Some(rollback) = self.rollback {
            return rollback.adapt(&self.state, old, spec, has_new_files);
        }
        let counter = if has_new_files {
            unused_counter(old)
        } else {
            old.spec.as_ref().map_or(0, ServiceSpec::force_update)
        };
        set_counter(spec, counter);
        Vec::new()
    }

    /// Refuses restrictions that cannot be applied. A rollback may restore those of a stored spec.
    fn check_security_options(
        &self,
        old: Option<&ServiceSpec>,
        new: &ServiceSpec,
    ) -> Result<(), Status> {
        if self.rollback.is_some() {
            return Ok(());
        }
        added_security_options(old, new)
            .map_err(|invalid| of_service(new.name(), error::invalid(invalid)))
    }

    /// Returns `old` with the new `spec`, and the action that creates a network for it, if it needs one.
    fn change(
        &mut self,
        old: &Service,
        spec: ServiceSpec,
    ) -> Result<(Service, Option<StoreAction>), Status> {
        self.check_security_options(old.spec.as_ref(), &spec)?;
        let now = since_epoch(&self.at);
        service::change(
            &self.state,
            old.clone(),
            spec,
            keep_spelling,
            now,
            self.budget,
        )
        .map_err(|status| of_service(old.name(), status))
    }

    /// Whether a deployment must start the service's tasks again, although their spec alone would not.
    fn is_retry(&self, old: &Service, old_spec: &ServiceSpec, new_spec: &ServiceSpec) -> bool {
        if concerns_tasks(old_spec, new_spec) {
            // The last task of a restored one-shot service may have failed with this very spec.
            old.is_dormant() && !old.is_job()
        } else {
            needs_retry(&self.state, old, since_epoch(&self.at))
        }
    }

    /// Replaces the tasks of services outside the stack that use a secret or config changed by this
    /// deployment.
    pub(super) fn renew_others(&mut self) -> Result<(), Status> {
        for id in std::mem::take(&mut self.renewed) {
            if let Some(old) = self.state.service(&id) {
                let new = with_new_tasks(old);
                if let Some(spec) = &new.spec {
                    let state = &self.state;
                    let checked = self
                        .budget
                        .check_sizes(spec, |kind, id| state.file(kind, id));
                    checked.map_err(|reason| {
                        of_service(spec.name(), Status::invalid_argument(reason))
                    })?;
                }
                self.act(vec![update(new)])?;
            }
        }
        Ok(())
    }
}

/// Copies the settings that a stack file does not determine from `old` to `spec`.
fn keep_unstated(old: &ServiceSpec, spec: &mut ServiceSpec) {
    // A stack file cannot state these fields, which an import or a Docker client has left.
    // They also tell the CLI to keep an import's pull policy, so a file's own policy ends them.
    let pull_policy = |spec: &ServiceSpec| spec.container().map(|it| it.pull_policy);
    if spec.docker_extra.is_empty() && pull_policy(spec) == pull_policy(old) {
        spec.docker_extra.clone_from(&old.docker_extra);
    }
    // Keep the replica count that the autoscaler chose.
    if let (Some(range), Some(now)) = (spec.autoscale(), old.replicated()) {
        spec.replicate(now.replicas.unwrap_or(1), Some(range));
    }
}

/// Adds those of the `grants` for whose volumes the service has none.
fn restore_grants(service: &mut Service, grants: &[MountGrant]) {
    for grant in grants {
        let mut known = service.mount_grants.iter();
        if !known.any(|it| it.source == grant.source) {
            service.mount_grants.push(grant.clone());
        }
    }
}

/// Sets the `force_update` counter. Writing to a shared spec copies it, so does so only if needed.
fn set_counter(spec: &mut ServiceSpec, counter: u64) {
    if let Some(task) = spec
        .task
        .as_mut()
        .filter(|task| task.force_update != counter)
    {
        task.force_update = counter;
    }
}

/// Describes an update that changes no setting.
fn plain_step(name: &str, detail: &str) -> StackStep {
    StackStep {
        action: StackAction::Update.into(),
        kind: ObjectKind::Service.into(),
        name: name.to_owned(),
        detail: detail.to_owned(),
        ..StackStep::default()
    }
}

/// Describes the update of the service `id`. Returns `None` if it changes no setting.
fn update_step(state: &State, id: &str, old: &ServiceSpec, new: &ServiceSpec) -> Option<StackStep> {
    let Difference {
        changes,
        replaces_tasks,
    } = Difference::between(old, new, state);
    let service = state.service(id);
    let has_unkept_data = service.is_some_and(|it| data_rule::has_unkept_data(state, it));
    let topics = topics(&changes).into_iter().map(|topic| match topic {
        // A deployment forces an update for new routes, new data, or to keep a `VOLUME`.
        FORCED_UPDATES if old.routes != new.routes || has_unkept_data => "new tasks",
        FORCED_UPDATES => "new data of its files",
        topic => topic,
    });
    let listed = changes.iter().take(CHANGES_MAX);
    (!changes.is_empty()).then(|| StackStep {
        action: StackAction::Update.into(),
        kind: ObjectKind::Service.into(),
        name: new.name().to_owned(),
        id: String::new(),
        detail: Vec::from_iter(topics).join(", "),
        changes: listed.map(|change| change.redacted()).collect(),
        replaces_tasks: replaces_tasks || displaces_tasks(state, id, old, new),
    })
}

/// Orders the services so that a route, or a port that routes need, is given up before another
/// service takes it.
pub(super) fn in_order<'a>(state: &State, specs: &'a [ServiceSpec]) -> Vec<&'a ServiceSpec> {
    let has_routes = specs.iter().any(|spec| !spec.routes().is_empty());
    let gives_up = |new: &ServiceSpec| {
        let old = state.service_by_name(new.name());
        old.and_then(|old| old.spec.as_ref()).is_some_and(|old| {
            let is_kept = |route| new.routes().contains(route);
            !old.routes().iter().all(is_kept) || (has_routes && old.endpoint != new.endpoint)
        })
    };
    let mut ordered = Vec::from_iter(specs);
    ordered.sort_by_cached_key(|spec| !gives_up(spec));
    ordered
}

/// Makes the spec refer to networks, secrets and configs by name, because they may be recreated
/// with new IDs before the spec is restored.
pub(super) fn with_names(state: &State, mut spec: ServiceSpec) -> ServiceSpec {
    let Some(task) = &mut spec.task else {
        return spec;
    };
    for network in &mut task.networks {
        if let Some(known) = state.network(&network.target) {
            known.name().clone_into(&mut network.target);
        }
    }
    if let Some(container) = &mut task.container {
        for file in container.secrets.iter_mut().chain(&mut container.configs) {
            file.id.clear();
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use swarm_store::testing::field_changes;

    use super::*;

    #[test]
    fn a_plan_names_every_field() {
        for case in field_changes() {
            let step =
                update_step(&State::default(), "s", &case.old, &case.new).expect(&case.field);
            case.assert_named(&step.changes.join(", "));
            assert_ne!(step.detail, "");
            assert_eq!(step.replaces_tasks, case.difference().replaces_tasks);
        }
    }
}
