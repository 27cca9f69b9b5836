//! `docker container` for this node's standalone containers and task containers.

mod create;
mod list;
mod logs;
mod processors;
mod range;

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use http::StatusCode;
use hyper::body::Body as _;
use swarm_docker_api::engine::container::{
    FilesystemChange, ProcessList, UpdateResponse, WaitError, WaitResponse,
};
use swarm_docker_api::engine::host_config::HostConfig;
use swarm_docker_api::engine::prune::{ContainerPruneReport, PruneReport as _};
use swarm_docker_api::engine::stored::overlay;
use swarm_docker_api::serialize::{non_default, to_json};
use swarm_engine::{
    ContainerView, Containers, EventKind, Remove, StopOptions, UpdateContainer, WaitUntil,
};
use swarm_runtime::standalone::ChangeKind;

pub use self::create::create;
pub use self::list::list;
pub use self::logs::logs;
use self::processors::check_processors;
use super::prune_event::emit_prune;
use super::show;
use super::tasks::{self, TASK_ID_PARAMETER};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, done, empty, ok};
use crate::version::ApiVersion;

/// First API version in which an update can change the PID limit.
const PIDS_UPDATE_SINCE: ApiVersion = ApiVersion(1, 40);
/// First API version in which `stop` and `restart` take a signal.
const STOP_SIGNAL_SINCE: ApiVersion = ApiVersion(1, 42);
/// First API version in which `wait` takes a condition.
const WAIT_CONDITION_SINCE: ApiVersion = ApiVersion(1, 30);
/// Maximum length of a start request's body in bytes. Some clients send "{}" or "null".
const START_BODY_MAX: u64 = 7;

fn handle(req: &ApiRequest) -> Result<&Containers, ApiError> {
    req.api.require_containers()
}

/// `docker inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let (handle, reference) = (handle(&req)?, req.variable("id"));
    let mut view = handle.find(reference)?;
    // `docker inspect TASK` tries containers first, and goes on to tasks only after a 404.
    let is_task_id = view.task.as_ref().is_some_and(|task| task.id == reference);
    if is_task_id && !req.query.flag(TASK_ID_PARAMETER) {
        return Err(ApiError::not_found(format!(
            "No such container: {reference}"
        )));
    }
    tasks::inspect(&req.api, handle, &mut view).await;
    let context = show::Context::of(&req).await?;
    let sizes = if req.query.flag("size") {
        Some(handle.sizes(&view.docker_id).await?)
    } else {
        None
    };
    let shown = show::inspect(&view, &context, &handle.exec_ids(&view), sizes);
    match tasks::namesake(&req.api, &view, reference).await {
        Some(task) => ok(&overlay(task, &to_json(&shown))),
        None => ok(&shown),
    }
}

/// Responds with 204, or with 304 if nothing changed.
fn changed(changed: bool) -> ApiResult {
    Ok(empty(if changed {
        StatusCode::NO_CONTENT
    } else {
        StatusCode::NOT_MODIFIED
    }))
}

/// `docker start`, and the second half of `docker run`
pub async fn start(req: ApiRequest) -> ApiResult {
    if req.body.size_hint().lower() > START_BODY_MAX {
        return Err(ApiError::bad_request(
            "starting container with non-empty request body was deprecated since API v1.22 and removed in v1.24",
        ));
    }
    if !req.query.get("checkpoint").is_empty() {
        return Err(ApiError::unsupported(
            "checkpoints are not supported by this engine",
        ));
    }
    changed(handle(&req)?.start(req.variable("id")).await?)
}

fn stop_options(req: &ApiRequest) -> Result<StopOptions, ApiError> {
    let signal = req.query.get("signal");
    let seconds = req.query.number::<i64>("t")?;
    Ok(StopOptions {
        signal: (!signal.is_empty() && req.version >= STOP_SIGNAL_SINCE).then(|| signal.to_owned()),
        grace: seconds
            .map(|seconds| u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs)),
    })
}

/// `docker stop`
pub async fn stop(req: ApiRequest) -> ApiResult {
    let how = stop_options(&req)?;
    changed(handle(&req)?.stop(req.variable("id"), how).await?)
}

/// `docker restart`
pub async fn restart(req: ApiRequest) -> ApiResult {
    let how = stop_options(&req)?;
    handle(&req)?.restart(req.variable("id"), how).await?;
    done()
}

/// `docker kill`
pub async fn kill(req: ApiRequest) -> ApiResult {
    handle(&req)?
        .kill(req.variable("id"), req.query.get("signal"))
        .await?;
    done()
}

/// `docker pause`
pub async fn pause(req: ApiRequest) -> ApiResult {
    handle(&req)?.pause(req.variable("id")).await?;
    done()
}

