//! The step that binds and mounts a task's volumes.
//!
//! It may wait without limit for a manager, a move, a plugin or a file system. It therefore holds no
//! lock that other tasks need, and may be cancelled at any point.

use std::path::Path;

use swarm_engine::ContainerError;
use swarm_engine::tasks::spec::{container_spec, image_volume_mount};
use swarm_engine::tasks::volumes::{make_source, redirect_docker_volumes};
use swarm_proto::docker_paths::is_socket;
use swarm_proto::image_volumes;
use swarm_proto::v1::{BindVolumeResponse, Mount, MountType, Reason, Task, Volume};
use swarm_runtime::Fill;

use super::{Deps, invalid, runtime_failure};
use crate::tasks::binding::Binding;
use crate::tasks::machine::StepFailure;
use crate::tasks::mount_facts::Source;
use crate::tasks::restart;
use crate::tasks::waiting::Waiting;
use crate::tasks::warnings::options_differ;

/// Maximum number of anonymous volumes that a task gets for its image.
const IMAGE_VOLUMES_MAX: usize = 256;

/// Which start of a container is being prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    First,
    /// A restart, which must not need a manager.
    Again,
}

/// A task's mounts, ready for the runtime.
#[derive(Clone, Debug, Default)]
pub(super) struct Mounted {
    /// All mounts, with volumes turned into bind mounts.
    pub mounts: Vec<Mount>,
    pub filled: Vec<Fill>,
    pub warnings: Vec<Reason>,
    /// The `VOLUME` paths of the image that got anonymous volumes.
    pub image_volumes: Vec<String>,
    /// As in [`Task`].
    pub kept_hostname: String,
}

/// Prepares the mounts of the task's spec, and an anonymous volume for each `VOLUME` without one.
pub(super) async fn mount_all(
    deps: &Deps,
    task: &Task,
    waiting: &Waiting,
    start: Start,
) -> Result<Mounted, StepFailure> {
    let spec = container_spec(task).map_err(invalid)?;
    let declared = deps.runtime.image_volumes(&spec.image).await;
    let declared = declared.map_err(|error| runtime_failure("create-failed", &error))?;
    let paths = image_volumes::unmounted(&declared, &spec.mounts);
    if paths.len() > IMAGE_VOLUMES_MAX {
        return Err(invalid(format!(
            "the image has {} VOLUME paths without a mount: at most {IMAGE_VOLUMES_MAX} are allowed",
            paths.len()
        )));
    }
    if task.recorded_mounts().next().is_some() {
        check_sources(deps, &spec.mounts, waiting).await?;
    }
    let mut mounts = spec.mounts.clone();
    mounts.extend(paths.iter().map(|path| image_volume_mount(path)));
    let mut mounted = Mounted {
        image_volumes: paths,
        ..Mounted::default()
    };
    for mount in mounts {
        let added = mounted
            .add(deps, task, mount, &declared, waiting, start)
            .await;
        added.map_err(|error| StepFailure {
            code: "volume-unavailable",
            cause: error.cause,
            text: error.message,
        })?;
    }
    Ok(mounted)
}

