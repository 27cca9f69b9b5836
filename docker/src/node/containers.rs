//! `docker container` for this node's standalone containers and task containers.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use http::StatusCode;
use prost_types::Timestamp;
use serde_json::{Value, json};
use swarm_engine::{
    ContainerView, Containers, ErrorKind, Remove, StopOptions, UpdateContainer, WaitUntil,
};
use swarm_proto::v1::{
    ContainerPhase, ListLocalNetworksRequest, LogLine, ResourceRequirements, Resources,
};
use swarm_runtime::LogOptions;
use swarm_runtime::standalone::ChangeKind;

use super::input::{Create, HostConfig};
use super::show::{NetworkName, NetworkNames};
use super::{create, show, status, warnings};
use crate::Api;
use crate::filters::Filters;
use crate::hijack::{MULTIPLEXED, RAW};
use crate::request::{ApiRequest, read};
use crate::response::{self, ApiError, ApiResult, empty, ok};
use crate::swarm::logs::LogQuery;
use crate::version::ApiVersion;

/// Before this API version, a container's IPC namespace is shareable by default.
const PRIVATE_IPC_SINCE: ApiVersion = ApiVersion(1, 40);

fn handle(req: &ApiRequest) -> Result<&Containers, ApiError> {
    super::containers(&req.api)
}

fn done() -> ApiResult {
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Returns the names of the networks that this node's containers can join.
pub async fn network_names(api: &Api) -> Result<NetworkNames, ApiError> {
    let request = ListLocalNetworksRequest {};
    let held = api.local().list_local_networks(request).await?.into_inner();
    let held = held.networks.into_iter().map(|network| {
        let (name, id) = (network.name, network.id);
        let gateway = String::new();
        (id.clone(), NetworkName { name, id, gateway })
    });
    let bridges = super::containers(api)?.networks().await?.into_iter();
    let bridges = bridges.map(|view| {
        let (name, id) = (view.network.name, view.docker_id);
        let gateway = view
            .network
            .pool
            .map(|pool| pool.gateway)
            .unwrap_or_default();
        (view.network.id, NetworkName { name, id, gateway })
    });
    Ok(held.chain(bridges).collect())
}

/// `docker ps`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&[
        "ancestor", "before", "exited", "expose", "health", "id", "is-task", "label", "name",
        "network", "publish", "since", "status", "volume",
    ])?;
    let limit = req.query.number::<i64>("limit")?.unwrap_or_default();
    let handle = handle(&req)?;
    let names = network_names(&req.api).await?;
    let chosen = ListFilter::new(&filters, handle, &names)?;
    // A `limit` parameter, or a `status` or `exited` filter, implies `--all`.
    let all = req.query.flag("all")
        || limit > 0
        || ["status", "exited"]
            .iter()
            .any(|name| !filters.of(name).is_empty());
    let found = handle.list().into_iter();
    let is_up =
        |view: &ContainerView| view.is_running() || view.phase() == ContainerPhase::Restarting;
    let found = found.filter(|view| (all || is_up(view)) && chosen.has(view));
    let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
    let mut lines = Vec::new();
    for view in found.take(limit.unwrap_or(usize::MAX)) {
        let sizes = match req.query.flag("size") {
            true => Some(handle.sizes(&view.docker_id).await?),
            false => None,
        };
        lines.push(show::line(&view, &names, sizes, req.api.data_dir()));
    }
    ok(&lines.into())
}

/// The parsed filters of a container list.
struct ListFilter<'a> {
    filters: &'a Filters,
    names: &'a NetworkNames,
    exited: BTreeSet<i32>,
    before: Option<Timestamp>,
    since: Option<Timestamp>,
}

