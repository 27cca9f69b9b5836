//! The step that binds and mounts a task's volumes.
//!
//! It may wait without limit for a manager, a move, a plugin or a file system. It therefore holds no
//! lock that other tasks need, and may be cancelled at any point.

use std::path::Path;

use swarm_engine::ContainerError;
use swarm_engine::tasks::spec::container_spec;
use swarm_engine::tasks::volumes::{make_source, redirect_docker_volumes};
use swarm_proto::blocker::Blocker;
use swarm_proto::docker_paths::is_socket;
use swarm_proto::image_volumes::{PATHS_MAX, unmounted};
use swarm_proto::v1::{
    BindVolumeResponse, KeptVolumes, Mount, MountFacts, MountType, Reason, Task, Volume,
};
use swarm_runtime::Fill;
use swarm_runtime::seed::Place;

use super::{Deps, invalid, runtime_failure, seed};
use crate::tasks::binding::{Binding, is_new_for};
use crate::tasks::image_volumes::{self, Declared, Seed};
use crate::tasks::machine::StepFailure;
use crate::tasks::mount_facts::{self, Source};
use crate::tasks::restart;
use crate::tasks::waiting::Waiting;
use crate::tasks::warnings::options_differ;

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
    /// The volumes for the `VOLUME`s of the image.
    pub image_volumes: Vec<Mount>,
    pub seeds: Vec<Seed>,
    /// As in [`Task`].
    pub kept_hostname: String,
}

/// The preparation of one task's mounts.
struct Mounting<'a> {
    deps: &'a Deps,
    task: &'a Task,
    waiting: &'a Waiting,
    start: Start,
    /// The `VOLUME` paths of the image.
    declared: &'a [String],
    mounted: Mounted,
    /// As the managers have last given them.
    kept: KeptVolumes,
    predecessor_id: String,
    /// The mounts whose volumes the task gets new.
    created: Vec<Mount>,
    /// The names of the volumes that some task has created since this task's spec became current.
    recent: Vec<String>,
}

/// Prepares the mounts of the task's spec, and a volume for each `VOLUME` without one.
pub(super) async fn mount_all(
    deps: &Deps,
    task: &Task,
    waiting: &Waiting,
) -> Result<Mounted, StepFailure> {
    let spec = container_spec(task).map_err(invalid)?;
    let failed = |error| runtime_failure("create-failed", &error);
    let declared = deps.runtime.image_volumes(&spec.image).await;
    let declared = declared.map_err(failed)?;
    let paths = unmounted(&declared, &spec.mounts);
    if paths.len() > PATHS_MAX {
        return Err(invalid(format!(
            "the image has {} VOLUME paths without a mount: at most {PATHS_MAX} are allowed",
            paths.len()
        )));
    }
    if task.recorded_mounts().next().is_some() {
        check_sources(deps, &spec.mounts, waiting).await?;
    }
    let mut mounting = Mounting::new(deps, task, waiting, Start::First, &declared);
    mounting.add_all(&spec.mounts, false).await?;

    let mut open = Vec::new();
    for path in paths {
        let has_files = mounting.kept.may_create
            && deps
                .runtime
                .image_has_files(&spec.image, &path)
                .await
                .map_err(failed)?;
        open.push(Declared { path, has_files });
    }
    let implicit = image_volumes::mounts(task, &open, &mounting.kept);
    mounting.add_all(&implicit, true).await?;

    let (kept, predecessor) = (&mounting.kept, &mounting.predecessor_id);
    let earlier = seed::earlier(
        &*deps.volumes,
        kept,
        predecessor,
        &declared,
        &mounting.created,
    );
    let all = [&spec.mounts[..], &implicit].concat();
    let (seeds, warnings) = seed::plan(
        deps,
        task,
        &earlier,
        &all,
        &mounting.created,
        &mounting.recent,
    )
    .await?;
    let mut mounted = mounting.mounted;
    // The image's files would count as the volume's data.
    let is_seeded = |fill: &Fill| {
        let mut all = seeds.iter();
        all.any(|it| it.to == fill.name && Path::new(&it.to_path) == Path::new(&fill.sub_path))
    };
    mounted.filled.retain(|it| !is_seeded(it));
    mounted.warnings.extend(warnings);
    (mounted.image_volumes, mounted.seeds) = (implicit, seeds);
    Ok(mounted)
}

