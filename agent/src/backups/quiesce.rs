//! Keeps containers from changing a volume while it is read: pauses them or runs their commands,
//! and always undoes that, after a crash at the next start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use swarm_proto::v1::BackupVolumeRequest;
use swarm_runtime::health::run_command;
use swarm_runtime::standalone::StandaloneRuntime as _;
use swarm_runtime::{Hold, OciRuntime};
use swarm_sys::owner::Owner;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::local::{LocalVolumes, blocking, internal};
use super::plan::Step;
use crate::timing::BACKUP_COMMAND_TIMEOUT;

/// The subdirectory of the run directory with the [`Step`]s of the backups in progress.
const RECORDS: &str = "volume-backups";
const BUSY: &str = "a container that uses the volume is busy with another backup; try again";

/// Whether a backup of `dir` would pause any container now.
pub(super) async fn would_pause(
    local: &LocalVolumes,
    request: &BackupVolumeRequest,
    dir: &Path,
) -> Result<bool, Status> {
    let running = local.runtime.running_on(dir).await.map_err(internal)?;
    Ok(steps(local, request, &running)
        .iter()
        .any(|step| step.pause))
}

fn steps(
    local: &LocalVolumes,
    request: &BackupVolumeRequest,
    running: &BTreeMap<Owner, i32>,
) -> Vec<Step> {
    let views = local.containers.list();
    let step = |owner| Step::new(request, owner, views.iter().find(|v| v.owner == *owner));
    running.keys().map(step).collect()
}

async fn running_on(
    runtime: &OciRuntime,
    dirs: &BTreeSet<PathBuf>,
) -> Result<BTreeMap<Owner, i32>, Status> {
    let mut running = BTreeMap::new();
    for dir in dirs {
        running.extend(runtime.running_on(dir).await.map_err(internal)?);
    }
    Ok(running)
}

/// Runs `read` while the containers that mount any of `dirs` are quiet. It gets the result of `prepare`, which
/// runs right before the pause, when no other backup can come first. Gives up with the error that
/// `aborted` returns. Must itself run to completion. `limit` is the time for all commands before
/// `read`, and again for those after it.
pub(super) async fn while_quiet<P, T, F: Future<Output = Result<T, Status>>>(
    local: &LocalVolumes,
    request: &BackupVolumeRequest,
    dirs: &BTreeSet<PathBuf>,
    limit: Duration,
    aborted: impl Future<Output = Status>,
    prepare: impl Future<Output = Result<P, Status>>,
    read: impl FnOnce(P) -> F,
) -> Result<T, Status> {
    let (runtime, mut aborted) = (&*local.runtime, pin!(aborted));
    let (mut hold, running, to_pause, steps, _commanded) = loop {
        let hold = tokio::select! {
            hold = runtime.hold(dirs) => hold.map_err(internal)?,
            status = &mut aborted => return Err(status),
        };
        let running = running_on(runtime, dirs).await?;
        let all = steps(local, request, &running).into_iter();
        let (to_pause, mut steps): (Vec<_>, Vec<_>) = all.partition(|step| step.pause);
        steps.retain(Step::has_commands);
        let commanded: BTreeSet<Owner> = steps.iter().map(Step::owner).collect();
        if let Some(reservation) = runtime.reserve(commanded.clone()).now_or_never() {
            break (hold, running, to_pause, steps, reservation);
        }
        // Containers may start while another backup's command runs. The reservation is not kept, because
        // the next holder of `dirs` may need it.
        drop(hold);
        tokio::select! {
            reservation = runtime.reserve(commanded) => drop(reservation),
            status = &mut aborted => return Err(status),
        }
    };
    let frozen: BTreeSet<Owner> = to_pause.iter().map(Step::owner).collect();
    let record = store(&local.run_dir, &steps).await?;

    let (mut begun, deadline) = (0, Instant::now() + limit);
    let work = async {
        for step in &steps {
            begun += 1;
            tokio::select! {
                done = run(runtime, step, "before", &step.before, deadline) => done?,
                status = &mut aborted => return Err(status),
            }
        }
        // These containers are reserved only for the pause, so that a command that hangs does not
        // delay the backups of their other volumes.
        let reservation = timeout(BACKUP_COMMAND_TIMEOUT, runtime.reserve(frozen.clone()));
        let _frozen = tokio::select! {
            reservation = reservation => reservation.map_err(|_| Status::aborted(BUSY))?,
            status = &mut aborted => return Err(status),
        };
        let prepared = tokio::select! {
            prepared = prepare => prepared?,
            status = &mut aborted => return Err(status),
        };
        let checked_read = async {
            let value = tokio::select! {
                done = read(prepared) => done?,
                status = &mut aborted => return Err(status),
            };
            check_undisturbed(runtime, dirs, &running, &frozen).await?;
            Ok(value)
        };
        while_paused(local, &mut hold, to_pause, checked_read).await
    };
    let result = work.await;
    let undone = run_after(runtime, &steps[..begun], limit).await;
    let _ = tokio::fs::remove_file(record).await;
    result.and_then(|value| undone.map(|()| value))
}