impl<'a> ListFilter<'a> {
    fn new(
        filters: &'a Filters,
        handle: &Containers,
        names: &'a NetworkNames,
    ) -> Result<Self, ApiError> {
        let code = |text: &String| {
            text.parse()
                .map_err(|_| ApiError::bad_request(format!("invalid filter 'exited={text}'")))
        };
        let states = [
            "created",
            "running",
            "paused",
            "restarting",
            "exited",
            "removing",
            "dead",
        ];
        if let Some(state) =
            (filters.of("status").iter()).find(|state| !states.contains(&state.as_str()))
        {
            return Err(ApiError::bad_request(format!(
                "invalid filter 'status={state}'"
            )));
        }
        let healths = ["none", "starting", "healthy", "unhealthy"];
        if let Some(health) =
            (filters.of("health").iter()).find(|health| !healths.contains(&health.as_str()))
        {
            let text = format!("unrecognised filter value for health: {health}");
            return Err(ApiError::bad_request(text));
        }
        for port in filters.of("publish").iter().chain(filters.of("expose")) {
            port_range(port)?;
        }
        filters.flag("is-task")?;
        let made = |name: &str| -> Result<Option<Timestamp>, ApiError> {
            match filters.of(name) {
                [] => Ok(None),
                [reference, ..] => Ok(handle.find(reference)?.container.created_at),
            }
        };
        Ok(Self {
            exited: filters
                .of("exited")
                .iter()
                .map(code)
                .collect::<Result<_, _>>()?,
            before: made("before")?,
            since: made("since")?,
            filters,
            names,
        })
    }

    fn has(&self, view: &ContainerView) -> bool {
        let container = &view.container;
        let spec = container.spec.clone().unwrap_or_default();
        let progress = container.progress.clone().unwrap_or_default();
        let networking = container.networking.clone().unwrap_or_default();
        let order = |at: &Timestamp| (at.seconds, at.nanos);
        let made = container.created_at.unwrap_or_default();
        let of_network = |wanted: &String| {
            *wanted == networking.mode
                || networking.endpoints.iter().any(|endpoint| {
                    let known = self.names.get(&endpoint.network_id);
                    known.is_some_and(|known| known.id.starts_with(wanted) || known.name == *wanted)
                })
        };
        let of_port = |wanted: &String, host: bool| {
            port_range(wanted).is_ok_and(|(range, protocol)| {
                networking.ports.iter().any(|port| {
                    let number = match host {
                        true => port.bound_port.max(port.host_port),
                        false => port.target_port,
                    };
                    range.contains(&number) && port.protocol().word() == protocol
                })
            })
        };
        let image = |wanted: &String| {
            let bare = spec.image.split('@').next().unwrap_or_default();
            let name = bare.rsplit_once(':').map_or(bare, |(name, _)| name);
            bare == wanted
                || name == wanted
                // An image without a tag means "latest".
                || (name == bare && *wanted == format!("{bare}:latest"))
                || container.image_id == *wanted
                || container
                    .image_id
                    .trim_start_matches("sha256:")
                    .starts_with(wanted.as_str())
        };
        let health = match progress.health.as_str() {
            "" => "none",
            health => health,
        };
        let filters = self.filters;
        filters.any("id", |id| view.docker_id.starts_with(id))
            && filters.container(&container.name)
            && filters.labels(&spec.labels)
            && filters.any("status", |state| status::word(view.phase()) == state)
            && filters.any("health", |wanted| wanted == health)
            && filters.any("is-task", |is| (is == "true") == view.task.is_some())
            && filters.any("ancestor", image)
            && filters.any("network", of_network)
            && filters.any("publish", |port| of_port(port, true))
            && filters.any("expose", |port| of_port(port, false))
            && filters.any("volume", |wanted| {
                let mut mounts = spec.mounts.iter();
                mounts.any(|mount| mount.source == *wanted || mount.target == *wanted)
            })
            && (self.exited.is_empty()
                || (view.phase() == ContainerPhase::Exited
                    && self.exited.contains(&progress.exit_code)))
            && self
                .before
                .is_none_or(|before| order(&made) < order(&before))
            && self.since.is_none_or(|since| order(&made) > order(&since))
    }
}

/// Parses a number or range, such as "3" or "0-3".
fn range(text: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Parses a port or port range, such as "80" or "8000-8080/udp".
fn port_range(text: &str) -> Result<(RangeInclusive<u32>, &str), ApiError> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let wrong = || ApiError::bad_request(format!("invalid port specification: {text:?}"));
    Ok((range(number).ok_or_else(wrong)?, protocol))
}

