//! Collects this node's tasks, networks, secrets, configs and images for `swarm recover --from-agents`.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_engine::copies::{VolumeCopies, records};
use swarm_image::{BlobError, BlobSource, BlobStream};
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::network::RELAY_TABLE;
use swarm_proto::v1::{
    Annotations, ClusterImage, Config, FileSpec, HeldNetwork, Holdings, ObjectKind, Secret, Task,
    TaskStatus, VolumeCopy,
};
use swarm_runtime::{Container, ContainerState, Runtime};
use swarm_sys::owner::Owner;

use crate::assignments::state::AssignmentState;
use crate::session::reporter::Reporter;
use crate::tasks::status_cache::StatusCache;
use crate::timing::RECEIPT_TIMEOUT;
use crate::volumes::Transfer;

/// Collects the assignments, the latest statuses, and running containers' secrets and configs.
pub(crate) fn collect(
    held: &AssignmentState,
    status_cache: &StatusCache,
    reporter: &Reporter,
    containers: &[Container],
    runtime: &dyn Runtime,
) -> Holdings {
    let tasks = held.tasks.iter().map(|(id, task)| {
        let status = status_cache.status(id).map(|status| TaskStatus {
            mounts: reporter.mount_facts(id),
            ..status
        });
        let mut task = Task {
            status: status.or_else(|| task.status.clone()),
            ..Task::clone(task)
        };
        if let Some(spec) = &mut task.spec {
            spec.map_logins(|login| (!login.is_hidden()).then_some(login));
        }
        task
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

/// Returns the copies that may be the data of a slot.
pub(crate) fn volumes(mut copies: Vec<VolumeCopy>) -> Vec<VolumeCopy> {
    copies.retain(|copy| copy.superseded || copy.claim.iter().any(|it| !it.slots.is_empty()));
    copies
}

/// Describes the complete copies that unfinished moves have staged, as they will be kept.
pub(crate) async fn received(
    copies: &dyn VolumeCopies,
    transfer: &dyn Transfer,
) -> Vec<VolumeCopy> {
    let mut complete = Vec::new();
    for staged in copies.staged() {
        let receipt = tokio::time::timeout(RECEIPT_TIMEOUT, transfer.receipt(&staged)).await;
        // An unreadable receipt makes the slot wait too, which loses nothing.
        if matches!(receipt, Ok(Ok(Some(_)) | Err(_))) {
            let identity = staged.volume.identity.clone();
            let kept = records::unclaimed(&staged.volume, identity, |_| true);
            complete.push(kept.to_copy(false, None));
        }
    }
    complete
}

/// Describes the content of the pushed images of the node's tasks, as far as it has all of it.
pub(crate) async fn images(held: &AssignmentState, runtime: &dyn Runtime) -> Vec<ClusterImage> {
    let Some(store) = runtime.shared_images() else {
        return Vec::new();
    };
    let mut references = BTreeSet::new();
    for spec in held.tasks.values().flat_map(|task| task.spec.as_deref()) {
        let own = spec.container.iter().filter(|it| it.image_in_cluster);
        references.extend(own.map(|it| &it.image));
        let hooks = spec.pre_start.iter().filter(|it| it.image_in_cluster);
        references.extend(hooks.map(|it| &it.image));
    }
    let (_hold, mut images) = (store.hold().await, Vec::new());
    for image in references {
        let digest = image.rsplit('@').next().unwrap_or_default();
        // Without the manifest, `receive` would only wait for its retries.
        let manifest = store.read_blob(image, digest, 0, false).await;
        if !manifest.is_ok_and(|found| found.is_some()) {
            continue;
        }
        match store.receive(image, Arc::new(NoPeers), None).await {
            Ok(found) => images.push(ClusterImage {
                digest: digest.to_owned(),
                platform: Some(found.platform),
                volumes: found.volumes,
                blobs: found.blobs,
                size_bytes: found.size,
                ..ClusterImage::default()
            }),
            Err(error) => {
                tracing::warn!(image, %error, "cannot read an image for cluster recovery")
            }
        }
    }
    images
}

/// A source without blobs: no manager relays any during a recovery.
struct NoPeers;

#[async_trait::async_trait]
impl BlobSource for NoPeers {
    async fn open(&self, _: &str, digest: &str, _: u64) -> Result<BlobStream, BlobError> {
        Err(BlobError::Missing(digest.to_owned()))
    }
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
