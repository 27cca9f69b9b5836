//! Plans the services of a stack.

use swarm_proto::actions::{create, update};
use swarm_proto::difference::{Difference, keep_spelling, topics};
use swarm_proto::level::DEPLOYMENTS;
use swarm_proto::replace::concerns_tasks;
use swarm_proto::settings::FORCED_UPDATES;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{ObjectKind, Service, ServiceSpec, StackAction, StackStep, VolumeClaim};
use swarm_store::State;
use tonic::Status;

use super::{Planner, about_service, addresses, of_service};
use crate::control::{dual_stack, pull_rules, routes, service};
use crate::deployments::services::{needs_retry, unused_counter};
use crate::orchestrator::displaces_tasks;
use crate::orchestrator::renewal::with_new_tasks;
use crate::volumes::data_rule;

/// Maximum number of changed settings that a step lists with their values.
const CHANGES_MAX: usize = 50;

impl Planner<'_> {
    /// Plans the creation or update of a service. For an undo, `claims` are the volume ownership
    /// records to restore.
    pub(super) fn service(
        &mut self,
        spec: &ServiceSpec,
        claims: &[VolumeClaim],
    ) -> Result<(), Status> {
        let (kind, name) = (ObjectKind::Service, spec.name());
        let named = |status| of_service(name, status);
        let mut spec = ServiceSpec {
            annotations: self.labelled(spec.annotations.clone()),
            ..spec.clone()
        };
        let old = self.state.service_by_name(name).cloned();
        let mut image = pull_rules::Choice::default();
        // An undo restores the addresses, ports and pull rules as they were stored.
        if self.rollback.is_none() {
            let id = old.as_ref().map_or("", |old| &old.id);
            let mut warnings = addresses::drop_unavailable(&self.state, id, &mut spec);
            warnings.extend(pull_rules::warnings(&self.state, &spec));
            image = pull_rules::assign(&self.state, self.rights, old.as_deref(), &mut spec)
                .map_err(named)?;
            warnings.append(&mut image.warnings);
            let before = old.as_ref().and_then(|old| old.spec.as_ref());
            let before = before.map_or(&[][..], ServiceSpec::routes);
            warnings.extend(routes::warnings(&self.state, before, spec.routes()));
            self.planned.warnings.extend(about_service(name, warnings));
            dual_stack::assign(&self.state, old.as_deref(), &mut spec);
        }
        let Some(old) = old else {
            let (mut new, network) =
                service::creation(&self.state, spec, self.budget).map_err(named)?;
            new.volume_claims = claims.to_vec();
            if let Some(rollback) = self.rollback {
                rollback.mark(&self.state, None, &mut new, self.at);
            }
            let notice = service::data_notice(&self.state, &new);
            self.planned.warnings.extend(notice);
            let actions = network.into_iter();
            let actions = actions.chain([create(new)]);
            self.act(actions.collect()).map_err(named)?;
            self.step(StackAction::Create, kind, name, String::new());
            self.record_undo(kind, name, None);
            return Ok(());
        };
        let old_spec = old.spec.clone().unwrap_or_default();
        self.check_owner(kind, name, old_spec.annotations.as_ref())?;
        // A stack file cannot state these fields, which an import or a Docker client has left.
        // They also tell the CLI to keep an import's pull policy, so a file's own policy ends them.
        let pull_policy = |spec: &ServiceSpec| spec.container().map(|it| it.pull_policy);
        if spec.docker_extra.is_empty() && pull_policy(&spec) == pull_policy(&old_spec) {
            spec.docker_extra.clone_from(&old_spec.docker_extra);
        }
        // Keep the replica count that the autoscaler chose.
        if let (Some(range), Some(now)) = (spec.autoscale(), old_spec.replicated()) {
            spec.replicate(now.replicas.unwrap_or(1), Some(range));
        }
        let is_renewed = self.renewed.remove(&old.id);
        let mut stale_tasks = Vec::new();
        if let Some(rollback) = self.rollback {
            stale_tasks = rollback.adapt(&self.state, &old, &mut spec, is_renewed);
        } else if is_renewed {
            set_counter(&mut spec, unused_counter(&old));
        } else {
            set_counter(&mut spec, old_spec.force_update());
        }
        let now = since_epoch(&self.at);
        let mut change = |spec: ServiceSpec| {
            service::change(
                &self.state,
                Service::clone(&old),
                spec,
                keep_spelling,
                now,
                self.budget,
            )
            .map_err(named)
        };
        let (mut new, mut network) = change(spec.clone())?;
        let new_spec = new.spec.clone().unwrap_or_default();
        let mut step = update_step(&self.state, &old.id, &old_spec, &new_spec);
        let is_changed = step.is_some();
        let is_retried = match concerns_tasks(&old_spec, &new_spec) {
            // The last task of a restored one-shot service may have failed with this very spec.
            true => old.is_dormant() && !old.is_job(),
            false => needs_retry(&self.state, &old, now),
        };
        if is_retried && self.rollback.is_none() {
            set_counter(&mut spec, unused_counter(&old));
            (new, network) = change(spec)?;
            step.get_or_insert_with(|| plain_step(name, "retry after a failure"))
                .replaces_tasks = true;
        }
        if let Some(rollback) = self.rollback {
            if self.state.feature_level() >= DEPLOYMENTS {
                new.stale_tasks = stale_tasks;
            }
            rollback.mark(&self.state, Some(&*old), &mut new, self.at);
        }
        image.check(&self.state, &new).map_err(named)?;
        for claim in claims {
            if !new
                .volume_claims
                .iter()
                .any(|known| known.source == claim.source)
            {
                new.volume_claims.push(claim.clone());
            }
        }
        let notice = service::data_notice(&self.state, &new);
        self.planned.warnings.extend(notice);
        if new.keeps_data && !old.keeps_data {
            step.get_or_insert_with(|| plain_step(name, "keeps all its data"));
        }
        let Some(mut step) = step else {
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        };
        // A restored job does not run.
        step.replaces_tasks &= new.restored_revision <= old.restored_revision;
        let actions = network.into_iter();
        let actions = actions.chain([update(new)]);
        self.act(actions.collect()).map_err(named)?;
        self.planned.steps.push(step);
        if is_changed {
            let before = with_names(&self.state, old_spec);
            self.record_undo(kind, name, Some(Before::Service(before)));
            self.record_claims(&old);
        }
        Ok(())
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
