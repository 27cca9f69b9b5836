//! Resolves and checks a service's references to secrets and configs.

mod contents;

use std::collections::HashMap;

use prost::Message as _;
use swarm_proto::names::file_path;
use swarm_proto::template::{self, Placeholders};
use swarm_proto::v1::{FileSpec, ObjectKind, ServiceSpec};
use swarm_store::{State, uses};
use tonic::Status;

pub(super) use self::contents::Contents;
use super::error;

/// Maximum bytes of specs and templates that one request processes while checking the sizes of
/// secrets and configs. Services beyond this limit are not checked.
const WORK_MAX: usize = 8 << 20;

/// Limits the work that one request spends on checking the sizes of secrets and configs. These
/// checks serve only to report errors early; `GetFile` checks the sizes again for every task.
#[derive(Debug, Default)]
pub(super) struct Budget {
    spent: usize,
}

impl Budget {
    /// Checks the size of the secrets and configs that a task of the service would get, and the
    /// values of its secret variables. Does nothing once the request has reached its work limit.
    pub(super) fn check_sizes<'a>(
        &mut self,
        spec: &ServiceSpec,
        lookup: impl Fn(ObjectKind, &str) -> Option<&'a FileSpec>,
    ) -> Result<(), String> {
        if self.spent >= WORK_MAX {
            return Ok(());
        }
        let mut container = spec.container().cloned().unwrap_or_default();
        let sample = Placeholders::sample(spec.annotations.as_ref());
        // Only a spec stored by an earlier release fails here, and its tasks get no files.
        if template::expand(&mut container, sample).is_err() {
            self.spent += template::SPEC_MAX;
            return Ok(());
        }
        let measured = Contents::new(&container, sample, lookup).check()?;
        self.spent += spec.encoded_len() + container.encoded_len() + measured;
        Ok(())
    }
}

/// Resolves secret and config names to IDs and fills in default targets. Rejects files that exceed
/// the per-task size limits.
pub(super) fn resolve(
    state: &State,
    spec: &mut ServiceSpec,
    budget: &mut Budget,
) -> Result<(), Status> {
    // Mutating the shared task spec copies it, so return early if there are no references.
    let container = spec.container();
    if container.is_none_or(|spec| spec.secrets.is_empty() && spec.configs.is_empty()) {
        return Ok(());
    }
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else {
        return Ok(());
    };
    let mut taken: HashMap<String, String> = HashMap::new();
    let secrets = container
        .secrets
        .iter_mut()
        .map(|file| (ObjectKind::Secret, file));
    let configs = container
        .configs
        .iter_mut()
        .map(|file| (ObjectKind::Config, file));
    for (kind, file) in secrets.chain(configs) {
        let in_field = error::in_field(match kind {
            ObjectKind::Secret => "task.container.secrets",
            _ => "task.container.configs",
        });
        let wanted = if file.id.is_empty() {
            &file.name
        } else {
            &file.id
        };
        file.id = state
            .resolve(kind, wanted)
            .map_err(error::resolve)
            .map_err(&in_field)?;
        file.name = state
            .file(kind, &file.id)
            .map_or_else(String::new, |spec| spec.name().to_owned());
        if file.target.is_empty() {
            file.target.clone_from(&file.name);
        }
        if let Some(other) = taken.insert(file_path(kind, file), file.name.clone()) {
            return Err(in_field(Status::invalid_argument(format!(
                "{} references '{other}' and '{}' have a conflicting target: '{}'",
                kind.word(),
                file.name,
                file.target
            ))));
        }
    }
    // Skip the size check for an unchanged task spec, so that a service accepted by an earlier
    // release can still be scaled.
    let old = state.service_by_name(spec.name());
    let old = old.and_then(|old| old.spec.as_ref());
    if old.is_some_and(|old| old.task == spec.task && old.annotations == spec.annotations) {
        return Ok(());
    }
    let checked = budget.check_sizes(spec, |kind, id| state.file(kind, id));
    checked.map_err(Status::invalid_argument)
}

/// Rejects new data for a secret or config if a service that uses it would then exceed the per-task
/// size limits, or lose its certificate.
pub(super) fn check_new_data(
    state: &State,
    kind: ObjectKind,
    id: &str,
    new: &FileSpec,
    budget: &mut Budget,
) -> Result<(), Status> {
    let lookup = |of: ObjectKind, file: &str| {
        if of == kind && file == id {
            Some(new)
        } else {
            state.file(of, file)
        }
    };
    if kind == ObjectKind::Secret {
        let name = state.secret(id).map(|secret| secret.name());
        name.map_or(Ok(()), |it| {
            super::routes::check_new_users(state, it, &new.data)
        })?;
        super::routes::check_new_certificate(state, id, &new.data)?;
    }
    let specs = state.services().filter_map(|service| service.spec.as_ref());
    for spec in specs.filter(|spec| uses(Some(spec), kind, id)) {
        budget.check_sizes(spec, lookup).map_err(|reason| {
            Status::invalid_argument(format!("service {}: {reason}", spec.name()))
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Annotations, FileReference, Secret};
    use swarm_store::testing::{create, service};

    use super::super::testing::Fixture;
    use super::*;

    #[tokio::test]
    async fn new_data_is_measured_once_per_service_and_within_one_budget() {
        const BIG: usize = 500_000;
        let fixture = Fixture::new();
        let file = |name: &str, data: String| FileSpec {
            annotations: Some(Annotations {
                name: name.to_owned(),
                ..Annotations::default()
            }),
            data: data.into(),
            ..FileSpec::default()
        };
        fixture.write([("big", BIG), ("often", 1)].map(|(id, size)| {
            create(Secret {
                id: id.to_owned(),
                spec: Some(file(id, "x".repeat(size))),
                ..Secret::default()
            })
        }));
        let user = |number: usize| {
            let reference = |id: &str, target: String| FileReference {
                id: id.to_owned(),
                target,
                ..FileReference::default()
            };
            let mut secrets = vec![reference("big", "big".to_owned())];
            secrets.extend((0..8).map(|copy| reference("often", format!("copy{copy}"))));
            let name = format!("user{number}");
            let mut user = service(&name, &name, &[]);
            let task = user.spec.as_mut().unwrap().task.as_mut().unwrap();
            task.container.get_or_insert_default().secrets = secrets;
            create(user)
        };
        let new = FileSpec {
            template_driver: "golang".to_owned(),
            ..file("often", "{{secret \"big\"}}".to_owned())
        };
        for (users, least) in [(0..1, BIG), (1..40, WORK_MAX)] {
            fixture.write(users.map(user));
            let state = fixture.control.state().await.unwrap();
            let mut budget = Budget::default();
            check_new_data(&state, ObjectKind::Secret, "often", &new, &mut budget).unwrap();
            assert!(
                (least..least + 2 * BIG).contains(&budget.spent),
                "{budget:?}"
            );
        }
    }
}
