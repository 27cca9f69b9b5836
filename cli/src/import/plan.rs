//! Plans the import of a group from a snapshot. Pure.

mod images;
mod objects;
mod services;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeSet;

use super::batch::Batch;
use super::mounts;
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
        volumes::add(snapshot, group, flags, &mut batch);
    }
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
                "service {name} has finished, and stays in Docker; `swarm import --service {name}` imports it and runs it again"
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

/// Lists what stays in Docker whichever services move.
pub fn left_behind(snapshot: &Snapshot, flags: &Import) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let uses = (snapshot.services.iter()).flat_map(|source| mounts::uses(snapshot, source));
    let used: BTreeSet<_> = uses.map(|one| (&one.host.docker.id, one.name)).collect();
    for host in &snapshot.hosts {
        let node = host.docker.hostname();
        lines.extend(host.unavailable.clone());
        for container in host.containers.iter().filter(|it| it.service().is_none()) {
            let name = container.name();
            lines.insert(format!(
                "standalone container {name} on {node}: create it again with `swarm run`"
            ));
        }
        let unused = host
            .volumes
            .iter()
            .map(|volume| &volume.name)
            .filter(|&name| {
                !used.contains(&(&host.docker.id, name.clone()))
                    && flags.volume.iter().all(|(named, _)| named != name)
            });
        let (anonymous, named): (Vec<_>, Vec<_>) = unused.partition(|it| mounts::is_anonymous(it));
        lines.extend(named.iter().map(|name| {
            let mut ours = snapshot.here.volumes.iter();
            match ours.any(|it| it.name() == *name && it.node_id == host.node.id) {
                true => format!("volume {name} on {node}: a volume of that name is already here"),
                false => format!("volume {name} on {node}: no service uses this copy; to copy it, add --volume {name}@{node}"),
            }
        }));
        let count = anonymous.len();
        lines.extend((count > 0).then(|| {
            format!("anonymous volumes on {node} ({count}): to copy one, name it with --volume")
        }));
    }
    for network in &snapshot.networks {
        let name = network["Name"].as_str().unwrap_or_default();
        if network["Ingress"] == true {
            lines.insert(format!(
                "network {name}: this cluster has its own ingress network"
            ));
        } else if network["Scope"] == "local" && !objects::BUILT_IN.contains(&name) {
            lines.insert(format!(
                "network {name}: it is local to its node; create it again with `swarm network create`"
            ));
        }
    }
    lines
}