/// Runs `read` while the containers of `wanted` are paused. Must run to completion.
async fn while_paused<T>(
    local: &LocalVolumes,
    hold: &mut Hold<'_>,
    wanted: Vec<Step>,
    read: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut steps = Vec::new();
    for step in wanted {
        // A container that a user has paused stays paused afterwards.
        let is_paused = local.runtime.is_paused(&step.owner()).await;
        if !is_paused.map_err(internal)? {
            steps.push(step);
        }
    }
    let record = store(&local.run_dir, &steps).await?;
    let result = match hold.pause(steps.iter().map(Step::owner).collect()).await {
        Ok(()) => read.await,
        Err(error) => Err(internal(error)),
    };
    hold.resume().await;
    let _ = tokio::fs::remove_file(record).await;
    result
}

/// Fails if a container has been stopped or resumed, because it may then have written to the volume.
async fn check_undisturbed(
    runtime: &OciRuntime,
    dirs: &BTreeSet<PathBuf>,
    running: &BTreeMap<Owner, i32>,
    frozen: &BTreeSet<Owner>,
) -> Result<(), Status> {
    let mut is_same = running_on(runtime, dirs).await? == *running;
    for owner in frozen {
        is_same &= runtime.is_paused(owner).await.unwrap_or(false);
    }
    if is_same {
        Ok(())
    } else {
        Err(Status::aborted(
            "a container that uses the volume was stopped or resumed while the volume was read; try again",
        ))
    }
}

/// Runs all `after` commands, and returns the first failure. They run concurrently, so that one that
/// hangs takes no time from the others.
async fn run_after(runtime: &OciRuntime, steps: &[Step], limit: Duration) -> Result<(), Status> {
    let (mut result, deadline) = (Ok(()), Instant::now() + limit);
    let commands = steps
        .iter()
        .map(|step| run(runtime, step, "after", &step.after, deadline));
    for done in join_all(commands).await {
        if let Err(status) = &done {
            tracing::warn!("{}", status.message());
        }
        result = result.and(done);
    }
    result
}

/// Runs a shell command in the step's container. `when` is "before" or "after". The command's output
/// is in the details of the error, not in its message, which is logged.
async fn run(
    runtime: &OciRuntime,
    step: &Step,
    when: &str,
    command: &str,
    deadline: Instant,
) -> Result<(), Status> {
    if command.is_empty() {
        return Ok(());
    }
    let (owner, command) = (step.owner(), ["/bin/sh", "-c", command].map(str::to_owned));
    let (why, output) = if runtime.is_paused(&owner).await.unwrap_or(false) {
        ("the container is paused".to_owned(), String::new())
    } else {
        let result = run_command(runtime, &owner, &command, deadline - Instant::now()).await;
        let why = match result.exit_code {
            0 => return Ok(()),
            ..0 if Instant::now() >= deadline => "it did not finish in time".to_owned(),
            ..0 => "it did not finish".to_owned(),
            code => format!("exit status {code}"),
        };
        (why, result.output.trim().to_owned())
    };
    let name = &step.name;
    let text = format!("the command to run {when} the backup failed in container {name}: {why}");
    Err(Status::with_details(
        Code::FailedPrecondition,
        text,
        output.into(),
    ))
}

/// Records the steps. They are not synced, because no container outlives a power cut.
async fn store(run_dir: &Path, steps: &[Step]) -> Result<PathBuf, Status> {
    let (dir, json) = (run_dir.join(RECORDS), serde_json::to_vec(steps));
    blocking(move || {
        fs::create_dir_all(&dir)?;
        let path = dir.join(swarm_proto::id::random_id());
        fs::write(&path, json?).map(|()| path)
    })
    .await
}

/// The backups that were in progress when the previous swarmd process ended.
pub struct Interrupted(Vec<(PathBuf, Vec<Step>)>);

impl Interrupted {
    /// Resumes their containers, in case the watchdog died too. Call it before the containers are
    /// adopted, or they would count as paused by a user.
    pub async fn resume(runtime: &OciRuntime, run_dir: &Path) -> Self {
        let (mut all, records) = (Vec::new(), fs::read_dir(run_dir.join(RECORDS)));
        for path in records.into_iter().flatten().flatten().map(|f| f.path()) {
            // An incomplete record means that nothing was done yet.
            let json = fs::read(&path).unwrap_or_default();
            let steps: Vec<Step> = serde_json::from_slice(&json).unwrap_or_default();
            for step in steps.iter().filter(|step| step.pause) {
                if let Err(error) = runtime.unpause(&step.owner()).await {
                    tracing::warn!(container = step.name, %error, "cannot resume a container after an interrupted backup");
                }
            }
            all.push((path, steps));
        }
        Self(all)
    }

    /// Starts running their `after` commands.
    pub fn finish(self, local: &LocalVolumes) {
        for (path, steps) in self.0 {
            let runtime = local.runtime.clone();
            local.backups.tasks.spawn(async move {
                // Failures are logged, and there is no client to tell.
                let _ = run_after(&runtime, &steps, BACKUP_COMMAND_TIMEOUT).await;
                let _ = tokio::fs::remove_file(path).await;
            });
        }
    }
}