/// Rejects CPU limits and CPU sets that exceed this host's processors.
fn check_processors(host: &HostConfig) -> Result<(), ApiError> {
    let number = std::thread::available_parallelism().map_or(1, usize::from);
    let most = i64::try_from(number)
        .unwrap_or(i64::MAX)
        .saturating_mul(1_000_000_000);
    if host.nano_cpus < 0 || host.nano_cpus > most {
        return Err(ApiError::bad_request(format!(
            "range of CPUs is from 0.01 to {number}.00, as there are only {number} CPUs available"
        )));
    }
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    let numbers = |list: &str| -> BTreeSet<u32> {
        let ranges = list.trim().split(',').filter_map(range);
        ranges.flat_map(|range| range.take(1 << 16)).collect()
    };
    let there = numbers(&online);
    if !there.is_empty() && !numbers(&host.cpuset_cpus).is_subset(&there) {
        return Err(ApiError::bad_request(format!(
            "requested CPUs are not available - requested {}, available: {}",
            host.cpuset_cpus,
            online.trim()
        )));
    }
    Ok(())
}

/// `docker create`, and the first half of `docker run`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let given = req.value().await?;
    let handle = handle(&req)?.clone();
    let image = given.as_object().into_iter().flatten();
    let mut image = image.filter(|(key, _)| key.eq_ignore_ascii_case("Image"));
    let image = image.next().and_then(|(_, image)| image.as_str());
    let image = match image {
        None | Some("") => return Err(ApiError::bad_request("no image was specified")),
        Some(image) => handle.images().inspect(image).await?,
    };
    let mut new = create::container(req.query.get("name"), &given, &image.config)?;
    if req.version < PRIVATE_IPC_SINCE
        && let Some(host) = &mut new.container.host
        && host.ipc_mode.is_empty()
    {
        "shareable".clone_into(&mut host.ipc_mode);
    }
    let host = read::<Create>(given)?.host_config;
    check_processors(&host)?;
    let made = handle.create(new).await.map_err(|error| match error.kind {
        // On a 404, clients would assume that the image is missing and pull it.
        ErrorKind::NotFound => ApiError::bad_request(error.message),
        _ => error.into(),
    })?;
    let warnings = warnings::of(&host);
    Ok(response::json(
        StatusCode::CREATED,
        &json!({"Id": made.docker_id, "Warnings": warnings}),
    ))
}

/// `docker inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let handle = handle(&req)?;
    let view = handle.find(req.variable("id"))?;
    let names = network_names(&req.api).await?;
    let sizes = match req.query.flag("size") {
        true => Some(handle.sizes(&view.docker_id).await?),
        false => None,
    };
    let exec_ids = handle.exec_ids(&view);
    let data_dir = req.api.data_dir();
    ok(&show::inspect(&view, &names, &exec_ids, sizes, data_dir))
}

/// Responds with 204, or with 304 if nothing changed.
fn changed(changed: bool) -> ApiResult {
    Ok(empty(match changed {
        true => StatusCode::NO_CONTENT,
        false => StatusCode::NOT_MODIFIED,
    }))
}

/// `docker start`, and the second half of `docker run`
pub async fn start(req: ApiRequest) -> ApiResult {
    changed(handle(&req)?.start(req.variable("id")).await?)
}

