//! The steps that prepare a task: pull its image, create its sandbox, and create its container.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use swarm_engine::host_files::HostFiles;
use swarm_engine::tasks::expanded::Expanded;
use swarm_engine::tasks::spec::{SpecError, container_spec};
use swarm_network::{NetworkError, Sandbox};
use swarm_proto::TaskId;
use swarm_proto::defaults::FILE_MODE;
use swarm_proto::names::file_path;
use swarm_proto::v1::{GetTaskFileRequest, ObjectKind, RegistryAuth, Task};
use swarm_runtime::{ContainerFile, PullRules};
use swarm_sys::retry::pause;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::mount::{Mounted, Start};
use super::{Assignment, Deps, invalid, runtime_failure};
use crate::assignments::state::networks_of;
use crate::tasks::machine::StepFailure;
use crate::tasks::spec::{container_config, sandbox_spec};
use crate::tasks::warnings;
use crate::timing::LOGIN_WAIT;

/// Number of attempts at a step that fails with a transient error.
const ATTEMPTS: u32 = 3;
/// Maximum bytes of secrets, configs and expanded environment that a task may hold in memory
/// without holding `Deps::files_lock`.
const SMALL_FILES_MAX: usize = 256 << 10;

/// Pulls the task's image. A task from the local store lacks its registry login until a manager
/// assigns it again, so until then only an image that needs no login makes it start.
pub(super) async fn pull(
    deps: &Deps,
    mut wanted: watch::Receiver<Assignment>,
) -> Result<(), StepFailure> {
    let has_login = |wanted: &Assignment| !wanted.task.logins().any(RegistryAuth::is_hidden);
    // Without the login, an outdated image on the node may be used, so wait a moment for it.
    let _ = timeout(LOGIN_WAIT, wanted.wait_for(has_login)).await;
    let first = wanted.borrow().clone();
    let pulled = pull_as_assigned(deps, &first.task).await;
    if pulled.is_ok() || has_login(&first) {
        return pulled;
    }
    tracing::info!("cannot pull the image without the registry login; waiting for a manager");
    if wanted.wait_for(has_login).await.is_err() {
        // The agent is stopping, and will drop this future.
        return std::future::pending().await;
    }
    let task = Arc::clone(&wanted.borrow().task);
    pull_as_assigned(deps, &task).await
}

async fn pull_as_assigned(deps: &Deps, task: &Task) -> Result<(), StepFailure> {
    let spec = container_spec(task).map_err(invalid)?;
    let login = spec.pull_auth.as_ref().filter(|login| !login.is_hidden());
    let rules = PullRules {
        kept: task.image_kept,
        ..PullRules::from(spec)
    };
    let never = CancellationToken::new();
    let mut attempt = 0;
    loop {
        match deps.runtime.pull_with(&spec.image, login, rules).await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_fatal() || attempt + 1 == ATTEMPTS => {
                return Err(runtime_failure("prepare-failed", &error));
            }
            Err(error) => tracing::info!(%error, "cannot pull the image; retrying"),
        }
        attempt += 1;
        pause(attempt, &never).await;
    }
}

/// Creates the task's sandbox once its networks are programmed. Returns `None` if cancelled.
pub(super) async fn sandbox(
    deps: &Deps,
    task: &Task,
    retry_forever: bool,
    cancel: &CancellationToken,
) -> Option<Result<Sandbox, StepFailure>> {
    if task.in_host_network() {
        let own = Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        return Some(Ok(Sandbox {
            gateway_addr: own,
            host_addr: own,
            ..Sandbox::default()
        }));
    }
    let spec = match sandbox_spec(task) {
        Ok(spec) => spec,
        Err(error) => return Some(Err(invalid(error))),
    };
    let needed = networks_of(task);
    let mut programmed = deps.programmed.clone();
    let ready = programmed.wait_for(|state| {
        needed
            .iter()
            .all(|network| state.networks.contains_key(network))
    });
    tokio::select! {
        () = cancel.cancelled() => return None,
        ready = ready => if ready.is_err() { return None },
    }
    for attempt in 0.. {
        if !pause(attempt, cancel).await {
            return None;
        }
        let (code, error) = match deps.dataplane.ensure_sandbox(&spec).await {
            Ok(sandbox) => return Some(Ok(sandbox)),
            Err(error @ NetworkError::PortTaken { .. }) => ("port-taken", error),
            Err(error @ (NetworkError::Invalid(_) | NetworkError::NoHostAddress(_))) => {
                ("invalid-config", error)
            }
            Err(error) => ("network-failed", error),
        };
        // A port conflict is retried too: the previous holder may be about to release the port.
        let hopeless = code == "invalid-config" || attempt + 1 >= ATTEMPTS;
        if hopeless && !retry_forever {
            return Some(Err(StepFailure::new(code, error.to_string())));
        }
        tracing::warn!(%error, "cannot create the network sandbox; retrying");
    }
    None
}

