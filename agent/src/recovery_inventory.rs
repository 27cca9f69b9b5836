//! Collects this node's tasks, networks, secrets and configs for `swarm recover --from-agents`.

use std::collections::BTreeSet;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::network::RELAY_TABLE;
use swarm_proto::v1::{
    Annotations, Config, FileSpec, HeldNetwork, Holdings, ObjectKind, Secret, Task,
};
use swarm_runtime::{Container, ContainerState, Runtime};
use swarm_sys::owner::Owner;

use crate::assignments::state::AssignmentState;
use crate::tasks::status_cache::StatusCache;

/// Collects the assignments, the latest statuses, and running containers' secrets and configs.
pub(crate) fn collect(
    held: &AssignmentState,
    status_cache: &StatusCache,
    containers: &[Container],
    runtime: &dyn Runtime,
) -> Holdings {
    let tasks = held.tasks.iter().map(|(id, task)| Task {
        status: status_cache.status(id).or_else(|| task.status.clone()),
        ..Task::clone(task)
    });
    let views = held.networks.values();
    let networks = views.filter(|view| view.network.id != RELAY_TABLE);
    let networks = networks.map(|view| HeldNetwork {
        network: Some(view.network.clone()),
        endpoints: view.endpoints.values().map(|row| (**row).clone()).collect(),
        services: view.services.values().map(|row| (**row).clone()).collect(),
    });
    let mut holdings = Holdings {
        revision: held.revision,
        tasks: tasks.collect(),
        networks: networks.collect(),
        ..Holdings::default()
    };
    let mut found = BTreeSet::new();
    for container in containers {
        if let (Owner::Task(id), ContainerState::Running { .. }) =
            (&container.owner, &container.state)
            && let Some(task) = held.tasks.get(id)
        {
            add_files(&mut holdings, task, runtime, &mut found);
        }
    }
    holdings
}

/// Adds the task's secrets and configs to `holdings`, skipping IDs that are already in `found`. A
/// secret or config whose name starts with the service's stack name is labelled as part of that
/// stack.
fn add_files(
    holdings: &mut Holdings,
    task: &Task,
    runtime: &dyn Runtime,
    found: &mut BTreeSet<String>,
) {
    let Some(container) = task.container() else {
        return;
    };
    let secrets = container
        .secrets
        .iter()
        .map(|file| (ObjectKind::Secret, file));
    let configs = container
        .configs
        .iter()
        .map(|file| (ObjectKind::Config, file));
    let owner = Owner::Task(task.id.as_str().into());
    for (number, (kind, file)) in secrets.chain(configs).enumerate() {
        let data = match runtime.file_data(&owner, number) {
            Ok(data) if found.insert(file.id.clone()) => data.into(),
            Ok(_) => continue,
            Err(error) => {
                tracing::warn!(task = task.id, file = file.name, %error, "cannot read a secret or config from the task's container for cluster recovery");
                continue;
            }
        };
        let of_service = task
            .service_annotations
            .iter()
            .flat_map(|named| named.labels.clone());
        let labels = of_service
            .filter(|(key, stack)| {
                key == STACK_LABEL && file.name.starts_with(&format!("{stack}_"))
            })
            .collect();
        let annotations = Some(Annotations {
            name: file.name.clone(),
            labels,
        });
        let (id, meta, spec) = (
            file.id.clone(),
            task.meta,
            Some(FileSpec {
                annotations,
                data,
                ..FileSpec::default()
            }),
        );
        match kind {
            ObjectKind::Secret => holdings.secrets.push(Secret { id, meta, spec }),
            _ => holdings.configs.push(Config { id, meta, spec }),
        }
    }
}