/// `docker unpause`
pub async fn unpause(req: ApiRequest) -> ApiResult {
    handle(&req)?.unpause(req.variable("id")).await?;
    done()
}

/// `docker rename`
pub async fn rename(req: ApiRequest) -> ApiResult {
    let name = req.query.get("name").trim_start_matches('/');
    handle(&req)?.rename(req.variable("id"), name).await?;
    done()
}

/// `docker update`
pub async fn update(mut req: ApiRequest) -> ApiResult {
    let mut host: HostConfig = req.json().await?;
    host.check_limits()?;
    let container = handle(&req)?.find(req.variable("id"))?.container;
    let current = container.host.as_ref().map_or(&[][..], |it| &it.ulimits);
    let mut ulimits = host.ulimits.iter().flatten().cloned();
    if ulimits.any(|limit| !current.contains(&limit.into())) {
        return Err(ApiError::bad_request(
            "the ulimits of a container cannot be updated: create it again with --ulimit",
        ));
    }
    check_processors(&host)?;
    // Only an absent PID limit keeps the current one. Zero or less removes it.
    let pids_limit = host.pids_limit.filter(|_| req.version >= PIDS_UPDATE_SINCE);
    host.pids_limit = pids_limit.map(|limit| if limit > 0 { limit } else { -1 });
    let restart = host.restart_policy.take();
    let restart = restart.filter(|policy| !policy.name.is_empty());
    let change = UpdateContainer {
        resources: Some(host.resources()),
        limits: Some(host.limits()),
        restart: restart.map(TryInto::try_into).transpose()?,
        docker_config: None,
    };
    handle(&req)?.update(req.variable("id"), change).await?;
    ok(&UpdateResponse::default())
}

/// `docker rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    if req.query.flag("link") {
        // "box/database" names the link with alias "database" in container "box".
        let (reference, alias) = req.variable("id").rsplit_once('/').ok_or_else(|| {
            ApiError::bad_request("Conflict, cannot remove the default link name of the container")
        })?;
        handle(&req)?.unlink(reference, alias).await?;
        return done();
    }
    let how = Remove {
        force: req.query.flag("force"),
        volumes: req.query.flag("v"),
    };
    handle(&req)?.remove(req.variable("id"), how).await?;
    done()
}

/// `docker wait`, also used by `docker run` for the exit code. Sends the response headers
/// immediately, because clients wait for them before starting the container.
pub async fn wait(req: ApiRequest) -> ApiResult {
    let until = match req.query.get("condition") {
        _ if req.version < WAIT_CONDITION_SINCE => WaitUntil::NotRunning,
        "" | "not-running" => WaitUntil::NotRunning,
        "next-exit" => WaitUntil::NextExit,
        "removed" => WaitUntil::Removed,
        other => {
            return Err(ApiError::bad_request(format!(
                "invalid condition: {other:?}"
            )));
        }
    };
    let ended = handle(&req)?.wait(req.variable("id"), until)?;
    let body = ended.map(|ended| {
        let message = swarm_text::escape(&ended.error).into_owned();
        let response = WaitResponse {
            status_code: ended.code.into(),
            error: non_default(WaitError { message }),
        };
        Bytes::from(format!("{}\n", to_json(&response)))
    });
    Ok(response::stream("application/json", body.into_stream()))
}

/// `docker top`
pub async fn top(req: ApiRequest) -> ApiResult {
    let arguments = match req.query.get("ps_args") {
        "" => "-ef",
        arguments => arguments,
    };
    let arguments: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
    let table = handle(&req)?.top(req.variable("id"), &arguments).await?;
    ok(&ProcessList {
        titles: table.titles,
        processes: table.processes,
    })
}

/// `docker diff`
pub async fn changes(req: ApiRequest) -> ApiResult {
    let changes = handle(&req)?.changes(req.variable("id")).await?;
    let changes = changes.iter().map(|change| FilesystemChange {
        path: change.path.to_string_lossy().into_owned(),
        kind: match change.kind {
            ChangeKind::Modified => FilesystemChange::MODIFIED,
            ChangeKind::Added => FilesystemChange::ADDED,
            ChangeKind::Deleted => FilesystemChange::DELETED,
        },
    });
    ok(&non_default(changes.collect::<Vec<_>>()))
}

/// `docker container prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["label", "label!", "until"])?;
    let until = filters.until()?;
    let chosen = |view: &ContainerView| {
        let spec = view.container.spec.clone().unwrap_or_default();
        let made = view.container.created_at.unwrap_or_default();
        filters.labels(&spec.labels) && until.is_none_or(|until| made.seconds < until)
    };
    let pruned = handle(&req)?.prune(chosen).await?;
    emit_prune(handle(&req)?, EventKind::Container, pruned.reclaimed);
    ok(&ContainerPruneReport::new(pruned.removed, pruned.reclaimed))
}
