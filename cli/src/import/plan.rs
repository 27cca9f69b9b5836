//! Plans the import of a group from a snapshot. Pure.

mod anonymous;
mod images;
mod objects;
mod placement;
mod services;
#[cfg(test)]
mod tests;
mod volumes;

use super::batch::Batch;
use super::options::Import;
use super::selection::Group;
use super::snapshot::Snapshot;
use super::source::{Phase, Source};

pub fn batch(snapshot: &Snapshot, group: &Group, flags: &Import) -> Batch {
    let mut batch = Batch {
        title: group.title(),
        arguments: group.arguments(),
        ..Batch::default()
    };
    for source in group.sources(snapshot) {
        if is_due(snapshot, source, flags, &mut batch) {
            services::add(snapshot, source, &mut batch);
        }
    }
    // An imported stack is left as it is, even if objects have been removed from it since.
    if !batch.services.is_empty() || group.services.is_empty() {
        objects::add(snapshot, group, &mut batch);
        images::add(snapshot, &mut batch);
    }
    volumes::add(snapshot, group, flags, &mut batch);
    anonymous::add(snapshot, flags, &mut batch);
    placement::add(snapshot, &mut batch);
    batch
}

/// Whether the service is to be imported. If not, records why.
fn is_due(snapshot: &Snapshot, source: &Source, flags: &Import, batch: &mut Batch) -> bool {
    let name = source.name();
    let is_named = flags.service.iter().any(|named| named == name);
    match (source.phase, snapshot.has(source)) {
        (Phase::Active, true) => batch.refuse(format!(
            "service {name} exists here, and also runs in Docker: if it was deployed there again after its import, stop it with `docker service rollback {name}`; otherwise remove or rename one of the two"
        )),
        (_, true) => batch.skip("service", name),
        (Phase::Active, false) if source.is_job() => batch.refuse(format!(
            "job {name} is running in Docker: wait until it has finished, or remove it"
        )),
        (Phase::Active, false) if source.is_half_updated => batch.refuse(format!(
            "service {name} has an unfinished update in Docker, and neither the import nor the way back would keep the version that still runs: complete the update, or run `docker service rollback {name}`"
        )),
        (Phase::Finished, false) if !is_named => {
            batch.warn(format!(
                "service {name} has finished, and is not started here, but its volumes come; `swarm import --service {name}` imports it and runs it again"
            ));
        }
        (Phase::Stopped, false) if !is_named && stays_removed(snapshot, source, flags) => {
            batch.warn(format!(
                "service {name} has been removed here since its import; `swarm import --service {name}` imports it again"
            ));
        }
        (_, false) => return true,
    }
    false
}

/// Whether a stopped service is missing here because the user removed it, and not because its import
/// was cut short. It might otherwise start on a volume that its successor uses. Only a stack that is
/// named, and has no services left here, is imported again.
fn stays_removed(snapshot: &Snapshot, source: &Source, flags: &Import) -> bool {
    let (Some(stack), Some(before)) = (source.stack(), source.stopped_after) else {
        return false;
    };
    let here = &snapshot.here;
    here.deployments.get(stack).is_some_and(|it| *it > before)
        && (flags.takes_all() || here.services_of(stack).next().is_some())
}