fn stop_options(req: &ApiRequest) -> Result<StopOptions, ApiError> {
    let signal = req.query.get("signal");
    let seconds = req.query.number::<i64>("t")?;
    Ok(StopOptions {
        signal: (!signal.is_empty()).then(|| signal.to_owned()),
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
    let host: HostConfig = read(req.value().await?)?;
    let change = UpdateContainer {
        resources: Some(ResourceRequirements {
            limits: Some(Resources {
                nano_cpus: host.nano_cpus,
                memory_bytes: host.memory,
            }),
            reservations: None,
            pids_limit: host.pids_limit.unwrap_or_default(),
        }),
        limits: Some(create::limits(&host)),
        restart: match host.restart_policy.name.as_str() {
            "" => None,
            _ => Some(create::restart_rule(&host.restart_policy)?),
        },
        docker_config: None,
    };
    handle(&req)?.update(req.variable("id"), change).await?;
    ok(&json!({"Warnings": null}))
}

/// `docker rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    if req.query.flag("link") {
        // "box/database" names the link with alias "database" in container "box".
        let (reference, alias) = (req.variable("id").rsplit_once('/')).ok_or_else(|| {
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
        let mut body = match ended.error.as_str() {
            "" => json!({"StatusCode": ended.code}),
            error => {
                json!({"StatusCode": ended.code, "Error": {"Message": swarm_text::escape(error)}})
            }
        }
        .to_string();
        body.push('\n');
        Bytes::from(body)
    });
    Ok(response::stream("application/json", body.into_stream()))
}

/// `docker logs`
pub async fn logs(req: ApiRequest) -> ApiResult {
    let handle = handle(&req)?;
    let view = handle.find(req.variable("id"))?;
    // On this endpoint a non-numeric `tail` means all lines.
    let wanted = match req.query.get("tail").parse::<i64>() {
        Ok(_) => LogQuery::of(&req.query)?,
        Err(_) => LogQuery::of(&req.query.clone().with("tail", ""))?,
    };
    let stored: Value = serde_json::from_str(&view.container.docker_config).unwrap_or_default();
    if stored["HostConfig"]["LogConfig"]["Type"] == "none" {
        return Err(ApiError::unsupported(
            "configured logging driver does not support reading",
        ));
    }
    let framed = !view.container.spec.as_ref().is_some_and(|spec| spec.tty);
    let nanos = |at: Timestamp| i128::from(at.seconds) * 1_000_000_000 + i128::from(at.nanos);
    let options = LogOptions {
        // A container that has never started has no output to follow.
        follow: wanted.request.follow && view.phase() != ContainerPhase::Created,
        tail: wanted.request.tail,
        since_nanos: wanted.request.since.map(nanos),
        until_nanos: wanted.request.until.map(nanos),
    };
    let lines = handle.logs(&view.docker_id, options).await?;
    let pieces = lines.filter_map(move |line| {
        let line = line.ok().and_then(|line| {
            let at = line.time_nanos;
            let line = LogLine {
                stderr: line.stderr,
                timestamp: Some(Timestamp {
                    seconds: i64::try_from(at.div_euclid(1_000_000_000)).unwrap_or_default(),
                    nanos: i32::try_from(at.rem_euclid(1_000_000_000)).unwrap_or_default(),
                }),
                data: line.data,
            };
            wanted.written(&line, "", framed)
        });
        std::future::ready(line)
    });
    Ok(response::stream(
        if framed { MULTIPLEXED } else { RAW },
        pieces,
    ))
}

/// `docker top`
pub async fn top(req: ApiRequest) -> ApiResult {
    let arguments = match req.query.get("ps_args") {
        "" => "-ef",
        arguments => arguments,
    };
    let arguments: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
    let table = handle(&req)?.top(req.variable("id"), &arguments).await?;
    ok(&json!({"Titles": table.titles, "Processes": table.processes}))
}

/// `docker diff`
pub async fn changes(req: ApiRequest) -> ApiResult {
    let changes = handle(&req)?.changes(req.variable("id")).await?;
    let shown = changes.iter().map(|change| {
        let kind = match change.kind {
            ChangeKind::Modified => 0,
            ChangeKind::Added => 1,
            ChangeKind::Deleted => 2,
        };
        json!({"Path": change.path.to_string_lossy(), "Kind": kind})
    });
    let shown: Vec<Value> = shown.collect();
    ok(&match shown.is_empty() {
        true => Value::Null,
        false => shown.into(),
    })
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
    let removed = (!pruned.removed.is_empty()).then_some(pruned.removed);
    ok(&json!({"ContainersDeleted": removed, "SpaceReclaimed": pruned.reclaimed}))
}