/// Fetches the task's secrets and configs from a manager. The node keeps them only in memory, for
/// the container. For a restart, the runtime supplies the data.
async fn files(deps: &Deps, task: &Task, start: Start) -> Result<Vec<ContainerFile>, StepFailure> {
    let spec = container_spec(task).map_err(invalid)?;
    let secrets = spec.secrets.iter().map(|file| (ObjectKind::Secret, file));
    let configs = spec.configs.iter().map(|file| (ObjectKind::Config, file));
    let never = CancellationToken::new();
    let mut files = Vec::new();
    for (kind, file) in secrets.chain(configs) {
        let request = GetTaskFileRequest {
            task_id: task.id.clone(),
            kind: kind.into(),
            id: file.id.clone(),
        };
        let mut attempt = 0;
        let data = loop {
            if start == Start::Again {
                break Default::default();
            }
            match deps.link.file(request.clone()).await {
                Ok(data) => break data,
                Err(status) => {
                    attempt += 1;
                    let may_pass = matches!(
                        status.code(),
                        Code::Unavailable | Code::Unknown | Code::Cancelled
                    );
                    if !may_pass || attempt == ATTEMPTS {
                        let (kind, why) = (kind.word(), status.message());
                        let text = format!("cannot fetch {kind} {}: {why}", file.name);
                        return Err(StepFailure::new("file-unavailable", text));
                    }
                    pause(attempt, &never).await;
                }
            }
        };
        files.push(ContainerFile {
            target: file_path(kind, file),
            uid: file.uid,
            gid: file.gid,
            mode: file.mode.unwrap_or(FILE_MODE),
            data,
        });
    }
    Ok(files)
}

pub(super) async fn create(
    deps: &Deps,
    expanded: Result<Expanded, SpecError>,
    sandbox: Option<Sandbox>,
    mounted: Mounted,
    start: Start,
) -> Result<(), StepFailure> {
    let sandbox = sandbox.ok_or_else(|| invalid("the task's network sandbox is missing"))?;
    let Expanded { mut task, env } = expanded.map_err(invalid)?;
    // The assignment that has the hostname may arrive later.
    if !mounted.kept_hostname.is_empty() {
        Arc::make_mut(&mut task).kept_hostname = mounted.kept_hostname;
    }
    let mut config = container_config(&task, &sandbox).map_err(invalid)?;
    if task.in_host_network() {
        let host = HostFiles::read().await.of(&config.spec).map_err(invalid)?;
        config.hostname = host.hostname;
        config.etc_hosts = host.etc_hosts;
        config.resolv_conf = host.resolv_conf;
    }
    // Only one task at a time may load large data, so that memory does not grow with replicas.
    let mut guard = None;
    let env_size = env.as_ref().map_or(0, |env| env.size());
    let has_files = !config.spec.secrets.is_empty() || !config.spec.configs.is_empty();
    if has_files || env_size > SMALL_FILES_MAX {
        guard = deps.files_lock.take().await;
    }
    config.files = files(deps, &task, start).await?;
    let size: usize = config.files.iter().map(|file| file.data.len()).sum();
    let _guard = guard.filter(|_| start == Start::Again || size + env_size > SMALL_FILES_MAX);
    if let Some(env) = env {
        let env = env.expand().map_err(invalid)?;
        // Replace only the leading variables, which come from the spec. Keep those that
        // `container_config` appended.
        config.spec.env.splice(..env.len(), env);
    }
    (config.spec.mounts, config.filled) = (mounted.mounts, mounted.filled);
    let failed = |error| runtime_failure("create-failed", &error);
    if start == Start::Again {
        return deps.runtime.recreate(&config).await.map_err(failed);
    }
    deps.runtime.create(&config).await.map_err(failed)?;
    let reasons = warnings::by_state(&*deps.volumes, &task, &mounted.warnings, &[]).await;
    deps.reporter.note(&TaskId::from(&task.id), reasons);
    Ok(())
}
