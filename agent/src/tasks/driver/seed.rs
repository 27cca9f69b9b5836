//! The steps that let a task's new volumes start from the files of its slot's earlier ones.

use std::io;

use swarm_engine::tasks::spec::anonymous_name;
use swarm_engine::tasks::view::TaskView;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_proto::blocker::Blocker;
use swarm_proto::image_volumes;
use swarm_proto::v1::{KeptVolume, KeptVolumes, Mount, Reason, Task, VolumeTakeover};
use swarm_proto::volume_record::EMPTY_COPY;
use swarm_runtime::seed::{Place, Target, copy_into, fits_into};

use super::Deps;
use crate::tasks::binding::Binding;
use crate::tasks::image_volumes::{Earlier, Seed, seeds};
use crate::tasks::machine::StepFailure;
use crate::tasks::waiting::Waiting;
use crate::timing::TAKEOVER_TIMEOUT;

/// Returns the volumes on this node in which the slot has had its `VOLUME`s so far. One that a renamed
/// service has left counts only if one of the `new` mounts covers it.
pub(super) fn earlier(
    volumes: &dyn TaskVolumes,
    kept: &KeptVolumes,
    predecessor_id: &str,
    declared: &[String],
    new: &[Mount],
) -> Vec<Earlier> {
    let paths = image_volumes::unmounted(declared, &[]);
    let earlier = |volume: &KeptVolume| Earlier {
        name: volume.name.clone(),
        path: volume.path.clone(),
    };
    let mut all = Vec::from_iter(kept.own.iter().map(earlier));
    for path in paths {
        if image_volumes::cover(path.as_ref(), new).is_some() {
            let vacant = kept.vacant.iter().find(|it| it.path == path);
            all.extend(vacant.map(earlier));
        }
        let name = anonymous_name(predecessor_id, &path);
        all.push(earlier(&KeptVolume { name, path }));
    }
    all.retain(|it| volumes.find(&it.name).is_some());
    all
}

/// Returns the copies that the task needs, and a warning for each volume that it hides without
/// getting its files. `new` are the mounts whose volumes are new, and `recent` names those that another
/// service may have got in the same deployment.
pub(super) async fn plan(
    deps: &Deps,
    task: &Task,
    earlier: &[Earlier],
    mounts: &[Mount],
    new: &[Mount],
    recent: &[String],
) -> Result<(Vec<Seed>, Vec<Reason>), StepFailure> {
    let (mut planned, mut warnings) = (Vec::new(), Vec::new());
    for earlier in earlier {
        for mut seed in seeds(earlier, mounts, |it| new.contains(it)) {
            seed.joins = recent.contains(&seed.to);
            // This also keeps an anonymous volume whose task leaves the history meanwhile.
            let (from, to) = places(deps, task, &seed).await?;
            let target = target(&seed);
            let is_hidden = blocking(&seed, move || {
                Ok(!fits_into(&from, &to, target)? && from.has_data()?)
            });
            if is_hidden.await? {
                warnings.push(hidden(&seed));
            } else {
                planned.push(seed);
            }
        }
    }
    Ok((planned, warnings))
}

fn target(seed: &Seed) -> Target {
    if seed.joins {
        Target::Joined
    } else {
        Target::Empty
    }
}

fn hidden(seed: &Seed) -> Reason {
    let place = match seed.covered.as_str() {
        "" => " there".to_owned(),
        path => format!(" at {path}"),
    };
    Reason {
        code: EMPTY_COPY.to_owned(),
        object: Blocker::Volume(&seed.to).to_string(),
        message: format!(
            "volume {} already has data, so it does not get the files that were{place}: they stay in volume {}",
            seed.to, seed.from
        ),
        ..Reason::default()
    }
}

/// Returns the node's tasks that can write to the volume from which `seed` copies.
pub(super) fn writers(deps: &Deps, seed: &Seed) -> Vec<TaskView> {
    let mut all = deps.status_cache.all();
    all.retain(|view| {
        let mut mounts = view.task.written_mounts().chain(&view.image_volumes);
        mounts.any(|it| match it.source.as_str() {
            "" => anonymous_name(&view.task.id, &it.target) == seed.from,
            name => name == seed.from,
        })
    });
    all
}

/// Makes the copies. Afterwards the managers know which volumes have the slot's data. A slot stays bound
/// to files that were not copied, and the result has a warning for each such volume.
pub(super) async fn run(
    deps: &Deps,
    task: &Task,
    seeds: &[Seed],
    waiting: &Waiting,
) -> Result<Vec<Reason>, StepFailure> {
    let mut warnings = Vec::new();
    for seed in seeds {
        // A one-off task may run beside the slot's own, whose successor then makes the copy.
        if task.is_one_off() && writers(deps, seed).iter().any(|it| it.running) {
            continue;
        }
        let (from, to) = places(deps, task, seed).await?;
        let (source, target) = (from.clone(), target(seed));
        let is_complete = blocking(seed, move || copy_into(&from, &to, target)).await?;
        if !is_complete && blocking(seed, move || source.has_data()).await? {
            warnings.push(hidden(seed));
            continue;
        }
        let mount = task.named_volumes().find(|it| it.source == seed.to);
        if !seed.covered.is_empty()
            && let Some((mount, link)) = mount.zip(deps.volume_link.as_deref())
        {
            let binding = Binding {
                link,
                volumes: &*deps.volumes,
                waiting,
                task,
                mount,
                is_kept: false,
            };
            let telling = binding.take_over(VolumeTakeover {
                from: seed.from.clone(),
                path: seed.covered.clone(),
                is_complete,
            });
            match tokio::time::timeout(TAKEOVER_TIMEOUT, telling).await {
                Ok(told) => told.map_err(|error| failure(seed, &error.message))?,
                Err(_) => return Err(failure(seed, "no manager has confirmed it")),
            }
        }
    }
    Ok(warnings)
}

async fn places(deps: &Deps, task: &Task, seed: &Seed) -> Result<(Place, Place), StepFailure> {
    let place = async |name: &str, path: &str| {
        let volume = deps.volumes.find(name);
        let volume = volume.ok_or_else(|| failure(seed, &format!("volume {name} is missing")))?;
        let acquired = deps.volumes.acquire(task, &volume).await;
        Ok(Place {
            volume: acquired.map_err(|error| failure(seed, &error.message))?,
            path: path.into(),
        })
    };
    let from = place(&seed.from, &seed.from_path).await?;
    Ok((from, place(&seed.to, &seed.to_path).await?))
}

async fn blocking(
    seed: &Seed,
    work: impl FnOnce() -> io::Result<bool> + Send + 'static,
) -> Result<bool, StepFailure> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error)))
        .map_err(|error| failure(seed, &error.to_string()))
}

fn failure(seed: &Seed, why: &str) -> StepFailure {
    let Seed { from, to, .. } = seed;
    let text = format!("cannot start volume {to} from the files of volume {from}: {why}");
    StepFailure::new("volume-unavailable", text)
}