/// Prepares the mounts for a restart without a manager. `image_volumes` are those of the first start.
pub(super) async fn mount_again(
    deps: &Deps,
    task: &Task,
    image_volumes: &[Mount],
    waiting: &Waiting,
) -> Result<Mounted, StepFailure> {
    let spec = container_spec(task).map_err(invalid)?;
    let mut mounting = Mounting::new(deps, task, waiting, Start::Again, &[]);
    mounting.add_all(&spec.mounts, false).await?;
    mounting.add_all(image_volumes, true).await?;
    Ok(mounting.mounted)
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

impl<'a> Mounting<'a> {
    fn new(
        deps: &'a Deps,
        task: &'a Task,
        waiting: &'a Waiting,
        start: Start,
        declared: &'a [String],
    ) -> Self {
        Self {
            deps,
            task,
            waiting,
            start,
            declared,
            mounted: Mounted::default(),
            kept: KeptVolumes::default(),
            predecessor_id: String::new(),
            created: Vec::new(),
            recent: Vec::new(),
        }
    }

    /// `of_image` says whether the mounts are for the `VOLUME`s of the image.
    async fn add_all(&mut self, mounts: &[Mount], of_image: bool) -> Result<(), StepFailure> {
        for mount in mounts {
            let prepared = match mount.r#type() {
                MountType::Volume => Box::pin(self.volume(mount, of_image)).await,
                _ => Box::pin(self.path(mount)).await,
            };
            self.mounted
                .mounts
                .push(prepared.map_err(|error| StepFailure {
                    code: "volume-unavailable",
                    cause: error.cause,
                    text: error.message,
                })?);
        }
        Ok(())
    }

    /// Mounts a volume on the node, and returns the bind mount of its directory.
    async fn volume(&mut self, mount: &Mount, of_image: bool) -> Result<Mount, ContainerError> {
        let (volume, consent) = self.find_volume(mount, of_image).await?;
        if consent.is_recent && is_new_for(self.task, &volume, true) {
            self.recent.push(volume.name.clone());
        }
        self.take(&volume.name, consent);
        if let Some(warning) = options_differ(mount, &volume) {
            self.warn(&volume.name, warning);
        }
        if is_new_for(self.task, &volume, false) {
            self.created.push(mount.clone());
        }
        let what = format!("volume {} to be mounted", volume.name);
        let acquiring = self.deps.volumes.acquire(self.task, &volume);
        let path = self.waiting.on(what, acquiring).await?;
        let mut mount = mount.clone();
        mount.source = path.to_string_lossy().into_owned();
        mount.set_type(MountType::Bind);
        if !mount.no_copy {
            let fill = Fill::new(&mount, &volume.name, path);
            self.mounted.filled.push(fill);
        }
        Ok(mount)
    }

    /// Returns the mount's volume, and the managers' response.
    async fn find_volume(
        &self,
        mount: &Mount,
        of_image: bool,
    ) -> Result<(Volume, BindVolumeResponse), ContainerError> {
        let volumes = &*self.deps.volumes;
        if !mount.source.is_empty() {
            if self.start == Start::Again {
                let volume = volumes.find(&mount.source);
                let volume = volume.filter(|volume| restart::is_safe(mount, volume));
                let refusal = || format!("volume {} is shared, moving or missing", mount.source);
                return Ok((volume.ok_or_else(refusal)?, Default::default()));
            }
            if let Some(binding) = self.binding(mount, of_image) {
                return binding.run().await;
            }
        }
        let what = format!("the volume at {} to be created", mount.target);
        let ensuring = volumes.ensure(self.task, mount);
        Ok((self.waiting.on(what, ensuring).await?, Default::default()))
    }

    /// Prepares a bind or tmpfs mount.
    async fn path(&mut self, specified: &Mount) -> Result<Mount, ContainerError> {
        let mut mount = specified.clone();
        redirect_docker_volumes(&mut mount, &self.deps.data_dir);
        // Keep an explicit propagation mode, so that existing services still start.
        if mount.bind_propagation.is_empty() {
            mount.follow_data_dir(&self.deps.data_dir)?;
        }
        let what = format!("the mount source {} to be created", mount.source);
        self.waiting.on(what, make_source(&mount)).await?;
        if self.start == Start::Again {
            if mount.is_written() && (mount.shared || Source::of(&mount).await == Source::Shared) {
                return Err(format!("{} is shared with other nodes", mount.source).into());
            }
        } else if self.task.binds_directories
            && mount.may_be_local_directory()
            && let source @ Source::Directory { is_empty } = Source::of(&mount).await
            && self.holds_slot(specified, source)
            // The managers know the directory by the path in the spec.
            && let Some(binding) = self.binding(specified, false)
        {
            let consent = binding.directory(is_empty).await?;
            self.take(&specified.source, consent);
        }
        if mount.r#type() == MountType::Bind && mount.is_written() {
            self.make_declared_below(&mount).await;
        }
        Ok(mount)
    }

    /// Creates the directories of the image's `VOLUME`s that a bind mount hides. Docker would.
    async fn make_declared_below(&self, mount: &Mount) {
        for path in unmounted(self.declared, &[]) {
            let Ok(below) = Path::new(&path).strip_prefix(&mount.target) else {
                continue;
            };
            let place = Place {
                volume: mount.source.clone().into(),
                path: below.to_owned(),
            };
            let made = tokio::task::spawn_blocking(move || place.create());
            let what = format!("the directory {path} to be created");
            if let Ok(Err(error)) = self.waiting.on(what, made).await {
                tracing::info!(path, %error, "cannot create a VOLUME's directory in a bind mount");
            }
        }
    }

    fn holds_slot(&self, mount: &Mount, source: Source) -> bool {
        let mut facts = MountFacts::default();
        mount_facts::record(&mut facts, mount, Some(source), self.declared);
        // Without `keeps_data`, a manager below `Gate::DataRule` binds only a directory over a `VOLUME`.
        let is_allowed = self.task.keeps_data || facts.over_volume.contains(&mount.target);
        is_allowed && mount.is_data_directory(Some(&facts))
    }

    /// Returns `None` if the node cannot have volumes.
    fn binding<'b>(&'b self, mount: &'b Mount, is_kept: bool) -> Option<Binding<'b>> {
        Some(Binding {
            link: self.deps.volume_link.as_deref()?,
            volumes: &*self.deps.volumes,
            waiting: self.waiting,
            task: self.task,
            mount,
            is_kept,
        })
    }

    fn take(&mut self, volume: &str, consent: BindVolumeResponse) {
        if !consent.kept_hostname.is_empty() {
            self.mounted.kept_hostname = consent.kept_hostname;
        }
        if let Some(kept) = consent.kept {
            self.kept = kept;
        }
        if !consent.predecessor_id.is_empty() {
            self.predecessor_id = consent.predecessor_id;
        }
        if let Some(warning) = consent.warning {
            self.warn(volume, warning);
        }
    }

    /// Adds a warning, unless the volume has one of that kind already.
    fn warn(&mut self, volume: &str, mut warning: Reason) {
        warning.object = Blocker::Volume(volume).to_string();
        let is_same = |known: &Reason| known.code == warning.code && known.object == warning.object;
        if !self.mounted.warnings.iter().any(is_same) {
            self.mounted.warnings.push(warning);
        }
    }
}
