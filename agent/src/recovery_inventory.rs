//! Collects this node's tasks, networks, secrets and configs for `swarm recover --from-agents`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::sys::statvfs::FsFlags;
use swarm_proto::defaults::{MESSAGE_MAX, STACK_LABEL};
use swarm_proto::names::file_path;
use swarm_proto::v1::{
    Annotations, Config, FileSpec, HeldNetwork, Holdings, ObjectKind, Secret, Task,
};
use swarm_runtime::{Container, ContainerState};
use swarm_sys::owner::Owner;

use crate::assignments::state::AssignmentState;
use crate::tasks::status_cache::StatusCache;

/// Collects the assignments, the latest statuses, and running containers' secrets and configs.
pub(crate) fn collect(
    held: &AssignmentState,
    status_cache: &StatusCache,
    containers: &[Container],
) -> Holdings {
    let tasks = held.tasks.iter().map(|(id, task)| Task {
        status: status_cache.status(id).or_else(|| task.status.clone()),
        ..Task::clone(task)
    });
    let networks = held.networks.values().map(|view| HeldNetwork {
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
        if let (Owner::Task(id), ContainerState::Running { pid }) =
            (&container.owner, &container.state)
            && let Some(task) = held.tasks.get(id)
        {
            add_files(&mut holdings, task, *pid, &mut found);
        }
    }
    holdings
}

/// Adds the task's secrets and configs to `holdings`, skipping IDs that are already in `found`. A
/// secret or config whose name starts with the service's stack name is labelled as part of that
/// stack.
fn add_files(holdings: &mut Holdings, task: &Task, pid: i32, found: &mut BTreeSet<String>) {
    let Some(container) = task.container() else {
        return;
    };
    let secrets = container
        .secrets
        .iter()
        .map(|file| (ObjectKind::Secret, file));
    for (kind, file) in secrets.chain(
        container
            .configs
            .iter()
            .map(|file| (ObjectKind::Config, file)),
    ) {
        let data = match read(pid, &file_path(kind, file)) {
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

/// Reads a secret or config from inside a container. Symlinks cannot escape the container's root,
/// and only a read-only tmpfs is accepted, so files that the container wrote are never read.
fn read(pid: i32, path: &str) -> io::Result<Vec<u8>> {
    let root = File::open(format!("/proc/{pid}/root"))?;
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    // Open with `O_PATH` first: the path could be a device, which must not be opened for reading.
    let place = File::from(openat2(&root, path, how)?);
    let mount = fstatfs(&place)?;
    if !place.metadata()?.is_file()
        || mount.filesystem_type() != TMPFS_MAGIC
        || !mount.flags().contains(FsFlags::ST_RDONLY)
    {
        return Err(io::Error::other(
            "the path is not a regular file on a read-only tmpfs",
        ));
    }
    let mut data = Vec::new();
    File::open(format!("/proc/self/fd/{}", place.as_raw_fd()))?
        .take(MESSAGE_MAX as u64)
        .read_to_end(&mut data)?;
    Ok(data)
}
