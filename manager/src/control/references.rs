//! The secrets and configs that a service names.

mod contents;

use std::collections::HashMap;

use swarm_proto::names::file_path;
use swarm_proto::template::{self, Sample};
use swarm_proto::v1::{FileSpec, ObjectKind, ServiceSpec};
use swarm_store::{State, uses};
use tonic::Status;

pub(super) use self::contents::Contents;
use super::error;

/// Names become IDs, and what is not said about a file is filled in. Refuses files that exceed a task's budgets.
pub(super) fn resolve(state: &State, spec: &mut ServiceSpec) -> Result<(), Status> {
    // Only where there is something to fill in: to change the task's spec is to copy it.
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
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
        let wanted = if file.id.is_empty() {
            &file.name
        } else {
            &file.id
        };
        file.id = state.resolve(kind, wanted).map_err(error::resolve)?;
        file.name =
            (state.file(kind, &file.id)).map_or_else(String::new, |spec| spec.name().to_owned());
        if file.target.is_empty() {
            file.target.clone_from(&file.name);
        }
        if let Some(other) = taken.insert(file_path(kind, file), file.name.clone()) {
            return Err(Status::invalid_argument(format!(
                "{} references '{other}' and '{}' have a conflicting target: '{}'",
                kind.word(),
                file.name,
                file.target
            )));
        }
    }
    // A service that an earlier version accepted can still be scaled.
    let old = state.service_by_name(spec.name());
    let old = old.and_then(|old| old.spec.as_ref());
    if old.is_some_and(|old| old.task == spec.task && old.annotations == spec.annotations) {
        return Ok(());
    }
    check_sizes(spec, |kind, id| state.file(kind, id)).map_err(Status::invalid_argument)
}

/// Refuses new data for a secret or config with which a service would exceed a task's budgets.
pub(super) fn check_new_data(
    state: &State,
    kind: ObjectKind,
    id: &str,
    new: &FileSpec,
) -> Result<(), Status> {
    let lookup = |of: ObjectKind, file: &str| match of == kind && file == id {
        true => Some(new),
        false => state.file(of, file),
    };
    let specs = state.services().filter_map(|service| service.spec.as_ref());
    for spec in specs.filter(|spec| uses(Some(spec), kind, id)) {
        check_sizes(spec, lookup).map_err(|reason| {
            Status::invalid_argument(format!("service {}: {reason}", spec.name()))
        })?;
    }
    Ok(())
}

/// Checks the size of the files that a task of the service would get.
pub(super) fn check_sizes<'a>(
    spec: &ServiceSpec,
    lookup: impl Fn(ObjectKind, &str) -> Option<&'a FileSpec>,
) -> Result<(), String> {
    let container = spec.task.as_ref().and_then(|task| task.container.clone());
    let mut container = container.unwrap_or_default();
    let sample = Sample::of(&spec.annotations.clone().unwrap_or_default());
    template::expand(&mut container, sample.placeholders())?;
    Contents::new(&container, sample.placeholders(), lookup).check_sizes()
}