/// Fails for a missing bind source, before the slot is bound to a node where it cannot start. The runtime
/// checks the sources that the node itself provides.
async fn check_sources(
    deps: &Deps,
    mounts: &[Mount],
    waiting: &Waiting,
) -> Result<(), StepFailure> {
    for mount in mounts
        .iter()
        .filter(|it| it.r#type() == MountType::Bind && !it.create_source)
    {
        let mut mount = mount.clone();
        redirect_docker_volumes(&mut mount, &deps.data_dir);
        let source = &mount.source;
        if is_socket(source) || Path::new(source).starts_with(deps.data_dir.join("volumes")) {
            continue;
        }
        let found = waiting.on(
            format!("the mount source {source}"),
            tokio::fs::try_exists(source),
        );
        if let Ok(false) = found.await {
            let text = format!("bind source path does not exist: {source}");
            return Err(StepFailure::new("create-failed", text));
        }
    }
    Ok(())
}

impl Mounted {
    async fn add(
        &mut self,
        deps: &Deps,
        task: &Task,
        mut mount: Mount,
        declared: &[String],
        waiting: &Waiting,
        start: Start,
    ) -> Result<(), ContainerError> {
        if mount.r#type() == MountType::Volume {
            let (volume, consent) = volume_for(deps, task, &mount, waiting, start).await?;
            self.take(&volume.name, consent);
            if let Some(warning) = options_differ(&mount, &volume) {
                self.warn(&volume.name, warning);
            }
            let what = format!("volume {} to be mounted", volume.name);
            let path = (waiting.on(what, deps.volumes.acquire(task, &volume))).await?;
            mount.source = path.to_string_lossy().into_owned();
            mount.set_type(MountType::Bind);
            if !mount.no_copy {
                self.filled.push(Fill::new(&mount, &volume.name, path));
            }
        } else {
            // The managers know the directory by the path in the spec.
            let specified = mount.clone();
            redirect_docker_volumes(&mut mount, &deps.data_dir);
            // Keep an explicit propagation mode, so that existing services still start.
            if mount.bind_propagation.is_empty() {
                mount.follow_data_dir(&deps.data_dir)?;
            }
            let what = format!("the mount source {} to be created", mount.source);
            waiting.on(what, make_source(&mount)).await?;
            if start == Start::Again {
                if mount.is_written()
                    && (mount.shared || Source::of(&mount).await == Source::Shared)
                {
                    return Err(format!("{} is shared with other nodes", mount.source).into());
                }
            } else if task.binds_directories
                && mount.may_be_local_directory()
                && mount.covers_any(declared)
                && let Some(link) = deps.volume_link.as_deref()
                && let Source::Directory { is_empty } = Source::of(&mount).await
            {
                let binding = Binding {
                    link,
                    volumes: &*deps.volumes,
                    waiting,
                    task,
                    mount: &specified,
                };
                self.take(&specified.source, binding.directory(is_empty).await?);
            }
        }
        self.mounts.push(mount);
        Ok(())
    }

    fn take(&mut self, volume: &str, consent: BindVolumeResponse) {
        if !consent.kept_hostname.is_empty() {
            self.kept_hostname = consent.kept_hostname;
        }
        if let Some(warning) = consent.warning {
            self.warn(volume, warning);
        }
    }

    /// Adds a warning, unless the volume has one of that kind already.
    fn warn(&mut self, volume: &str, mut warning: Reason) {
        warning.object = format!("volume {volume}");
        let is_same = |known: &Reason| known.code == warning.code && known.object == warning.object;
        if !self.warnings.iter().any(is_same) {
            self.warnings.push(warning);
        }
    }
}

/// Returns the mount's volume, and the managers' response.
async fn volume_for(
    deps: &Deps,
    task: &Task,
    mount: &Mount,
    waiting: &Waiting,
    start: Start,
) -> Result<(Volume, BindVolumeResponse), ContainerError> {
    let volumes = &*deps.volumes;
    if start == Start::Again && !mount.source.is_empty() {
        let volume = volumes
            .find(&mount.source)
            .filter(|volume| restart::is_safe(mount, volume));
        let refusal = || format!("volume {} is shared, moving or missing", mount.source);
        return Ok((volume.ok_or_else(refusal)?, Default::default()));
    }
    if let Some(link) = (deps.volume_link.as_deref()).filter(|_| !mount.source.is_empty()) {
        let binding = Binding {
            link,
            volumes,
            waiting,
            task,
            mount,
        };
        return binding.run().await;
    }
    let what = format!("the volume at {} to be created", mount.target);
    Ok((
        waiting.on(what, volumes.ensure(task, mount)).await?,
        Default::default(),
    ))
}
